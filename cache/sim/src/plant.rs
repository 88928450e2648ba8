//! The naive versions of the 33 executions in `docs/internals/cache-protocol.md`: mistakes of the cores, and of what drives them.

use flexlog_cache_core::mistake::Mistake;

/// A mistake of a simulated driver, by the number of the execution that it fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DriverMistake {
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
}

/// A mistake to plant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Plant {
    /// In the cores.
    Core(Mistake),
    /// In their drivers.
    Driver(DriverMistake),
}

impl Plant {
    /// The naive version of an execution, counted from 1.
    #[must_use]
    pub fn numbered(number: usize) -> Option<Self> {
        use {DriverMistake::*, Mistake::*, Plant::*};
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
        ];
        all.into_iter().find(|plant| plant.number() == number)
    }

    fn number(self) -> usize {
        match self {
            Self::Core(mistake) => mistake as usize,
            Self::Driver(mistake) => mistake as usize,
        }
    }

    pub(crate) fn in_core(self) -> Option<Mistake> {
        if let Self::Core(mistake) = self { Some(mistake) } else { None }
    }
}
