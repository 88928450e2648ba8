//! Counts what requests cost at one and ten times the size.

use super::*;

const SEGMENT: u64 = 16 << 10;
const SIZES: [u32; 2] = [20, 200];
const PER_MOVE: u32 = 100;

/// A log whose files are too large to be merged. Color 1 is large, with a rare tag in each file, and color 2 is small.
fn large_files(moves: u32) -> Harness {
    let mut log = Harness::new(1, SEGMENT);
    for nth in 0..moves {
        let mut records = Records::from([(key(2, nth), log.noise(80, Vec::new()))]);
        for at in 0..PER_MOVE {
            let tag = if at == 50 { tag(format!("rare-{nth}")) } else { tag(at) };
            records.insert(key(1, nth * PER_MOVE + at), log.noise(400, vec![tag]));
        }
        log.add(records);
        log.settle();
    }
    assert_eq!(log.tier.usage().files, u64::from(moves));
    log
}

/// Each move has one record for each of the colors.
fn small_colors(moves: u32, colors: u64) -> Harness {
    let mut log = Harness::new(1, SEGMENT);
    for nth in 0..moves {
        let records = (0..colors).map(|color| (key(color, nth), log.noise(160, Vec::new()))).collect();
        log.add(records);
        log.settle();
    }
    log
}

fn assert_little_is_dead(log: &Harness) {
    let live = log.records.iter().filter(|(key, record)| log.is_live(**key, record));
    let live: u64 = live.map(|(_, record)| record.stored_len() as u64).sum();
    assert!(log.tier.usage().bytes <= 2 * live, "{:?} for {live} live bytes", log.tier.usage());
}

#[test]
fn reads_trims_and_descriptors_do_not_grow() {
    for (moves, is_compressed) in SIZES.into_iter().flat_map(|moves| [(moves, false), (moves, true)]) {
        let mut log = large_files(moves);
        if !is_compressed {
            log.downgrade();
        }
        let start = log.cost(Harness::reopen);
        assert!(start < 500 * u64::from(moves) + 10_000, "a start reads {start} bytes of {moves} files");

        let (color, number) = key(1, 777);
        let all = Query::new(color, SeqNum::MIN..SeqNum::MAX);
        let one = log.cost(|log| assert_eq!(log.read(Query { from: number, ..all }.limit(1, 1)).unwrap()[0].0, number));
        assert!(one < 17_000, "one record costs {one} bytes");

        let scan = log.cost(|log| {
            let mut query = all.limit(usize::MAX, 5000);
            while query.from < query.upto {
                query.from = log.tier.read(query, &mut Vec::new()).unwrap();
            }
        });
        assert!(scan < u64::from(moves * PER_MOVE) * if is_compressed { 420 } else { 450 }, "a scan costs {scan}");
        assert!(log.counts.open.load(Ordering::Relaxed) <= 16);

        log.settle();
        log.trim(key(1, 20));
        let trim = log.cost(Harness::settle);
        assert!(trim < 1000, "a trim costs {trim} bytes");
    }
}

#[test]
fn a_rare_tag_costs_a_few_pages() {
    for moves in SIZES {
        let mut log = large_files(moves);
        log.reopen();
        let rare = tag(format!("rare-{}", moves / 2));
        let query = Query::new(Color(1), SeqNum::MIN..SeqNum::MAX).with_tag(Some(&rare));
        let cost = log.cost(|log| assert_eq!(log.read(query).unwrap().len(), 1));
        assert!(cost < 20_000, "{cost} bytes with {moves} files");
    }
}

#[test]
fn a_small_lasting_color_does_not_pin_files() {
    for moves in SIZES {
        let mut log = large_files(moves);
        for nth in 1..moves {
            log.trim(key(1, nth * PER_MOVE));
            log.settle();
        }
        assert!(log.tier.usage().files <= 12, "{:?}", log.tier.usage());
        assert_little_is_dead(&log);
        log.check(&[tag(7)]).unwrap();
    }
}

#[test]
fn small_colors_get_long_runs_for_a_few_more_writes() {
    const COLORS: u64 = 250;
    for moves in SIZES {
        let log = small_colors(moves, COLORS);
        let bytes = u64::from(moves) * COLORS * 160;
        let runs: u64 = log.tier.catalog().files.values().map(|entry| entry.runs).sum();
        assert!(runs <= bytes / (SEGMENT / 16) + 2 * COLORS, "{runs} runs after {moves} moves");
        let written = log.counts.written.load(Ordering::Relaxed);
        assert!(written < 4 * bytes, "{written} bytes written for {bytes}");
    }
}

#[test]
fn trims_of_small_colors_free_their_space() {
    for moves in SIZES {
        let mut log = small_colors(moves, 100);
        for color in (0..100).filter(|color| color % 10 != 0) {
            log.trim(key(color, moves));
        }
        log.settle();
        assert_little_is_dead(&log);
        for color in 0..100 {
            log.trim(key(color, moves / 4 * 3));
        }
        log.settle();
        assert_little_is_dead(&log);
        log.check(&[]).unwrap();
    }
}

#[test]
fn trims_of_tags_free_their_space() {
    let mut log = large_files(SIZES[0]);
    for at in (0..PER_MOVE).filter(|at| at % 5 != 0) {
        log.remove(Removal::Tag { color: Color(1), tag: tag(at), upto: key(1, u32::MAX).1 });
    }
    log.settle();
    assert_little_is_dead(&log);
    log.check(&[tag(5)]).unwrap();
}

#[test]
fn removed_records_free_their_space_also_during_a_rewrite() {
    for moves in [5, 50] {
        let mut log = large_files(moves);
        for (from, upto) in [(0, 5), (5, 9)] {
            let tens = (0..moves * PER_MOVE).step_by(10);
            let numbers = tens.map(|at| key(1, at + from).1..key(1, at + upto).1).collect();
            log.remove(Removal::Numbers { color: Color(1), numbers });
            log.step();
        }
        log.settle();
        assert_little_is_dead(&log);
        assert!(log.tier.usage().files < u64::from(moves), "the small files are merged");
        log.check(&[tag(9)]).unwrap();
    }
}

#[test]
fn a_damaged_or_missing_tag_file_is_built_again() {
    let mut log = large_files(SIZES[0]);
    let tag_files = |log: &Harness| -> Vec<String> {
        log.folder.list().unwrap().into_iter().filter(|name| name.ends_with(".tags")).collect()
    };
    let tags: Vec<Tag> = (0..PER_MOVE).step_by(3).map(tag).collect();
    for is_cut in [false, true] {
        let name = tag_files(&log).remove(0);
        assert!(if is_cut {
            log.folder.truncate(&name, 64 + 1024)
        } else {
            log.folder.damage(&name, 1200, &[7; 1024])
        });
        log.reopen();
        log.check(&tags).unwrap();
        log.settle();
        assert!(!tag_files(&log).is_empty() && !tag_files(&log).contains(&name));
    }
}

#[test]
fn a_tag_file_that_omits_a_file_is_caught() {
    flexlog_planted::plant(Some(crate::planted::Bug::TagFileOmitsInput));
    assert!(large_files(SIZES[0]).check(&[tag(1)]).is_err());
}
