//! Numbers that are in a store twice: a record that is copied again, or moved to an SSD file and copied then, is there as
//! often as it was written. All of these must be the same record.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;

use flexlog_protocol::checksum::crc32c;
use flexlog_protocol::media::Device;
use flexlog_protocol::record::stored_checksum;
use flexlog_protocol::{Attributes, Body, Color, SeqNum, Token};
use rustc_hash::FxHashMap;

use super::numbers::RunSet;
use super::report::Report;
use crate::codec::{self, StagedMeta};
use crate::layout::Kind;
use crate::recover::{Reader, Stored};
use crate::superblock::Superblock;

/// Checksums of records, by their numbers.
pub(super) type Sums = BTreeMap<(Color, SeqNum), u32>;

/// The checksum of a record without its attributes, which a copy from an older replica lacks. `None` if it is damaged.
fn own_checksum(body: &[u8], (range, full_crc): (Range<usize>, u32)) -> Option<u32> {
    let stored = &body[range];
    (stored_checksum(stored) == full_crc).then(|| crc32c(Attributes::split(stored).1))
}

/// Reports every number in `twice` that names different records in the area, or here and in an SSD file, whose checksums
/// are `sums`.
pub(super) fn compare<D: Device>(
    device: &D,
    superblock: &Superblock,
    twice: &RunSet,
    mut sums: Sums,
    report: &mut Report,
) -> io::Result<()> {
    let reader = Reader::new(device, superblock);
    // The checksums of what waits for its numbers, as the log is read.
    let mut waiting: FxHashMap<Token, Vec<Option<u32>>> = FxHashMap::default();
    // The entry at the byte `at` gives the numbers from `first` on to records with these checksums.
    let mut see = |report: &mut Report, color: Color, first: SeqNum, crcs: Vec<Option<u32>>, at: u64| {
        for (i, crc) in (0..).zip(crcs) {
            let Some((number, crc)) = first.plus(i).filter(|number| twice.has(color, *number)).zip(crc) else {
                continue;
            };
            if sums.insert((color, number), crc).is_some_and(|before| before != crc) {
                report.bad(at, format!("the number {color}/{number} names two records"));
            }
        }
    };
    for (slot, end) in report.chain.clone() {
        let bytes = reader.segment(slot)?;
        // What is no entry was told already.
        for (Stored { address, at, kind, body, .. }, _) in reader.walk(slot, end, &bytes).flatten() {
            let crcs = |meta: StagedMeta| meta.records(body).map(|record| own_checksum(body, record?)).collect();
            match kind {
                Kind::Staged => waiting.extend(StagedMeta::decode(body).map(|meta| (meta.staged.token, crcs(meta)))),
                Kind::Copied | Kind::Repaired => {
                    if let Some((meta, first)) = codec::decode_copied(body) {
                        see(report, meta.staged.color, first, crcs(meta), at);
                    }
                }
                Kind::Entry => {
                    let stands = codec::decode_entry(body).filter(|entry| !report.is_taken_back(address, entry.lsn));
                    let Some(Body::Assign(assigns)) = stands.map(|entry| entry.body) else { continue };
                    for assign in assigns {
                        for (token, first) in assign.each() {
                            see(report, assign.color, first, waiting.remove(&token).unwrap_or_default(), at);
                        }
                    }
                }
                Kind::Fence | Kind::Part | Kind::Continue | Kind::Truncate | Kind::Committed => {}
            }
        }
    }
    Ok(())
}
