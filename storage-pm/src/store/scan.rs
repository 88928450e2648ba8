//! Reads a color's records into a block, without decoding them.

use flexlog_protocol::block::Block;
use flexlog_protocol::media::{Device, Query, Scanning};

use super::ReplicaStore;

impl<D: Device> ReplicaStore<D> {
    /// Implements [`LogStore::scan`](flexlog_protocol::media::LogStore::scan). The area is read an append at a time.
    pub(super) fn scan_block(&self, query: Query<'_>) -> Option<Scanning> {
        let Query { color, tag: None, from, upto, max_records, max_bytes } = query else { return None };
        let index = self.index.get(color);
        let mut next = self.index.trim_point(color).map_or(from, |trim| from.max(trim.above()));
        let mut block = Block::default();
        while next < upto && block.len() < max_records && block.read_len() < max_bytes {
            let in_area = index.and_then(|index| index.first(next, upto));
            let first = in_area.map_or(upto, |(number, _)| number);
            if next < first
                && let Some((offload, highest)) = self.files_of(color).filter(|(_, highest)| next <= *highest)
            {
                if !block.is_empty() {
                    break;
                }
                let upto = first.min(highest.above());
                return Some(Scanning::Later(offload.scan(Query { from: next, upto, ..query })));
            }
            let Some((index, (_, loc))) = index.zip(in_area) else { break };
            let count = 1 + index.count_following(loc, first.above(), upto, max_records - block.len() - 1);
            let mut added = 0;
            // The read that starts at an unreadable record reports it.
            let _ = self.load_stored(color, loc, (count, max_bytes - block.read_len()), |bytes, places| {
                let records = places.zip(0..count as u32);
                let records = records.map_while(|((range, crc), nth)| Some((first.plus(nth)?, range, crc)));
                added = block.push_stored(bytes, records, max_bytes);
            });
            if added < count {
                break;
            }
            next = block.last()?.above();
        }
        (!block.is_empty()).then_some(Scanning::Done(block))
    }
}
