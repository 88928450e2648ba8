//! The cluster under the scheduler: many short seeds, one device that loses lines, and the proof that a run is its
//! seed.

use flexlog_sim::{Config, Counts, Report, run};

/// So many seeds from `first` on under `FLEXLOG_EXHAUSTIVE=1`, else a tenth of them.
fn seeds(first: u64, all: u64) -> std::ops::Range<u64> {
    first..first + if is_exhaustive() { all } else { all / 10 }
}

/// Whether something happened often enough for the runs to show anything: `least` times in all seeds. Few seeds vary
/// more.
fn often(count: u64, least: u64) -> bool {
    count >= if is_exhaustive() { least } else { least / 30 }
}

pub(crate) fn is_exhaustive() -> bool {
    std::env::var_os("FLEXLOG_EXHAUSTIVE").is_some()
}

/// Runs a seed; on a violation it runs again, to say what led there.
pub(crate) fn survives(seed: u64, config: Config) -> Report {
    let report = run(seed, config);
    if let Some(violation) = &report.violation {
        let again = run(seed, Config { record: true, ..config });
        let last = again.last_events.len().saturating_sub(40);
        panic!(
            "seed {seed}, event {}: {violation}\n{}\nmore: cargo run --profile checked -p flexlog-sim -- --from {seed} --seeds 1{}",
            report.events,
            again.last_events[last..].join("\n"),
            if config.nodes { " --nodes" } else { "" }
        );
    }
    report
}

/// The log as a whole on the simulated device that loses unfenced lines at random: what was acknowledged or read is
/// there after every crash, on every member, with the same number and the same bytes.
#[test]
fn whole_log_survives_lost_lines() {
    let (mut acknowledged, mut counts) = (0, Counts::default());
    for seed in seeds(1, 700) {
        let report = survives(seed, Config { tree: false, ..Config::default() });
        acknowledged += report.acknowledged;
        counts += report.counts;
    }
    // Runs in which nothing happens would survive too.
    let Counts { crashes, refused_images, partitions, lost_streams, views, added, copies, truncations, .. } = counts;
    let Counts { rotten, mended, refusals, .. } = counts;
    assert!(often(refusals, 1000) && often(counts.outcomes, 2000) && often(counts.joined_under_load, 30), "{counts:?}");
    assert!(
        often(acknowledged, 3000) && often(crashes, 2000) && often(refused_images, 50),
        "{acknowledged} {counts:?}"
    );
    assert!(
        often(partitions, 1000) && often(lost_streams, 1500) && often(views, 500) && often(added, 300),
        "{counts:?}"
    );
    assert!(often(counts.clones, 200) && often(counts.resent, 200) && often(counts.frozen, 60), "{counts:?}");
    assert!(often(copies, 1000) && often(truncations, 8), "{counts:?}");
    assert!(often(rotten, 300) && often(mended, 300), "{counts:?}");
}

/// The same with several positions and shards, colors of each and of all of them, and numbers from above.
#[test]
fn nothing_is_lost_below_a_tree() {
    let (mut acknowledged, mut counts) = (0, Counts::default());
    for seed in seeds(5001, 700) {
        let report = survives(seed, Config::default());
        acknowledged += report.acknowledged;
        counts += report.counts;
    }
    let Counts { crashes, partitions, lost_streams, views, added, copies, .. } = counts;
    assert!(
        often(acknowledged, 3000) && often(crashes, 4000) && often(views, 400) && often(added, 300),
        "{acknowledged} {counts:?}"
    );
    assert!(
        often(partitions, 1000) && often(lost_streams, 2000) && often(copies, 300) && often(counts.lost_in_turns, 70),
        "{counts:?}"
    );
    assert!(often(counts.rotten, 300) && often(counts.mended, 300) && often(counts.takeovers, 300), "{counts:?}");
}

/// Colors move and cuts are taken amid the faults, not only once those are over.
#[test]
fn moves_and_cuts_keep_everything() {
    let mut counts = Counts::default();
    seeds(7001, 400).for_each(|seed| counts += survives(seed, Config { transfers: true, ..Config::default() }).counts);
    assert!(often(counts.switched_early, 60) && often(counts.cancelled, 30) && often(counts.cuts, 150), "{counts:?}");
}

#[test]
fn the_smallest_areas_take_a_bulk_load() {
    let config = Config { small_areas: true, tree: false, ..Config::default() };
    let mut counts = Counts::default();
    seeds(1, 200).for_each(|seed| counts += survives(seed, config).counts);
    assert!(often(counts.moves, 2000) && often(counts.refusals, 1000), "{counts:?}");
}

#[test]
fn background_jobs_trim_release_and_compact_together() {
    let mut counts = Counts::default();
    for seed in seeds(1, 200) {
        counts += survives(seed, Config { jobs: true, ..Config::default() }).counts;
    }
    assert!(counts.job_trims > 0 && counts.job_releases > 0 && counts.job_removals > 0, "{counts:?}");
}

#[test]
fn files_are_merged_and_their_blocks_repaired() {
    let mut counts = Counts::default();
    for seed in seeds(1, 200) {
        counts += survives(seed, Config { many_files: true, ..Config::default() }).counts;
    }
    assert!(often(counts.rewrites, 600) && often(counts.merges, 300) && often(counts.refilled, 300), "{counts:?}");
    assert!(often(counts.rotten_blocks, 200) && often(counts.rotten_heads, 60), "{counts:?}");
}

/// The shard keeps its first view, whatever happens.
#[test]
fn nothing_is_lost_while_the_view_stays() {
    let mut acknowledged = 0;
    for seed in seeds(1, 100) {
        let report = survives(seed, Config { views: false, tree: false, ..Config::default() });
        assert_eq!(report.counts.views, 0);
        acknowledged += report.acknowledged;
    }
    assert!(often(acknowledged, 700), "{acknowledged}");
}

#[test]
fn a_longer_run_goes_through_many_openings() {
    for seed in seeds(1001, 10) {
        survives(seed, Config { events: 20_000, ..Config::default() });
    }
}

#[test]
fn shards_of_other_sizes() {
    for members in [1, 2, 5] {
        for seed in seeds(2001, 40) {
            survives(seed, Config { members, tree: false, ..Config::default() });
        }
    }
}

#[test]
fn without_faults_nothing_is_lost_and_most_is_acknowledged() {
    let (mut acknowledged, mut without) = (0, 0);
    for seed in seeds(3001, 40) {
        let report = survives(seed, Config { faults: false, ..Config::default() });
        // The end of a run restarts the cluster for its last audit, and for a late clone.
        assert!(report.counts.crashes <= 2, "seed {seed}: {report:?}");
        acknowledged += report.acknowledged;
        without += u32::from(report.acknowledged == 0);
    }
    // In a few runs the only client dies, or has no turn, before its session is open.
    assert!(often(acknowledged, 800) && without <= 5, "{acknowledged} in all, none in {without} runs");
}

/// Nothing that the simulator says counts before this holds: every event, in words, is the same the second time.
#[test]
fn the_same_seed_is_the_same_run() {
    let mut traces = Vec::new();
    for seed in seeds(1, 30) {
        for record in [false, true] {
            let config = Config { record, ..Config::default() };
            let report = run(seed, config);
            assert_eq!(report, run(seed, config), "seed {seed}");
            traces.push(report.trace);
        }
    }
    traces.sort_unstable();
    traces.dedup();
    assert_eq!(traces.len(), 2 * seeds(1, 30).count(), "another seed is another run");
}
