//! Predicts the tag slots of a new color from the records that were sent to it, which saves a snapshot.
//!
//! A wrong prediction would leave a wrong last number, so this follows the replica's rules: a tag has the number of its
//! last record, an inline digest has no slot, and a producer's state tags share one.

use std::collections::BTreeMap;

use bytes::Bytes;
use flexlog_protocol::quota::{INLINE_DIGEST_PREFIX, producer_of_state};
use flexlog_protocol::transfer::TagState;
use flexlog_protocol::{Record, SeqNum, Tag};

/// Beyond this many, a snapshot costs little beside the records.
const MAX_SLOTS: usize = 4096;

/// The tag in each slot, with its last number. A producer's slot has the name of its state tags up to the state.
#[derive(Debug, Default)]
pub(super) struct Slots(BTreeMap<Bytes, (Tag, SeqNum)>);

impl Slots {
    /// Adds records that are numbered from `first` on. Returns `None` if there are too many slots.
    pub(super) fn with_records(mut self, first: SeqNum, records: &[Record]) -> Option<Self> {
        let mut number = first;
        for record in records {
            for tag in record.tags().iter().filter(|tag| !tag.as_bytes().starts_with(INLINE_DIGEST_PREFIX.as_bytes())) {
                // A copy, since the tag shares the memory of a whole chunk.
                let bytes = Bytes::copy_from_slice(tag.as_bytes());
                let len = producer_of_state(&bytes).map_or(bytes.len(), |producer| producer.len() + 1);
                self.0.insert(bytes.slice(..len), (Tag::new(bytes).ok()?, number));
            }
            number = number.above();
        }
        (self.0.len() <= MAX_SLOTS).then_some(self)
    }

    /// The states that an image of the color would have.
    pub(super) fn into_states(self) -> Vec<TagState> {
        let states = self.0.into_values().map(|(tag, last)| TagState { tag, last: Some(last), trim: None });
        let mut states = Vec::from_iter(states);
        states.sort_unstable();
        states
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digests_have_no_slot_and_a_producer_has_one_for_its_state() {
        let tag = |text: &str| Tag::new(text.to_owned()).unwrap();
        let record = |tags: &[&str]| Record::with_tags("", tags.iter().copied().map(tag).collect()).unwrap();
        let records = [
            record(&["a", "b", "idempotency-key:kafka:7", "idempotency-key:kafka:7/x"]),
            record(&["a", "idempotency-key:=digest", "idempotency-key:kafka:7/y"]),
        ];
        let slots = Slots::default().with_records(SeqNum::from_raw(5), &records).unwrap();
        let expected = [("a", 6), ("b", 5), ("idempotency-key:kafka:7", 5), ("idempotency-key:kafka:7/y", 6)]
            .map(|(name, last)| TagState { tag: tag(name), last: Some(SeqNum::from_raw(last)), trim: None });
        assert_eq!(slots.into_states(), expected);

        let many = Vec::from_iter((0..=MAX_SLOTS).map(|nth| record(&[&nth.to_string()])));
        assert!(Slots::default().with_records(SeqNum::MIN, &many).is_none());
    }
}
