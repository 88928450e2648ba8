//! A server's background jobs, most of which delete something, and the [`Runner`] that runs them.
//!
//! A job plans requests from the state of a member, and keeps no progress that it cannot find again. It reaches clocks,
//! sockets and randomness only through its [`Host`], so the simulator runs the same code as a server.
//!
//! A job may run late, twice, on a stale member, or stop at any point. So the reason for each deletion must stay true
//! once it has been true (I28).

pub mod abandoned;
pub mod clock;
pub mod compaction;
pub mod forgetting;
pub mod keys;
pub mod reaper;
mod requests;
pub mod retention;
mod runner;
mod settings;
mod timeline;

use std::cell::{RefCell, RefMut};
use std::time::Duration;

use flexlog_protocol::Time;
use flexlog_protocol::api::RequestId;
use flexlog_protocol::media::LogStore;
use flexlog_replica::Miss;

pub use self::requests::{JobRequest, call_all};
pub use self::runner::{Job, JobError, Runner, Scope};
pub use self::settings::{ColorSettings, Settings};
pub use self::timeline::Timeline;
use crate::Engine;

/// The process in which jobs run.
#[expect(async_fn_in_trait, reason = "jobs stay on their server's thread")]
pub trait Host {
    type Store: LogStore;

    fn state(&self) -> &JobState;
    /// The borrow must not be held across an await, or a call of [`Host::send`].
    fn engine(&self) -> RefMut<'_, Engine<Self::Store>>;
    fn is_in(&self, scope: Scope) -> bool;
    /// The cluster's level.
    fn level(&self) -> u32;
    /// The time that the engine gets.
    fn now(&self) -> Time;
    fn random(&self) -> u128;
    /// Passes each request to [`Engine::job_request`], and later its answer to [`JobState::on_answer`].
    fn send(&self, requests: Vec<(RequestId, JobRequest)>);
    async fn sleep_until(&self, at: Time);
    /// Lets the process's other tasks run.
    async fn yield_now(&self);
    /// Waits for the pages of tags that lookups have missed. Returns false if that takes too long.
    async fn wait_for_pages(&self, misses: &[Miss]) -> bool;

    async fn sleep(&self, duration: Duration) {
        self.sleep_until(self.now().after(duration.as_micros() as u64)).await;
    }
}

/// What the jobs of one server share.
#[derive(Debug, Default)]
pub struct JobState {
    pub settings: RefCell<Settings>,
    pub timeline: RefCell<Timeline>,
    requests: RefCell<requests::InFlight>,
    slots: RefCell<runner::Slots>,
}
