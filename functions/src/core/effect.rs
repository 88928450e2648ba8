//! Effects outside, and their retries.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::{Either, select};

use super::context::{Effect, Retry};
use super::engine::Engine;
use super::record::Answer;
use crate::Error;

/// What a panic said.
pub(super) fn said(panic: &(dyn std::any::Any + Send)) -> &str {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("it did not say why")
}

/// Tries an effect until it succeeds, is out of tries, or is not wanted any more.
pub(super) async fn try_it(
    engine: Arc<Engine>,
    effect: Effect,
    retry: Retry,
    once: String,
    mut stopped: oneshot::Receiver<()>,
) -> Answer {
    let mut pause = retry.first;
    for nth in 1.. {
        let tried = AssertUnwindSafe(async { effect(once.clone()).await }).catch_unwind();
        let why = match select(std::pin::pin!(tried), engine.host.sleep(retry.timeout)).await {
            Either::Left((Ok(Ok(json)), _)) => return Ok(json),
            Either::Left((Ok(Err(why)), _)) => why,
            Either::Left((Err(panic), _)) => format!("it panicked: {}", said(&*panic)),
            Either::Right(_) => format!("it took longer than {} s", retry.timeout.as_secs_f32()),
        };
        if nth >= retry.tries {
            return Err(Error::Failed(why));
        }
        engine.metrics.retries.inc();
        tracing::warn!(once, why, "an effect failed, and is tried again");
        if let Either::Left(_) = select(&mut stopped, engine.host.sleep(pause)).await {
            return Err(Error::Cancelled);
        }
        let longer = Duration::try_from_secs_f32(pause.as_secs_f32() * retry.factor.max(1.0));
        pause = longer.unwrap_or(Duration::MAX).min(retry.longest);
    }
    Err(Error::Cancelled)
}
