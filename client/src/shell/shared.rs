//! State shared by callers, connection tasks and their manager: the core, under a briefly held lock, and notifiers for
//! each connection task, for the manager, and for callers under backpressure.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustc_hash::FxHashMap;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use flexlog_net::Connect;
use flexlog_protocol::api::{Answer, Hello, Request};
use flexlog_protocol::{Color, SeqNum, ShardId, Time};

use super::Dialer;
use super::failed::{Failed, StoppedColors, cause_of};
use super::turns::Queues;
use crate::access::{Notices, Secret};
use crate::core::{AppendOutcomes, CallFailure, Core, NEVER, NodeId, Outcomes, SILENCE_MICROS, SessionKey};
use crate::fork::Mutex;
use crate::subscription::Inbox;

pub(super) type AppendResult = Result<SeqNum, Failed>;

/// The callers that wait for an append, and the append's destination.
pub(super) struct AppendWaiter {
    user: oneshot::Sender<AppendResult>,
    /// The callers whose appends were merged into this one, each with the offset of its first record.
    pub merged: Vec<(oneshot::Sender<AppendResult>, u32)>,
    /// The session whose window counts them.
    pub merged_in: Option<SessionKey>,
    shard: ShardId,
    color: Color,
}

impl AppendWaiter {
    pub(super) fn new(user: oneshot::Sender<AppendResult>, shard: ShardId, color: Color) -> Self {
        Self { user, merged: Vec::new(), merged_in: None, shard, color }
    }
}

/// Timeouts and sizes, as the user has set them.
#[derive(Debug, Clone)]
pub(crate) struct Settings {
    pub request_timeout: Duration,
    pub append_timeout: Duration,
    pub subscription_window: u64,
    /// Whether the seed nodes are in the client's own process.
    pub is_in_node: bool,
}

/// The configuration of a client and of its forks.
#[derive(Clone)]
pub(super) struct Config {
    /// Connectors for the nodes that the user gave.
    pub seed_nodes: Vec<Arc<dyn Connect>>,
    /// Creates connectors for all other nodes.
    pub dialer: Arc<dyn Dialer>,
    /// Sent on every later connection. It names the cluster that the first connection reached.
    pub hello: Hello,
    pub settings: Settings,
    pub token: Option<Secret>,
}

/// A connection task's node, and its signals.
pub(super) struct Link {
    pub node: NodeId,
    pub connector: Arc<dyn Connect>,
    /// Notified when there may be something to send, and when a flag is set.
    pub notifier: Notify,
    /// Notified to end the wait between two attempts to connect.
    pub redial: Notify,
    /// Nothing needs the connection any more.
    dismissed: AtomicBool,
    /// The node may have been silent for too long.
    pub suspected: AtomicBool,
}

impl Link {
    fn signal(&self, flag: &AtomicBool) {
        flag.store(true, Ordering::Relaxed);
        self.notifier.notify_one();
    }
}

pub(super) struct State {
    pub core: Core<AppendWaiter, oneshot::Sender<Result<Answer, CallFailure>>, Arc<Inbox>>,
    links: BTreeMap<NodeId, Arc<Link>>,
    /// Why there is no connection to a node.
    pub connect_errors: BTreeMap<NodeId, String>,
    /// When the manager ticks next.
    next_tick: Time,
    /// A buffer, kept to reuse its allocation.
    woken: Vec<NodeId>,
    /// The number of appends in flight that have no token of their own, by session.
    pub merged: FxHashMap<SessionKey, u64>,
    pub queues: Queues,
    pub stopped_colors: StoppedColors,
    pub notices: Notices,
    /// The id that each color name last resolved to.
    pub ids: FxHashMap<String, Color>,
    /// The client was closed or its last handle dropped. The tasks end after the open appends and background tasks.
    pub closing: bool,
    pub background_tasks: usize,
    /// The manager has ended.
    pub stopped: bool,
}

impl State {
    /// A session of this shard that has space for an append. Merged appends count against its window like others.
    pub(super) fn session_with_room(&self, shard: ShardId, color: Color, name: &str, bytes: u64) -> Option<SessionKey> {
        self.core.session_with_room(shard, color, name, bytes, &self.merged)
    }

    /// Gives each caller its own outcome, adds the causes to failed appends, and stops their colors.
    fn explain(
        &mut self,
        outcomes: AppendOutcomes<AppendWaiter>,
    ) -> Vec<(oneshot::Sender<AppendResult>, AppendResult)> {
        let mut stopped = Vec::new();
        self.core.take_stopped(&mut stopped);
        let mut explain = |shard: &ShardId, color: &Color, why| {
            let moves = self.core.moves();
            let (why, notice) = match (self.notices.explain(*color, why), moves.forward(*color)) {
                ((why, None), Some(location)) => self.notices.explain(location.color, why),
                (explained, _) => explained,
            };
            let shard = moves.forward(*color).map_or(*shard, |location| location.nth_shard(0));
            let failed = Failed::new(why, notice.clone().or_else(|| cause_of(self.core.refusing(shard))));
            if let Some(first) = stopped.iter().position(|stopped| moves.is_same(*stopped, *color)) {
                return self.stopped_colors.stop(stopped.swap_remove(first), failed);
            }
            self.stopped_colors
                .behind(*color, moves)
                .filter(|behind| behind.why == failed.why && notice.is_none())
                .unwrap_or(failed)
        };
        let mut results = Vec::with_capacity(outcomes.iter().map(|(waiter, _)| 1 + waiter.merged.len()).sum());
        for (AppendWaiter { user, merged, merged_in, shard, color, .. }, outcome) in outcomes {
            if let Some(count) = merged_in.and_then(|key| self.merged.get_mut(&key)) {
                *count -= merged.len() as u64;
            }
            results.extend([(user, 0)].into_iter().chain(merged).map(|(user, offset)| {
                // An append never spans epochs, so every offset has a number.
                let number = outcome.clone().map(|first| first.plus(offset).unwrap_or(first));
                (user, number.map_err(|why| explain(&shard, &color, why)))
            }));
        }
        results
    }

    fn is_over(&self) -> bool {
        self.closing && self.background_tasks == 0 && self.core.open_appends() == 0
    }
}

pub(super) struct Shared {
    pub state: Mutex<State>,
    /// Notified when the manager may have something to do.
    pub manager: Notify,
    /// Notified when appends or background tasks have ended, when appends are handed over, and when the client closes
    /// or stops.
    pub room: Notify,
    /// Whether the core knows of any move. Until it does, a request needs no lock to find its color.
    pub has_moves: AtomicBool,
    pub config: Config,
    /// The address of the seed node that answered first.
    pub address: String,
    start: Instant,
    pub runtime: tokio::runtime::Handle,
}

impl Shared {
    /// Must be called on a tokio runtime. The seed nodes before `first` could not be reached.
    pub(super) fn new(config: Config, first: NodeId) -> Self {
        let addresses: Vec<_> = config.seed_nodes.iter().map(|node| node.address()).collect();
        let address = addresses.get(first.0 as usize).cloned().unwrap_or_default();
        let mut core = Core::new(uuid::Uuid::new_v4(), &addresses)
            .with_shard_connections()
            .following_moves()
            .with_local_addresses(if config.settings.is_in_node { addresses } else { Vec::new() })
            .with_entropy(uuid::Uuid::new_v4);
        (0..first.0).map(NodeId).for_each(|node| core.unreachable(node));
        let state = State {
            core,
            links: BTreeMap::new(),
            connect_errors: BTreeMap::new(),
            next_tick: NEVER,
            woken: Vec::new(),
            merged: FxHashMap::default(),
            queues: Queues::default(),
            stopped_colors: StoppedColors::default(),
            notices: Notices::default(),
            ids: FxHashMap::default(),
            closing: false,
            background_tasks: 0,
            stopped: false,
        };
        Self {
            state: Mutex::new(state),
            manager: Notify::new(),
            room: Notify::new(),
            has_moves: false.into(),
            config,
            address,
            start: Instant::now(),
            runtime: tokio::runtime::Handle::current(),
        }
    }

    pub(super) fn now(&self) -> Time {
        self.after(Duration::ZERO)
    }

    pub(super) fn after(&self, duration: Duration) -> Time {
        u64::try_from(self.start.elapsed().saturating_add(duration).as_micros()).map_or(NEVER, Time)
    }

    /// Converts the core's time into the runtime's.
    pub(super) fn instant(&self, time: Time) -> Instant {
        // Caps the result, so that a distant deadline cannot overflow.
        const DAY: Duration = Duration::from_secs(24 * 3600);
        self.start + Duration::from_micros(time.min(self.after(DAY)).0)
    }

    /// How long a node may be silent, while a request waits for it, before its connection is considered broken.
    pub(super) fn silence_timeout(&self) -> Duration {
        let Settings { request_timeout, append_timeout, .. } = self.config.settings;
        request_timeout.min(append_timeout).min(Duration::from_micros(SILENCE_MICROS))
    }

    pub(super) fn connector(&self, node: NodeId, address: &str) -> Arc<dyn Connect> {
        let Config { seed_nodes, dialer, .. } = &self.config;
        // Further shards of a seed node use the seed's connector, which may be an in-process one.
        let seed = seed_nodes.get(node.0 as usize).or_else(|| seed_nodes.iter().find(|seed| seed.address() == address));
        seed.map_or_else(|| dialer.dial(address).into(), Arc::clone)
    }

    /// Notifies the tasks that may have work, except that of `busy`, which checks anyway.
    pub(super) fn notify(&self, state: &mut State, busy: Option<NodeId>) {
        state.core.take_woken(&mut state.woken);
        let woken = state.woken.drain(..).filter(|node| Some(*node) != busy);
        woken.filter_map(|node| state.links.get(&node)).for_each(|link| link.notifier.notify_one());
        let redials = state.core.take_redials();
        redials.iter().filter_map(|node| state.links.get(node)).for_each(|link| link.redial.notify_one());
        if state.core.take_wanted_changed() {
            self.manager.notify_one();
        }
        if state.core.moves().is_due {
            self.tick_by(state, Time::default());
        }
    }

    /// Tells all tasks to end if the client is closing and nothing is in flight. Returns whether it did.
    pub(super) fn end_if_over(&self, state: &State) -> bool {
        let is_over = state.is_over();
        if is_over {
            state.links.values().for_each(|link| link.notifier.notify_one());
            self.manager.notify_one();
        }
        is_over
    }

    /// Schedules a tick no later than `deadline`.
    pub(super) fn tick_by(&self, state: &mut State, deadline: Time) {
        if deadline < state.next_tick {
            state.next_tick = deadline;
            self.manager.notify_one();
        }
    }

    /// Applies an input to the core, and delivers the resulting outcomes. Called by the task of `busy` or by the
    /// manager.
    pub(super) fn update(&self, busy: Option<NodeId>, input: impl FnOnce(&mut State)) {
        let mut outcomes = Outcomes::default();
        let mut state = self.state.lock();
        // A close with a deadline does not wait for the connection tasks.
        if state.stopped {
            return;
        }
        input(&mut state);
        if !state.core.moves().is_empty() {
            self.has_moves.store(true, Ordering::Release);
        }
        let is_handing_over = state.core.moves().is_any_leaving();
        state.core.take_outcomes(&mut outcomes);
        // Under the lock: the next deliveries, from another task, must not overtake these.
        outcomes.deliveries.into_iter().for_each(|(inbox, delivery)| inbox.put(delivery));
        let has_new_delay = state.core.take_new_delay();
        let appends = state.explain(outcomes.appends);
        self.notify(&mut state, busy);
        let deadline = state.core.next_deadline().unwrap_or(NEVER);
        self.tick_by(&mut state, deadline);
        self.end_if_over(&state);
        drop(state);

        let has_room = is_handing_over || has_new_delay || !appends.is_empty();
        // Sending fails only if the caller no longer waits.
        appends.into_iter().for_each(|(user, outcome)| drop(user.send(outcome)));
        outcomes.calls.into_iter().for_each(|(waiter, outcome)| drop(waiter.send(outcome)));
        if has_room {
            self.room.notify_waiters();
        }
    }

    /// Moves the requests for a node into `outbox`. Returns whether they are the last, because the client has shut down
    /// or no longer needs this connection.
    pub(super) fn take_requests(&self, link: &Link, outbox: &mut Vec<Request>) -> bool {
        let now = self.now();
        let mut state = self.state.lock();
        state.core.take_requests(now, link.node, outbox);
        if !outbox.is_empty()
            && let Some(deadline) = state.core.next_deadline()
        {
            self.tick_by(&mut state, deadline);
        }
        if state.is_over() {
            state.core.close_sessions(link.node, outbox);
            return true;
        }
        link.dismissed.load(Ordering::Relaxed)
    }

    /// Whether nothing needs a link any more.
    pub(super) fn is_dismissed(&self, link: &Link) -> bool {
        self.state.lock().is_over() || link.dismissed.load(Ordering::Relaxed)
    }

    /// Reconciles the links with the nodes that the core needs: adds new links to `start`, and dismisses unneeded ones.
    /// Returns the time of the next tick, or `None` if the client has shut down.
    pub(super) fn reconcile(&self, start: &mut Vec<Arc<Link>>) -> Option<Time> {
        let state = &mut *self.state.lock();
        if self.end_if_over(state) {
            return None;
        }
        let wanted: BTreeMap<_, _> = state.core.wanted_nodes().collect();
        let unwanted = state.links.values().filter(|link| !wanted.contains_key(&link.node));
        unwanted.for_each(|link| link.signal(&link.dismissed));
        for (node, address) in wanted {
            state.links.entry(node).or_insert_with(|| {
                let link = Arc::new(Link {
                    node,
                    connector: self.connector(node, address),
                    notifier: Notify::new(),
                    redial: Notify::new(),
                    dismissed: false.into(),
                    suspected: false.into(),
                });
                start.push(Arc::clone(&link));
                link
            });
        }
        state.next_tick = state.core.next_deadline().unwrap_or(NEVER);
        Some(state.next_tick)
    }

    /// The connection task of `node` has ended.
    pub(super) fn link_ended(&self, node: NodeId) {
        let mut state = self.state.lock();
        state.connect_errors.remove(&node);
        state.links.remove(&node);
    }

    pub(super) fn tick(&self) {
        let now = self.now();
        self.update(None, |state| {
            state.core.tick(now);
            let silent = state.core.take_silent();
            silent.iter().filter_map(|node| state.links.get(node)).for_each(|link| link.signal(&link.suspected));
        });
    }

    /// Called when the manager ends. Fails everything that still waits.
    pub(super) fn stop(&self) {
        let mut state = self.state.lock();
        state.stopped = true;
        let core = std::mem::replace(&mut state.core, Core::new(uuid::Uuid::nil(), &[]));
        drop(state);
        // Dropping the waiters wakes their callers.
        core.into_subscriptions().for_each(|inbox| inbox.stop());
        self.room.notify_waiters();
    }
}
