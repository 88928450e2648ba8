//! Checks numbers that a store has more than once, because a record was copied again, or copied after it moved to an
//! SSD file. All copies must be the same record.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;

use flexlog_protocol::checksum::crc32c;
use flexlog_protocol::media::Device;
use flexlog_protocol::record::stored_checksum;
use flexlog_protocol::{Attributes, Body, Color, SeqNum, Token};
use rustc_hash::FxHashMap;

use super::report::Report;
use super::run_set::RunSet;
use crate::codec::{self, StagedMeta};
use crate::layout::Kind;
use crate::recover::{Reader, StoredEntry};
use crate::superblock::Superblock;

/// Checksums of records, by their numbers.
pub(super) type Checksums = BTreeMap<(Color, SeqNum), u32>;

/// The checksum of a record without its attributes, which a copy from an older replica lacks. `None` if it is damaged.
fn own_checksum(body: &[u8], (range, full_crc): (Range<usize>, u32)) -> Option<u32> {
    let stored = &body[range];
    (stored_checksum(stored) == full_crc).then(|| crc32c(Attributes::split(stored).1))
}

/// Reports every number in `duplicated` whose copies differ, within the area or between it and the SSD files.
/// `checksums` has the checksums from the files.
pub(super) fn compare<D: Device>(
    device: &D,
    superblock: &Superblock,
    duplicated: &RunSet,
    mut checksums: Checksums,
    report: &mut Report,
) -> io::Result<()> {
    let reader = Reader::new(device, superblock);
    // The record checksums of the appends that are staged so far.
    let mut staged_checksums: FxHashMap<Token, Vec<Option<u32>>> = FxHashMap::default();
    // Compares the checksums of the records that the entry at `at` numbers from `first` on.
    let mut check = |report: &mut Report, color: Color, first: SeqNum, crcs: Vec<Option<u32>>, at: u64| {
        for (i, crc) in (0..).zip(crcs) {
            let Some((number, crc)) = first.plus(i).filter(|number| duplicated.has(color, *number)).zip(crc) else {
                continue;
            };
            if checksums.insert((color, number), crc).is_some_and(|before| before != crc) {
                report.area_fault(at, format!("the number {color}/{number} names two records"));
            }
        }
    };
    for (slot, end) in report.chain.clone() {
        let bytes = reader.segment(slot)?;
        // Invalid entries have already been reported.
        for (StoredEntry { address, at, kind, body, .. }, _) in reader.walk(slot, end, &bytes).flatten() {
            let crcs = |meta: StagedMeta| meta.records(body).map(|record| own_checksum(body, record?)).collect();
            match kind {
                Kind::Staged => {
                    staged_checksums.extend(StagedMeta::decode(body).map(|meta| (meta.staged.token, crcs(meta))))
                }
                Kind::Copied | Kind::Repaired => {
                    if let Some((meta, first)) = codec::decode_copied(body) {
                        check(report, meta.staged.color, first, crcs(meta), at);
                    }
                }
                Kind::Entry => {
                    let live_entry = codec::decode_entry(body).filter(|entry| !report.is_truncated(address, entry.lsn));
                    let Some(Body::Assign(assigns)) = live_entry.map(|entry| entry.body) else { continue };
                    for assign in assigns {
                        for (token, first) in assign.each() {
                            check(report, assign.color, first, staged_checksums.remove(&token).unwrap_or_default(), at);
                        }
                    }
                }
                Kind::Fence | Kind::Part | Kind::Continue | Kind::Truncate | Kind::Committed => {}
            }
        }
    }
    Ok(())
}
