//! Plants bugs of the cores from outside: it changes their inputs and outputs so that they behave like the naive
//! version.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use flexlog_cache_core::message::{Body, Point, Resume, ToCache, ToSite};
use flexlog_cache_core::planted::Bug;
use flexlog_cache_core::site::{
    Input, Ledger, Limits, Mark, Output, Position, Record, SiteCore, Stream, TICK, Transaction,
};
use flexlog_cache_core::{Day, Op, RunId, Scope, Table, frame};

use crate::commits::CommitSet;
use crate::users::{self, NAMES, USERS};
use crate::world::World;
use crate::{Plant, Violation, sites};

/// [`Bug::FirstDotOnly`]: a core sees aliases with this bit set in their count, so they name no transaction.
const UNKNOWN_COUNT: u64 = 1 << 40;
/// [`Bug::MarkAfterSnapshot`]: a snapshot is this many ticks older than its mark.
const SNAPSHOT_AGE: usize = (500 / TICK) as usize;

/// The planted bug, and the state that planting it needs.
#[derive(Default)]
pub(crate) struct Injection {
    bug: Option<Bug>,
    /// The first day that each cache has received since its start.
    pub(crate) first_days: BTreeMap<usize, Day>,
    /// The transactions that were appended in full.
    transactions: BTreeMap<(RunId, u64), Transaction>,
    /// The run that each session submits to.
    runs: BTreeMap<u64, RunId>,
    /// The ledger of each process at its last ticks.
    ledgers: BTreeMap<usize, VecDeque<Ledger>>,
    /// The processes that have met dots of their own site which they lack.
    behind: BTreeSet<usize>,
}

impl Injection {
    pub(crate) fn new(plant: Option<Plant>) -> Self {
        let bug = if let Some(Plant::Core(bug)) = plant { Some(bug) } else { None };
        Self { bug, ..Self::default() }
    }

    /// Changes the first mark of a site that joins.
    pub(crate) fn inject_into_first_mark(&self, mark: &mut Mark) {
        if self.bug == Some(Bug::BeginAtOnce) {
            mark.group.members.entry(mark.site).and_modify(|member| member.has_begun = true);
        }
    }

    /// Changes a record that a site appends.
    fn inject_into_append(&mut self, bytes: Arc<[u8]>) -> Arc<[u8]> {
        let forged = match (self.bug, Record::decode(&bytes)) {
            (Some(Bug::FirstDotOnly), Ok(Record::Alias(dot, run, count))) => {
                Record::Alias(dot, run, count & !UNKNOWN_COUNT)
            }
            (Some(Bug::NoAlias), Ok(Record::Alias(dot, run, count))) => match self.transactions.get(&(run, count)) {
                Some(txn) => Record::Txn(dot, txn.clone()),
                None => return bytes,
            },
            (Some(Bug::NoAlias), Ok(Record::Txn(_, txn))) if txn.body != Body::Empty => {
                self.transactions.insert((txn.run, txn.count), txn);
                return bytes;
            }
            _ => return bytes,
        };
        forged.encode().into()
    }
}

impl World {
    /// Applies the planted bug to a site's input. `None` drops the input.
    pub(crate) fn inject_into_site_input(
        &mut self,
        process: usize,
        mut input: Input,
    ) -> Result<Option<Input>, Violation> {
        let (Some(bug), Some(core)) = (self.injection.bug, &self.processes[process].core) else {
            return Ok(Some(input));
        };
        let logged = &self.sites[self.processes[process].site].log.vector;
        match (bug, &mut input) {
            (_, Input::Peer(stream, _, bytes)) => {
                let Ok(record) = Record::decode(bytes) else { return Ok(Some(input)) };
                let Some(forged) = self.inject_into_peer_record(process, *stream, record) else { return Ok(None) };
                *bytes = forged.encode();
            }
            (Bug::FirstDotOnly, Input::Record(_, bytes)) => {
                if let Ok(Record::Alias(dot, run, count)) = Record::decode(bytes) {
                    *bytes = Record::Alias(dot, run, count | UNKNOWN_COUNT).encode();
                }
            }
            (Bug::RestoredAtOnce, Input::Record(..)) if self.injection.behind.contains(&process) => return Ok(None),
            (Bug::MarkAfterSnapshot, Input::Day(_)) => {
                let ledgers = self.injection.ledgers.entry(process).or_default();
                ledgers.push_front(core.ledger().clone());
                ledgers.truncate(SNAPSHOT_AGE);
            }
            (Bug::NoWait, Input::Message(_, ToSite::Probe(point) | ToSite::Resume(Resume { point, .. }), _))
                if !logged.covers(&point.vector) =>
            {
                *point = Point::default();
            }
            (Bug::BarePrefix, Input::Entered(_, user)) => {
                widen(&mut user.read);
                widen(&mut user.write);
            }
            (Bug::AddWithoutReading, Input::Message(_, ToSite::Submit { body: Body::Writes(writes), .. }, _)) => {
                for op in Arc::make_mut(writes).iter_mut().flat_map(|write| &mut Arc::make_mut(write).ops) {
                    if let Op::Put { table: Table::Set, seen, value: Some(_), .. } = op {
                        seen.clear();
                    }
                }
            }
            (Bug::NoGaps, Input::Message(session, ToSite::Run { secret, .. }, _)) => {
                self.injection.runs.insert(session.0, secret.run());
            }
            // A predecessor that was stable and that the site lacks was lost with other sites.
            (Bug::NoGaps, Input::Message(session, ToSite::Submit { count, .. }, _)) => {
                let run = self.injection.runs.get(&session.0);
                let before = run.and_then(|run| self.model.by_count.get(&(*run, count.saturating_sub(1))));
                let lost = self.losses.exposed_in_any_form - self.model.named_by(logged);
                if before.is_some_and(|before| lost.has(*before)) {
                    self.reply(session.0 as usize, &ToCache::Later("earlier ones are missing".to_owned()))?;
                    return Ok(None);
                }
            }
            _ => {}
        }
        Ok(Some(input))
    }

    /// Applies the planted bug to a replicated record. `None` drops the record.
    fn inject_into_peer_record(&mut self, process: usize, stream: Stream, mut record: Record) -> Option<Record> {
        let core = self.processes[process].core.as_ref()?;
        let (own, vector) = (core.mark(), core.ledger().vector());
        let logged = &self.sites[self.processes[process].site].log.vector;
        let is_among = |commits: CommitSet, txn: &Transaction| {
            self.model.by_count.get(&(txn.run, txn.count)).is_some_and(|commit| commits.has(*commit))
        };
        let has_in_full = |txn: &Transaction| is_among(self.model.within(logged), txn);
        let has_in_any_form = |txn: &Transaction| is_among(self.model.named_by(logged), txn);
        let origin = record.dot().map(|dot| dot.site);
        match (self.injection.bug?, &mut record) {
            (Bug::NoRelay, _) if origin.is_some_and(|origin| origin != stream.site) => return None,
            (Bug::CutAtRemoval, _) if origin.is_some_and(|origin| own.group.removed.contains(&origin)) => return None,
            // Otherwise the site would notice the records that it has skipped.
            (Bug::NoRelay | Bug::CutAtRemoval, Record::Mark(mark)) => mark.vector = mark.vector.meet(vector),
            (Bug::MarksWithoutRemovals, Record::Mark(mark)) => mark.group.removed.clear(),
            (Bug::RestoredAtOnce, Record::Mark(mark)) if mark.vector.get(own.site) > vector.get(own.site) => {
                self.injection.behind.insert(process);
            }
            (Bug::EmptyIsFinal, Record::Txn(dot, txn)) if txn.body != Body::Empty && has_in_any_form(txn) => {
                return Some(Record::Alias(*dot, txn.run, txn.count));
            }
            (Bug::EmptyAsAlias, Record::Txn(dot, txn)) if has_in_full(txn) => {
                return Some(Record::Alias(*dot, txn.run, txn.count));
            }
            (Bug::FirstDotOnly, Record::Txn(dot, txn)) if txn.body != Body::Empty && has_in_full(txn) => {
                return Some(Record::Alias(*dot, txn.run, txn.count | UNKNOWN_COUNT));
            }
            (Bug::FirstDotOnly, Record::Alias(_, _, count)) => *count |= UNKNOWN_COUNT,
            _ => {}
        }
        Some(record)
    }

    /// Applies the planted bug to a site's output.
    pub(crate) fn inject_into_site_output(&mut self, process: usize, output: Output) -> Output {
        match (self.injection.bug, output) {
            (Some(_), Output::Append(tail, records)) => Output::Append(
                tail,
                records.into_iter().map(|bytes| self.injection.inject_into_append(bytes)).collect(),
            ),
            (Some(Bug::MarkAfterSnapshot), Output::Snapshot(mark, ledger)) => {
                let older = self.injection.ledgers.get(&process).and_then(|ledgers| ledgers.back().cloned());
                Output::Snapshot(mark, older.map_or(ledger, Box::new))
            }
            (Some(Bug::SnapshotWithoutRuns), Output::Snapshot(position, mut ledger)) => {
                if let Some(core) = &self.processes[process].core {
                    *ledger = without_runs(core.mark(), &ledger);
                }
                Output::Snapshot(position, ledger)
            }
            (_, output) => output,
        }
    }

    /// Applies the planted bug to a frame for a cache. Messages of several frames stay as they are.
    pub(crate) fn inject_into_frame(&mut self, client: usize, frame: Vec<u8>) -> Vec<u8> {
        let (Some(bug), Some(app), [0, bytes @ ..]) = (self.injection.bug, &self.clients[client].app, &frame[..])
        else {
            return frame;
        };
        let Some(mut message) = frame::decode::<ToCache>(bytes) else { return frame };
        let update = match &mut message {
            ToCache::Welcome(welcome) => {
                if bug == Bug::AnyUser {
                    USERS[self.clients[client].user].clone_into(&mut welcome.access.who);
                }
                &mut welcome.update
            }
            ToCache::Update(update) => update,
            _ => return frame,
        };
        match bug {
            Bug::OwnStaysOnTop => update.runs.clear(),
            Bug::OwnTimeOnly => update.time = app.core.time(),
            Bug::OneRun => update.day = *self.injection.first_days.entry(client).or_insert(update.day),
            _ => {}
        }
        [&[0][..], &frame::encode(&message)].concat()
    }
}

/// Adds all names that merely begin like one of the rights.
fn widen(rights: &mut Vec<Scope>) {
    let has_prefix = |name: &&str| rights.iter().any(|right| name.starts_with(right.as_str()));
    let names: Vec<&str> = NAMES.into_iter().filter(has_prefix).collect();
    rights.extend(users::scopes(&names));
}

/// The ledger as a standby has it after a mark that says that all runs are forgotten.
fn without_runs(mark: &Mark, ledger: &Ledger) -> Ledger {
    let mark = Mark { vector: ledger.vector().clone(), stable: ledger.stable().clone(), ..mark.clone() };
    let forgetting = Record::Mark(Box::new(Mark { forgotten: Day(u32::MAX), ..mark.clone() }));
    let config = sites::config(0, mark.cluster, Limits::default());
    let mut standby = SiteCore::new(config, 0, (Position::default(), mark), ledger.clone());
    standby.handle(0, Input::Record(Position::default(), forgetting.encode()));
    standby.ledger().clone()
}
