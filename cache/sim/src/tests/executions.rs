//! One execution for each numbered bug in `plant.rs`: a seed finds the bug, and passes without it.

use flexlog_cache_core::planted::Bug::*;

use crate::DriverBug::*;
use crate::Invariant::{self, *};
use crate::Plant::{self, Core, Driver};
use crate::run;

/// The number of seeds to search when a change to a core or the simulator has altered what a seed does.
const SEARCHED: u64 = 3000;

/// The execution, its planted bug, a seed that is known to find it, and by which invariant.
const EXECUTIONS: [(usize, Plant, u64, Invariant); 42] = [
    (1, Core(NoAlias), 9, Once),
    (2, Core(FirstDotOnly), 11, Convergent),
    (3, Core(NoRelay), 4, Closed),
    (4, Core(OwnStaysOnTop), 1, Snapshot),
    (5, Core(NoWait), 3, Forward),
    (6, Core(SnapshotWithoutRuns), 323, Once),
    (7, Core(RunOutlivesStart), 15, Gapless),
    (8, Driver(BlindAppend), 1, Gapless),
    (9, Core(CutAtRemoval), 3, Closed),
    (10, Driver(OldId), 0, Gapless),
    (11, Core(EmptyIsFinal), 9, Once),
    (12, Core(NoCascade), 23, Snapshot),
    (13, Core(EmptyAsAlias), 9, Convergent),
    (14, Driver(KeepReads), 2, Snapshot),
    (15, Driver(NoPins), 1, Live),
    (16, Driver(NewestState), 162, Live),
    (17, Core(MarkAfterSnapshot), 3, Gapless),
    (18, Core(MarksWithoutRemovals), 1, Live),
    (19, Core(OneRun), 6, Notified),
    (20, Core(DayFalls), 57, Once),
    (21, Core(NoGaps), 133, Live),
    (22, Core(OnlyHomeRemovalCounts), 3, Once),
    (23, Core(BeginAtOnce), 42, Once),
    (24, Core(TornSave), 18, Snapshot),
    (25, Core(OwnTimeOnly), 2, Snapshot),
    (26, Core(MapKeepsWinner), 18, Convergent),
    (27, Driver(SharedDisk), 2, Kept),
    (28, Core(AnyUser), 28, Rights),
    (29, Core(BarePrefix), 1, Rights),
    (30, Driver(OldClientId), 9, Snapshot),
    (31, Core(Saturate), 1, Convergent),
    (32, Core(AddWithoutReading), 2, Convergent),
    (33, Core(RestoredAtOnce), 134, Live),
    (34, Driver(MissedTwice), 1, Snapshot),
    (35, Driver(NoKeysOfRollback), 5, Notified),
    (36, Driver(MoveByReinserting), 12, Snapshot),
    (37, Driver(DeleteBySubtracting), 25, Snapshot),
    (38, Driver(NoTrimAfterErasure), 12, Erased),
    (39, Driver(NoDepartures), 27, Present),
    (40, Driver(FirstPartOnly), 256, KSafe),
    (41, Driver(NoIdentity), 27, Present),
    (42, Driver(NoExpiry), 47, Present),
];

#[test]
fn each_naive_version_is_found_by_a_seed_that_passes_without_it() {
    for (at, (number, plant, known, invariant)) in EXECUTIONS.into_iter().enumerate() {
        assert_eq!((number, Plant::numbered(number)), (at + 1, Some(plant)));
        let finds =
            |seed: &u64| run(*seed, Some(plant), false).violation.is_some_and(|found| found.invariant == invariant);
        let seed = [known].into_iter().chain(0..SEARCHED).find(finds);
        let seed = seed.unwrap_or_else(|| panic!("no seed finds {plant:?} by {invariant:?}"));
        if seed != known {
            println!("execution {number} is now found by seed {seed}");
        }
        assert_eq!(run(seed, None, false).violation, None, "seed {seed}, without {plant:?}");
    }
}
