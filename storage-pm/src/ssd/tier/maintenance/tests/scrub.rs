//! The scrub of files: its cost, its saved place, and what it finds.

use std::ops::Range;

use super::*;
use crate::ssd::format::{FOOTER, Footer, file_name};
use crate::ssd::{Scrubber, locate};

const SEGMENT: u64 = 4096;
const STEP: u64 = 2048;

/// Adds a file in which many colors share each block.
fn add_file(log: &mut Harness) {
    let nth = log.moves;
    let records = (0..60).map(|color| (key(color, nth), log.noise(320, vec![tag(nth)]))).collect();
    log.add(records);
}

fn with_files(count: u32, is_compressed: bool) -> Harness {
    let mut log = Harness::new(1, SEGMENT);
    for _ in 0..count {
        add_file(&mut log);
    }
    if !is_compressed {
        log.downgrade();
    }
    log
}

/// Runs a pass, and the maintenance that it asks for. Returns the suspects.
fn pass(log: &mut Harness) -> Vec<(Color, Range<SeqNum>)> {
    let scrubber = Scrubber::new(log.tier.clone());
    let steps = std::iter::repeat_with(|| scrubber.step(STEP)).take_while(|step| !step.is_done);
    let suspects = steps.flat_map(|step| step.suspects).collect();
    if scrubber.take_maintenance_request() {
        log.settle();
    }
    suspects
}

fn flip(log: &Harness, name: &str, at: usize) {
    assert!(log.folder.damage(name, at, &[!log.folder.contents(name).unwrap()[at]]));
}

fn footer(log: &Harness, id: u32) -> Footer {
    let bytes = log.folder.contents(&file_name(id.into())).unwrap();
    Footer::decode(bytes.last_chunk().unwrap(), bytes.len() as u64).unwrap()
}

#[test]
fn a_pass_reads_each_block_once() {
    for (files, is_compressed) in [(4, false), (40, false), (4, true), (40, true)] {
        let mut log = with_files(files, is_compressed);
        let bytes = log.tier.usage().bytes;
        let read = log.cost(|log| assert_eq!(pass(log), []));
        // Only the table of runs is read twice.
        assert_eq!(read, bytes + (1..=files).map(|id| footer(&log, id).colors.len).sum::<u64>());
    }
}

#[test]
fn a_pass_ends_in_spite_of_restarts_and_new_files() {
    for files in [4, 40] {
        let mut log = with_files(files, true);
        let last = locate(&log.folder, Color(59), key(59, files - 1).1).remove(0);
        flip(&log, &last.file, last.body.end - 1);
        let mut suspects = Vec::new();
        let has_ended = (0..2 * files).any(|_| {
            let scrubber = Scrubber::new(log.tier.clone());
            let has_ended = (0..10).any(|_| {
                let step = scrubber.step(STEP);
                suspects.extend(step.suspects);
                step.is_done
            });
            add_file(&mut log);
            add_file(&mut log);
            log.reopen();
            has_ended
        });
        suspects.dedup();
        assert!(has_ended && log.folder.contents("scrub").is_none());
        assert_eq!(suspects, [(Color(59), key(59, files - 1).1..key(59, files).1)]);
    }
}

#[test]
fn damage_outside_the_blocks_and_their_index_is_removed_by_a_rewrite() {
    for is_compressed in [false, true] {
        let log = with_files(1, is_compressed);
        let Footer { colors, tags, sources, .. } = footer(&log, 1);
        for at in [20, colors.offset, tags.end() - 1, sources.offset, log.tier.usage().bytes - FOOTER as u64] {
            let mut log = with_files(1, is_compressed);
            flip(&log, &file_name(1), at as usize);
            assert_eq!(pass(&mut log), []);
            log.reopen();
            assert_eq!(log.tier.verify(&|_| None), [], "byte {at}");
            log.check(&[tag(0)]).unwrap();
        }
    }
}

#[test]
fn a_damaged_block_index_makes_all_its_records_suspect() {
    for is_compressed in [false, true] {
        let mut log = with_files(2, is_compressed);
        flip(&log, &file_name(1), footer(&log, 1).blocks.offset as usize);
        assert_eq!(pass(&mut log), Vec::from_iter((0..60).map(|color| (Color(color), key(0, 0).1..key(0, 1).1))));
    }
}

#[test]
fn a_block_that_was_repaired_before_a_restart_is_dropped() {
    let mut log = Harness::new(1, SEGMENT);
    log.add((0..30).map(|nth| (key(1, nth), Record::new("a line that repeats").unwrap())).collect());
    let block = locate(&log.folder, Color(1), key(1, 7).1).remove(0);
    flip(&log, &block.file, block.body.start);
    assert_eq!(pass(&mut log), [(Color(1), key(1, 0).1..key(1, 30).1)]);
    log.add(log.records.clone());
    log.reopen();
    pass(&mut log);
    assert_eq!(log.tier.verify(&|_| None), []);
    log.check(&[]).unwrap();
}

#[test]
fn a_file_with_an_unreadable_block_is_replaced_after_the_repair() {
    let mut log = Harness::new(1, SEGMENT);
    let records = (0..60).map(|nth| (key(1, nth), log.noise(320, Vec::new()))).collect();
    log.add(records);
    let block = locate(&log.folder, Color(1), key(1, 30).1).remove(0);
    log.folder.poison(&block.file, block.body.start);
    assert!(!pass(&mut log).is_empty());
    log.add(log.records.clone());
    log.reopen();
    // The image of a crash has no bad blocks.
    log.folder.poison(&block.file, block.body.start);
    pass(&mut log);
    assert!(!log.folder.list().unwrap().contains(&block.file));
    log.check(&[]).unwrap();
}

#[test]
fn a_damaged_tag_file_is_built_again() {
    let mut log = with_files(8, true);
    log.settle();
    let tag_file = |log: &Harness| log.folder.list().unwrap().into_iter().find(|name| name.ends_with(".tags")).unwrap();
    let damaged = tag_file(&log);
    flip(&log, &damaged, 1000);
    assert_eq!(pass(&mut log), []);
    assert_ne!(tag_file(&log), damaged);
}
