//! Seeds without a planted mistake.

use std::collections::BTreeSet;

use crate::run;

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
fn all_invariants_hold_and_the_rare_things_happen() {
    let mut happened = BTreeSet::new();
    for seed in 0..300 {
        let outcome = run(seed, None, false);
        assert_eq!(outcome.violation, None, "seed {seed}");
        happened.extend(outcome.counts.into_keys());
    }
    let rare = "aliases, calls answered, compactions, deferrals, losses borne, recoveries, refused as denied, refused as dependent, \
                refused as expired, refused as lost, rewinds, sites added, tabs, throttles, trims, writers deposed";
    rare.split(", ").for_each(|what| assert!(happened.contains(what), "no {what}"));
}

/// A run that expires at one site and not at the next, and objects that are evicted before a rewind.
#[test]
fn seeds_with_rare_situations_pass() {
    for seed in [102_599, 108_793, 112_470, 117_531] {
        assert_eq!(run(seed, None, false).violation, None, "seed {seed}");
    }
}
