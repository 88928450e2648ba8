//! Tests of the store's individual guarantees.

use crate::common::{OWNER, STORE, append, open, open_tiered, options, read_all, session, token};
use crate::each_device::{assign, entry, fence_and_wait, n, with_each_device};
use flexlog_protocol::media::{Device, LogStore, Query, ReadError, StoreError};
use flexlog_protocol::{Body, Color, Condition, Epoch, Incarnation, Lsn, Position, Record, SeqNum, Tag, Time, limits};
use flexlog_storage_pm::device::{AnyDevice, DeviceKind, Fences, SimDevice, SimMedia};
use flexlog_storage_pm::ssd::SimFolder;
use flexlog_storage_pm::{Closed, OpenError, Options, ReplicaStore};
use uuid::Uuid;

fn fence<D: Device>(store: &mut ReplicaStore<D>) {
    let fence = store.fence().unwrap();
    store.wait(fence).unwrap();
    assert!(store.fenced().unwrap() >= fence);
}

/// Drops a store after flushing its writes to the medium, without making them durable.
fn leave_unfenced(media: &SimMedia, mut store: ReplicaStore<SimDevice>) {
    media.set_fences(Fences::Lying);
    store.fence().unwrap();
    media.set_fences(Fences::AtOnce);
}

/// A medium with a store of small segments that holds a few records, all fenced.
fn small_log() -> (SimMedia, ReplicaStore<SimDevice>) {
    let media = SimMedia::new(1 << 20);
    let (mut store, _) = open(&media, options(4096, 8)).unwrap();
    for i in 1..=5 {
        store.stage(&append(i, 1, &[vec![i as u8; 30 * i as usize], vec![0xa0 + i as u8; 9]])).unwrap();
        store.append(&assign(i, i, 1, 2 * (i as u32 - 1), 2)).unwrap();
        fence(&mut store);
    }
    store.seal(Incarnation { position: Position(0), epoch: Epoch(1), uuid: Uuid::from_u128(9) }).unwrap();
    store.checkpoint(Lsn(3), b"the state").unwrap();
    store.stage(&append(6, 1, &[vec![6; 10]])).unwrap();
    fence(&mut store);
    (media, store)
}

#[test]
fn records_of_every_size_round_trip_on_every_device() {
    with_each_device(options(16 << 20, 8), |name, reopen| {
        let (mut store, recovered) = reopen();
        assert!(
            recovered.entries.is_empty() && recovered.staged.is_empty() && recovered.checkpoint.is_none(),
            "{name}"
        );
        let many: Vec<Vec<u8>> = (0..1000_u32).map(|i| i.to_le_bytes().repeat((i % 40) as usize)).collect();
        let batches: Vec<Vec<Vec<u8>>> = vec![
            vec![vec![]],
            many,
            vec![vec![7; limits::MAX_RECORD_BYTES]],
            vec![vec![8; limits::MAX_RECORD_BYTES - 100]; 3],
            vec![vec![], vec![9; 4096], vec![]],
        ];
        let mut expected = Vec::new();
        for (i, payloads) in batches.iter().enumerate() {
            let first = expected.len() as u32;
            let append = append(i as u64 + 1, 1, payloads);
            store.stage(&append).unwrap();
            assert_eq!(store.read_staged(append.token()).unwrap(), Some(append.clone()), "{name}");
            store.append(&assign(i as u64 + 1, i as u64 + 1, 1, first, append.count())).unwrap();
            assert_eq!(store.read_staged(append.token()).unwrap(), None, "{name}");
            for record in append.records() {
                expected.push((n(expected.len() as u32), record.clone()));
            }
        }
        // Read before any fence, and after one.
        assert!(read_all(&*store, 1) == expected, "{name}");
        fence_and_wait(&mut *store);
        assert!(read_all(&*store, 1) == expected, "{name}");
        drop(store);
        let (store, recovered) = reopen();
        assert_eq!((recovered.entries.len(), recovered.staged.len()), (5, 0), "{name}");
        assert!(read_all(&*store, 1) == expected, "{name}");
    });
}

#[test]
fn small_and_large_records_in_any_order_are_read_before_their_fence() {
    with_each_device(options(65536, 16), |name, reopen| {
        let (mut store, _) = reopen();
        let mut expected = Vec::new();
        for seq in 1..=64 {
            let payload = |nth: u64| vec![seq as u8; [0, 47, 512, 2000][(seq >> (2 * nth)) as usize % 4]];
            let append = append(seq, 1, &[payload(0), payload(1), payload(2)]);
            store.stage(&append).unwrap();
            assert_eq!(store.read_staged(token(seq)).unwrap().as_ref(), Some(&append), "{name}");
            store.append(&assign(seq, seq, 1, expected.len() as u32, 3)).unwrap();
            expected.extend((expected.len() as u32..).map(n).zip(append.records().iter().cloned()));
            assert!(read_all(&*store, 1) == expected, "{name}: {seq}");
        }
        fence_and_wait(&mut *store);
        drop(store);
        assert!(read_all(&*reopen().0, 1) == expected, "{name}");
    });
}

#[test]
fn tags_and_conditions_round_trip() {
    let media = SimMedia::new(1 << 20);
    let (mut store, _) = open(&media, options(4096, 8)).unwrap();
    let tag = |text: &'static str| Tag::new(text).unwrap();
    let records = vec![
        Record::with_tags("one", vec![tag("a"), tag("bb")]).unwrap(),
        Record::with_tags("", vec![tag("")]).unwrap(),
    ];
    let condition = Some(Condition::Tag { tag: tag("c"), last: Some(n(3)) });
    let append = flexlog_protocol::Append::new(token(1), Color(1), condition, records.clone()).unwrap();
    store.stage(&append).unwrap();
    assert_eq!(store.read_staged(token(1)).unwrap(), Some(append));
    store.append(&assign(1, 1, 1, 0, 2)).unwrap();
    let found: Vec<Record> = read_all(&store, 1).into_iter().map(|(_, record)| record).collect();
    assert_eq!(found, records);
}

#[test]
fn reads_respect_their_bounds() {
    let media = SimMedia::new(1 << 20);
    let (mut store, _) = open(&media, options(65536, 8)).unwrap();
    store.stage(&append(1, 1, &vec![vec![1; 100]; 10])).unwrap();
    store.append(&assign(1, 1, 1, 0, 10)).unwrap();
    let read = |from, upto, max_records, max_bytes| {
        let mut into = Vec::new();
        let _ = store.read(Query::new(Color(1), from..upto).limit(max_records, max_bytes), &mut into).unwrap();
        into.iter().map(|(number, _)| number.counter()).collect::<Vec<_>>()
    };
    assert_eq!(read(n(3), n(6), 99, 9999), [3, 4, 5]);
    assert_eq!(read(n(3), n(9), 2, 9999), [3, 4]);
    assert_eq!(read(n(3), n(9), 99, 250), [3, 4]);
    assert_eq!(read(n(3), n(9), 99, 300), [3, 4, 5]);
    assert_eq!(read(n(3), n(9), 99, 0), [3], "one record at least");
    assert_eq!(read(n(6), n(6), 99, 9999), [0; 0]);
    assert_eq!(read(SeqNum::MIN, SeqNum::MAX, 99, 9999).len(), 10);
    assert_eq!(read(n(3), n(9), 0, 9999), [0; 0]);
}

/// The reserve must suffice for the checkpoint that frees space, even a large one with several parts.
#[test]
fn a_full_area_has_space_for_a_large_checkpoint() {
    let media = SimMedia::new(96 << 20);
    let (mut store, _) = open(&media, options(16 << 20, 5)).unwrap();
    let payload = vec![vec![5; 1_000_000]];
    let state = vec![7; 7_000_000];
    let (mut seq, mut lsn) = (0, 0);
    for _ in 0..3 {
        let first = seq;
        while store.stage(&append(seq + 1, 1, &payload)).is_ok() {
            seq += 1;
            lsn += 1;
            store.append(&assign(lsn, seq, 1, seq as u32 - 1, 1)).unwrap();
        }
        assert!(seq > first);
        lsn += 1;
        let upto = n(seq as u32 - 1);
        store.append(&entry(lsn, Body::Trim { color: Color(1), upto })).unwrap();
        store.trim(Color(1), upto);
        store.checkpoint(Lsn(lsn), &state).unwrap();
        fence_and_wait(&mut store);
    }
}

#[test]
fn a_full_area_accepts_appends_again_after_trim_and_checkpoint() {
    with_each_device(options(65536, 6), |name, reopen| {
        let (mut store, _) = reopen();
        let (mut lsn, mut seq, mut next, mut rounds) = (0, 0, 0, 0);
        let payload = vec![vec![5; 1000]];
        for _ in 0..8 {
            let used = store.usage();
            let full = loop {
                seq += 1;
                let before = store.usage();
                match store.stage(&append(seq, 1, &payload)) {
                    Ok(()) => {}
                    Err(StoreError::Full { used, limit, .. }) => {
                        assert_eq!(store.usage().segments, before.segments, "{name}: a refused append writes nothing");
                        assert!(used <= limit, "{name}");
                        assert_eq!(store.read_staged(token(seq)).unwrap(), None, "{name}");
                        break seq;
                    }
                    Err(error) => panic!("{name}: {error}"),
                }
                lsn += 1;
                store.append(&assign(lsn, seq, 1, next, 1)).unwrap();
                next += 1;
            };
            assert!(full > 0 && store.usage().records >= 50, "{name}: {:?}, before {used:?}", store.usage());
            // Reads work on a full area. Then trim all records but the last.
            assert_eq!(read_all(&*store, 1).len() as u64, store.usage().records, "{name}");
            lsn += 1;
            let upto = n(next - 2);
            store.append(&entry(lsn, Body::Trim { color: Color(1), upto })).unwrap();
            store.trim(Color(1), upto);
            assert_eq!(store.usage().records, 1, "{name}");
            assert!(store.checkpoint_wanted(), "{name}");
            store.checkpoint(Lsn(lsn), b"state").unwrap();
            assert!(!store.checkpoint_wanted(), "{name}");
            fence_and_wait(&mut *store);
            rounds += 1;
        }
        assert_eq!(rounds, 8);
        drop(store);
        let (mut store, recovered) = reopen();
        assert_eq!(recovered.checkpoint.map(|(upto, _)| upto), Some(Lsn(lsn)), "{name}");
        store.trim(Color(1), n(next - 2));
        assert_eq!(read_all(&*store, 1).len(), 1, "{name}");
        store.stage(&append(seq + 1, 1, &payload)).unwrap();
    });
}

#[test]
fn a_live_record_pins_only_its_own_segment() {
    let media = SimMedia::new(1 << 20);
    let (mut store, _) = open(&media, options(4096, 12)).unwrap();
    store.stage(&append(1, 2, &[b"stays".to_vec()])).unwrap();
    store.append(&assign(1, 1, 2, 0, 1)).unwrap();
    // An append that is never numbered pins its segment too.
    store.stage(&append(2, 3, &[b"waits".to_vec()])).unwrap();
    let mut lsn = 1;
    for i in 0..1000 {
        let seq = 10 + u64::from(i);
        store.stage(&append(seq, 1, &[vec![1; 500]])).unwrap();
        lsn += 1;
        store.append(&assign(lsn, seq, 1, i, 1)).unwrap();
        if store.checkpoint_wanted() || i % 5 == 4 {
            store.trim(Color(1), n(i));
            store.checkpoint(Lsn(lsn), b"").unwrap();
            fence(&mut store);
        }
    }
    assert!(store.usage().segments <= 4, "{:?}", store.usage());
    drop(store);
    let (store, recovered) = open(&media, options(4096, 12)).unwrap();
    assert_eq!(read_all(&store, 2), [(n(0), Record::new("stays").unwrap())]);
    assert_eq!(recovered.staged.iter().map(|staged| staged.token).collect::<Vec<_>>(), [token(2)]);
    assert!(store.read_staged(token(2)).unwrap().is_some());
}

#[test]
fn a_segment_is_not_reused_before_its_checkpoint_is_durable() {
    let media = SimMedia::new(1 << 20);
    let (mut store, _) = open(&media, options(4096, 8)).unwrap();
    media.set_fences(Fences::WhenTold);
    for i in 1..=6 {
        store.stage(&append(i, 1, &[vec![1; 900]])).unwrap();
        store.append(&assign(i, i, 1, i as u32, 1)).unwrap();
    }
    store.trim(Color(1), n(6));
    store.checkpoint(Lsn(6), b"").unwrap();
    let used = store.usage().segments;
    let fence = store.fence().unwrap();
    assert!(store.fenced().unwrap() < fence);
    assert_eq!(store.usage().segments, used, "the checkpoint is not durable yet");
    assert!(media.finish_fence());
    assert_eq!(store.fenced().unwrap(), fence);
    assert_eq!((used, store.usage().segments), (2, 1));
}

#[test]
fn a_full_medium_is_not_a_final_error() {
    let media = SimMedia::new(8192 + 4 * 4096);
    let (mut store, _) = open(&media, options(4096, 100)).unwrap();
    let mut seq = 0;
    while store.stage(&append(seq + 1, 1, &[vec![1; 700]])).is_ok() {
        seq += 1;
    }
    assert!(seq > 0 && matches!(store.stage(&append(99, 1, &[vec![1; 700]])), Err(StoreError::Full { .. })));
    for i in 1..=seq {
        store.append(&assign(i, i, 1, i as u32, 1)).unwrap();
    }
    media.set_limit(8192 + 20 * 4096);
    store.stage(&append(99, 1, &[vec![1; 700]])).unwrap();
}

#[test]
fn an_append_that_fits_no_segment_is_refused_as_full() {
    let media = SimMedia::new(1 << 20);
    let (mut store, _) = open(&media, options(4096, 8)).unwrap();
    assert!(matches!(store.stage(&append(1, 1, &[vec![1; 4096]])), Err(StoreError::Full { .. })));
    store.stage(&append(1, 1, &[vec![1; 3900]])).unwrap();
}

#[test]
fn errors_of_the_medium_are_final() {
    let broken = |break_it: fn(&SimMedia)| {
        let (media, mut store) = small_log();
        break_it(&media);
        let first = store.stage(&append(7, 1, &[vec![]])).and_then(|()| store.fence().map(|_| ()));
        assert!(matches!(first, Err(StoreError::Failed { .. })), "{first:?}");
        assert!(store.read_staged(token(7)).unwrap().is_some(), "an accepted append stays readable");
        for result in [
            store.stage(&append(8, 1, &[vec![]])),
            store.append(&entry(6, Body::OpenSession { nonce: Uuid::nil() })),
            store.checkpoint(Lsn(4), b""),
            store.fence().map(|_| ()),
            store.fenced().map(|_| ()),
        ] {
            assert!(matches!(result, Err(StoreError::Failed { .. })), "{result:?}");
        }
        assert_eq!(read_all(&store, 1).len(), 10, "reads continue");
    };
    broken(|media| media.fail_write(1));
    broken(|media| media.fail_fence(1));
}

#[test]
fn no_flipped_bit_gives_a_wrong_record() {
    let (media, store) = small_log();
    let expected = read_all(&store, 1);
    let staged = store.read_staged(token(6)).unwrap();
    drop(store);
    let bytes = media.bytes();
    let used = bytes.iter().rposition(|byte| *byte != 0).unwrap() + 100;
    let (mut refused, mut fewer, mut reported) = (0, 0, 0);
    for bit in 0..used * 8 {
        let copy = media.copy();
        copy.damage(bit as u64 / 8, &[bytes[bit / 8] ^ 1 << (bit % 8)]);
        match open(&copy, options(4096, 8)) {
            Ok((store, recovered)) => {
                let mut found = Vec::new();
                match store.read_through(Query::new(Color(1), SeqNum::MIN..SeqNum::MAX).limit(99, 99999), &mut found) {
                    Ok(()) => fewer += usize::from(found.len() < expected.len()),
                    Err(ReadError::Damaged { number, end, .. }) => {
                        reported += 1;
                        assert_eq!((number, end.to_raw()), (expected[found.len()].0, number.to_raw() + 1), "bit {bit}");
                    }
                    Err(other) => panic!("bit {bit}: {other}"),
                }
                assert!(expected.starts_with(&found), "bit {bit}");
                assert!(recovered.staged.len() <= 1 && recovered.entries.len() <= 5, "bit {bit}");
                if let Ok(Some(append)) = store.read_staged(token(6)) {
                    assert_eq!(Some(append), staged, "bit {bit}");
                }
            }
            Err(OpenError::Corrupt { offset, .. }) => {
                refused += 1;
                assert!(offset as usize <= bit / 8, "bit {bit} is reported at {offset}");
            }
            Err(OpenError::Version { .. } | OpenError::NotAStore { .. }) => assert!(bit / 8 < 8192, "bit {bit}"),
            Err(error) => panic!("bit {bit}: {error}"),
        }
        // A read detects damage that occurs while the store is open.
        if bit % 7 == 0 && bit / 8 > 8192 {
            let copy = media.copy();
            let (store, _) = open(&copy, options(4096, 8)).unwrap();
            copy.damage(bit as u64 / 8, &[bytes[bit / 8] ^ 1 << (bit % 8)]);
            let mut found = Vec::new();
            let result =
                store.read_through(Query::new(Color(1), SeqNum::MIN..SeqNum::MAX).limit(99, 99999), &mut found);
            assert!(expected.starts_with(&found), "bit {bit}");
            assert!(found.len() == expected.len() || matches!(result, Err(ReadError::Damaged { .. })), "bit {bit}");
        }
    }
    // All but the last entry was covered by the `fenced` of a later one.
    assert!(
        refused > 6000 && reported > 3000 && fewer == 0,
        "{refused} refused, {reported} reported, {fewer} with fewer records"
    );
}

#[test]
fn damage_in_the_middle_is_reported_with_its_offset() {
    let (media, mut store) = small_log();
    // Write a later entry that proves the staged append durable.
    let fence = store.fence().unwrap();
    store.wait(fence).unwrap();
    store.seal(Incarnation { position: Position(0), epoch: Epoch(1), uuid: Uuid::from_u128(9) }).unwrap();
    let fence = store.fence().unwrap();
    store.wait(fence).unwrap();
    drop(store);
    let offset_of =
        |payload: &[u8]| media.bytes().windows(payload.len()).position(|window| window == payload).unwrap() as u64;
    // Damage in the third record's payload is attributed to that record.
    let copy = media.copy();
    copy.damage(offset_of(&[3; 30]), &[99]);
    let (store, _) = open(&copy, options(4096, 8)).unwrap();
    let mut found = Vec::new();
    let error =
        store.read_through(Query::new(Color(1), SeqNum::MIN..SeqNum::MAX).limit(99, 99999), &mut found).unwrap_err();
    assert!(matches!(error, ReadError::Damaged { number, .. } if number == n(found.len() as u32)), "{error}");
    // Damage in a staged record is fatal, since it has no number by which to ask another member.
    let copy = media.copy();
    let staged = store.read_staged(token(6)).unwrap().unwrap();
    let at = offset_of(staged.records()[0].payload());
    copy.damage(at, &[99]);
    let error = open(&copy, options(4096, 8)).unwrap_err();
    assert!(matches!(&error, OpenError::Corrupt { offset, .. } if *offset < at && at - offset < 200), "{error}");
    // Damage in an entry's head is fatal, since the entry cannot be identified.
    let copy = media.copy();
    let at = offset_of(&[3; 30]) - 20;
    copy.damage(at, &[99]);
    let error = open(&copy, options(4096, 8)).unwrap_err();
    match &error {
        OpenError::Corrupt { offset, .. } => assert!(*offset < at && at - offset < 200, "{offset} for {at}"),
        other => panic!("{other}"),
    }
    assert!(error.to_string().starts_with("sim is damaged at byte "), "{error}");
}

#[test]
fn a_read_within_one_append_ends_at_its_limits_and_at_damage() {
    let media = SimMedia::new(1 << 20);
    let (mut store, _) = open(&media, options(4096, 8)).unwrap();
    let records: Vec<_> = (1..=20).map(|byte| Record::new(vec![byte; 30]).unwrap()).collect();
    store.copy(Color(1), n(0), &records).unwrap();
    fence(&mut store);
    media.damage(media.bytes().windows(30).position(|window| window == [16; 30]).unwrap() as u64, &[99]);
    for (upto, max_records, max_bytes, count) in
        [(9, 99, 999, 9), (99, 7, 999, 7), (99, 99, 179, 5), (99, 99, 180, 6), (99, 99, 999, 15)]
    {
        let mut found = Vec::new();
        let read = store.read(Query::new(Color(1), n(0)..n(upto)).limit(max_records, max_bytes), &mut found);
        assert_eq!(matches!(read, Err(ReadError::Damaged { number, .. }) if number == n(15)), count == 15);
        assert_eq!(found, (0..count).map(n).zip(records.clone()).collect::<Vec<_>>());
    }
}

#[test]
fn a_torn_tail_ends_the_log_and_later_entries_never_return() {
    let (media, mut store) = small_log();
    let expected = read_all(&store, 1);
    // Write two entries after the last fence, and lose a word of the first.
    store.stage(&append(7, 1, &[vec![7; 40]])).unwrap();
    store.stage(&append(8, 1, &[vec![8; 40]])).unwrap();
    leave_unfenced(&media, store);
    let torn = media.bytes().windows(40).position(|window| window == [7; 40]).unwrap() as u64;
    media.damage(torn, &[0; 8]);
    for round in 0..3 {
        let (mut store, recovered) = open(&media, options(4096, 8)).unwrap();
        let tokens: Vec<u64> = recovered.staged.iter().map(|staged| staged.token.seq).collect();
        let expected_tokens: Vec<u64> = [6].into_iter().chain((0..round).map(|i| 20 + i)).collect();
        assert_eq!(tokens, expected_tokens, "round {round}");
        assert_eq!(read_all(&store, 1), expected);
        // This is as long as the torn entry, so the stale one after it lies where the next entry would start.
        store.stage(&append(20 + round, 1, &[vec![9; 40]])).unwrap();
        fence(&mut store);
    }
}

/// A segment's first entry is torn, and a later torn write to the same place supplies its missing bytes.
#[test]
fn a_torn_first_entry_that_later_becomes_valid_does_not_cut_the_log() {
    let media = SimMedia::new(1 << 20);
    let (mut store, _) = open(&media, options(4096, 8)).unwrap();
    store.stage(&append(1, 1, &[vec![1; 3000]])).unwrap();
    fence(&mut store);
    store.stage(&append(2, 1, &[vec![2; 2000]])).unwrap();
    drop(store);
    // The second segment starts here. Lose the first word of its first entry, and everything after that entry.
    let at = 8192 + 4096;
    let bytes = media.bytes();
    let begun = bytes[at..at + 40].to_vec();
    assert_eq!(begun[0], 5, "a segment begins with this kind of entry");
    media.damage(at as u64, &[0; 8]);
    media.damage(at as u64 + 40, &[0; 4056]);
    let (mut store, recovered) = open(&media, options(4096, 8)).unwrap();
    assert_eq!(recovered.staged.len(), 1);
    store.stage(&append(3, 1, &[vec![3; 100]])).unwrap();
    fence(&mut store);
    drop(store);
    if media.bytes()[at + 8..at + 40] == begun[8..] {
        media.damage(at as u64, &begun[..8]);
    }
    let (_, recovered) = open(&media, options(4096, 8)).unwrap();
    let seqs: Vec<u64> = recovered.staged.iter().map(|staged| staged.token.seq).collect();
    assert_eq!(seqs, [1, 3], "the durable appends survive");
}

#[test]
fn reopening_does_not_use_up_segments() {
    let media = SimMedia::new(1 << 20);
    for round in 0..100 {
        let (mut store, recovered) = open(&media, options(4096, 8)).unwrap();
        assert_eq!(recovered.staged.len(), round);
        store.stage(&append(round as u64 + 1, 1, &[vec![]])).unwrap();
        assert!(store.usage().segments < 8);
        leave_unfenced(&media, store);
    }
}

#[test]
fn generations_continue_beyond_the_range_that_an_opening_reserves() {
    for fences in [Fences::AtOnce, Fences::WhenTold] {
        let media = SimMedia::new(1 << 20);
        let (mut store, _) = open(&media, options(4096, 8)).unwrap();
        media.set_fences(fences);
        let mut in_flight = None;
        for i in 1..=1500 {
            store.stage(&append(i, 1, &[vec![1; 2500]])).unwrap();
            store.append(&assign(i, i, 1, i as u32, 1)).unwrap();
            if i % 2 == 0 {
                store.trim(Color(1), n(i as u32));
                store.checkpoint(Lsn(i), b"").unwrap();
                // A wait inside the store may already have completed the last fence.
                media.finish_fence();
                store.fenced().unwrap();
                in_flight = Some(store.fence().unwrap());
            }
        }
        store.wait(in_flight.unwrap()).unwrap();
        drop(store);
        let (store, recovered) = open(&media.crash(1), options(4096, 8)).unwrap();
        assert_eq!(recovered.checkpoint.unwrap().0, Lsn(1500));
        assert_eq!(store.usage().staged_tokens, 0);
    }
}

/// Even if the caller never fences, the store makes a higher generation limit durable before it passes the old one.
#[test]
fn no_generation_is_used_before_its_limit_is_durable() {
    let media = SimMedia::new(4 << 20);
    let (mut store, _) = open(&media, options(4096, 400)).unwrap();
    for i in 1..=350 {
        store.stage(&append(i, 1, &[vec![1; 3000]])).unwrap();
    }
    for seed in 0..20 {
        let (_, recovered) = open(&media.crash(seed), options(4096, 400)).unwrap();
        assert!(recovered.staged.len() >= 200, "{}", recovered.staged.len());
    }
}

#[test]
fn a_long_checkpoint_is_recovered_only_when_complete() {
    let state: Vec<u8> = (0..8000_u32).map(|i| (i % 251) as u8).collect();
    let (media, mut store) = small_log();
    media.set_fences(Fences::WhenTold);
    store.checkpoint(Lsn(5), &state).unwrap();
    store.fence().unwrap();
    let (mut old, mut new) = (0, 0);
    for seed in 0..60 {
        let (_, recovered) = open(&media.crash(seed), options(4096, 8)).unwrap();
        match recovered.checkpoint.unwrap() {
            (Lsn(3), state) if &*state == b"the state" => {
                old += 1;
                assert_eq!(recovered.entries.iter().map(|entry| entry.lsn.0).collect::<Vec<_>>(), [4, 5]);
            }
            (Lsn(5), found) if *found == *state => {
                new += 1;
                assert!(recovered.entries.is_empty());
            }
            other => panic!("{other:?}"),
        }
    }
    assert!(old > 0 && new > 0, "{old} {new}");
    media.finish_fence();
    assert_eq!(open(&media.crash(0), options(4096, 8)).unwrap().1.checkpoint.unwrap().0, Lsn(5));
}

#[test]
fn entries_above_the_checkpoint_keep_their_segments() {
    let media = SimMedia::new(1 << 20);
    let (mut store, _) = open(&media, options(4096, 12)).unwrap();
    for lsn in 1..=400 {
        store.append(&entry(lsn, Body::OpenSession { nonce: Uuid::from_u128(lsn.into()) })).unwrap();
    }
    for (upto, segments) in [(100, 5), (250, 3), (400, 1)] {
        // The recovered state must pin them too.
        fence(&mut store);
        drop(store);
        store = open(&media, options(4096, 12)).unwrap().0;
        store.checkpoint(Lsn(upto), b"").unwrap();
        fence(&mut store);
        let (_, recovered) = open(&media.copy(), options(4096, 12)).unwrap();
        let lsns: Vec<u64> = recovered.entries.iter().map(|entry| entry.lsn.0).collect();
        assert_eq!(lsns, (upto + 1..=400).collect::<Vec<_>>());
        assert!(store.usage().segments <= segments, "{upto}: {:?}", store.usage());
    }
}

#[test]
fn dropped_tokens_are_not_recovered_after_the_next_checkpoint() {
    let (media, mut store) = small_log();
    store.drop_staged(&[token(6), token(99)]);
    assert_eq!((store.usage().staged_tokens, store.read_staged(token(6)).unwrap()), (0, None));
    store.append(&entry(6, Body::CloseSession(session()))).unwrap();
    fence(&mut store);
    assert_eq!(open(&media.copy(), options(4096, 8)).unwrap().1.staged.len(), 1, "its replica drops it again");
    store.checkpoint(Lsn(6), b"").unwrap();
    fence(&mut store);
    assert_eq!(open(&media.copy(), options(4096, 8)).unwrap().1.staged.len(), 0);
}

#[test]
fn the_folder_of_an_open_store_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("replica");
    let options = options(65536, 8);
    let open = || Closed::<AnyDevice>::open_folder(&path, Some(DeviceKind::File), OWNER, STORE, options);
    let (store, _) = open().unwrap().open_alone(Uuid::from_u128(1)).unwrap();
    let error = open().unwrap_err();
    assert!(matches!(error, OpenError::InUse { .. }), "{error}");
    assert!(error.to_string().starts_with(&format!("{} is in use", path.display())), "{error}");
    drop(store);
    open().unwrap();
}

#[test]
fn a_folder_that_cannot_be_written_is_named() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("a file");
    std::fs::write(&path, "x").unwrap();
    let error = Closed::<AnyDevice>::open_folder(&path, None, OWNER, STORE, options(65536, 8)).unwrap_err();
    assert!(error.to_string().contains(&path.display().to_string()), "{error}");
    // No user can create folders there, not even root.
    let path = std::path::Path::new("/proc/flexlog");
    let error = Closed::<AnyDevice>::open_folder(path, None, OWNER, STORE, options(65536, 8)).unwrap_err();
    assert!(error.to_string().contains("/proc/flexlog"), "{error}");
}

/// A move to a full SSD is retried after a delay. If nothing needs to move by then, the wake-ups stop.
#[test]
fn a_full_ssd_is_retried_only_while_records_need_to_move() {
    let (media, folder) = (SimMedia::new(1 << 20), SimFolder::new());
    let options = Options { high_mark: 30, ..options(4096, 10) };
    let (mut store, _) = open_tiered(&media, &folder, options).unwrap();
    folder.set_limit(folder.used());
    for i in 1..=20_u32 {
        store.stage(&append(i.into(), 1, &[vec![1; 900]])).unwrap();
        store.append(&assign(i.into(), i.into(), 1, i - 1, 1)).unwrap();
        fence(&mut store);
    }
    let mut now = Time(0);
    let committed = Lsn(20);
    let work = |store: &mut ReplicaStore<SimDevice>, now| match store.background(now, committed).unwrap() {
        Some(work) => {
            work();
            true
        }
        None => false,
    };
    while work(&mut store, now) {
        assert_eq!(store.usage().ssd_records, 0, "the SSD is full");
    }
    let again = store.background_at().unwrap();
    assert!(again > now, "the retry is delayed");
    // Meanwhile the records are trimmed and their segments freed.
    store.append(&entry(21, Body::Trim { color: Color(1), upto: n(19) })).unwrap();
    store.trim(Color(1), n(19));
    store.checkpoint(Lsn(21), b"").unwrap();
    fence(&mut store);
    now = again;
    while work(&mut store, now) {}
    assert_eq!(store.background_at(), None);
}

/// A file that cannot be read back is discarded. Its records stay in the area, and the move is retried after a delay.
#[test]
fn a_move_that_cannot_read_back_its_file_is_abandoned_and_retried() {
    // The move makes two reads: the footer, and the table of runs.
    for nth in 1..=2 {
        let (media, folder) = (SimMedia::new(1 << 20), SimFolder::new());
        let options = Options { high_mark: 30, ..options(4096, 12) };
        let (mut store, _) = open_tiered(&media, &folder, options).unwrap();
        for i in 1..=20_u32 {
            store.stage(&append(i.into(), 1, &[vec![i as u8; 900]])).unwrap();
            store.append(&assign(i.into(), i.into(), 1, i - 1, 1)).unwrap();
            fence(&mut store);
        }
        let before = read_all(&store, 1);
        let used = store.usage().segments;
        let mut now = Time(0);
        let committed = Lsn(20);
        folder.fail_read(nth);
        store.background(now, committed).unwrap().unwrap()();
        assert!(store.background(now, committed).unwrap().is_none(), "the retry is delayed");
        assert_eq!((store.usage().ssd_files, store.usage().segments), (0, used));
        assert!(folder.contents("0000000001.ssd").is_none(), "the abandoned file is removed");
        assert_eq!(read_all(&store, 1), before);
        // The store still accepts writes.
        store.stage(&append(21, 1, &[vec![21; 10]])).unwrap();
        fence(&mut store);
        let again = store.background_at().unwrap();
        assert!(again > now, "the retry is scheduled");
        now = again;
        while let Some(work) = store.background(now, committed).unwrap() {
            work();
        }
        assert!(store.usage().ssd_records > 0);
        assert_eq!(read_all(&store, 1), before);
        let (store, recovered) = open_tiered(&media.crash(nth), &folder.crash(nth), options).unwrap();
        assert_eq!((read_all(&store, 1), recovered.staged.len()), (before, 1));
    }
}
