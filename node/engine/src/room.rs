//! What the operator is told before a store has no room, and when it has none.

use flexlog_protocol::Time;
use flexlog_protocol::media::{LogStore, Room, Usage};

use crate::Engine;

/// How often it is looked whether the operator is to be told, and after which time they are told the same again, in microseconds.
const LOOK_MICROS: u64 = 1_000_000;
const SAY_AGAIN_MICROS: u64 = 600_000_000;

/// What a replica is short of.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Shortage {
    /// It refuses appends.
    pub(crate) full: bool,
    /// What is the matter, and what to do.
    pub(crate) says: String,
}

/// When the operator was told last that a member is short of room, and whether it was full.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Told {
    looked: Time,
    said: Option<(Time, bool)>,
}

impl Told {
    /// Appends are refused from now on: that is said at once.
    pub(crate) fn is_due(&mut self) {
        self.looked = Time::default();
    }
}

/// What a store can still take.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Left {
    /// Bytes of appends.
    pub(crate) bytes: u64,
    /// The same of an empty one.
    of: u64,
    /// The area may grow by more than its file system has.
    is_on_full: bool,
}

impl Left {
    /// `free`: bytes that the area's file system has. So many stores share that, and the file system of the SSD files.
    pub(crate) fn new(usage: &Usage, free: Option<u64>, stores: u64) -> Self {
        let grows = free.map_or(u64::MAX, |free| free / stores + usage.area_bytes.saturating_sub(usage.used_bytes));
        let (mut bytes, mut of) = (usage.free_bytes.min(grows), usage.limit_bytes);
        if let Some((free, all)) = usage.ssd_room.filter(|_| usage.ssd_refusal.is_none()) {
            bytes += free / stores;
            of += all / stores;
        }
        let is_on_full = free.is_some_and(|free| free / stores < usage.limit_bytes.saturating_sub(usage.area_bytes));
        Self { bytes, of, is_on_full }
    }

    /// Less than a tenth, and less than four areas.
    fn is_little(self, usage: &Usage) -> bool {
        self.bytes < (self.of / 10).min(4 * usage.limit_bytes)
    }
}

/// What is to be said of a store that is full, or nearly.
pub(crate) fn shortage(usage: &Usage, left: Left) -> Option<Shortage> {
    const MORE: &str = "Trim colors (`flexlog trim COLOR N`), or start it with a larger area (`--area-limit`, or `area_limit` \
                        in the cluster's file)";
    let full = usage.room == Room::None;
    let how = match full {
        true => "it refuses appends".to_owned(),
        false => format!("it takes about {} MiB more", left.bytes >> 20),
    };
    let says = match (&usage.ssd_refusal, usage.ssd_room) {
        (Some(why), _) => format!("{how}, since no records can move to SSD files: {why}"),
        _ if !full && !left.is_little(usage) => return None,
        (None, Some(_)) => format!("{how}. Trim colors (`flexlog trim COLOR N`), or make room where its SSD files are"),
        (None, None) if left.is_on_full => {
            format!("{how}. Trim colors (`flexlog trim COLOR N`), or make room on the file system of its area")
        }
        (None, None) => format!("{how}. {MORE}, or with SSD files"),
    };
    Some(Shortage { full, says })
}

impl<S: LogStore> Engine<S> {
    /// What the members' stores can still take, and what each is short of. Asks their file systems.
    pub(crate) fn shortage(&self, at: usize) -> (Left, Option<Shortage>) {
        let member = &self.members[at];
        let usage = member.store.usage();
        let left = Left::new(&usage, (member.free_bytes)(&member.path), self.members.len() as u64);
        (left, shortage(&usage, left))
    }

    /// What is wrong with the archives of the members' stores, human-readable.
    pub fn archive_warnings(&self) -> impl Iterator<Item = String> {
        self.members.iter().filter_map(|member| {
            Some(format!("the archive of replica {}: {}", member.id, member.store.usage().archive_warning?))
        })
    }

    /// Tells the operator, now and then, when a store is full or nearly.
    pub(crate) fn watch_room(&mut self, now: Time) {
        for at in 0..self.members.len() {
            let told = self.members[at].told;
            if now < told.looked.after(LOOK_MICROS) || self.members[at].failed.is_some() {
                continue;
            }
            let (_, shortage) = self.shortage(at);
            let member = &mut self.members[at];
            member.told.looked = now;
            let Some(Shortage { full, says }) = shortage else { continue };
            if told.said.is_none_or(|(when, was)| (full && !was) || now >= when.after(SAY_AGAIN_MICROS)) {
                member.told.said = Some((now, full));
                let how = if full { "full" } else { "nearly full" };
                tracing::warn!(replica = %member.id, "its storage is {how}: {says}");
            }
        }
    }
}
