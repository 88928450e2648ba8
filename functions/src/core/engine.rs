//! One worker: it follows the index, runs the invocations that it owns, and sends heartbeats.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use flexlog_planted::planted_bug;
use flexlog_protocol::limits::MAX_RECORD_BYTES;
use flexlog_protocol::{SeqNum, Tag};
use futures::channel::{mpsc, oneshot};
use futures::future::{BoxFuture, ready};
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use tracing::Instrument;

use super::admin::Stuck;
use super::attempt::{Attempt, News, Status};
use super::calling::{AFTER, CallError, after, key_misfit};
use super::collect::Collector;
use super::context::Ctx;
use super::index::{Call, Index};
use super::journal::{Journal, Stop};
use super::metrics::Metrics;
use super::modes::Modes;
use super::outside::{Followed, Host, Last, Log, NotAppended, Store};
use super::record::{Answer, Beat, Entry, Event, Id, Init, Waiting, WorkerId, index};
use super::state::{MODES, Outage};
use crate::Error;

/// The most invocations of which one beat says what they wait for.
const WAITS_AT_ONCE: usize = 512;

/// How often a worker does what it does by the clock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pace {
    /// It says that it is there.
    pub beat: Duration,
    /// What has left the log is looked for.
    pub fold: Duration,
    /// The log keeps what is in the store for so long.
    pub keep: Duration,
    /// What has waited for so long goes into the store.
    pub pin: Duration,
    /// The log is told again that it is there, so that it need not keep what was written before.
    pub pin_again: Duration,
}

impl Default for Pace {
    fn default() -> Self {
        Self {
            beat: Duration::from_millis(500),
            fold: Duration::from_secs(1),
            keep: Duration::from_secs(600),
            pin: Duration::from_secs(60),
            pin_again: Duration::from_secs(300),
        }
    }
}

type Start = Arc<dyn Fn(Ctx, String) -> BoxFuture<'static, Answer> + Send + Sync>;

/// A function that a worker serves.
#[derive(Clone)]
pub(crate) struct Handler {
    pub is_keyed: bool,
    /// Whether a text is an input of it; if not, why.
    pub check: fn(&str) -> Result<(), String>,
    pub start: Start,
}

/// What a worker does.
#[derive(Default)]
pub(crate) struct Config {
    /// By name and version.
    pub handlers: BTreeMap<String, BTreeMap<u32, Handler>>,
    pub on_stuck: Option<Box<dyn Fn(Stuck) + Send + Sync>>,
    /// No other worker can be there.
    pub alone: bool,
}

/// An attempt, as its worker has it.
pub(super) struct Running {
    /// Holds no more than the records of one journal.
    news: mpsc::UnboundedSender<News>,
    pub status: Status,
}

#[derive(Default)]
pub(super) struct State {
    pub index: Index,
    pub running: BTreeMap<Id, Running>,
    /// Clients that wait for the end of a call. They ask again when they are dropped.
    pub waiting: HashMap<Id, Vec<oneshot::Sender<Answer>>>,
    /// Dropped once the index is whole up to there, or the worker has stopped.
    watching: BTreeMap<SeqNum, Vec<oneshot::Sender<()>>>,
    /// How often this worker said that it is there.
    beats: u64,
    /// The beat up to which the index lacks what is unfinished: till then nothing begins.
    lacks_upto: Option<u64>,
    /// Why this worker does nothing any more.
    stopped: Option<String>,
}

impl State {
    fn tell(&self, id: Id, news: impl FnOnce() -> News) {
        if let Some(running) = self.running.get(&id) {
            // One that has just ended needs no more.
            _ = running.news.unbounded_send(news());
        }
    }

    fn tell_of_switch(&self) {
        if let Some(switch) = self.index.switch() {
            self.running.keys().for_each(|id| self.tell(*id, || News::Switch(switch)));
        }
    }

    fn tell_end(&mut self, id: Id, answer: &Answer) {
        for waiting in self.waiting.remove(&id).unwrap_or_default() {
            // The client may be gone.
            _ = waiting.send(answer.clone());
        }
    }
}

/// See the module.
pub(crate) struct Engine {
    pub me: WorkerId,
    pub host: Arc<dyn Host>,
    pub log: Arc<dyn Log>,
    pub store: Arc<dyn Store>,
    pub pace: Pace,
    pub(super) config: Config,
    pub(super) metrics: Metrics,
    pub(super) state: Mutex<State>,
    pub(super) outage: Mutex<Option<Outage>>,
    /// The highest floor that any worker has seen.
    floor: AtomicU64,
}

impl Engine {
    pub fn new(
        (host, log, store): (Arc<dyn Host>, Arc<dyn Log>, Arc<dyn Store>),
        config: Config,
        pace: Pace,
    ) -> Result<Arc<Self>, Error> {
        let metrics = Metrics::new().map_err(Error::of)?;
        let (me, state) = (WorkerId(host.random()), Mutex::new(State { lacks_upto: Some(1), ..State::default() }));
        let (outage, floor) = Default::default();
        Ok(Arc::new(Self { me, host, log, store, pace, config, metrics, state, outage, floor }))
    }

    /// Begins. Returns once the worker knows all that the log had.
    pub async fn go(self: &Arc<Self>) -> Result<(), CallError> {
        if let Err(why) = self.check_store().await {
            self.fail(why);
        }
        self.check_running()?;
        self.host.spawn(Arc::clone(self).follow().boxed());
        self.host.spawn(Arc::clone(self).beat().boxed());
        self.host.spawn(Collector::new(Arc::clone(self)).run().boxed());
        self.host.spawn(Arc::clone(self).tend().boxed());
        self.reach(SeqNum::MIN).await
    }

    /// This worker does nothing more.
    pub fn stop(&self, why: String) {
        let mut state = self.state.lock();
        *state = State { stopped: state.stopped.take().or(Some(why)), lacks_upto: Some(u64::MAX), ..State::default() };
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

    /// Waits until the index is whole up to this number; with [`SeqNum::MAX`] until the worker has stopped.
    pub async fn reach(&self, number: SeqNum) -> Result<(), CallError> {
        let (watcher, reached) = oneshot::channel();
        {
            let (mut state, watcher) = (self.state.lock(), watcher);
            if state.stopped.is_none() && (state.lacks_upto.is_some() || state.index.upto < Some(number)) {
                state.watching.entry(number).or_default().push(watcher);
            }
        }
        _ = reached.await;
        self.check_running()
    }

    /// Waits until the index has all that was acknowledged before.
    pub(super) async fn catch_up(&self) -> Result<(), CallError> {
        self.check_running()?;
        let last = self.log.last(&index(), SeqNum::MAX).await;
        self.reach(if let Last::Record(last, _) = last { last } else { SeqNum::MIN }).await
    }

    pub(super) fn with_index<T>(&self, look: impl FnOnce(&Index) -> T) -> T {
        look(&self.state.lock().index)
    }

    /// `None` while the index may lack something that is unfinished.
    pub(super) fn with_whole_index<T>(&self, look: impl FnOnce(&mut Index) -> T) -> Option<T> {
        let mut state = self.state.lock();
        state.lacks_upto.is_none().then(|| look(&mut state.index))
    }

    /// The modes of an invocation as of this anchor. `None`: it has gone on elsewhere.
    pub(super) async fn modes_at(&self, id: Id, anchor: SeqNum) -> Option<Arc<Modes>> {
        self.reach(anchor).await.ok()?;
        self.with_whole_index(|index| (index.call(id)?.anchor() == anchor).then(|| index.modes_at(anchor)))?
    }

    pub(super) fn floor(&self) -> SeqNum {
        SeqNum::from_raw(self.floor.load(Ordering::Acquire))
    }

    pub(super) fn saw_floor(&self, floor: SeqNum) {
        self.floor.fetch_max(floor.to_raw(), Ordering::AcqRel);
    }

    /// Appends entries; `indexed`: the index needs the first though it does not have its kind.
    pub(super) async fn append(
        &self,
        entries: &[Entry],
        after: Option<(Tag, Option<SeqNum>)>,
        indexed: bool,
    ) -> Result<SeqNum, NotAppended> {
        let records: Vec<_> =
            entries.iter().enumerate().map(|(nth, entry)| entry.record(indexed && nth == 0)).collect();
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

    /// The entries with a tag from a number on, and whether the log begins above that. One that cannot be read stops the worker.
    pub(super) async fn entries(&self, tag: &Tag, from: SeqNum) -> Result<(Vec<(SeqNum, Entry)>, bool), CallError> {
        let read = self.log.read(tag, from).await;
        let entries: Result<_, String> =
            read.records.iter().map(|(number, payload)| Ok((*number, Entry::of(payload)?))).collect();
        Ok((entries.inspect_err(|why| self.fail(why.clone())).map_err(CallError::Stopped)?, read.is_trimmed))
    }

    async fn beat(self: Arc<Self>) {
        let served =
            self.config.handlers.iter().flat_map(|(name, of)| of.keys().map(|version| (name.clone(), *version)));
        let serves: Vec<_> = served.collect();
        loop {
            let at = self.host.now();
            let is_news = |(id, running): (&Id, &Running)| {
                let (waits, is_told) = &mut *running.status.lock();
                let lasts = waits.since + self.pace.beat.as_millis() as u64 <= at;
                (lasts && !std::mem::replace(is_told, true)).then(|| (*id, waits.clone()))
            };
            let (nth, waits) = {
                let mut state = self.state.lock();
                state.beats += 1;
                (state.beats, state.running.iter().filter_map(is_news).take(WAITS_AT_ONCE).collect())
            };
            let (worker, alone, floor) = (self.me, self.config.alone, self.floor().to_raw());
            let beat = Beat { worker, nth, alone, format_1: Default::default(), serves: serves.clone(), floor, waits };
            if let Err(error) = self.append(&[Entry { at, id: Id(0), event: Event::Beat(beat) }], None, false).await {
                return self.fail(error.to_string());
            }
            self.host.sleep(self.pace.beat).await;
        }
    }

    async fn follow(self: Arc<Self>) {
        let mut records = self.log.follow(Some(&index()), SeqNum::MIN);
        while let Some(followed) = records.next().await {
            let heard = match followed {
                Followed::Record(number, payload) => Entry::of(&payload).map(|entry| self.hear(number, entry)),
                Followed::Trimmed(point) => self.begin_behind(point).await,
            };
            if let Err(why) = heard {
                return self.fail(why);
            }
        }
        self.fail("the log's client was closed".to_owned());
    }

    /// The index goes on behind a trim. What is unfinished this worker meets again, and takes over where it is its own.
    async fn begin_behind(&self, point: SeqNum) -> Result<(), String> {
        self.state.lock().lacks_upto = Some(u64::MAX);
        self.saw_floor(point.above());
        let (cell, _) = self.get_any(MODES, "").await;
        self.check_store().await?;
        let number = cell.as_ref().map(|cell| cell.version.0);
        let modes = cell.and_then(|cell| cell.value).map(|json| serde_json::from_str(&json)).transpose();
        let modes = modes.map_err(|error| format!("{MODES} in the store is damaged ({error}): put a backup back"))?;
        let mut state = self.state.lock();
        state.index = Index::behind_trim(number, modes.unwrap_or_default());
        state.running.clear();
        state.waiting.clear();
        state.lacks_upto = Some(state.beats + 1);
        Ok(())
    }

    /// The index has another record.
    fn hear(self: &Arc<Self>, number: SeqNum, entry: Entry) {
        let (state, id) = (&mut *self.state.lock(), entry.id);
        if let Some(next) = state.index.take(number, &entry) {
            state.tell(next, || News::Turn);
        }
        let record = || News::Record(number, Box::new(entry.clone()));
        state.tell(id, record);
        let is_whole = state.lacks_upto.is_none();
        match &entry.event {
            Event::End { answer, caller, .. } => {
                caller.iter().for_each(|(caller, _)| state.tell(*caller, record));
                state.tell_end(id, answer);
            }
            Event::Init(init) if init.owner == self.me && is_whole => {
                self.begin(state, id, Journal::at(self, number, entry))
            }
            Event::Retry { .. }
                if is_whole && state.index.call(id).is_some_and(|call| self.is_orphan(state, id, call)) =>
            {
                self.begin(state, id, None)
            }
            Event::Mode { .. } => state.tell_of_switch(),
            Event::Beat(beat) => {
                self.saw_floor(SeqNum::from_raw(beat.floor));
                if beat.worker == self.me && state.lacks_upto <= Some(beat.nth) {
                    state.lacks_upto = None;
                    self.look(state);
                }
            }
            _ => {}
        }
        while let Some(first) =
            state.watching.first_entry().filter(|first| state.lacks_upto.is_none() && *first.key() <= number)
        {
            first.remove();
        }
    }

    /// Whether an invocation is this worker's, and does not run.
    fn is_orphan(&self, state: &State, id: Id, call: &Call) -> bool {
        call.stuck.is_none() && !state.running.contains_key(&id) && state.index.owner(id, call) == Some(self.me)
    }

    /// Looks for what is this worker's to do.
    fn look(self: &Arc<Self>, state: &mut State) {
        let orphans = state.index.calls().filter(|(id, call)| self.is_orphan(state, **id, call));
        for id in orphans.map(|(id, call)| (call.number, *id)).collect::<BTreeMap<_, _>>().into_values() {
            self.begin(state, id, None);
        }
        state.tell_of_switch();
    }

    /// Runs an invocation; without a journal it is taken over.
    fn begin(self: &Arc<Self>, state: &mut State, id: Id, journal: Option<Journal>) {
        let Some(call) = state.index.call(id) else { return };
        let (engine, function, began) = (Arc::clone(self), call.init.function.clone(), call.at);
        let (tell, news) = mpsc::unbounded();
        let status = Status::new(Mutex::new((Waiting { what: "its start".to_owned(), since: began }, true)));
        state.running.insert(id, Running { news: tell, status: Arc::clone(&status) });
        let span = tracing::info_span!("call", %id, function);
        let task = async move {
            let journal = match journal {
                Some(journal) => Ok(journal),
                None => engine.take_over(id, &status).boxed().await,
            };
            let stop = match journal {
                Ok(journal) => Attempt::new(journal, news, Arc::clone(&status)).run().await,
                Err(_) => Stop::Taken,
            };
            engine.ended(id, &status, (function, began), stop);
        };
        self.host.spawn(task.instrument(span).boxed());
    }

    /// Reads what an earlier attempt left, and says that the invocation is this worker's now.
    async fn take_over(self: &Arc<Self>, id: Id, status: &Status) -> Result<Journal, Stop> {
        let mut journal = Journal::load(self, id).await.ok_or(Stop::Taken)?;
        journal.check_unfinished()?;
        if journal.head.stuck.is_some()
            || journal.head.init.function != AFTER && self.handler(&journal.head.init).is_none()
        {
            return Err(Stop::Taken);
        }
        // It may be what kills them. By chance the others that died with it get ahead of it.
        let backs_off = journal.takes >= 2;
        planted_bug!(NoBackoff => let backs_off = false);
        if backs_off {
            let what = format!("its next try: {} workers in a row ended while it ran", journal.takes + 1);
            tracing::warn!(%id, function = journal.head.init.function, "a call waits for {what}");
            *status.lock() = (Waiting { what, since: self.host.now() }, false);
            let longest = 25_u64 << journal.takes.min(17);
            self.host.sleep(Duration::from_millis(self.host.random() as u64 % longest)).await;
        }
        while !journal.append(&[journal.entry(Event::Take { owner: self.me })]).await? {}
        self.metrics.takeovers.inc();
        tracing::info!("taken over");
        Ok(journal)
    }

    fn ended(&self, id: Id, status: &Status, (function, began): (String, u64), stop: Stop) {
        let mut state = self.state.lock();
        if state.running.get(&id).is_some_and(|running| Arc::ptr_eq(&running.status, status)) {
            state.running.remove(&id);
        }
        drop(state);
        match stop {
            Stop::Ended(answer) => {
                let outcome = if answer.is_ok() { "done" } else { "failed" };
                tracing::debug!(outcome, "ended");
                self.metrics.ended.with_label_values(&[&function, outcome]).inc();
                let seconds = self.host.now().saturating_sub(began) as f64 / 1000.0;
                self.metrics.seconds.with_label_values(&[&function]).observe(seconds);
                self.state.lock().tell_end(id, &answer);
            }
            Stop::Stuck(why) => {
                tracing::error!(%id, function, why, "a call is stuck: see `flexlog-functions show`, then `retry` or `kill`");
                if let Some(hook) = &self.config.on_stuck {
                    hook(Stuck { id, function, why });
                }
            }
            Stop::Taken => {}
        }
    }

    fn handler(&self, init: &Init) -> Option<&Handler> {
        self.config.handlers.get(&init.function)?.get(&init.version)
    }

    /// The function's future.
    pub(super) fn start(&self, init: &Init, input: &str, ctx: Ctx) -> Result<BoxFuture<'static, Answer>, Stop> {
        if init.function == AFTER {
            return Ok(after(ctx, input.to_owned()).boxed());
        }
        let lacks =
            || Stop::Stuck(format!("this worker has no function '{}' in version {}", init.function, init.version));
        let handler = self.handler(init).ok_or_else(lacks)?;
        if handler.is_keyed != ctx.has_key() {
            // Callers in other programs do not know.
            return Ok(ready(Err(Error::Failed(key_misfit(handler.is_keyed).to_owned()))).boxed());
        }
        Ok((handler.start)(ctx, input.to_owned()))
    }
}
