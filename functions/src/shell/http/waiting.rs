//! Waits for calls and for the log, and stops waiting with an explanation when there is no progress to expect.

use std::collections::HashMap;
use std::pin::pin;
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use super::Refusal;
use crate::core::calling::Listener;
use crate::shell::functions::{Functions, decode_result};
use crate::shell::host;
use crate::{Blocker, BlockerKind, CallError, Id};

/// How often a waiting request looks for a reason to give up.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How long a request may take while the log or the store fails. It may not need the one that does.
const TROUBLE_TIMEOUT: Duration = Duration::from_secs(3);

/// The blocker of each blocked call, and when that expires. All waiting requests share one pass over the index.
#[derive(Default)]
pub(crate) struct BlockerCache(Mutex<Option<(Instant, HashMap<Id, Id>)>>);

/// Why a wait ended without a result.
pub(super) enum NoResult {
    /// The call has failed, or cannot be looked up.
    Failed(CallError),
    /// The call continues after an operator has repaired a stuck call.
    Stuck(Id, String),
    /// The call continues by itself.
    Delayed(Id, String),
}

impl NoResult {
    pub fn blocked(id: Id, blocker: &Blocker) -> Self {
        if blocker.kind == BlockerKind::Stuck {
            Self::Stuck(id, blocker.explain(id))
        } else {
            Self::Delayed(id, blocker.explain(id))
        }
    }
}

impl From<NoResult> for Refusal {
    fn from(no_result: NoResult) -> Self {
        let kept = |status, id, why| {
            Self::new(status, format!("{why}. The call is kept: GET /calls/{id} returns its result")).with_id(id)
        };
        match no_result {
            NoResult::Failed(error) => error.into(),
            NoResult::Stuck(id, why) => kept(StatusCode::INTERNAL_SERVER_ERROR, id, why).with_kind("stuck"),
            NoResult::Delayed(id, why) => kept(StatusCode::SERVICE_UNAVAILABLE, id, why),
        }
    }
}

/// Measures how long a request has been blocked by something that may be an ordinary restart.
#[derive(Default)]
pub(crate) struct Patience {
    blocked_since: Option<Instant>,
}

impl Patience {
    /// Returns the blocker once it is worth reporting.
    pub fn check(&mut self, functions: &Functions, blocker: Option<Blocker>) -> Option<Blocker> {
        let Some(blocker) = blocker else {
            self.blocked_since = None;
            return None;
        };
        let observed = self.blocked_since.get_or_insert_with(Instant::now).elapsed();
        let known = Duration::from_millis(blocker.since.map_or(0, |since| host::now().saturating_sub(since)));
        let has_lasted = observed.max(known) >= functions.serving.options.blocked_timeout;
        (blocker.kind == BlockerKind::Stuck || has_lasted).then_some(blocker)
    }
}

/// Awaits `work`, unless `reason_to_stop`, which is called periodically, returns an error first.
pub(crate) async fn unless<T, E>(
    work: impl Future<Output = T>,
    mut reason_to_stop: impl FnMut() -> Option<E>,
) -> Result<T, E> {
    let mut work = pin!(work);
    loop {
        if let Ok(done) = timeout(CHECK_INTERVAL, &mut work).await {
            return Ok(done);
        }
        if let Some(reason) = reason_to_stop() {
            return Err(reason);
        }
    }
}

impl Functions {
    /// What keeps a call from making progress, if anything: the call itself, or one that it waits for, directly or
    /// through other calls and keys. The answer may be a few seconds old.
    #[must_use]
    pub fn blocker(&self, id: Id) -> Option<Blocker> {
        if let Some(own) = self.engine.admin().own_blocker(id) {
            return Some(own);
        }
        if !self.engine.admin().depends_on_calls(id) {
            return None;
        }
        let mut cache = self.serving.blockers.0.lock();
        cache.take_if(|(expires, _)| *expires <= Instant::now());
        let (_, blockers) = cache.get_or_insert_with(|| {
            let began = Instant::now();
            let blockers = self.engine.admin().blockers();
            // A pass locks the index, which it may do for a twentieth of the time at most.
            (began + CHECK_INTERVAL.max(20 * began.elapsed()), blockers)
        });
        // It may have been repaired since.
        self.engine.admin().own_blocker(*blockers.get(&id)?)
    }

    /// Waits for a call's result, as an HTTP client does. Unlike awaiting a [`Start`](crate::Start), it does not wait
    /// for a repair or through an outage, but fails with the reason. The call then continues, and can be awaited again.
    ///
    /// # Errors
    /// [`CallError::Ended`] if the function has failed. [`CallError::Conflict`] if the call is stuck, or waits for one
    /// that is. [`CallError::Unavailable`] if the log or the store fails, this worker has drained, or the call has had
    /// another [`Blocker`] for [`Worker::blocked_timeout`](crate::Worker::blocked_timeout).
    pub async fn result<O: DeserializeOwned>(&self, id: Id) -> Result<O, CallError> {
        let json = self.wait_for(self.engine.listen(id)).await.map_err(|no_result| match no_result {
            NoResult::Failed(error) => error,
            NoResult::Stuck(_, why) => CallError::Conflict(why),
            NoResult::Delayed(_, why) => CallError::Unavailable(why),
        })?;
        decode_result(&self.engine, &json)
    }

    pub(super) async fn wait_for(&self, call: Listener) -> Result<String, NoResult> {
        let id = call.id;
        let mut patience = Patience::default();
        let reason_to_stop = || {
            if let Some(blocker) = patience.check(self, self.blocker(id)) {
                return Some(NoResult::blocked(id, &blocker));
            }
            let why = self.engine.trouble().or_else(|| self.shutdown_notice())?;
            Some(NoResult::Delayed(id, format!("call {id} is delayed: {why}")))
        };
        unless(call.end(), reason_to_stop).await?.map_err(NoResult::Failed)
    }

    fn shutdown_notice(&self) -> Option<String> {
        self.serving.has_drained().then(|| "this worker is shutting down, so ask another, or ask later".to_owned())
    }

    /// Awaits `work`, or drops it and returns why, if the log or the store keeps failing or the worker has drained.
    pub(crate) async fn unless_unavailable<T>(&self, work: impl Future<Output = T>) -> Result<T, String> {
        let began = Instant::now();
        let trouble = || if began.elapsed() >= TROUBLE_TIMEOUT { self.engine.trouble() } else { None };
        unless(work, || trouble().or_else(|| self.shutdown_notice())).await
    }

    /// As [`Functions::unless_unavailable`], for a request that can simply be repeated.
    pub(crate) async fn or_unavailable<T>(&self, work: impl Future<Output = Result<T, Refusal>>) -> Result<T, Refusal> {
        self.unless_unavailable(work).await.map_err(|why| {
            let why = format!("{why}. A change that the request asked for may still take effect; send it again later");
            Refusal::new(StatusCode::SERVICE_UNAVAILABLE, why)
        })?
    }
}
