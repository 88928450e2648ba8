//! The catch-up of a returning member: it truncates unsettled entries, copies the records that it lacks, and continues
//! after a checkpoint far above its last entry.

use std::sync::Arc;

use crate::common::{append, open, open_tiered, options, read_all, token};
use crate::each_device::{assign, entry, fence_and_wait, n, with_each_device};
use flexlog_protocol::media::{LogStore, Recovered, StoreError};
use flexlog_protocol::{Assign, Body, Color, Entry, Epoch, Lsn, Record, SeqNum, Tag, Time, limits};
use flexlog_storage_pm::Options;
use flexlog_storage_pm::device::SimMedia;
use flexlog_storage_pm::inspect::{Depth, Report, examine, list_entries};
use flexlog_storage_pm::ssd::SimFolder;
use uuid::Uuid;

fn at(epoch: u32, counter: u32) -> SeqNum {
    SeqNum::new(Epoch(epoch), counter)
}

/// Distinguishable records, some with tags and some empty.
fn records(from: u32, count: u32) -> Vec<Record> {
    let tags = |i: u32| (0..i % 3).map(|t| Tag::new(vec![t as u8; t as usize]).unwrap()).collect();
    let payload = |i: u32| if i.is_multiple_of(4) { Vec::new() } else { vec![i as u8; (i % 50) as usize * 4] };
    (from..from + count).map(|i| Record::with_tags(payload(i), tags(i)).unwrap()).collect()
}

fn numbered(first: SeqNum, records: &[Record]) -> Vec<(SeqNum, Record)> {
    (0..).zip(records).map(|(i, record)| (first.plus(i).unwrap(), record.clone())).collect()
}

fn entries(list: &[Entry]) -> Vec<Arc<Entry>> {
    list.iter().cloned().map(Arc::new).collect()
}

fn verify_store(media: &SimMedia, folder: Option<&SimFolder>) -> Report {
    let folder = folder.map(|folder| folder as &dyn flexlog_storage_pm::ssd::Folder);
    examine(&media.device(), "sim", folder, Depth::Everything)
}

fn tokens(recovered: &Recovered) -> Vec<u64> {
    recovered.staged.iter().map(|staged| staged.token.seq).collect()
}

fn lsns(recovered: &Recovered) -> Vec<(u64, u32)> {
    recovered.entries.iter().map(|entry| (entry.lsn.0, entry.epoch.0)).collect()
}

#[test]
fn copied_records_read_like_numbered_ones_on_every_device() {
    with_each_device(options(65536, 8), |name, reopen| {
        let (mut store, _) = reopen();
        // One existing record, then copies into its color and into two epochs of another.
        store.stage(&append(1, 1, &[b"own".to_vec()])).unwrap();
        store.append(&assign(1, 1, 1, 0, 1)).unwrap();
        store.copy(Color(1), n(1), &records(1, 300)).unwrap();
        store.copy(Color(2), at(1, 7), &records(0, 1)).unwrap();
        store.copy(Color(2), at(5, 0), &records(2, 5)).unwrap();
        store.copy(Color(2), at(5, 5), &[]).unwrap();
        let mut one = vec![(n(0), Record::new("own").unwrap())];
        one.extend(numbered(n(1), &records(1, 300)));
        let mut two = numbered(at(1, 7), &records(0, 1));
        two.extend(numbered(at(5, 0), &records(2, 5)));
        let check = |store: &dyn LogStore, when: &str| {
            assert!(read_all(store, 1) == one, "{name}, {when}");
            assert_eq!(read_all(store, 2), two, "{name}, {when}");
            assert_eq!(
                crate::common::prev(store, Color(2), None, at(4, 9)).unwrap(),
                two.first().cloned(),
                "{name}, {when}"
            );
            assert_eq!((store.usage().records, store.usage().staged_tokens), (307, 0), "{name}, {when}");
        };
        check(&*store, "before any fence");
        fence_and_wait(&mut *store);
        check(&*store, "after");
        drop(store);
        let (store, recovered) = reopen();
        assert_eq!((lsns(&recovered), tokens(&recovered)), (vec![(1, 1)], vec![]), "{name}");
        check(&*store, "recovered");
    });
}

#[test]
fn a_record_copied_twice_is_read_once() {
    let media = SimMedia::new(1 << 20);
    let (mut store, _) = open(&media, options(4096, 12)).unwrap();
    store.stage(&append(1, 1, &[vec![9; 20], vec![8; 20]])).unwrap();
    store.append(&assign(1, 1, 1, 4, 2)).unwrap();
    let own: Vec<Record> = read_all(&store, 1).into_iter().map(|(_, record)| record).collect();
    let all: Vec<Record> = records(0, 4).into_iter().chain(own).chain(records(6, 30)).collect();
    // Copy repeatedly around the locally numbered records, in different pieces each time.
    for step in [36, 5, 7] {
        let mut from = 0;
        for piece in all.chunks(step) {
            store.copy(Color(1), n(from), piece).unwrap();
            from += piece.len() as u32;
        }
        assert_eq!(read_all(&store, 1), numbered(n(0), &all));
        assert_eq!(store.usage().records, 36);
    }
    fence_and_wait(&mut store);
    drop(store);
    let (mut store, _) = open(&media.crash(1), options(4096, 12)).unwrap();
    assert_eq!(read_all(&store, 1), numbered(n(0), &all));
    assert_eq!(verify_store(&media, None).findings, vec![]);
    // A trim removes all copies.
    store.trim(Color(1), n(20));
    assert_eq!(read_all(&store, 1), numbered(n(21), &all[21..]));
    store.copy(Color(1), n(18), &all[18..24]).unwrap();
    assert_eq!(read_all(&store, 1), numbered(n(21), &all[21..]), "a copy does not revive trimmed records");
}

#[test]
fn copies_are_refused_when_full_until_a_trim_frees_space() {
    with_each_device(options(65536, 6), |name, reopen| {
        let (mut store, _) = reopen();
        let record = Record::new(vec![5; 1000]).unwrap();
        let (mut next, mut upto) = (0, 0);
        for round in 0..3 {
            loop {
                let before = (store.usage().segments, store.usage().records);
                match store.copy(Color(1), n(next), &[record.clone(), record.clone()]) {
                    Ok(()) => next += 2,
                    Err(StoreError::Full { .. }) => {
                        let after = (store.usage().segments, store.usage().records);
                        assert_eq!(before, after, "{name}: a refused copy writes nothing");
                        break;
                    }
                    Err(error) => panic!("{name}: {error}"),
                }
            }
            assert!(store.usage().records >= 40, "{name}, round {round}: {:?}", store.usage());
            assert!(
                matches!(store.stage(&append(1, 1, &vec![vec![1; 1000]; 2])), Err(StoreError::Full { .. })),
                "{name}"
            );
            upto += 100;
            store.trim(Color(1), n(next - 2));
            assert_eq!(read_all(&*store, 1), [(n(next - 1), record.clone())], "{name}");
            assert!(store.checkpoint_wanted(), "{name}");
            store.checkpoint(Lsn(upto), b"state").unwrap();
            fence_and_wait(&mut *store);
        }
        drop(store);
        let (store, recovered) = reopen();
        assert_eq!(recovered.checkpoint.unwrap().0, Lsn(300), "{name}");
        assert_eq!(read_all(&*store, 1), [(n(next - 1), record.clone())], "{name}");
    });
}

#[test]
fn copied_records_move_to_ssd_files_without_any_entry() {
    let (media, folder) = (SimMedia::new(1 << 20), SimFolder::new());
    let options = Options { high_mark: 20, ..options(4096, 16) };
    let (mut store, _) = open_tiered(&media, &folder, options).unwrap();
    let all = records(0, 200);
    let copy = |store: &mut dyn LogStore, from: usize, upto: usize| {
        for at in (from..upto).step_by(10) {
            store.copy(Color(1), n(at as u32), &all[at..at + 10]).unwrap();
        }
        fence_and_wait(store);
    };
    copy(&mut store, 0, 200);
    let mut now = Time(0);
    while let Some(work) = store.background(now, Lsn(0)).unwrap() {
        work();
        now = now.after(2_000_000);
    }
    let moved = store.usage().ssd_records;
    assert!(moved > 100 && store.usage().records + moved == 200, "{:?}", store.usage());
    assert_eq!(read_all(&store, 1), numbered(n(0), &all));
    // An interrupted catch-up restarts, and copies records that have moved.
    copy(&mut store, 0, 100);
    assert_eq!(read_all(&store, 1), numbered(n(0), &all));
    let copies = (media.crash(3), folder.crash(3));
    let (mut store, _) = open_tiered(&copies.0, &copies.1, options).unwrap();
    assert_eq!(read_all(&store, 1), numbered(n(0), &all));
    assert_eq!(verify_store(&copies.0, Some(&copies.1)).findings, vec![]);
    store.trim(Color(1), n(149));
    assert_eq!(read_all(&store, 1), numbered(n(150), &all[150..]));
}

/// A segment may move before any of the next one is durable. After a crash the log then ends in it, with space left.
#[test]
fn copies_after_a_moved_segment_are_not_treated_as_moved() {
    let (media, folder) = (SimMedia::new(1 << 20), SimFolder::new());
    let options = Options { high_mark: 1, ..options(4096, 16) };
    let (mut store, _) = open_tiered(&media, &folder, options).unwrap();
    let all = [3000, 10, 2000].map(|bytes| Record::new(vec![7; bytes]).unwrap());
    store.copy(Color(1), n(0), &all[..1]).unwrap();
    fence_and_wait(&mut store);
    store.copy(Color(1), n(1), &all[1..]).unwrap();
    while let Some(work) = store.background(Time(0), Lsn(0)).unwrap() {
        work();
    }
    assert_eq!(store.usage().ssd_records, 1);
    drop(store);

    let media = media.crash_with(0);
    let (mut store, _) = open_tiered(&media, &folder, options).unwrap();
    assert_eq!(read_all(&store, 1), numbered(n(0), &all[..1]));
    store.copy(Color(1), n(1), &all[1..2]).unwrap();
    store.copy(Color(1), n(2), &all[2..]).unwrap();
    fence_and_wait(&mut store);
    drop(store);

    let (store, _) = open_tiered(&media, &folder, options).unwrap();
    assert_eq!(read_all(&store, 1), numbered(n(0), &all));
    assert_eq!(verify_store(&media, Some(&folder)).findings, vec![]);
}

/// Writes entries 1 and 2, which stay, and returns 3 to 5 for truncation. Those number three appends, one of two
/// records.
fn half_settled(store: &mut dyn LogStore) -> Vec<Arc<Entry>> {
    for (seq, payloads) in [(1, 1), (2, 2), (3, 1), (4, 1), (5, 1)] {
        store.stage(&append(seq, 1, &vec![vec![seq as u8; 30]; payloads])).unwrap();
    }
    store.append(&assign(1, 1, 1, 0, 1)).unwrap();
    store.append(&entry(2, Body::OpenSession { nonce: Uuid::nil() })).unwrap();
    let unsettled = [
        assign(3, 2, 1, 1, 2),
        entry(4, Body::Hole { color: Color(1), first: n(3), count: 2 }),
        entry(5, Body::Assign(vec![Assign { token: token(3), tokens: 2, records: 1, color: Color(1), first: n(5) }])),
    ];
    unsettled.iter().for_each(|entry| store.append(entry).unwrap());
    assert_eq!(read_all(store, 1).len(), 5);
    entries(&unsettled)
}

fn entry_in_epoch(lsn: u64, epoch: u32, body: Body) -> Entry {
    Entry { lsn: Lsn(lsn), epoch: Epoch(epoch), body }
}

fn assign_one(seq: u64, first: SeqNum, records: u32) -> Body {
    Body::Assign(vec![Assign::one(token(seq), Color(1), first, records)])
}

#[test]
fn truncated_appends_are_staged_again_on_every_device() {
    with_each_device(options(65536, 8), |name, reopen| {
        let (mut store, _) = reopen();
        let unsettled = half_settled(&mut *store);
        store.truncate(Lsn(5), &[]).unwrap();
        assert_eq!(read_all(&*store, 1).len(), 5, "{name}: nothing to truncate");
        store.truncate(Lsn(2), &unsettled).unwrap();
        let check = |store: &dyn LogStore| {
            assert_eq!(read_all(store, 1), [(n(0), Record::new(vec![1; 30]).unwrap())], "{name}");
            assert_eq!((store.usage().records, store.usage().staged_tokens), (1, 4), "{name}");
            for seq in 2..=5 {
                let found = store.read_staged(token(seq)).unwrap();
                assert_eq!(
                    found,
                    Some(append(seq, 1, &vec![vec![seq as u8; 30]; 1 + usize::from(seq == 2)])),
                    "{name}"
                );
            }
        };
        check(&*store);
        fence_and_wait(&mut *store);
        drop(store);
        let (mut store, recovered) = reopen();
        assert_eq!((lsns(&recovered), tokens(&recovered)), (vec![(1, 1), (2, 1)], vec![2, 3, 4, 5]), "{name}");
        check(&*store);
        // Continue in a higher epoch, with other numbers, another order, and one number that another record had.
        store.append(&entry_in_epoch(3, 2, assign_one(4, n(1), 1))).unwrap();
        store.append(&entry_in_epoch(4, 2, assign_one(2, at(2, 0), 2))).unwrap();
        // Truncate again.
        let unsettled =
            [entry_in_epoch(5, 2, assign_one(3, at(2, 2), 1)), entry_in_epoch(6, 2, assign_one(5, at(2, 3), 1))];
        unsettled.iter().for_each(|entry| store.append(entry).unwrap());
        store.truncate(Lsn(5), &entries(&unsettled[1..])).unwrap();
        store.truncate(Lsn(4), &entries(&unsettled[..1])).unwrap();
        store.append(&entry_in_epoch(5, 3, assign_one(5, at(2, 2), 1))).unwrap();
        let expected = [(n(0), 1), (n(1), 4), (at(2, 0), 2), (at(2, 1), 2), (at(2, 2), 5)];
        let expected = expected.map(|(number, byte)| (number, Record::new(vec![byte; 30]).unwrap()));
        assert_eq!(read_all(&*store, 1), expected, "{name}");
        fence_and_wait(&mut *store);
        drop(store);
        let (store, recovered) = reopen();
        assert_eq!(lsns(&recovered), [(1, 1), (2, 1), (3, 2), (4, 2), (5, 3)], "{name}");
        assert_eq!(tokens(&recovered), [3], "{name}");
        assert_eq!(read_all(&*store, 1), expected, "{name}");
    });
}

#[test]
fn a_checkpoint_before_or_after_a_truncation_changes_nothing() {
    // The earlier checkpoint is written while the tokens are numbered, so it does not list them as staged.
    for (before, after) in [(false, false), (true, false), (false, true), (true, true)] {
        let media = SimMedia::new(1 << 20);
        let (mut store, _) = open(&media, options(4096, 12)).unwrap();
        let unsettled = half_settled(&mut store);
        if before {
            store.checkpoint(Lsn(2), b"before").unwrap();
        }
        store.truncate(Lsn(2), &unsettled).unwrap();
        if after {
            store.checkpoint(Lsn(2), b"behind").unwrap();
        }
        for round in 0..2 {
            fence_and_wait(&mut store);
            assert_eq!(verify_store(&media, None).findings, vec![], "{before} {after}");
            let (again, recovered) = open(&media.copy(), options(4096, 12)).unwrap();
            let remaining = if before || after || round > 0 { vec![] } else { vec![(1, 1), (2, 1)] };
            assert_eq!(
                (lsns(&recovered), tokens(&recovered)),
                (remaining, vec![2, 3, 4, 5]),
                "{before} {after} {round}"
            );
            assert_eq!(read_all(&again, 1).len(), 1);
            // The next checkpoint covers all remaining entries.
            store.checkpoint(Lsn(2), b"last").unwrap();
        }
        store.append(&entry_in_epoch(3, 2, assign_one(3, n(1), 1))).unwrap();
        store.drop_staged(&[token(4)]);
        store.checkpoint(Lsn(3), b"on").unwrap();
        fence_and_wait(&mut store);
        let (again, recovered) = open(&media.copy(), options(4096, 12)).unwrap();
        assert_eq!((lsns(&recovered), tokens(&recovered)), (vec![], vec![2, 5]), "{before} {after}");
        assert_eq!(read_all(&again, 1).len(), 2);
    }
}

/// An append that was dropped after its entry was truncated does not return when the same lsn is truncated again.
#[test]
fn a_dropped_append_stays_dropped_when_its_lsn_is_truncated_again() {
    let media = SimMedia::new(1 << 20);
    let (mut store, _) = open(&media, options(4096, 12)).unwrap();
    let first = half_settled_at(&mut store, 1);
    store.truncate(Lsn(0), &first).unwrap();
    store.drop_staged(&[token(2)]);
    store.checkpoint(Lsn(0), b"").unwrap();
    let again = entry_in_epoch(1, 2, assign_one(3, at(2, 0), 1));
    store.append(&again).unwrap();
    store.truncate(Lsn(0), &entries(&[again])).unwrap();
    fence_and_wait(&mut store);
    assert_eq!(verify_store(&media, None).findings, vec![]);
    let (store, recovered) = open(&media, options(4096, 12)).unwrap();
    assert_eq!((lsns(&recovered), tokens(&recovered), store.usage().staged_tokens), (vec![], vec![3], 1));
}

/// A truncated entry must stay cancelled for as long as its segment exists, even after the truncation's segment is
/// freed.
#[test]
fn a_truncation_survives_the_reuse_of_its_segment() {
    let media = SimMedia::new(1 << 20);
    let (mut store, _) = open(&media, options(4096, 12)).unwrap();
    store.stage(&append(1, 2, &[b"stays".to_vec()])).unwrap();
    store.append(&assign(1, 1, 2, 0, 1)).unwrap();
    let unsettled = half_settled_at(&mut store, 2);
    // Fills segments, so that the log moves on to another.
    let mut seq = 100;
    let mut fill = |store: &mut dyn LogStore, color: u64| {
        for _ in 0..8 {
            seq += 1;
            store.stage(&append(seq, color, &[vec![7; 900]])).unwrap();
            store.drop_staged(&[token(seq)]);
        }
    };
    fill(&mut store, 3);
    store.truncate(Lsn(1), &unsettled).unwrap();
    fill(&mut store, 3);
    store.append(&entry_in_epoch(2, 2, assign_one(3, at(2, 0), 1))).unwrap();
    let mut lsn = 2;
    for _ in 0..20 {
        lsn += 1;
        store.append(&entry_in_epoch(lsn, 2, Body::OpenSession { nonce: Uuid::from_u128(lsn.into()) })).unwrap();
        fill(&mut store, 3);
        store.checkpoint(Lsn(lsn), b"").unwrap();
        fence_and_wait(&mut store);
        let (again, recovered) = open(&media.copy(), options(4096, 12)).unwrap();
        assert_eq!((lsns(&recovered), tokens(&recovered)), (vec![], vec![2]), "{lsn}");
        let one = read_all(&again, 1);
        assert_eq!(one, [(at(2, 0), Record::new(vec![3; 30]).unwrap())]);
        assert_eq!(read_all(&again, 2), [(n(0), Record::new("stays").unwrap())]);
        let report = verify_store(&media, None);
        assert_eq!(report.findings, vec![]);
        let mut kinds = Vec::new();
        list_entries(&media.device(), &report, &mut |line| {
            kinds.push((line.kind, line.says.ends_with("(taken back)")));
            true
        })
        .unwrap();
        assert_eq!(
            kinds.iter().filter(|(_, is_truncated)| *is_truncated).count(),
            2,
            "the truncated entries are listed as such"
        );
        if lsn > 4 {
            assert!(kinds.iter().all(|(kind, _)| *kind != "truncate"), "the truncation's segment is freed");
        }
    }
}

/// Stages and numbers two appends, and returns their entries for truncation.
fn half_settled_at(store: &mut dyn LogStore, lsn: u64) -> Vec<Arc<Entry>> {
    for seq in [2, 3] {
        store.stage(&append(seq, 1, &[vec![seq as u8; 30]])).unwrap();
    }
    let unsettled = [assign(lsn, 2, 1, 0, 1), assign(lsn + 1, 3, 1, 1, 1)];
    unsettled.iter().for_each(|entry| store.append(entry).unwrap());
    entries(&unsettled)
}

#[test]
fn the_log_continues_from_a_checkpoint_far_above_its_last_entry() {
    with_each_device(options(65536, 8), |name, reopen| {
        let (mut store, _) = reopen();
        let unsettled = half_settled(&mut *store);
        store.truncate(Lsn(2), &unsettled).unwrap();
        store.copy(Color(1), n(1), &records(1, 40)).unwrap();
        store.checkpoint(Lsn(1000), b"copied").unwrap();
        // Drop the appends that the other members settled meanwhile.
        store.drop_staged(&[token(2), token(3), token(4)]);
        store.append(&entry_in_epoch(1001, 9, assign_one(5, at(9, 0), 1))).unwrap();
        fence_and_wait(&mut *store);
        let mut expected = numbered(n(0), &[Record::new(vec![1; 30]).unwrap()]);
        expected.extend(numbered(n(1), &records(1, 40)));
        expected.extend(numbered(at(9, 0), &[Record::new(vec![5; 30]).unwrap()]));
        for (upto, staged) in [(1000, vec![2, 3, 4]), (1001, vec![])] {
            drop(store);
            let recovered;
            (store, recovered) = reopen();
            assert_eq!(recovered.checkpoint.as_ref().unwrap().0, Lsn(upto), "{name}");
            assert_eq!(lsns(&recovered), if upto == 1000 { vec![(1001, 9)] } else { vec![] }, "{name}");
            assert_eq!(tokens(&recovered), staged, "{name}");
            assert_eq!(read_all(&*store, 1), expected, "{name}");
            store.drop_staged(&[token(2), token(3), token(4)]);
            store.checkpoint(Lsn(1001), b"on").unwrap();
            fence_and_wait(&mut *store);
        }
    });
}

#[test]
fn a_whole_catch_up_passes_verification() {
    let (media, folder) = (SimMedia::new(1 << 20), SimFolder::new());
    let options = Options { high_mark: 20, ..options(4096, 16) };
    let (mut store, _) = open_tiered(&media, &folder, options).unwrap();
    let unsettled = half_settled(&mut store);
    store.truncate(Lsn(2), &unsettled).unwrap();
    for at in 0..20 {
        store.copy(Color(1), n(1 + 10 * at), &records(1 + 10 * at, 10)).unwrap();
    }
    store.checkpoint(Lsn(1000), b"copied").unwrap();
    fence_and_wait(&mut store);
    let mut now = Time(0);
    while let Some(work) = store.background(now, Lsn(1000)).unwrap() {
        work();
        now = now.after(2_000_000);
    }
    store.append(&entry_in_epoch(1001, 9, assign_one(2, at(9, 0), 2))).unwrap();
    store.append(&entry_in_epoch(1002, 9, Body::OpenSession { nonce: Uuid::nil() })).unwrap();
    fence_and_wait(&mut store);
    assert!(store.usage().ssd_records > 0);
    let report = verify_store(&media, Some(&folder));
    assert_eq!(report.findings, vec![]);
    assert_eq!((report.log.last, report.records()), (Lsn(1002), 203));
    let (store, recovered) = open_tiered(&media.crash(1), &folder.crash(1), options).unwrap();
    assert_eq!((lsns(&recovered), tokens(&recovered)), (vec![(1001, 9), (1002, 9)], vec![3, 4, 5]));
    assert_eq!(read_all(&store, 1).len(), 203);
}

#[test]
fn a_copy_is_as_large_as_an_append_may_be() {
    with_each_device(options(16 << 20, 4), |name, reopen| {
        let (mut store, _) = reopen();
        let many: Vec<Record> = (0..limits::MAX_RECORDS_PER_TOKEN).map(|_| Record::new("x").unwrap()).collect();
        store.copy(Color(1), n(0), &many).unwrap();
        let large = vec![Record::new(vec![7; limits::MAX_RECORD_BYTES]).unwrap()];
        store.copy(Color(2), at(3, u32::MAX - 1), &large).unwrap();
        fence_and_wait(&mut *store);
        drop(store);
        let (store, _) = reopen();
        assert!(read_all(&*store, 1) == numbered(n(0), &many), "{name}");
        assert!(read_all(&*store, 2) == [(at(3, u32::MAX - 1), large[0].clone())], "{name}");
    });
}

#[test]
fn a_reassigned_number_is_not_read_from_the_cache() {
    with_each_device(Options { cache_bytes: 1 << 20, ..options(65536, 8) }, |name, reopen| {
        let (mut store, _) = reopen();
        let unsettled = half_settled_at(&mut *store, 1);
        fence_and_wait(&mut *store);
        // Read twice, so that the record would be cached.
        for _ in 0..2 {
            assert_eq!(
                crate::common::prev(&*store, Color(1), None, n(0)).unwrap().unwrap().1.payload()[..],
                [2; 30],
                "{name}"
            );
        }
        store.truncate(Lsn(0), &unsettled).unwrap();
        store.append(&entry_in_epoch(1, 2, assign_one(3, n(0), 1))).unwrap();
        assert_eq!(
            crate::common::prev(&*store, Color(1), None, n(0)).unwrap().unwrap().1.payload()[..],
            [3; 30],
            "{name}"
        );
    });
}

#[test]
fn conflicting_copies_of_a_number_are_reported() {
    let (media, folder) = (SimMedia::new(1 << 20), SimFolder::new());
    let options = Options { high_mark: 1, ..options(4096, 16) };
    let (mut store, _) = open_tiered(&media, &folder, options).unwrap();
    let first = vec![Record::new(vec![1; 3000]).unwrap()];
    let other = vec![Record::new("other").unwrap()];
    store.copy(Color(1), n(0), &first).unwrap();
    store.copy(Color(2), n(0), &first).unwrap();
    store.copy(Color(2), n(0), &first).unwrap();
    fence_and_wait(&mut store);
    assert!(verify_store(&media, Some(&folder)).is_sound(), "the same record, twice");
    let mut now = Time(0);
    while let Some(work) = store.background(now, Lsn(0)).unwrap() {
        work();
        now = now.after(2_000_000);
    }
    assert_eq!(store.usage().ssd_records, 2);
    store.copy(Color(1), n(0), &first).unwrap();
    fence_and_wait(&mut store);
    assert!(verify_store(&media, Some(&folder)).is_sound(), "the same record in both tiers");
    // Conflicting copies in the area and in an SSD file.
    store.copy(Color(1), n(0), &other).unwrap();
    fence_and_wait(&mut store);
    let report = verify_store(&media, Some(&folder));
    assert!(report.faults().all(|fault| fault.what.contains("1/1.0 names two records")), "{:?}", report.findings);
    assert_eq!(report.faults().count(), 1);
}

#[test]
fn an_append_shadowed_by_copies_is_staged_again_after_truncation() {
    let media = SimMedia::new(1 << 20);
    let (mut store, _) = open(&media, options(4096, 12)).unwrap();
    let own = append(1, 1, &[vec![9; 20], vec![8; 20]]);
    store.copy(Color(1), n(0), &own.records()[..1]).unwrap();
    store.stage(&own).unwrap();
    store.append(&assign(1, 1, 1, 0, 2)).unwrap();
    store.truncate(Lsn(0), &entries(&[assign(1, 1, 1, 0, 2)])).unwrap();
    assert_eq!(store.read_staged(token(1)).unwrap().as_ref(), Some(&own));
    assert_eq!(read_all(&store, 1), numbered(n(0), &own.records()[..1]));
    store.append(&Entry { epoch: Epoch(2), ..assign(1, 1, 1, 0, 2) }).unwrap();
    assert_eq!(read_all(&store, 1), numbered(n(0), own.records()));
}
