//! Chooses the records that rot, and changes their bits.
//!
//! Damage to a compressed body or to a head costs every record of the block, so each of them must be allowed to rot.

use std::ops::Range;

use flexlog_protocol::record::headers;
use flexlog_protocol::{Color, Record, SeqNum};
use flexlog_storage_pm::ssd::{BlockPlace, locate};

use super::Flip;
use crate::invariants::Checked;
use crate::world::World;

/// A shorter payload may look like another record's.
const SHORTEST: usize = 16;

type Key = (Color, SeqNum);

/// Bytes that may rot.
#[derive(Debug)]
struct Target {
    /// An SSD file, or else the area.
    file: Option<String>,
    bytes: Range<usize>,
    records: Vec<Key>,
    /// The numbers that become unreadable whether they have records or not.
    headless: Vec<(Color, Range<SeqNum>)>,
}

impl World {
    /// Changes bits of some records on one replica's media.
    pub(crate) fn bits_rot(&mut self) {
        let at = self.victim();
        self.bits_rot_at(at);
    }

    pub(crate) fn bits_rot_at(&mut self, at: usize) {
        // An older image lacks what the ledger says was written.
        if self.machines[at].aside.is_some() {
            return;
        }
        for _ in 0..self.chooser.between(1, 8) {
            let candidates = self.rot_candidates(at);
            if candidates.is_empty() {
                return;
            }
            let key = self.chooser.pick(&candidates);
            self.rot_record(at, key);
        }
    }

    /// The same records rot at each member of a shard, and are repaired before they rot at the next.
    /// Then they may be discarded, and the segments with their repairs move.
    pub(crate) fn rot_in_turns(&mut self) -> Checked {
        let first = self.victim();
        let shard = self.history.home(first);
        let color = self.outside().color_on(shard);
        let worker = self.add_worker(shard);
        self.resolve()?;
        self.fill_segments(worker, color, 300)?;
        self.fill_segments(worker, color, 2400)?;
        let mut keys = self.rot_candidates(first);
        keys.retain(|(of, _)| *of == color);
        let count = keys.len();
        keys.retain(|_| self.chooser.index(count) < 3);
        for at in self.history.of(first).view.clone() {
            for key in &keys {
                if self.may_rot(at, *key) {
                    self.rot_record(at, *key);
                }
            }
            self.mend_everything()?;
        }
        if !self.chooser.one_in(4) {
            self.discard_of(first, color)?;
            self.resolve()?;
        }
        self.fill_segments(worker, color, 2400)?;
        self.resolve()
    }

    /// The records that may rot at a member, and can be found by their bytes.
    fn rot_candidates(&self, at: usize) -> Vec<Key> {
        let mut candidates = Vec::new();
        for color in &self.shape.shards[self.history.home(at)].colors {
            let Some(truth) = self.history.colors.get(color) else { continue };
            for (number, (token, _)) in &truth.records {
                let is_long = self.history.record(*color, *number).is_some_and(|it| it.payload().len() >= SHORTEST);
                // Otherwise its bytes may be there a second time, without a number.
                let is_unique = self.history.sent.get(token).is_none_or(|sent| !sent.is_resent);
                if is_long && is_unique && self.may_rot(at, (*color, *number)) {
                    candidates.push((*color, *number));
                }
            }
        }
        candidates
    }

    /// Whether a member has a record durably, and every possible view has another intact copy.
    fn may_rot(&self, at: usize, key @ (color, number): Key) -> bool {
        let shard = self.history.home(at);
        let view = &self.history.of(at).view;
        let Some(truth) = self.history.colors.get(&color) else { return false };
        let Some(&(token, _)) = truth.records.get(&number) else { return false };
        let ledger = &self.history.ledgers[at];
        // A record that the store may still take for staged has no number there.
        let is_numbered = ledger.has_numbered(token, key) && ledger.rot.is_known(token, key);
        let of = &self.shape.shards[shard];
        // A repair asks one member after another, so one copy must stay intact for as long as it may run.
        let may_be_repairing = of.replicas.iter().any(|other| self.history.ledgers[*other].rot.rotten.contains(&key));
        let lacks = |other: &&usize| {
            let ledger = &self.history.ledgers[**other];
            // What was settled while a member seemed to have lost its log's end may not have reached that member.
            let is_behind = view.contains(other) && !ledger.has_numbered(token, key);
            **other != at && (is_behind || may_be_repairing && ledger.rot.were.contains(&key))
        };
        view.contains(&at)
            && truth.is_at(shard, number)
            && is_numbered
            && of.replicas.iter().filter(lacks).count() + 1 < of.min_view as usize
    }

    /// Changes some bits of a record in all of its places, or in one of them.
    pub(crate) fn rot_record(&mut self, at: usize, key @ (color, number): Key) {
        let Some(encoded) = self.history.record(color, number).map(encoded) else { return };
        let area = self.machines[at].media.bytes();
        let own =
            |file, start| Target { file, bytes: start..start + encoded.len(), records: vec![key], headless: vec![] };
        let mut targets: Vec<Target> = find(&area, &encoded).map(|start| own(None, start)).collect();
        // A checkpoint relocates staged appends if space is short. Damage to the new copy looks like a torn write,
        // until a later entry says that it was durable.
        let rot = &self.history.ledgers[at].rot;
        if targets.len() > 1 && rot.known < rot.checkpoint {
            return;
        }
        if let Some(ssd) = self.machines[at].ssd.clone() {
            for block in locate(&ssd, color, number) {
                let contents = ssd.contents(&block.file).unwrap_or_default();
                let hits_head = self.chooser.one_in(3);
                if let Some(target) = self.whole_block(at, &block, hits_head) {
                    targets.push(target);
                } else if !block.is_compressed {
                    let found = find(&contents[block.body.clone()], &encoded);
                    targets.extend(found.map(|start| own(Some(block.file.clone()), block.body.start + start)));
                }
            }
        }
        if targets.len() > 1 && self.chooser.one_in(3) {
            let one = self.chooser.index(targets.len());
            targets = vec![targets.swap_remove(one)];
        }
        self.counts.rotten += u64::from(!targets.is_empty());
        for target in targets {
            self.flip_bits(at, &area, target);
        }
    }

    /// Changes some bits in the head of a record's block.
    pub(crate) fn rot_head(&mut self, at: usize, (color, number): Key) {
        let block = self.machines[at].ssd.as_ref().and_then(|ssd| locate(ssd, color, number).into_iter().next());
        if let Some(target) = block.and_then(|block| self.whole_block(at, &block, true)) {
            self.flip_bits(at, &[], target);
        }
    }

    /// A block's head or compressed body, if all records that depend on it may rot.
    fn whole_block(&self, at: usize, block: &BlockPlace, hits_head: bool) -> Option<Target> {
        let shard = self.history.home(at);
        // Only another member can tell that a gap has no record.
        let knows_gaps = |other: &usize| *other == at || self.history.ledgers[*other].rot.headless.is_empty();
        let may_lose_head = self.shape.shards[shard].replicas.iter().all(knows_gaps);
        let file = Some(block.file.clone());
        let mut target = Target { file, bytes: block.body.clone(), records: block.records.clone(), headless: vec![] };
        match &block.head {
            Some(head) if may_lose_head && hits_head => {
                target.bytes = head.clone();
                target.headless = block.numbers.clone();
                // Removed records in the gaps look damaged too.
                for (color, numbers) in &block.numbers {
                    let truth = self.history.colors.get(color)?;
                    let here = truth.records.range(numbers.clone()).filter(|(number, _)| truth.is_at(shard, **number));
                    target.records.extend(here.map(|(number, _)| (*color, *number)));
                }
            }
            _ if block.is_compressed => {}
            _ => return None,
        }
        target.records.iter().all(|key| self.may_rot(at, *key)).then_some(target)
    }

    /// Undoes the damage to records that a truncation has made staged again, and returns whether there was any. A store
    /// does not open with a damaged staged record, since no other member can be asked for it by number.
    pub(crate) fn undo_rot_of_staged(&mut self, at: usize) -> bool {
        let (ledger, media) = (&self.history.ledgers[at], &self.machines[at].media);
        let is_staged = |key @ (color, number): Key| {
            let record = self.history.colors.get(&color).and_then(|truth| truth.records.get(&number));
            record.is_some_and(|(token, _)| ledger.staged.contains_key(token) && !ledger.has_numbered(*token, key))
        };
        let mut has_undone = false;
        for flip in ledger.rot.flips.iter().rev().filter(|flip| is_staged(flip.record)) {
            if media.bytes().get(flip.offset) == Some(&flip.after) {
                media.damage(flip.offset as u64, &[flip.before]);
                has_undone = true;
            }
        }
        has_undone
    }

    fn flip_bits(&mut self, at: usize, area: &[u8], target: Target) {
        self.record(|| format!("         bits rot at member {at}: {target:?}"));
        let machine = &self.machines[at];
        let file = machine.ssd.as_ref().zip(target.file.as_ref());
        let contents = file.and_then(|(ssd, name)| ssd.contents(name));
        for _ in 0..self.chooser.between(1, 3) {
            let byte = target.bytes.start + self.chooser.index(target.bytes.len());
            let changed = [contents.as_deref().unwrap_or(area)[byte] ^ (1 << self.chooser.below(8))];
            match file {
                Some((ssd, name)) => _ = ssd.damage(name, byte, &changed),
                None => {
                    machine.media.damage(byte as u64, &changed);
                    let flip = Flip { record: target.records[0], offset: byte, before: area[byte], after: changed[0] };
                    self.history.ledgers[at].rot.flips.push(flip);
                }
            }
        }
        self.counts.rotten_blocks += u64::from(target.records.len() > 1);
        self.counts.rotten_heads += u64::from(!target.headless.is_empty());
        let rot = &mut self.history.ledgers[at].rot;
        // A repair that found the record intact, and wrote nothing, does not mend later damage.
        for pending in rot.pending.iter_mut().filter(|pending| pending.says == 0) {
            pending.mends.take_if(|key| target.records.contains(key));
        }
        rot.rotten.extend(&target.records);
        rot.were.extend(target.records);
        for (color, numbers) in &target.headless {
            let Some(truth) = self.history.colors.get(color) else { continue };
            // An undecided record is missing from the block if its tags were trimmed.
            let gaps = truth.voids.range(numbers.clone()).chain(truth.waiting.range(numbers.clone()));
            rot.were.extend(gaps.map(|(number, _)| (*color, *number)));
        }
        rot.headless.extend(target.headless);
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

/// The offsets of `record` in `bytes`.
fn find<'a>(bytes: &'a [u8], record: &'a [u8]) -> impl Iterator<Item = usize> + use<'a> {
    (0..bytes.len()).filter(move |at| bytes[*at] == record[0] && bytes[*at..].starts_with(record))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_are_found_at_any_offset() {
        let record = b"0123456789abcdef";
        let bytes = [&b"xx"[..], record, b"01234567", record, &record[..12]].concat();
        assert_eq!(find(&bytes, record).collect::<Vec<_>>(), [2, 26]);
    }
}
