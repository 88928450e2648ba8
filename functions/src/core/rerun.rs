//! Running a failed call again. Its last append writes its whole input to a table, for as long as its result.

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::admin::Admin;
use super::admin::as_text;
use super::calling::{AFTER, After, CallError, NewCall};
use super::collect::RESULT_MILLIS;
use super::journal::{BARRIER, Journal};
use super::record::{Entry, Event, Id, Init, MAX_VALUE_BYTES, Signature, hash};
use super::triggers::dead_letter::DEAD_LETTER;
use super::triggers::definition::sibling_id;

/// The store's table of failed calls, by id.
pub(super) const FAILED: &str = "flexlog.failed";
/// An input, and half of the space that a record has beside it.
const MAX_KEPT_BYTES: usize = MAX_VALUE_BYTES + 2048;

#[derive(Serialize, Deserialize)]
struct Failed {
    ended: u64,
    function: String,
    key: Option<String>,
    input: Box<RawValue>,
    #[serde(default)]
    is_triggered: bool,
}

/// The call that repeats a failed one.
#[derive(Serialize)]
pub(crate) struct Rerun {
    #[serde(with = "as_text")]
    pub id: Id,
    /// Whether this request started it.
    pub started: bool,
}

/// The record that keeps a failed call's input. An awaited callee has none, since its caller has got the failure.
pub(super) fn keep_input(journal: &Journal) -> Option<Entry> {
    let init = &journal.head.init;
    if init.caller.as_ref().is_some_and(|caller| caller.waits) || init.function == DEAD_LETTER {
        return None;
    }
    let ended = journal.engine.host.now();
    let is_triggered = init.options.is_triggered;
    let failed = if init.function == AFTER {
        let After { function, key, input, .. } = serde_json::from_str(&journal.body.input).ok()?;
        Failed { ended, function, key, input, is_triggered }
    } else {
        let input = serde_json::from_str(&journal.body.input).ok()?;
        Failed { ended, function: init.function.clone(), key: init.key.clone(), input, is_triggered }
    };
    let json = serde_json::to_string(&failed).ok().filter(|json| json.len() <= MAX_KEPT_BYTES)?;
    Some(journal.entry(Event::Write {
        position: BARRIER,
        signature: Signature::of_runtime("keep the input"),
        table: FAILED.to_owned(),
        key: journal.id.to_string(),
        value: Some(json),
    }))
}

impl Admin<'_> {
    /// Starts a call with the function, key and input of a failed one. Its id is derived, so it starts once.
    pub async fn rerun(self, id: Id) -> Result<Rerun, CallError> {
        let refuse = |why: &str| CallError::Conflict(format!("call {id} cannot be run again: {why}"));
        match self.engine.ended_with(id).await? {
            None => return Err(refuse("it is unfinished. Use `retry`, or `kill` it first")),
            Some(Ok(_)) => return Err(refuse("it has succeeded. Start a new call")),
            Some(Err(_)) => {}
        }
        let json = self
            .engine
            .tables
            .read_now(FAILED, &id.to_string())
            .await
            .map_err(|_| refuse("its input cannot be read"))?;
        let failed = json.and_then(|json| serde_json::from_str::<Failed>(&json).ok());
        // Later, the result of an earlier rerun may be gone.
        let Some(failed) = failed.filter(|failed| self.engine.host.now() < failed.ended + RESULT_MILLIS) else {
            return Err(refuse("its input is not kept. If a caller awaited it, rerun that; else start a new call"));
        };
        let Failed { ended, function, key, input, is_triggered } = failed;
        let derived = hash(&["rerun", &id.to_string(), &ended.to_string()]);
        // It stays its consumer's call, so a record that crashes again is a dead letter and does not block its key.
        let id = if is_triggered { sibling_id(id, derived) } else { Id(derived) };
        let call = NewCall { id, function, key, input: input.get().to_owned(), trace: None };
        self.engine.wait_for_parking().await;
        self.engine.check(&call)?;
        let mut init = Init { is_new: false, ..self.engine.init(call, None, false) };
        init.options.is_triggered = is_triggered;
        Ok(Rerun { id, started: self.engine.append_init(id, init).await?.is_now })
    }
}
