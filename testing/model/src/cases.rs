//! Which models are explored, how far, and which faults are planted where.

use clap::ValueEnum;

use self::Color::{Narrow, Wide};
use self::Shape::{Deep, Flat};
use crate::explore::{Report, Until, explore};
use crate::fault::Fault;
use crate::sessions::Snapshot::{Appending, Opening, Quiet};
use crate::sessions::{self, Sessions, Snapshot};
use crate::shard::{self, Shard};
use crate::staging::{self, Staging};
use crate::time::{self, Time};
use crate::tree::{self, Tree};

/// A model with its bounds.
#[derive(Clone, Copy, Debug)]
pub struct Case {
    bounds: Bounds,
    /// The rule that is broken in it on purpose.
    pub fault: Option<Fault>,
}

#[derive(Clone, Copy, Debug)]
enum Bounds {
    Shard(shard::Bounds),
    Staging(staging::Bounds),
    Tree(tree::Bounds),
    Sessions(sessions::Bounds),
    Time(time::Bounds),
}

impl Case {
    /// Explores it.
    #[must_use]
    pub fn explore(self, threads: usize, until: Until) -> Report {
        match self.bounds {
            Bounds::Shard(bounds) => explore(self, Shard { bounds, fault: self.fault }, threads, until),
            Bounds::Staging(bounds) => explore(self, Staging { bounds, fault: self.fault }, threads, until),
            Bounds::Tree(bounds) => explore(self, Tree { bounds, fault: self.fault }, threads, until),
            Bounds::Sessions(bounds) => explore(self, Sessions { bounds, fault: self.fault }, threads, until),
            Bounds::Time(bounds) => explore(self, Time { bounds, fault: self.fault }, threads, until),
        }
    }

    /// The same bounds with every rule kept.
    #[must_use]
    pub fn sound(self) -> Self {
        Self { fault: None, ..self }
    }

    /// The model's name, and how far it goes in one line.
    #[must_use]
    pub fn describe(self) -> (&'static str, String) {
        match self.bounds {
            Bounds::Shard(bounds) => ("shard", bounds.to_string()),
            Bounds::Staging(bounds) => ("staging", bounds.to_string()),
            Bounds::Tree(bounds) => (bounds.name(), bounds.to_string()),
            Bounds::Sessions(bounds) => ("sessions", bounds.to_string()),
            Bounds::Time(bounds) => ("time", bounds.to_string()),
        }
    }
}

/// Members, replicas, the least view; leaves, tokens, changes of view, restarts, tail questions.
fn shard(of: [usize; 3], limits: [u8; 5]) -> Case {
    let [members, replicas, min_view] = of;
    let [leaves, tokens, changes, restarts, asks] = limits;
    let (leaves, tokens) = (usize::from(leaves), usize::from(tokens));
    let min_view = min_view as u32;
    let bounds = shard::Bounds {
        members,
        replicas,
        min_view,
        leaves,
        tokens,
        changes,
        restarts,
        asks,
        cuts: 0,
        dropping: 0,
        exchanges: false,
        fast: false,
        evictions: 0,
    };
    Case { bounds: Bounds::Shard(bounds), fault: None }
}

/// The same with so many logs that lose their end.
fn cut(cuts: u8, mut case: Case) -> Case {
    if let Bounds::Shard(bounds) = &mut case.bounds {
        bounds.cuts = cuts;
    }
    case
}

/// The same with so many replicas that drop their staged records.
fn dropping(replicas: usize, mut case: Case) -> Case {
    if let Bounds::Shard(bounds) = &mut case.bounds {
        bounds.dropping = replicas;
    }
    case
}

/// The same with the exchange of members during recovery.
fn exchanging(mut case: Case) -> Case {
    if let Bounds::Shard(bounds) = &mut case.bounds {
        bounds.exchanges = true;
    }
    case
}

/// The same on the fast path.
fn fast(mut case: Case) -> Case {
    match &mut case.bounds {
        Bounds::Shard(bounds) => bounds.fast = true,
        Bounds::Staging(bounds) => bounds.fast = true,
        Bounds::Tree(_) | Bounds::Sessions(_) | Bounds::Time(_) => {}
    }
    case
}

fn staging(replicas: usize, appends: usize, failures: u8) -> Case {
    let bounds = staging::Bounds { replicas, appends, failures, fast: false, may_keep: false };
    Case { bounds: Bounds::Staging(bounds), fault: None }
}

/// The same with replicas that may also keep their staged appends.
fn mixed(mut case: Case) -> Case {
    if let Bounds::Staging(bounds) = &mut case.bounds {
        bounds.may_keep = true;
    }
    case
}

#[derive(Clone, Copy)]
enum Shape {
    Flat,
    Deep,
}

#[derive(Clone, Copy)]
enum Color {
    Narrow,
    Wide,
}

/// Tokens of each shard; processes at the root, the inner position and each leaf; tail questions.
fn tree(shape: Shape, color: Color, tokens: [u8; 2], tenures: [u8; 4], asks: u8) -> Case {
    let (inner, wide) = (matches!(shape, Deep), matches!(color, Wide));
    Case {
        bounds: Bounds::Tree(tree::Bounds { inner, wide, tokens, tenures, asks, skips: false, evicts: false }),
        fault: None,
    }
}

/// The same with leaders and owners that may forget the color while it is idle.
fn evicting(mut case: Case) -> Case {
    match &mut case.bounds {
        Bounds::Shard(bounds) => bounds.evictions = 1,
        Bounds::Tree(bounds) => bounds.evicts = true,
        _ => {}
    }
    case
}

/// The same with positions that do not wait for the shard without the color.
fn skipping(mut case: Case) -> Case {
    if let Bounds::Tree(bounds) = &mut case.bounds {
        bounds.skips = true;
    }
    case
}

/// Appends of each clone; lost connections, restarts, failovers.
fn sessions(snapshot: Snapshot, appends: [usize; 2], limits: [u8; 3]) -> Case {
    let [disconnects, restarts, failovers] = limits;
    let bounds =
        sessions::Bounds { snapshot, appends, disconnects, restarts, failovers, expires: false, low_marks: true };
    Case { bounds: Bounds::Sessions(bounds), fault: None }
}

/// The same with a session that may be closed as idle, and then evicted.
fn time(real_time: i8, records: usize, leaders: u8) -> Case {
    Case { bounds: Bounds::Time(time::Bounds { real_time, records, leaders }), fault: None }
}

fn expiring(mut case: Case) -> Case {
    if let Bounds::Sessions(bounds) = &mut case.bounds {
        bounds.expires = true;
    }
    case
}

/// The same with members that forget no token of an open session.
fn without_low_marks(mut case: Case) -> Case {
    if let Bounds::Sessions(bounds) = &mut case.bounds {
        bounds.low_marks = false;
    }
    case
}

/// What is explored in full: some minutes, and some gigabytes of memory.
#[must_use]
pub fn full() -> Vec<Case> {
    vec![
        cut(1, shard([3, 3, 2], [2, 1, 1, 0, 0])),
        cut(2, shard([3, 3, 3], [2, 1, 0, 0, 0])),
        shard([2, 2, 1], [3, 2, 1, 1, 1]),
        shard([2, 3, 1], [2, 1, 2, 1, 1]),
        shard([3, 3, 2], [2, 2, 1, 0, 1]),
        exchanging(shard([3, 4, 3], [2, 1, 1, 0, 0])),
        exchanging(dropping(3, shard([2, 3, 2], [3, 1, 1, 0, 0]))),
        dropping(2, shard([2, 2, 1], [2, 1, 2, 2, 0])),
        dropping(2, cut(1, shard([3, 3, 2], [2, 1, 0, 1, 0]))),
        fast(shard([2, 2, 1], [2, 2, 1, 1, 0])),
        fast(shard([3, 3, 2], [2, 1, 1, 1, 0])),
        fast(dropping(1, shard([2, 2, 1], [2, 1, 2, 1, 0]))),
        evicting(shard([2, 2, 1], [2, 2, 1, 0, 0])),
        evicting(cut(1, shard([2, 2, 2], [2, 1, 0, 1, 0]))),
        mixed(staging(2, 2, 4)),
        fast(mixed(staging(2, 2, 4))),
        fast(mixed(staging(2, 3, 2))),
        fast(mixed(staging(3, 2, 2))),
        tree(Flat, Narrow, [2, 0], [2, 1, 2, 1], 1),
        tree(Flat, Wide, [1, 1], [2, 1, 2, 1], 1),
        tree(Flat, Wide, [1, 1], [3, 1, 2, 1], 0),
        tree(Flat, Wide, [2, 1], [2, 1, 1, 1], 1),
        tree(Deep, Narrow, [2, 0], [2, 2, 2, 1], 0),
        tree(Deep, Wide, [1, 1], [2, 2, 2, 1], 0),
        tree(Deep, Wide, [1, 1], [2, 1, 2, 1], 1),
        skipping(tree(Deep, Narrow, [2, 0], [2, 1, 2, 1], 0)),
        evicting(tree(Flat, Narrow, [2, 0], [3, 1, 2, 1], 0)),
        evicting(tree(Flat, Narrow, [2, 0], [2, 1, 2, 1], 1)),
        evicting(tree(Deep, Narrow, [2, 0], [2, 1, 2, 1], 0)),
        expiring(sessions(Opening, [1, 1], [1, 1, 1])),
        sessions(Quiet, [2, 1], [0, 0, 0]),
        sessions(Appending, [1, 1], [0, 1, 1]),
        without_low_marks(sessions(Quiet, [2, 1], [0, 0, 1])),
        without_low_marks(sessions(Quiet, [2, 1], [0, 1, 0])),
        sessions(Quiet, [1, 1], [0, 2, 1]),
        time(8, 2, 4),
    ]
}

/// Smaller bounds, for tests.
#[must_use]
pub fn quick() -> Vec<Case> {
    vec![
        shard([2, 2, 1], [2, 2, 1, 0, 1]),
        shard([1, 2, 1], [2, 1, 2, 1, 1]),
        tree(Flat, Narrow, [2, 0], [2, 1, 2, 1], 1),
        tree(Flat, Wide, [1, 1], [2, 1, 2, 1], 0),
        tree(Deep, Wide, [1, 1], [2, 1, 2, 1], 0),
        cut(1, shard([2, 2, 2], [2, 1, 0, 0, 0])),
        exchanging(dropping(3, shard([2, 3, 2], [2, 1, 1, 0, 0]))),
        fast(mixed(staging(2, 2, 2))),
        evicting(skipping(tree(Flat, Narrow, [2, 0], [2, 1, 2, 1], 0))),
        evicting(shard([2, 2, 1], [2, 1, 0, 0, 0])),
        fast(shard([2, 2, 1], [2, 1, 1, 1, 0])),
        expiring(sessions(Opening, [1, 1], [0, 0, 1])),
        sessions(Quiet, [1, 1], [0, 1, 0]),
        sessions(Appending, [1, 1], [1, 0, 0]),
        time(5, 2, 3),
    ]
}

/// Every fault, where it is found soon.
#[must_use]
pub fn planted() -> Vec<Case> {
    Fault::value_variants().iter().map(|&fault| Case { fault: Some(fault), ..bounds_for(fault) }).collect()
}

fn bounds_for(fault: Fault) -> Case {
    match fault {
        Fault::NumberWithoutAll | Fault::CommitWithoutAll => shard([2, 2, 1], [1, 1, 0, 0, 0]),
        Fault::AckWithoutRecord
        | Fault::AssignBeforeNewView
        | Fault::LearnerAddedEarly
        | Fault::DoubtTakenForNo
        | Fault::StaleViewAccepted => shard([2, 3, 1], [2, 1, 1, 0, 0]),
        Fault::DoubtIgnored => shard([2, 2, 1], [2, 1, 1, 0, 0]),
        Fault::ReportBeforeFence => shard([2, 2, 1], [2, 1, 0, 1, 0]),
        Fault::FenceForgotten => shard([1, 2, 1], [2, 1, 2, 1, 0]),
        Fault::LearnerNotFenced => shard([1, 2, 1], [2, 1, 2, 0, 0]),
        Fault::NeededLogLeftOut => cut(1, shard([2, 2, 2], [2, 1, 1, 0, 0])),
        Fault::EntryBeforeRecord => fast(shard([2, 2, 1], [1, 1, 0, 1, 0])),
        Fault::InheritedEntryAcknowledged => exchanging(shard([3, 4, 3], [2, 1, 1, 0, 0])),
        Fault::UncommittedRecordDropped => dropping(2, shard([2, 2, 1], [1, 1, 0, 1, 0])),
        Fault::PullsUnordered
        | Fault::PullsOrderedByRequests
        | Fault::DroppedCopyCounted
        | Fault::LostRecordAwaited
        | Fault::OnlyTruncatedDropped
        | Fault::DroppedInSilence
        | Fault::DroppedAsRefused => staging(2, 2, 2),
        Fault::DroppedUnmarked => staging(2, 2, 3),
        Fault::ShortestLog => shard([2, 2, 1], [2, 1, 0, 0, 0]),
        Fault::LearnerNotTruncated => shard([2, 2, 1], [2, 1, 2, 0, 0]),
        Fault::TailByOneMember => shard([2, 2, 1], [2, 1, 1, 0, 1]),
        Fault::EpochReused => shard([2, 2, 1], [2, 2, 0, 0, 0]),
        Fault::OldGrantCounts => tree(Flat, Wide, [1, 2], [2, 1, 1, 1], 0),
        Fault::OwnerEpochReused | Fault::OwnerStartsEarly => tree(Flat, Wide, [1, 1], [2, 1, 1, 1], 0),
        Fault::EndLoadedTooEarly => evicting(shard([2, 2, 1], [1, 1, 0, 0, 0])),
        Fault::EndLeftToOwner => evicting(tree(Flat, Narrow, [2, 0], [2, 1, 1, 1], 0)),
        Fault::HoleOverRecord => tree(Flat, Narrow, [2, 0], [1, 1, 1, 1], 0),
        Fault::ColorsShardSkipped => skipping(tree(Flat, Wide, [1, 1], [2, 1, 1, 1], 0)),
        Fault::TwoEnds => tree(Flat, Wide, [2, 1], [2, 1, 1, 1], 0),
        Fault::SealNotPassed | Fault::InnerAnswersEarly => tree(Deep, Wide, [2, 0], [2, 1, 1, 1], 0),
        Fault::GrantForLater => tree(Flat, Wide, [2, 1], [1, 1, 1, 1], 0),
        Fault::OldParentTaken | Fault::OldChildTaken => tree(Flat, Wide, [1, 1], [2, 1, 2, 1], 0),
        Fault::IdentityIgnored
        | Fault::NumberToAnyConnection
        | Fault::SenderOfReplacedCopy
        | Fault::DigestIgnored
        | Fault::SharedTakenForNotStored
        | Fault::NumberedAfterClosing
        | Fault::AnyLowMarkTrusted
        | Fault::ForgottenBeforeNumbered
        | Fault::ExpiredByOne
        | Fault::ExpiredAfterResend => sessions(Quiet, [1, 1], [0, 0, 0]),
        Fault::DroppedWithoutDigests
        | Fault::LostIdentityMatches
        | Fault::LostIdentityDiffers
        | Fault::EvictedTakenForNotStored => sessions(Quiet, [1, 1], [0, 1, 0]),
        Fault::UncheckedCopyKept | Fault::ClosedBeforeCommit | Fault::LateOpeningTakenForLost => {
            sessions(Opening, [1, 1], [0, 0, 1])
        }
        Fault::ClocksCompared
        | Fault::ReadingStandsForEver
        | Fault::StampedWithReading
        | Fault::ClocklessLeaderIgnored
        | Fault::AgesAdded => time(6, 1, 2),
        Fault::RenewedEarly | Fault::MovedBehindCommitted | Fault::MovedBehindUnknown => {
            without_low_marks(sessions(Quiet, [2, 1], [0, 0, 0]))
        }
    }
}
