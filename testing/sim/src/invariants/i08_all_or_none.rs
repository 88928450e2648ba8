//! I8: a multi-color append is visible in all its colors or in none, to any reader at any time.
//!
//! A client that was shown a part of it, was told that it counts, or read past the place of one, has seen what was
//! decided: nobody may ever see the contrary, in whichever color. What waits for its decision nobody is shown, and
//! nobody passes it by.

use std::ops::Range;

use flexlog_protocol::{Color, SeqNum, Token};

use super::{Checked, Invariant, check};
use crate::history::{History, Scope};

const I8: Invariant = Invariant::AllOrNone;

/// Somebody sees that the records that wait for a decision count, or that they do not.
pub(crate) fn seen(history: &mut History, decision: Token, counts: bool, how: impl FnOnce() -> String) -> Checked {
    let event = history.event;
    let (before, since) = *history.verdicts.entry(decision).or_insert((counts, event));
    check(before == counts, I8, || {
        format!("{decision}: {}, and at event {since} it was seen that its records count: {before}", how())
    })
}

/// A server is about to forget a commit. From then on a reader would abort a part that is still pending.
pub(crate) fn forgotten(history: &mut History, decision: Token) -> Checked {
    let pending = history.open_decisions().into_iter().find(|(_, other)| *other == decision);
    check(pending.is_none(), I8, || format!("a commit is forgotten while a part is pending: {pending:?}"))?;
    seen(history, decision, true, || "a server forgets it as a commit".to_owned())
}

/// A reader is shown a record.
pub(crate) fn shows(history: &mut History, color: Color, number: SeqNum) -> Checked {
    let Some(decision) = history.decision_of(color, number) else { return Ok(()) };
    let waits = history.color(color).waiting.contains_key(&number);
    check(!waits, I8, || format!("{color}/{number} is shown, and waits for {decision}"))?;
    seen(history, decision, true, || format!("its part {color}/{number} is shown"))
}

/// A reader that asked a shard at `event` for the records in a range was told that there are no others than `numbers`.
pub(crate) fn passes(
    history: &mut History,
    scope: &Scope,
    range: &Range<SeqNum>,
    numbers: &[SeqNum],
    event: u64,
) -> Checked {
    let (color, from, upto) = (scope.color, range.start, range.end);
    let Some(truth) = history.colors.get(&color).filter(|_| from < upto) else { return Ok(()) };
    let passed = |number: SeqNum| numbers.binary_search(&number).is_err() && history.is_in(scope, number);
    let parts = truth.parts.range(from..upto).filter(|(number, (_, since))| *since < event && passed(**number));
    let parts: Vec<(SeqNum, Token, bool)> =
        parts.map(|(number, (decision, _))| (*number, *decision, truth.waiting.contains_key(number))).collect();
    for (number, decision, waits) in parts {
        check(!waits, I8, || {
            format!(
                "{color}/{number} is passed by for one who reads from {from} up to {upto}, and waits for {decision}"
            )
        })?;
        seen(history, decision, false, || format!("its part {color}/{number} is passed by"))?;
    }
    Ok(())
}

/// A reader is told that a number waits for a decision.
pub(crate) fn told_to_wait(history: &History, color: Color, number: SeqNum, decision: Token) -> Checked {
    let known = history.decision_of(color, number);
    check(known == Some(decision), I8, || {
        format!("{color}/{number} is told to wait for {decision}, and it was appended to wait for {known:?}")
    })
}
