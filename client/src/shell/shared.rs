//! What the user's tasks, the connection tasks and their manager share: the core behind a lock that is held for moments
//! only, and bells: one for each connection task, one for the manager, and one for those who wait for room.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use flexlog_protocol::Time;
use flexlog_protocol::api::{Answer, Hello, Request, RequestId};
use flexlog_protocol::net::Connect;

use super::Dialer;
use super::failed::{Failed, Stopped, trouble_of};
use crate::core::{
    AppendFailure, AppendOutcomes, CallFailure, Core, Job, NodeId, Outcomes, SILENCE_MICROS, To, Wanted, open_cost,
};
use crate::error::{CallError, NoAnswer};
use crate::subscription::Inbox;
use flexlog_protocol::{ClusterId, Color, Extended, Guard, Note, Record, SeqNum, ShardId, Tag, Token};

pub(crate) type AppendResult = Result<SeqNum, Failed>;
type CallWaiter = oneshot::Sender<Result<Answer, CallFailure>>;

/// Who waits for an append, and where that goes.
struct AppendWaiter {
    user: oneshot::Sender<AppendResult>,
    shard: ShardId,
    color: Color,
}

/// What users are to be told.
#[derive(Default)]
struct Finished {
    appends: Vec<(oneshot::Sender<AppendResult>, AppendResult)>,
    calls: Vec<(CallWaiter, Result<Answer, CallFailure>)>,
}

/// How long things may take, and how much they may hold.
#[derive(Debug, Clone)]
pub(crate) struct Settings {
    pub deadline: Duration,
    pub append_deadline: Duration,
    pub subscription_window: u64,
}

/// What the task that keeps a connection to one node is told.
#[derive(Debug, Default)]
pub(super) struct Link {
    /// Rung when there may be something to send, and with everything below.
    pub notifier: Notify,
    /// Nothing needs the connection any more.
    dismissed: AtomicBool,
    /// The node may have been silent for too long.
    suspected: AtomicBool,
}

impl Link {
    /// Whether the node may have been silent for too long. Told once.
    pub(super) fn take_suspicion(&self) -> bool {
        self.suspected.swap(false, Ordering::Relaxed)
    }
}

struct State {
    core: Core<AppendWaiter, CallWaiter, Arc<Inbox>>,
    /// The connection tasks there are, by their nodes.
    links: Vec<Option<Arc<Link>>>,
    /// Why there is no connection to a node.
    troubles: Vec<(NodeId, String)>,
    /// When the manager lets time pass.
    armed: Time,
    woken: Vec<NodeId>,
    /// Appends that failed while users may go on.
    stopped_colors: Stopped,
    /// No user is left, or one closed the client: the tasks end when the open appends and errands have.
    abandoned: bool,
    /// What goes on behind a user's back and is seen through.
    errands: usize,
    stopped: bool,
}

impl State {
    /// What the users of these appends are told.
    fn finish(&mut self, outcomes: AppendOutcomes<AppendWaiter>) -> Vec<(oneshot::Sender<AppendResult>, AppendResult)> {
        let mut stopped = Vec::new();
        self.core.take_stopped(&mut stopped);
        let mut finish = |(waiter, outcome): (AppendWaiter, Result<SeqNum, AppendFailure>)| {
            let AppendWaiter { user, shard, color } = waiter;
            let outcome = outcome.map_err(|why| {
                let mut failed = Failed::from(why);
                if let Some(first) = stopped.iter().position(|stopped| *stopped == color) {
                    stopped.swap_remove(first);
                    self.stopped_colors.begin(color, &mut failed);
                    failed.with_trouble(trouble_of(self.core.refusing(shard)))
                } else if let Some(behind) = self.stopped_colors.behind(color).filter(|behind| behind.why == failed.why)
                {
                    behind
                } else {
                    failed.with_trouble(trouble_of(self.core.refusing(shard)))
                }
            });
            (user, outcome)
        };
        outcomes.into_iter().map(&mut finish).collect()
    }

    fn link(&self, node: NodeId) -> Option<&Arc<Link>> {
        self.links.get(node.0 as usize)?.as_ref()
    }

    fn is_over(&self) -> bool {
        self.abandoned && self.errands == 0 && self.core.open_appends() == 0
    }
}

/// A connection task that is to be started.
pub(super) struct Start {
    pub node: NodeId,
    pub link: Arc<Link>,
    pub connector: Arc<dyn Connect>,
}

pub(super) struct Shared {
    state: Mutex<State>,
    /// Rung when the manager may have something to do.
    pub manager: Notify,
    /// Rung when appends are finished, and when the manager is.
    room: Notify,
    /// To the nodes that the user gave.
    seed_nodes: Vec<Arc<dyn Connect>>,
    /// To all others.
    dialer: Arc<dyn Dialer>,
    /// What is said on every connection after the first: names the cluster that the first one led to.
    pub hello: Hello,
    address: String,
    settings: Settings,
    start: Instant,
    /// What the tasks run on.
    runtime: tokio::runtime::Handle,
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

impl Shared {
    /// Must be called on a tokio runtime. `answered` is the home that has a connection already; those before it could not be
    /// reached.
    pub(super) fn new(
        seed: uuid::Uuid,
        seed_nodes: Vec<Arc<dyn Connect>>,
        answered: NodeId,
        dialer: Arc<dyn Dialer>,
        hello: Hello,
        settings: Settings,
    ) -> Self {
        let addresses: Vec<_> = seed_nodes.iter().map(|home| home.address()).collect();
        let mut core = Core::new(seed, &addresses);
        (0..answered.0).map(NodeId).for_each(|node| core.unreachable(node));
        let state = State {
            core,
            links: Vec::new(),
            troubles: Vec::new(),
            armed: Time(u64::MAX),
            woken: Vec::new(),
            stopped_colors: Stopped::default(),
            abandoned: false,
            errands: 0,
            stopped: false,
        };
        let address = addresses.get(answered.0 as usize).cloned().unwrap_or_default();
        Self {
            state: Mutex::new(state),
            manager: Notify::new(),
            room: Notify::new(),
            seed_nodes,
            dialer,
            address,
            hello,
            settings,
            start: Instant::now(),
            runtime: tokio::runtime::Handle::current(),
        }
    }

    pub(super) fn now(&self) -> Time {
        Time(micros(self.start.elapsed()))
    }

    /// When `time` is, for the runtime.
    pub(super) fn instant(&self, time: Time) -> Instant {
        // Further off than anyone waits.
        const DAY: u64 = 24 * 3600 * 1_000_000;
        let now = self.now();
        self.start + Duration::from_micros(time.0.min(now.after(DAY).0))
    }

    /// Tells those who may have something to do, but for the task of `busy`, which looks anyway.
    fn ring(&self, state: &mut State, busy: Option<NodeId>) {
        let mut woken = std::mem::take(&mut state.woken);
        state.core.take_woken(&mut woken);
        for node in woken.drain(..).filter(|node| Some(*node) != busy) {
            if let Some(link) = state.link(node) {
                link.notifier.notify_one();
            }
        }
        state.woken = woken;
        if state.core.take_wanted_changed() {
            self.manager.notify_one();
        }
    }

    /// Something must happen at that time.
    fn arm(&self, state: &mut State, deadline: Option<Time>) {
        if let Some(deadline) = deadline
            && deadline < state.armed
        {
            state.armed = deadline;
            self.manager.notify_one();
        }
    }

    /// After the core was told something by the task of `busy`, or by nobody who sends.
    fn told(&self, state: &mut State, busy: Option<NodeId>) -> Finished {
        let mut outcomes = Outcomes::default();
        state.core.take_outcomes(&mut outcomes);
        // Under the lock: what another task is told next must not overtake this.
        outcomes.deliveries.drain(..).for_each(|(inbox, delivery)| inbox.put(delivery));
        let finished = Finished { appends: state.finish(outcomes.appends), calls: outcomes.calls };
        self.ring(state, busy);
        let deadline = state.core.next_deadline();
        self.arm(state, deadline);
        if state.is_over() {
            self.ring_all(state);
        }
        finished
    }

    fn ring_all(&self, state: &State) {
        state.links.iter().flatten().for_each(|link| link.notifier.notify_one());
        self.manager.notify_one();
    }

    fn tell<T>(&self, busy: Option<NodeId>, what: impl FnOnce(&mut State) -> T) -> T {
        let (told, finished) = {
            let mut state = self.state.lock();
            let told = what(&mut state);
            let finished = self.told(&mut state, busy);
            (told, finished)
        };
        self.hand_out(finished);
        told
    }

    /// A connection to `node` is there.
    pub(super) fn connected(&self, node: NodeId) {
        self.tell(Some(node), |state| {
            state.troubles.retain(|(which, _)| *which != node);
            state.core.connected(node);
        });
    }

    /// The connection to `node` is gone.
    pub(super) fn disconnected(&self, node: NodeId, why: Option<String>) {
        self.tell(Some(node), |state| {
            state.troubles.extend(why.map(|why| (node, why)));
            state.core.disconnected(node);
        });
    }

    /// There is still no connection to `node`.
    pub(super) fn unreachable(&self, node: NodeId, why: String) {
        self.tell(Some(node), |state| {
            state.troubles.retain(|(which, _)| *which != node);
            state.troubles.push((node, why));
            state.core.unreachable(node);
        });
    }

    /// What is to be sent to `node`, into `outbox`. Returns whether these are the last words: nobody is left and nothing is
    /// open, or nothing needs this connection any more.
    pub(super) fn collect(&self, node: NodeId, outbox: &mut Vec<Request>) -> bool {
        let now = self.now();
        let mut state = self.state.lock();
        state.core.take_requests(now, node, outbox);
        if !outbox.is_empty() {
            let deadline = state.core.next_deadline();
            self.arm(&mut state, deadline);
        }
        if state.is_over() {
            state.core.close_sessions(node, outbox);
            return true;
        }
        Self::is_dismissed_in(&state, node)
    }

    fn is_dismissed_in(state: &State, node: NodeId) -> bool {
        state.link(node).is_none_or(|link| link.dismissed.load(Ordering::Relaxed))
    }

    /// Whether nothing needs a connection to `node` any more, while there is none.
    pub(super) fn is_dismissed(&self, node: NodeId) -> bool {
        let state = self.state.lock();
        state.is_over() || Self::is_dismissed_in(&state, node)
    }

    /// Looks which connections there are to be: those to make go to `start`, the others are dismissed. Returns when time
    /// is to pass next; `None`: nobody is left, and nothing is open.
    pub(super) fn plan(&self, start: &mut Vec<Start>) -> Option<Time> {
        let mut state = self.state.lock();
        if state.is_over() {
            self.ring_all(&state);
            return None;
        }
        let State { core, links, .. } = &mut *state;
        let mut unwanted = vec![true; links.len()];
        for (node, address) in core.wanted_nodes() {
            let index = node.0 as usize;
            if links.len() <= index {
                links.resize(index + 1, None);
            }
            if let Some(unwanted) = unwanted.get_mut(index) {
                *unwanted = false;
            }
            if links[index].is_none() {
                let link = Arc::new(Link::default());
                links[index] = Some(Arc::clone(&link));
                start.push(Start { node, link, connector: self.connector(node, address) });
            }
        }
        for link in links.iter().zip(unwanted).filter(|(_, unwanted)| *unwanted).filter_map(|(link, _)| link.as_ref()) {
            link.dismissed.store(true, Ordering::Relaxed);
            link.notifier.notify_one();
        }
        state.armed = state.core.next_deadline().unwrap_or(Time(u64::MAX));
        Some(state.armed)
    }

    fn connector(&self, node: NodeId, address: &str) -> Arc<dyn Connect> {
        self.seed_nodes.get(node.0 as usize).map_or_else(|| self.dialer.dial(address).into(), Arc::clone)
    }

    /// The connection task of `node` has ended.
    pub(super) fn ended(&self, node: NodeId) {
        let mut state = self.state.lock();
        state.troubles.retain(|(which, _)| *which != node);
        if let Some(link) = state.links.get_mut(node.0 as usize) {
            *link = None;
        }
    }

    /// Time has passed.
    pub(super) fn tick(&self) {
        let now = self.now();
        self.tell(None, |state| {
            state.core.tick(now);
            for node in state.core.take_silent() {
                if let Some(link) = state.link(node) {
                    link.suspected.store(true, Ordering::Relaxed);
                    link.notifier.notify_one();
                }
            }
        });
    }

    /// How long a node may say nothing, while something is asked of it, before its connection counts as broken.
    pub(super) fn patience(&self) -> Duration {
        self.settings.deadline.min(self.settings.append_deadline).min(Duration::from_micros(SILENCE_MICROS))
    }

    /// A part of what `node` is saying has come.
    pub(super) fn heard(&self, node: NodeId) {
        let now = self.now();
        self.state.lock().core.heard(now, node);
    }

    /// Takes in what `node` said. Returns its last words, if these were they.
    pub(super) fn take_in(&self, node: NodeId, peer: &str, answers: &mut Vec<Answer>) -> Option<String> {
        let now = self.now();
        self.tell(Some(node), |state| {
            let mut last_words = None;
            for answer in answers.drain(..) {
                if let Answer::Closing { reason } = &answer {
                    last_words = Some(format!("{peer} closed the connection: {reason}"));
                }
                state.core.answer(now, node, answer);
            }
            last_words
        })
    }

    /// Wakes whoever waited for these. Nobody holds the lock meanwhile.
    fn hand_out(&self, finished: Finished) {
        let room = !finished.appends.is_empty();
        // A waiter that is gone does not want to know.
        for (user, outcome) in finished.appends {
            let _ = user.send(outcome);
        }
        for (waiter, outcome) in finished.calls {
            let _ = waiter.send(outcome);
        }
        if room {
            self.room.notify_waiters();
        }
    }

    /// Nobody is left, or one does not want to go on.
    fn abandon(&self) {
        let mut state = self.state.lock();
        state.abandoned = true;
        self.ring_all(&state);
    }

    /// The manager ends: nobody may wait for it any more.
    pub(super) fn stop(&self) {
        let core = {
            let mut state = self.state.lock();
            state.stopped = true;
            std::mem::replace(&mut state.core, Core::new(uuid::Uuid::nil(), &[]))
        };
        // Dropping the waiters tells those who hold the other ends.
        core.into_subscriptions().for_each(|inbox| inbox.stop());
        self.room.notify_waiters();
    }
}

/// The end of an append that its user waits at.
pub(crate) type Waiting = oneshot::Receiver<AppendResult>;

/// The end of a call that its user waits at.
pub(crate) type Asked = oneshot::Receiver<Result<Answer, CallFailure>>;

/// A user's way to the connection tasks; they end some time after the last one is gone.
pub(crate) struct Handle {
    shared: Arc<Shared>,
    /// It is no user's, and works until it is dropped.
    is_errand: bool,
}

/// The most errands that are under way at once.
const MAX_ERRANDS: usize = 1024;

impl std::fmt::Debug for Handle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Handle").field("address", &self.shared.address).finish_non_exhaustive()
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        if !self.is_errand {
            return self.shared.abandon();
        }
        let mut state = self.shared.state.lock();
        state.errands -= 1;
        if state.is_over() {
            self.shared.ring_all(&state);
        }
        drop(state);
        self.shared.room.notify_waiters();
    }
}

impl Handle {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self { shared, is_errand: false }
    }

    /// Another client of the same cluster, with connections and sessions of its own.
    pub(crate) fn fork(&self) -> Self {
        let Shared { seed_nodes, dialer, hello, settings, .. } = &*self.shared;
        let seed = uuid::Uuid::new_v4();
        let shared = Arc::new(Shared::new(
            seed,
            seed_nodes.clone(),
            NodeId(0),
            Arc::clone(dialer),
            hello.clone(),
            settings.clone(),
        ));
        tokio::spawn(super::task::run(Arc::clone(&shared), None));
        Self::new(shared)
    }

    /// Whether the members of a shard know [`Extended`] guards; `false` where none can be reached. An error names one that does not.
    pub(crate) async fn knows_extended(&self, shard: ShardId) -> Result<bool, String> {
        let shared = &self.shared;
        let nodes: Vec<_> =
            shared.state.lock().core.nodes_of(shard).map(|(node, at)| shared.connector(node, at)).collect();
        let mut is_known = false;
        for node in nodes {
            match tokio::time::timeout(shared.patience(), node.connect(&shared.hello)).await {
                Ok(Ok(connection)) if connection.hello.version < Extended::VERSION => return Err(connection.peer),
                answered => is_known |= matches!(answered, Ok(Ok(_))),
            }
        }
        Ok(is_known)
    }

    /// Whether nothing new is taken from here.
    fn is_closed(&self, state: &State) -> bool {
        state.stopped || state.abandoned && !self.is_errand
    }

    /// A handle for what is to be seen through although its user may not wait for it. Waits while there are many. `None`: the
    /// client was closed.
    pub(crate) async fn errand(&self) -> Option<Self> {
        let shared = &self.shared;
        loop {
            let mut room = std::pin::pin!(shared.room.notified());
            // From here on no bell is missed.
            room.as_mut().enable();
            {
                let mut state = shared.state.lock();
                if self.is_closed(&state) {
                    return None;
                }
                if state.errands < MAX_ERRANDS {
                    state.errands += 1;
                    return Some(Self { shared: Arc::clone(shared), is_errand: true });
                }
            }
            room.await;
        }
    }

    /// Does something whoever waits for it, as long as the client's runtime goes on.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.shared.runtime.spawn(task);
    }

    /// Whether both are of one client.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.shared, &other.shared)
    }

    pub(crate) fn cluster(&self) -> ClusterId {
        self.shared.hello.cluster
    }

    pub(crate) fn address(&self) -> String {
        self.shared.address.clone()
    }

    pub(crate) fn settings(&self) -> &Settings {
        &self.shared.settings
    }

    /// Why an append or a call had no outcome in its time.
    pub(crate) fn no_answer(&self, after: Duration, why: Option<String>) -> NoAnswer {
        let trouble = why.or_else(|| {
            let state = self.shared.state.lock();
            let trouble = state.troubles.iter().min_by_key(|(node, _)| *node);
            trouble.map(|(_, why)| why.clone())
        });
        NoAnswer { address: self.address(), after, trouble }
    }

    /// Sees the open appends through, then has the task leave, and waits until it has. Nothing new is taken from here on.
    pub(crate) async fn close(&self) {
        let shared = &*self.shared;
        shared.abandon();
        // Those who wait for room need not any more.
        shared.room.notify_waiters();
        loop {
            let mut rung = std::pin::pin!(shared.room.notified());
            rung.as_mut().enable();
            if shared.state.lock().stopped {
                return;
            }
            rung.await;
        }
    }

    /// Submits an append that keeps its bounds to one of `shards`, the first from the `start`th on that has room, as soon
    /// as one has. `None`: the task has stopped. An error: there
    /// was no room until the deadline.
    pub(crate) async fn submit(
        &self,
        shards: &[ShardId],
        start: usize,
        color: Color,
        records: Vec<Record>,
        mut guard: Option<Guard>,
        deadline: Time,
    ) -> Option<Result<Waiting, AppendFailure>> {
        let shared = &*self.shared;
        let bytes = open_cost(&records);
        let mut records = Some(records);
        let mut try_now = || {
            let mut state = shared.state.lock();
            if self.is_closed(&state) {
                return Some(None);
            }
            let (before, from) = shards.split_at(start % shards.len().max(1));
            let mut turns = from.iter().chain(before).copied();
            if let Some(failed) = state.stopped_colors.behind(color) {
                let (user, waiting) = oneshot::channel();
                let _ = user.send(Err(failed));
                return Some(Some(Ok(waiting)));
            }
            let shard = turns.find(|shard| state.core.has_room(*shard, bytes))?;
            let records = records.take()?;
            let (user, waiting) = oneshot::channel();
            let waiter = AppendWaiter { user, shard, color };
            state.core.submit_guarded(shard, Job { color, records, condition: None, deadline, waiter }, guard.take());
            shared.ring(&mut state, None);
            shared.arm(&mut state, Some(deadline));
            Some(Some(Ok(waiting)))
        };
        loop {
            if let Some(done) = try_now() {
                return done;
            }
            let mut room = std::pin::pin!(shared.room.notified());
            // From here on no bell is missed.
            room.as_mut().enable();
            if let Some(done) = try_now() {
                return done;
            }
            if tokio::time::timeout_at(shared.instant(deadline), room).await.is_err() && shared.now() >= deadline {
                return Some(Err(AppendFailure::NotSent));
            }
        }
    }

    /// Names a decision by a session at this shard, which is opened if there is none. `None` and errors as of
    /// [`Handle::submit`].
    pub(crate) async fn decision(&self, shard: ShardId, deadline: Time) -> Option<Result<Token, AppendFailure>> {
        loop {
            let waiting = {
                let mut state = self.shared.state.lock();
                if self.is_closed(&state) {
                    return None;
                }
                if let Some(decision) = state.core.decision(shard) {
                    return Some(Ok(decision));
                }
                let (user, waiting) = oneshot::channel();
                state.core.open_session(shard, deadline, AppendWaiter { user, shard, color: Color::default() });
                self.shared.ring(&mut state, None);
                self.shared.arm(&mut state, Some(deadline));
                waiting
            };
            if let Err(failed) = waiting.await.ok()? {
                return Some(Err(failed.why));
            }
        }
    }

    /// When an append that begins now is to end.
    pub(crate) fn append_deadline(&self) -> Time {
        self.shared.now().after(micros(self.shared.settings.append_deadline))
    }

    /// When what else begins now is to end.
    pub(crate) fn deadline(&self) -> Time {
        self.shared.now().after(micros(self.shared.settings.deadline))
    }

    /// Microseconds until then.
    pub(crate) fn left(&self, deadline: Time) -> u64 {
        deadline.0.saturating_sub(self.shared.now().0)
    }

    /// Asks something, within the usual time.
    pub(crate) async fn call(&self, to: To, request: impl FnOnce(RequestId) -> Request) -> Result<Answer, CallError> {
        let waiting = self.ask(self.deadline(), to, request)?;
        self.answer(waiting).await
    }

    /// Asks something.
    pub(crate) fn ask(
        &self,
        deadline: Time,
        to: To,
        request: impl FnOnce(RequestId) -> Request,
    ) -> Result<Asked, CallError> {
        let (waiter, waiting) = oneshot::channel();
        let mut state = self.shared.state.lock();
        if self.is_closed(&state) {
            return Err(CallError::Stopped);
        }
        state.core.call(deadline, to, waiter, request);
        self.shared.ring(&mut state, None);
        self.shared.arm(&mut state, Some(deadline));
        Ok(waiting)
    }

    /// Has a shard note something. Of a decision: what stands.
    pub(crate) async fn note(&self, deadline: Time, shard: ShardId, note: Note) -> Result<bool, CallError> {
        self.noted(self.ask_to_note(deadline, shard, note)?).await
    }

    /// As [`Handle::note`], to be awaited with [`Handle::noted`].
    pub(crate) fn ask_to_note(&self, deadline: Time, shard: ShardId, note: Note) -> Result<Asked, CallError> {
        self.ask(deadline, To::Shard(shard), |id| Request::Note { id, shard, note })
    }

    pub(crate) async fn noted(&self, asked: Asked) -> Result<bool, CallError> {
        match self.answer(asked).await? {
            Answer::Noted { commit, .. } => Ok(commit),
            _ => Err(CallError::Unexpected),
        }
    }

    /// Waits for the answer.
    pub(crate) async fn answer(&self, asked: Asked) -> Result<Answer, CallError> {
        match asked.await {
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(failure)) => Err(CallError::new(failure, |why| self.no_answer(self.shared.settings.deadline, why))),
            Err(_) => Err(CallError::Stopped),
        }
    }

    pub(crate) fn subscribe(
        &self,
        wanted: &Wanted,
        omitted: &[Tag],
        shards: &[ShardId],
        inbox: &Arc<Inbox>,
    ) -> RequestId {
        let mut state = self.shared.state.lock();
        if self.is_closed(&state) {
            inbox.stop();
            return 0;
        }
        let window = self.shared.settings.subscription_window;
        let id = state.core.subscribe(wanted, shards, window, Arc::clone(inbox));
        state.core.omit_payloads(id, omitted);
        self.shared.ring(&mut state, None);
        id
    }

    pub(crate) fn consumed(&self, subscription: RequestId, bytes: u64) {
        let mut state = self.shared.state.lock();
        state.core.consumed(subscription, bytes);
        self.shared.ring(&mut state, None);
    }

    pub(crate) fn unsubscribe(&self, subscription: RequestId) {
        let mut state = self.shared.state.lock();
        state.core.unsubscribe(subscription);
        self.shared.ring(&mut state, None);
    }
}
