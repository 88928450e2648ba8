//! Retries, cancels or kills all unfinished calls that match a filter.

use std::collections::HashMap;

use futures::StreamExt;
use serde::{Deserialize, Serialize};

use super::{as_text, is_of_function};
use crate::core::admin::Admin;
use crate::core::calling::CallError;
use crate::core::index::{Call, Index};
use crate::core::record::Id;

/// The calls that are worked on at once.
const CONCURRENCY: usize = 16;
/// The failures that a report describes.
const MAX_FAILURES: usize = 100;

/// What to do with each call of a [`Bulk`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Deserialize)]
#[serde(rename_all = "lowercase", deny_unknown_fields)]
#[non_exhaustive]
pub enum BulkAction {
    /// Cancels it. A callee whose caller matches too is cancelled only through that caller.
    Cancel,
    /// Ends it at once.
    Kill,
    /// Replays it.
    Retry {
        /// On this version instead of its own.
        version: Option<u32>,
    },
}

/// Selects unfinished calls. The default selects all.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct BulkFilter {
    /// Only calls of this function.
    pub function: Option<String>,
    /// Only calls on this version.
    pub version: Option<u32>,
    /// Only stuck calls.
    pub stuck: bool,
}

/// An action on many calls.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Bulk {
    /// What to do.
    pub action: BulkAction,
    /// With which calls.
    pub filter: BulkFilter,
    /// Only count them.
    #[serde(default)]
    pub dry_run: bool,
}

impl Bulk {
    /// The action on all unfinished calls. Set the fields of `filter` to select fewer.
    #[must_use]
    pub fn new(action: BulkAction) -> Self {
        Self { action, filter: BulkFilter::default(), dry_run: false }
    }
}

/// The outcome of a [`Bulk`]. Unless it was a dry run, `matched` is the sum of the other counts.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BulkReport {
    /// The calls that matched the filter.
    pub matched: usize,
    /// Those that the action was applied to.
    pub changed: usize,
    /// Of a cancellation: callees that were left to a caller that matches too. They continue if it shields them, or no
    /// longer waits for them.
    pub left_to_callers: usize,
    /// Those that had ended before their turn.
    pub ended: usize,
    /// Those for which the action failed.
    pub failed: usize,
    /// The first 100 failures.
    pub failures: Vec<BulkFailure>,
}

/// Why a [`Bulk`] failed for one call.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BulkFailure {
    /// The call.
    #[serde(with = "as_text")]
    pub id: Id,
    /// The reason.
    pub error: String,
}

impl BulkFilter {
    fn matches(&self, call: &Call) -> bool {
        (call.stuck.is_some() || !self.stuck)
            && self.function.as_ref().is_none_or(|function| is_of_function(call, function))
            && self.version.is_none_or(|version| version == call.init.version)
    }
}

/// A matching call.
struct Match {
    id: Id,
    /// The number of matching calls that wait for it as their callee, at any depth.
    depth: usize,
}

/// The matching calls, oldest first.
fn select(index: &Index, filter: &BulkFilter) -> Vec<Match> {
    let mut calls: Vec<_> = index.calls().collect();
    // A caller is older than its callees.
    calls.sort_unstable_by_key(|(_, call)| call.number);
    let mut callee_depths = HashMap::new();
    let mut matches = Vec::new();
    for (&id, call) in calls {
        let caller = call.init.caller.as_ref().filter(|caller| caller.waits);
        let depth = caller.and_then(|caller| callee_depths.get(&caller.id).copied()).unwrap_or(0);
        let is_match = filter.matches(call);
        callee_depths.insert(id, depth + usize::from(is_match));
        matches.extend(is_match.then_some(Match { id, depth }));
    }
    matches
}

impl Admin<'_> {
    pub async fn bulk(self, bulk: &Bulk) -> Result<BulkReport, CallError> {
        self.engine.catch_up().await?;
        let mut matches = self.engine.with_index(|index| select(index, &bulk.filter));
        let mut report = BulkReport { matched: matches.len(), ..BulkReport::default() };
        if bulk.dry_run {
            return Ok(report);
        }
        let action = bulk.action;
        if action == BulkAction::Cancel {
            // A callee may be its caller's compensation.
            matches.retain(|call| call.depth == 0);
            report.left_to_callers = report.matched - matches.len();
        }
        if matches!(action, BulkAction::Cancel | BulkAction::Kill) {
            // Callers go before their callees, and a key's queue from its end, so that no end starts another match.
            matches.reverse();
        }
        matches.sort_by_key(|call| call.depth);
        for level in matches.chunk_by(|one, other| one.depth == other.depth) {
            let ids: Vec<_> = level.iter().map(|call| call.id).collect();
            let apply = |id| async move { (id, self.apply(action, id).await) };
            let mut outcomes = futures::stream::iter(ids).map(apply).buffered(CONCURRENCY);
            while let Some((id, outcome)) = outcomes.next().await {
                match outcome {
                    Ok(true) => report.changed += 1,
                    Ok(false) => report.ended += 1,
                    Err(error) => {
                        report.failed += 1;
                        if report.failures.len() < MAX_FAILURES {
                            report.failures.push(BulkFailure { id, error: error.to_string() });
                        }
                    }
                }
            }
        }
        self.engine.check_running().map(|()| report)
    }

    /// Returns `false` if the call has ended.
    async fn apply(self, action: BulkAction, id: Id) -> Result<bool, CallError> {
        let applied = match action {
            BulkAction::Cancel => self.cancel_unfinished(id).await,
            BulkAction::Kill => self.kill(id).await,
            BulkAction::Retry { version } => self.retry(id, version, None).await,
        };
        match applied {
            Ok(()) => Ok(true),
            Err(CallError::NoCall(_)) => Ok(false),
            Err(error) if error == super::has_ended(id) => Ok(false),
            Err(error) => Err(error),
        }
    }
}
