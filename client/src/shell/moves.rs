//! Redirects requests to a moved color. The core redirects appends, since it must keep their order.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::sync::oneshot;

use flexlog_protocol::Color;
use flexlog_protocol::api::{Answer, ColorInfo, Failure};

use super::Handle;
use crate::core::CallFailure;
use crate::core::moves::{ColorLocation, is_inconclusive};
use crate::error::CallError;

/// The most names whose ids are remembered: as many as a cluster can have colors.
const MAX_NAMES: usize = 1 << 20;

/// Receives the answer to a call.
pub(crate) type Answered = oneshot::Receiver<Result<Answer, CallFailure>>;

/// Whether a call has not found its color, which was moved or deleted.
pub(crate) fn is_missing<T>(outcome: &Result<T, CallError>) -> bool {
    matches!(outcome, Err(CallError::Failed(Failure::NoSuchColor(_))))
}

impl Handle {
    /// Where a color is, if it is known to have been moved.
    pub(crate) fn moved(&self, color: Color) -> Option<Arc<ColorLocation>> {
        if !self.shared.has_moves.load(Ordering::Acquire) {
            return None;
        }
        self.shared.state.lock().core.moves().newest(color).cloned()
    }

    /// Requests a color's location. Pass the answer to [`Handle::located`].
    pub(crate) fn locate(&self, color: Color) -> Answered {
        let ((waiter, answer), deadline) = (oneshot::channel(), self.deadline());
        self.begin(|state| {
            state.core.locate(deadline, color, Some(waiter));
            self.shared.tick_by(state, deadline);
        });
        answer
    }

    /// Where a color was moved to. `None`: it was not, or it is deleted.
    pub(crate) fn located(
        &self,
        color: Color,
        answer: Result<Result<Answer, CallFailure>, oneshot::error::RecvError>,
    ) -> Result<Option<Arc<ColorLocation>>, CallError> {
        match (self.moved(color), self.outcome_of(answer)) {
            (None, Err(CallError::Failed(why))) if !is_inconclusive(&why) => Ok(None),
            (None, Err(error)) => Err(error),
            (location, _) => Ok(location),
        }
    }

    /// Like [`Handle::located`], but sends the request itself unless the location is known.
    pub(crate) async fn relocate(&self, color: Color) -> Result<Option<Arc<ColorLocation>>, CallError> {
        match self.moved(color) {
            None => self.located(color, self.locate(color).await),
            location => Ok(location),
        }
    }

    /// Whether a color's former id still resolves, which means that the color was moved and not deleted.
    pub(crate) async fn leads_on(&self, color: Color) -> Result<bool, CallError> {
        match self.outcome_of(self.locate(color).await) {
            Ok(answer) => Ok(matches!(answer, Answer::Color { .. })),
            Err(CallError::Failed(why)) if !is_inconclusive(&why) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Runs an idempotent operation at a color's location, and repeats it at the new location after a move. The first
    /// attempt starts before the future is awaited.
    pub(crate) fn following<T, F: Future<Output = Result<T, CallError>>>(
        &self,
        location: Arc<ColorLocation>,
        attempt: impl Fn(Arc<ColorLocation>) -> F,
    ) -> impl Future<Output = Result<T, CallError>> {
        let (mut color, first) = (location.color, attempt(location));
        async move {
            let mut outcome = first.await;
            while is_missing(&outcome)
                && let Some(location) = self.relocate(color).await?
            {
                color = location.color;
                outcome = attempt(location).await;
            }
            outcome
        }
    }

    /// Waits, up to the append timeout, until appends under the color's newest id cannot overtake those under this id.
    pub(crate) async fn await_hand_over(&self, color: Color) {
        let deadline = Some(self.append_deadline());
        self.wait_for(deadline, |state| (!state.core.moves().is_leaving(color)).then_some(())).await;
    }

    /// Records the result of a lookup. If the name had another id before, logs of both ids must share one append order.
    pub(crate) async fn looked_up(&self, info: &ColorInfo) -> Result<(), CallError> {
        let before = self.shared.state.lock().ids.get(&info.name).copied();
        if before == Some(info.color) {
            return Ok(());
        }
        if let Some(before) = before {
            let newest = self.moved(before).map_or(before, |location| location.color);
            if newest != info.color {
                self.relocate(newest).await?;
            }
            self.await_hand_over(before).await;
        }
        let ids = &mut self.shared.state.lock().ids;
        if ids.len() >= MAX_NAMES {
            ids.clear();
        }
        ids.insert(info.name.clone(), info.color);
        Ok(())
    }

    pub(crate) fn forget_name(&self, name: &str) {
        self.shared.state.lock().ids.remove(name);
    }
}
