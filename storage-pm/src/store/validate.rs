//! Checks what pins each segment against the staged appends and the index. Only debug builds run this: at each
//! checkpoint, and at each fence of a small store. An error is the rule that is broken.

use flexlog_protocol::media::Device;

use super::ReplicaStore;
use crate::segments::SegmentState;

/// The most segments and staged appends that are checked at a fence.
const MAX_AT_FENCE: usize = 64;
/// The most records that are checked at a checkpoint.
const MAX_RECORDS: usize = 256;

impl<D: Device> ReplicaStore<D> {
    pub(super) fn validate_if_small(&self) -> Result<(), &'static str> {
        let is_small = self.log.segments.len() + self.staged.len() <= MAX_AT_FENCE;
        // A failure may have interrupted a step.
        if is_small && self.log.check().is_ok() { self.validate() } else { Ok(()) }
    }

    /// Visits each segment and each staged append once, as a checkpoint does.
    pub(super) fn validate(&self) -> Result<(), &'static str> {
        let segments = &self.log.segments;
        if !segments.are_counted() {
            return Err("free and pending segments are counted");
        }
        let mut staged_bytes = vec![0; segments.len()];
        for staged in self.staged.values() {
            staged_bytes[self.log.slot_of(staged.entry)] += staged.bytes;
        }
        for (slot, bytes) in staged_bytes.into_iter().enumerate() {
            let segment = segments.get(slot);
            if segment.staged_bytes != bytes {
                return Err("a segment counts the bytes of its staged appends");
            }
            if segment.state != SegmentState::Live && (bytes > 0 || segment.moving || slot == self.log.head()) {
                return Err("a segment in use is live");
            }
            if segment.moving && !self.is_moving() {
                return Err("a moving segment belongs to a move");
            }
        }
        if self.marked.keys().any(|token| self.staged.get(*token).is_none()) {
            return Err("only staged appends have marks");
        }
        Ok(())
    }

    /// Checks the oldest records of some colors. Their segments are the next to be freed.
    pub(super) fn validate_index(&self) -> Result<(), &'static str> {
        for (color, number, loc) in self.index.all().take(MAX_RECORDS) {
            let segment = self.log.segments.get(self.log.slot_of(loc.entry()));
            if segment.state != SegmentState::Live || !(segment.moving || segment.stored.covers(color, number)) {
                return Err("a record pins its segment");
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use flexlog_protocol::media::LogStore;
    use flexlog_protocol::{Append, Color, Epoch, Record, SeqNum, Token};

    use super::*;
    use crate::device::{SimDevice, SimMedia};
    use crate::segments::{Segment, Spans};
    use crate::store::repair::tests::open;

    fn head(store: &mut ReplicaStore<SimDevice>) -> &mut Segment {
        let slot = store.log.head();
        store.log.segments.get_mut(slot)
    }

    #[test]
    fn wrong_bookkeeping_is_caught() {
        let broken_rule = |plant: fn(&mut ReplicaStore<SimDevice>)| {
            let mut store = open(&SimMedia::new(1 << 20));
            let records = vec![Record::new("a").unwrap()];
            store.copy(Color(1), SeqNum::new(Epoch(1), 0), &records).unwrap();
            store.stage(&Append::new(Token { seq: 1, ..Token::default() }, Color(1), None, records).unwrap()).unwrap();
            plant(&mut store);
            store.validate_if_small().and(store.validate_index()).err().unwrap_or_default()
        };
        assert_eq!(broken_rule(|_| {}), "");
        assert!(broken_rule(|store| head(store).state = SegmentState::Free).contains("are counted"));
        assert!(broken_rule(|store| head(store).staged_bytes += 8).contains("bytes"));
        assert!(broken_rule(|store| head(store).moving = true).contains("a move"));
        assert!(broken_rule(|store| head(store).stored = Spans::default()).contains("pins"));
        assert!(broken_rule(|store| _ = store.marked.insert(Token::default(), Vec::new())).contains("marks"));
        assert!(
            broken_rule(|store| store.log.segments.schedule_free(&[store.log.head()], store.log.next()))
                .contains("live")
        );
    }
}
