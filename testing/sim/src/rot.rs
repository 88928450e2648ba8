//! Bits that rot: bytes of settled records change on one replica's media behind its store's back, and are mended from
//! another member, when somebody reads them or when the scrub finds them.
//!
//! It promises that no more rots than the cluster must survive: of each record, however small a view may become, one of
//! its members keeps a good copy. For that each replica's [`Rot`] says of which records it may have none, and forgets
//! that only when a good one is known to be durable. Only tags and payload rot, and only of what has its number and is
//! known, by a later entry on the same medium, to have been durable: damage to more than that a store may refuse.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use flexlog_protocol::record::headers;
use flexlog_protocol::{Color, Record, SeqNum, Token};
use flexlog_replica::Damage;
use flexlog_storage_pm::ssd::Folder;

use crate::invariants::{Checked, mended};
use crate::ledger::Write;
use crate::store::read_one;
use crate::world::{Action, World};

/// What is shorter may look like another record's.
const SHORTEST: usize = 16;
/// How often everything is read, and as long as what a member waits before it asks again passes in between.
const ROUNDS: usize = 40;
const ROUND_MICROS: u64 = 1_000_000;

/// What may be rotten on one replica's media, and what is known there to have been durable.
///
/// Writes are counted over all processes. What a write says to be durable holds once that write is durable itself.
#[derive(Debug, Default)]
pub(crate) struct Rot {
    rotten: BTreeSet<(Color, SeqNum)>,
    /// All that ever were.
    were: BTreeSet<(Color, SeqNum)>,
    /// The trim points when the log lost its end. The trims may be lost too, but not the holes that they punched.
    punched: BTreeMap<Color, SeqNum>,
    writes: u64,
    /// So many of them the store has seen to be durable.
    durable: u64,
    /// Of so many of them the medium says that they were.
    known: u64,
    pending: VecDeque<Pending>,
    /// Which write staged a token last, and which wrote a record by its number.
    staged: BTreeMap<Token, u64>,
    numbered: BTreeMap<(Color, SeqNum), u64>,
    /// The write of the last checkpoint.
    checkpoint: u64,
    /// A repair had no room.
    pub(crate) was_full: bool,
}

/// A write that is not durable.
#[derive(Debug)]
struct Pending {
    write: u64,
    /// What it says to have been durable before, if it says anything.
    says: u64,
    mends: Option<(Color, SeqNum)>,
}

impl Rot {
    /// The store is given a write.
    pub(crate) fn note(&mut self, write: &Write) {
        self.writes += 1;
        let (mut says, mut mends) = (self.durable, None);
        match write {
            Write::Stage(append) => _ = self.staged.insert(append.token(), self.writes),
            Write::Copy(numbers) => numbers.iter().for_each(|key| _ = self.numbered.insert(*key, self.writes)),
            Write::Repair { color, number, written } => {
                mends = Some((*color, *number));
                if *written {
                    self.numbered.insert((*color, *number), self.writes);
                } else {
                    says = 0;
                }
            }
            Write::Nothing => says = 0,
            Write::Checkpoint(..) => self.checkpoint = self.writes,
            Write::Entry(_) | Write::Fence(_) | Write::Truncate(_) | Write::Commit(_) => {}
        }
        self.pending.push_back(Pending { write: self.writes, says, mends });
    }

    /// The oldest write is durable.
    pub(crate) fn settles(&mut self) {
        if let Some(Pending { write, says, mends }) = self.pending.pop_front() {
            (self.durable, self.known) = (write, self.known.max(says));
            mends.into_iter().for_each(|key| _ = self.rotten.remove(&key));
        }
    }

    /// The newest write was lost.
    pub(crate) fn take_back(&mut self) {
        self.pending.pop_back();
    }

    /// The store was opened, and has made durable what it found.
    pub(crate) fn found(&mut self) {
        self.pending.clear();
        self.durable = self.writes;
    }

    /// The end of the log is gone, perhaps with what had taken the place of rotten records.
    pub(crate) fn loses_repairs(&mut self) {
        self.rotten.extend(&self.were);
    }

    /// The end of the log is gone, perhaps with these trims, which the store has carried out.
    pub(crate) fn loses_trims(&mut self, trims: &BTreeMap<Color, SeqNum>) {
        for (color, upto) in trims {
            let point = self.punched.entry(*color).or_insert(*upto);
            *point = (*upto).max(*point);
        }
    }

    /// Whether a lost trim may have punched out all numbers below `end`.
    pub(crate) fn is_punched(&self, color: Color, end: SeqNum) -> bool {
        self.punched.get(&color).is_some_and(|point| end <= point.above())
    }

    /// Whether nothing may be rotten here.
    pub(crate) fn is_none(&self) -> bool {
        self.rotten.is_empty()
    }

    /// Whether any of these numbers may be rotten here.
    pub(crate) fn is_any(&self, color: Color, low: SeqNum, end: SeqNum) -> bool {
        self.rotten.range((color, low)..).next().is_some_and(|key| *key < (color, end))
    }

    /// Those of these numbers that were ever rotten here.
    pub(crate) fn ever(&self, color: Color, low: SeqNum, end: SeqNum) -> impl Iterator<Item = SeqNum> {
        self.were.range((color, low)..).take_while(move |key| **key < (color, end)).map(|(_, number)| *number)
    }

    /// Whether all that was written of a record is known to have been durable.
    fn is_known(&self, token: Token, key: (Color, SeqNum)) -> bool {
        let last = self.staged.get(&token).max(self.numbered.get(&key));
        last.is_some_and(|last| *last <= self.known)
    }
}

/// What a member was told to be damaged. It is told of a record once until it has written that again, so that it must
/// not forget.
#[derive(Debug, Default)]
pub(crate) struct Found {
    /// At which events it was told, and wrote a record again.
    told: BTreeMap<(Color, SeqNum), u64>,
    mended: BTreeMap<(Color, SeqNum), u64>,
    /// At which event its store last had no space for a repair.
    refused: u64,
    /// At which event its store was opened, or a scrub read from it last.
    pub(crate) read: u64,
}

impl Found {
    pub(crate) fn on_refused(&mut self, event: u64) {
        self.told.clear();
        self.refused = event;
    }
}

impl World {
    /// Bits of some records change on one replica's media.
    pub(crate) fn bits_rot(&mut self) {
        let at = self.chooser.index(self.machines.len());
        // What lies in the place of a medium is not what it was written to.
        if self.machines[at].aside.is_some() {
            return;
        }
        for _ in 0..self.chooser.between(1, 4) {
            let may = self.may_rot(at);
            if may.is_empty() {
                return;
            }
            let (color, number) = self.chooser.pick(&may);
            self.rots(at, color, number);
        }
    }

    /// The records that may rot at a member.
    fn may_rot(&self, at: usize) -> Vec<(Color, SeqNum)> {
        let shard = self.history.home(at);
        if !self.history.of(at).view.contains(&at) {
            return Vec::new();
        }
        let replicas = self.shape.shards[shard].replicas.iter().copied();
        // Each view has at least so many members; and so each has one that has it whole.
        let most = self.shape.shards[shard].min_view.saturating_sub(1) as usize;
        let ledger = &self.history.ledgers[at];
        let mut may = Vec::new();
        for color in &self.shape.shards[shard].colors {
            let Some(truth) = self.history.colors.get(color) else { continue };
            for (number, (token, _)) in &truth.records {
                let key = (*color, *number);
                let long =
                    self.history.record(*color, *number).is_some_and(|record| record.payload().len() >= SHORTEST);
                let here = truth.is_at(shard, *number);
                // One that its store may still take for staged has no number there.
                let numbered = ledger.has_numbered(*token, key) && ledger.rot.is_known(*token, key);
                let others = replicas.clone().filter(|other| *other != at);
                // What was settled while a member seemed to have lost its log's end may not have reached that member.
                let lacks = |other: usize| {
                    let ledger = &self.history.ledgers[other];
                    let is_behind = self.history.of(at).view.contains(&other) && !ledger.has_numbered(*token, key);
                    is_behind || ledger.rot.rotten.contains(&key)
                };
                let rotten = others.filter(|other| lacks(*other)).count();
                // Its bytes may lie there a second time, without a number.
                let once = self.history.sent.get(token).is_none_or(|sent| !sent.is_resent);
                if long && once && here && numbered && rotten < most {
                    may.push(key);
                }
            }
        }
        may
    }

    /// Some bits of a record change wherever it lies, or in one of the places.
    fn rots(&mut self, at: usize, color: Color, number: SeqNum) {
        let Some(encoded) = self.history.record(color, number).map(encoded) else { return };
        let media = self.machines[at].media.clone();
        let ssd = self.machines[at].ssd.clone();
        let mut places: Vec<(Option<String>, usize)> = Vec::new();
        places.extend(find(&media.bytes(), &encoded).map(|place| (None, place)));
        // A checkpoint in a small area relocates staged appends. Damage to the new copy looks like a torn write, until
        // a later entry says that it was durable.
        let rot = &self.history.ledgers[at].rot;
        if self.kind.small_areas && places.len() > 1 && rot.known < rot.checkpoint {
            return;
        }
        for name in ssd.iter().flat_map(|ssd| ssd.list().unwrap_or_default()) {
            let bytes = ssd.as_ref().and_then(|ssd| ssd.contents(&name)).unwrap_or_default();
            places.extend(find(&bytes, &encoded).map(|place| (Some(name.clone()), place)));
        }
        if places.is_empty() {
            return;
        }
        if places.len() > 1 && self.chooser.one_in(3) {
            let one = self.chooser.index(places.len());
            places = vec![places.swap_remove(one)];
        }
        for (file, place) in places {
            for _ in 0..self.chooser.between(1, 3) {
                let byte = self.chooser.index(encoded.len());
                let changed = [encoded[byte] ^ (1 << self.chooser.below(8))];
                match (&file, &ssd) {
                    (Some(name), Some(ssd)) => _ = ssd.damage(name, place + byte, &changed),
                    _ => media.damage((place + byte) as u64, &changed),
                }
            }
            self.record(|| format!("         {color}/{number} rots at member {at}: {file:?} at {place}"));
        }
        let rot = &mut self.history.ledgers[at].rot;
        rot.rotten.insert((color, number));
        rot.were.insert((color, number));
        self.counts.rotten += 1;
    }

    /// A store was opened: what can be read is durable.
    pub(crate) fn opened_with_rot(&mut self, at: usize) {
        let Some(member) = self.machines[at].up() else { return };
        let rotten = &mut self.history.ledgers[at].rot.rotten;
        rotten.retain(|(color, number)| !matches!(read_one(member.store(), *color, *number), Ok(Some(_))));
    }

    /// Whether a member is to be told of this damage.
    pub(crate) fn is_news(&mut self, at: usize, damage: &Damage) -> bool {
        let Some(member) = self.machines[at].up_mut() else { return false };
        let (found, key) = (&mut member.damage, (damage.color, damage.number));
        let mended = found.mended.get(&key).copied().unwrap_or_default();
        if found.told.get(&key).is_some_and(|told| *told > mended) {
            return false;
        }
        // The member ignores damage that was read before its last attempt to repair it.
        if found.read > mended.max(found.refused) {
            found.told.insert(key, self.history.event);
        }
        true
    }

    /// A member writes a record again, unless it is whole after all.
    pub(crate) fn is_mended(&mut self, at: usize, color: Color, number: SeqNum, written: bool) {
        self.counts.mended += u64::from(written);
        if let Some(member) = self.machines[at].up_mut() {
            member.damage.mended.insert((color, number), self.history.event);
        }
    }

    /// What members may do to find what is damaged.
    pub(crate) fn scrub_options(&self, options: &mut Vec<(Action, u64)>) {
        if self.kind.scrubs == 0 {
            return;
        }
        let event = self.history.event;
        let idle = |at: &usize| {
            let machine = &self.machines[*at];
            machine.still_until <= event && machine.up().is_some_and(|member| !member.has_failed())
        };
        options.extend((0..self.machines.len()).filter(idle).map(|at| (Action::Scrub(at), self.kind.scrubs)));
    }

    /// A member's engine begins to read through its store, or goes on with that.
    pub(crate) fn scrub(&mut self, at: usize) -> Checked {
        self.at_member(at, |engine| engine.members_mut()[0].start_scrub(u64::MAX))
    }

    /// With faults at an end, everything that is damaged is found, and written again.
    pub(crate) fn mend_everything(&mut self) -> Checked {
        for round in 0..ROUNDS {
            // What is left of a pass, and then a whole one.
            for _ in 0..2 {
                (0..self.machines.len()).try_for_each(|at| self.act(Action::Scrub(at)))?;
                self.rest()?;
            }
            if self.damaged()?.is_empty() {
                return Ok(());
            }
            let full = |ledger: &mut crate::ledger::Ledger| std::mem::take(&mut ledger.rot.was_full);
            if self.history.ledgers.iter_mut().map(full).fold(false, |any, one| any | one) {
                self.make_room(round);
            }
            self.wait(ROUND_MICROS)?;
        }
        mended::nothing_is_left(&self.damaged()?)
    }

    /// What each member cannot read, straight from its store; all else it has as it was appended.
    fn damaged(&self) -> Checked<Vec<(usize, Color, SeqNum)>> {
        let mut all = Vec::new();
        for at in 0..self.machines.len() {
            if let Some(member) = self.member(at) {
                let colors = &self.shape.shards[self.history.home(at)].colors;
                let damaged = mended::reads_back(&self.history, at, colors, member.store())?;
                all.extend(damaged.into_iter().map(|(color, number)| (at, color, number)));
            }
        }
        Ok(all)
    }
}

/// A record's bytes that only its own checksum covers: its attributes, headers and tags, if any, and its payload.
fn encoded(record: &Record) -> Vec<u8> {
    let mut bytes = Vec::new();
    record.attributes().encode(|piece| bytes.extend_from_slice(piece));
    headers::encode_section(record.encoded_headers(), |piece| bytes.extend_from_slice(piece));
    if !(bytes.is_empty() && record.tags().is_empty()) {
        bytes.push(record.tags().len() as u8);
        for tag in record.tags() {
            bytes.push(tag.as_bytes().len() as u8);
            bytes.extend_from_slice(tag.as_bytes());
        }
    }
    bytes.extend_from_slice(record.payload());
    bytes
}

/// Where `record` lies in `bytes`.
fn find<'a>(bytes: &'a [u8], record: &'a [u8]) -> impl Iterator<Item = usize> + use<'a> {
    let (key, rest) = record.split_at(record.len().min(8));
    let words = bytes.windows(key.len().max(1)).enumerate();
    words
        .filter(move |(_, word)| *word == key)
        .map(|(at, _)| at)
        .filter(move |at| bytes.get(at + 8..).is_some_and(|found| found.starts_with(rest)))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use flexlog_protocol::{Append, Epoch, Incarnation, Position};
    use uuid::Uuid;

    use super::*;

    const KEY: (Color, SeqNum) = (Color(1), SeqNum::MIN);

    fn stage() -> (Token, Write) {
        let token = Token { seq: 1, ..Token::default() };
        let record = Record::new("a record that is long enough").unwrap_or_else(|error| panic!("{error}"));
        let append = Append::new(token, KEY.0, None, vec![record]).unwrap_or_else(|error| panic!("{error}"));
        (token, Write::Stage(Arc::new(append)))
    }

    fn fence() -> Write {
        Write::Fence(Incarnation { position: Position(0), epoch: Epoch(1), uuid: Uuid::nil() })
    }

    #[test]
    fn only_what_a_later_durable_write_says_to_have_been_durable_may_rot() {
        let (token, stage) = stage();
        let mut rot = Rot::default();
        rot.note(&stage);
        // Made before the first was durable: it says nothing of that.
        rot.note(&fence());
        rot.settles();
        rot.settles();
        assert!(!rot.is_known(token, KEY));
        // One that the store did not take says nothing either.
        rot.note(&Write::Nothing);
        rot.settles();
        assert!(!rot.is_known(token, KEY));
        rot.note(&fence());
        assert!(!rot.is_known(token, KEY));
        rot.settles();
        assert!(rot.is_known(token, KEY));
        // It is written once more, which is not known.
        rot.note(&Write::Copy(vec![KEY]));
        assert!(!rot.is_known(token, KEY));
        // An opening makes what it found durable; the next write says so.
        rot.found();
        assert!(!rot.is_known(token, KEY));
        rot.note(&fence());
        rot.settles();
        assert!(rot.is_known(token, KEY));
    }

    #[test]
    fn what_is_rotten_stays_so_until_its_repair_is_durable() {
        let repair = Write::Repair { color: KEY.0, number: KEY.1, written: true };
        let after = SeqNum::from_raw(1);
        let mut rot = Rot::default();
        rot.rotten.insert(KEY);
        rot.note(&repair);
        assert!(rot.is_any(KEY.0, KEY.1, after) && !rot.is_any(KEY.0, after, SeqNum::MAX));
        // The power goes before it is durable.
        rot.take_back();
        rot.found();
        assert!(rot.is_any(KEY.0, KEY.1, after));
        rot.note(&repair);
        rot.settles();
        assert!(!rot.is_any(KEY.0, KEY.1, after));
    }

    #[test]
    fn records_are_found_wherever_they_lie() {
        let record = b"0123456789abcdef";
        let bytes = [&b"xx"[..], record, b"01234567", record, &record[..12]].concat();
        assert_eq!(find(&bytes, record).collect::<Vec<_>>(), [2, 26]);
    }
}
