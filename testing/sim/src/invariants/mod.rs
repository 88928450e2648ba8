//! The invariants of the log, one a file. Each compares the cores' outputs with the
//! [`History`](crate::history::History), and returns a [`Violation`] that names the invariant.
//!
//! I11 (no safety property depends on a clock) needs no file: time passes at random here, so anything that depends on
//! it breaks another invariant.

pub(crate) mod history;
pub(crate) mod i01_one_number_one_record;
pub(crate) mod i02_on_every_member;
pub(crate) mod i03_settled_before_shown;
pub(crate) mod i04_acknowledged_before_sent;
pub(crate) mod i05_stays_readable;
pub(crate) mod i06_alike_below_stable;
pub(crate) mod i07_conditions_alike;
pub(crate) mod i08_all_or_none;
pub(crate) mod i09_old_incarnations;
pub(crate) mod i10_recovery;
pub(crate) mod i12_bounds;
pub(crate) mod i13_in_their_order;
pub(crate) mod i15_moves_keep_everything;
pub(crate) mod i16_cuts_are_consistent;
pub(crate) mod i17_positions_are_not_reused;
pub(crate) mod i18_space_is_reclaimed;
pub(crate) mod i19_tenants_are_isolated;
pub(crate) mod i20_lost_shard_stops_no_other;
pub(crate) mod i21_forgotten_stays_gone;
pub(crate) mod i22_last_copy_is_kept;
pub(crate) mod i23_placement_converges;
pub(crate) mod i24_commits_are_not_discarded;
pub(crate) mod i25_majority_stays_available;
pub(crate) mod i26_removed_stays_gone;
pub(crate) mod i27_idle_colors_cost_nothing;
pub(crate) mod i28_nothing_expires_early;
pub(crate) mod links;
pub(crate) mod liveness;
pub(crate) mod mended;
pub(crate) mod outcomes;
pub(crate) mod outside;
pub(crate) mod own_appends;
pub(crate) mod restaged;

use std::fmt;

/// An invariant that a run can break.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Invariant {
    /// I1: no settled number names two records, and no token settles twice.
    OneNumberOneRecord,
    /// I2: numbers are asked for, and entries commit, only for what every member has persisted.
    OnEveryMember,
    /// I3: nothing is shown before it is settled.
    SettledBeforeShown,
    /// I4: what was acknowledged before another was sent has the smaller number.
    AcknowledgedBeforeSent,
    /// I5: what was acknowledged or read stays readable, same number, same bytes, until trimmed.
    StaysReadable,
    /// I6: below stable all members are alike, and an epoch has one last number.
    AlikeBelowStable,
    /// I7: what is void is so on all members, and a tag's records are the same everywhere.
    ConditionsAlike,
    /// I8: records of several colors that count together are visible in all of them, or in none.
    AllOrNone,
    /// I9: an old incarnation changes nothing.
    OldIncarnations,
    /// I10: recovery yields all that was reported persisted, nothing torn, nothing invented.
    Recovery,
    /// I12: bounds hold, and who runs into one is told.
    Bounds,
    /// I13: a session's appends to a color are numbered in their order.
    InTheirOrder,
    /// I15: a move keeps every record under its number, invents none, and the color goes on above all of them.
    MovesKeepEverything,
    /// I16: a cut is a state that the cluster could have been in, and its records stay readable.
    CutsAreConsistent,
    /// I17: under one name, a saved position is never reused.
    PositionsAreNotReused,
    /// I18: while the SSD has space, appends are neither refused as `Full` nor blocked by a small area.
    SpaceIsReclaimed,
    /// I19: a principal stays within its rights and limits, and they hold up nothing else.
    TenantsAreIsolated,
    /// I20: a lost shard stops only the colors that have a part on it.
    LostShardStopsNoOther,
    /// I21: a forgotten color gets no records, and leaves nothing behind.
    ForgottenStaysGone,
    /// I22: placement never removes a member of a view, or a shard's last good copy.
    LastCopyIsKept,
    /// I23: once faults end, a cluster of nodes becomes balanced and serves, and its planner falls silent.
    PlacementConverges,
    /// I24: no replica silently discards a record that it knew to be committed.
    CommitsAreNotDiscarded,
    /// I25: while a majority of the nodes reach one another, appends succeed within a bound, and failovers stop.
    MajorityStaysAvailable,
    /// I26: only requested records are removed, and none comes back.
    RemovedStaysGone,
    /// I27: the entries that a step visits do not depend on idle colors.
    IdleColorsCostNothing,
    /// I28: no job removes what another feature still needs, and nothing expires early.
    NothingExpiresEarly,
    /// What clients of a color saw is the history of one log.
    History,
    /// What the client's core tells an application is so.
    ClientTellsTheTruth,
    /// A link delivers every message once and in order, or tells its sender of a loss.
    Links,
    /// A replica that is outside the view serves nobody.
    OutsideServesNobody,
    /// With faults at an end, nothing that rotted stays damaged, and each store has every settled record.
    Mended,
    /// The assertions of cores and stores hold: nothing panics.
    Assertions,
    /// No invariant of the log: a scenario's script comes to its end.
    Scenario,
    /// With faults at an end, everything comes to an end: appends are resolved, readers answered, members level.
    Liveness,
}

impl fmt::Display for Invariant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::OneNumberOneRecord => "I1 (one number, one record)",
            Self::OnEveryMember => "I2 (on every member)",
            Self::SettledBeforeShown => "I3 (settled before shown)",
            Self::AcknowledgedBeforeSent => "I4 (acknowledged before sent)",
            Self::StaysReadable => "I5 (stays readable)",
            Self::AlikeBelowStable => "I6 (alike below stable)",
            Self::ConditionsAlike => "I7 (conditions alike)",
            Self::AllOrNone => "I8 (all or none)",
            Self::OldIncarnations => "I9 (old incarnations)",
            Self::Recovery => "I10 (recovery)",
            Self::Bounds => "I12 (bounds)",
            Self::InTheirOrder => "I13 (in their order)",
            Self::MovesKeepEverything => "I15 (moves keep everything)",
            Self::CutsAreConsistent => "I16 (cuts are consistent)",
            Self::SpaceIsReclaimed => "I18 (space is reclaimed)",
            Self::PositionsAreNotReused => "I17 (positions are not reused)",
            Self::TenantsAreIsolated => "I19 (tenants are isolated)",
            Self::ClientTellsTheTruth => "the client tells the truth",
            Self::LostShardStopsNoOther => "I20 (a lost shard stops no other)",
            Self::ForgottenStaysGone => "I21 (forgotten stays gone)",
            Self::LastCopyIsKept => "I22 (the last copy is kept)",
            Self::PlacementConverges => "I23 (placement converges)",
            Self::CommitsAreNotDiscarded => "I24 (commits are not discarded)",
            Self::MajorityStaysAvailable => "I25 (a majority stays available)",
            Self::RemovedStaysGone => "I26 (removed stays gone)",
            Self::IdleColorsCostNothing => "I27 (idle colors cost nothing)",
            Self::NothingExpiresEarly => "I28 (nothing expires early)",
            Self::Links => "links",
            Self::History => "history",
            Self::OutsideServesNobody => "outside serves nobody",
            Self::Mended => "mended",
            Self::Assertions => "assertions",
            Self::Scenario => "scenario",
            Self::Liveness => "liveness",
        })
    }
}

/// An invariant does not hold.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Violation {
    /// The invariant.
    pub invariant: Invariant,
    /// A description of the violation.
    pub what: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.invariant, self.what)
    }
}

/// The result of a step that checks invariants.
pub(crate) type Checked<T = ()> = Result<T, Violation>;

/// Fails unless `holds`, with the description that `what` returns.
pub(crate) fn check(holds: bool, invariant: Invariant, what: impl FnOnce() -> String) -> Checked {
    if holds { Ok(()) } else { Err(Violation { invariant, what: what() }) }
}
