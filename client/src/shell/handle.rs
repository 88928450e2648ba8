//! [`Handle`] connects the public API to the core.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use tokio::sync::oneshot;
use tokio::task::AbortHandle;

use flexlog_net::ClientConnection;
use flexlog_protocol::api::{Answer, Request, RequestId, ShardInfo};
use flexlog_protocol::record::AppendHints;
use flexlog_protocol::transfer::Placement;
use flexlog_protocol::{ClusterId, Color, Guard, Note, Record, ShardId, Tag, Time, Token, UnixNanos};

use super::attachment::Attachment;
use super::shared::{AppendResult, AppendWaiter, Config, Settings, Shared, State};
use super::turns::Place;
use crate::core::moves::is_pinned;
use crate::core::{AppendFailure, CallFailure, Job, NodeId, To, Wanted, open_cost};
use crate::error::{CallError, NoAnswer};
use crate::subscription::Inbox;

/// The maximum number of concurrent background tasks.
const MAX_BACKGROUND_TASKS: usize = 1024;

/// An append that has been checked against the limits.
pub(crate) struct Submission<'a> {
    pub color: Color,
    pub name: &'a str,
    pub records: Vec<Record>,
    pub guard: Option<Guard>,
    pub deadline: Time,
    /// The number of further appends that the caller has merged into it.
    pub merged: u32,
    pub hints: Option<Arc<AppendHints>>,
    /// Its caller waits for the number before it sends more, so only a gateway, which has many callers, paces it.
    pub is_awaited: bool,
}

/// Receives the outcome of an accepted append.
pub(crate) type Submitted = oneshot::Receiver<AppendResult>;

/// A handle to a running client. Dropping the user-facing handle starts an asynchronous shutdown.
pub(crate) struct Handle {
    pub(super) shared: Attachment,
    /// Aborts the manager, and with it the connection tasks.
    manager: AbortHandle,
    /// Whether a close has given up on appends or background tasks.
    has_abandoned: AtomicBool,
    /// Whether a background task owns this handle. Such a handle works while the client is closing, and delays shutdown
    /// until it is dropped.
    is_background: bool,
}

impl std::fmt::Debug for Handle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Handle").field("address", &self.shared.address).finish_non_exhaustive()
    }
}

struct CancelOnDrop<'a> {
    handle: &'a Handle,
    call: Option<RequestId>,
}

impl CancelOnDrop<'_> {
    fn disarm(mut self) {
        self.call = None;
    }
}

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(id) = self.call
            && !self.handle.is_inherited()
        {
            self.handle.input(|state| state.core.cancel_call(id));
        }
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.release();
    }
}

impl Handle {
    /// Starts a client on the current runtime. `first` is a connection to a seed node, if there is one already.
    pub(super) fn start(config: Config, first: Option<(NodeId, ClientConnection)>) -> Arc<Self> {
        let shared = Arc::new(Shared::new(config, first.as_ref().map_or(NodeId::HOME, |(node, _)| *node)));
        let manager = tokio::spawn(super::task::manage(Arc::clone(&shared), first)).abort_handle();
        Arc::new(Self::new(shared, manager, false))
    }

    fn new(shared: Arc<Shared>, manager: AbortHandle, is_background: bool) -> Self {
        Self { shared: Attachment::new(shared), manager, has_abandoned: false.into(), is_background }
    }

    /// Whether the client belongs to a process from which this one was forked.
    pub(crate) fn is_inherited(&self) -> bool {
        self.shared.is_inherited()
    }

    /// Another client of the same cluster, with connections and sessions of its own.
    pub(crate) fn fork(&self) -> Arc<Self> {
        Self::start(self.shared.config.clone(), None)
    }

    /// Like [`Handle::fork`], with another window for each subscription.
    pub(super) fn fork_with_window(&self, bytes: u64) -> Arc<Self> {
        let mut config = self.shared.config.clone();
        config.settings.subscription_window = bytes.max(64 << 10).min(config.settings.subscription_window);
        Self::start(config, None)
    }

    /// Stops this handle from keeping the client open.
    fn release(&self) {
        if self.is_inherited() {
            return;
        }
        let mut state = self.shared.state.lock();
        if self.is_background {
            state.background_tasks -= 1;
        } else {
            state.closing = true;
        }
        self.shared.end_if_over(&state);
        drop(state);
        self.shared.room.notify_waiters();
    }

    /// Rejects new user requests, and waits for pending appends and the client's tasks to finish.
    pub(crate) async fn close(&self) {
        self.release();
        self.wait_for(None, |state| state.stopped.then_some(())).await;
    }

    /// Like [`Handle::close`], but stops the client after `timeout`. Returns whether all its work had ended by then.
    pub(crate) async fn close_within(&self, timeout: Duration) -> bool {
        self.release();
        let deadline = self.shared.after(timeout);
        if self.wait_for(Some(deadline), |state| state.stopped.then_some(())).await.is_none() {
            let state = self.shared.state.lock();
            let has_work = state.background_tasks > 0 || state.core.open_appends() > 0;
            self.has_abandoned.fetch_or(has_work, Ordering::Relaxed);
            drop(state);
            self.manager.abort();
            self.shared.stop();
        }
        !self.has_abandoned.load(Ordering::Relaxed)
    }

    /// Whether a rate limit has delayed one of this client's appends since `since`.
    pub(crate) fn was_delayed_since(&self, since: std::time::Instant) -> bool {
        self.shared.state.lock().notices.has_delay_since(since)
    }

    pub(super) fn is_closed(&self, state: &State) -> bool {
        state.stopped || state.closing && !self.is_background
    }

    /// Calls `ready` under the lock, and again whenever capacity may have been freed, until it returns a value or the
    /// deadline passes.
    pub(super) async fn wait_for<T>(
        &self,
        deadline: Option<Time>,
        mut ready: impl FnMut(&mut State) -> Option<T>,
    ) -> Option<T> {
        let shared = &**self.shared;
        if let Some(value) = ready(&mut shared.state.lock()) {
            return Some(value);
        }
        loop {
            // Register before checking, so that no notification is missed.
            let room = shared.room.notified();
            if let Some(value) = ready(&mut shared.state.lock()) {
                return Some(value);
            }
            let Some(deadline) = deadline else {
                room.await;
                continue;
            };
            if tokio::time::timeout_at(shared.instant(deadline), room).await.is_err() && shared.now() >= deadline {
                return None;
            }
        }
    }

    /// Spawns a task that [`Handle::close`] waits for, even if its caller does not. Waits while the task limit is
    /// reached, and drops the task if the client is closed.
    pub(crate) async fn spawn_background<F: Future<Output = ()> + Send + 'static>(&self, task: impl FnOnce(Self) -> F) {
        let is_admitted = self.wait_for(None, |state| {
            if self.is_closed(state) {
                return Some(false);
            }
            let has_room = state.background_tasks < MAX_BACKGROUND_TASKS;
            state.background_tasks += usize::from(has_room);
            has_room.then_some(true)
        });
        if is_admitted.await == Some(true) {
            self.shared.runtime.spawn(task(Self::new(Arc::clone(&self.shared), self.manager.clone(), true)));
        }
    }

    pub(crate) fn cluster(&self) -> ClusterId {
        self.shared.config.hello.cluster
    }

    pub(crate) fn address(&self) -> String {
        self.shared.address.clone()
    }

    pub(crate) fn settings(&self) -> &Settings {
        &self.shared.config.settings
    }

    /// The deadline of an append that starts now.
    pub(crate) fn append_deadline(&self) -> Time {
        self.shared.after(self.settings().append_timeout)
    }

    /// Like [`Handle::append_deadline`], but at most `timeout` from now.
    pub(crate) fn append_deadline_within(&self, timeout: Duration) -> Time {
        self.shared.after(self.settings().append_timeout.min(timeout))
    }

    /// The deadline of any other request that starts now.
    pub(crate) fn deadline(&self) -> Time {
        self.shared.after(self.settings().request_timeout)
    }

    pub(crate) fn micros_until(&self, deadline: Time) -> u64 {
        deadline.0.saturating_sub(self.shared.now().0)
    }

    /// Builds a timeout error. Without a `cause`, it reports the connect error of an unreachable node, if any.
    pub(crate) fn no_answer(&self, after: Duration, cause: Option<String>) -> NoAnswer {
        let trouble = cause.or_else(|| self.shared.state.lock().connect_errors.values().next().cloned());
        NoAnswer { address: self.address(), after, trouble }
    }

    /// Records the locations of shards, including those without a known color.
    pub(crate) fn learn_shards(&self, shards: Vec<ShardInfo>) {
        self.input(|state| state.core.learn_shards(NodeId::HOME, &shards, ""));
    }

    /// Passes the core an input that cannot complete any operation.
    fn input<T>(&self, input: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.shared.state.lock();
        let value = input(&mut state);
        self.shared.notify(&mut state, None);
        value
    }

    /// Like [`Handle::input`], for new work. Returns `None` if the client is closed.
    pub(super) fn begin<T>(&self, input: impl FnOnce(&mut State) -> T) -> Option<T> {
        self.input(|state| (!self.is_closed(state)).then(|| input(state)))
    }

    /// Submits an append to the first shard with capacity, searching `shards` from index `turn` and waiting if all are
    /// full. Returns `None` if the client is closed, and an error if the deadline passes first.
    pub(crate) async fn submit(
        &self,
        shards: &[ShardId],
        turn: usize,
        Submission { color, name, mut records, guard, deadline, merged, mut hints, is_awaited }: Submission<'_>,
    ) -> Option<Result<Submitted, AppendFailure>> {
        // Set the timestamp once, so that it is the same on every replica and in every retry.
        let now = UnixNanos::from(SystemTime::now());
        let is_import = guard.as_ref().and_then(Placement::of).is_some();
        for record in records.iter_mut().filter(|record| !is_import && record.attributes().time.is_none()) {
            record.change_attributes(|attributes| attributes.time = Some(now));
        }
        let follows = !is_pinned(guard.as_ref());
        let (bytes, (user, outcome)) = (open_cost(&records), oneshot::channel());
        let mut append = Some((records, guard, user));
        let is_paced = !is_awaited || self.shared.config.settings.is_in_node;
        // Returns whether the append was taken, or else where it must wait for its turn.
        let mut attempt = |state: &mut State, has_turn: bool| {
            if self.is_closed(state) {
                return Some(Ok(false));
            }
            if let Some(failed) = state.stopped_colors.behind(color, state.core.moves()) {
                return append.take().map(|(.., user)| Ok(user.send(Err(failed)).is_ok()));
            }
            let moved = state.core.moves().forward(color).filter(|_| follows);
            let (color, shards) = moved.map_or((color, shards), |location| (location.color, &location.shards));
            let (before, from) = shards.split_at(turn % shards.len().max(1));
            let with_room = |shard: &ShardId| state.session_with_room(*shard, color, name, bytes);
            let mut sessions = from.iter().chain(before).filter_map(with_room);
            let mut session = sessions.next()?;
            if shards.len() > 1 && !has_turn && !state.is_free(session) {
                session = sessions.find(|other| state.is_free(*other)).unwrap_or(session);
            }
            if is_paced
                && !has_turn
                && let Some(place) = state.line_up(session, color, bytes)
            {
                return Some(Err(place));
            }
            let (mut records, guard, user) = append.take()?;
            if guard.is_none()
                && hints.is_none()
                && let Some((waiter, offset)) = state.core.merge_in(session, color, &mut records, deadline, merged)
            {
                // The connections and the timer were notified for the first of the merged appends.
                waiter.merged.push((user, offset));
                *state.merged.entry(*waiter.merged_in.get_or_insert(session)).or_default() += 1;
                return Some(Ok(true));
            }
            let waiter = AppendWaiter::new(user, session.shard, color);
            state.core.set_wall_time(wall_time(now));
            let job = Job { color, records, condition: None, deadline, waiter };
            state.core.submit_in(session, job, guard, merged, hints.take());
            self.shared.notify(state, None);
            self.shared.tick_by(state, deadline);
            Some(Ok(true))
        };
        let mut place: Option<Place> = None;
        loop {
            match self.wait_for(Some(deadline), |state| attempt(state, place.is_some())).await {
                Some(Ok(is_taken)) => return is_taken.then_some(Ok(outcome)),
                // Boxed, so that it does not enlarge the future of every append.
                Some(Err(waiting)) => place = Box::pin(self.wait_for_turn(waiting, deadline)).await,
                None => place = None,
            }
            if place.is_none() {
                return Some(Err(AppendFailure::NotSent));
            }
        }
    }

    /// Allocates a decision token at this shard, opening a session if necessary. Returns `None` if the client is
    /// closed.
    pub(crate) async fn decision(
        &self,
        shard: ShardId,
        color: Color,
        deadline: Time,
    ) -> Option<Result<Token, AppendFailure>> {
        loop {
            let (user, opened) = oneshot::channel();
            let decision = self.begin(|state| {
                state.core.set_wall_time(wall_time(SystemTime::now().into()));
                let decision = state.core.decision_for(shard, color);
                if decision.is_none() {
                    let waiter = AppendWaiter::new(user, shard, Color::default());
                    state.core.open_session(shard, deadline, waiter);
                    self.shared.tick_by(state, deadline);
                }
                decision
            })?;
            if let Some(decision) = decision {
                return Some(Ok(decision));
            }
            if let Err(failed) = opened.await.ok()? {
                return Some(Err(failed.why));
            }
        }
    }

    /// Starts a call eagerly, so that many can be in flight before the first is awaited. Dropping a call about the
    /// metadata cancels it: a server takes a repetition for proof that the caller still waits.
    pub(crate) fn call(
        &self,
        deadline: Time,
        to: To,
        request: impl FnOnce(RequestId) -> Request,
    ) -> impl Future<Output = Result<Answer, CallError>> {
        let mut cancel = CancelOnDrop { handle: self, call: None };
        let answer = self.start_call(deadline, to, |id| {
            cancel.call = (to == To::Home).then_some(id);
            request(id)
        });
        async move {
            let answer = answer.await;
            cancel.disarm();
            self.outcome_of(answer)
        }
    }

    /// Like [`Handle::call`], for a caller that stores the pending answer.
    pub(crate) fn start_call(
        &self,
        deadline: Time,
        to: To,
        request: impl FnOnce(RequestId) -> Request,
    ) -> super::Answered {
        let (waiter, answer) = oneshot::channel();
        self.begin(|state| {
            state.core.call(deadline, to, waiter, request);
            let due = if state.core.has_call_outcomes() { Time::default() } else { deadline };
            self.shared.tick_by(state, due);
        });
        answer
    }

    pub(crate) fn outcome_of(
        &self,
        answer: Result<Result<Answer, CallFailure>, oneshot::error::RecvError>,
    ) -> Result<Answer, CallError> {
        answer.map_err(|_| CallError::Stopped)?.map_err(|failure| match failure {
            CallFailure::Failed(why) => CallError::Failed(why),
            CallFailure::Deadline(cause) => CallError::NoAnswer(self.no_answer(self.settings().request_timeout, cause)),
        })
    }

    /// Sends a note to a shard, eagerly like [`Handle::call`]. For a decision, returns whether the recorded outcome is
    /// a commit.
    pub(crate) fn note(
        &self,
        deadline: Time,
        shard: ShardId,
        note: Note,
    ) -> impl Future<Output = Result<bool, CallError>> {
        let answer = self.call(deadline, To::Shard(shard), move |id| Request::Note { id, shard, note });
        async {
            let Answer::Noted { commit, .. } = answer.await? else { return Err(CallError::Unexpected) };
            Ok(commit)
        }
    }

    /// Starts a subscription. If the client is closed, stops the inbox and returns a meaningless id.
    pub(crate) fn subscribe(
        &self,
        wanted: &Wanted,
        omitted: &[Tag],
        shards: &[ShardId],
        window: u64,
        inbox: &Arc<Inbox>,
    ) -> RequestId {
        let id = self.begin(|state| {
            let id = state.core.subscribe(wanted, shards, window, Arc::clone(inbox));
            state.core.omit_payloads(id, omitted);
            id
        });
        if id.is_none() {
            inbox.stop();
        }
        id.unwrap_or_default()
    }

    pub(crate) fn consumed(&self, subscription: RequestId, bytes: u64) {
        self.input(|state| state.core.consumed(subscription, bytes));
    }

    pub(crate) fn unsubscribe(&self, subscription: RequestId) {
        self.input(|state| state.core.unsubscribe(subscription));
    }
}

fn wall_time(now: UnixNanos) -> Time {
    Time(now.0.get() / 1000)
}

/// Awaits calls that are already in flight, and returns their outcomes in order.
pub(crate) async fn join<F: Future>(calls: Vec<F>) -> Vec<F::Output> {
    let mut outcomes = Vec::with_capacity(calls.len());
    for call in calls {
        outcomes.push(call.await);
    }
    outcomes
}
