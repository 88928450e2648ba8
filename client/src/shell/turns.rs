//! The callers that wait for a session's [pacing](crate::core::Pace). They take turns in the order of their arrival, so
//! that one which submits in a loop cannot take all space from the others.

use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use rustc_hash::FxHashMap;
use tokio::sync::OwnedMutexGuard;
use tokio::task::unconstrained;
use tokio::time::timeout_at;

use flexlog_protocol::{Color, Time};

use super::handle::Handle;
use super::shared::State;
use crate::core::SessionKey;
use crate::fork::Mutex;

/// An append of at most this size does not wait, unless another to its color is open or waits.
const SMALL_BYTES: u64 = 16 << 10;
/// If no append finishes for this long, the shard is down rather than overloaded, and callers may fill the window.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// The queue of each session that has waiting callers.
#[derive(Default)]
pub(super) struct Queues(FxHashMap<SessionKey, Weak<Queue>>);

struct Queue {
    /// Held by the first caller. Tokio grants it in order.
    head: Arc<tokio::sync::Mutex<()>>,
    /// The number of callers for each color.
    colors: Mutex<FxHashMap<Color, usize>>,
    /// The number of callers that have left.
    departures: AtomicU64,
}

/// A caller's place in a queue. The next caller's turn begins when it is dropped.
pub(super) struct Place {
    session: SessionKey,
    color: Color,
    queue: Arc<Queue>,
    head: Option<OwnedMutexGuard<()>>,
}

impl Drop for Place {
    fn drop(&mut self) {
        self.queue.departures.fetch_add(1, Ordering::Relaxed);
        let mut colors = self.queue.colors.lock();
        match colors.get_mut(&self.color) {
            Some(count) if *count > 1 => *count -= 1,
            _ => _ = colors.remove(&self.color),
        }
    }
}

impl State {
    /// Whether any append may be submitted to a session now.
    pub(super) fn is_free(&self, session: SessionKey) -> bool {
        self.queues.0.get(&session).is_none_or(|queue| queue.strong_count() == 0) && self.has_space(session)
    }

    fn has_space(&self, session: SessionKey) -> bool {
        self.core.pace(session).is_none_or(|pace| pace.has_space)
    }

    /// Returns a place in the session's queue, or `None` if the append may be submitted now.
    pub(super) fn line_up(&mut self, session: SessionKey, color: Color, bytes: u64) -> Option<Place> {
        if self.is_free(session) {
            return None;
        }
        let queue = self.queues.0.get(&session).and_then(Weak::upgrade);
        let is_waiting = queue.as_ref().is_some_and(|queue| queue.colors.lock().contains_key(&color));
        if bytes <= SMALL_BYTES && !is_waiting && !self.core.has_open(session, color) {
            return None;
        }
        let queue = queue.unwrap_or_else(|| {
            let queue = Arc::new(Queue {
                head: Arc::default(),
                colors: Mutex::new(FxHashMap::default()),
                departures: 0.into(),
            });
            self.queues.0.insert(session, Arc::downgrade(&queue));
            queue
        });
        *queue.colors.lock().entry(color).or_default() += 1;
        Some(Place { session, color, queue, head: None })
    }
}

impl Handle {
    /// Waits until the caller is the first in its queue, and may submit. Returns `None` at the deadline.
    pub(super) async fn wait_for_turn(&self, mut place: Place, deadline: Time) -> Option<Place> {
        let session = place.session;
        // A task that has used up its budget must still take its place now.
        let mut head = pin!(unconstrained(Arc::clone(&place.queue.head).lock_owned()));
        while place.head.is_none() {
            let departures = place.queue.departures.load(Ordering::Relaxed);
            let until = self.shared.instant(deadline.min(self.shared.after(STALL_TIMEOUT)));
            place.head = timeout_at(until, &mut head).await.ok();
            if place.head.is_none() {
                if self.shared.now() >= deadline {
                    return None;
                }
                let mut state = self.shared.state.lock();
                // Nothing polls the first caller's future, so its queue is given up.
                if place.queue.departures.load(Ordering::Relaxed) == departures
                    && state.core.pace(session).is_some_and(|pace| pace.has_space)
                {
                    state.queues.0.remove(&session);
                    return Some(place);
                }
            }
        }
        let finished = |state: &State| state.core.pace(session).map(|pace| pace.finished);
        let first = finished(&self.shared.state.lock()).unwrap_or(0);
        // Small appends may keep the session full, so the wait ends after one round at the latest.
        let may_submit = |state: &mut State| {
            let pace = state.core.pace(session).filter(|_| !self.is_closed(state));
            pace.is_none_or(|pace| pace.has_space || pace.finished >= first + pace.limit).then_some(())
        };
        let mut before = Some(first);
        while self.wait_for(Some(deadline.min(self.shared.after(STALL_TIMEOUT))), may_submit).await.is_none() {
            if self.shared.now() >= deadline {
                return None;
            }
            let mut state = self.shared.state.lock();
            if std::mem::replace(&mut before, finished(&state)) == before {
                state.core.suspend_pacing(session);
            }
        }
        Some(place)
    }
}
