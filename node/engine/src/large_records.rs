//! Lets readers share one copy of a large record. A new record is read once for each subscriber in the same step, and
//! all those copies would be in memory together.

use std::collections::VecDeque;

use flexlog_protocol::block::Block;
use flexlog_protocol::{Record, SeqNum};

const MIN_BYTES: usize = 64 << 10;
const MAX_RECORDS: usize = 4;

/// The large records that were read last.
#[derive(Default)]
pub(crate) struct LargeRecords(VecDeque<(SeqNum, Record)>);

impl LargeRecords {
    /// Whether a block has a record that is worth sharing.
    pub(crate) fn are_in(block: &Block) -> bool {
        block.read_len() >= MIN_BYTES && block.iter().any(|(_, record)| record.read_len() >= MIN_BYTES)
    }

    /// Replaces the records that equal a recent one with a reference to it.
    pub(crate) fn share(&mut self, records: &mut [(SeqNum, Record)]) {
        for read in records.iter_mut().filter(|(_, record)| record.read_len() >= MIN_BYTES) {
            // Equality of records ignores their attributes.
            match self.0.iter().find(|known| **known == *read && known.1.attributes() == read.1.attributes()) {
                Some(known) => read.clone_from(known),
                None => {
                    self.0.truncate(MAX_RECORDS - 1);
                    self.0.push_front(read.clone());
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use flexlog_protocol::record::{Attributes, UnixNanos};

    use super::*;

    #[test]
    fn only_identical_records_are_shared() {
        let record = |byte| Record::new(vec![byte; MIN_BYTES]).unwrap();
        let timed = Attributes { time: UnixNanos::from_raw(1), trace: None };
        let records = [record(0), record(1), record(0).with_attributes(timed), record(0)];
        let mut records = records.map(|record| (SeqNum::MIN, record));
        LargeRecords::default().share(&mut records);
        let [first, others @ ..] = records.each_ref().map(|(_, record)| record.payload().as_ptr());
        assert_eq!(others.map(|other| other == first), [false, false, true]);
    }
}
