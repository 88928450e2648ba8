//! What the client's core tells an application is so: an append that is done has that number, one that failed for sure
//! never counts, none counts twice, they keep their order, and a subscription leaves nothing out.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use flexlog_client::core::AppendFailure;
use flexlog_protocol::api::AppendRefusal;
use flexlog_protocol::{Color, Record, SeqNum, Token};

use super::{Checked, Invariant, check, liveness};
use crate::application::Submitted;
use crate::history::History;
use crate::model::Outcome;

const TRUE: Invariant = Invariant::ClientTellsTheTruth;

/// The tokens under which an append's own records, with their times, are settled and count; and their numbers.
fn stored(history: &History, one: &Submitted) -> Vec<(Token, SeqNum)> {
    let is_own = |records: &[Record]| {
        records == one.records.as_slice() && records.iter().map(Record::time).eq(one.records.iter().map(Record::time))
    };
    let own = one.tokens.iter().filter(|token| history.appends.get(*token).is_some_and(|it| is_own(it.records())));
    let settled = own.filter_map(|token| Some((*token, *history.tokens.get(token)?)));
    settled.filter(|(token, _)| history.model.outcome(*token) == Outcome::Counts).collect()
}

/// Whether another instance may have this very append in flight under `token`.
fn is_shared(history: &History, one: &Submitted, token: Token) -> bool {
    one.is_in_snapshot && history.sent.get(&token).is_some_and(|sent| sent.instances.len() > 1)
}

/// The copies that count for this instance. A shared one does only if the instance was told its number.
fn counting(history: &History, one: &Submitted) -> Vec<(Token, SeqNum)> {
    let mut copies = stored(history, one);
    copies.retain(|(token, first)| {
        !is_shared(history, one, *token) || matches!(one.outcome, Some(Ok(told)) if told == *first)
    });
    copies
}

/// An append that was in flight during a snapshot counts at most once for each instance that had it in flight.
pub(crate) fn once_per_instance<'a>(history: &History, all: impl Iterator<Item = &'a Submitted>) -> Checked {
    let mut appends: BTreeMap<_, (BTreeSet<usize>, BTreeSet<Token>)> = BTreeMap::new();
    for one in all.filter(|one| one.is_in_snapshot) {
        let (instances, copies) = appends.entry(one.origin).or_default();
        instances.insert(one.instance);
        copies.extend(stored(history, one).into_iter().map(|(token, _)| token));
    }
    let excess = appends.iter().find(|(_, (instances, copies))| copies.len() > instances.len());
    check(excess.is_none(), TRUE, || format!("an append has more copies than instances: {excess:?}"))
}

fn is_so(history: &History, one: &Submitted) -> Checked {
    let counting = counting(history, one);
    let denied = counting.iter().find(|(token, _)| one.not_stored.contains(token) && !is_shared(history, one, *token));
    check(denied.is_none(), TRUE, || format!("{denied:?} counts, and a member has called it not stored: {one:?}"))?;
    let right = match &one.outcome {
        Some(Ok(first)) => matches!(counting[..], [(_, number)] if number == *first),
        Some(Err(failure)) if !failure.is_outcome_unknown() => counting.is_empty(),
        _ => counting.len() <= 1,
    };
    check(right, TRUE, || format!("an application is told {one:?}, and what counts of it is {counting:?}"))
}

/// An application is told what became of an append.
pub(crate) fn told(history: &mut History, one: &Submitted) -> Checked {
    is_so(history, one)?;
    if let (Some(Ok(_)), [(token, first)]) = (&one.outcome, &counting(history, one)[..]) {
        let count = history.appends.get(token).map_or(0, |append| append.count());
        history.acknowledges(*token, one.color, *first, count);
    }
    Ok(())
}

/// All that an application was told is still so, and what it appended to a color at one shard is in its order.
pub(crate) fn hold(history: &History, all: &[Submitted]) -> Checked {
    let mut last = BTreeMap::new();
    for one in all {
        is_so(history, one)?;
        if let Some(Ok(first)) = one.outcome {
            let before = last.insert((one.color, one.shard), first);
            check(before < Some(first), Invariant::InTheirOrder, || {
                format!("{one:?} was submitted behind {before:?}")
            })?;
        }
    }
    Ok(())
}

/// Whether an append has an unknown outcome because it was sent in a session that is not open, and to a replica that
/// had left the view. `SessionExpired` proves an append absent only if all its recipients say so, and that one need not
/// answer.
pub(crate) fn has_outdated_session_and_view(history: &History, one: &Submitted) -> bool {
    let is_open = |token: &Token| history.shards[one.shard].sessions.get(&token.session) == Some(&true);
    one.outcome == Some(Err(AppendFailure::SessionExpired))
        && one.is_sent_outside_view
        && !one.tokens.iter().any(is_open)
}

/// An append that began after the last fault is done, unless its condition does not hold or there is no room.
pub(crate) fn is_served(one: &Submitted) -> Checked {
    use AppendFailure::{ConditionFailed, Full, RefusedLater};
    match one.outcome {
        Some(Ok(_) | Err(ConditionFailed(_) | Full | RefusedLater(AppendRefusal::Full))) => Ok(()),
        _ => Err(liveness::stuck(format!("without any fault an application is told {one:?}"))),
    }
}

/// A subscription brings these numbers as all that there is in a range.
pub(crate) fn followed(history: &History, color: Color, range: Range<SeqNum>, numbers: &[SeqNum]) -> Checked {
    let in_order = numbers.is_sorted_by(|a, b| a < b) && numbers.iter().all(|number| range.contains(number));
    let Some(truth) = history.colors.get(&color) else { return Ok(()) };
    let is_due = |number: &&SeqNum| truth.home(**number).is_some_and(|shard| !history.may_lack(shard, color, **number));
    let there = truth.records.range(range.start..).map(|(number, _)| number).take_while(|number| **number < range.end);
    let lacks = there.filter(is_due).find(|number| !numbers.contains(number));
    check(in_order && lacks.is_none(), TRUE, || {
        format!("a subscription to color {color} brings {numbers:?} for {range:?}, and lacks {lacks:?}")
    })
}
