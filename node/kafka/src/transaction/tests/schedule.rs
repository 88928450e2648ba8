//! Turns a seed into steps.
//!
//! An *episode* is two transactions of one producer. The first may have a stalled request. That request continues at
//! some [`Moment`] of the second, when copies of all the first one's requests arrive too.

use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};

use super::gateways::{Planted, Point};
use super::late::{Delay, Kind, Late};
use super::{PARTITIONS, PRODUCERS};
use crate::planted::Bug;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Ending {
    Commit,
    Abort,
    /// The producer asks for a new epoch.
    Raise,
    /// A new producer takes the id.
    Fence,
    /// A new producer takes the id while a commit is unanswered.
    FenceCommit,
    Timeout,
}

/// Where a request's gateway freezes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stall {
    pub point: Point,
    pub skipped: u32,
    /// Whether the producer sends the request again, to another gateway.
    pub is_retried: bool,
}

#[derive(Clone, Debug)]
pub(super) enum Step {
    /// A new producer takes the id, with a timeout that ends its transaction if `times_out`.
    Init {
        times_out: bool,
    },
    Begin {
        partitions: Vec<usize>,
        has_group: bool,
    },
    Produce(usize, Option<Stall>),
    CommitOffset(Option<Stall>),
    End(Ending, Option<Stall>),
    /// The gateway of the stalled request continues, or else crashes.
    Resume {
        crashes: bool,
    },
    /// Copies of the requests of the last ended transaction arrive.
    Replay,
    /// Checks stable offsets, following readers and the group's offsets.
    Audit,
    ProducePlain,
    /// One reader fetches once, without the other requests of an audit, which refresh its gateway.
    Follow,
    ReadFromStart,
    Trim,
    Crash,
    /// Another client's request arrives late.
    Late(Late),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Moment {
    BeforeBegin,
    BeforeRecords,
    BeforeEnd,
    AfterEnd,
}

#[derive(Clone, Copy)]
enum Stalled {
    Nothing,
    Batch(Stall),
    Offset(Stall),
    End(Stall),
}

pub(super) struct Episode {
    /// The first one gets a stalled batch.
    partitions: Vec<usize>,
    /// The batches for the first partition, apart from a stalled one.
    batches: u32,
    stalled: Stalled,
    ending: Ending,
    moment: Moment,
    crashes: bool,
    late: Option<Late>,
}

fn pick<T: Clone>(rng: &mut StdRng, options: &[T]) -> T {
    options.choose(rng).unwrap().clone()
}

impl Episode {
    pub fn random(rng: &mut StdRng) -> Self {
        use Ending::{Abort, Commit, Fence, FenceCommit, Raise, Timeout};
        use Point::*;

        let mut partitions = Vec::from_iter(0..PARTITIONS);
        partitions.shuffle(rng);
        partitions.truncate(rng.random_range(2..=PARTITIONS));
        let ending = pick(rng, &[Commit, Commit, Commit, Abort, Abort, Abort, Raise, Fence, FenceCommit, Timeout]);
        let commits = matches!(ending, Commit | FenceCommit);
        // A client commits only once all its requests are answered.
        let is_retried = commits || rng.random();
        let skipped = rng.random_range(0..2);
        let stalled = match if ending == FenceCommit { 2 } else { rng.random_range(0..5) } {
            0 | 1 => {
                let point = pick(rng, &[Tail, ReadProducer, ReadPrev, ReadHold, AppendBatch, AppendBatch]);
                Stalled::Batch(Stall { point, skipped: if point == Tail { skipped } else { 0 }, is_retried })
            }
            // A new producer's request that is late would rightly fence its own repetition.
            2 | 3 if !matches!(ending, Fence | Timeout) => {
                let mut points = vec![AppendState, ReadHold, Tail, AppendSettlement, Release];
                if !commits {
                    points.extend([ReadProducer, AppendMarker, Remove]);
                }
                let point = pick(rng, &points);
                Stalled::End(Stall { point, skipped: if point == AppendSettlement { 0 } else { skipped }, is_retried })
            }
            _ => Stalled::Offset(Stall { point: AppendOffsets, skipped: 0, is_retried }),
        };
        let moment = pick(rng, &[Moment::BeforeBegin, Moment::BeforeRecords, Moment::BeforeEnd, Moment::AfterEnd]);
        let (batches, crashes) = (rng.random_range(0..=2), rng.random_ratio(1, 5));
        Self { partitions, batches, stalled, ending, moment, crashes, late: None }
    }

    /// A random episode, during whose first transaction another client's request arrives late.
    pub fn with_late(late: Late, rng: &mut StdRng) -> Self {
        Self { late: Some(late), ..Self::random(rng) }
    }

    /// A random episode with the race that the bug needs.
    pub fn aimed_at(planted: Planted, rng: &mut StdRng) -> Self {
        let at = |point| Stall { point, skipped: 0, is_retried: false };
        let random = Self { batches: rng.random_range(1..=2), crashes: false, ..Self::random(rng) };
        let aborting = pick(rng, &[Ending::Abort, Ending::Raise, Ending::Fence]);
        let Planted::Switch(bug) = planted else {
            return Self { stalled: Stalled::Nothing, ending: aborting, ..random };
        };
        let (stalled, ending, moment) = match bug {
            Bug::ChecksOnlyAtArrival => (Stalled::Batch(at(Point::ReadProducer)), aborting, Moment::BeforeBegin),
            Bug::NoMarkerWithoutRecords => (Stalled::Batch(at(Point::AppendBatch)), aborting, Moment::BeforeBegin),
            Bug::ReleasesBeforeRemoval => (Stalled::End(at(Point::Remove)), Ending::Abort, random.moment),
            Bug::ReleasesUnchecked => (Stalled::End(at(Point::ReadHold)), Ending::Commit, Moment::BeforeEnd),
            Bug::EndsAnyTransaction => (Stalled::Nothing, Ending::Commit, Moment::BeforeEnd),
            Bug::MarkerLacksSequence => (Stalled::Nothing, Ending::Abort, Moment::BeforeRecords),
            Bug::TimeoutKeepsEpoch => (Stalled::Nothing, Ending::Timeout, random.moment),
            Bug::IgnoresFreezes => return Self::with_late(Late { kind: Kind::DeleteTopic, delay: Delay::Unread }, rng),
            Bug::OverwritesNewer => return Self::with_late(Late { kind: Kind::Init, delay: Delay::Network }, rng),
        };
        let batches = if matches!(stalled, Stalled::Batch(_)) { 0 } else { random.batches };
        Self { batches, stalled, ending, moment, ..random }
    }

    fn steps(&self, rng: &mut StdRng) -> Vec<Step> {
        let mut steps = Vec::new();
        let begin = |has_group| Step::Begin { partitions: self.partitions.clone(), has_group };
        let arrive_if = |steps: &mut Vec<Step>, moment| {
            if moment == self.moment {
                steps.extend([Step::Resume { crashes: self.crashes }, Step::Replay, Step::Audit]);
            }
        };

        // The first transaction. The audit makes the readers read its records ahead.
        if self.ending == Ending::Timeout {
            steps.push(Step::Init { times_out: true });
        }
        steps.push(begin(true));
        for (index, &partition) in self.partitions.iter().enumerate() {
            let batches = if index == 0 { self.batches } else { rng.random_range(0..=1) };
            steps.extend((0..batches).map(|_| Step::Produce(partition, None)));
        }
        if let Stalled::Offset(stall) = self.stalled {
            steps.push(Step::CommitOffset(Some(stall)));
        } else if rng.random() {
            steps.push(Step::CommitOffset(None));
        }
        if let Stalled::Batch(stall) = self.stalled {
            steps.push(Step::Produce(self.partitions[0], Some(stall)));
        }
        steps.extend(self.late.map(Step::Late));
        let stall = if let Stalled::End(stall) = self.stalled { Some(stall) } else { None };
        steps.extend([Step::Audit, Step::End(self.ending, stall)]);

        // A client that has given a batch up does not know its next sequence number, and needs a new epoch.
        let gave_up = matches!(self.stalled, Stalled::Batch(Stall { is_retried: false, .. }));
        if self.ending == Ending::Timeout || gave_up && self.ending == Ending::Abort {
            steps.push(Step::Init { times_out: false });
        }

        // The second one, which nothing of the first may affect.
        arrive_if(&mut steps, Moment::BeforeBegin);
        let has_group = rng.random();
        steps.push(begin(has_group));
        arrive_if(&mut steps, Moment::BeforeRecords);
        steps.extend(self.partitions.iter().map(|&partition| Step::Produce(partition, None)));
        if has_group && rng.random() {
            steps.push(Step::CommitOffset(None));
        }
        arrive_if(&mut steps, Moment::BeforeEnd);
        steps.push(Step::End(pick(rng, &[Ending::Commit, Ending::Commit, Ending::Abort]), None));
        arrive_if(&mut steps, Moment::AfterEnd);
        steps
    }
}

/// Deals the episodes to the producers, and merges their steps with each other and with those of other clients.
pub(super) fn interleave(mut episodes: Vec<Episode>, rng: &mut StdRng) -> Vec<(usize, Step)> {
    use Step::{Crash, Follow, ProducePlain, ReadFromStart, Trim};

    episodes.shuffle(rng);
    let mut own = vec![vec![Step::Init { times_out: false }]; PRODUCERS];
    for (index, episode) in episodes.iter().enumerate() {
        own[index % PRODUCERS].extend(episode.steps(rng));
    }
    let mut turns = Vec::from_iter((0..PRODUCERS).flat_map(|producer| vec![producer; own[producer].len()]));
    turns.shuffle(rng);
    let mut own = Vec::from_iter(own.into_iter().map(Vec::into_iter));
    let mut steps = Vec::new();
    for producer in turns {
        steps.extend(own[producer].next().map(|step| (producer, step)));
        let other = match rng.random_range(0..100) {
            0..15 => ProducePlain,
            15..25 => Follow,
            25..27 => ReadFromStart,
            27..30 => Trim,
            30 => Crash,
            _ => continue,
        };
        steps.push((producer, other));
    }
    steps
}
