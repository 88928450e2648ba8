//! Finds out why calls make no progress.
//!
//! A *blocker* is a call that needs something from outside: a repair, a worker, or its handler. Another call is blocked
//! once all that could let it continue is: the holder of its key, all holders of a limit's slots, or all its callees.
//! One pass from the blockers to their waiters covers every depth, in time linear in the number of unfinished calls.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use serde::{Deserialize, Serialize};

use super::as_text;
use super::listing::waiting;
use crate::core::admin::Admin;
use crate::core::engine::State;
use crate::core::index::Call;
use crate::core::record::Id;

/// What a [`Blocker`] needs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum BlockerKind {
    /// It is stuck until an operator retries or kills it.
    Stuck,
    /// No live worker serves its function in its version.
    Unserved,
    /// Requests to its handler fail.
    Unreachable,
}

/// A call that cannot make progress, and holds up the calls that wait for it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Blocker {
    /// Its id.
    #[serde(with = "as_text")]
    pub id: Id,
    /// Its function.
    pub function: String,
    /// What it needs.
    pub kind: BlockerKind,
    /// The details.
    pub why: String,
    /// Since when, in milliseconds since 1970, if that is known.
    pub since: Option<u64>,
}

impl Blocker {
    /// Its state, as the predicate of a sentence: `is stuck: it panicked`.
    #[must_use]
    pub fn describe(&self) -> String {
        let verb = if self.kind == BlockerKind::Stuck { "is stuck:" } else { "waits for" };
        format!("{verb} {}", self.why)
    }

    /// What an operator can do about it.
    #[must_use]
    pub fn advice(&self) -> String {
        let id = self.id;
        match self.kind {
            BlockerKind::Stuck => format!("See `flexlog-functions show {id}`, then `retry` or `kill` it"),
            BlockerKind::Unserved => format!(
                "Start such a worker, or move the call with `flexlog-functions retry {id} --version N`, or `kill` it if \
                 the function's name is misspelled"
            ),
            BlockerKind::Unreachable => format!("Start or repair the handler, or run `flexlog-functions kill {id}`"),
        }
    }

    /// Explains why the call `waiter` makes no progress, and what to do.
    #[must_use]
    pub fn explain(&self, waiter: Id) -> String {
        let Self { id, function, .. } = self;
        let subject = if waiter == *id {
            format!("call {id}")
        } else {
            format!("call {waiter} is blocked by call {id} of '{function}', which")
        };
        format!("{subject} {}. {}", self.describe(), self.advice())
    }
}

fn kind(state: &State, id: Id, call: &Call) -> Option<BlockerKind> {
    if call.stuck.is_some() {
        Some(BlockerKind::Stuck)
    } else if !state.index.is_served(call) {
        Some(BlockerKind::Unserved)
    } else {
        waiting(state, id, call).failing_since.map(|_| BlockerKind::Unreachable)
    }
}

/// The blocker that the call itself is, if it is one.
pub(super) fn own(state: &State, id: Id) -> Option<Blocker> {
    let call = state.index.call(id)?;
    let kind = kind(state, id, call)?;
    let function = call.init.function.clone();
    let waits = waiting(state, id, call);
    let (why, since) = match kind {
        BlockerKind::Stuck => (call.stuck.clone()?, Some(waits.since)),
        BlockerKind::Unserved if call.init.options.is_unbound => {
            (format!("a worker that serves {function}"), Some(call.at))
        }
        // The index does not know when the last such worker left.
        BlockerKind::Unserved => (format!("a worker that serves {function} in version {}", call.init.version), None),
        BlockerKind::Unreachable => (waits.what.clone(), waits.failing_since),
    };
    Some(Blocker { id, function, kind, why, since })
}

/// What calls wait for. Calls with the same dependency share its [`Wait`].
#[derive(PartialEq, Eq, Hash)]
enum Dependency {
    /// The key that this call holds.
    Key(Id),
    /// The slots of which this call holds the oldest, for calls that must pass these gates.
    Slots(Id, Vec<u128>),
    /// The callees of this call.
    Callees(Id),
}

/// Calls that can continue as soon as any of some other calls ends.
#[derive(Default)]
struct Wait {
    waiters: Vec<Id>,
    /// How many of the awaited calls are not known to be blocked.
    unblocked: usize,
    /// The blocker of the first awaited call that was found to be blocked.
    blocker: Option<Id>,
}

#[derive(Default)]
struct WaitGraph {
    waits: Vec<Wait>,
    by_dependency: HashMap<Dependency, usize>,
    by_awaited: HashMap<Id, Vec<usize>>,
}

impl WaitGraph {
    fn new(state: &State) -> Self {
        let index = &state.index;
        let mut graph = Self::default();
        for (&id, call) in index.calls() {
            if let Some(holder) = index.key_holder(call) {
                graph.add(id, Dependency::Key(holder), [holder]);
            } else if let Some(oldest) = index.slot_holders(call).next() {
                let gates = call.init.options.gates.iter().map(|gate| gate.queue).collect();
                graph.add(id, Dependency::Slots(oldest, gates), index.slot_holders(call));
            } else if index.callees(id).next().is_some() && waiting(state, id, call).only_calls {
                graph.add(id, Dependency::Callees(id), index.callees(id));
            }
        }
        graph
    }

    fn add(&mut self, waiter: Id, dependency: Dependency, awaited: impl IntoIterator<Item = Id>) {
        let nth = *self.by_dependency.entry(dependency).or_insert_with(|| {
            let mut wait = Wait::default();
            for id in awaited {
                self.by_awaited.entry(id).or_default().push(self.waits.len());
                wait.unblocked += 1;
            }
            self.waits.push(wait);
            self.waits.len() - 1
        });
        self.waits[nth].waiters.push(waiter);
    }
}

/// The blocker of each blocked call. A blocker is its own.
pub(super) fn all(state: &State) -> HashMap<Id, Id> {
    let calls = state.index.calls();
    let mut roots: Vec<_> = calls.filter_map(|(&id, call)| Some((kind(state, id, call)?, id))).collect();
    let mut blockers: HashMap<_, _> = roots.iter().map(|(_, id)| (*id, *id)).collect();
    if roots.is_empty() {
        return blockers;
    }
    let mut graph = WaitGraph::new(state);
    // Stuck calls are followed first, so that a call with several blockers names one that needs an operator.
    roots.sort_unstable();
    let mut open: Vec<_> = roots.into_iter().rev().map(|(_, id)| (id, id)).collect();
    while let Some((blocked, blocker)) = open.pop() {
        for nth in graph.by_awaited.remove(&blocked).unwrap_or_default() {
            let wait = &mut graph.waits[nth];
            let blocker = *wait.blocker.get_or_insert(blocker);
            wait.unblocked -= 1;
            if wait.unblocked > 0 {
                continue;
            }
            for &waiter in &wait.waiters {
                if let Entry::Vacant(entry) = blockers.entry(waiter) {
                    entry.insert(blocker);
                    open.push((waiter, blocker));
                }
            }
        }
    }
    blockers
}

impl Admin<'_> {
    /// The blocker that the call itself is, if it is one.
    pub fn own_blocker(self, id: Id) -> Option<Blocker> {
        own(&self.engine.state.lock(), id)
    }

    /// Whether other calls can block this one.
    pub fn depends_on_calls(self, id: Id) -> bool {
        self.engine.with_index(|index| {
            let is_queued = |call| index.key_holder(call).is_some() || index.slot_holders(call).next().is_some();
            index.callees(id).next().is_some() || index.call(id).is_some_and(is_queued)
        })
    }

    /// The blocker of each blocked call. A blocker is its own.
    pub fn blockers(self) -> HashMap<Id, Id> {
        all(&self.engine.state.lock())
    }

    /// A call that lacks its worker or its handler, and that a switch of modes in progress must wait for.
    pub fn switch_blocker(self) -> Option<Blocker> {
        let state = self.engine.state.lock();
        let switch = state.index.switch()?;
        let mut older = state.index.calls().filter(|(_, call)| call.anchor() < switch);
        let (id, _) =
            older.find(|(id, call)| kind(&state, **id, call).is_some_and(|kind| kind != BlockerKind::Stuck))?;
        own(&state, *id)
    }
}
