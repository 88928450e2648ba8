//! Faults to plant: each breaks one rule of the protocol, and the checker must find what comes of it.

/// A rule that is broken on purpose.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum Fault {
    // ---- shard ----
    /// A number is asked for when all members but one have the record.
    NumberWithoutAll,
    /// An entry counts as committed when all members but one have it.
    CommitWithoutAll,
    /// A member acknowledges an assignment whose record it does not have.
    AckWithoutRecord,
    /// A member reports to a new leaf before what it had accepted is durable.
    ReportBeforeFence,
    /// A member forgets its fence when it restarts.
    FenceForgotten,
    /// A new leaf takes the shortest log instead of the longest.
    ShortestLog,
    /// A new leaf assigns at once, without a `NewView` entry that has committed.
    AssignBeforeNewView,
    /// A learner keeps entries that the leaf's log does not have.
    LearnerNotTruncated,
    /// A learner joins without a fence, so that an older leaf may have it join again.
    LearnerNotFenced,
    /// A learner is added before it has everything.
    LearnerAddedEarly,
    /// A change of view counts as soon as it is asked for.
    DoubtIgnored,
    /// A change of view that is not known to be applied is taken for refused.
    DoubtTakenForNo,
    /// A tail stands when one member has confirmed.
    TailByOneMember,
    /// A change of view is applied even if another leaf leads the shard by then.
    StaleViewAccepted,
    /// A new incarnation counts in the epoch of the one before.
    EpochReused,
    /// Members are left out although the one that stays may be one that lost the end of its log.
    NeededLogLeftOut,
    /// An entry reaches the disk while its record is still in the buffer, and counts.
    EntryBeforeRecord,
    /// A member tells a client the number in an earlier leaf's entry before that has committed.
    InheritedEntryAcknowledged,
    /// A restart also drops the records of the member's uncommitted entries.
    UncommittedRecordDropped,
    /// A leaf takes a color's end from a member whose commit is below the color's last entry.
    EndLoadedTooEarly,

    // ---- staging ----
    /// A member stages a pulled append although it lacks the previous one, which it pulls from another peer.
    PullsUnordered,
    /// A pulled append waits only for the earlier ones that the leader has asked the member to pull.
    PullsOrderedByRequests,
    /// The leader still counts a member's reports from before its restart.
    DroppedCopyCounted,
    /// The leader keeps its position although no member has the records of an entry.
    LostRecordAwaited,
    /// A learner drops the appends whose entries it truncates, and keeps later ones.
    OnlyTruncatedDropped,
    /// A learner does not remember its dropped appends as refused, so later ones overtake them.
    DroppedUnmarked,
    /// A learner leaves the connection of its dropped appends up.
    DroppedInSilence,
    /// A learner refuses the appends that it drops, instead of closing their connection.
    DroppedAsRefused,

    // ---- tree ----
    /// A grant of a parent that was replaced counts after a new seal.
    OldGrantCounts,
    /// A hole is written over everything that is not committed, and not over what is missing.
    HoleOverRecord,
    /// Each child is told its own end of the epoch before.
    TwoEnds,
    /// A new root counts in the epoch of the one before.
    OwnerEpochReused,
    /// A root counts when the first child has reported.
    OwnerStartsEarly,
    /// An inner position answers a seal from what it knows, and does not hand it down.
    SealNotPassed,
    /// An inner position answers a seal when the first child has.
    InnerAnswersEarly,
    /// A grant serves tokens that came after its request.
    GrantForLater,
    /// A child seals to a parent that is older than the one in the metadata when the child claimed its place.
    OldParentTaken,
    /// A parent takes the report of a child that is older than the one in the metadata when the parent claimed its place.
    OldChildTaken,
    /// A position goes on without a shard that has a part of a wide color.
    ColorsShardSkipped,
    /// A leaf ends an epoch only when the owner says where, although its report has left the color out.
    EndLeftToOwner,

    // ---- sessions ----
    /// Any append under a known token counts as a retry.
    IdentityIgnored,
    /// A number is sent to a connection that has not sent the append.
    NumberToAnyConnection,
    /// A member replaces its copy, and still answers the sender of the old one.
    SenderOfReplacedCopy,
    /// A member accepts an entry whose digest differs from its copy's.
    DigestIgnored,
    /// A member drops staged appends under a leader that compares all reports, and sends no digests.
    DroppedWithoutDigests,
    /// A client uses a new token after `SessionShared`, without waiting for the closing.
    SharedTakenForNotStored,
    /// The leader numbers a token after the closing entry.
    NumberedAfterClosing,
    /// A token is `NotStored` although another connection's low mark has passed it.
    AnyLowMarkTrusted,
    /// A token is `NotStored` although it was numbered after its sender's low mark had passed it.
    ForgottenBeforeNumbered,
    /// A client uses a new token when one member answers `SessionExpired`.
    ExpiredByOne,
    /// A client uses a new token when all members refuse an append that one may have accepted earlier.
    ExpiredAfterResend,
    /// An identity that a restart has lost matches any append.
    LostIdentityMatches,
    /// In a closed session, an identity that a restart has lost counts as another one.
    LostIdentityDiffers,
    /// A member answers `NotStored` for a closed session that it no longer keeps.
    EvictedTakenForNotStored,
    /// A member accepts an earlier leader's entry with its own copy.
    UncheckedCopyKept,
    /// A member gives final outcomes before the closing has committed.
    ClosedBeforeCommit,
    /// A member answers `NotStored` for a session whose opening has not reached it yet.
    LateOpeningTakenForLost,
    /// A clone moves an append to its own session while a later one is open in the shared session.
    RenewedEarly,
    /// A clone moves an append to its own session although a later one has committed.
    MovedBehindCommitted,
    /// A clone moves an append to its own session although a later one's outcome is unknown.
    MovedBehindUnknown,

    // ---- time ----
    /// A member counts the difference between readings of two clocks, as it would with wall clocks.
    ClocksCompared,
    /// A leader writes only its first reading.
    ReadingStandsForEver,
    /// A stamp is the time of the last reading, although its entry may be later.
    StampedWithReading,
    /// Time counts across the assignments of a leader that writes no readings.
    ClocklessLeaderIgnored,
    /// An age that is set is added to the one that the record has.
    AgesAdded,
}
