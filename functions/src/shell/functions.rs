//! [`Functions`]: the handle of a running worker.

use std::collections::BTreeMap;
use std::future::{Future, IntoFuture};
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use flexlog_service::http::server;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::core::calling::{CallError, Listener, NewCall};
use crate::core::context::PromiseId;
use crate::core::engine::Engine;
use crate::core::json::encode;
use crate::core::record::{Answer, Event, Id, hash};
use crate::core::trace::Trace;
use crate::{CallInfo, Error, Filter, JournalInfo, Recipient, Stuck, Table, Target};

/// A resource that must outlive the worker.
pub(super) type Resources = Box<dyn std::any::Any + Send + Sync>;

/// The handle of a running worker. Clones are cheap, and the worker stops when the last one is dropped.
#[derive(Clone)]
pub struct Functions {
    pub(super) engine: Arc<Engine>,
    pub(super) http: Arc<server::Config>,
    pub(super) client: flexlog_client::Client,
    pub(super) application: String,
    pub(super) access: Arc<super::access::Access>,
    pub(super) deployments: Arc<super::deployments::Deployments>,
    pub(super) serving: Arc<super::server::Serving>,
    pub(super) _life: Arc<Life>,
}

/// Stops the worker when its last handle is dropped.
pub(super) struct Life {
    pub engine: Arc<Engine>,
    pub _resources: Option<Resources>,
}

impl Drop for Life {
    fn drop(&mut self) {
        self.engine.stop("its last handle was dropped".to_owned());
    }
}

/// A call to start. Await it for its result, however long that takes; [`Functions::result`] explains delays instead.
#[must_use = "the call does not start until it, or its id, is awaited"]
pub struct Start<O> {
    engine: Arc<Engine>,
    function: String,
    key: Option<String>,
    input: Result<String, String>,
    once: Option<String>,
    after: Option<Duration>,
    trace: Option<Trace>,
    /// Without a `trace`, the call begins its own.
    begins_trace: bool,
    id: Option<Id>,
    types: PhantomData<fn() -> O>,
}

impl<O> Start<O> {
    /// Makes all calls of this function and key with the same text one call, whose result they share.
    pub fn idempotency_key(self, key: &str) -> Self {
        Self { once: Some(key.to_owned()), ..self }
    }

    /// Delays the call.
    pub fn after(self, after: Duration) -> Self {
        Self { after: Some(after), ..self }
    }

    /// Continues a W3C trace in the call and its callees. An invalid value is ignored, as the standard requires.
    pub fn traceparent(self, traceparent: &str) -> Self {
        Self { trace: Trace::parse(traceparent), ..self }
    }

    /// Starts the call, and returns its id without waiting for its result.
    ///
    /// # Errors
    /// [`CallError`]. If the outcome is unknown, repeating the call with the same idempotency key is safe.
    pub async fn id(self) -> Result<Id, CallError> {
        Ok(self.begin().await?.id)
    }

    /// The id that the call will have. The idempotency key must be set before.
    pub(super) fn fix_id(&mut self) -> Id {
        let (has_key, key) = self.key.as_deref().map_or(("", ""), |key| ("for", key));
        let derived = self.once.as_ref().map(|once| hash(&["call", &self.function, has_key, key, once]));
        *self.id.get_or_insert_with(|| Id(derived.unwrap_or_else(|| self.engine.host.random())))
    }

    pub(super) async fn begin(mut self) -> Result<Listener, CallError> {
        let id = self.fix_id();
        let Self { engine, function, key, input, once, after, trace, begins_trace, .. } = self;
        let trace = trace.or_else(|| begins_trace.then(|| super::traces::root(id)));
        let input = input.map_err(|why| CallError::Input { function: function.clone(), why })?;
        let mut listener = engine.listen(id);
        listener.started = engine.call(NewCall { id, function, key, input, trace }, once.is_none(), after).await?;
        Ok(listener)
    }
}

impl<O: DeserializeOwned + 'static> IntoFuture for Start<O> {
    type Output = Result<O, CallError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;
    fn into_future(self) -> Self::IntoFuture {
        let engine = Arc::clone(&self.engine);
        Box::pin(async move { decode_result(&engine, &self.begin().await?.end().await?) })
    }
}

pub(super) fn decode_result<O: DeserializeOwned>(engine: &Engine, json: &str) -> Result<O, CallError> {
    if let Some(why) = engine.hazards.check_read::<O>(json).map_err(Error::Failed)? {
        tracing::warn!(why, "a value may change unnoticed");
    }
    let mismatch = |error| Error::Failed(format!("the result {json:.200} does not have the expected type: {error}"));
    Ok(serde_json::from_str(json).map_err(mismatch)?)
}

fn encode_answer<T: Serialize>(answer: Result<T, Error>) -> Result<Answer, CallError> {
    match answer.map(|value| encode(&value)) {
        Ok(Ok(json)) => Ok(Ok(json)),
        Ok(Err(error)) => Err(CallError::Input { function: "answer".to_owned(), why: error.to_string() }),
        Err(error) => Ok(Err(error)),
    }
}

impl Functions {
    /// Calls a function.
    pub fn call<I: Serialize, O>(&self, target: impl Into<Target<I, O>>, input: &I) -> Start<O> {
        let target = target.into();
        let input = encode(input).map_err(|error| error.to_string());
        self.call_json(target.function.into_owned(), target.key, input)
    }

    pub(super) fn call_json<O>(
        &self,
        function: String,
        key: Option<String>,
        input: Result<String, String>,
    ) -> Start<O> {
        let engine = Arc::clone(&self.engine);
        let begins_trace = self.serving.exports_traces();
        let (once, after, trace, id) = Default::default();
        Start { engine, function, key, input, once, after, trace, begins_trace, id, types: PhantomData }
    }

    /// Resolves a promise. Only the first answer is used.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn answer<T: Serialize>(&self, promise: PromiseId, answer: Result<T, Error>) -> Result<(), CallError> {
        let answer = encode_answer(answer)?;
        self.engine.signal(promise.id, Event::Answered { position: promise.position, answer }).await.map(|_| ())
    }

    /// As [`Functions::answer`], but refuses an answer that has no effect.
    ///
    /// # Errors
    /// [`CallError::Conflict`] if the promise has another answer, does not exist, or is no longer awaited.
    pub async fn resolve<T: Serialize>(&self, promise: PromiseId, answer: Result<T, Error>) -> Result<(), CallError> {
        let answer = encode_answer(answer)?;
        let Some(ignored) = self.engine.resolve(promise, answer).await? else { return Ok(()) };
        Err(CallError::Conflict(format!("the answer to {promise} is ignored: {}", ignored.why())))
    }

    /// Sends a signal, for which the call may [wait](crate::Ctx::signal) now or later. Returns the call's id.
    ///
    /// # Errors
    /// [`CallError`]; `Conflict` if there is no such unfinished call, or if it has another value for the name.
    pub async fn signal<T: Serialize>(&self, to: impl Into<Recipient>, name: &str, value: &T) -> Result<Id, CallError> {
        let invalid = |error: Error| CallError::Input { function: "signal".to_owned(), why: error.to_string() };
        let value = encode(value).map_err(invalid)?;
        self.engine.send_signal(&to.into(), name, &value).await
    }

    /// Runs a call that failed, was killed or was cancelled again, from its beginning and on the newest version.
    /// Returns the id of the new call, which is the same if this is repeated.
    ///
    /// # Errors
    /// [`CallError`]; `Conflict` if it is unfinished, has succeeded, or was awaited by another call.
    pub async fn rerun(&self, id: Id) -> Result<Id, CallError> {
        Ok(self.engine.admin().rerun(id).await?.id)
    }

    /// Cancels a call: the operation that it waits for returns [`Error::Cancelled`], and it can undo its work.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn cancel(&self, id: Id) -> Result<(), CallError> {
        self.engine.signal(id, Event::Cancel).await.map(|_| ())
    }

    /// Ends a call at once, with an error and without undoing anything. Its callees continue.
    ///
    /// # Errors
    /// [`CallError`]; `Conflict` if it has ended.
    pub async fn kill(&self, id: Id) -> Result<(), CallError> {
        self.engine.admin().kill(id).await
    }

    /// Replays a call that is stuck, has lost its worker, or has waited for a minute, on this version. With `from`, the
    /// operations from that position on are performed again, or the one there gets the given answer. On its own
    /// version, a call with a failing effect makes its next attempt now; without `from`, also in its first minute.
    ///
    /// # Errors
    /// [`CallError`]; `Conflict` if it is running, has ended, or no worker serves that version.
    pub async fn retry(
        &self,
        id: Id,
        version: u32,
        from: Option<(u32, Option<serde_json::Value>)>,
    ) -> Result<(), CallError> {
        let from = from.map(|(position, answer)| (position, answer.map(|json| json.to_string())));
        self.engine.admin().retry(id, Some(version), from).await
    }

    /// The unfinished calls of all workers.
    ///
    /// # Errors
    /// This worker has stopped.
    pub async fn list(&self, filter: Filter) -> Result<Vec<CallInfo>, CallError> {
        self.engine.admin().list(&filter).await
    }

    /// A call's input, operations and result.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn journal(&self, id: Id) -> Result<JournalInfo, CallError> {
        self.engine.admin().journal(id).await
    }

    /// Replays the unfinished calls on a version that this worker serves, without effects. Returns those that would
    /// get stuck.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn check(&self, version: u32) -> Result<Vec<Stuck>, CallError> {
        let mut stuck = self.engine.admin().check_version(version).await?;
        let independent = self.deployments.functions_of_others(version).map_err(CallError::Conflict)?;
        stuck.retain(|call| !independent.contains(&call.function));
        Ok(stuck)
    }

    /// This worker's metrics, in Prometheus' text format.
    #[must_use]
    pub fn metrics(&self) -> String {
        self.engine.admin().metrics()
    }

    /// The current content of a table.
    ///
    /// # Errors
    /// [`CallError`]: the store cannot be read, or a value is not a `T`.
    pub async fn all<T: DeserializeOwned>(&self, table: &Table<T>) -> Result<BTreeMap<String, T>, CallError> {
        let found = self.engine.all(table.name).await?;
        let read = |(key, json): (String, String)| match serde_json::from_str(&json) {
            Ok(value) => Ok((key, value)),
            Err(error) => Err(CallError::Refused(format!("{}/{key} has another type: {error}", table.name))),
        };
        found.into_iter().map(read).collect()
    }
}
