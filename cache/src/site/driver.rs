//! Drives a site's core: passes it input from logs and caches, and performs its outputs in tasks that end with it.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use flexlog_cache_core::message::ToCache;
use flexlog_cache_core::site::{End, Input, Output, Position, Report, SiteCore, Stream, TICK};
use flexlog_cache_core::{Blob, Day, Millis, SiteId};
use flexlog_client::{self as log, Client, Condition, Event, Log};
use futures::FutureExt;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use tokio::sync::{Notify, Semaphore, mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, MissedTickBehavior};

use super::colors::{Colors, for_log, number, position, snapshot_name};
use super::connection::{Outbound, Outboxes, Request};
use super::metrics::Metrics;
use super::{SiteConfig, SiteError, relay};

/// How many records of this site's history, and of all others, may wait for the core.
const QUEUED_RECORDS: usize = 64;
/// How many inputs of one kind are handled before the core's outputs are performed.
const BATCH: usize = 512;
const RELOAD_PAUSE: Duration = Duration::from_secs(1);

static START: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Starts at 1, since the core reads 0 as "never".
fn now() -> Millis {
    START.elapsed().as_millis() as Millis + 1
}

pub(super) fn instant(millis: Millis) -> Instant {
    *START + Duration::from_millis(millis)
}

fn today() -> Day {
    Day((SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() / 86_400) as u32)
}

pub(super) async fn load(config: &SiteConfig, colors: &Colors) -> Result<SiteCore, SiteError> {
    let core = config.core()?;
    let (first, ledger) = colors.load().await?;
    // The core itself notices another cluster.
    if first.1.cluster == core.cluster && colors.is_restored().await? {
        return Err(SiteError::Ended(End::Restored));
    }
    Ok(SiteCore::new(core, now(), first, ledger))
}

/// Runs a core, and a new one whenever it is deposed, until one ends for another reason.
pub(super) async fn run(
    config: SiteConfig,
    colors: Colors,
    mut core: SiteCore,
    mut requests: mpsc::Receiver<Request>,
    reports: watch::Sender<Option<Report>>,
    resign: Arc<Notify>,
) -> Result<(), SiteError> {
    loop {
        let end = Driver::run(&config, &colors, core, &mut requests, &reports, &resign).await;
        reports.send_replace(None);
        match end {
            End::Resigned => return Ok(()),
            End::Deposed => {
                tracing::warn!("another process has written or trimmed the history, so this one loads it again")
            }
            end => return Err(SiteError::Ended(end)),
        }
        let reload = async {
            loop {
                match load(&config, &colors).await {
                    Err(SiteError::Log(why)) => tracing::warn!("cannot load the site, and will try again: {why}"),
                    outcome => return outcome,
                }
                tokio::time::sleep(RELOAD_PAUSE).await;
            }
        };
        core = tokio::select! {
            core = reload => core?,
            () = resign.notified() => return Ok(()),
        };
    }
}

struct Driver<'a> {
    config: &'a SiteConfig,
    colors: &'a Colors,
    core: SiteCore,
    outboxes: Outboxes,
    tasks: JoinSet<()>,
    /// The append in flight. The driver polls it itself, which saves two wakeups on the way of each write.
    appending: FuturesUnordered<BoxFuture<'static, Result<(), String>>>,
    streams: BTreeMap<SiteId, AbortHandle>,
    /// Results of this site's tasks. `None` means that the history was trimmed during a read.
    own: mpsc::Sender<Option<Input>>,
    peers: mpsc::Sender<Input>,
    /// The presence records of other sites, and of this one once it follows another.
    relayed: mpsc::Sender<(SiteId, Vec<u8>)>,
    publisher: Option<mpsc::Sender<Vec<u8>>>,
    /// Texts are compacted one at a time.
    compacting: Arc<Semaphore>,
}

impl<'a> Driver<'a> {
    async fn run(
        config: &'a SiteConfig,
        colors: &'a Colors,
        core: SiteCore,
        requests: &mut mpsc::Receiver<Request>,
        reports: &watch::Sender<Option<Report>>,
        resign: &Notify,
    ) -> End {
        let (own, mut from_own) = mpsc::channel(QUEUED_RECORDS);
        let (peers, mut from_peers) = mpsc::channel(QUEUED_RECORDS);
        let (relayed, mut from_relays) = mpsc::channel::<(SiteId, Vec<u8>)>(QUEUED_RECORDS);
        let outboxes = Outboxes::default();
        let tasks = JoinSet::new();
        let compacting = Arc::new(Semaphore::new(1));
        let mut driver = Self {
            config,
            colors,
            core,
            outboxes,
            tasks,
            appending: FuturesUnordered::new(),
            streams: BTreeMap::new(),
            own,
            peers,
            relayed,
            publisher: None,
            compacting,
        };
        let mut ticks = tokio::time::interval(Duration::from_millis(TICK));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut own_inputs = Vec::new();
        let mut inputs = Vec::new();
        let mut cache_requests = Vec::new();
        let mut has_resigned = false;
        driver.core.handle(now(), Input::Day(today()));
        loop {
            tokio::select! {
                Some(outcome) = driver.appending.next() => inputs.push(Input::Appended(outcome)),
                _ = from_own.recv_many(&mut own_inputs, BATCH) => {}
                _ = from_peers.recv_many(&mut inputs, BATCH), if driver.core.has_room() => {}
                Some((site, record)) = from_relays.recv() => driver.core.handle_presence_record(now(), site, &record),
                1.. = requests.recv_many(&mut cache_requests, BATCH) => {}
                () = tokio::task::yield_now(), if driver.core.is_busy() => {}
                () = resign.notified(), if !has_resigned => {
                    // The request also applies to the next core, if this one is deposed before it has resigned.
                    resign.notify_one();
                    has_resigned = true;
                    inputs.push(Input::Resign);
                }
                _ = ticks.tick() => {
                    inputs.push(Input::Day(today()));
                    while driver.tasks.try_join_next().is_some() {}
                    let accepted = driver.core.take_accepted();
                    config.metrics.on_tick(driver.core.mark(), accepted);
                    publish(reports, driver.core.report(now()));
                }
            }
            for input in own_inputs.drain(..).chain(inputs.drain(..).map(Some)) {
                let Some(input) = input else { return End::Deposed };
                driver.core.handle(now(), input);
            }
            for request in cache_requests.drain(..) {
                driver.outboxes.admit(request, &mut driver.core, now());
            }
            let mut outputs = driver.core.outputs(now());
            // Users wait for updates, and not for the acknowledgements before them.
            let is_acknowledgement = |output: &&Output| matches!(output, Output::Send(_, ToCache::Taken(..)));
            let is_update = |output: &&Output| matches!(output, Output::Send(_, ToCache::Update(_)));
            let acknowledgements = outputs.iter().take_while(is_acknowledgement).count();
            let updates = outputs.iter().skip(acknowledgements).take_while(is_update).count();
            outputs[..acknowledgements + updates].rotate_left(acknowledgements);
            for output in outputs {
                if let Some(end) = driver.perform(output) {
                    return end;
                }
            }
            driver.send_presence();
        }
    }

    fn send_presence(&mut self) {
        for (session, notice) in self.core.notices(now()) {
            self.outboxes.send(session, Outbound::Presence(notice));
        }
        // While the log is slow, the changes wait in the core, which keeps only the newest.
        if let Some(publisher) = &self.publisher
            && let Ok(permit) = publisher.try_reserve()
            && let Some(record) = self.core.presence_record(now())
        {
            permit.send(record);
        }
    }

    /// Reads another site's history and presences. A site publishes its own only once it has such a peer.
    fn follow_site(&mut self, stream: Stream, address: String, from: Position) {
        let name = self.config.name.clone();
        if self.publisher.is_none() {
            let (publisher, records) = mpsc::channel(1);
            self.publisher = Some(publisher);
            self.tasks.spawn(relay::publish(self.config.client.clone(), name.clone(), records));
        }
        let dial = self.config.dial.clone();
        let peers = self.peers.clone();
        let relayed = self.relayed.clone();
        let metrics = self.config.metrics.clone();
        let task = self.tasks.spawn(async move {
            let outcome = match dial(address).await {
                Ok(client) => tokio::select! {
                    outcome = follow(&client, &name, stream, from, &peers, &metrics) => outcome,
                    never = relay::follow(&client, &name, stream.site, &relayed) => match never {},
                },
                Err(why) => Err(why),
            };
            let why = outcome.err().unwrap_or_else(|| "its stream has ended".to_owned());
            _ = peers.send(Input::PeerFailed(stream, why)).await;
        });
        self.streams.insert(stream.site, task).iter().for_each(AbortHandle::abort);
    }

    /// Runs a job, and passes its outcome to the core.
    fn spawn(&mut self, job: impl Future<Output = Option<Input>> + Send + 'static) {
        let own = self.own.clone();
        self.tasks.spawn(async move { _ = own.send(job.await).await });
    }

    fn perform(&mut self, output: Output) -> Option<End> {
        match output {
            Output::Read(from) => {
                let history = self.colors.history.clone();
                let own = self.own.clone();
                self.spawn(async move {
                    read(&history, from, &own).await.map_err(|error| error.to_string()).transpose().map(Input::ReadDone)
                });
            }
            Output::Append(at, records) => {
                let history = self.colors.history.clone();
                let metrics = self.config.metrics.clone();
                let bytes = records.iter().map(|record| record.len()).sum();
                let appending = async move { metrics.time_append(bytes, append(&history, at, records)).await };
                self.appending.push(appending.boxed());
            }
            Output::Follow(stream, address, from) => self.follow_site(stream, address, from),
            Output::Unfollow(site) => self.streams.remove(&site).iter().for_each(AbortHandle::abort),
            Output::Snapshot(at, ledger) => {
                let colors = self.colors.clone();
                let metrics = self.config.metrics.clone();
                self.spawn(async move {
                    let written = colors.write_snapshot(snapshot_name(at, None), ledger).await;
                    metrics.on_snapshot(written.is_ok());
                    Some(Input::SnapshotDone(written.map_err(|error| error.to_string())))
                });
            }
            Output::Trim(at) => {
                let colors = self.colors.clone();
                self.tasks.spawn(async move {
                    match colors.trim(at).await {
                        Ok(()) => tracing::debug!("the history is trimmed up to {}", number(at)),
                        Err(error) => tracing::warn!("the history is not trimmed until the next snapshot: {error}"),
                    }
                });
            }
            Output::Compact(name, updates) => {
                let compactor = self.config.compactor.clone();
                let compacting = self.compacting.clone();
                self.spawn(async move {
                    let _turn = compacting.acquire().await;
                    let count = updates.len();
                    let merged = compactor(updates.into_iter().map(|update| update.0).collect()).await;
                    if merged.is_none() {
                        tracing::warn!(name = name.as_str(), "a text stays as it is, since its edits cannot be merged");
                    }
                    Some(Input::Compacted(name, count, merged.map(|merged| Blob(merged.into()))))
                });
            }
            Output::Send(session, message) => {
                self.config.metrics.on_send(&message);
                self.outboxes.send(session, Outbound::Protocol(message));
            }
            Output::Throttle(session, until) => self.outboxes.throttle(session, until),
            Output::End(end) => return Some(end),
        }
        None
    }
}

/// Publishes a report, and logs changes of availability and problems.
fn publish(reports: &watch::Sender<Option<Report>>, report: Report) {
    let old = reports.send_replace(Some(report.clone()));
    let (was, old_problems) = old.map_or((None, Vec::new()), |old| (Some(old.unavailable), old.problems));
    match &report.unavailable {
        now if was.as_ref() == Some(now) => {}
        None => tracing::info!("site {} serves caches", report.site),
        Some(why) => tracing::info!("site {} serves no caches: {why}", report.site),
    }
    report
        .problems
        .iter()
        .filter(|problem| !old_problems.contains(problem))
        .for_each(|problem| tracing::warn!("{problem}"));
    if report.problems.is_empty() && !old_problems.is_empty() {
        tracing::info!("site {} has no more problems", report.site);
    }
}

/// Forwards the records from a position to the tail, and returns the tail; `None` if some were trimmed.
async fn read(
    history: &Log,
    from: Position,
    own: &mpsc::Sender<Option<Input>>,
) -> Result<Option<Position>, log::ReadError> {
    let tail = position(history.tail().await?);
    if tail <= from {
        return Ok(Some(tail));
    }
    let mut feed = history.feed(number(from)).await?;
    loop {
        match feed.next().await? {
            Event::Record { number, record } => {
                _ = own.send(Some(Input::Record(position(number), record.payload().to_vec()))).await
            }
            Event::Trimmed { .. } => return Ok(None),
            Event::Progress { .. } => return Ok(Some(tail)),
        }
    }
}

async fn append(history: &Log, at: Position, records: Vec<Arc<[u8]>>) -> Result<(), String> {
    let records: Result<_, _> = records.into_iter().map(|bytes| for_log(history, bytes)).collect();
    let appended =
        history.append_batch_if(records.map_err(|error| error.to_string())?, &[Condition::Tail(number(at))]).await;
    appended.map(drop).map_err(|error| error.to_string())
}

async fn follow(
    client: &Client,
    name: &str,
    stream: Stream,
    from: Position,
    peers: &mpsc::Sender<Input>,
    metrics: &Metrics,
) -> Result<(), String> {
    let mut records = client.existing_color(name).await.map_err(|error| error.to_string())?.subscribe(number(from));
    while let Some(event) = records.next().await {
        if let Event::Record { number, record } = event.map_err(|error| error.to_string())? {
            metrics.on_peer_record(stream.site, record.time());
            _ = peers.send(Input::Peer(stream, position(number), record.payload().to_vec())).await;
        }
    }
    Ok(())
}
