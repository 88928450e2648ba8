//! The living gateways of a cluster, which clients see as brokers.
//!
//! Each gateway appends a heartbeat to one color every second, and follows that color. [`roster`] derives the brokers
//! from it, and [`view`] their partitions and groups.

mod roster;
#[cfg(test)]
mod tests;
mod view;

use std::cell::{Cell, RefCell};
use std::io::ErrorKind;
use std::num::NonZeroU64;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use flexlog_client::{BoundChange, Client, Event, Log, PrevOutcome, RetentionChange, SeqNum};
use flexlog_protocol::labels::TRANSIENT;
use futures::future::join_all;
use tokio::net::TcpStream;
use tokio::sync::{Mutex, SetOnce, watch};
use tokio::time::{sleep, timeout};

use self::roster::{Announcement, Health, Process, Roster};
pub(crate) use self::view::{Assignment, Broker, View};
use crate::Node;
use crate::error::{Error, Result};
use crate::internal::{self, BROKERS, UNSAVED_OFFSETS};

const HEARTBEAT_EVERY: Duration = Duration::from_secs(1);
/// How long after it has sent a heartbeat a gateway cannot be dropped for silence, which takes three intervals.
const LEASE: Duration = Duration::from_millis(2500);
/// A starting gateway ignores heartbeats that are older than this by its own clock. One that has not reached the color
/// for as long assumes that the others have taken over.
const MAX_AGE: Duration = Duration::from_secs(5);
const RETENTION_SECS: NonZeroU64 = NonZeroU64::new(60).unwrap();
/// How long a request waits for the probes of the other nodes, and the pause after them for each node.
const PROBE_TIMEOUT: Duration = Duration::from_millis(100);
const PROBE_PAUSE: Duration = Duration::from_millis(20);
/// The start of 2025 in Unix time.
const EPOCH_ZERO_SECS: u64 = 1_735_689_600;

/// The lowest new leader epoch. Clients ignore leaders of a lower epoch than they have seen, also in a cluster that was
/// restored since, so epochs keep up with the clock.
pub(crate) fn epoch_floor() -> i32 {
    let secs = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    secs.saturating_sub(EPOCH_ZERO_SECS).try_into().unwrap_or(i32::MAX)
}

/// The state of [`Brokers::drop_dead`].
struct Probes {
    not_before: Instant,
    /// A process is reported once: if it comes back, only this node is refused.
    reported: Vec<Process>,
}

/// Follows the heartbeats of all gateways, and sends this one's.
pub(crate) struct Brokers {
    own: Broker,
    process: Process,
    node: Arc<dyn Node>,
    log: RefCell<Option<Log>>,
    roster: RefCell<Roster>,
    view: RefCell<Rc<View>>,
    /// The last record that the roster has.
    applied: watch::Sender<Option<SeqNum>>,
    /// Set once the first own heartbeat has come back, and with it all earlier ones.
    has_joined: SetOnce<()>,
    /// How often this gateway was dropped, or could no longer tell.
    expulsions: Cell<u64>,
    lease_end: Cell<Instant>,
    /// The roster has all records from before this time. `None` while the color cannot be read.
    current_at: Cell<Option<Instant>>,
    catching_up: Mutex<()>,
    probes: Mutex<Probes>,
}

impl Brokers {
    pub fn new(own: Broker, node: Arc<dyn Node>) -> Self {
        let incarnation = uuid::Uuid::new_v4().as_u64_pair().1;
        Self {
            view: Rc::new(View::alone(own.clone(), None)).into(),
            own,
            process: Process { incarnation, node: node.node_address().unwrap_or_default() },
            node,
            log: RefCell::default(),
            roster: RefCell::default(),
            applied: watch::Sender::default(),
            has_joined: SetOnce::new(),
            expulsions: Cell::new(0),
            lease_end: Instant::now().into(),
            current_at: Cell::new(None),
            catching_up: Mutex::default(),
            probes: Mutex::new(Probes { not_before: Instant::now(), reported: Vec::new() }),
        }
    }

    /// A gateway that is cut off sends its clients to the others.
    pub fn view(&self) -> Rc<View> {
        let mut view = Rc::clone(&self.view.borrow());
        if view.all.len() > 1 && !self.is_member() {
            Rc::make_mut(&mut view).all.retain(|broker| broker.id != self.own.id);
        }
        view
    }

    pub fn epoch(&self) -> Option<i32> {
        self.view.borrow().epoch
    }

    pub async fn joined(&self) {
        self.has_joined.wait().await;
    }

    pub fn has_joined(&self) -> bool {
        self.has_joined.initialized()
    }

    /// Whether the last known roster has this gateway.
    pub fn is_listed(&self) -> bool {
        self.roster.borrow().contains(self.own.id)
    }

    /// Whether this gateway knows the others, and they know it.
    pub fn is_member(&self) -> bool {
        self.has_joined() && self.is_listed() && self.current_at.get().is_some_and(|at| at.elapsed() < MAX_AGE)
    }

    pub fn has_lease(&self) -> bool {
        Instant::now() < self.lease_end.get()
    }

    pub fn expulsions(&self) -> u64 {
        self.expulsions.get()
    }

    /// Applies all announcements that are older than `age`. After one failure it fails at once, until the task of the
    /// heartbeats has reached the color again.
    pub async fn catch_up(&self, age: Duration) -> Result<()> {
        let asked = Instant::now();
        let _turn = self.catching_up.lock().await;
        match self.current_at.get() {
            Some(at) if at + age > asked => Ok(()),
            Some(_) => self.read_to_end().await,
            None => Err(out_of_touch()),
        }
    }

    async fn read_to_end(&self) -> Result<()> {
        let began = Instant::now();
        let read = async {
            if let PrevOutcome::Record { number, .. } = self.log()?.read_prev(SeqNum::MAX).await? {
                self.wait_for(number).await;
            }
            Ok::<(), Error>(())
        };
        if !matches!(timeout(MAX_AGE, read).await, Ok(Ok(()))) {
            if self.current_at.get().is_some_and(|at| at <= began) {
                self.current_at.set(None);
                self.expulsions.set(self.expulsions.get() + 1);
            }
            return Err(out_of_touch());
        }
        self.current_at.set(self.current_at.get().max(Some(began)));
        Ok(())
    }

    fn log(&self) -> Result<Log> {
        self.log.borrow().clone().ok_or_else(out_of_touch)
    }

    async fn wait_for(&self, number: SeqNum) {
        // The sender lives in `self`.
        let _ = self.applied.subscribe().wait_for(|applied| *applied >= Some(number)).await;
    }

    async fn announce(&self, broker: &Broker, process: &Process, health: Health) -> Result<SeqNum> {
        let text = self.roster.borrow().announce(broker, process, health, epoch_floor()).to_string();
        Ok(self.log()?.append(text).await?)
    }

    /// Drops the brokers whose nodes refuse connections. A client that has lost its broker asks for leaders at once,
    /// so probing then makes the first answer right, and costs an idle cluster nothing.
    pub async fn drop_dead(&self) {
        let mut probes = self.probes.lock().await;
        if Instant::now() < probes.not_before || !self.is_member() {
            return;
        }
        let mut others = Vec::new();
        for (broker, process) in self.roster.borrow().processes() {
            if broker.id != self.own.id && self.node.is_peer(&process.node) {
                others.push((broker.clone(), process.clone()));
            }
        }
        // Keep the report of a broker that is absent, since it may come back.
        probes.reported.retain(|old| {
            self.node.is_peer(&old.node) && others.iter().all(|(_, new)| new.node != old.node || new == old)
        });
        others.retain(|(_, process)| !probes.reported.contains(process));
        let dead = join_all(others.iter().map(|(broker, process)| self.report_if_dead(broker, process))).await;
        probes.reported.extend(dead.into_iter().flatten());
        probes.not_before = Instant::now() + PROBE_PAUSE * others.len() as u32;
    }

    async fn report_if_dead(&self, broker: &Broker, process: &Process) -> Option<Process> {
        let error = timeout(PROBE_TIMEOUT, TcpStream::connect(process.node.as_str())).await.ok()?.err()?;
        if !matches!(error.kind(), ErrorKind::ConnectionRefused | ErrorKind::ConnectionReset) {
            return None;
        }
        let report = async {
            if let Ok(number) = self.announce(broker, process, Health::Down).await {
                self.wait_for(number).await;
            }
        };
        // If this fails, the broker is dropped for its silence.
        let _ = timeout(HEARTBEAT_EVERY, report).await;
        Some(process.clone())
    }

    pub async fn run(&self, client: &Client) -> ! {
        loop {
            let Err(error) = self.take_part(client).await;
            tracing::warn!(error = error.message, "the Kafka gateway cannot reach the others; retrying");
            sleep(HEARTBEAT_EVERY).await;
        }
    }

    async fn take_part(&self, client: &Client) -> Result<!> {
        let log = create_colors(client).await?;
        if self.log.replace(Some(log.clone())).is_some_and(|old| old.color() != log.color()) {
            // The color was created anew, and with it its numbers.
            self.applied.send_replace(None);
        }
        tokio::select! {
            failed = self.send_heartbeats() => failed,
            failed = self.follow(&log) => failed,
        }
    }

    async fn send_heartbeats(&self) -> Result<!> {
        // The first heartbeat must know the epoch.
        self.read_to_end().await?;
        let mut placement = self.node.placement_version();
        loop {
            let previous = std::mem::replace(&mut placement, self.node.placement_version());
            self.roster.borrow_mut().needs_epoch |= previous != placement;
            let sent = Instant::now();
            let health = if self.node.is_dropped(&self.process.node) { Health::Slow } else { Health::Up };
            let mut heartbeat = pin!(self.announce(&self.own, &self.process, health));
            let number = loop {
                match timeout(LEASE, &mut heartbeat).await {
                    Ok(number) => break number?,
                    // A color that takes no appends may still show that nobody has taken over.
                    Err(_) => _ = self.read_to_end().await,
                }
            };
            // The next heartbeat is due even if this one is slow to come back.
            if timeout(HEARTBEAT_EVERY, self.wait_for(number)).await.is_ok() {
                self.lease_end.set(sent + LEASE);
                self.current_at.set(self.current_at.get().max(Some(sent)));
                let _ = self.has_joined.set(());
                sleep(HEARTBEAT_EVERY).await;
            }
        }
    }

    async fn follow(&self, log: &Log) -> Result<!> {
        let applied = *self.applied.borrow();
        let mut events = log.subscribe(applied.map_or(SeqNum::MIN, SeqNum::above));
        loop {
            let event = events.next().await.ok_or_else(|| Error::unavailable("the subscription has ended"))??;
            let Event::Record { number, record } = event else { continue };
            if let Some(announcement) = Announcement::parse(record.payload()) {
                let is_old = record.time().and_then(|time| time.elapsed().ok()).is_some_and(|age| age >= MAX_AGE);
                if is_old && !self.has_joined() && announcement.process != self.process {
                    self.roster.borrow_mut().remember(&announcement);
                } else {
                    self.apply(&announcement);
                }
            }
            self.applied.send_replace(Some(number));
        }
    }

    fn apply(&self, announcement: &Announcement) {
        let mut roster = self.roster.borrow_mut();
        let epoch = roster.epoch;
        if !roster.apply(announcement) {
            return;
        }
        if self.has_joined() {
            // A delayed heartbeat changes leaders without knowing it. Only a starting gateway sees joins that are none.
            roster.epoch = roster.epoch.max(epoch.saturating_add(1));
        }
        let before = self.view.replace(Rc::new(roster.view(&self.own)));
        if !self.has_joined() {
            return;
        }
        for broker in before.all.iter().filter(|broker| !roster.contains(broker.id)) {
            tracing::info!(host = broker.host, port = broker.port, "a Kafka gateway is down; the others take over");
            if broker.id == self.own.id {
                self.expulsions.set(self.expulsions.get() + 1);
            }
        }
    }

    /// Tells the others to take over at once.
    pub async fn leave(&self) {
        self.expulsions.set(self.expulsions.get() + 1);
        // Without it they take over a little later.
        let _ = timeout(HEARTBEAT_EVERY, self.announce(&self.own, &self.process, Health::Down)).await;
    }
}

fn out_of_touch() -> Error {
    Error::unavailable(format_args!("the gateway cannot read the color '{BROKERS}': see `flexlog status`"))
}

/// Creates the gateways' transient colors, and returns that of the heartbeats.
async fn create_colors(client: &Client) -> Result<Log> {
    let retention = RetentionChange { max_age_secs: BoundChange::Set(RETENTION_SECS), ..Default::default() };
    let log = internal::create(client, internal::spec(BROKERS).label(TRANSIENT, "true")).await?;
    // Even a change without effect needs the metadata's leader.
    let current = client.color_info(BROKERS).await?.retention;
    if retention.apply(current) != current {
        client.set_retention(BROKERS, retention).await?;
    }
    // It is needed when no color can be created.
    if let Err(error) = internal::create(client, internal::spec(UNSAVED_OFFSETS).label(TRANSIENT, "true")).await {
        if error.is_unavailable() {
            return Err(error);
        }
        tracing::warn!(error = error.message, "new Kafka offsets will need the metadata's leader");
    }
    Ok(log)
}
