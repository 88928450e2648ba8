//! Once: a transaction takes effect once at each site, and a call runs once in the group. The procedure counts, so its
//! answers are 1, 2, 3 and so on, with none twice and none left out.

use std::collections::BTreeSet;

use flexlog_cache_core::message::Body;
use flexlog_cache_core::site::Record;
use flexlog_cache_core::{Json, Stop};

use super::Check;
use super::Invariant::Once;
use crate::commits::CommitSet;
use crate::world::World;

/// Checks a record as it enters a history.
pub(crate) fn check_record(world: &World, site: usize, record: &Record) -> Check {
    let (key, is_alias) = match record {
        Record::Txn(_, txn) if txn.body != Body::Empty => ((txn.run, txn.count), false),
        Record::Alias(_, run, count) => ((*run, *count), true),
        _ => return Ok(()),
    };
    let Some(commit) = world.model.by_count.get(&key) else { return Ok(()) };
    let is_there = world.model.within(&world.sites[site].log.vector).has(*commit);
    Once.require(is_there == is_alias, || {
        format!("commit {commit} takes effect {} at site {site}", if is_there { "twice" } else { "never" })
    })
}

/// Checks across all sites that are to remain.
pub(crate) fn check_answers(world: &World) -> Check {
    let staying = world.sites.iter().filter(|site| !site.is_abandoned);
    let commits = staying.fold(CommitSet::NONE, |commits, site| commits | world.model.within(&site.log.vector));
    let answers: Vec<&(usize, Json)> = (commits & world.model.answers)
        .iter()
        .filter_map(|commit| world.model.commits[commit].answer.as_ref())
        .collect();
    let calls: BTreeSet<usize> = answers.iter().map(|(call, _)| *call).collect();
    let values: BTreeSet<usize> = answers.iter().filter_map(|(_, value)| value.parse().ok()).collect();
    let is_serial = calls.len() == answers.len() && values.into_iter().eq(1..=answers.len());
    Once.require(is_serial, || format!("calls and their answers are {answers:?}"))
}

/// Checks a call's reported outcome. `call` is `None` if already reported, and has no commit if it never committed.
pub(crate) fn check_outcome(
    world: &World,
    shown: CommitSet,
    call: Option<Option<usize>>,
    outcome: &Result<Json, Stop>,
) -> Check {
    let is_right = match (call, outcome) {
        (Some(Some(call)), Ok(value)) => (shown & world.model.answers)
            .iter()
            .any(|commit| world.model.commits[commit].answer == Some((call, value.clone()))),
        (Some(Some(_)), Err(Stop::Refused(_))) | (Some(None), Err(Stop::Offline(_))) => true,
        _ => false,
    };
    Once.require(is_right, || format!("call {call:?} ends with {outcome:?}, which is not its answer"))
}
