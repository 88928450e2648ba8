//! The leader's view of the shard log: the written entries, each member's acknowledgement, and the commit.
//!
//! It relies on ordered, exactly-once streams to the members, so nothing is sent twice. It guarantees LSNs without
//! gaps, and a commit that never passes the acknowledgement of *any* needed member. Numbers assigned within one batch
//! share one `Assign` entry, which closes at the flush or before an entry of another kind, so the log keeps the order
//! of decisions.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use flexlog_protocol::ages::ClockReading;
use flexlog_protocol::entry::push_assign;
use flexlog_protocol::peer::Range;
use flexlog_protocol::transfer::Command;
use flexlog_protocol::{Assign, Body, Color, Entry, Epoch, Lsn, SeqNum, limit, mark};

use super::members::{MAX_MEMBERS, MemberSet};
use crate::checks::ensure;

/// The most runs of numbers in one `Assign` entry.
const MAX_RUNS_PER_ENTRY: usize = 4096;
/// The most committed entries that are retained for a learner. Beyond that, the learner copies again.
const MAX_RETAINED_ENTRIES: usize = 1 << 18;
/// The most entries that wait for their commit before the leader stops requesting numbers.
pub const MAX_UNCOMMITTED_ENTRIES: usize = 1024;

/// The LSN of each replica's last entry, by slot.
pub(super) type Acked = [Lsn; MAX_MEMBERS];

#[derive(Debug, Default)]
pub(super) struct ShardLog {
    epoch: Epoch,
    last: Lsn,
    commit: Lsn,
    acked: Acked,
    /// The members that an entry needs to commit.
    needed: MemberSet,
    /// The committed entries after this LSN, for a learner that copies up to it.
    retained: Option<(Lsn, Vec<Arc<Entry>>)>,
    /// Their digests. The learner may have staged a clone's append under one of their tokens.
    pub(super) retained_digests: BTreeMap<Lsn, u64>,
    /// The `Assign` entry that is still growing; it has no LSN yet.
    runs: Vec<Assign>,
    /// Entries written since the last flush.
    unsent: Vec<Arc<Entry>>,
    /// Entries above the commit, in order.
    uncommitted: VecDeque<Arc<Entry>>,
    /// Those among them that this leader wrote to remove records.
    removals: VecDeque<Lsn>,
    sent_commit: Lsn,
    /// Exclusive ends of the wide colors' numbers committed since the last `take_settled`. A color's later element
    /// overrides earlier ones.
    settled: Vec<(Color, SeqNum)>,
    /// The present reading of the leader's clock, if it has one, and the last that it has written.
    pub(super) clock: Option<ClockReading>,
    written_clock: Option<ClockReading>,
}

/// The runs of numbers that an entry assigns to tokens.
pub(super) fn runs(entry: &Entry) -> &[Assign] {
    if let Body::Assign(runs) = &entry.body { runs } else { &[] }
}

/// The ranges that an entry names, for tokens or as a hole.
pub(super) fn ranges(entry: &Entry) -> impl Iterator<Item = (Color, Range)> {
    let hole = match entry.body {
        Body::Hole { color, first, count } => Some((color, Range { first, count })),
        _ => None,
    };
    runs(entry).iter().map(|run| (run.color, Range { first: run.first, count: run.count() })).chain(hole)
}

impl ShardLog {
    /// Creates the log of the leader of `epoch`, which continues after `last`. `unreplicated` are the recovered entries
    /// that some needed member lacks.
    pub(super) fn new(epoch: Epoch, last: Lsn, acked: Acked, needed: MemberSet, unreplicated: Vec<Arc<Entry>>) -> Self {
        let commit = needed.iter().map(|slot| acked[slot]).min().unwrap_or_default();
        Self { epoch, last, commit, acked, needed, uncommitted: unreplicated.into(), ..Self::default() }
    }

    pub(super) fn last(&self) -> Lsn {
        self.last
    }

    pub(super) fn commit(&self) -> Lsn {
        self.commit
    }

    pub(super) fn needed(&self) -> MemberSet {
        self.needed
    }

    /// Whether so many entries are uncommitted that only essential ones are written.
    pub(super) fn is_full(&self) -> bool {
        self.uncommitted.len() >= limit!(MAX_UNCOMMITTED_ENTRIES)
    }

    /// Whether an entry that can wait would neither hold up appends nor make a learner copy again.
    pub(super) fn has_spare_space(&self) -> bool {
        self.uncommitted.len() < limit!(MAX_UNCOMMITTED_ENTRIES) / 2
            && self.retained.as_ref().is_none_or(|(_, retained)| retained.len() < MAX_RETAINED_ENTRIES / 64)
    }

    /// How many entries may open or close sessions now. They leave half of the remaining space to appends.
    pub(super) fn room_for_sessions(&self) -> usize {
        limit!(MAX_UNCOMMITTED_ENTRIES).saturating_sub(self.uncommitted.len()) / 2
    }

    pub(super) fn is_sent(&self) -> bool {
        self.runs.is_empty() && self.unsent.is_empty()
    }

    pub(super) fn validate(&self) -> Result<(), &'static str> {
        let spans = |after: Lsn, entries: usize, upto: Lsn| upto.0.checked_sub(after.0) == Some(entries as u64);
        ensure(spans(self.commit, self.uncommitted.len(), self.last), "every entry from commit to last is held")?;
        let retains_all = self.retained.as_ref().is_none_or(|(after, all)| spans(*after, all.len(), self.commit));
        ensure(retains_all, "retained entries reach up to the commit")?;
        ensure(self.sent_commit <= self.commit, "no commit is announced before it is reached (I3)")
    }

    /// Appends an entry, after closing the open `Assign` entry.
    pub(super) fn append(&mut self, body: Body) -> Lsn {
        self.close_runs();
        self.push(body)
    }

    /// Appends an entry that removes records. Unlike any other hole, it settles no number.
    pub(super) fn remove(&mut self, color: Color, Range { first, count }: Range) {
        let lsn = self.append(Body::Hole { color, first, count });
        self.removals.push_back(lsn);
    }

    /// Writes numbers for a token, together with others of the same batch.
    pub(super) fn assign(&mut self, assign: Assign) {
        push_assign(&mut self.runs, assign);
        if self.runs.len() >= limit!(MAX_RUNS_PER_ENTRY) {
            mark!("an entry is full");
            self.close_runs();
        }
    }

    /// Whether an entry above `lsn` may number records of `color`. Closes the open `Assign` entry.
    pub(super) fn may_number_after(&mut self, lsn: Lsn, color: Color) -> bool {
        self.close_runs();
        let later = self.uncommitted.iter().rev().take_while(|entry| entry.lsn > lsn);
        lsn < self.commit || later.flat_map(|entry| runs(entry)).any(|run| run.color == color)
    }

    fn close_runs(&mut self) {
        if !self.runs.is_empty() {
            let runs = std::mem::take(&mut self.runs);
            self.push(Body::Assign(runs));
        }
    }

    fn push(&mut self, body: Body) -> Lsn {
        if matches!(body, Body::Assign(_) | Body::Command(_))
            && let Some(now) = self.clock
            && self.written_clock.is_none_or(|written| written.is_stale(now))
        {
            self.written_clock = Some(now);
            self.push(Body::Command(Command::Clock(now)));
        }
        self.last = self.last.next();
        let entry = Arc::new(Entry { lsn: self.last, epoch: self.epoch, body });
        self.uncommitted.push_back(entry.clone());
        self.unsent.push(entry);
        self.last
    }

    fn last_sent(&self) -> Lsn {
        Lsn(self.last.0 - self.unsent.len() as u64)
    }

    /// Records an acknowledgement and returns the newly committed entries. `None` if it is below the previous one, or
    /// beyond the last entry sent.
    pub(super) fn ack(&mut self, slot: usize, lsn: Lsn) -> Option<Vec<Arc<Entry>>> {
        (self.acked[slot]..=self.last_sent()).contains(&lsn).then(|| {
            self.acked[slot] = lsn;
            self.advance()
        })
    }

    /// Sets the members that an entry needs to commit. Returns the newly committed entries.
    pub(super) fn set_needed(&mut self, members: MemberSet) -> Vec<Arc<Entry>> {
        self.needed = members;
        self.advance()
    }

    fn advance(&mut self) -> Vec<Arc<Entry>> {
        self.commit = self.needed.iter().map(|slot| self.acked[slot]).min().unwrap_or_default().max(self.commit);
        let count = self.uncommitted.partition_point(|entry| entry.lsn <= self.commit);
        let committed: Vec<_> = self.uncommitted.drain(..count).collect();
        // Entries of earlier incarnations are settled with the answer to a seal.
        for entry in committed.iter().filter(|entry| entry.epoch == self.epoch) {
            if self.removals.pop_front_if(|lsn| *lsn == entry.lsn).is_some() {
                continue;
            }
            for (color, range) in ranges(entry).filter(|(color, _)| color.is_wide()) {
                self.settled.pop_if(|(last, _)| *last == color);
                self.settled.push((color, range.end()));
            }
        }
        if let Some((_, retained)) = &mut self.retained {
            retained.extend_from_slice(&committed);
        }
        self.retained.take_if(|(_, retained)| retained.len() > MAX_RETAINED_ENTRIES);
        committed
    }

    pub(super) fn acked(&self, slot: usize) -> Lsn {
        self.acked[slot]
    }

    pub(super) fn all_acked(&self) -> &Acked {
        &self.acked
    }

    /// Sets a replica's last LSN, even below its earlier acknowledgements.
    pub(super) fn set_acked(&mut self, slot: usize, lsn: Lsn) {
        self.acked[slot] = lsn;
    }

    /// Whether a log that ends with `lsn`, of that epoch, may be a prefix of this one that reaches the commit.
    pub(super) fn covers(&self, epoch: Epoch, lsn: Lsn) -> bool {
        let here = self.uncommitted.iter().find(|entry| entry.lsn == lsn);
        lsn >= self.commit && lsn <= self.last && here.is_none_or(|entry| entry.epoch == epoch)
    }

    /// Whether one of these members has all uncommitted entries of earlier incarnations, with their records.
    pub(super) fn recovered_held_by(&self, members: MemberSet) -> bool {
        let last = self.uncommitted.iter().take_while(|entry| entry.epoch != self.epoch).last();
        last.is_none_or(|last| members.iter().any(|slot| self.acked[slot] >= last.lsn))
    }

    /// The uncommitted entries that one of these members has, with their records.
    pub(super) fn acked_by_any(&self, members: MemberSet) -> impl Iterator<Item = &Arc<Entry>> {
        let acked = members.iter().map(|slot| self.acked[slot]).max();
        self.uncommitted.iter().take_while(move |entry| Some(entry.lsn) <= acked)
    }

    /// Retains the entries after the current commit, which it returns.
    pub(super) fn start_retaining(&mut self) -> Lsn {
        self.retained = Some((self.commit, Vec::new()));
        self.retained_digests.clear();
        self.commit
    }

    pub(super) fn stop_retaining(&mut self) {
        self.retained = None;
        self.retained_digests.clear();
    }

    pub(super) fn is_retaining(&self) -> bool {
        self.retained.is_some()
    }

    /// Every entry after `lsn` that was sent to the members; `None` if some are no longer in memory.
    pub(super) fn entries_after(&self, lsn: Lsn) -> Option<Vec<Arc<Entry>>> {
        let retained = match &self.retained {
            Some((after, retained)) if *after <= lsn => retained.as_slice(),
            _ if lsn >= self.commit => &[],
            _ => return None,
        };
        let all = retained.iter().chain(&self.uncommitted);
        Some(all.filter(|entry| entry.lsn > lsn && entry.lsn <= self.last_sent()).cloned().collect())
    }

    pub(super) fn take_settled(&mut self) -> Vec<(Color, SeqNum)> {
        std::mem::take(&mut self.settled)
    }

    /// Takes the entries since the last flush, with the commit. `None` if there are none and the commit has not moved.
    pub(super) fn take_unsent(&mut self) -> Option<(Vec<Arc<Entry>>, Lsn)> {
        self.close_runs();
        let commit_moved = std::mem::replace(&mut self.sent_commit, self.commit) != self.commit;
        (commit_moved || !self.unsent.is_empty()).then(|| (std::mem::take(&mut self.unsent), self.commit))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flexlog_protocol::{SessionId, ShardId, Token};

    const RED: Color = Color(1 << 63 | 1);

    fn log() -> ShardLog {
        ShardLog::new(Epoch(3), Lsn(10), [Lsn(10); MAX_MEMBERS], MemberSet::first(3), vec![])
    }

    fn run(seq: u64, counter: u32) -> Assign {
        let session = SessionId { epoch: Epoch(3), lsn: Lsn(2) };
        Assign::one(Token { shard: ShardId(0), session, seq }, RED, SeqNum::new(Epoch(3), counter), 1)
    }

    #[test]
    fn a_narrow_color_is_not_reported_as_settled() {
        let mut log = log();
        log.assign(Assign { color: Color(1), ..run(1, 0) });
        log.take_unsent();
        (0..3).for_each(|member| assert!(log.ack(member, Lsn(11)).is_some()));
        assert_eq!((log.commit(), log.take_settled()), (Lsn(11), vec![]));
    }

    fn bodies(log: &mut ShardLog) -> Vec<Body> {
        log.take_unsent().map_or(vec![], |(entries, _)| entries.iter().map(|e| e.body.clone()).collect())
    }

    #[test]
    fn numbers_of_one_batch_share_an_entry_and_keep_their_place() {
        let mut log = log();
        log.assign(run(1, 0));
        log.assign(run(5, 1));
        let trim = Body::Trim { color: RED, upto: SeqNum::new(Epoch(3), 0) };
        assert_eq!(log.append(trim.clone()), Lsn(12));
        log.assign(run(6, 2));
        let expected = [Body::Assign(vec![run(1, 0), run(5, 1)]), trim, Body::Assign(vec![run(6, 2)])];
        assert_eq!(bodies(&mut log), expected);
        assert_eq!((log.last(), bodies(&mut log)), (Lsn(13), vec![]));
    }

    #[test]
    fn an_entry_has_a_bounded_number_of_runs() {
        let mut log = log();
        (0..MAX_RUNS_PER_ENTRY as u32 + 1).for_each(|i| log.assign(run(2 * u64::from(i), i)));
        assert_eq!(bodies(&mut log).len(), 2);
    }

    #[test]
    fn the_commit_is_the_lowest_acknowledgement() {
        let mut log = log();
        log.assign(run(1, 0));
        log.assign(run(2, 1));
        log.append(Body::EpochEnd { color: Color(2), end: SeqNum::new(Epoch(2), 5), next: Epoch(3) });
        assert_eq!(log.ack(0, Lsn(11)), None, "not sent yet");
        assert_eq!(log.take_unsent().map(|(entries, commit)| (entries.len(), commit)), Some((2, Lsn(10))));
        assert_eq!((log.ack(0, Lsn(12)), log.ack(1, Lsn(12))), (Some(vec![]), Some(vec![])));
        assert_eq!((log.commit(), log.take_unsent()), (Lsn(10), None));
        assert_eq!(log.ack(2, Lsn(11)).map(|passed| passed[0].lsn), Some(Lsn(11)));
        assert_eq!((log.commit(), log.take_unsent()), (Lsn(11), Some((vec![], Lsn(11)))));
        assert_eq!(log.take_settled(), [(RED, SeqNum::new(Epoch(3), 2))]);
        assert!(log.ack(2, Lsn(12)).is_some());
        assert_eq!(log.take_settled(), [], "an epoch end settles no number");
        assert_eq!(
            (log.ack(2, Lsn(11)), log.ack(2, Lsn(13))),
            (None, None),
            "an acknowledgement neither decreases nor passes the last entry"
        );
        assert_eq!((log.commit(), log.uncommitted.len()), (Lsn(12), 0));
    }

    #[test]
    fn recovered_entries_commit_but_are_not_settled_again() {
        let old = Arc::new(Entry { lsn: Lsn(10), epoch: Epoch(2), body: Body::Assign(vec![run(1, 0)]) });
        let acked = std::array::from_fn(|slot| if slot == 0 { Lsn(9) } else { Lsn(10) });
        let mut log = ShardLog::new(Epoch(3), Lsn(10), acked, MemberSet::first(2), vec![old]);
        assert_eq!(log.commit(), Lsn(9));
        assert!(log.ack(0, Lsn(10)).is_some());
        assert_eq!((log.commit(), log.take_settled()), (Lsn(10), vec![]));
    }

    #[test]
    fn the_log_is_full_until_the_commit_catches_up() {
        let mut log = log();
        for i in 0..MAX_UNCOMMITTED_ENTRIES {
            assert!(!log.is_full(), "{i}");
            log.append(Body::CloseSession(SessionId::default()));
        }
        log.take_unsent();
        assert!(log.is_full());
        (0..3).for_each(|member| assert!(log.ack(member, Lsn(11)).is_some()));
        assert!(!log.is_full());
    }

    #[test]
    fn a_wrong_state_is_caught() {
        let planted = |plant: fn(&mut ShardLog)| {
            let mut log = log();
            log.append(Body::CloseSession(SessionId::default()));
            plant(&mut log);
            log.validate()
        };
        assert_eq!(planted(|_| {}), Ok(()));
        assert!(planted(|log| log.commit = Lsn(12)).is_err(), "a commit beyond the last entry");
        assert!(planted(|log| log.uncommitted.clear()).is_err(), "an entry is gone");
        assert!(planted(|log| log.retained = Some((Lsn(9), vec![]))).is_err(), "a gap for the learner");
        assert!(planted(|log| log.sent_commit = Lsn(11)).is_err(), "a commit that is announced early");
    }

    #[test]
    fn a_hole_settles_its_numbers_and_a_removal_settles_none() {
        let n = |counter| SeqNum::new(Epoch(3), counter);
        let mut log = log();
        log.append(Body::Hole { color: RED, first: n(5), count: 2 });
        log.remove(RED, Range { first: n(1), count: 1 });
        log.take_unsent();
        (0..3).for_each(|member| assert!(log.ack(member, Lsn(12)).is_some()));
        assert_eq!((log.take_settled(), log.removals.len()), (vec![(RED, n(7))], 0));
    }
}
