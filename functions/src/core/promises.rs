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
    })?;
    (first.as_deref().map(value_hash) != answer.as_deref().map(value_hash)).then_some(Ignored::Answered)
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
        Ok(if journal.refresh().await { verdict(&journal.body, position, &answer) } else { None })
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
