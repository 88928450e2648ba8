//! Owns the engine, and runs it when a timer expires or another thread has finished work for it.

pub(crate) mod polling;

use std::cell::{Cell, Ref, RefCell, RefMut};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flexlog_engine::jobs::JobState;
use flexlog_protocol::ages::ClockReading;
use flexlog_protocol::media::Background;
use flexlog_protocol::{Incarnation, ShardId, Time, View};
use flexlog_replica::{ConnId, Miss};
use flexlog_storage_pm::ssd::with_archive_gate;
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::{Notify, Semaphore, oneshot};
use tokio::task::{spawn_blocking, spawn_local};
use tokio::time::{Interval, MissedTickBehavior};

use self::polling::BusyPoll;
use crate::engine::{Engine, Event, SlowRead, StoreAt};
use crate::logging;

/// The most concurrent reads of local SSD files.
const SLOW_READERS: usize = 4;
/// The most concurrent reads of the archive, which is half of a runtime's blocking threads. Clients retry any others.
const ARCHIVE_READERS: usize = 256;
/// How long a task waits for pages of tags.
const PAGES_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between checks of the stores' files and of the shards' members.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// What a run of the engine means for the position.
#[derive(Default)]
pub(crate) struct PositionEvents {
    pub(crate) serves: bool,
    pub(crate) claim_again: bool,
}

/// The engine, with its clock, its wake-ups and its threads.
pub(crate) struct Driver {
    engine: RefCell<Engine>,
    /// Has the server run the engine, and pass its outputs to the other parts.
    run: Box<dyn Fn()>,
    jobs: JobState,
    started: Instant,
    /// See [`clock_id`].
    clock: u64,
    /// Notified when the engine has more work after its answers are sent.
    unfinished: Notify,
    /// The deadline that the timer waits for.
    armed: Cell<Option<Time>>,
    rearm: Notify,
    /// The bytes of the engine's held appends after its last run, and the signal that they have shrunk.
    held_bytes: Cell<usize>,
    released: Notify,
    /// Notified after each read of SSD files.
    read: Notify,
    readers: Semaphore,
    archive_readers: Arc<Semaphore>,
    /// Limits background work to one store for each core: a move compresses, and holds its segments in memory.
    worker: Semaphore,
    busy_poll: Option<BusyPoll>,
}

impl Driver {
    pub(crate) fn new(engine: Engine, server: &str, run: impl Fn() + 'static) -> Self {
        Self {
            engine: RefCell::new(engine),
            run: Box::new(run),
            jobs: JobState::default(),
            started: Instant::now(),
            clock: clock_id(server),
            unfinished: Notify::new(),
            armed: Cell::new(None),
            rearm: Notify::new(),
            held_bytes: Cell::new(0),
            released: Notify::new(),
            read: Notify::new(),
            readers: Semaphore::new(SLOW_READERS),
            archive_readers: Arc::new(Semaphore::new(ARCHIVE_READERS)),
            worker: Semaphore::new(std::thread::available_parallelism().map_or(1, usize::from)),
            busy_poll: BusyPoll::from_env(),
        }
    }

    pub(crate) fn jobs(&self) -> &JobState {
        &self.jobs
    }

    pub(crate) fn now(&self) -> Time {
        Time(self.started.elapsed().as_micros() as u64)
    }

    /// Completes at the deadline; never if there is none.
    pub(crate) async fn sleep_until(&self, deadline: Option<Time>) {
        match deadline {
            Some(at) => tokio::time::sleep_until((self.started + Duration::from_micros(at.0)).into()).await,
            None => std::future::pending().await,
        }
    }

    pub(crate) fn start(self: &Rc<Self>, fenced: Arc<Notify>) {
        spawn_local(Rc::clone(self).run_timer());
        spawn_local(Rc::clone(self).follow_fences(fenced));
        spawn_local(Rc::clone(self).resume());
        spawn_local(Rc::clone(self).poll_busily());
        if self.engine.borrow().has_members() || self.engine.borrow().position().is_some() {
            spawn_local(Rc::clone(self).run_checks());
        }
    }

    /// Passes an input to the engine, and runs it.
    pub(crate) fn step(&self, input: impl FnOnce(&mut Engine)) {
        input(&mut self.engine.borrow_mut());
        self.run();
    }

    /// Runs the engine, and executes its outputs. These may reach any part, so the caller must hold no borrow.
    pub(crate) fn run(&self) {
        (self.run)();
    }

    /// Schedules another run, after the current one's answers are sent.
    pub(crate) fn run_again(&self) {
        self.unfinished.notify_one();
    }

    /// The borrow must not be held across [`Driver::run`] or an await.
    pub(crate) fn engine(&self) -> Ref<'_, Engine> {
        self.engine.borrow()
    }

    /// For inputs, which take effect at the next [`Driver::run`].
    pub(crate) fn engine_mut(&self) -> RefMut<'_, Engine> {
        self.engine.borrow_mut()
    }

    /// Has the engine process its inputs in a cluster of this level. Returns the time of this run.
    pub(crate) fn advance(&self, engine: &mut Engine, level: u32) -> Time {
        let now = self.now();
        // Unlike `now`, this clock continues across restarts and while the machine is suspended.
        let uptime = Duration::try_from(clock_gettime(ClockId::Boottime)).unwrap_or_default();
        engine.set_environment(level, ClockReading { clock: self.clock, millis: uptime.as_millis() as u64 });
        if let Some(poll) = &self.busy_poll {
            poll.extend(now);
        }
        if engine.run(now) {
            self.run_again();
        }
        if engine.held_bytes() < self.held_bytes.replace(engine.held_bytes()) {
            self.released.notify_waiters();
        }
        now
    }

    /// Waits until a connection has no more than its share of the appends that wait for the stores.
    pub(crate) async fn wait_for_stores(&self, conn: ConnId) {
        while self.engine().has_backlog(conn) {
            self.released.notified().await;
        }
    }

    /// Starts the engine's reads of SSD files and its stores' background work.
    pub(crate) fn spawn_work(self: &Rc<Self>, engine: &mut Engine) {
        for read in engine.take_reads() {
            spawn_local(Rc::clone(self).run_slow_read(read));
        }
        for (store, work) in engine.take_work() {
            spawn_local(Rc::clone(self).work(store, work));
        }
    }

    /// Wakes the timer if the engine's deadline has become earlier.
    pub(crate) fn rearm(&self, engine: &Engine) {
        if engine.next_deadline().is_some_and(|deadline| self.armed.get().is_none_or(|armed| deadline < armed)) {
            self.rearm.notify_one();
        }
    }

    async fn poll_busily(self: Rc<Self>) {
        if let Some(poll) = &self.busy_poll {
            poll.run(|| self.now()).await;
        }
    }

    /// Runs a read on a thread where blocking on the disk delays nothing else.
    async fn run_slow_read(self: Rc<Self>, mut read: SlowRead) {
        // The semaphores are never closed.
        let Ok(permit) = self.readers.acquire().await else { return };
        let notice = read.take_archive_notice();
        let archive_readers = Arc::clone(&self.archive_readers);
        let (sender, reached_archive) = oneshot::channel();
        let mut sender = Some(sender);
        let gate = move || {
            if sender.is_some()
                && let Ok(permit) = Arc::clone(&archive_readers).try_acquire_owned()
                && let Some(sender) = sender.take()
            {
                let _ = sender.send(permit);
            }
            sender.is_none()
        };
        let running = spawn_blocking(move || with_archive_gate(gate, || read.run()));

        // A read that reaches the archive trades its permit, so that no local read waits for it.
        let archive_permit = reached_archive.await;
        drop(permit);
        if let (Ok(_), Some(notice)) = (&archive_permit, notice) {
            self.step(|engine| engine.read_done(notice));
        }
        match running.await {
            Ok(done) => self.engine.borrow_mut().read_done(done),
            Err(error) => logging::error!(%error, "a read of SSD files panicked or was cancelled"),
        }
        self.run();
        self.read.notify_waiters();
    }

    /// Waits for the pages of tags that lookups have missed. Returns false if that takes too long.
    pub(crate) async fn wait_for_pages(&self, misses: &[Miss]) -> bool {
        self.run_again();
        let all = async {
            for miss in misses {
                while !miss.is_over() {
                    self.read.notified().await;
                }
            }
        };
        tokio::time::timeout(PAGES_TIMEOUT, all).await.is_ok()
    }

    async fn work(self: Rc<Self>, store: StoreAt, work: Background) {
        let Ok(_permit) = self.worker.acquire().await else { return };
        if let Err(error) = spawn_blocking(work).await {
            logging::error!(%error, "a store's background work panicked or was cancelled");
        }
        self.step(|engine| engine.work_done(store));
    }

    async fn run_timer(self: Rc<Self>) {
        loop {
            let deadline = self.engine.borrow().next_deadline();
            self.armed.set(deadline);
            tokio::select! {
                () = self.rearm.notified() => {}
                () = self.sleep_until(deadline) => self.step(Engine::tick),
            }
        }
    }

    /// Fails a store whose files were removed or truncated, before it accepts more appends that would be lost.
    /// Also finds the absent members of idle shards.
    async fn run_checks(self: Rc<Self>) {
        let mut checks = ticks(CHECK_EVERY);
        loop {
            checks.tick().await;
            self.engine_mut().probe_members(self.now());
            self.step(Engine::check_stores);
        }
    }

    async fn follow_fences(self: Rc<Self>, fenced: Arc<Notify>) {
        loop {
            fenced.notified().await;
            self.step(Engine::fenced);
        }
    }

    async fn resume(self: Rc<Self>) {
        loop {
            self.unfinished.notified().await;
            if self.engine.borrow().is_searching() {
                // Let the connections run first.
                tokio::task::yield_now().await;
            }
            self.run();
        }
    }
}

/// Names this boot of the machine, as this server sees it: clones of one virtual machine share a boot id, but not their
/// uptime. Without a boot id, the clock counts only while this process runs.
fn clock_id(server: &str) -> u64 {
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id");
    let mut hasher = DefaultHasher::new();
    (boot.unwrap_or_else(|_| uuid::Uuid::new_v4().to_string()), server).hash(&mut hasher);
    hasher.finish()
}

/// Takes the engine's events, and calls `change_view` for each requested change from one view to another.
pub(crate) fn take_events(
    engine: &mut Engine,
    change_view: impl Fn(Incarnation, ShardId, View, View),
) -> PositionEvents {
    let mut events = PositionEvents::default();
    for event in engine.take_events() {
        match event {
            Event::Serving => events.serves = true,
            Event::ClaimAgain => events.claim_again = true,
            Event::ChangeView { by, shard, from, to } => change_view(by, shard, from, to),
            // The metadata watch will report the new holder.
            Event::Deposed => logging::info!("another process holds the position"),
        }
    }
    events
}

/// An interval that does not catch up on missed ticks.
pub(crate) fn ticks(every: Duration) -> Interval {
    let mut ticks = tokio::time::interval(every);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}
