//! Inspection reports, golden files and format versions.

use crate::small::{COLORS, FILE, Small, media_of, n, open, small, verify_store};
use flexlog_protocol::checksum::crc32c;
use flexlog_protocol::media::LogStore;
use flexlog_protocol::{Color, Condition, Lsn, Tag};
use flexlog_storage_pm::OpenError;
use flexlog_storage_pm::inspect::{Depth, KINDS, SegmentState, examine, list_entries};
use flexlog_storage_pm::ssd::{Refusal, SimFolder, SsdError};

#[test]
fn a_sound_store_is_reported_completely_and_without_faults() {
    let Small { media, folder, written } = small();
    let report = verify_store(&media, &folder);
    assert_eq!(report.findings, vec![], "{report:#?}");
    let identity = report.identity.unwrap();
    assert_eq!((identity.version, identity.opened, identity.tiered, identity.intent), (13, 1, true, false));
    assert!(report.superblocks.iter().all(|copy| copy.good));
    assert_eq!(report.superblocks.iter().filter(|copy| copy.counts).count(), 1);
    assert_eq!((report.log.last, report.log.clean), (written.entries.last().unwrap().lsn, true));
    assert_eq!(report.fence.map(|fence| fence.epoch.0), Some(1));
    let checkpoint = report.checkpoint.as_ref().unwrap();
    assert_eq!((checkpoint.state_bytes, checkpoint.staged, checkpoint.trims), (16, 1, 1));
    let live: Vec<_> = report.segments.iter().filter(|segment| segment.state == SegmentState::Live).collect();
    assert!(!live.is_empty() && live.iter().all(|segment| segment.generation.is_some() && segment.used > 0));
    assert_eq!(live.iter().map(|segment| segment.staged).sum::<u64>(), 1);
    let mut kinds = [0; KINDS.len()];
    live.iter().for_each(|segment| kinds.iter_mut().zip(segment.entries).for_each(|(sum, count)| *sum += count));
    assert_eq!(kinds.iter().sum::<u64>(), report.log.entries);
    assert!(kinds.iter().all(|count| *count > 0), "{kinds:?}");
    // Trimmed records are still in the SSD file, but not in the area.
    let count = |color: u64| written.records.keys().filter(|(c, _)| c.0 == color).count() as u64;
    for (color, trim) in [(1, None), (2, Some(n(2))), (3, None)] {
        let row = report.colors.iter().find(|row| row.color == Color(color)).unwrap();
        let total = [row.area, row.ssd].into_iter().flatten().map(|numbers| numbers.records).sum::<u64>();
        assert_eq!((total, row.trim), (count(color), trim), "{row:?}");
    }
    assert_eq!(report.records(), written.records.len() as u64);
    let ssd = report.ssd.as_ref().unwrap();
    assert_eq!((ssd.files.len(), ssd.next_id), (1, 2));
    assert!(ssd.files[0].upto <= report.log.last && !ssd.files[0].sources.is_empty());
    // A shallow inspection gives the same report, except for what needs the files' records.
    let mut contents = report.clone();
    contents.colors.iter_mut().for_each(|row| row.all = None);
    assert_eq!(examine(&media.device(), "sim", Some(&folder), Depth::Contents), contents);

    let mut lines = Vec::new();
    list_entries(&media.device(), &report, &mut |entry| {
        lines.push(entry.clone());
        true
    })
    .unwrap();
    assert_eq!(lines.len() as u64, report.log.entries);
    let lsns: Vec<Lsn> = lines.iter().filter_map(|line| line.lsn).collect();
    assert!(lsns.is_sorted() && lsns.last() == Some(&report.log.last), "{lsns:?}");
    let last = lines.last().unwrap();
    assert_eq!(last.offset + last.bytes.next_multiple_of(8), report.log.offset);
    assert!(last.says.contains("1/1.15..1.15"), "{last:?}");
}

#[test]
fn damage_in_two_places_is_reported_twice() {
    let Small { media, folder, .. } = small();
    let bytes = media.bytes();
    let report = verify_store(&media, &folder);
    let mut offsets_of_entries = Vec::new();
    list_entries(&media.device(), &report, &mut |entry| {
        offsets_of_entries.push(entry.offset);
        true
    })
    .unwrap();
    let a = offsets_of_entries[1];
    let b = offsets_of_entries[offsets_of_entries.len() - 4];
    for at in [a, b] {
        media.damage(at + 30, &[bytes[at as usize + 30] ^ 1]);
    }
    let report = verify_store(&media, &folder);
    let offsets: Vec<u64> = report.faults().filter_map(|finding| finding.offset).collect();
    assert!(offsets.contains(&a) && offsets.contains(&b), "{a} {b} {:#?}", report.findings);
    // Inspection continues past damage. Nothing proves that the last entry was durable.
    assert_eq!(report.log.entries as usize, offsets_of_entries.len() - 3);
}

#[test]
fn missing_and_leftover_files_are_reported() {
    let Small { media, folder, .. } = small();
    // Files that the manifest does not list are not faults.
    let more = folder.copy();
    more.put("0000000009.ssd", b"left over");
    more.put("manifest.tmp", b"");
    let report = verify_store(&media, &more);
    assert!(report.is_sound() && report.findings.len() == 2, "{:?}", report.findings);
    let without_file = SimFolder::new();
    without_file.put("manifest", &folder.contents("manifest").unwrap());
    let report = verify_store(&media, &without_file);
    assert!(
        report.faults().any(|fault| fault.file.ends_with(FILE) && fault.what.contains("missing")),
        "{:?}",
        report.findings
    );
    // A missing manifest is a fault too.
    let report = verify_store(&media, &SimFolder::new());
    assert!(report.faults().any(|fault| fault.file.ends_with("/manifest") && fault.what.contains("missing")));
    let report = examine(&media.device(), "sim", None, Depth::Everything);
    assert!(report.faults().any(|fault| fault.what.contains("--ssd")), "{:?}", report.findings);
    let short = folder.copy();
    assert!(short.truncate(FILE, 500));
    let report = verify_store(&media, &short);
    assert!(report.faults().any(|fault| fault.file.ends_with(FILE) && fault.what.contains("500 bytes")));
}

#[test]
fn an_area_that_lost_its_newest_segments_contradicts_the_files() {
    let Small { media, folder, .. } = small();
    let report = verify_store(&media_of(&media.bytes()[..8192]), &folder);
    assert!(report.faults().any(|fault| fault.what.contains("the area lost its end")), "{:?}", report.findings);
}

fn golden(name: &str) -> Vec<u8> {
    std::fs::read(format!("{}/tests/golden/{name}", env!("CARGO_MANIFEST_DIR"))).unwrap()
}

/// The entries of version 5 are still written as they were. A change without a new version breaks every existing store.
#[test]
fn entries_are_written_as_in_the_golden_area() {
    let superblocks = 8192;
    assert!(small().media.bytes()[superblocks..] == golden("v5.area")[superblocks..]);
}

#[test]
fn a_store_of_version_5_opens_whole_and_is_raised() {
    let Small { written, .. } = small();
    let media = media_of(&golden("v5.area"));
    let folder = SimFolder::new();
    folder.put(FILE, &golden("v5.area.ssd"));
    folder.put("manifest", &golden("v5.area.manifest"));
    assert_eq!(verify_store(&media, &folder).findings, vec![]);
    let (store, recovered) = open(&media, &folder).unwrap();
    assert_eq!([8, 4096 + 8].map(|at| media.bytes()[at]), [13; 2], "the versions of both superblocks");
    let (upto, state) = recovered.checkpoint.unwrap();
    assert_eq!(&state[..], b"the second state");
    assert_eq!(recovered.entries, written.entries[upto.0 as usize..]);
    assert_eq!((recovered.staged.len(), recovered.staged[0].color), (1, Color(3)));
    for color in COLORS {
        let wanted = written.records.iter().filter(|((c, number), _)| c.0 == color && (color != 2 || *number > n(2)));
        let wanted: Vec<_> = wanted.map(|((_, number), record)| (*number, record.clone())).collect();
        assert_eq!(crate::common::read_all(&store, color), wanted, "color {color}");
    }
    assert!(store.read_staged(recovered.staged[0].token).unwrap().is_some());
    let conditions: Vec<_> = recovered.marks.iter().filter_map(|(_, marks)| marks.condition.clone()).collect();
    let tag = Tag::new("tag").unwrap();
    let decided = Condition::Decided(crate::common::token(77));
    assert_eq!(
        conditions,
        [Condition::Tag { tag, last: Some(n(8)) }, Condition::Tail(n(9)), decided].map(flexlog_protocol::Guard::One)
    );
}

/// Rewrites the version in `bytes`. In every format it follows the magic, and the last four bytes are a checksum over
/// the rest.
fn make_version(bytes: &mut [u8], version: u32) {
    let (rest, crc) = bytes.split_at_mut(bytes.len() - 4);
    rest[8..12].copy_from_slice(&version.to_le_bytes());
    crc.copy_from_slice(&crc32c(rest).to_le_bytes());
}

#[test]
fn another_version_of_each_file_is_refused_by_name_and_left_unchanged() {
    let area = golden("v5.area");
    let files = || {
        let folder = SimFolder::new();
        folder.put(FILE, &golden("v5.area.ssd"));
        folder.put("manifest", &golden("v5.area.manifest"));
        folder
    };
    // One superblock copy with an unknown version is enough.
    for (copy, version, advice) in
        [(0, 99, "a newer flexlog"), (4096, 99, "a newer flexlog"), (0, 4, "the flexlog that wrote it")]
    {
        let mut area = area.clone();
        make_version(&mut area[copy..copy + 128], version);
        let media = media_of(&area);
        let folder = files();
        let message = format!("format {version}, this program reads 5 to 13; use {advice}");
        let error = open(&media, &folder).unwrap_err();
        assert!(matches!(error, OpenError::Version { .. }), "{error}");
        assert_eq!(error.to_string(), format!("sim has {message}. It was left as it is"));
        let report = verify_store(&media, &folder);
        assert!(report.faults().any(|fault| fault.file == "sim" && fault.what.contains(&message)));
        assert!(media.bytes() == area, "it was left as it is");
    }
    for (name, end, known) in [(FILE, 64, "1 to 2"), ("manifest", golden("v5.area.manifest").len(), "1 to 2")] {
        let media = media_of(&area);
        let folder = files();
        let mut newer = folder.contents(name).unwrap();
        make_version(&mut newer[..end], 3);
        folder.put(name, &newer);
        let message = &format!("format 3, this program reads {known}; use a newer flexlog");
        let error = open(&media, &folder).unwrap_err();
        assert!(matches!(error, OpenError::Ssd(SsdError::Refused(Refusal::Version { .. }))), "{error}");
        assert!(error.to_string().contains(name) && error.to_string().contains(message), "{error}");
        assert!(folder.contents(name).unwrap() == newer, "{name} was left as it is");
        // The manifest is checked before the area is written to.
        assert!(name == FILE || media.bytes() == area);
        let report = verify_store(&media_of(&area), &folder);
        let is_reported =
            |fault: &flexlog_storage_pm::inspect::Finding| fault.file.ends_with(name) && fault.what.contains(message);
        assert!(report.faults().any(is_reported), "{:?}", report.findings);
    }
}
