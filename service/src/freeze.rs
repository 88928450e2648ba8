//! Notices that the process has been frozen, so that a port drops the requests which have waited meanwhile.
//!
//! Their clients may have given them up, repeated them elsewhere, and changed the same things again. Nothing in such a
//! request shows that, and the close of its connection may be late too. So a port notes each request's [`Arrival`], and
//! executes it within [`Freezes::unless_delayed`]. What the request has sent before a freeze must be conditional on
//! what it has read.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::Notify;
use tokio::time::sleep;

/// The shortest freeze that counts. Other nodes need longer to take over.
const MIN_FREEZE: Duration = Duration::from_secs(1);
const TICK: Duration = Duration::from_millis(250);
/// After a freeze, the runtime gets this many turns to accept and read what has waited.
const THAW_TURNS: usize = 5;
const THAW_TURN: Duration = Duration::from_millis(10);

/// When a port has first seen a request: the number of freezes before, or `None` at the end of one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Arrival(Option<u64>);

#[derive(Debug, Default)]
struct State {
    /// The time, and the processor time, at which the process was last known to run.
    awake: Option<(Instant, Duration)>,
    count: u64,
    is_thawing: bool,
}

impl State {
    fn freeze(&mut self) {
        self.count += 1;
        self.is_thawing = true;
    }

    /// Processor time does not count, or a request that needs much of it would never succeed.
    fn observe(&mut self, now: Instant, used: Duration, shortest: Duration) {
        if let Some((then, used_then)) = self.awake.replace((now, used))
            && (now - then).saturating_sub(used.saturating_sub(used_then)) >= shortest
        {
            self.freeze();
        }
    }
}

fn processor_time() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap_or_default()
}

/// The freezes of one port. They are noticed while [`Freezes::watch`] runs on that port's runtime.
#[derive(Debug)]
pub struct Freezes {
    shortest: Duration,
    state: Mutex<State>,
    declared: Notify,
}

impl Default for Freezes {
    fn default() -> Self {
        Self { shortest: MIN_FREEZE, state: Mutex::default(), declared: Notify::new() }
    }
}

impl Freezes {
    /// For tests: only [`Freezes::declare`] counts.
    #[must_use]
    pub fn manual() -> Self {
        Self { shortest: Duration::MAX, ..Self::default() }
    }

    /// Counts a freeze that the clock does not show.
    pub fn declare(&self) {
        self.state.lock().freeze();
        self.declared.notify_waiters();
    }

    /// Ticks, so that a freeze shows as a gap.
    pub async fn watch(&self) -> ! {
        loop {
            self.state.lock().observe(Instant::now(), processor_time(), self.shortest);
            let (count, is_thawing) = self.current();
            if !is_thawing {
                sleep(TICK).await;
                continue;
            }
            for _ in 0..THAW_TURNS {
                sleep(THAW_TURN).await;
            }
            let mut state = self.state.lock();
            state.is_thawing = state.count != count;
        }
    }

    /// After a freeze, a request may run before the next tick does.
    fn current(&self) -> (u64, bool) {
        let mut state = self.state.lock();
        if state.awake.is_some_and(|(then, _)| then.elapsed() >= self.shortest) {
            state.observe(Instant::now(), processor_time(), self.shortest);
        }
        (state.count, state.is_thawing)
    }

    /// The arrival of a request on a connection that had no input until now. A request that has waited behind another
    /// has the arrival of that one.
    pub fn arrival(&self) -> Arrival {
        let (count, is_thawing) = self.current();
        Arrival((!is_thawing).then_some(count))
    }

    /// Whether the process has been frozen since a request has reached its machine.
    pub fn has_delayed(&self, arrival: Arrival) -> bool {
        arrival.0 != Some(self.current().0)
    }

    /// Runs a request. Returns `None` instead of taking any step of it after a freeze, or once `is_abandoned`.
    pub async fn unless_delayed<T>(
        &self,
        arrival: Arrival,
        is_abandoned: impl Fn() -> bool,
        request: impl Future<Output = T>,
    ) -> Option<T> {
        let (mut request, mut tick) = (pin!(request), pin!(sleep(TICK)));
        let mut declared = pin!(self.declared.notified());
        poll_fn(|cx| {
            if declared.as_mut().poll(cx).is_ready() || self.has_delayed(arrival) || is_abandoned() {
                return Poll::Ready(None);
            }
            if let Poll::Ready(outcome) = request.as_mut().poll(cx) {
                return Poll::Ready(Some(outcome));
            }
            // A waiting request must be dropped too, since a client of the log retries for it.
            while tick.as_mut().poll(cx).is_ready() {
                tick.set(sleep(TICK));
            }
            Poll::Pending
        })
        .await
    }
}

/// A request's [`Arrival`] at a port. The HTTP server adds one to each request as an extension.
#[derive(Clone, Debug)]
pub struct Receipt {
    freezes: Arc<Freezes>,
    arrival: Arrival,
}

impl Receipt {
    /// The receipt of a request that arrives now.
    pub fn now(freezes: &Arc<Freezes>) -> Self {
        Self { freezes: Arc::clone(freezes), arrival: freezes.arrival() }
    }

    /// Whether the process has been frozen since the request has reached its machine.
    #[must_use]
    pub fn is_late(&self) -> bool {
        self.freezes.has_delayed(self.arrival)
    }

    /// Runs `change`. Returns `None` instead of taking any step of it once the request is late.
    pub async fn unless_late<T>(&self, change: impl Future<Output = T>) -> Option<T> {
        self.freezes.unless_delayed(self.arrival, || false, change).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_is_a_freeze_unless_the_processor_was_busy() {
        let (start, mut state) = (Instant::now(), State::default());
        let counts = [(0, 0), (900, 0), (5000, 3500), (6100, 3550)].map(|(now, used)| {
            state.observe(start + Duration::from_millis(now), Duration::from_millis(used), MIN_FREEZE);
            state.count
        });
        assert_eq!(counts, [0, 0, 0, 1]);
    }

    #[test]
    fn a_freeze_delays_earlier_requests_and_those_that_are_read_at_its_end() {
        let freezes = Freezes::manual();
        let before = freezes.arrival();
        assert!(!freezes.has_delayed(before));
        freezes.declare();
        let during = freezes.arrival();
        freezes.state.lock().is_thawing = false;
        assert_eq!([before, during, freezes.arrival()].map(|it| freezes.has_delayed(it)), [true, true, false]);
    }
}
