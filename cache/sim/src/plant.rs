//! Naive versions of the rules in `docs/internals/cache-protocol.md`: bugs of the cores, and of what drives them.

use flexlog_cache_core::planted::Bug;

/// A bug of a simulated driver, by the number of the execution that it fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DriverBug {
    /// A writer appends without a condition.
    BlindAppend = 8,
    /// A site whose disks are lost begins again under its old id.
    OldId = 10,
    /// After a miss a transaction keeps what it has read.
    KeepReads = 14,
    /// A transaction holds only what it missed last.
    NoPins = 15,
    /// A new site begins from its source's newest state.
    NewestState = 16,
    /// A second tab opens the disk of the first.
    SharedDisk = 27,
    /// A discarded document keeps its client id.
    OldClientId = 30,
    /// A returning cache is also sent writes that it has already.
    MissedTwice = 34,
    /// The keys of a rollback are not reported to listeners.
    NoKeysOfRollback = 35,
    /// A list item is moved by removing and inserting it.
    MoveByReinserting = 36,
    /// A counter is deleted by subtracting its value.
    DeleteBySubtracting = 37,
    /// The history is not trimmed after an erasure.
    NoTrimAfterErasure = 38,
    /// Caches are not notified when a presence ends.
    NoDepartures = 39,
    /// A writer appends only the first part of a long record, and reports success.
    FirstPartOnly = 40,
    /// A presence belongs to its connection, and not to its cache.
    NoIdentity = 41,
    /// The presences of other sites last until their end is relayed.
    NoExpiry = 42,
}

/// A bug to plant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Plant {
    /// In a rule of the cores: planted by a switch there, or by changing their inputs and outputs.
    Core(Bug),
    /// In their drivers.
    Driver(DriverBug),
}

impl Plant {
    /// The naive version of an execution, counted from 1.
    #[must_use]
    pub fn numbered(number: usize) -> Option<Self> {
        use {Bug::*, DriverBug::*, Plant::*};
        let all = [
            Core(NoAlias),
            Core(FirstDotOnly),
            Core(NoRelay),
            Core(OwnStaysOnTop),
            Core(NoWait),
            Core(SnapshotWithoutRuns),
            Core(RunOutlivesStart),
            Driver(BlindAppend),
            Core(CutAtRemoval),
            Driver(OldId),
            Core(EmptyIsFinal),
            Core(NoCascade),
            Core(EmptyAsAlias),
            Driver(KeepReads),
            Driver(NoPins),
            Driver(NewestState),
            Core(MarkAfterSnapshot),
            Core(MarksWithoutRemovals),
            Core(OneRun),
            Core(DayFalls),
            Core(NoGaps),
            Core(OnlyHomeRemovalCounts),
            Core(BeginAtOnce),
            Core(TornSave),
            Core(OwnTimeOnly),
            Core(MapKeepsWinner),
            Driver(SharedDisk),
            Core(AnyUser),
            Core(BarePrefix),
            Driver(OldClientId),
            Core(Saturate),
            Core(AddWithoutReading),
            Core(RestoredAtOnce),
            Driver(MissedTwice),
            Driver(NoKeysOfRollback),
            Driver(MoveByReinserting),
            Driver(DeleteBySubtracting),
            Driver(NoTrimAfterErasure),
            Driver(NoDepartures),
            Driver(FirstPartOnly),
            Driver(NoIdentity),
            Driver(NoExpiry),
        ];
        all.into_iter().find(|plant| plant.number() == number)
    }

    fn number(self) -> usize {
        match self {
            Self::Core(bug) => bug as usize,
            Self::Driver(bug) => bug as usize,
        }
    }

    /// The bug, if it is planted by a switch, which only builds with debug assertions have.
    #[must_use]
    pub fn switch(self) -> Option<Bug> {
        match self {
            Self::Core(bug) if bug.has_switch() => Some(bug),
            _ => None,
        }
    }
}
