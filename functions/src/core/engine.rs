//! One worker. It follows the index, runs the calls that it owns, and sends heartbeats.

mod follower;
mod handlers;
mod heartbeat;
mod ownership;
mod parking;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use flexlog_protocol::limits::MAX_RECORD_BYTES;
use flexlog_protocol::{SeqNum, Tag};
use futures::FutureExt;
use futures::channel::{mpsc, oneshot};
use parking_lot::Mutex;

use self::handlers::Served;
pub(crate) use self::handlers::{Handler, Handlers};
use self::heartbeat::Heartbeat;
use super::admin::{Admin, Stuck};
use super::attempt::WorkerEvent;
use super::calling::CallError;
use super::collect::Collector;
use super::hazards::Hazards;
use super::index::Index;
use super::lanes::Lanes;
use super::metrics::Metrics;
use super::modes::Modes;
use super::outage::StoreWatch;
use super::outside::{Host, Last, Log, NotAppended, Store};
use super::recipients::Recipients;
use super::record::{Answer, Entry, Id, Summary, WorkerId, tags};
use super::state::Tables;
use super::status::Status;
use crate::Error;

/// The intervals and the sizes of a worker's background work. The simulator uses smaller ones.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timing {
    /// Between heartbeats.
    pub heartbeat: Duration,
    /// Between moves of writes into the store.
    pub flush: Duration,
    /// How long the log keeps records that the store has.
    pub retention: Duration,
    /// How long a call runs before it is pinned.
    pub pin: Duration,
    /// Between repeated pins of a call that only waits, which let the log trim the earlier ones.
    pub pin_again: Duration,
    /// The numbers of the log, or the cells of the store, that a search reads at once.
    pub search_window: u32,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(500),
            flush: Duration::from_secs(1),
            retention: Duration::from_secs(600),
            pin: Duration::from_secs(60),
            pin_again: Duration::from_secs(300),
            search_window: 512,
        }
    }
}

/// Receives the id, the end time, the result and the summary of a call.
pub(crate) type EndHook = Box<dyn Fn(Id, u64, &Answer, &Summary) + Send + Sync>;

#[derive(Default)]
pub(crate) struct Config {
    /// The functions at the start.
    pub handlers: Handlers,
    pub on_stuck: Option<Box<dyn Fn(Stuck) + Send + Sync>>,
    /// Called at the worker that has ended a call.
    pub on_end: Option<EndHook>,
    /// No other worker can exist.
    pub alone: bool,
    /// Each call is replayed before it ends, and must have the same result.
    pub verifies_replays: bool,
}

/// A worker's handle of an attempt. Dropping it ends the attempt.
pub(super) struct Running {
    /// Holds no more than the records of one journal.
    events: mpsc::UnboundedSender<WorkerEvent>,
    pub status: Status,
}

#[derive(Default)]
pub(super) struct State {
    pub index: Index,
    pub running: BTreeMap<Id, Running>,
    /// The clients that wait for each call's end. They listen again when their sender is dropped.
    pub listeners: HashMap<Id, Vec<oneshot::Sender<Answer>>>,
    pub recipients: Recipients,
    /// Dropped at the next change of a setting.
    pub settings_watchers: Vec<oneshot::Sender<()>>,
    /// Dropped once the index is whole up to that number, or the worker has stopped.
    watchers: BTreeMap<SeqNum, Vec<oneshot::Sender<()>>>,
    /// The number of heartbeats that this worker has sent.
    beats: u64,
    /// The index may lack unfinished calls until it has this heartbeat, and no call begins until then.
    partial_until: Option<u64>,
    /// Why this worker has stopped.
    stopped: Option<String>,
}

impl State {
    fn notify(&self, id: Id, event: impl FnOnce() -> WorkerEvent) {
        if let Some(running) = self.running.get(&id) {
            // An attempt that has just ended needs no more events.
            _ = running.events.unbounded_send(event());
        }
    }

    fn notify_listeners(&mut self, id: Id, answer: &Answer) {
        for listener in self.listeners.remove(&id).unwrap_or_default() {
            // The client may be gone.
            _ = listener.send(answer.clone());
        }
    }
}

pub(crate) struct Engine {
    pub me: WorkerId,
    /// See [`Engine::load_secret`].
    pub(super) secret: std::sync::OnceLock<String>,
    pub host: Arc<dyn Host>,
    pub log: Arc<dyn Log>,
    pub tables: Tables,
    pub handlers: Served,
    pub heartbeat: Heartbeat,
    pub timing: Timing,
    pub hazards: Arc<Hazards>,
    pub(super) config: Config,
    pub(super) metrics: Metrics,
    pub(super) state: Mutex<State>,
    pub(super) lanes: Mutex<Lanes>,
    /// The attempts that are writing the snapshot with which they park.
    parking: AtomicUsize,
}

impl Engine {
    pub fn new(
        (host, log, store): (Arc<dyn Host>, Arc<dyn Log>, Arc<dyn Store>),
        mut config: Config,
        timing: Timing,
    ) -> Result<Arc<Self>, Error> {
        let metrics = Metrics::new().map_err(Error::of)?;
        let health = StoreWatch::new(Arc::clone(&host), metrics.store_errors.clone());
        Ok(Arc::new(Self {
            me: WorkerId(host.random()),
            secret: std::sync::OnceLock::new(),
            host,
            tables: Tables::new(Arc::clone(&log), store, health),
            log,
            timing,
            hazards: Arc::new(Hazards::new(config.verifies_replays)),
            handlers: Served::new(std::mem::take(&mut config.handlers)),
            config,
            metrics,
            state: Mutex::new(State { partial_until: Some(1), ..State::default() }),
            lanes: Mutex::default(),
            heartbeat: Heartbeat::default(),
            parking: AtomicUsize::new(0),
        }))
    }

    /// Starts the worker's tasks. Returns once its index is whole.
    pub async fn launch(self: &Arc<Self>) -> Result<(), CallError> {
        if let Err(why) = self.tables.check_store().await {
            self.fail(why);
        }
        self.check_running()?;
        self.host.spawn(Arc::clone(self).follow().boxed());
        self.host.spawn(Arc::clone(self).send_heartbeats().boxed());
        self.host.spawn(Collector::new(Arc::clone(self)).run().boxed());
        self.host.spawn(Arc::clone(self).maintain().boxed());
        self.host.spawn(Arc::clone(self).load_due_calls().boxed());
        self.host.spawn(Arc::clone(self).renew_parked_pins().boxed());
        self.reach(SeqNum::MIN).await
    }

    /// Ends all of the worker's tasks at once.
    pub fn stop(&self, why: String) {
        let mut state = self.state.lock();
        let stopped = state.stopped.take().or(Some(why));
        *state = State { stopped, partial_until: Some(u64::MAX), ..State::default() };
        drop(state);
        self.host.stop();
    }

    pub(super) fn fail(&self, why: String) {
        tracing::error!(why, "this worker stops");
        self.stop(why);
    }

    pub fn check_running(&self) -> Result<(), CallError> {
        self.state.lock().stopped.clone().map_or(Ok(()), |why| Err(CallError::Stopped(why)))
    }

    /// Waits until the index is whole up to this number; with [`SeqNum::MAX`], until the worker has stopped.
    pub async fn reach(&self, number: SeqNum) -> Result<(), CallError> {
        let reached = {
            let mut state = self.state.lock();
            let is_behind = state.partial_until.is_some() || state.index.upto < Some(number);
            (state.stopped.is_none() && is_behind).then(|| {
                let (watcher, reached) = oneshot::channel();
                state.watchers.entry(number).or_default().push(watcher);
                reached
            })
        };
        if let Some(reached) = reached {
            _ = reached.await;
        }
        self.check_running()
    }

    /// Waits until the index has all records that were acknowledged before.
    pub async fn catch_up(&self) -> Result<(), CallError> {
        self.check_running()?;
        let last = self.log.last(&tags::index(), SeqNum::MAX).await;
        self.reach(if let Last::Record(last, _) = last { last } else { SeqNum::MIN }).await
    }

    pub fn with_index<T>(&self, look: impl FnOnce(&Index) -> T) -> T {
        look(&self.state.lock().index)
    }

    /// `None` while the index may lack unfinished calls.
    pub fn with_whole_index<T>(&self, look: impl FnOnce(&mut Index) -> T) -> Option<T> {
        let mut state = self.state.lock();
        state.partial_until.is_none().then(|| look(&mut state.index))
    }

    /// Whether this worker does the background work. For a while two may both believe so.
    pub fn is_first(&self) -> bool {
        self.with_whole_index(|index| index.is_first(self.me)) == Some(true)
    }

    /// A call's modes as of this anchor. `None`: another attempt has continued it.
    pub(super) async fn modes_at(&self, id: Id, anchor: SeqNum) -> Option<Arc<Modes>> {
        self.reach(anchor).await.ok()?;
        self.with_whole_index(|index| (index.call(id)?.anchor() == anchor).then(|| index.modes_at(anchor)))?
    }

    /// Why the store or the log counts as unavailable.
    pub fn trouble(&self) -> Option<String> {
        self.tables.health.store_trouble().or_else(|| self.log_trouble())
    }

    /// The operations for operators.
    pub fn admin(self: &Arc<Self>) -> Admin<'_> {
        Admin { engine: self }
    }

    /// The registry of the worker's metrics, whose names get the prefix `flexlog_functions_`.
    pub fn registry(&self) -> &prometheus::Registry {
        &self.metrics.registry
    }

    /// Appends entries, optionally on condition of a tag's last number. `index_first` gives the first the index tag.
    pub(super) async fn append(
        &self,
        entries: &[Entry],
        after: Option<(Tag, Option<SeqNum>)>,
        index_first: bool,
    ) -> Result<SeqNum, NotAppended> {
        let records: Vec<_> =
            entries.iter().enumerate().map(|(nth, entry)| entry.record(index_first && nth == 0)).collect();
        for record in &records {
            let bytes = record.payload.len();
            if bytes > MAX_RECORD_BYTES {
                return Err(NotAppended::Refused(format!(
                    "a record of {bytes} bytes is too large: the log takes {MAX_RECORD_BYTES}"
                )));
            }
            self.metrics.log_bytes.inc_by(record.tags.iter().fold(bytes, |sum, tag| sum + tag.as_bytes().len()) as u64);
        }
        self.log.append(records, after).await
    }

    /// The entries with a tag from a number on, and whether the log begins above that number. An entry that cannot be
    /// decoded stops the worker.
    pub(super) async fn entries(&self, tag: &Tag, from: SeqNum) -> Result<(Vec<(SeqNum, Entry)>, bool), CallError> {
        let read = self.log.read(tag, from).await;
        let entries: Result<_, String> =
            read.records.iter().map(|(number, payload)| Ok((*number, Entry::of(payload)?))).collect();
        Ok((entries.inspect_err(|why| self.fail(why.clone())).map_err(CallError::Stopped)?, read.is_trimmed))
    }
}
