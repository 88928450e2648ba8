//! Divides the colors of a restore into batches. Two changes of the metadata serve all colors of a batch.

use flexlog_protocol::Color;
use flexlog_protocol::limits::MAX_OPERATION_BYTES;
use flexlog_protocol::topic::Definition;
use flexlog_tree_config::operations::FilledColor;
use flexlog_tree_config::operations::topics::BATCH;
use serde::Serialize;

use crate::backup::manifest::Entry;
use crate::control::ColorToRestore;
use crate::operation::Target;

/// The stored bytes at which a batch is closed. Its colors get their names together, so an interruption loses them all.
const RECORD_BYTES: u64 = 8 << 20;
/// The space for a batch's colors in an operation.
const REQUEST_BYTES: usize = MAX_OPERATION_BYTES - 128;

/// `shards` is the number of shards that accept colors.
pub(super) fn to_restore(entry: &Entry, shards: u32) -> ColorToRestore {
    let target = Target { owner: Some(entry.owner.clone()), width: Some(entry.width.min(shards)), shards: Vec::new() };
    ColorToRestore { name: entry.name.clone(), target }
}

pub(super) fn definition(entry: &Entry) -> Option<Definition> {
    let is_default = entry.labels.is_empty() && entry.retention.is_unlimited();
    (!is_default).then(|| Definition { labels: entry.labels.clone(), retention: entry.retention })
}

/// The most bytes that a color adds to either request of its batch.
fn request_bytes(entry: &Entry) -> usize {
    fn len(value: &impl Serialize) -> usize {
        serde_json::to_vec(value).map_or(REQUEST_BYTES, |json| json.len() + ",".len())
    }
    let filled = FilledColor { to: Color(u64::MAX), attempt: u64::MAX, definition: definition(entry) };
    len(&to_restore(entry, u32::MAX)).max(len(&filled))
}

/// Each batch has at least one color.
pub(super) fn batches<'a>(mut entries: &'a [&'a Entry]) -> impl Iterator<Item = &'a [&'a Entry]> {
    std::iter::from_fn(move || {
        let (mut len, mut stored, mut request) = (0, 0, 0);
        for entry in entries.iter().take(BATCH) {
            stored += entry.stored_bytes();
            request += request_bytes(entry);
            if len > 0 && (stored > RECORD_BYTES || request > REQUEST_BYTES) {
                break;
            }
            len += 1;
        }
        entries.split_off(..len).filter(|batch| !batch.is_empty())
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::manifest::{Chunk, Pack};
    use crate::control::{Control, largest};

    fn lengths(entries: &[Entry]) -> Vec<usize> {
        batches(&Vec::from_iter(entries)).map(<[_]>::len).collect()
    }

    #[test]
    fn a_large_color_is_a_batch_of_its_own() {
        let chunk = Chunk {
            pack: Pack(1, 1, 0),
            offset: 0,
            len: 1 << 20,
            crc: 0,
            records: 1,
            last: Default::default(),
            last_crc: 0,
            is_compressed: true,
        };
        let of_mib = |mib| Entry { chunks: vec![chunk; mib], ..Entry::default() };
        assert_eq!(lengths(&[0, 1, 100, 4, 4, 1].map(of_mib)), [2, 1, 2, 1]);
        assert_eq!(lengths(&[]), [0; 0]);
    }

    #[test]
    fn the_requests_of_the_largest_batches_fit() {
        let plain = Entry { name: largest::name(), owner: largest::text(64), width: 64, ..Entry::default() };
        let Definition { labels, retention } = largest::definition();
        for entry in [Entry { labels, retention, ..plain.clone() }, plain, Entry::default()] {
            let entries = vec![&entry; 200];
            assert_eq!(batches(&entries).map(<[_]>::len).sum::<usize>(), 200);
            for batch in batches(&entries) {
                let colors = batch.iter().map(|entry| to_restore(entry, 64)).collect();
                let filled = FilledColor { to: Color(u64::MAX), attempt: u64::MAX, definition: definition(&entry) };
                let finish = Control::FinishRestores(vec![filled; batch.len()]);
                for operation in [Control::BeginRestores { run: u64::MAX, colors }, finish] {
                    assert!(batch.len() <= BATCH && operation.encode().len() <= MAX_OPERATION_BYTES);
                }
            }
        }
    }
}
