//! Seeds without a planted bug.

use std::collections::BTreeSet;

use flexlog_cache_core::limits::HEARTBEAT;
use flexlog_cache_core::site::{Input, Ledger, Limits, Position};

use super::harness::{Site, TODAY};
use crate::faults::Fault;
use crate::run;
use crate::world::World;

#[test]
fn the_same_seed_gives_the_same_trace() {
    for seed in 0..10 {
        assert!(run(seed, None, true) == run(seed, None, true), "seed {seed}");
        assert_eq!(
            run(seed, None, true).fingerprint,
            run(seed, None, false).fingerprint,
            "tracing changes seed {seed}"
        );
        assert_ne!(run(seed, None, false).fingerprint, run(seed + 1, None, false).fingerprint);
    }
}

#[test]
fn all_invariants_hold_and_rare_events_occur() {
    let mut happened = BTreeSet::new();
    for seed in 0..300 {
        let outcome = run(seed, None, false);
        assert_eq!(outcome.violation, None, "seed {seed}");
        happened.extend(outcome.counts.into_keys());
    }
    let rare = "aliases, calls answered, catch-ups, compactions, deferrals, tolerated losses, recoveries, \
                refused as denied, refused as dependent, refused as expired, refused as lost, rewinds, \
                sites added, erasures, presences forwarded, presences relayed, records in parts, \
                tabs, throttles, trims, writers deposed";
    rare.split(", ").for_each(|what| assert!(happened.contains(what), "no {what}"));
}

#[test]
fn all_invariants_hold_with_lists_and_deletions() {
    for seed in (305..1000).step_by(10) {
        assert_eq!(run(seed, None, false).violation, None, "seed {seed}");
    }
}

/// A run that expires at one site and not at the next, and objects that are evicted before a rewind.
#[test]
fn seeds_with_rare_situations_pass() {
    for seed in [102_599, 108_793, 112_470, 117_531] {
        assert_eq!(run(seed, None, false).violation, None, "seed {seed}");
    }
}

/// Snapshots are frequent and trims slow, so the source usually has one in flight when it is copied.
#[test]
fn a_site_that_is_added_during_a_trim_begins() {
    for seed in 0..20 {
        let mut world = World::new(seed, None, false);
        let plan = &mut world.plan;
        plan.sites = 1 + seed as usize % 2;
        plan.snapshot_bytes = 1;
        plan.log_delay = 120;
        plan.faults = vec![(6000, Fault::Add { source: 0 })];
        assert_eq!(world.run(), Ok(()), "seed {seed}");
        assert!(world.sites.last().is_some_and(|site| site.source.is_some() && site.has_begun()), "seed {seed}");
    }
}

/// Otherwise a deposed writer could trim records without any mark announcing that to a new site.
#[test]
fn a_trim_waits_until_a_mark_in_the_history_announces_it() {
    let mut site = Site::new(|limits| limits.snapshot_bytes = 1);
    site.handle(Input::SnapshotDone(Ok(usize::MAX)));
    site.now += HEARTBEAT;
    site.is_stalled = true;
    site.handle(Input::Day(TODAY));
    let start = site.core.mark().start;
    assert_ne!(start, Position::default());
    assert_eq!(site.trims, []);

    site.is_stalled = false;
    site.handle(Input::Appended(Err("it timed out".to_owned())));
    assert_eq!(site.trims, [start]);
    let next_writer = Site::start(Limits::default(), site.log, Ledger::default());
    assert_eq!(next_writer.core.mark().start, start);
}
