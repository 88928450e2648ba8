//! A primary's part in one domain: it stands by, leads, and stands by again.
//!
//! [`run`] is one future that does all of it through a [`Host`], so the simulator runs the same code as a node does.

mod chain;
mod checkpoint;
mod host;
mod leader;
mod locks;
mod standby;

use std::pin::pin;
use std::time::Duration;

use futures::future::{Either, Fuse, FusedFuture, select};
use futures::{FutureExt, select_biased};

use self::chain::{Batch, retry};
pub use self::host::{
    Appended, Connection, Encoded, Event, Host, Job, Last, LogError, Notice, Output, Read, RunId, Status,
};
use self::leader::{Leader, LogRequest};
use crate::record::{Checkpoint, FormatError, Home, Number, Term};
use crate::state::State;
use crate::system::Code;

/// The maximum number of pending events that are handled before a batch is made.
const MAX_EVENTS_PER_BATCH: usize = 256;

/// A primary's settings for one domain.
#[derive(Debug, Clone)]
pub struct Config {
    /// The domain's first home.
    pub first_home: Home,
    /// The address at which edges reach this primary.
    pub address: String,
    /// This primary's site.
    pub site: String,
    /// The interval between the heartbeat records of an idle leader.
    pub beat: Duration,
    /// The interval between a standby's reads of the log.
    pub poll: Duration,
    /// The time without new records after which a standby at the domain's site takes over.
    pub takeover: Duration,
    /// The time without new records after which a standby at another site takes over.
    pub takeover_from_afar: Duration,
    /// How long an intent that nobody waits for is left to its edge.
    pub intent_timeout: Duration,
    /// No run begins for a call that has waited this long.
    pub call_timeout: Duration,
    /// How long the reply to a call with an idempotency key is kept.
    pub once_lifetime: Duration,
    /// The maximum number of calls in flight.
    pub calls: usize,
    /// The maximum total size of the calls in flight.
    pub call_bytes: usize,
    /// The bytes of commits that are kept for copies of their calls.
    pub commit_bytes: usize,
    /// The bytes of writes that are pushed to edges within one heartbeat interval; 1 MiB at most.
    pub push_bytes: usize,
    /// The size at which the domain is full.
    pub domain_bytes: u64,
    /// A checkpoint is written when the log since the last one exceeds both this and the data.
    pub checkpoint_bytes: u64,
    /// The size of a checkpoint's parts; 512 KiB at most.
    pub part_bytes: usize,
}

impl Config {
    /// Settings with the default limits and timeouts.
    #[must_use]
    pub fn new(first_home: Home, address: String, site: String) -> Self {
        Self {
            first_home,
            address,
            site,
            beat: Duration::from_millis(300),
            poll: Duration::from_millis(50),
            takeover: Duration::from_secs(1),
            takeover_from_afar: Duration::from_secs(10),
            intent_timeout: Duration::from_secs(5),
            call_timeout: Duration::from_secs(30),
            once_lifetime: Duration::from_secs(24 * 60 * 60),
            calls: 10_000,
            call_bytes: 256 << 20,
            commit_bytes: 64 << 20,
            push_bytes: 64 << 10,
            domain_bytes: 4 << 30,
            checkpoint_bytes: 64 << 20,
            part_bytes: checkpoint::PART_BYTES,
        }
    }
}

/// A failure to load the state from the log.
#[derive(Debug, thiserror::Error)]
enum LoadError {
    #[error(transparent)]
    Log(#[from] LogError),
    #[error("records of color '{0}' are gone: take retention off the domain's colors, and restore them from a backup")]
    Gone(String),
    #[error("a record of color '{0}' {1}")]
    Unreadable(String, FormatError),
}

/// Serves a domain until it is dropped.
pub async fn run(host: &impl Host, config: &Config) -> ! {
    let mut known = None;
    loop {
        let (state, term) =
            match select(pin!(standby::take_over(host, config, known)), pin!(close_connections(host))).await {
                Either::Left((taken, _)) => taken,
                Either::Right((never, _)) => never,
            };
        let state = lead(host, config, state, term).await;
        host.observe(&state.data);
        host.emit(Output::Status(status(&state, false, 0)));
        host.emit(Output::Deposed);
        known = Some(state);
    }
}

/// Reads a domain's state as a starting primary does, and appends nothing. It returns once a read finds no more
/// records.
///
/// # Errors
/// The log does not answer, or does not have the state.
pub async fn read_state(host: &impl Host, config: &Config) -> Result<State, String> {
    standby::read_state(host, config).await.map_err(|error| error.to_string())
}

async fn close_connections(host: &impl Host) -> ! {
    loop {
        if let Event::Connected(connection) | Event::Request(connection, _) = host.event().await {
            host.emit(Output::Close(connection));
        }
    }
}

/// The outcome of a [`LogRequest`].
enum LogResponse {
    Appended(Batch, Number),
    StillLeader,
    Deposed,
}

/// Leads until another does, or the domain has moved. Returns the state that the log is known to have.
async fn lead(host: &impl Host, config: &Config, state: State, term: Term) -> State {
    let mut leader = Leader::new(config, state, term, host.now());
    let mut proof = pin!(Fuse::terminated());
    let mut maintenance = pin!(Fuse::terminated());
    host.observe(leader.data());
    loop {
        leader.set_date(host.date());
        leader.tick(host.now());
        if host.is_stopping() {
            leader.invite_takeover();
        }
        if proof.is_terminated()
            && let Some(request) = leader.next_log_request()
        {
            proof.set(send_log_request(host, request).fuse());
        }
        if maintenance.is_terminated()
            && let Some(work) = leader.maintenance()
        {
            maintenance.set(run_maintenance(host, config, work).fuse());
        }
        leader.outputs().for_each(|output| host.emit(output));
        select_biased! {
            proof = proof => {
                leader.set_date(host.date());
                let has_appended = matches!(proof, LogResponse::Appended(..));
                let is_leading = match proof {
                    LogResponse::Appended(batch, last) => leader.on_proof(host.now(), batch.numbered(last)),
                    LogResponse::StillLeader => leader.on_proof(host.now(), std::iter::empty()),
                    LogResponse::Deposed => false,
                };
                if has_appended {
                    host.observe(leader.data());
                }
                if !is_leading {
                    leader.outputs().for_each(|output| host.emit(output));
                    return leader.into_state();
                }
            }
            written = maintenance => leader.on_maintenance_done(written),
            event = host.event().fuse() => {
                let more = std::iter::from_fn(|| host.event().now_or_never()).take(MAX_EVENTS_PER_BATCH);
                for event in std::iter::once(event).chain(more) {
                    // A call must not see a key that expired before it arrived.
                    leader.set_date(host.date());
                    leader.on_event(event);
                }
            }
            () = host.sleep_until(leader.wake_at()).fuse() => {}
        }
    }
}

async fn send_log_request(host: &impl Host, request: LogRequest) -> LogResponse {
    match request {
        LogRequest::Append(batch) => {
            batch.append(host).await.map_or(LogResponse::Deposed, |last| LogResponse::Appended(batch, last))
        }
        LogRequest::EndsBefore(color, from) => {
            if retry(host, || host.ends_before(&color, from)).await {
                LogResponse::StillLeader
            } else {
                LogResponse::Deposed
            }
        }
    }
}

/// A leader's background task. One runs at a time.
enum Maintenance {
    Checkpoint(Box<State>),
    Trim(Home, Vec<(Home, Number)>),
}

async fn run_maintenance(host: &impl Host, config: &Config, work: Maintenance) -> Option<Checkpoint> {
    match work {
        Maintenance::Checkpoint(state) => Some(checkpoint::write(host, *state, config.part_bytes).await),
        Maintenance::Trim(home, former) => {
            checkpoint::trim(host, home, former).await;
            None
        }
    }
}

fn status(state: &State, is_leading: bool, calls: usize) -> Status {
    Status {
        is_leading,
        leader: state.head.leader.clone(),
        home: state.head.home.clone(),
        place: state.place(),
        code: Code::in_data(&state.data),
        keys: state.data.keys() as u64,
        bytes: state.data.bytes(),
        intents: state.intents.len() as u64,
        calls: calls as u64,
    }
}
