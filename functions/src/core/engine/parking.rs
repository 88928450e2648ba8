//! A worker's duties for [parked](Parked) calls, of which it has only the index's entries.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flexlog_planted::planted_bug;
use futures::StreamExt;

use super::{Engine, State};
use crate::core::index::Call;
use crate::core::journal::{Journal, Stop};
use crate::core::millis;
use crate::core::record::{Entry, Event, Id, Parked, tags};

/// The most renewals of pins in flight.
const MAX_RENEWALS: usize = 64;
/// While more calls than this wait for the store in order to park, a new call waits too, for a bounded time.
const MAX_PARKING: usize = 128;
const BACKLOG_PAUSE: Duration = Duration::from_millis(10);
const BACKLOG_PAUSES: usize = 20;

impl Engine {
    /// A call whose sleep ends by this time needs an attempt now, so that its replay does not delay it.
    pub(in crate::core) fn load_horizon(&self) -> u64 {
        self.host.now() + 2 * millis(self.timing.flush)
    }

    pub(super) fn stays_parked(&self, state: &State, id: Id, call: &Call) -> bool {
        call.parked_until.is_some_and(|until| until > self.load_horizon() || state.index.is_queued(id))
    }

    /// Starts an attempt for a parked call, if it is this worker's and can go on.
    pub(super) fn adopt_parked(self: &Arc<Self>, state: &mut State, id: Id) {
        if state.partial_until.is_none() && state.index.call(id).is_some_and(|call| call.parked_until.is_some()) {
            self.adopt(state, id);
        }
    }

    pub(in crate::core) fn attempt_count(&self) -> usize {
        self.state.lock().running.len()
    }

    pub(in crate::core) async fn park(&self, journal: &mut Journal, parked: Parked) -> Result<bool, Stop> {
        self.parking.fetch_add(1, Ordering::Relaxed);
        let outcome = journal.park(parked).await;
        self.parking.fetch_sub(1, Ordering::Relaxed);
        outcome
    }

    /// Keeps calls from entering memory faster than the store lets them leave it.
    pub(in crate::core) async fn wait_for_parking(&self) {
        for _ in 0..BACKLOG_PAUSES {
            if self.parking.load(Ordering::Relaxed) <= MAX_PARKING {
                return;
            }
            self.host.sleep(BACKLOG_PAUSE).await;
        }
    }

    /// A call that becomes this worker's only after it is due is found as an orphan.
    pub(super) async fn load_due_calls(self: Arc<Self>) {
        loop {
            self.host.sleep(self.timing.flush).await;
            self.adopt_due();
        }
    }

    fn adopt_due(self: &Arc<Self>) {
        let horizon = self.load_horizon();
        let state = &mut *self.state.lock();
        while state.partial_until.is_none()
            && let Some(id) = state.index.take_due(horizon)
        {
            self.adopt(state, id);
        }
    }

    /// Repeats the pins of parked calls, so that they hold up neither the trim nor a switch.
    pub(super) async fn renew_parked_pins(self: Arc<Self>) {
        loop {
            self.host.sleep(self.timing.flush).await;
            planted_bug!(NoRepin => continue);
            futures::stream::iter(self.due_renewals()).for_each_concurrent(MAX_RENEWALS, |id| self.renew(id)).await;
        }
    }

    fn due_renewals(&self) -> Vec<Id> {
        let now = self.host.now();
        let interval = millis(self.timing.pin_again);
        let state = self.state.lock();
        let switch = state.index.switch();
        let is_due = |call: &Call| call.pinned_at + interval <= now || Some(call.anchor()) < switch;
        let due = state.index.calls().filter(|(_, call)| call.parked_until.is_some() && is_due(call));
        due.map(|(id, _)| *id).collect()
    }

    /// A pin ends any attempt, so only the call's owner writes one, or the first worker if it has none.
    fn renews(&self, state: &State, id: Id, call: &Call) -> bool {
        if call.parked_until.is_none() || state.partial_until.is_some() || state.running.contains_key(&id) {
            return false;
        }
        match state.index.owner(id, call) {
            Some(owner) => owner == self.me && self.stays_parked(state, id, call),
            None => state.index.is_first(self.me),
        }
    }

    async fn renew(self: &Arc<Self>, id: Id) {
        let last = {
            let mut state = self.state.lock();
            // A lowered limit can put a queued call into a cycle without any event for it.
            self.adopt_parked(&mut state, id);
            let call = state.index.call(id).filter(|call| self.renews(&state, id, call));
            call.and_then(|call| Some((call.anchor(), call.parked_pin()?)))
        };
        if let Some((anchor, pin)) = last {
            let entry = Entry { at: self.host.now(), id, event: Event::Pin(pin) };
            // If the journal has grown, the call is no longer parked.
            _ = self.append(&[entry], Some((tags::journal(id), Some(anchor))), false).await;
        }
    }
}
