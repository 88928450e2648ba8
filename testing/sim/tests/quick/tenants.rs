//! Rights and limits hold on a sample of seeds, and each planted bug breaks its own rule.

use flexlog_sim::tenants::{TenantBug, run};

const SEEDS: u64 = 200;
/// Seeds within which a planted bug must be found. Only some of them have faults.
const BUG_SEEDS: u64 = 5000;

#[test]
fn tenants_are_isolated() {
    for seed in 1..=SEEDS {
        assert_eq!(run(seed, None), Ok(()), "seed {seed}");
    }
}

#[test]
fn planted_bugs_in_rights_and_limits_are_caught() {
    for (bug, rule) in [
        (TenantBug::StaleRoles, "rights"),
        (TenantBug::BlocksConnection, "isolation"),
        (TenantBug::SkipsLane, "order"),
        (TenantBug::ChargesOneRecord, "rate"),
        (TenantBug::DecisionWaitsLikeAppends, "atomic"),
        (TenantBug::SecondAttemptUnmarked, "atomic"),
        (TenantBug::OneTagShare, "tags"),
        (TenantBug::RestartRenewsShares, "tags"),
        (TenantBug::NoTimer, "liveness"),
        (TenantBug::RestartLosesLimits, "rate"),
        (TenantBug::DropsWaitingRequests, "liveness"),
        (TenantBug::MissedRolesNotReloaded, "rights"),
    ] {
        let violation = (1..=BUG_SEEDS).find_map(|seed| run(seed, Some(bug)).err());
        assert!(violation.as_ref().is_some_and(|it| it.what.starts_with(rule)), "{bug:?}: {violation:?}");
    }
}
