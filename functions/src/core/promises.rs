//! Answers to promises, and whether they have an effect.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{Either, select};

use super::calling::CallError;
use super::context::PromiseId;
use super::engine::Engine;
use super::journal::{Input, Journal, Snapshot};
use super::json::value_hash;
use super::record::{Answer, Event};
use super::request::Request;

/// An effect can hand out a promise's id before the promise's record has committed, so a missing one is awaited.
const RECORD_PAUSE: Duration = Duration::from_millis(50);
const RECORD_PAUSES: usize = 20;
/// While the store is unavailable, an answer is accepted without a verdict after this time.
const LOAD_TIMEOUT: Duration = Duration::from_secs(1);
/// How long an answer waits for the function's reaction to a timeout just before it.
const NEAR_TIE_MILLIS: u64 = 1000;

/// Why an answer has no effect.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Ignored {
    Ended,
    NoPromise,
    Dropped,
    Answered,
}

impl Ignored {
    pub fn why(self) -> &'static str {
        match self {
            Self::Ended => "the call has ended",
            Self::NoPromise => "the call has no such promise",
            Self::Dropped => "the call no longer waits for this promise",
            Self::Answered => "the promise already has another answer",
        }
    }
}

fn verdict(body: &Snapshot, position: u32, answer: &Answer) -> Option<Ignored> {
    if body.signatures.get(&position) != Some(&Request::Promise.signature()) {
        return Some(Ignored::NoPromise);
    }
    if body.dropped.contains(&position) {
        return Some(Ignored::Dropped);
    }
    let first = body.steps().find_map(|step| match &step.input {
        Input::Promised(at, first) if *at == position => Some(first),
        _ => None,
    });
    // A journal leaves out the answers after its end.
    let Some(first) = first else { return Some(Ignored::Ended) };
    (first.as_deref().map(value_hash) != answer.as_deref().map(value_hash)).then_some(Ignored::Answered)
}

/// Whether this promise's answer follows a timeout or a cancellation since this time, and the function has not reacted
/// yet. The record that drops the promise may then still come.
fn is_near_tie(journal: &Journal, position: u32, since: u64) -> bool {
    let body = &journal.body;
    let mut has_rival = false;
    for step in body.steps() {
        let Some((number, time)) = step.logged else { continue };
        has_rival |= match &step.input {
            Input::Promised(at, _) if *at == position => return has_rival && number > journal.last_reaction,
            _ if time < since => false,
            Input::Answer(at, _) => {
                body.signatures.get(at).is_some_and(|signature| signature.what.starts_with("sleep"))
            }
            Input::Cancel => true,
            Input::Promised(..) | Input::Barrier => false,
        };
    }
    false
}

impl Engine {
    /// Appends a promise's answer, and says if the journal shows that it is ignored. Repeating the first is not.
    pub async fn resolve(self: &Arc<Self>, promise: PromiseId, answer: Answer) -> Result<Option<Ignored>, CallError> {
        let PromiseId { id, position } = promise;
        let journal = self.journal_with(promise).await;
        if !self.signal(id, Event::Answered { position, answer: answer.clone() }).await? {
            return Ok(Some(Ignored::Ended));
        }
        let Some(mut journal) = journal else { return Ok(None) };
        // Of two concurrent answers, only the log's order tells the first.
        for _ in 0..RECORD_PAUSES {
            if !journal.refresh().await {
                break;
            }
            let ignored = verdict(&journal.body, position, &answer);
            let since = self.host.now().saturating_sub(NEAR_TIE_MILLIS);
            if ignored.is_some() || !is_near_tie(&journal, position, since) {
                return Ok(ignored);
            }
            self.host.sleep(RECORD_PAUSE).await;
        }
        Ok(None)
    }

    async fn journal_with(self: &Arc<Self>, PromiseId { id, position }: PromiseId) -> Option<Journal> {
        let mut journal = match select(Journal::load(self, id).boxed(), self.host.sleep(LOAD_TIMEOUT)).await {
            Either::Left((Some(journal), _)) if !journal.is_lost => journal,
            _ => return None,
        };
        for _ in 0..RECORD_PAUSES {
            if journal.ended.is_some() || journal.body.signatures.contains_key(&position) {
                break;
            }
            self.host.sleep(RECORD_PAUSE).await;
            journal.refresh().await;
        }
        Some(journal)
    }
}
