//! Rewrites beside moves, trims, crashes, damage and a filling disk.

use flexlog_planted::plant;

use super::*;
use crate::planted::Bug;
use crate::ssd::format::{Format, HEADER, file_name};

const SEGMENT: u64 = 4096;

/// Records for a move. Some wait in `late` for the next one, and some were moved before.
fn next_move(log: &mut Harness, next: &mut [u32], late: &mut Records) -> Records {
    let mut records = std::mem::take(late);
    let colors = 1 + log.below(next.len() as u64);
    for _ in 0..log.below(120) {
        let color = log.below(colors);
        next[color as usize] += 1 + u32::from(log.below(10) == 0);
        let tags = (0..log.below(color % 3 + 1)).map(|_| tag(log.below(3))).collect();
        let len = log.below(300);
        let record = match color % 2 {
            0 => log.noise(len, tags),
            _ => Record::with_tags(vec![len as u8; len as usize], tags).unwrap(),
        };
        let into = if log.below(100) == 0 { &mut *late } else { &mut records };
        into.insert(key(color, next[color as usize]), record);
    }
    let again = log.below(4 * log.records.len() as u64 + 1) as usize;
    records.extend(log.records.iter().skip(again).take(3).map(|(key, record)| (*key, record.clone())));
    records
}

/// Checks that the summable runs share no record above the trim points.
fn check_sums(log: &Harness) -> Result<(), String> {
    let mut counted = BTreeSet::new();
    for entry in log.tier.catalog().files.values() {
        let index = entry.file.index().unwrap();
        for run in index.runs.iter().filter(|run| !run.has_duplicates) {
            let (color, first) = run.first;
            let from = log.trims.get(&color).map_or(first, |point| first.max(point.above()));
            let mut found = Vec::new();
            entry.file.read(&index, Query::new(color, from..run.last.1.above()), &mut found).unwrap();
            if let Some((number, _)) = found.iter().find(|(number, _)| !counted.insert((color, *number))) {
                return Err(format!("{color}/{number} is counted twice"));
            }
        }
    }
    Ok(())
}

fn walk(seed: u64) -> Result<(), String> {
    let mut log = Harness::new(seed, SEGMENT);
    let mut next = [0; 8];
    let mut late = Records::new();
    if seed % 2 == 1 {
        for _ in 0..10 {
            let records = next_move(&mut log, &mut next, &mut late);
            log.add(records);
        }
        log.downgrade();
    }
    for round in 1..=120 {
        let color = log.below(next.len() as u64);
        let (color, number) = key(color, log.below(u64::from(next[color as usize]) + 1) as u32);
        match log.below(40) {
            0..10 => {
                let records = next_move(&mut log, &mut next, &mut late);
                log.add(records);
            }
            10..13 => log.trim((color, number)),
            13..16 => log.remove(Removal::Tag { color, tag: tag(round % 3), upto: number }),
            16 => log.remove(Removal::Void { color, first: number, count: 1 }),
            17 => log.reopen(),
            _ => drop(log.step()),
        }
        if round == 120 {
            log.settle();
        }
        if round % 40 == 0 {
            log.check(&[tag(0), tag(1)]).and_then(|()| check_sums(&log))?;
            assert_eq!(log.tier.verify(&|color| log.trims.get(&color).copied()), [], "seed {seed}");
        }
    }
    assert!(log.tier.catalog().files.values().all(|entry| entry.file.format() == Format::Compressed), "seed {seed}");
    let names = log.folder.list().unwrap();
    assert_eq!(names.iter().filter(|name| name.contains(".ssd")).count(), log.tier.files().len(), "seed {seed}");
    Ok(())
}

#[test]
fn rewrites_keep_exactly_the_live_records() {
    let seeds = if std::env::var_os("FLEXLOG_EXHAUSTIVE").is_some() { 600 } else { 20 };
    for seed in 0..seeds {
        assert_eq!(walk(seed), Ok(()), "seed {seed}");
    }
    plant(Some(Bug::RewriteDropsFirstLiveRecord));
    assert!((0..20).any(|seed| walk(seed).is_err()));
}

/// Four files that are due to be merged, in several steps. File `n` has color `n`.
fn due_for_a_merge() -> Harness {
    let mut log = Harness::new(1, SEGMENT);
    for color in 1..=4 {
        // They compress, but not so well that one step copies all.
        let mut record =
            |at: u32| Record::with_tags(log.noise(56, Vec::new()).payload().repeat(2), vec![tag(at % 2)]).unwrap();
        let records = (0..60).map(|at| (key(color, at), record(at))).collect();
        log.add(records);
    }
    log
}

/// Asserts that `holds` does, but not with the bug.
fn assert_holds_without(bug: Bug, holds: impl Fn() -> bool) {
    assert!(holds());
    plant(Some(bug));
    assert!(!holds(), "{bug:?} is not caught");
    plant(None::<Bug>);
}

#[test]
fn damage_stays_until_it_is_repaired_and_is_then_rewritten() {
    for is_in_head in [true, false] {
        assert_holds_without(Bug::RewriteHidesDamage, || {
            let mut log = due_for_a_merge();
            let row = log.tier.file(1).unwrap().index().unwrap().blocks[0];
            log.folder.damage(&file_name(1), if is_in_head { HEADER + 12 } else { row.end() as usize - 3 }, b"???");
            log.settle();
            let read = log.read(Query::new(Color(1), SeqNum::MIN..SeqNum::MAX));
            let Err(SsdError::Damaged { color, number, end, .. }) = read else { return false };
            assert_eq!((color, number)..(color, end), row.keys());
            log.add(log.records.range(row.keys()).map(|(key, record)| (*key, record.clone())).collect());
            log.check(&[tag(0), tag(1)]).unwrap();
            log.settle();
            log.check(&[tag(0), tag(1)]).is_ok() && log.tier.verify(&|_| None).is_empty()
        });
    }
}

#[test]
fn a_color_that_is_forgotten_during_a_rewrite_does_not_return() {
    assert_holds_without(Bug::RewriteOutlivesInput, || {
        let mut log = due_for_a_merge();
        log.step();
        log.tier.trim(&|color| (color == Color(1)).then_some(SeqNum::MAX)).unwrap();
        assert_eq!(log.tier.highest(Color(1)), None);
        log.settle();
        log.tier.highest(Color(1)).is_none()
    });
}

#[test]
fn a_rewrite_leaves_the_reserve_to_appends() {
    assert_holds_without(Bug::RewriteTakesReserve, || {
        let mut log = due_for_a_merge();
        let before = log.folder.list().unwrap();
        log.step();
        assert_ne!(log.folder.list().unwrap(), before);
        // The disk fills while it runs.
        log.folder.set_limit(log.folder.used() + 4 * SEGMENT);
        let keeps_trying = (0..30).all(|_| log.step() == NextStep::AfterPause);
        let has_given_way = keeps_trying && log.folder.list().unwrap() == before;
        log.folder.set_limit(u64::MAX);
        log.settle();
        has_given_way && log.tier.files().len() == 1
    });
}

#[test]
fn a_disk_too_full_for_a_move_is_freed_of_colors_that_share_their_blocks() {
    let mut log = Harness::new(1, SEGMENT);
    for at in 0..10 {
        let records = (0..200).map(|color| (key(color, at), log.noise(160, Vec::new()))).collect();
        log.add(records);
    }
    let before = log.tier.usage().bytes;
    log.folder.set_limit(log.folder.used() + 6 * SEGMENT);
    for color in (0..200).filter(|color| color % 4 != 0) {
        log.trim(key(color, 9));
    }
    log.step();
    assert_eq!((0..20).take_while(|_| log.tier.free_space_for_move()).count(), 10);
    assert!(log.tier.usage().bytes < before / 3);
    log.check(&[]).unwrap();
}

/// Ten files on a disk with `free` bytes left, in which `dead` of any 50 records are then removed in one of three ways.
/// Returns the bytes of the files too.
fn full_of_removed_records(way: u32, dead: u32, free: u64) -> (Harness, u64) {
    let mut log = Harness::new(1, SEGMENT);
    log.tier.keep_spare_for_move(SEGMENT);
    for first in (0..1000).step_by(100) {
        let records = (first..first + 100).map(|at| (key(1, at), log.noise(120, vec![tag(at % 50 < dead)]))).collect();
        log.add(records);
    }
    log.settle();
    log.folder.set_limit(log.folder.used() + free);
    for at in (0..1000).step_by(50) {
        let (color, first) = key(1, at);
        let (_, end) = key(1, at + dead);
        log.remove(match way {
            0 => Removal::Void { color, first, count: dead },
            1 => Removal::Tag { color, tag: tag(true), upto: end },
            _ => Removal::Numbers { color, numbers: std::iter::once(first..end).collect() },
        });
    }
    let bytes = log.tier.usage().bytes;
    (log, bytes)
}

#[test]
fn files_without_live_records_are_deleted_without_free_space() {
    for way in 0..3 {
        let (mut log, _) = full_of_removed_records(way, 50, 0);
        let written = log.counts.written.load(Ordering::Relaxed);
        log.settle();
        assert_eq!((log.tier.usage().files, log.counts.written.load(Ordering::Relaxed)), (0, written), "way {way}");
    }
}

#[test]
fn a_full_disk_needs_space_only_for_the_live_records_of_one_file() {
    for way in 0..3 {
        for (dead, free, percent_left) in [(49, 0, 15), (40, 2 * SEGMENT, 35), (12, 3 * SEGMENT, 85)] {
            let (mut log, before) = full_of_removed_records(way, dead, free);
            for _ in 0..40 {
                log.step();
                log.tier.free_space_for_move();
            }
            let after = log.tier.usage().bytes;
            assert!(100 * after < percent_left * before, "way {way}, {dead} dead: {after} of {before}");
            log.check(&[tag(false)]).unwrap();
        }
    }
}

#[test]
fn a_lack_of_descriptors_is_not_damage_and_leaks_no_file() {
    let mut log = Harness::new(1, SEGMENT);
    for at in 0..40 {
        let record = log.noise(10_000, Vec::new());
        log.add(Records::from([(key(1, at), record)]));
    }
    log.counts.has_no_descriptor.store(true, Ordering::Relaxed);
    assert!(matches!(log.read(Query::new(Color(1), SeqNum::MIN..SeqNum::MAX)), Err(SsdError::Unavailable { .. })));
    log.trim(key(1, 38));
    assert_eq!(log.step(), NextStep::AfterPause);
    log.counts.has_no_descriptor.store(false, Ordering::Relaxed);
    log.settle();
    assert_eq!(log.folder.list().unwrap(), [&file_name(40), "manifest", "spare"]);
}

#[test]
fn readers_continue_while_files_are_replaced() {
    let mut log = due_for_a_merge();
    let tier = log.tier.clone();
    let writer = std::thread::spawn(move || {
        for at in 0..200 {
            let record = log.noise(200, Vec::new());
            log.add(Records::from([(key(5, at), record)]));
            log.settle();
        }
    });
    while !writer.is_finished() {
        let least = tier.highest(Color(5)).map_or(0, |highest| highest.counter() as usize + 1);
        let mut found = Vec::new();
        tier.read(Query::new(Color(5), SeqNum::MIN..SeqNum::MAX), &mut found).unwrap();
        assert!(found.len() >= least && found.iter().zip(0..).all(|((number, _), at)| number.counter() == at));
    }
    writer.join().unwrap();
}
