//! Selects and describes unfinished calls.
//!
//! A selection is one pass over the index, which has a bounded size, and keeps only ids. Descriptions are made for the
//! calls that are shown, a few at a time.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use futures::FutureExt;
use futures::future::select;
use serde::{Deserialize, Serialize};

use super::blockers::{self, Blocker, BlockerKind};
use super::{CallFailure, as_text, is_of_function, target};
use crate::core::admin::Admin;
use crate::core::calling::CallError;
use crate::core::engine::State;
use crate::core::index::Call;
use crate::core::record::{Id, Waiting, preview};

/// The length to which a delayed call's key is cut.
const TARGET_BYTES: usize = 256;

/// The state of an unfinished call.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum CallState {
    /// It needs an operator to retry or kill it.
    Stuck,
    /// It has a [`CallFailure`], and is tried again.
    Failing,
    /// It has a [`Blocker`].
    Blocked,
    /// It waits for its key, or for a slot of a limit.
    Queued,
    /// It was started with a delay.
    Delayed,
    /// It executes, or waits for a timer, a signal, a promise or a callee.
    #[default]
    Running,
}

impl CallState {
    pub(crate) const ALL: [Self; 6] =
        [Self::Stuck, Self::Failing, Self::Blocked, Self::Queued, Self::Delayed, Self::Running];

    /// Its name in lower case.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Stuck => "stuck",
            Self::Failing => "failing",
            Self::Blocked => "blocked",
            Self::Queued => "queued",
            Self::Delayed => "delayed",
            Self::Running => "running",
        }
    }
}

impl fmt::Display for CallState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for CallState {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let state = Self::ALL.into_iter().find(|state| state.as_str() == text);
        state.ok_or_else(|| {
            format!("invalid state '{text}': expected one of {}", Self::ALL.map(Self::as_str).join(", "))
        })
    }
}

/// Selects the unfinished calls to list. [`CallQuery`] has more options.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Filter {
    /// Only stuck calls.
    pub stuck: bool,
    /// Only calls of this function, including delayed ones.
    pub function: Option<String>,
    /// The most calls to list, in the order of [`CallQuery`].
    pub limit: Option<usize>,
}

/// Selects unfinished calls. The default selects all. Their order is: stuck calls, failing calls, calls that lack their
/// worker or their handler, and all others; the oldest first in each group.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct CallQuery {
    /// Only calls in this state.
    pub state: Option<CallState>,
    /// Only calls of this function, including delayed ones.
    pub function: Option<String>,
    /// Only calls with this key.
    pub key: Option<String>,
    /// Leaves out this many of the first matches.
    pub offset: usize,
    /// The most calls to list.
    pub limit: Option<usize>,
}

impl From<Filter> for CallQuery {
    fn from(Filter { stuck, function, limit }: Filter) -> Self {
        Self { state: stuck.then_some(CallState::Stuck), function, limit, ..Self::default() }
    }
}

impl CallQuery {
    /// Whether a call matches, apart from its state.
    fn covers(&self, call: &Call) -> bool {
        let has_key = |key: &String| match &call.init.options.target {
            Some((_, own)) => own.as_ref().is_some_and(|own| *own == preview(key, TARGET_BYTES)),
            None => call.init.key.as_ref() == Some(key),
        };
        self.function.as_ref().is_none_or(|function| is_of_function(call, function))
            && self.key.as_ref().is_none_or(has_key)
    }
}

/// An unfinished call. Times are in milliseconds since 1970.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct CallInfo {
    /// Its id.
    #[serde(with = "as_text")]
    pub id: Id,
    /// Its function.
    pub function: String,
    /// The key that it runs for.
    pub key: Option<String>,
    /// The version that it runs on.
    pub version: u32,
    /// When it began.
    pub began: u64,
    /// What it waits for. For another worker's call this is up to a second old.
    pub waits_for: String,
    /// When that wait began.
    pub since: u64,
    /// Why it is stuck, if it is.
    pub stuck: Option<String>,
    /// It was started with a delay. It runs the function as a callee, whose result it returns.
    #[serde(default)]
    pub is_delayed: bool,
    /// The call that keeps it from making progress, which may be itself.
    pub blocked_by: Option<Blocker>,
    /// Its state.
    #[serde(default)]
    pub state: CallState,
    /// What its worker is retrying. Of several effects, this is the first.
    #[serde(default)]
    pub failure: Option<CallFailure>,
}

/// Why a consumer can start no call: the key with the most of its unfinished calls, and the call that they wait for.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Holdup {
    /// The key; `None` if the consumer's calls have none.
    pub key: Option<String>,
    /// The consumer's unfinished calls with that key.
    pub calls: usize,
    /// The call that holds the key, or else the oldest.
    #[serde(with = "as_text")]
    pub id: Id,
    /// What that call waits for.
    pub waits_for: String,
    /// When that wait began, in milliseconds since 1970.
    pub since: u64,
}

/// The result of a [`CallQuery`].
pub(crate) struct Selection {
    pub ids: Vec<Id>,
    /// The calls in each state that have the query's function and key.
    pub counts: BTreeMap<CallState, usize>,
    blockers: HashMap<Id, Id>,
}

/// What a call waits for, according to its attempt here, or else to its owner's last report.
pub(super) fn waiting<'a>(state: &State, id: Id, call: &'a Call) -> Cow<'a, Waiting> {
    match (state.running.get(&id), &call.waits) {
        (Some(running), _) if call.stuck.is_none() => Cow::Owned(running.status.waiting()),
        (_, Some(reported)) => Cow::Borrowed(reported),
        _ => Cow::Owned(Waiting::new("its worker", call.pinned_at)),
    }
}

fn state_of(state: &State, id: Id, call: &Call, is_blocked: bool) -> CallState {
    if call.stuck.is_some() {
        CallState::Stuck
    } else if is_blocked {
        CallState::Blocked
    } else if state.index.key_holder(call).is_some() || state.index.slot_holders(call).next().is_some() {
        CallState::Queued
    } else if waiting(state, id, call).failure.is_some() {
        CallState::Failing
    } else if call.init.options.target.is_some() {
        CallState::Delayed
    } else {
        CallState::Running
    }
}

fn info(state: &State, id: Id, call: &Call, blocker: Option<Id>) -> CallInfo {
    let waits = waiting(state, id, call).into_owned();
    let blocked_by = blocker.and_then(|blocker| blockers::own(state, blocker));
    let own = blocked_by.as_ref().filter(|blocker| blocker.id == id);
    let (waits_for, since) = match (own, state.index.before(call)) {
        (Some(Blocker { kind: BlockerKind::Stuck, .. }), _) => ("a retry or a kill".to_owned(), waits.since),
        (Some(blocker), _) => (blocker.why.clone(), waits.since),
        (None, Some(before)) => (format!("its key, behind {before}"), call.at),
        (None, None) => (waits.what, waits.since),
    };
    // Without a worker, the last report is out of date, and no attempt follows.
    let is_retried = own.is_none_or(|blocker| blocker.kind == BlockerKind::Unreachable);
    let (function, key) = target(&call.init);
    CallInfo {
        id,
        function: function.to_owned(),
        key: key.map(str::to_owned),
        version: call.init.version,
        began: call.at,
        waits_for,
        since,
        stuck: call.stuck.clone(),
        is_delayed: call.init.options.target.is_some(),
        state: state_of(state, id, call, blocked_by.is_some()),
        failure: if is_retried { waits.failure.map(|failure| *failure) } else { None },
        blocked_by,
    }
}

fn select_calls(state: &State, query: &CallQuery) -> Selection {
    let blockers = blockers::all(state);
    let mut counts = BTreeMap::new();
    let mut matches = Vec::new();
    for (&id, call) in state.index.calls().filter(|(_, call)| query.covers(call)) {
        let blocker = blockers.get(&id);
        let call_state = state_of(state, id, call, blocker.is_some());
        *counts.entry(call_state).or_default() += 1;
        if query.state.is_none_or(|wanted| wanted == call_state) {
            let is_cause = call_state == CallState::Failing || blocker == Some(&id);
            let group = if is_cause { call_state } else { CallState::Running };
            matches.push((group, call.number, id));
        }
    }
    let end = query.limit.map_or(usize::MAX, |limit| query.offset.saturating_add(limit));
    if end < matches.len() {
        matches.select_nth_unstable(end);
        matches.truncate(end);
    }
    matches.sort_unstable();
    Selection { ids: matches.iter().skip(query.offset).map(|(_, _, id)| *id).collect(), counts, blockers }
}

impl Admin<'_> {
    /// Describes an unfinished call. If it waits for others, this takes a pass over all of them.
    pub fn info(self, id: Id) -> Option<CallInfo> {
        let depends_on_calls = self.depends_on_calls(id);
        let state = self.engine.state.lock();
        let call = state.index.call(id)?;
        let blocker = if depends_on_calls { blockers::all(&state).remove(&id) } else { Some(id) };
        Some(info(&state, id, call, blocker))
    }

    pub(crate) async fn select(self, query: &CallQuery) -> Result<Selection, CallError> {
        // While the log is unreachable, the last known state is listed.
        select(self.engine.catch_up().boxed(), self.engine.host.sleep(2 * self.engine.timing.heartbeat)).await;
        self.engine.check_running()?;
        Ok(select_calls(&self.engine.state.lock(), query))
    }

    /// Describes calls of a selection. Those that have ended since are left out.
    pub(crate) fn describe(self, selection: &Selection, ids: &[Id]) -> Vec<CallInfo> {
        let state = self.engine.state.lock();
        let describe = |id: &Id| {
            let blocker = selection.blockers.get(id).unwrap_or(id);
            Some(info(&state, *id, state.index.call(*id)?, Some(*blocker)))
        };
        ids.iter().filter_map(describe).collect()
    }

    pub async fn find(self, query: &CallQuery) -> Result<Vec<CallInfo>, CallError> {
        let selection = self.select(query).await?;
        Ok(self.describe(&selection, &selection.ids))
    }

    pub async fn list(self, filter: &Filter) -> Result<Vec<CallInfo>, CallError> {
        self.find(&filter.clone().into()).await
    }

    /// What holds up the calls with these ids. Among keys with equally many calls, that with the oldest counts.
    pub(crate) fn holdup(self, ids: RangeInclusive<Id>) -> Option<Holdup> {
        let state = self.engine.state.lock();
        let mut keys: HashMap<Option<&str>, (usize, Id, &Call)> = HashMap::new();
        for (&id, call) in state.index.calls_in(ids) {
            let (calls, oldest_id, oldest) = keys.entry(call.init.key.as_deref()).or_insert((0, id, call));
            *calls += 1;
            if call.number < oldest.number {
                (*oldest_id, *oldest) = (id, call);
            }
        }
        let (calls, id, oldest) =
            keys.into_values().max_by_key(|(calls, _, oldest)| (*calls, std::cmp::Reverse(oldest.number)))?;
        let id = state.index.key_holder(oldest).unwrap_or(id);
        let CallInfo { key, waits_for, since, .. } = info(&state, id, state.index.call(id)?, Some(id));
        Some(Holdup { key, calls, id, waits_for, since })
    }
}

#[cfg(test)]
mod tests {
    use flexlog_protocol::SeqNum;

    use super::*;
    use crate::core::record::{Beat, Entry, Event, Init, Options, Phase, Pin, WorkerId};

    #[test]
    #[ignore = "long: an index of 100,000 calls"]
    fn a_selection_among_100_000_calls_keeps_only_its_page() {
        const CALLS: u64 = 100_000;
        let mut state = State::default();
        let id = |nth: u64| Id(nth.into());
        // The calls n and n + 50,000 share a key.
        let init = |nth: u64| Init {
            function: "f".to_owned(),
            version: 1,
            key: Some((nth % (CALLS / 2)).to_string()),
            input: String::new(),
            owner: WorkerId(1),
            caller: None,
            is_new: true,
            options: Options::default(),
        };
        let mut events: Vec<_> = (1..=CALLS).map(|nth| (id(nth), Event::Init(init(nth)))).collect();
        let stuck = Pin { stuck: Some("why".to_owned()), ..Pin::first(SeqNum::from_raw(50_000), 0, init(50_000)) };
        events.push((id(50_000), Event::Pin(stuck)));
        let (operation, error) = Default::default();
        let failure = Some(Box::new(CallFailure { position: Some(0), operation, error, attempts: 1, next_attempt: 0 }));
        let waits = vec![(id(40_000), Waiting { failure, ..Waiting::default() })];
        let (worker, phase, serves, usage) = (WorkerId(1), Phase::Serving, vec![("f".to_owned(), 1)], Vec::new());
        events.push((id(0), Event::Beat(Beat { worker, nth: 0, alone: true, serves, floor: 0, waits, phase, usage })));
        for (number, (id, event)) in (1..).zip(events) {
            state.index.apply(SeqNum::from_raw(number), &Entry { at: 0, id, event });
        }

        let first = select_calls(&state, &CallQuery { limit: Some(4), ..CallQuery::default() });
        assert_eq!(first.ids, [50_000, 40_000, 1, 2].map(id));
        assert_eq!(first.counts.into_values().collect::<Vec<_>>(), [1, 1, 1, 49_999, 49_998]);
        assert_eq!(first.blockers.len(), 2);
        let of_key = select_calls(&state, &CallQuery { key: Some("7".to_owned()), ..CallQuery::default() });
        assert_eq!(of_key.ids, [7, 50_007].map(id));
    }
}
