//! Bugs of cores, engine, links and clients, planted to see that the invariants find them. Release builds have none of
//! this.

use flexlog_engine::planted::Bug as JobBug;
use flexlog_planted::plant;
use flexlog_replica::planted::Bug as ReplicaBug;
use flexlog_sequencer::planted::Bug as LeaderBug;
use flexlog_storage_pm::planted::Bug as StoreBug;

use crate::faults::Fault;
use crate::nodes::NodeFault;

/// One of them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
#[value(rename_all = "verbatim")]
pub enum Bug {
    /// A member hears that its writes are durable when they were made, not when the fence is done.
    DurableBeforeFence,
    /// A member hears that its log entries are durable when the fence is started.
    EntriesDurableWhenFenceStarts,
    /// The `Fence` that a seal asks for is not written.
    SealWithoutFence,
    /// The medium says that fences are done, and does nothing.
    LyingFences,
    /// What an old leader says is delivered as if the new one had said it.
    OldLeafSpeaksAsNew,
    /// The leader hears the second member's reports as the third's, too.
    ForgedReport,
    /// The members' reports of a token are sent again once its number is committed.
    ReportedAgain,
    /// An older image of a store is put in its place, and its identity is not looked at.
    OlderImage,
    /// A read is answered with whatever the store has under the number.
    UncommittedRead,
    /// A tail is answered with what is settled at the member, and nobody else is asked.
    LocalTail,
    /// The owner tells the end of an epoch one too low.
    WrongEpochEnd,
    /// A store is told to trim one number more than the log says.
    TrimsOneMore,
    /// An append that a member refuses is dropped, and nobody told.
    SilentRefusal,
    /// What a leader streams to its last member is lost now and then.
    LosesStream,
    /// The leader hears one member's reports as those of all: numbers are asked for when one has the record.
    AskedAfterOne,
    /// The leader hears one member's acknowledgements as those of all: entries commit when one has them.
    CommittedByOne,
    /// The same as long as the leader's first entry is not committed: it numbers before its `NewView` is there.
    NumbersBeforeNewView,
    /// What a learner copies is not written.
    LosesCopies,
    /// A learner's log is not cut where it differs.
    NotTruncated,
    /// The leader hears members' acknowledgements as the learner's, too: it joins before it has everything.
    JoinsEarly,
    /// Metadata changes the view for any process, and from any view.
    ViewWithoutCondition,
    /// A leader is not told that what it sent to a member is lost.
    LossNotTold,
    /// The last entry of each report of a member that seals is left out.
    ReportsCutShort,
    /// A child takes the grants of an older parent for those of the parent that it has sealed to.
    OldParentsGrants,
    /// A partial report reaches the parent as a full one.
    MissingShardNotNamed,
    /// A lookup of a wide color's shards returns only the first.
    LookupOmitsShards,
    /// A position's lookups of colors are never answered.
    LookupsDropped,
    /// Two children are told different ends of a wide color's epoch.
    EpochEndsDiffer,
    /// What a shard is granted of a wide color is taken for settled at once.
    SettledWhenGranted,
    /// A position is not told that what it sent to another is lost.
    PositionLossNotTold,
    /// What a member is sent for its damaged records is another record.
    MendsWithOtherBytes,
    /// Nobody looks for what is damaged and not read.
    RotNotLookedFor,
    /// What is sent for a damaged record is not written.
    LosesRepairs,
    /// A record whose checksum does not match is shown all the same.
    RottenBytesShown,
    /// The leader hears one member's confirmation of a tail's round as those of all.
    ConfirmedByOne,
    /// A member acknowledges entries when they arrive, whatever it has of them.
    AcksOnArrival,
    /// A member tells a session as soon as its log has the entry.
    SessionToldEarly,
    /// How far the log is committed is not written before what was trimmed is given up.
    CommitForgotten,
    /// One member tells clients of void appends that they count.
    VoidToldAsCounting,
    /// Who reads by tag is answered with whatever the store has under it.
    VoidShownByTag,
    /// A checkpoint has no last numbers of tags.
    CheckpointLosesLasts,
    /// What a learner is sent has none.
    LearnerLosesLasts,
    /// A learner's last numbers of tags are those of entries that it has taken back.
    LastsNotTakenBack,
    /// Members that have everything are left out when a leader begins, as long as one lacks the end of its log.
    NeededLogsLeftOut,
    /// Damage that is found before a member is led is forgotten.
    EarlyDamageForgotten,
    /// A client that has something decided is told what it wants.
    DecidedAsWished,
    /// A reader is told of the next record behind what waits for a decision.
    PassesWhatWaits,
    /// A server forgets a commit without asking the other shards for pending parts.
    SweepAsksOnlyItsShard,
    /// Only its client forgets a commit.
    AbandonedCommitsStay,
    /// See [`ReplicaBug::ForgottenCommitIsAborted`].
    ForgottenCommitIsAborted,
    /// Who claimed a position by metadata that went back is not told of later epochs.
    BelievesOlderMetadata,
    /// A member takes an append that stands behind one of its session and color that it refused.
    TakesBehindRefused,
    /// The engine counts writes to a fence that were made while it was under way.
    FenceCoversLaterWrites,
    /// The engine does not tell a leader of the replicas that are within reach.
    ReachNotTold,
    /// The client takes one member's answer for that of the whole view.
    OneAnswerIsEnough,
    /// The client's core is not told that a connection is gone, only that there is another.
    LostConnectionNotTold,
    /// The client appends again, under another token, what it does not know the outcome of.
    RepeatsWhatIsUnknown,
    /// A link takes a parcel for acknowledged once it is written.
    AckedWhenWritten,
    /// What a link sends again over a new connection is not delivered.
    ResentParcelPassedOver,
    /// It is delivered twice.
    ResentParcelTakenTwice,
    /// Links stay with the address of a position's former holder.
    HolderNotFollowed,
    /// The standby machine is not told that the engine wants the position claimed again.
    ClaimAgainDropped,
    /// A holder that has claimed its position again starts new cores in the epoch before.
    LeadsAgainInTheSameEpoch,
    /// A color is closed at once, whatever is staged.
    ClosesWithoutDraining,
    /// A leader imports an append wherever its color ends.
    ImportsWithoutChain,
    /// The snapshots of a cut are taken without a hold.
    CutWithoutHold,
    /// A store hears of trims while there is a snapshot.
    TrimsNotDeferred,
    /// A store that is short of space frees none while it has staged appends.
    StagedAppendsPinSegments,
    /// A member refuses appends as `Full` while its store is freeing space.
    FullWhileFreeingSpace,
    /// A member with a working medium stops when another member's store has failed.
    StopsWithAnotherStore,
    /// A recreated color of the same owner is not marked as a successor.
    RecreatedFromZero,
    /// A recreated color of another owner does not wait for a later epoch.
    RecreatedInOlderEpoch,
    /// The creation of a color ignores the epoch of the forgotten ones.
    ForgottenEpochIgnored,
    /// See [`JobBug::ForgottenByOneShard`].
    ForgottenByOneShard,
    /// See [`JobBug::ForgottenWhileForwarded`].
    ForgottenWhileForwarded,
    /// A restored color continues above its backup, but not above the deleted color of its name.
    RestoredInOldEpoch,
    /// A leaf keeps leading a shard that was given up.
    GivenUpShardStillLed,
    /// A leader that lacks members is not told that a recalled replica is connected.
    RecalledReplicaNotAnnounced,
    /// A controller deletes the record of a replica instead of draining it.
    RemovedWithoutDrain,
    /// A starting node deletes its replicas' folders, because it does not know its assignments yet.
    FoldersDeletedAtStart,
    /// A node does not report its lost replicas.
    LostReplicaNotReported,
    /// A server ignores the controller's request to take over a position.
    HandoverIgnored,
    /// A standby asks no witness about a holder that it has never heard, and nodes report no broken links.
    ClaimsOnOwnEvidence,
    /// A node reports a new process id at every poll, so the planner waits for it to become stable.
    ProcessIdChanges,
    /// A member gets no digests, and takes its own copy of an append for the numbered one.
    DigestsDropped,
    /// The leader releases tags although their color has got numbers since the member checked them.
    StaleRelease,
    /// A checkpoint lacks the holes of compacted colors.
    CheckpointLosesRemovals,
    /// The state that a learner gets lacks them.
    LearnerLosesRemovals,
    /// A move keeps the records that were removed after it had copied them.
    MoveKeepsRemoved,
    /// A learner takes a color for complete once a refill has brought some of its records.
    RefillCompletesColor,
    /// A rewrite of SSD files drops the record after a trim point.
    RewriteDropsFirstLiveRecord,
    /// A rewrite drops damaged records that are not repaired.
    RewriteHidesDamage,
    /// A member takes any append under a token that it knows for a retry.
    RetryMatchedByToken,
    /// An acknowledgement goes to all clones that share the session.
    AcknowledgedToTwin,
    /// The client takes `SessionExpired` for `NotStored`.
    ExpiredTakenForNotStored,
    /// Members are not told to include the records' times in their digests.
    CompareTimesDropped,
    /// The tag journal gets no last numbers after its rewrite.
    JournalLosesLasts,
    /// A restarted replica knows only the commits that its log records.
    RestartForgetsCommit,
    /// Two leaders to which rolled-back metadata gave the same epoch cannot be told apart.
    LeadersLookAlike,
    /// A server uses its own copy of the metadata although its replica has forgotten colors since.
    StaleCopyTrusted,
    /// See [`StoreBug::RepairedDamageReturns`].
    RepairedDamageReturns,
    /// See [`ReplicaBug::PullsOvertake`].
    PullsOvertake,
    /// See [`ReplicaBug::DonorPinsNothing`].
    DonorPinsNothing,
    /// Reverts 0c95b210: see [`StoreBug::RestagedCopyFreedFirst`].
    RestagedCopyFreedFirst,
    /// Reverts 7a6dfacf: see [`ReplicaBug::CloneGetsVoidOutcome`].
    CloneGetsVoidOutcome,
    /// Reverts 2f18a8a0: see [`ReplicaBug::EarlierEntriesAcknowledged`].
    EarlierEntriesAcknowledged,
    /// Reverts 76e16b5d: see [`ReplicaBug::FullLearnerIgnoresTrims`].
    FullLearnerIgnoresTrims,
    /// Reverts 61dfd8ec: see [`LeaderBug::LearnerRevivesColor`].
    LearnerRevivesColor,
    /// Reverts 48833d44: see [`StoreBug::RemovalUncoversDamage`].
    RemovalUncoversDamage,
    /// Reverts f1307374: see [`ReplicaBug::UnconfirmedMemberReportsLoss`].
    UnconfirmedMemberReportsLoss,
    /// Reverts 1c59393d: see [`LeaderBug::PauseRestartsTimeout`].
    PauseRestartsTimeout,
    /// Reverts f80ae58a: see [`LeaderBug::LateDropRevivesColor`].
    LateDropRevivesColor,
    /// A reader of committed records is told that a held tag is released.
    StableOmitsHold,
    /// It is not told of records that were removed before the release.
    StableOmitsRemovals,
    /// See [`ReplicaBug::TagTrimNotReported`].
    TagTrimNotReported,
    /// See [`LeaderBug::EndLoadedTooEarly`].
    EndLoadedTooEarly,
    /// See [`ReplicaBug::ChangesBeginTooLate`].
    ChangesBeginTooLate,
    /// See [`ReplicaBug::ColorsStayActive`].
    ColorsStayActive,
    /// See [`ReplicaBug::ForgottenTagStaysInPage`].
    ForgottenTagStaysInPage,
    /// See [`ReplicaBug::RewriteLosesChanges`].
    RewriteLosesChanges,
    /// See [`ReplicaBug::PagesAreNotAwaited`].
    PagesAreNotAwaited,
    /// See [`JobBug::RetentionIgnoresCompaction`].
    RetentionIgnoresCompaction,
    /// See [`JobBug::CompactionIgnoresTags`].
    CompactionIgnoresTags,
    /// See [`JobBug::KeysExpireEarly`].
    KeysExpireEarly,
    /// Leaders take their clocks for one, as if they read a wall clock that is wrong on some machines.
    ClocksLookAlike,
}

impl Bug {
    /// Bugs that the product once had. No run is configured for them, so the time to find them measures the search.
    pub const REVERTED_FIXES: [Self; 10] = [
        Self::RestagedCopyFreedFirst,
        Self::CloneGetsVoidOutcome,
        Self::EarlierEntriesAcknowledged,
        Self::FullLearnerIgnoresTrims,
        Self::LearnerRevivesColor,
        Self::RemovalUncoversDamage,
        Self::UnconfirmedMemberReportsLoss,
        Self::PauseRestartsTimeout,
        Self::LateDropRevivesColor,
        Self::RestartForgetsCommit,
    ];

    /// Whether its runs need removals of records.
    pub(crate) fn needs_removals(self) -> bool {
        matches!(
            self,
            Self::CheckpointLosesRemovals
                | Self::LearnerLosesRemovals
                | Self::MoveKeepsRemoved
                | Self::StableOmitsRemovals
        )
    }

    pub(crate) fn needs_jobs(self) -> bool {
        matches!(
            self,
            Self::RetentionIgnoresCompaction
                | Self::CompactionIgnoresTags
                | Self::KeysExpireEarly
                | Self::ClocksLookAlike
        )
    }

    /// Whether its runs need colors that become idle.
    pub(crate) fn needs_idle_colors(self) -> bool {
        matches!(
            self,
            Self::EndLoadedTooEarly
                | Self::ChangesBeginTooLate
                | Self::ColorsStayActive
                | Self::ForgottenTagStaysInPage
                | Self::RewriteLosesChanges
                | Self::PagesAreNotAwaited
        )
    }

    /// Whether its runs need cloned applications.
    pub(crate) fn needs_clones(self) -> bool {
        matches!(
            self,
            Self::RetryMatchedByToken
                | Self::AcknowledgedToTwin
                | Self::ExpiredTakenForNotStored
                | Self::CompareTimesDropped
        )
    }

    /// Whether its runs need conditional appends.
    pub(crate) fn needs_conditions(self) -> bool {
        matches!(
            self,
            Self::ForgottenTagStaysInPage
                | Self::RewriteLosesChanges
                | Self::CheckpointLosesLasts
                | Self::JournalLosesLasts
                | Self::LastsNotTakenBack
                | Self::LearnerLosesLasts
                | Self::VoidShownByTag
                | Self::VoidToldAsCounting
        )
    }

    /// Whether its runs need atomic appends.
    pub(crate) fn needs_decisions(self) -> bool {
        matches!(self, Self::DecidedAsWished | Self::PassesWhatWaits | Self::SweepAsksOnlyItsShard)
    }

    /// Whether its runs need the client's core.
    pub(crate) fn needs_applications(self) -> bool {
        matches!(self, Self::LostConnectionNotTold | Self::OneAnswerIsEnough | Self::RepeatsWhatIsUnknown)
    }

    /// Whether its runs need moves and cuts.
    pub(crate) fn needs_transfers(self) -> bool {
        matches!(
            self,
            Self::ClosesWithoutDraining
                | Self::ImportsWithoutChain
                | Self::CutWithoutHold
                | Self::TrimsNotDeferred
                | Self::RecreatedFromZero
                | Self::RecreatedInOlderEpoch
                | Self::MoveKeepsRemoved
        )
    }

    /// Whether its runs need the smallest areas.
    pub(crate) fn needs_small_areas(self) -> bool {
        matches!(self, Self::FullWhileFreeingSpace | Self::StagedAppendsPinSegments)
    }

    /// Whether its runs need rewrites of SSD files.
    pub(crate) fn needs_rewrites(self) -> bool {
        matches!(self, Self::RewriteDropsFirstLiveRecord | Self::RewriteHidesDamage)
    }

    /// A fault that its runs need.
    pub(crate) fn revealing_fault(self) -> Option<Fault> {
        Some(match self {
            Self::OlderImage => Fault::PowerCutAndOlderImage,
            Self::BelievesOlderMetadata => Fault::PowerCutAndEpochsAgain,
            Self::EarlyDamageForgotten
            | Self::LosesRepairs
            | Self::MendsWithOtherBytes
            | Self::RewriteHidesDamage
            | Self::RotNotLookedFor
            | Self::RottenBytesShown => Fault::BitsRot,
            Self::NeededLogsLeftOut => Fault::LogLosesEnd,
            Self::RemovedWithoutDrain | Self::LostReplicaNotReported => Fault::Node(NodeFault::Wipe),
            Self::FoldersDeletedAtStart => Fault::Node(NodeFault::CrashAll),
            Self::HandoverIgnored | Self::ProcessIdChanges => Fault::Node(NodeFault::Add),
            _ => return None,
        })
    }

    /// Turns on its switch, if it has one, and turns off any other.
    pub(crate) fn switch_on(bug: Option<Self>) {
        match bug {
            Some(Self::RewriteDropsFirstLiveRecord) => plant(Some(StoreBug::RewriteDropsFirstLiveRecord)),
            Some(Self::ForgottenCommitIsAborted) => plant(Some(ReplicaBug::ForgottenCommitIsAborted)),
            Some(Self::RewriteHidesDamage) => plant(Some(StoreBug::RewriteHidesDamage)),
            Some(Self::RestagedCopyFreedFirst) => plant(Some(StoreBug::RestagedCopyFreedFirst)),
            Some(Self::CloneGetsVoidOutcome) => plant(Some(ReplicaBug::CloneGetsVoidOutcome)),
            Some(Self::EarlierEntriesAcknowledged) => plant(Some(ReplicaBug::EarlierEntriesAcknowledged)),
            Some(Self::FullLearnerIgnoresTrims) => plant(Some(ReplicaBug::FullLearnerIgnoresTrims)),
            Some(Self::LearnerRevivesColor) => plant(Some(LeaderBug::LearnerRevivesColor)),
            Some(Self::RemovalUncoversDamage) => plant(Some(StoreBug::RemovalUncoversDamage)),
            Some(Self::UnconfirmedMemberReportsLoss) => plant(Some(ReplicaBug::UnconfirmedMemberReportsLoss)),
            Some(Self::PauseRestartsTimeout) => plant(Some(LeaderBug::PauseRestartsTimeout)),
            Some(Self::LateDropRevivesColor) => plant(Some(LeaderBug::LateDropRevivesColor)),
            Some(Self::RepairedDamageReturns) => plant(Some(StoreBug::RepairedDamageReturns)),
            Some(Self::PullsOvertake) => plant(Some(ReplicaBug::PullsOvertake)),
            Some(Self::DonorPinsNothing) => plant(Some(ReplicaBug::DonorPinsNothing)),
            Some(Self::TagTrimNotReported) => plant(Some(ReplicaBug::TagTrimNotReported)),
            Some(Self::EndLoadedTooEarly) => plant(Some(LeaderBug::EndLoadedTooEarly)),
            Some(Self::ChangesBeginTooLate) => plant(Some(ReplicaBug::ChangesBeginTooLate)),
            Some(Self::ColorsStayActive) => plant(Some(ReplicaBug::ColorsStayActive)),
            Some(Self::ForgottenTagStaysInPage) => plant(Some(ReplicaBug::ForgottenTagStaysInPage)),
            Some(Self::RewriteLosesChanges) => plant(Some(ReplicaBug::RewriteLosesChanges)),
            Some(Self::PagesAreNotAwaited) => plant(Some(ReplicaBug::PagesAreNotAwaited)),
            Some(Self::RetentionIgnoresCompaction) => plant(Some(JobBug::RetentionIgnoresCompaction)),
            Some(Self::CompactionIgnoresTags) => plant(Some(JobBug::CompactionIgnoresTags)),
            Some(Self::KeysExpireEarly) => plant(Some(JobBug::KeysExpireEarly)),
            Some(Self::ForgottenByOneShard) => plant(Some(JobBug::ForgottenByOneShard)),
            Some(Self::ForgottenWhileForwarded) => plant(Some(JobBug::ForgottenWhileForwarded)),
            _ => plant(bug.filter(|bug| *bug == Self::RestartForgetsCommit)),
        }
    }
}
