//! The simulated process of some jobs. It has the replica's engine only while they are polled.

use std::cell::{Cell, RefCell, RefMut};
use std::future::poll_fn;
use std::task::Poll;

use flexlog_engine::jobs::{Host, JobRequest, JobState, Scope};
use flexlog_protocol::Time;
use flexlog_protocol::api::{Request, RequestId};
use flexlog_replica::Miss;

use crate::store::{Engine, Observed};

/// The polls after which pages count as unreadable.
const PAGE_POLLS: usize = 100;

/// A request to the process's own replica.
pub(super) enum Sent {
    Job(RequestId, JobRequest),
    /// One that a server's cleaner sends through a client.
    Client(Request),
}

pub(super) struct SimHost {
    pub(super) state: JobState,
    pub(super) engine: RefCell<Engine>,
    pub(super) sent: RefCell<Vec<Sent>>,
    now: Cell<Time>,
    level: Cell<u32>,
    is_first: Cell<bool>,
    random: Cell<u128>,
}

impl SimHost {
    pub(super) fn new() -> Self {
        let (state, sent, now, level, is_first, random) = Default::default();
        Self { state, engine: RefCell::new(Engine::new(Vec::new(), None)), sent, now, level, is_first, random }
    }

    /// Sets what the jobs see during the next poll.
    pub(super) fn enter(&self, now: Time, level: u32, is_first: bool, random: u128) {
        self.now.set(now);
        self.level.set(level);
        self.is_first.set(is_first);
        self.random.set(random);
    }
}

/// Completes at the first poll at which `is_over`. Nothing wakes the jobs: the scheduler polls them.
async fn until(mut is_over: impl FnMut() -> bool) {
    poll_fn(|_| if is_over() { Poll::Ready(()) } else { Poll::Pending }).await;
}

impl Host for SimHost {
    type Store = Observed;

    fn state(&self) -> &JobState {
        &self.state
    }

    fn engine(&self) -> RefMut<'_, Engine> {
        self.engine.borrow_mut()
    }

    fn is_in(&self, scope: Scope) -> bool {
        scope == Scope::EachMember || scope == Scope::FirstMember && self.is_first.get()
    }

    fn level(&self) -> u32 {
        self.level.get()
    }

    fn now(&self) -> Time {
        self.now.get()
    }

    fn random(&self) -> u128 {
        self.random.replace(self.random.get().wrapping_add(1))
    }

    fn send(&self, requests: Vec<(RequestId, JobRequest)>) {
        self.sent.borrow_mut().extend(requests.into_iter().map(|(id, request)| Sent::Job(id, request)));
    }

    async fn sleep_until(&self, at: Time) {
        until(|| at <= self.now.get()).await;
    }

    async fn yield_now(&self) {
        let mut has_yielded = false;
        until(|| std::mem::replace(&mut has_yielded, true)).await;
    }

    async fn wait_for_pages(&self, misses: &[Miss]) -> bool {
        let mut polls = 0..PAGE_POLLS;
        until(|| misses.iter().all(Miss::is_over) || polls.next().is_none()).await;
        !polls.is_empty()
    }
}
