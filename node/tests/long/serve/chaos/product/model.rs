//! The reference model of one color: what a reader must get, and what it must not.
//!
//! The model learns of each change twice. From its request on, a reader *may* see it; from its answer on, a reader that
//! begins *must*. So reads need no pause of the writers, and no verdict depends on the speed of the machine.

mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use flexlog_client::SeqNum;

use super::records::Item;

pub const MAX_BYTES: usize = 1_000_000;
pub const MAX_AGE: Duration = Duration::from_secs(8);
pub const DELETE_RETENTION: Duration = Duration::from_secs(4);
/// More than the headers of any record.
const HEADER_BYTES: usize = 150;
/// More than a transaction adds to those.
const TRANSACTION_BYTES: usize = 250;

/// When an append was first known to be stored. All its records share this, in all colors: they are all there, or none.
pub type Stored = Arc<OnceLock<Instant>>;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    Commit,
    Abort,
}

/// The outcome that was requested for a transaction. All its records share this, also in backups.
pub type Decision = Arc<OnceLock<Outcome>>;

/// A record's part in a transaction.
#[derive(Clone)]
struct Hold {
    decision: Decision,
    /// When the color's stable point was first known to have passed it.
    released: Option<Instant>,
    /// It is in a backup that was taken before that, so a restored color may abort it despite a commit.
    is_orphan: bool,
}

#[derive(Clone)]
struct Entry {
    item: Item,
    /// The bounds of its number, which are equal once it is known.
    lowest: SeqNum,
    highest: SeqNum,
    /// Kafka's offset, and when it was first told.
    offset: Option<(i64, Instant)>,
    sent: Instant,
    stored: Stored,
    hold: Option<Hold>,
    /// When it was first known to be trimmed or removed, as a whole and under single tags.
    gone: Option<Instant>,
    gone_under: BTreeMap<String, Instant>,
}

impl Entry {
    fn was_stored_before(&self, time: Instant) -> bool {
        self.stored.get().is_some_and(|stored| *stored < time)
    }

    fn was_gone_before(&self, time: Instant) -> bool {
        self.gone.is_some_and(|gone| gone < time)
    }

    fn most_bytes(&self) -> usize {
        self.item.payload().len() + HEADER_BYTES + if self.hold.is_some() { TRANSACTION_BYTES } else { 0 }
    }

    /// `None` in an open transaction.
    fn outcome(&self) -> Option<Outcome> {
        self.hold.as_ref().map_or(Some(Outcome::Commit), |hold| hold.decision.get().copied())
    }

    fn may_be_committed(&self) -> bool {
        self.outcome() == Some(Outcome::Commit)
    }

    fn may_be_aborted(&self) -> bool {
        let is_orphan = self.hold.as_ref().is_some_and(|hold| hold.is_orphan);
        self.outcome().is_some_and(|outcome| outcome == Outcome::Abort || is_orphan)
    }

    fn may_be_held_after(&self, time: Instant) -> bool {
        self.hold.as_ref().is_some_and(|hold| hold.released.is_none_or(|released| released > time))
    }
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} at {}..={}", self.item, self.lowest, self.highest)
    }
}

/// Where a port says that a record is.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Place {
    Number(SeqNum),
    Offset(i64),
}

/// A read that reached its end.
pub struct Observation {
    pub began: Instant,
    /// A time before that, up to which all replicas have applied all changes. One that lags may show later removals.
    pub settled: Instant,
    pub from: SeqNum,
    pub tag: Option<&'static str>,
    /// The reader promises all keys of a compacted color.
    pub is_whole_table: bool,
    /// The reader ends before the first open transaction, and skips aborted ones.
    pub is_committed: bool,
    pub records: Vec<(Place, Item)>,
}

/// What the product may do by itself. A permission outlasts its setting, since a node may learn of a change late.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Permission {
    Compact,
    ExpireByAge,
    ExpireBySize,
}

/// A tag that only conditional appends use, and its last number.
#[derive(Clone)]
pub struct Register {
    pub tag: String,
    pub last: Option<SeqNum>,
}

#[derive(Clone, Default)]
pub struct Model {
    entries: BTreeMap<u64, Entry>,
    /// The lowest number that a new record may get.
    pub end: SeqNum,
    /// The highest trims that were requested, or that retention was right to make.
    trim: Option<SeqNum>,
    tag_trims: BTreeMap<String, SeqNum>,
    pub permissions: BTreeSet<Permission>,
    pub register: Option<Register>,
    pub cursor: Option<SeqNum>,
}

/// The highest number that each key may have, among some records. Open and aborted ones replace no value.
struct Latest<'a>(BTreeMap<&'a str, SeqNum>);

impl<'a> Latest<'a> {
    fn of(entries: impl Iterator<Item = &'a Entry>) -> Self {
        let mut latest = BTreeMap::new();
        for entry in entries.filter(|entry| entry.may_be_committed()) {
            if let Some(key) = entry.item.key.as_deref() {
                let highest = latest.entry(key).or_insert(entry.highest);
                *highest = entry.highest.max(*highest);
            }
        }
        Self(latest)
    }

    fn of_key(&self, entry: &Entry) -> Option<SeqNum> {
        self.0.get(entry.item.key.as_deref()?).copied()
    }
}

impl Model {
    pub fn send(&mut self, items: &[Item], stored: &Stored) {
        for item in items {
            let entry = Entry {
                item: item.clone(),
                lowest: self.end,
                highest: SeqNum::MAX,
                offset: None,
                sent: Instant::now(),
                stored: stored.clone(),
                hold: None,
                gone: None,
                gone_under: BTreeMap::new(),
            };
            self.entries.entry(item.id).or_insert(entry);
        }
    }

    pub fn send_in_transaction(&mut self, items: &[Item], decision: &Decision) {
        self.send(items, &Stored::default());
        for item in items {
            let hold = Hold { decision: decision.clone(), released: None, is_orphan: false };
            self.entries.get_mut(&item.id).unwrap().hold = Some(hold);
        }
    }

    /// Returns a stand-in for the marker of an abort, which no reader reports but statistics and retention count.
    pub fn allow_marker(&mut self) -> Item {
        let marker = Item { key: None, ..Item::new(String::new(), TRANSACTION_BYTES) };
        self.send(std::slice::from_ref(&marker), &Stored::default());
        marker
    }

    pub fn has_hold(&self) -> bool {
        let now = Instant::now();
        self.entries.values().any(|entry| entry.may_be_held_after(now))
    }

    /// The stable point has passed all transactions.
    pub fn release_holds(&mut self) {
        let now = Instant::now();
        for entry in self.entries.values_mut() {
            if let Some(hold) = &mut entry.hold {
                hold.released.get_or_insert(now);
            }
            if !entry.may_be_committed() {
                entry.gone.get_or_insert(now);
            }
        }
    }

    pub fn acknowledge(&mut self, items: &[Item], first: Place) {
        for (index, item) in (0..).zip(items) {
            let place = match first {
                Place::Number(number) => Place::Number(number.plus(index).unwrap()),
                Place::Offset(offset) => Place::Offset(offset + i64::from(index)),
            };
            self.locate(item, place);
        }
    }

    /// Bounds the numbers of records that were acknowledged with offsets, by a later tail.
    pub fn precede(&mut self, items: &[Item], tail: SeqNum) {
        for item in items {
            let entry = self.entries.get_mut(&item.id).unwrap();
            entry.highest = entry.highest.min(tail.below().unwrap());
        }
        self.end = self.end.max(tail);
    }

    pub fn refuse(&mut self, items: &[Item]) {
        for item in items {
            let entry = self.entries.remove(&item.id).unwrap();
            assert!(entry.stored.get().is_none(), "{entry} was refused, but is stored");
        }
    }

    /// A record has one content, one number and one offset.
    fn locate(&mut self, item: &Item, place: Place) {
        let entry = self.entries.get_mut(&item.id);
        let entry = entry.unwrap_or_else(|| panic!("{item:?} at {place:?} was refused, or not sent to this color"));
        assert!(entry.item.key == item.key && entry.item.value == item.value, "{entry} has become {item:?}");
        match place {
            Place::Number(number) => {
                assert!(entry.item.tags == item.tags, "{entry} has become {item:?}");
                assert!((entry.lowest..=entry.highest).contains(&number), "{entry} has the number {number}");
                (entry.lowest, entry.highest) = (number, number);
                self.end = self.end.max(number.above());
            }
            Place::Offset(offset) => {
                let (earlier, _) = *entry.offset.get_or_insert((offset, Instant::now()));
                assert!(earlier == offset, "the offset of {entry} has changed from {earlier} to {offset}");
            }
        }
        entry.stored.get_or_init(Instant::now);
    }

    pub fn request_trim(&mut self, tag: Option<&str>, upto: SeqNum) {
        let point = match tag {
            Some(tag) => self.tag_trims.entry(tag.to_owned()).or_default(),
            None => self.trim.get_or_insert_default(),
        };
        *point = upto.max(*point);
    }

    pub fn confirm_trim(&mut self, tag: Option<&str>, upto: SeqNum) {
        let now = Instant::now();
        for entry in self.entries.values_mut().filter(|entry| entry.highest <= upto) {
            if let Some(tag) = tag {
                entry.gone_under.entry(tag.to_owned()).or_insert(now);
            }
            let tags = &entry.item.tags;
            if tag.is_none() || !tags.is_empty() && tags.iter().all(|tag| entry.gone_under.contains_key(tag)) {
                entry.gone.get_or_insert(now);
            }
        }
    }

    pub fn may(&self, permission: Permission) -> bool {
        self.permissions.contains(&permission)
    }

    fn may_be_trimmed(&self, entry: &Entry, tag: Option<&str>) -> bool {
        let under = |tag: &str| self.tag_trims.get(tag) >= Some(&entry.lowest);
        let tags = &entry.item.tags;
        self.trim >= Some(entry.lowest)
            || tag.is_some_and(under)
            || !tags.is_empty() && tags.iter().all(|tag| under(tag))
    }

    fn may_be_compacted(&self, entry: &Entry, latest: &Latest<'_>) -> bool {
        let is_obsolete = |latest| latest > entry.lowest || entry.item.value.is_none();
        self.may(Permission::Compact) && entry.may_be_committed() && latest.of_key(entry).is_some_and(is_obsolete)
    }

    /// The records that were stored before `time`, and that nothing may have deleted by now.
    fn required(&self, time: Instant) -> impl Iterator<Item = &Entry> {
        let latest = Latest::of(self.entries.values());
        self.entries.values().filter(move |entry| {
            let may_be_removed = entry.may_be_aborted() || self.may_be_compacted(entry, &latest);
            entry.was_stored_before(time) && !self.may_be_trimmed(entry, None) && !may_be_removed
        })
    }

    /// The most bytes that may have been live at one moment, from this record on.
    fn peak_bytes_from(&self, first: &Entry) -> usize {
        let mut changes = Vec::new();
        for entry in self.entries.values().filter(|entry| entry.highest >= first.lowest) {
            let bytes = entry.most_bytes() as isize;
            changes.push((entry.sent, bytes));
            changes.extend(entry.gone.map(|gone| (gone, -bytes)));
        }
        changes.sort_unstable();
        let (mut live, mut peak) = (0, 0);
        for (_, change) in changes {
            live += change;
            peak = peak.max(live);
        }
        peak as usize
    }

    /// Checks a trim point that the product reports. What nobody has requested, a bound must justify.
    pub fn check_trim(&mut self, point: SeqNum) {
        let expired = self.required(Instant::now()).filter(|entry| entry.highest <= point);
        if let Some(newest) = expired.max_by_key(|entry| entry.highest) {
            let (age, bytes) = (newest.sent.elapsed(), self.peak_bytes_from(newest));
            let by_size = self.may(Permission::ExpireBySize) && bytes >= MAX_BYTES;
            let by_age = self.may(Permission::ExpireByAge) && age >= MAX_AGE;
            assert!(by_size || by_age, "{newest} expired early: after {age:.1?} and at most {bytes} live bytes");
        }
        self.request_trim(None, point);
    }

    /// Checks the statistics of a request that began at `began`.
    pub fn check_stats(&self, began: Instant, is_wide: bool, count: usize, bytes: usize) {
        let least: Vec<usize> = self.required(began).map(|entry| entry.item.payload().len()).collect();
        // Readers of a wide color follow the first shard that has a trim, while each shard counts by its own.
        let may_await_trim = |entry: &Entry| is_wide && self.trim >= Some(entry.lowest);
        let possible = self.entries.values().filter(|entry| !entry.was_gone_before(began) || may_await_trim(entry));
        let most: Vec<usize> = possible.map(Entry::most_bytes).collect();
        let (counts, sizes) = (least.len()..=most.len(), least.iter().sum::<usize>()..=most.iter().sum());
        assert!(counts.contains(&count), "the statistics have {count} records, instead of {counts:?}");
        assert!(sizes.contains(&bytes), "the statistics have {bytes} bytes, instead of {sizes:?}");
    }

    /// Checks a read. The color's trim point after the read must have been [checked](Model::check_trim).
    pub fn check_read(&mut self, read: &Observation) {
        let is_selected = |entry: &Entry| read.tag.is_none_or(|tag| entry.item.tags.iter().any(|own| own == tag));

        // What the reader got.
        let mut seen = BTreeSet::new();
        let (mut previous, mut lowest) = (None, read.from);
        for (place, item) in &read.records {
            self.locate(item, *place);
            let entry = &self.entries[&item.id];
            let is_in_order = seen.insert(item.id) && previous < Some(*place) && lowest <= entry.highest;
            assert!(is_in_order && is_selected(entry), "{entry} does not belong at {place:?}, after {previous:?}");
            assert!(!read.is_committed || entry.may_be_committed(), "{entry} is not committed: {:?}", entry.outcome());
            (previous, lowest) = (Some(*place), lowest.max(entry.lowest));
            let gone_under_tag = read.tag.and_then(|tag| entry.gone_under.get(tag));
            assert!(entry.gone.iter().chain(gone_under_tag).all(|gone| *gone >= read.settled), "{entry} has come back");
        }

        // A committed reader may end at a hold, but must have what precedes its own last record.
        let held = self.entries.values().filter(|entry| read.is_committed && entry.may_be_held_after(read.began));
        let end = held.map(|entry| entry.lowest.max(lowest)).min();

        // What it did not get. A key is accounted for by a record that was read, or by one that may end the key.
        let was_seen = |entry: &&Entry| seen.contains(&entry.item.id);
        let may_end_key = |entry: &Entry| entry.item.value.is_none() || self.may_be_trimmed(entry, None);
        let table = Latest::of(self.entries.values().filter(was_seen));
        // A commit may be requested at any time, and this must include whatever the table does.
        let latest = Latest::of(self.entries.values());
        let accounted = Latest::of(self.entries.values().filter(|entry| was_seen(entry) || may_end_key(entry)));
        let is_prompt = read.began.elapsed() < DELETE_RETENTION / 2;
        let mut missing = Vec::new();
        for entry in self.entries.values().filter(|entry| !was_seen(entry) && is_selected(entry)) {
            if !entry.was_stored_before(read.began)
                || entry.lowest < read.from
                || end.is_some_and(|end| entry.highest >= end)
            {
                continue;
            }
            missing.push(entry.item.id);
            if self.may_be_trimmed(entry, read.tag) || entry.may_be_aborted() {
                continue;
            }
            assert!(self.may_be_compacted(entry, &latest), "{entry} is lost");
            if read.is_whole_table {
                assert!(accounted.of_key(entry) >= Some(entry.lowest), "the table lacks {entry}, and any later value");
                let is_last = latest.of_key(entry) == Some(entry.lowest);
                assert!(!(is_last && is_prompt) || table.of_key(entry).is_none(), "a deleted key outlives {entry}");
            }
        }
        if read.tag.is_none() {
            for id in missing {
                self.entries.get_mut(&id).unwrap().gone.get_or_insert_with(Instant::now);
            }
        }
    }

    /// The model of a copy that was taken between `began` and now. It may lack whatever happened in that time.
    pub fn copy_since(&self, began: Instant) -> Self {
        let (mut copy, mut has_new_orphan) = (self.clone(), false);
        for entry in copy.entries.values_mut() {
            if let Some(hold) = entry.hold.as_mut().filter(|hold| hold.released.is_none() && !hold.is_orphan) {
                hold.is_orphan = true;
                has_new_orphan = true;
            }
            if !entry.was_stored_before(began) {
                entry.stored = Stored::default();
            }
            entry.offset.take_if(|(_, told)| *told >= began);
            entry.gone.take_if(|gone| *gone >= began);
            entry.gone_under.retain(|_, gone| *gone < began);
        }
        if has_new_orphan {
            copy.allow_marker();
        }
        copy
    }

    fn live(&self) -> impl Iterator<Item = &Entry> {
        self.entries.values().filter(|entry| entry.gone.is_none() && entry.stored.get().is_some())
    }

    /// An upper bound of the stored bytes.
    pub fn bytes(&self) -> usize {
        self.live().map(Entry::most_bytes).sum()
    }

    /// The keys of the newest records.
    pub fn newest_keys(&self, count: usize) -> Vec<String> {
        self.entries.values().rev().filter_map(|entry| entry.item.key.clone()).take(count).collect()
    }

    /// The number and any offset of the record that `percent` of the color precede.
    pub fn position_at(&self, percent: u64) -> Option<(SeqNum, Option<i64>)> {
        let numbered: Vec<&Entry> = self.live().filter(|entry| entry.lowest == entry.highest).collect();
        let entry = numbered[numbered.len().checked_sub(1)? * percent as usize / 100];
        Some((entry.lowest, entry.offset.map(|(offset, _)| offset)))
    }
}
