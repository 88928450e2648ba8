//! Workers under a seeded scheduler, on an in-memory log and store. At any step a worker may crash, and a request may
//! be delayed or lose its response.

mod forgery;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use flexlog_planted::is_planted;
use flexlog_protocol::{Epoch, SeqNum, Tag};
use flexlog_testkit::simulation::Scheduler;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;

use self::forgery::WithPlantedBug;
use super::engine::{Config, Engine, Timing};
use super::outside::{
    Appended, Cell, Followed, Foreign, Host, Last, Log, NotAppended, NotAppendedThere, Read, Store, StoreError,
};
use super::record::{Entry, Event, Id, tags};
use crate::planted::Bug;

/// Short intervals, so that a run of a few simulated seconds includes pins, moves to the store and trims.
pub(crate) const TIMING: Timing = Timing {
    heartbeat: Duration::from_millis(500),
    flush: Duration::from_millis(100),
    retention: Duration::from_millis(300),
    pin: Duration::from_millis(200),
    pin_again: Duration::from_millis(400),
    search_window: 8,
};

struct Task {
    future: BoxFuture<'static, ()>,
    awake: Arc<Awake>,
}

struct Awake(AtomicBool);

impl Wake for Awake {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Release);
    }
}

/// A worker's process.
#[derive(Default)]
struct Process {
    tasks: Vec<Task>,
    /// Tasks spawned since the scheduler's last step.
    new: Vec<BoxFuture<'static, ()>>,
    paused_until: u64,
}

#[derive(Default)]
struct State {
    /// The state of the random generator, SplitMix64.
    draws: u64,
    /// Simulated time in microseconds.
    now: u64,
    timers: Scheduler<Waker>,
    log: Vec<Appended>,
    /// The number of trimmed records.
    trimmed: usize,
    /// The number of records that reads of a tag have returned.
    records_read: usize,
    followers: Vec<Waker>,
    cells: BTreeMap<(String, String), Cell>,
    floor: SeqNum,
    processes: HashMap<u64, Process>,
    process: u64,
    /// The process whose task is being polled.
    current: u64,
    /// Turns off long delays and lost responses of the store.
    is_reliable: bool,
    /// The next request of this kind is delayed by this many microseconds.
    held: Option<(RequestKind, u64)>,
    /// The store refuses writes.
    is_full: bool,
    /// The store is unreachable.
    is_unreachable: bool,
    /// Every cell that was put.
    puts: Vec<(String, String, Cell)>,
    /// The last pin or first record of each unfinished call.
    anchors: BTreeMap<Id, usize>,
    violation: Option<String>,
    /// The payloads in another color, and the last number of each lane there.
    foreign: Vec<Bytes>,
    lanes: HashMap<Tag, SeqNum>,
}

/// A kind of request that a script can delay.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestKind {
    /// The lookup of a key's last write.
    Last,
    /// The delivery of the index's next record to this process.
    Index(u64),
}

/// A copy of the store's cells and floor.
#[derive(Default)]
pub(crate) struct Backup(BTreeMap<(String, String), Cell>, SeqNum);

impl State {
    fn random_below(&mut self, below: u64) -> u64 {
        self.draws = self.draws.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.draws;
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        (z ^ (z >> 31)) % below
    }

    fn put_newer(&mut self, at: (String, String), cell: Cell) -> bool {
        let is_newer = self.cells.get(&at).is_none_or(|before| before.version < cell.version);
        if is_newer {
            self.cells.insert(at, cell);
        }
        is_newer
    }

    fn last_of(&self, tag: &Tag) -> Option<SeqNum> {
        let last = self.log.iter().rposition(|record| record.tags.contains(tag));
        last.filter(|last| *last >= self.trimmed || tags::is_permanent(tag)).map(number)
    }
}

fn number(place: usize) -> SeqNum {
    SeqNum::new(Epoch(1), place as u32)
}

fn place(number: SeqNum) -> usize {
    if number < self::number(0) { 0 } else { number.counter() as usize }
}

/// The whole simulation: clock, log, store and processes. A process accesses it through a [`Machine`].
#[derive(Clone, Default)]
pub(crate) struct World(Arc<Mutex<State>>);

#[derive(Clone)]
struct Machine {
    world: World,
    process: u64,
}

impl World {
    pub fn new(seed: u64) -> Self {
        let world = Self::default();
        world.0.lock().draws = seed;
        world
    }

    pub fn reliable(self) -> Self {
        self.0.lock().is_reliable = true;
        self
    }

    pub fn delay_next(&self, way: RequestKind, micros: u64) {
        self.0.lock().held = Some((way, micros));
    }

    async fn held(&self, way: RequestKind) {
        let held = self.0.lock().held.take_if(|(held, _)| *held == way);
        self.sleep(held.map_or(0, |(_, micros)| micros)).await;
    }

    pub fn break_store(&self, is_full: bool, is_unreachable: bool) {
        let mut state = self.0.lock();
        (state.is_full, state.is_unreachable) = (is_full, is_unreachable);
    }

    async fn send_to_store(&self, writes: bool) -> Result<(), StoreError> {
        self.network_delay().await;
        let state = self.0.lock();
        let why = if state.is_unreachable {
            Some("it is unreachable")
        } else {
            (state.is_full && writes).then_some("it is full")
        };
        why.map_or(Ok(()), |why| Err(StoreError { store: "the store".to_owned(), why: why.to_owned() }))
    }

    /// Delivers the store's response, or sometimes loses it.
    async fn back<T>(&self, answer: T) -> Result<T, StoreError> {
        self.network_delay().await;
        let is_reliable = self.0.lock().is_reliable;
        if !is_reliable && self.random_below(40) == 0 {
            Err(StoreError { store: "the store".to_owned(), why: "no answer".to_owned() })
        } else {
            Ok(answer)
        }
    }

    pub fn backup(&self) -> Backup {
        let state = self.0.lock();
        Backup(state.cells.clone(), state.floor)
    }

    pub fn restore(&self, Backup(cells, floor): Backup) {
        let mut state = self.0.lock();
        state.cells = cells;
        // With the bug, the floor does not show that the store went back.
        if !is_planted(Bug::AnyStore) {
            state.floor = floor;
        }
    }

    /// Another cluster, which has the log and the store as they are now, and no workers.
    pub fn restored(&self) -> Self {
        let seed = self.random_below(u64::MAX);
        let state = self.0.lock();
        Self(Arc::new(Mutex::new(State {
            draws: seed,
            now: state.now,
            log: state.log.clone(),
            trimmed: state.trimmed,
            cells: state.cells.clone(),
            floor: state.floor,
            is_reliable: state.is_reliable,
            ..State::default()
        })))
    }

    /// Removes a table's cells, as when they have expired.
    pub fn expire(&self, table: &str) {
        self.0.lock().cells.retain(|(of, _), _| of != table);
    }

    pub fn current(&self) -> u64 {
        self.0.lock().current
    }

    pub fn is_alive(&self, process: u64) -> bool {
        self.0.lock().processes.contains_key(&process)
    }

    /// The number of trimmed records, and the number of all records ever appended.
    pub fn extent(&self) -> (usize, usize) {
        let state = self.0.lock();
        (state.trimmed, state.log.len())
    }

    pub fn records_read(&self) -> usize {
        self.0.lock().records_read
    }

    pub fn puts(&self) -> Vec<(String, String, Cell)> {
        self.0.lock().puts.clone()
    }

    pub fn violation(&self) -> Option<String> {
        self.0.lock().violation.clone()
    }

    /// Ends all processes, which breaks the reference cycle between them and the world.
    pub fn end(&self) {
        let gone = std::mem::take(&mut self.0.lock().processes);
        drop(gone);
    }

    pub fn random_below(&self, below: u64) -> u64 {
        self.0.lock().random_below(below)
    }

    /// Microseconds since the start.
    pub fn now(&self) -> u64 {
        self.0.lock().now
    }

    /// Starts a worker. Its tasks end with [`World::kill`].
    pub fn worker(&self, config: Config, timing: Timing) -> (u64, Arc<Engine>) {
        let process = {
            let mut state = self.0.lock();
            state.process += 1;
            let process = state.process;
            state.processes.insert(process, Process::default());
            process
        };
        let machine = Arc::new(Machine { world: self.clone(), process });
        let forged = Arc::new(WithPlantedBug::new(Machine::clone(&machine)));
        let engine = Engine::new((machine.clone(), forged.clone(), forged), config, timing).unwrap();
        let starts = Arc::clone(&engine);
        machine.spawn(async move { _ = starts.launch().await }.boxed());
        (process, engine)
    }

    /// Runs a task on a worker.
    pub fn on(&self, process: u64, task: impl Future<Output = ()> + Send + 'static) {
        Machine { world: self.clone(), process }.spawn(task.boxed());
    }

    /// Crashes a process: its tasks are dropped wherever they are suspended.
    pub fn kill(&self, process: u64) {
        let gone = self.0.lock().processes.remove(&process);
        // Dropped outside of the lock.
        drop(gone);
    }

    /// Freezes a process for this long. It resumes without noticing the pause.
    pub fn pause(&self, process: u64, micros: u64) {
        let mut state = self.0.lock();
        let until = state.now + micros;
        if let Some(process) = state.processes.get_mut(&process) {
            process.paused_until = until;
        }
    }

    /// Polls one ready task, or advances the clock if none is ready. Returns whether there was anything to do.
    pub fn step(&self) -> bool {
        let (process, nth, mut task) = {
            let mut state = self.0.lock();
            let now = state.now;
            let mut ready = Vec::new();
            for (id, process) in &mut state.processes {
                for future in std::mem::take(&mut process.new) {
                    process.tasks.push(Task { future, awake: Arc::new(Awake(AtomicBool::new(true))) });
                }
                if process.paused_until <= now {
                    let awake = |(_, task): &(usize, &Task)| task.awake.0.load(Ordering::Acquire);
                    ready.extend(process.tasks.iter().enumerate().filter(awake).map(|(nth, _)| (*id, nth)));
                }
            }
            if ready.is_empty() {
                let paused = state.processes.values().map(|process| process.paused_until).filter(|until| *until > now);
                let timer = state.timers.next_time();
                let Some(next) = paused.chain(timer).min() else { return false };
                state.now = next.max(now);
                let now = state.now;
                let due: Vec<_> = std::iter::from_fn(|| state.timers.pop_until(now)).collect();
                drop(state);
                due.into_iter().for_each(|timer| timer.event.wake());
                return true;
            }
            // A hash map's iteration order does not follow from the seed.
            ready.sort_unstable();
            let (process, nth) = ready[state.random_below(ready.len() as u64) as usize];
            state.current = process;
            let Some(of) = state.processes.get_mut(&process) else { return true };
            (process, nth, of.tasks.swap_remove(nth))
        };
        task.awake.0.store(false, Ordering::Release);
        let waker = Waker::from(Arc::clone(&task.awake));
        if task.future.as_mut().poll(&mut Context::from_waker(&waker)) == Poll::Pending {
            let mut state = self.0.lock();
            if let Some(of) = state.processes.get_mut(&process) {
                let last = of.tasks.len();
                of.tasks.push(task);
                of.tasks.swap(nth.min(last), last);
            } else {
                drop(state);
                drop(task);
            }
        }
        true
    }

    pub async fn sleep(&self, micros: u64) {
        let mut deadline = None;
        std::future::poll_fn(|context| {
            let mut state = self.0.lock();
            let due = *deadline.get_or_insert(state.now + micros);
            if state.now >= due {
                return Poll::Ready(());
            }
            state.timers.schedule(due, context.waker().clone());
            Poll::Pending
        })
        .await;
    }

    /// One network delay to or from the log or the store: up to 1 ms, and rarely up to 2 s.
    async fn network_delay(&self) {
        let long = self.random_below(100) == 0 && !self.0.lock().is_reliable;
        let micros = 1 + self.random_below(if long { 2_000_000 } else { 1000 });
        self.sleep(micros).await;
    }

    fn put(&self, records: &[Appended], after: Option<&(Tag, Option<SeqNum>)>) -> Result<SeqNum, NotAppended> {
        let wakers = {
            let mut state = self.0.lock();
            if after.is_some_and(|(tag, last)| state.last_of(tag) != *last) {
                return Err(NotAppended::Moved);
            }
            for record in records {
                let (Entry { id, event, .. }, at) = (Entry::of(&record.payload).unwrap(), state.log.len());
                match event {
                    Event::Init(_) | Event::Pin(_) => _ = state.anchors.insert(id, at),
                    Event::End { .. } => _ = state.anchors.remove(&id),
                    _ => {}
                }
                state.log.push(record.clone());
            }
            std::mem::take(&mut state.followers)
        };
        let last = self.0.lock().log.len();
        wakers.into_iter().for_each(Waker::wake);
        Ok(number(last - records.len()))
    }

    fn put_foreign(&self, foreign: &Foreign, lane: &Tag, last: Option<SeqNum>) -> Result<SeqNum, NotAppendedThere> {
        let mut state = self.0.lock();
        let current = state.lanes.get(lane).copied();
        if current != last {
            return Err(NotAppendedThere::Moved(current));
        }
        state.foreign.extend(foreign.records.iter().map(|record| record.payload.clone()));
        let last = number(state.foreign.len() - 1);
        state.lanes.insert(lane.clone(), last);
        Ok(last)
    }

    /// The payloads that functions have appended to another color, and the number of lanes there.
    pub fn foreign(&self) -> (Vec<Bytes>, usize) {
        let state = self.0.lock();
        (state.foreign.clone(), state.lanes.len())
    }

    /// Restores the other color from a backup that has its first record.
    pub fn restore_foreign(&self) {
        let mut state = self.0.lock();
        state.foreign.truncate(1);
        state.lanes.values_mut().for_each(|last| *last = number(0));
    }

    /// All records of the log, including trimmed ones.
    pub fn log(&self) -> Vec<(SeqNum, Bytes)> {
        self.0.lock().log.iter().enumerate().map(|(at, record)| (number(at), record.payload.clone())).collect()
    }
}

impl Host for Machine {
    fn now(&self) -> u64 {
        self.world.now() / 1000
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        let world = self.world.clone();
        async move { world.sleep(duration.as_micros() as u64).await }.boxed()
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        if let Some(process) = self.world.0.lock().processes.get_mut(&self.process) {
            process.new.push(task);
        }
    }

    fn stop(&self) {
        self.world.kill(self.process);
    }

    fn random(&self) -> u128 {
        u128::from(self.world.random_below(u64::MAX)) << 64 | u128::from(self.world.random_below(u64::MAX))
    }
}

#[async_trait]
impl Log for Machine {
    async fn append(
        &self,
        records: Vec<Appended>,
        after: Option<(Tag, Option<SeqNum>)>,
    ) -> Result<SeqNum, NotAppended> {
        self.world.network_delay().await;
        let mut appended = self.world.put(&records, after.as_ref());
        while self.world.random_below(20) == 0 {
            // The answer is lost.
            self.world.network_delay().await;
            appended = self.world.put(&records, after.as_ref());
        }
        self.world.network_delay().await;
        appended
    }

    async fn append_to(&self, foreign: &Foreign, lane: &Tag, last: Option<SeqNum>) -> Result<SeqNum, NotAppendedThere> {
        self.world.network_delay().await;
        let mut appended = self.world.put_foreign(foreign, lane, last);
        while self.world.random_below(20) == 0 {
            // The answer is lost.
            self.world.network_delay().await;
            appended = self.world.put_foreign(foreign, lane, last);
        }
        self.world.network_delay().await;
        appended
    }

    async fn read(&self, tag: &Tag, from: SeqNum) -> Read {
        self.world.network_delay().await;
        let found = {
            let state = self.world.0.lock();
            let rest = state.log.iter().enumerate().skip(place(from).max(state.trimmed));
            let records = rest
                .filter(|(_, record)| record.tags.contains(tag))
                .map(|(at, record)| (number(at), record.payload.clone()));
            Read { records: records.collect(), is_trimmed: place(from) < state.trimmed }
        };
        self.world.0.lock().records_read += found.records.len();
        self.world.network_delay().await;
        found
    }

    async fn last(&self, tag: &Tag, upto: SeqNum) -> Last {
        if *tag != tags::index() {
            self.world.held(RequestKind::Last).await;
        }
        self.world.network_delay().await;
        let found = {
            let state = self.world.0.lock();
            let upto = state.log.len().min(place(upto) + 1);
            let at = state.log[..upto].iter().rposition(|record| record.tags.contains(tag));
            match at.filter(|at| *at >= state.trimmed) {
                Some(at) => Last::Record(number(at), state.log[at].payload.clone()),
                None => state.trimmed.checked_sub(1).map_or(Last::None, |point| Last::Trimmed(number(point))),
            }
        };
        self.world.network_delay().await;
        found
    }

    fn follow(&self, tag: Option<&Tag>, from: SeqNum) -> BoxStream<'static, Followed> {
        let (world, tag) = (self.world.clone(), tag.cloned());
        let process = self.process;
        futures::stream::unfold((world, tag, place(from)), move |(world, tag, from)| async move {
            if tag.is_some() {
                world.held(RequestKind::Index(process)).await;
            }
            let (followed, next) = std::future::poll_fn(|context| {
                let mut state = world.0.lock();
                if from < state.trimmed {
                    return Poll::Ready((Followed::Trimmed(number(state.trimmed - 1)), state.trimmed));
                }
                let is_one = |record: &Appended| tag.as_ref().is_none_or(|tag| record.tags.contains(tag));
                let found = state.log.iter().enumerate().skip(from).find(|(_, record)| is_one(record));
                if let Some((at, record)) = found {
                    return Poll::Ready((Followed::Record(number(at), record.payload.clone()), at + 1));
                }
                state.followers.push(context.waker().clone());
                Poll::Pending
            })
            .await;
            if world.random_below(10) == 0 {
                world.network_delay().await;
            }
            Some((followed, (world, tag, next)))
        })
        .boxed()
    }

    async fn trim(&self, upto: SeqNum) {
        self.world.network_delay().await;
        let mut state = self.world.0.lock();
        if upto >= number(0) {
            state.trimmed = state.trimmed.max(place(upto) + 1);
        }
        if let Some((id, _)) = state.anchors.iter().find(|(_, at)| **at < state.trimmed) {
            state.violation = Some(format!("H5: the journal of {id} is trimmed before its end"));
        }
    }
}

#[async_trait]
impl Store for Machine {
    async fn get(&self, table: &str, key: &str) -> Result<(Option<Cell>, SeqNum), StoreError> {
        self.world.send_to_store(false).await?;
        let found = {
            let state = self.world.0.lock();
            (state.cells.get(&(table.to_owned(), key.to_owned())).cloned(), state.floor)
        };
        self.world.back(found).await
    }

    async fn list(&self, table: &str, after: &str, limit: usize) -> Result<(Vec<(String, Cell)>, SeqNum), StoreError> {
        self.world.network_delay().await;
        let state = self.world.0.lock();
        let of = state.cells.range((table.to_owned(), after.to_owned())..);
        let cells = of.take_while(|((of, _), _)| of == table).filter(|((_, key), _)| key.as_str() > after).take(limit);
        Ok((cells.map(|((_, key), cell)| (key.clone(), cell.clone())).collect(), state.floor))
    }

    async fn put(&self, table: &str, key: &str, cell: Cell) -> Result<bool, StoreError> {
        self.world.send_to_store(true).await?;
        let done = {
            let mut state = self.world.0.lock();
            let done =
                cell.version.0 >= state.floor && state.put_newer((table.to_owned(), key.to_owned()), cell.clone());
            if done && !table.starts_with("flexlog.") {
                state.puts.push((table.to_owned(), key.to_owned(), cell));
            }
            done
        };
        self.world.back(done).await
    }

    async fn advance(&self, from: SeqNum, to: SeqNum, cells: Vec<(String, String, Cell)>) -> Result<bool, StoreError> {
        self.world.send_to_store(true).await?;
        {
            let mut state = self.world.0.lock();
            if state.floor != from {
                return Ok(false);
            }
            state.floor = to;
            for (table, key, cell) in cells {
                state.put_newer((table, key), cell);
            }
            state.cells.retain(|_, cell| cell.value.is_some() || cell.version.0 >= to);
        }
        self.world.back(true).await
    }
}
