//! Each planted fault is found, soon, and by an invariant that it breaks.

use clap::ValueEnum;
use flexlog_sim::{Bug, Config, Invariant, run};

/// Seeds within which each must be found.
const SEEDS: u64 = 4000;

/// What a fault may be found by; which of them comes first is up to the seed.
fn broken_by(bug: Bug) -> &'static [Invariant] {
    use Invariant as I;
    match bug {
        // A seal that is reported before it is durable is a promise that a crash takes back.
        Bug::DurableBeforeFence | Bug::EntriesDurableWhenFenceStarts | Bug::FenceCoversLaterWrites => {
            &[I::OnEveryMember, I::OldIncarnations]
        }
        Bug::SealWithoutFence | Bug::OldLeafSpeaksAsNew => &[I::OldIncarnations],
        Bug::LyingFences | Bug::OlderImage => &[I::Recovery],
        // A member that is gone seems to have reported: nobody takes its place.
        Bug::ForgedReport => &[I::OnEveryMember, I::Liveness],
        Bug::ReportedAgain => &[I::OneNumberOneRecord, I::OnEveryMember],
        // What becomes of a condition is known from the commit on, and what waits for a decision.
        Bug::UncommittedRead => &[I::SettledBeforeShown, I::ConditionsAlike, I::AllOrNone],
        Bug::SessionToldEarly => &[I::SettledBeforeShown],
        // In the end each member has another tail.
        Bug::ConfirmedByOne => &[I::StaysReadable, I::AlikeBelowStable],
        // Nor is a silent member noticed, which owes nothing but its confirmation of a tail.
        Bug::LocalTail => &[I::StaysReadable, I::AlikeBelowStable, I::Liveness],
        Bug::WrongEpochEnd => &[I::AlikeBelowStable],
        Bug::TrimsOneMore | Bug::RewriteDropsFirstLiveRecord | Bug::RewriteHidesDamage => {
            &[I::StaysReadable, I::AlikeBelowStable, I::OnEveryMember, I::Mended, I::Recovery]
        }
        Bug::ReachNotTold | Bug::HolderNotFollowed | Bug::ClaimAgainDropped => &[I::Liveness],
        Bug::AckedWhenWritten | Bug::ResentParcelPassedOver | Bug::ResentParcelTakenTwice => &[I::Links],
        // It gives numbers again, or those who know the epoch pass it by.
        Bug::LeadsAgainInTheSameEpoch => &[I::OneNumberOneRecord, I::OldIncarnations, I::Liveness],
        Bug::OneAnswerIsEnough | Bug::RepeatsWhatIsUnknown => &[I::ClientTellsTheTruth],
        // What was lost with the connection is overtaken, or never sent again.
        Bug::LostConnectionNotTold => &[I::ClientTellsTheTruth, I::InTheirOrder, I::Liveness],
        Bug::StagedAppendsPinSegments | Bug::FullWhileFreeingSpace => &[I::SpaceIsReclaimed],
        Bug::StopsWithAnotherStore => &[I::Liveness],
        Bug::SilentRefusal => &[I::Bounds],
        // The member sees the gap in its log, and stops.
        Bug::LosesStream => &[I::Liveness],
        Bug::AcksOnArrival | Bug::AskedAfterOne | Bug::CommittedByOne | Bug::NumbersBeforeNewView => {
            &[I::OnEveryMember]
        }
        Bug::LosesCopies | Bug::NotTruncated | Bug::RefillCompletesColor => &[I::OnEveryMember],
        // A client counts the answers of the view that it is in.
        Bug::JoinsEarly => &[I::OnEveryMember, I::SettledBeforeShown],
        Bug::ViewWithoutCondition => &[I::OnEveryMember, I::Liveness],
        Bug::OldParentsGrants | Bug::EpochEndsDiffer => &[I::AlikeBelowStable],
        Bug::MissingShardNotNamed | Bug::LookupOmitsShards => &[I::AlikeBelowStable],
        Bug::LookupsDropped => &[I::LostShardStopsNoOther],
        // Stable runs ahead of the log: readers pass a number by, or are shown it too early.
        Bug::SettledWhenGranted => &[I::AlikeBelowStable, I::SettledBeforeShown],
        // Nobody can copy what was given up and is not known to be trimmed for good.
        Bug::LossNotTold | Bug::PositionLossNotTold | Bug::CommitForgotten => &[I::Liveness],
        // A reader is shown it, or it is what is written again, and found at the next opening.
        Bug::MendsWithOtherBytes => &[I::StaysReadable, I::Mended, I::Recovery],
        Bug::RottenBytesShown => &[I::StaysReadable],
        Bug::RotNotLookedFor | Bug::LosesRepairs | Bug::EarlyDamageForgotten => &[I::Mended],
        // What was committed is no more, or is written over.
        Bug::NeededLogsLeftOut => &[
            I::OnEveryMember,
            I::OneNumberOneRecord,
            I::SettledBeforeShown,
            I::Recovery,
            I::StaysReadable,
            I::AlikeBelowStable,
            I::Liveness,
        ],
        // What a member takes for void, or not, it reads differently; void is also what was given up of several colors.
        Bug::VoidShownByTag => &[I::ConditionsAlike, I::AllOrNone],
        // Its client passes on what it is told.
        Bug::VoidToldAsCounting => &[I::ConditionsAlike, I::AllOrNone, I::ClientTellsTheTruth],
        // And what it takes for void its store gives up. A trim of a tag without a last number it takes for nothing.
        Bug::CheckpointLosesLasts | Bug::JournalLosesLasts | Bug::LearnerLosesLasts | Bug::LastsNotTakenBack => {
            &[I::ConditionsAlike, I::Mended, I::AlikeBelowStable, I::StaysReadable, I::ClientTellsTheTruth]
        }
        Bug::ForgottenTagStaysInPage | Bug::RewriteLosesChanges => {
            &[I::ConditionsAlike, I::Mended, I::AlikeBelowStable, I::StaysReadable, I::ClientTellsTheTruth]
        }
        Bug::PagesAreNotAwaited => &[I::Recovery, I::Liveness],
        // It gives numbers again, or members pass by what it says.
        Bug::BelievesOlderMetadata => &[I::OneNumberOneRecord, I::OldIncarnations, I::AlikeBelowStable, I::Liveness],
        Bug::SweepAsksOnlyItsShard | Bug::ForgottenCommitIsAborted => &[I::AllOrNone],
        Bug::AbandonedCommitsStay => &[I::Liveness],
        Bug::DecidedAsWished | Bug::PassesWhatWaits => &[I::AllOrNone],
        Bug::ClosesWithoutDraining | Bug::ImportsWithoutChain => &[I::MovesKeepEverything],
        Bug::RecreatedFromZero | Bug::RecreatedInOlderEpoch => &[I::PositionsAreNotReused],
        // Only scenarios take the steps that these are planted in.
        Bug::ForgottenEpochIgnored
        | Bug::ForgottenByOneShard
        | Bug::ForgottenWhileForwarded
        | Bug::StaleCopyTrusted
        | Bug::RepairedDamageReturns
        | Bug::PullsOvertake
        | Bug::ColorsStayActive
        | Bug::ChangesBeginTooLate
        | Bug::DonorPinsNothing
        | Bug::RestoredInOldEpoch
        | Bug::GivenUpShardStillLed
        | Bug::RecalledReplicaNotAnnounced => &[],
        // These are planted in runs of nodes: see `nodes.rs`.
        Bug::RemovedWithoutDrain
        | Bug::FoldersDeletedAtStart
        | Bug::LostReplicaNotReported
        | Bug::HandoverIgnored
        | Bug::RestartForgetsCommit
        | Bug::LeadersLookAlike
        | Bug::ClaimsOnOwnEvidence
        | Bug::ProcessIdChanges => &[],
        // `flexlog-sim --reverted` searches for these.
        Bug::RestagedCopyFreedFirst
        | Bug::CloneGetsVoidOutcome
        | Bug::EarlierEntriesAcknowledged
        | Bug::FullLearnerIgnoresTrims
        | Bug::LearnerRevivesColor
        | Bug::RemovalUncoversDamage
        | Bug::UnconfirmedMemberReportsLoss
        | Bug::PauseRestartsTimeout
        | Bug::LateDropRevivesColor => &[],
        Bug::CutWithoutHold => &[I::CutsAreConsistent],
        // A mover reads from snapshots too, but what it misses is trimmed by the end.
        Bug::TrimsNotDeferred => &[I::CutsAreConsistent],
        Bug::DigestsDropped | Bug::CompareTimesDropped => &[I::OneNumberOneRecord],
        Bug::RetryMatchedByToken | Bug::AcknowledgedToTwin | Bug::ExpiredTakenForNotStored => &[I::ClientTellsTheTruth],
        Bug::StaleRelease | Bug::StableOmitsHold | Bug::StableOmitsRemovals => &[I::ConditionsAlike],
        // Void numbers are among the lost holes.
        Bug::CheckpointLosesRemovals | Bug::LearnerLosesRemovals => &[I::RemovedStaysGone, I::ConditionsAlike],
        Bug::TagTrimNotReported => &[I::AlikeBelowStable],
        // It takes numbers for lost that an uncommitted entry has given, or gives them again.
        Bug::EndLoadedTooEarly => &[I::OneNumberOneRecord, I::AlikeBelowStable],
        Bug::RetentionIgnoresCompaction | Bug::CompactionIgnoresTags | Bug::KeysExpireEarly | Bug::ClocksLookAlike => {
            &[I::NothingExpiresEarly]
        }
        Bug::MoveKeepsRemoved => &[I::RemovedStaysGone],
        Bug::TakesBehindRefused => &[I::InTheirOrder],
        // What was committed is written over, or the members pass by what the new leader writes in its place, or see
        // what is missing in their log, and stop.
        Bug::ReportsCutShort => &[I::OnEveryMember, I::OneNumberOneRecord, I::OldIncarnations, I::Liveness],
    }
}

fn finds(bug: Bug) -> Option<String> {
    let config = Config { bug: Some(bug), many_files: bug == Bug::RefillCompletesColor, ..Config::default() };
    // In some seeds another symptom ends the run first. That does not count as finding the bug.
    let mut others = Vec::new();
    for violation in (1..=SEEDS).filter_map(|seed| run(seed, config).violation) {
        if broken_by(bug).contains(&violation.invariant) {
            return None;
        }
        others.push(violation.invariant);
        if others.len() > 16 {
            break;
        }
    }
    Some(format!("{bug:?} is found only by {others:?}"))
}

#[test]
fn an_incomplete_refill_is_caught() {
    assert_eq!(finds(Bug::RefillCompletesColor), None);
}

#[test]
fn an_unreported_trim_of_a_tag_is_caught() {
    assert_eq!(finds(Bug::TagTrimNotReported), None);
}

#[test]
fn a_stale_end_of_an_idle_color_is_caught() {
    assert_eq!(finds(Bug::EndLoadedTooEarly), None);
}

#[test]
fn bugs_in_pages_of_tags_are_caught() {
    let bugs = [Bug::ForgottenTagStaysInPage, Bug::RewriteLosesChanges, Bug::PagesAreNotAwaited];
    assert_eq!(bugs.map(finds), [None, None, None]);
}

#[test]
fn jobs_that_delete_too_much_are_caught() {
    let bugs =
        [Bug::RetentionIgnoresCompaction, Bug::CompactionIgnoresTags, Bug::KeysExpireEarly, Bug::ClocksLookAlike];
    assert_eq!(bugs.map(finds), [None, None, None, None]);
}

#[test]
fn reused_positions_are_caught() {
    assert_eq!([Bug::RecreatedFromZero, Bug::RecreatedInOlderEpoch].map(finds), [None, None]);
}

#[test]
fn confused_clones_are_caught() {
    assert_eq!(
        [Bug::RetryMatchedByToken, Bug::AcknowledgedToTwin, Bug::CompareTimesDropped].map(finds),
        [None, None, None]
    );
}

#[test]
fn bugs_in_rewrites_are_caught() {
    assert_eq!([Bug::RewriteDropsFirstLiveRecord, Bug::RewriteHidesDamage].map(finds), [None, None]);
}

#[test]
fn planted_bugs_are_caught() {
    // What is drawn does not lead to where one member's confirmation is not enough, and seldom to where what is taken
    // back had tags, or to a shard whose only member gave up what it does not know to be trimmed: `scenarios.rs` does.
    let by_script = [Bug::ConfirmedByOne, Bug::LastsNotTakenBack, Bug::CommitForgotten];
    let stride = if std::env::var_os("FLEXLOG_EXHAUSTIVE").is_some() { 1 } else { 8 };
    let drawn =
        Bug::value_variants().iter().copied().filter(|bug| !by_script.contains(bug) && !broken_by(*bug).is_empty());
    // These need failovers while a whole shard is down.
    let drawn =
        drawn.filter(|bug| !matches!(bug, Bug::MissingShardNotNamed | Bug::LookupOmitsShards | Bug::LookupsDropped));
    let wrong: Vec<String> = drawn.step_by(stride).filter_map(finds).collect();
    assert!(wrong.is_empty(), "{wrong:#?}");
}
