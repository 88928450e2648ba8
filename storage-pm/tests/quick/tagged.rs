//! Reads by tag, the conditions that recovery reports, and the space that tag trims and voids free.

use crate::common::{World, open_tiered, options, read_all, read_all_tagged, token};
use crate::each_device::{assign, entry, fence_and_wait, n, with_each_device};
use crate::ssd_common::{Model, add, downgraded, open, record};
use flexlog_protocol::media::{LogStore, Query, ReadError, Reading};
use flexlog_protocol::{Append, Assign, Body, Color, Condition, Epoch, Lsn, Marks, Note, Record, SeqNum, Tag, Time};
use flexlog_storage_pm::Options;
use flexlog_storage_pm::device::{SimMedia, SplitMix};
use flexlog_storage_pm::inspect::{Depth, examine};
use flexlog_storage_pm::ssd::SimFolder;
use proptest::prelude::*;

const COLOR: Color = Color(1);

fn tag(name: &str) -> Tag {
    Tag::new(name.to_owned()).unwrap()
}

fn append(seq: u64, condition: Option<Condition>, records: Vec<Record>) -> Append {
    Append::new(token(seq), COLOR, condition, records).unwrap()
}

fn numbers(found: &[(SeqNum, Record)]) -> Vec<u32> {
    found.iter().map(|(number, _)| number.counter()).collect()
}

fn last(store: &dyn LogStore, name: &str, upto: u32) -> Option<u32> {
    let found = crate::common::prev(store, COLOR, Some(&tag(name)), n(upto)).unwrap();
    found.map(|(number, _)| number.counter())
}

#[test]
fn moved_records_leave_the_index_in_bounded_steps_and_stay_readable() {
    for (count, segment_bytes) in [(300, 256 << 10), (3000, 2560 << 10)] {
        let options = Options { high_mark: 1, ..options(segment_bytes, 8) };
        let (mut store, _) = open_tiered(&SimMedia::new(32 << 20), &SimFolder::new(), options).unwrap();
        let tagged = Record::with_tags(vec![0; 500], (0..64).map(|nth| tag(&nth.to_string())).collect()).unwrap();
        for counter in 0..count {
            store.copy(COLOR, n(counter), std::slice::from_ref(&tagged)).unwrap();
        }
        fence_and_wait(&mut store);
        store.background(Time(0), Lsn(0)).unwrap().unwrap()();
        let staying = u64::from(count) - store.usage().ssd_records;
        assert!(staying < u64::from(count) / 2);
        let mut now = Time(0);
        while store.usage().records > staying {
            let before = store.usage().records;
            if let Some(job) = store.background(now, Lsn(0)).unwrap() {
                job();
            }
            let left = store.usage().records;
            assert_eq!(left, before.saturating_sub(512 / 64).max(staying));
            let edge = count - left as u32;
            let mut found = Vec::new();
            store
                .read_through(Query::new(COLOR, n(edge - 1)..n(edge + 1)).with_tag(Some(&tag("7"))), &mut found)
                .unwrap();
            assert_eq!(numbers(&found), [edge - 1, edge]);
            if left > staying {
                now = store.background_at().unwrap();
            }
        }
    }
}

#[test]
fn records_are_found_by_their_tags_on_every_device() {
    with_each_device(options(65536, 8), |name, reopen| {
        let (mut store, _) = reopen();
        for i in 0..60_u32 {
            let tags: &[&[u8]] = if i % 3 == 0 { &[b"a", b"b"] } else { &[b"b"] };
            let records = vec![record(vec![i as u8; 50], tags), record("none", &[])];
            store.stage(&append(u64::from(i) + 1, None, records)).unwrap();
            store.append(&assign(u64::from(i) + 1, u64::from(i) + 1, 1, 2 * i, 2)).unwrap();
        }
        fence_and_wait(&mut *store);
        for round in 0..2 {
            let of = |name| numbers(&read_all_tagged(&*store, 1, &tag(name)).unwrap());
            assert_eq!(of("a"), (0..60).step_by(3).map(|i| 2 * i).collect::<Vec<_>>(), "{name} {round}");
            assert_eq!((of("b").len(), of("c")), (60, vec![]), "{name} {round}");
            let mut batch = Vec::new();
            let bounded = store
                .read(Query::new(COLOR, n(3)..n(40)).with_tag(Some(&tag("b"))).limit(10, 120), &mut batch)
                .unwrap();
            assert!(matches!(bounded, Reading::Done { covered } if covered == n(8)), "{name}");
            assert_eq!(numbers(&batch), [4, 6], "{name}: two of 50 bytes are within 120");
            assert_eq!(
                [last(&*store, "a", 119), last(&*store, "a", 11), last(&*store, "c", 119)],
                [Some(114), Some(6), None]
            );
            drop(store);
            store = reopen().0;
        }
        // Trimmed records take no index memory.
        let full = store.usage().index_bytes;
        store.trim(COLOR, n(115));
        assert_eq!((last(&*store, "a", 119), last(&*store, "b", 119)), (None, Some(118)), "{name}");
        store.trim(COLOR, n(119));
        assert!(store.usage().index_bytes + 60 * 32 < full, "{name}: {full}, {:?}", store.usage());
    });
}

#[test]
fn a_trim_may_end_right_before_an_epoch() {
    with_each_device(options(65536, 8), |name, reopen| {
        let (mut store, _) = reopen();
        let next = SeqNum::first_of(Epoch(2));
        for (lsn, first) in [(1, n(0)), (2, next)] {
            store.stage(&append(lsn, None, vec![record("x", &[])])).unwrap();
            store.append(&entry(lsn, Body::Assign(vec![Assign::one(token(lsn), COLOR, first, 1)]))).unwrap();
        }
        fence_and_wait(&mut *store);
        store.trim(COLOR, next.below().unwrap());
        assert_eq!(read_all(&*store, 1), [(next, record("x", &[]))], "{name}");
    });
}

#[test]
fn recovery_reports_the_marks_of_staged_and_recently_numbered_appends() {
    with_each_device(options(65536, 8), |name, reopen| {
        let (mut store, _) = reopen();
        let conditions = [
            Some(Condition::Tag { tag: tag("a"), last: None }),
            None,
            Some(Condition::Tail(n(7))),
            Some(Condition::Tag { tag: tag("b"), last: Some(n(1)) }),
            Some(Condition::Decided(token(9))),
            None,
        ];
        let mut marks: Vec<(_, Marks)> = Vec::new();
        for (seq, condition) in (1..).zip(conditions) {
            let tags: &[&[u8]] = if seq == 6 { &[] } else { &[b"a", b"", b"a"] };
            let append = append(seq, condition, vec![record("", &[]), record("x", tags)]);
            store.stage(&append).unwrap();
            marks.push((append.token(), append.marks()));
        }
        // The first is below the checkpoint, and the last three stay staged.
        for (lsn, first) in [(1, 0), (2, 2), (3, 4)] {
            store.append(&assign(lsn, lsn, 1, first, 2)).unwrap();
        }
        store.checkpoint(Lsn(1), b"state").unwrap();
        fence_and_wait(&mut *store);
        drop(store);
        let (_, recovered) = reopen();
        assert_eq!(recovered.marks, marks[1..5], "{name}: the append without marks is not listed");
    });
}

/// A client that breaks the rules may send different appends under one token.
#[test]
fn marks_of_an_append_that_was_dropped_are_not_those_of_the_next_one() {
    with_each_device(options(65536, 8), |name, reopen| {
        let (mut store, _) = reopen();
        let first = append(1, Some(Condition::Tail(n(7))), vec![record("x", &[b"a"])]);
        store.stage(&first).unwrap();
        store.drop_staged(&[first.token()]);
        store.stage(&append(1, None, vec![record("y", &[])])).unwrap();
        store.append(&assign(1, 1, 1, 0, 1)).unwrap();
        fence_and_wait(&mut *store);
        drop(store);
        let (store, recovered) = reopen();
        assert_eq!(recovered.marks, [], "{name}");
        assert_eq!(read_all(&*store, 1), [(n(0), record("y", &[]))], "{name}");
    });
}

/// A segment whose records moved or were trimmed stays as long as entries above the checkpoint numbered them.
#[test]
fn marks_are_reported_however_far_the_checkpoint_lags() {
    with_each_device(options(4096, 12), |name, reopen| {
        let (mut store, _) = reopen();
        let mut marks = Vec::new();
        for i in 0..20_u32 {
            let append = append(u64::from(i) + 1, Some(Condition::Tail(n(i))), vec![record(vec![1; 700], &[b"t"])]);
            store.stage(&append).unwrap();
            marks.push((append.token(), append.marks()));
        }
        // These entries are in other segments than the appends that they number.
        for i in 0..20_u32 {
            store.append(&assign(u64::from(i) + 1, u64::from(i) + 1, 1, i, 1)).unwrap();
        }
        store.append(&entry(21, Body::Trim { color: COLOR, upto: n(18) })).unwrap();
        store.trim(COLOR, n(18));
        store.checkpoint(Lsn(5), b"").unwrap();
        fence_and_wait(&mut *store);
        drop(store);
        let (store, recovered) = reopen();
        assert_eq!(recovered.marks, marks[5..], "{name}");
        assert!(store.usage().segments >= 4, "{name}: {:?}", store.usage());
    });
}

#[test]
fn removed_records_free_their_segments() {
    with_each_device(options(65536, 6), |name, reopen| {
        let (mut store, _) = reopen();
        let (mut lsn, mut seq) = (0, 0);
        for round in 0..8 {
            let before = seq;
            while store.stage(&append(seq + 1, None, vec![record(vec![5; 1000], &[b"a"])])).is_ok() {
                seq += 1;
                lsn += 1;
                store.append(&assign(lsn, seq, 1, seq as u32 - 1, 1)).unwrap();
            }
            assert!(seq > before + 50, "{name}, round {round}: {:?}", store.usage());
            let first = n(before as u32);
            let upto = n(seq as u32 - 1);
            lsn += 1;
            store
                .append(&entry(lsn, Body::Note(Note::TrimTag { color: COLOR, tag: tag("a"), upto, forget: false })))
                .unwrap();
            if round % 2 == 0 {
                store.trim_tag(COLOR, &tag("a"), upto);
            } else {
                store.void(COLOR, first, (seq - before) as u32);
            }
            assert_eq!(read_all(&*store, 1).len() as u64, store.usage().records, "{name}: they can be read meanwhile");
            fence_and_wait(&mut *store);
            store.checkpoint(Lsn(lsn), b"state").unwrap();
            fence_and_wait(&mut *store);
            assert!(store.usage().segments <= 2, "{name}: {:?}", store.usage());
        }
    });
}

/// Random walks with tag trims, voids, moves, truncations and crashes. Every resulting store must pass verification.
#[test]
fn removed_records_are_omitted_from_files_without_faults() {
    let (mut dropped_records, mut moved) = (0, 0);
    for seed in 0..30 {
        let mut draw = SplitMix(seed);
        let mut world = World::tiered(seed, Options { high_mark: 20, ..options(4096, 12) });
        for _ in 0..400 {
            // Favor tag trims, voids, moves and checkpoints.
            let step = draw.draw() % 120;
            let step = if step < 100 { step } else { [73, 74, 96, 67][step as usize % 4] };
            world.step(step).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        }
        dropped_records += world.dropped_records();
        moved += world.moved;
        let folder = world.folder.as_ref().unwrap();
        let report = examine(&world.media.device(), "sim", Some(folder), Depth::Everything);
        assert_eq!(report.faults().collect::<Vec<_>>(), Vec::<&_>::new(), "seed {seed}");
    }
    assert!(dropped_records > 50 && moved > 50, "{dropped_records} records were dropped, {moved} moves");
}

proptest! {
    #[test]
    fn reads_by_tag_in_files_match_the_model(
        seed: u64, files in 1usize..5, reopen: bool, from in 0u32..320, upto in 0u32..320, max_records in 1usize..30,
        max_bytes in 1usize..4000,
    ) {
        let mut draw = SplitMix(seed);
        let folder = SimFolder::new();
        let mut tier = open(&folder).unwrap();
        let mut all = Model::new();
        for file in 0..files as u64 {
            let mut batch = Model::new();
            for at in 0..300 {
                let color = 1 + draw.draw() % 2;
                let tags = draw.draw();
                // Some numbers are in several files.
                if draw.draw().is_multiple_of(3) {
                    let names: Vec<&[u8]> = [&b"a"[..], b"bb", b""].into_iter().enumerate()
                        .filter(|(nth, _)| tags >> (8 * nth) & 3 == 0).map(|(_, name)| name).collect();
                    let new = record(vec![at as u8; (draw.draw() % 400) as usize], &names);
                    let key = (Color(color), n(at));
                    batch.insert(key, all.entry(key).or_insert(new).clone());
                }
            }
            add(&tier, &batch, file + 1).unwrap();
        }
        if reopen {
            tier = open(&folder).unwrap();
        }
        for name in ["a", "bb", "", "none"] {
            let tag = tag(name);
            let of: Vec<(SeqNum, Record)> = all.iter()
                .filter(|((color, number), record)| *color == COLOR && (n(from)..n(upto.max(from))).contains(number) && record.has_tag(&tag))
                .map(|((_, number), record)| (*number, record.clone())).collect();
            let mut found = Vec::new();
            let mut at = n(from);
            while at < n(upto) {
                let mut batch = Vec::new();
                let covered = tier.read(Query::new(COLOR, at..n(upto)).with_tag(Some(&tag)).limit(max_records, max_bytes), &mut batch).unwrap();
                prop_assert!(covered > at && batch.len() <= max_records);
                found.append(&mut batch);
                at = covered;
            }
            prop_assert_eq!(&found, &of);
            let last = tier.last(COLOR, Some(&tag), n(from), n(upto)).unwrap();
            prop_assert_eq!(last.as_ref(), of.last());
        }
    }
}

/// A damaged tag index falls back to a scan, and damage to a record without the tag does not matter.
#[test]
fn damage_in_a_file_of_format_1_affects_only_reads_of_its_tags() {
    let folder = SimFolder::new();
    let tier = open(&folder).unwrap();
    let records: Model = (0..40)
        .map(|at| {
            ((COLOR, n(at)), record(format!("record {at:02}"), if at % 10 == 0 { &[b"tens"] } else { &[b"other"] }))
        })
        .collect();
    let file = add(&tier, &records, 1).unwrap();
    downgraded(&folder);
    let name = format!("{:010}.ssd", file.id);
    let bytes = folder.contents(&name).unwrap();
    let find = |text: &[u8]| bytes.windows(text.len()).position(|window| window == text).unwrap();
    let read = || {
        let mut found = Vec::new();
        let tier = open(&folder).unwrap();
        let covered = tier.read(Query::new(COLOR, n(0)..n(40)).with_tag(Some(&tag("tens"))).limit(9, 9999), &mut found);
        (numbers(&found), covered.is_ok())
    };
    assert!(folder.damage(&name, find(b"record 15"), b"R"));
    assert_eq!(read(), (vec![0, 10, 20, 30], true));
    assert!(folder.damage(&name, find(b"record 20"), b"R"));
    assert_eq!(read(), (vec![0, 10], false));
    assert!(folder.damage(&name, find(b"record 20"), b"r") && folder.damage(&name, find(b"record 15"), b"r"));
    let index = bytes.windows(4).rposition(|window| window == b"tens").unwrap();
    assert!(folder.damage(&name, index, b"T"));
    assert_eq!(read(), (vec![0, 10, 20, 30], true));
}

/// A damaged record fails only reads of its own tags.
#[test]
fn a_damaged_record_in_the_area_is_reported_only_under_its_tags() {
    let media = SimMedia::new(1 << 20);
    let (mut store, _) = crate::common::open(&media, options(65536, 8)).unwrap();
    for i in 0..4_u32 {
        let name: &[u8] = if i == 2 { b"b" } else { b"a" };
        store.stage(&append(u64::from(i) + 1, None, vec![record(format!("record {i}"), &[name])])).unwrap();
        store.append(&assign(u64::from(i) + 1, u64::from(i) + 1, 1, i, 1)).unwrap();
    }
    fence_and_wait(&mut store);
    let at = media.bytes().windows(8).position(|window| window == b"record 2").unwrap();
    media.damage(at as u64, b"R");
    let mut found = Vec::new();
    assert!(
        store.read_through(Query::new(COLOR, n(0)..n(9)).with_tag(Some(&tag("a"))).limit(9, 999), &mut found).is_ok()
    );
    assert_eq!(numbers(&found), [0, 1, 3]);
    assert!(matches!(store.prev(COLOR, Some(&tag("a")), n(9), &mut found), Ok(Reading::Done { .. })));
    let damaged = store.prev(COLOR, Some(&tag("b")), n(9), &mut found);
    assert!(matches!(damaged, Err(ReadError::Damaged { number, .. }) if number == n(2)));
}
