//! Runs the engine and executes its outputs: answers, messages, timers, and work for other threads.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flexlog_engine::standby;
use flexlog_protocol::Time;
use flexlog_protocol::media::Background;
use tokio::sync::{Notify, Semaphore};
use tokio::task::{spawn_blocking, spawn_local};
use tokio::time::{Interval, MissedTickBehavior};

use super::polling::BusyPoll;
use super::{Server, State};
use crate::engine::{Engine, Event, SlowRead, StoreAt};
use crate::logging;

/// The most concurrent reads of SSD files.
const SLOW_READERS: usize = 4;
/// Interval between checks of the stores' files.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// The engine's clock, its wake-ups and its threads.
pub(super) struct Driver {
    started: Instant,
    /// Notified when the engine has more work after its answers are sent.
    unfinished: Notify,
    /// The deadline that the timer waits for.
    armed: Cell<Option<Time>>,
    rearm: Notify,
    readers: Semaphore,
    /// Limits background work to one store at a time, because each holds the segments that it moves in memory.
    worker: Semaphore,
    pub(super) busy_poll: Option<BusyPoll>,
}

impl Driver {
    pub(super) fn new() -> Self {
        Self {
            started: Instant::now(),
            unfinished: Notify::new(),
            armed: Cell::new(None),
            rearm: Notify::new(),
            readers: Semaphore::new(SLOW_READERS),
            worker: Semaphore::new(1),
            busy_poll: BusyPoll::from_env(),
        }
    }

    pub(super) fn now(&self) -> Time {
        Time(self.started.elapsed().as_micros() as u64)
    }

    /// Completes at the deadline; never if there is none.
    pub(super) async fn sleep_until(&self, deadline: Option<Time>) {
        match deadline {
            Some(at) => tokio::time::sleep_until((self.started + Duration::from_micros(at.0)).into()).await,
            None => std::future::pending().await,
        }
    }
}

/// An interval that does not catch up on missed ticks.
pub(super) fn ticks(every: Duration) -> Interval {
    let mut ticks = tokio::time::interval(every);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

impl Server {
    pub(super) fn start_driver(self: &Rc<Self>, fenced: Arc<Notify>) {
        spawn_local(Rc::clone(self).run_timer());
        spawn_local(Rc::clone(self).follow_fences(fenced));
        spawn_local(Rc::clone(self).resume());
        spawn_local(Rc::clone(self).poll_busily());
        if self.engine.borrow().has_members() {
            spawn_local(Rc::clone(self).watch_stores());
        }
    }

    /// Passes an input to the engine, and runs it.
    pub(super) fn step(self: &Rc<Self>, input: impl FnOnce(&mut Engine)) {
        input(&mut self.engine.borrow_mut());
        self.run();
    }

    /// Runs the engine, and executes its outputs.
    pub(super) fn run(self: &Rc<Self>) {
        let driver = &self.driver;
        let mut engine = self.engine.borrow_mut();
        let now = driver.now();
        driver.busy_poll.iter().for_each(|poll| poll.extend(now));
        if engine.run(now) {
            driver.unfinished.notify_one();
        }
        if engine.growth().has_marked() {
            // Check immediately: a separate task would see a whole burst as one sample.
            self.retention.enforcer().check_marked(&mut engine);
            driver.unfinished.notify_one();
        }
        self.monitor.report.set_written(engine.written());
        self.connections.deliver(&mut engine, |answer| self.retention.enforcer().answered(answer));
        self.send_to_peers(now, &mut engine);
        for read in engine.take_reads() {
            spawn_local(Rc::clone(self).run_slow_read(read));
        }
        for (store, work) in engine.take_work() {
            spawn_local(Rc::clone(self).work(store, work));
        }
        let mut claim_again = false;
        let mut serves = false;
        for event in engine.take_events() {
            match event {
                Event::Serving => serves = true,
                Event::ClaimAgain => claim_again = true,
                Event::ChangeView { by, shard, from, to } => {
                    spawn_local(Rc::clone(self).change_view(by, shard, from, to));
                }
                // The metadata watch will report the new holder.
                Event::Deposed => logging::warn!("another process holds the position"),
            }
        }
        if serves {
            self.state.send_replace(State::Ready);
        }
        if self.is_starting()
            && let Some(why) = engine.trouble()
        {
            self.state.send_replace(State::Failed(why));
        }
        let stalled = engine.stopped().filter(|_| !self.is_starting()).map(str::to_owned);
        if engine.next_deadline().is_some_and(|deadline| driver.armed.get().is_none_or(|armed| deadline < armed)) {
            driver.rearm.notify_one();
        }
        drop(engine);
        self.check_stalled(stalled);
        self.check_missing_shards();
        if self.recall_drained() {
            driver.unfinished.notify_one();
        }
        if claim_again {
            self.drive_standby(standby::Input::Again);
        } else if serves {
            self.check_position();
            self.rebalancer.wake();
        }
    }

    /// Runs a read on a thread where blocking on the disk delays nothing else.
    async fn run_slow_read(self: Rc<Self>, read: SlowRead) {
        // The semaphores are never closed.
        let Ok(_permit) = self.driver.readers.acquire().await else { return };
        match spawn_blocking(move || read.run()).await {
            Ok(done) => self.engine.borrow_mut().read_done(done),
            Err(error) => logging::error!(%error, "a read of SSD files panicked or was cancelled"),
        }
        self.run();
    }

    async fn work(self: Rc<Self>, store: StoreAt, work: Background) {
        let Ok(_permit) = self.driver.worker.acquire().await else { return };
        if let Err(error) = spawn_blocking(work).await {
            logging::error!(%error, "a store's background work panicked or was cancelled");
        }
        self.step(|engine| engine.work_done(store));
    }

    async fn run_timer(self: Rc<Self>) {
        loop {
            let deadline = self.engine.borrow().next_deadline();
            self.driver.armed.set(deadline);
            tokio::select! {
                () = self.driver.rearm.notified() => {}
                () = self.driver.sleep_until(deadline) => self.step(Engine::tick),
            }
        }
    }

    /// Fails a store whose files were removed or truncated, before it accepts more appends that would be lost.
    async fn watch_stores(self: Rc<Self>) {
        let mut checks = ticks(CHECK_EVERY);
        loop {
            checks.tick().await;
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
            self.driver.unfinished.notified().await;
            if self.engine.borrow().is_searching() {
                // Let the connections run first.
                tokio::task::yield_now().await;
            }
            self.run();
        }
    }
}
