//! What a donor keeps of the appends that commit after its snapshot, until its learner has joined.
//!
//! The learner replays their entries, so it needs their records and conditions even if they are trimmed, removed or void
//! by then. Without them it must copy the state again, which under load would never end. The pin has the conditions, and
//! names the colors whose [discards](crate::discards) are withheld.

use flexlog_planted::planted_bug;
use flexlog_protocol::{Color, Condition, Entry, Extended, Guard, Lsn, ReplicaId, SeqNum, Tag, Time};
use rustc_hash::FxHashMap;

use crate::log::view_of;
use crate::state::runs_of;
use crate::tags::{Start, Tags};

/// How long a pin is kept for a silent learner, in microseconds.
const IDLE_MICROS: u64 = 30_000_000;
/// The most entries that a pin covers. A leader retains fewer for a learner that is still copying.
const MAX_ENTRIES: u64 = 1 << 20;
/// The most memory of a pin's conditions.
const MAX_BYTES: usize = 128 << 20;

#[derive(Debug)]
struct Pinned {
    learner: ReplicaId,
    snapshot: Lsn,
    expires: Time,
    /// Each color's first number after the snapshot.
    firsts: FxHashMap<Color, SeqNum>,
    conditions: FxHashMap<Start, Guard>,
    bytes: usize,
}

/// A shard has one learner at a time, so a donor has at most one pin.
#[derive(Debug, Default)]
pub(crate) struct Pin {
    pinned: Option<Pinned>,
    /// Whether a color may have stopped being [kept](Self::keeps), until the caller resets it.
    pub(crate) has_shrunk: bool,
}

impl Pin {
    pub(crate) fn start(&mut self, learner: ReplicaId, snapshot: Lsn, now: Time) {
        self.release();
        planted_bug!(DonorPinsNothing => return);
        self.pinned = Some(Pinned {
            learner,
            snapshot,
            expires: now.after(IDLE_MICROS),
            firsts: FxHashMap::default(),
            conditions: FxHashMap::default(),
            bytes: 0,
        });
    }

    pub(crate) fn release(&mut self) {
        self.has_shrunk |= self.pinned.take().is_some();
    }

    pub(crate) fn is_active(&self) -> bool {
        self.pinned.is_some()
    }

    pub(crate) fn keeps(&self, color: Color) -> bool {
        self.covers((color, SeqNum::MAX))
    }

    /// Whether an append was numbered after the snapshot.
    pub(crate) fn covers(&self, (color, number): Start) -> bool {
        self.pinned.as_ref().and_then(|pinned| pinned.firsts.get(&color)).is_some_and(|first| *first <= number)
    }

    pub(crate) fn condition_at(&self, at: Start) -> Option<&Guard> {
        self.pinned.as_ref()?.conditions.get(&at)
    }

    /// Call it before a committed entry is applied to `tags`.
    pub(crate) fn on_commit(&mut self, entry: &Entry, tags: &Tags) {
        let Some(pinned) = &mut self.pinned else { return };
        for run in runs_of(entry) {
            pinned.firsts.entry(run.color).or_insert(run.first);
        }
        for (at, condition) in tags.conditions_of(entry.lsn) {
            let (copy, bytes) = detached(condition);
            pinned.bytes += size_of::<(Start, Guard)>() + bytes;
            pinned.conditions.insert(at, copy);
        }
        let has_joined = view_of(entry).is_some_and(|view| view.members.contains(&pinned.learner));
        if has_joined || pinned.bytes > MAX_BYTES || entry.lsn.0.saturating_sub(pinned.snapshot.0) > MAX_ENTRIES {
            self.release();
        }
    }

    /// A forgotten color's last trim cannot wait, since no restart would repeat it.
    pub(crate) fn forget(&mut self, color: Color) {
        if let Some(pinned) = &mut self.pinned {
            self.has_shrunk |= pinned.firsts.remove(&color).is_some();
        }
    }

    pub(crate) fn on_message(&mut self, peer: ReplicaId, now: Time) {
        if let Some(pinned) = self.pinned.as_mut().filter(|pinned| pinned.learner == peer) {
            pinned.expires = now.after(IDLE_MICROS);
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<Time> {
        self.pinned.as_ref().map(|pinned| pinned.expires)
    }

    pub(crate) fn tick(&mut self, now: Time) {
        if self.next_deadline().is_some_and(|at| at <= now) {
            self.release();
        }
    }
}

/// A copy that does not keep its request's buffer alive, and the bytes that it allocates.
fn detached(guard: &Guard) -> (Guard, usize) {
    let (copy, bytes) = match guard {
        Guard::One(Condition::Tag { tag, last }) => {
            let copy = Tag::new(tag.as_bytes().to_vec()).ok();
            (copy.map(|tag| Guard::One(Condition::Tag { tag, last: *last })), tag.as_bytes().len())
        }
        Guard::Extended(extended) => {
            let encoded = extended.to_vec();
            (Extended::decode(&encoded).map(Guard::Extended), encoded.len() + size_of_val(guard.conditions()))
        }
        Guard::One(_) => (None, 0),
    };
    (copy.unwrap_or_else(|| guard.clone()), bytes)
}
