//! The state that results from a site's history: objects, unstable transactions, the progress of each run, and
//! unanswered calls. A snapshot is an encoded ledger.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::recent::{Recent, RecentWrite};
use super::record::{self, FormatError, Record, Transaction};
use crate::message::{Body, Call};
use crate::{Author, Blob, Day, Dot, Json, Name, Object, ObjectMap, RunId, Scope, Source, Stamp, Stop, Vector};

/// The size of a run, for limits.
pub(super) const RUN_BYTES: usize = 256;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Run {
    day: Day,
    /// The highest count in the history.
    pub(super) last: u64,
    /// The highest stable count.
    pub(super) stable: u64,
    /// The counts whose transactions are in the history only as empty ones.
    empty: BTreeSet<u64>,
    /// The count and the answer of the last call whose answer is stable.
    pub(super) answer: Option<(u64, Result<Json, Stop>)>,
}

/// A transaction or an answer, until it is stable.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Effect {
    pub(super) stamp: Stamp,
    /// The run of the transaction, or of the answered call.
    pub(super) run: RunId,
    count: u64,
    pub(super) body: Body,
    answer: Option<Result<Json, Stop>>,
}

impl Effect {
    /// The run and count by which aliases refer to it.
    fn name(&self) -> Option<(RunId, u64)> {
        (self.answer.is_none() && self.body != Body::Empty).then_some((self.run, self.count))
    }
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Metadata {
    vector: Vector,
    stable: Vector,
    /// The highest time in `vector`.
    time: u64,
    /// The highest time in `stable`.
    stable_time: u64,
    runs: BTreeMap<RunId, Run>,
    /// The unstable effects, by their sequence number in the history.
    unstable: BTreeMap<u64, Effect>,
    effects: u64,
    /// The dots that are not in `stable`, and the effects that they would make stable.
    dots: BTreeMap<Dot, u64>,
    /// The full transactions among `unstable`.
    named: BTreeMap<(RunId, u64), u64>,
    calls: VecDeque<(RunId, u64, Arc<Call>)>,
    /// The size of `unstable` and `calls`.
    waiting_bytes: usize,
    answer_bytes: usize,
}

/// The state of a site as of a position in its history.
#[derive(Debug, Default)]
pub struct Ledger {
    meta: Metadata,
    /// The stable objects, overlaid with the unstable effects.
    store: ObjectMap,
}

fn answer_size(answer: Option<&(u64, Result<Json, Stop>)>) -> usize {
    answer.map_or(0, |(_, outcome)| outcome.as_ref().map_or_else(|stop| stop.to_string().len(), |value| value.len()))
}

impl Clone for Ledger {
    fn clone(&self) -> Self {
        Self::of(self.meta.clone(), self.store.share())
    }
}

impl Ledger {
    fn of(meta: Metadata, objects: Vec<(Name, Arc<Object>)>) -> Self {
        let mut store = ObjectMap::of(objects);
        for effect in meta.unstable.values() {
            effect.body.writes().iter().for_each(|write| store.push(effect.stamp, write));
        }
        Self { meta, store }
    }

    /// The bytes of a snapshot.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let is_extended = self.store.objects().any(|(_, object)| object.has_reserved())
            || self.meta.unstable.values().any(|effect| effect.body.has_reserved());
        record::encode(&(&self.meta, self.store.share()), is_extended)
    }

    /// The ledger of a snapshot.
    ///
    /// # Errors
    /// [`FormatError`].
    pub fn decode(bytes: &[u8]) -> Result<Self, FormatError> {
        record::decode(bytes).map(|(meta, objects)| Self::of(meta, objects))
    }

    /// All dots.
    #[must_use]
    pub fn vector(&self) -> &Vector {
        &self.meta.vector
    }

    /// The dots that are known to be stable.
    #[must_use]
    pub fn stable(&self) -> &Vector {
        &self.meta.stable
    }

    /// The objects as of [`Ledger::stable`].
    #[must_use]
    pub fn store(&self) -> &ObjectMap {
        &self.store
    }

    pub(super) fn time(&self) -> u64 {
        self.meta.time
    }

    pub(super) fn stable_time(&self) -> u64 {
        self.meta.stable_time
    }

    pub(super) fn run(&self, run: RunId) -> Option<&Run> {
        self.meta.runs.get(&run)
    }

    pub(super) fn last(&self, run: RunId) -> u64 {
        self.run(run).map_or(0, |run| run.last)
    }

    /// Whether the history has a transaction with its operations.
    pub(super) fn has_in_full(&self, run: RunId, count: u64) -> bool {
        self.run(run).is_some_and(|run| count <= run.last && !run.empty.contains(&count))
    }

    pub(super) fn bytes(&self) -> usize {
        let meta = &self.meta;
        self.store.bytes().saturating_add(meta.waiting_bytes + meta.answer_bytes + RUN_BYTES * meta.runs.len())
    }

    /// The size of an object in bytes, including its unstable writes.
    #[must_use]
    pub fn size_of(&self, name: &Name) -> usize {
        let top = self.store.patch(name.as_str()).map(|patch| patch.added.size());
        self.store.get(name.as_str()).map_or(0, |object| object.size()) + top.unwrap_or(0)
    }

    /// Whether a name has a text that is not deleted.
    #[must_use]
    pub fn has_text(&self, name: &Name) -> bool {
        self.store.view(name.as_str()).has_text()
    }

    pub(super) fn unstable(&self) -> usize {
        self.meta.unstable.len()
    }

    pub(super) fn open_calls(&self) -> usize {
        self.meta.calls.len()
    }

    pub(super) fn next_call(&self) -> Option<&(RunId, u64, Arc<Call>)> {
        self.meta.calls.front()
    }

    /// Applies the next record of the history. Records without a dot are ignored.
    pub(super) fn add(&mut self, record: Record) {
        let meta = &mut self.meta;
        record.dot().into_iter().for_each(|dot| meta.vector.add(dot));
        match record {
            Record::Txn(dot, Transaction { run: id, day, count, time, body }) => {
                let run = meta.runs.entry(id).or_default();
                match &body {
                    Body::Empty if count > run.last => _ = run.empty.insert(count),
                    Body::Empty => {}
                    _ => _ = run.empty.remove(&count),
                }
                run.day = run.day.max(day);
                run.last = run.last.max(count);
                if let Body::Call(call) = &body {
                    meta.waiting_bytes += body.cost();
                    meta.calls.push_back((id, count, call.clone()));
                }
                self.add_unstable(dot, Effect { stamp: Stamp { time, run: id }, run: id, count, body, answer: None });
            }
            Record::Alias(dot, run, count) => {
                meta.dots.extend(meta.named.get(&(run, count)).map(|effect| (dot, *effect)));
            }
            Record::Answer { dot, call: (run, count), time, writes, outcome } => {
                let at = meta.calls.iter().position(|call| (call.0, call.1) == (run, count));
                if let Some((.., call)) = at.and_then(|at| meta.calls.remove(at)) {
                    meta.waiting_bytes -= Body::Call(call).cost();
                }
                let stamp = Stamp { time, run: dot.site.into() };
                self.add_unstable(dot, Effect { stamp, run, count, body: Body::Writes(writes), answer: Some(outcome) });
            }
            _ => {}
        }
    }

    fn add_unstable(&mut self, dot: Dot, effect: Effect) {
        let meta = &mut self.meta;
        meta.effects += 1;
        meta.time = meta.time.max(effect.stamp.time);
        meta.waiting_bytes += effect.body.cost();
        meta.dots.insert(dot, meta.effects);
        meta.named.extend(effect.name().map(|name| (name, meta.effects)));
        effect.body.writes().iter().for_each(|write| self.store.push(effect.stamp, write));
        meta.unstable.insert(meta.effects, effect);
    }

    /// Marks these dots as stable, applies the newly stable effects in the order of the history, and returns them.
    pub(super) fn stabilize(&mut self, more: &Vector) -> Vec<Effect> {
        self.stabilize_into(more, &mut Recent::default())
    }

    /// Like [`Ledger::stabilize`], and adds the writes to `recent`.
    pub(super) fn stabilize_into(&mut self, more: &Vector, recent: &mut Recent) -> Vec<Effect> {
        let meta = &mut self.meta;
        if meta.stable.covers(more) {
            return Vec::new();
        }
        meta.stable.join(&more.meet(&meta.vector));
        let mut order = BTreeMap::new();
        for last in meta.stable.dots() {
            order.extend(
                meta.dots.extract_if(Dot { n: 0, ..last }..=last, |_, _| true).map(|(dot, effect)| (effect, dot)),
            );
        }
        let (effects, dots): (Vec<Effect>, Vec<Dot>) =
            order.iter().filter_map(|(effect, dot)| Some((meta.unstable.remove(effect)?, *dot))).unzip();
        for (effect, dot) in effects.iter().zip(dots) {
            for write in effect.body.writes() {
                let fingerprint = |store: &ObjectMap| {
                    store.get(write.name.as_str()).map(|object| object.fingerprint()).unwrap_or_default()
                };
                let before = fingerprint(&self.store);
                self.store.apply(effect.stamp, write);
                let after = fingerprint(&self.store);
                recent.push(RecentWrite { dot, stamp: effect.stamp, write: write.clone(), before, after });
                self.store.retire(effect.stamp, write);
            }
            meta.stable_time = meta.stable_time.max(effect.stamp.time);
            meta.waiting_bytes -= effect.body.cost();
            effect.name().into_iter().for_each(|name| _ = meta.named.remove(&name));
            let Some(run) = meta.runs.get_mut(&effect.run) else { continue };
            run.stable = run.stable.max(effect.count);
            if let Some(outcome) = &effect.answer
                && run.answer.as_ref().is_none_or(|(count, _)| *count < effect.count)
            {
                let old = run.answer.replace((effect.count, outcome.clone()));
                meta.answer_bytes = meta.answer_bytes + answer_size(run.answer.as_ref()) - answer_size(old.as_ref());
            }
        }
        effects
    }

    /// Forgets the runs before a day, except those that a cache may still wait for.
    pub(super) fn forget(&mut self, before: Day) {
        let meta = &mut self.meta;
        let calls = meta.calls.iter().map(|(run, ..)| *run);
        let awaited: BTreeSet<RunId> = meta.unstable.values().map(|effect| effect.run).chain(calls).collect();
        meta.runs.retain(|id, run| run.day >= before || awaited.contains(id));
        meta.answer_bytes = meta.runs.values().map(|run| answer_size(run.answer.as_ref())).sum();
    }

    pub(super) fn compact(&mut self, name: &Name, count: usize, merged: Option<Blob>) {
        self.store.change(name, |object| object.compact(count, merged));
    }
}

/// Procedures see the whole history, and may write every name.
impl Source for Ledger {
    fn store(&self) -> &ObjectMap {
        &self.store
    }

    fn locate(&self, _: &str) -> Result<Option<&Scope>, Stop> {
        Ok(None)
    }

    fn may_write(&self, _: &str) -> bool {
        true
    }

    /// Each answer adds a dot, so no two calls run on the same vector.
    fn author(&self) -> Author {
        Author { id: crate::ids::hash(&self.meta.vector), serial: 0 }
    }
}
