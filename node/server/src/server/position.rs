//! The I/O shell of [`flexlog_engine::standby`]: makes this process hold its position, or stand by for the holder.
//!
//! It reads and claims the position in the metadata, sends heartbeats to the holder, starts and stops the position's
//! cores, and ticks the state machine at its deadline. Heartbeats use their own client connection and are answered by
//! the thread that runs the holder's engine, so a paused or stuck holder does not answer.
//!
//! A holder that cannot lead its shard *steps down*. (During startup it exits with the reason instead.) After a while
//! it answers heartbeats as a non-holder, so that a standby takes over; if none does, it claims the position again. The
//! shard therefore gets a leader as soon as the cause is repaired.

pub(crate) mod lost_shards;
mod parent;
pub(crate) mod reconcile;
pub(crate) mod views;
pub(crate) mod witness;

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use flexlog_engine::standby::{CandidateConfig, Input, Output, Standby, has_dropped_replica, witnesses};
use flexlog_engine::{Claimed, Duty, PositionConfig, ShardConfig};
use flexlog_net::{ConnectError, Connection};
use flexlog_protocol::api::{Answer, PositionStatus, Request};
use flexlog_protocol::{Epoch, Incarnation, Position, Time};
use flexlog_tree_config::nodes;
use flexlog_tree_config::operations::{self, OperationError, Tree};
use flexlog_tree_config::record::PositionRecord;
use futures::FutureExt as _;
use tokio::sync::Notify;
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::{Instant, sleep, timeout};

use self::lost_shards::MissingShards;
use self::reconcile::{Roster, note_served, note_served_without};
use self::views::ViewChanges;
use super::address_of;
use super::cluster::dialer::DIAL_TIMEOUT;
use super::colors::catalog::Catalog;
use super::driver::{Driver, PositionEvents};
use super::jobs::rebalancer::Rebalancer;
use super::lifecycle::{Lifecycle, State};
use super::mode::Mode;
use super::reports::throttle::Throttle;
use crate::engine::Engine;
use crate::error::is_transient;
use crate::links::Peer;
use crate::logging;

/// Delay before a metadata operation is retried.
const RETRY_AFTER: Duration = Duration::from_millis(200);
/// A connection that ends sooner is not reopened before the next heartbeat is due.
const MIN_CONNECTION_LIFE: Duration = Duration::from_millis(10);
/// How long witnesses may delay the replacement of a holder that refuses connections.
const REFUSAL_CHECK_TIMEOUT: Duration = Duration::from_millis(20);
/// How long a holder that cannot lead keeps the position, and how long it then waits for a standby. Each attempt costs
/// the members a write.
const STEP_DOWN_AFTER: Duration = Duration::from_secs(5);

/// The position that a process may hold, and its settings.
pub(crate) struct Candidacy {
    pub(crate) position: Position,
    pub(crate) candidate: CandidateConfig,
    /// The members' timeout, in microseconds.
    pub(crate) replica_timeout: u64,
    pub(crate) linger_micros: u64,
    /// The cluster has had a later revision of this process's topology file.
    pub(crate) has_stale_file: bool,
    /// The addresses of the position's standbys in that file.
    pub(crate) standbys: Vec<String>,
}

impl Candidacy {
    pub(crate) fn config(&self, tree: &Tree, numbers_per_epoch: u32) -> PositionConfig {
        PositionConfig {
            position: self.position,
            parent: tree.position(self.position).and_then(|record| record.parent),
            children: tree.children(self.position).map(|child| child.position).collect(),
            shards: ShardConfig::by(tree, self.position),
            replica_timeout: self.replica_timeout,
            numbers_per_epoch,
        }
    }
}

/// Whether this process holds its position. Other modules can only read it.
pub(crate) struct Claim {
    position: Position,
    standby: RefCell<Standby>,
}

impl Claim {
    pub(crate) fn position(&self) -> Position {
        self.position
    }

    /// Whether this process holds the position, as far as it knows.
    pub(crate) fn is_held(&self) -> bool {
        self.standby.borrow().holds().is_some()
    }

    pub(crate) fn stands_by(&self) -> bool {
        self.standby.borrow().stands_by()
    }

    pub(crate) fn holds_root(&self) -> bool {
        self.position == Position(0) && self.is_held()
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Leadership {
    /// Its shards have leaders, or it does not hold the position.
    Healthy,
    /// It cannot lead.
    Stalled,
    /// A standby may take over.
    SteppedDown,
}

/// The task that sends heartbeats to the holder of one epoch.
struct Heartbeats {
    epoch: Epoch,
    due: Rc<Notify>,
    task: JoinHandle<()>,
}

impl Drop for Heartbeats {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// This process's state as the holder or a standby of its position.
pub(crate) struct PositionHolder {
    candidacy: Candidacy,
    claim: Rc<Claim>,
    /// Notified when the state machine's deadline may have changed.
    rearm: Notify,
    heartbeats: RefCell<Option<Heartbeats>>,
    /// The address of the holder, while it refuses connections or answers no heartbeat at all.
    silent_holder: RefCell<Option<String>>,
    /// The current metadata failure has been logged.
    warned: Cell<bool>,
    /// The metadata has listed this process since it started.
    was_listed: Cell<bool>,
    leadership: Cell<Leadership>,
    stalls: Throttle,
    /// The number of successful claims, and of those that took over from another process.
    claims: Cell<u64>,
    failovers: Cell<u64>,
    /// The next claim takes over from another process.
    is_successor: Cell<bool>,
    roster: Roster,
    views: Rc<ViewChanges>,
    missing_shards: MissingShards,
    driver: Rc<Driver>,
    catalog: Rc<Catalog>,
    mode: Rc<Mode>,
    lifecycle: Rc<Lifecycle>,
    rebalancer: Rc<Rebalancer>,
}

impl PositionHolder {
    pub(crate) fn new(
        candidacy: Candidacy,
        driver: &Rc<Driver>,
        catalog: &Rc<Catalog>,
        mode: &Rc<Mode>,
        lifecycle: &Rc<Lifecycle>,
        rebalancer: &Rc<Rebalancer>,
    ) -> Self {
        // The last bytes of the uuid are all random.
        let seed = candidacy.candidate.uuid.as_u64_pair().1;
        let standby = RefCell::new(Standby::new(candidacy.candidate.clone(), seed));
        let claim = Rc::new(Claim { position: candidacy.position, standby });
        let replica_timeout = Duration::from_micros(candidacy.replica_timeout);
        Self {
            is_successor: Cell::new(!candidacy.candidate.is_first),
            candidacy,
            roster: Roster::new(&claim, driver, catalog, mode),
            claim,
            rearm: Notify::new(),
            heartbeats: RefCell::default(),
            silent_holder: RefCell::default(),
            warned: Cell::new(false),
            was_listed: Cell::new(false),
            leadership: Cell::new(Leadership::Healthy),
            stalls: Throttle::default(),
            claims: Cell::new(0),
            failovers: Cell::new(0),
            views: Rc::new(ViewChanges::new(replica_timeout, driver, catalog, mode)),
            missing_shards: MissingShards::default(),
            driver: Rc::clone(driver),
            catalog: Rc::clone(catalog),
            mode: Rc::clone(mode),
            lifecycle: Rc::clone(lifecycle),
            rebalancer: Rc::clone(rebalancer),
        }
    }

    pub(crate) fn claim(&self) -> &Rc<Claim> {
        &self.claim
    }

    pub(crate) fn roster(&self) -> &Roster {
        &self.roster
    }

    pub(crate) fn views(&self) -> &Rc<ViewChanges> {
        &self.views
    }

    pub(crate) fn claims(&self) -> u64 {
        self.claims.get()
    }

    pub(crate) fn failovers(&self) -> u64 {
        self.failovers.get()
    }

    /// Whether to answer heartbeats as the holder. Not while a view change is stuck, because a standby may be able to
    /// reach the metadata.
    pub(crate) fn asserts_hold(&self) -> bool {
        self.claim.is_held() && !self.views.is_stuck() && self.leadership.get() != Leadership::SteppedDown
    }

    pub(crate) fn status(&self, engine: &Engine) -> Option<PositionStatus> {
        let status = engine.position()?;
        let name = self.catalog.tree().position(status.position).map(|record| record.name.clone()).unwrap_or_default();
        Some(PositionStatus { name, standby: self.claim.stands_by(), ..status })
    }

    /// Reacts to a run of the engine, and may run it again.
    pub(crate) fn after_run(self: &Rc<Self>, events: PositionEvents) {
        let stalled = self.driver.engine().stopped().filter(|_| !self.lifecycle.is_starting()).map(str::to_owned);
        self.check_stalled(stalled);
        if self.missing_shards.check(&self.driver, &self.catalog, &self.mode) {
            self.check_position();
            self.rebalancer.wake();
        }
        if self.roster.recall_drained() {
            self.driver.run_again();
        }
        if events.claim_again {
            self.drive_standby(Input::Again);
        } else if events.serves {
            self.check_position();
            self.rebalancer.wake();
        }
    }

    /// Claims the position again if a child or shard was added or removed, or a later epoch is requested. A new
    /// incarnation starts from the metadata, so the cores need no other way to reconfigure.
    pub(crate) fn check_position(self: &Rc<Self>) {
        let duty = self.driver.engine().duty(&self.catalog.tree(), self.mode.is_only_server());
        match duty {
            Some(Duty::Renew(epoch)) => self.drive_standby(Input::Renew(epoch)),
            Some(Duty::NoteServed(me)) => drop(spawn_local(note_served(Rc::clone(&self.catalog), me))),
            Some(Duty::NoteServedWithout(me, missing)) => {
                spawn_local(note_served_without(Rc::clone(&self.catalog), me, missing));
            }
            None => {}
        }
    }

    /// Runs the standby state machine.
    pub(crate) async fn run_standby(self: Rc<Self>) {
        let record = self.retry(|| operations::position(self.catalog.metadata(), self.claim.position)).await;
        self.on_record(record);
        spawn_local(parent::watch_link(Rc::clone(&self)));
        loop {
            // A tick notifies too, which would set each timer twice.
            let _ = self.rearm.notified().now_or_never();
            let deadline = self.claim.standby.borrow().next_deadline();
            tokio::select! {
                () = self.rearm.notified() => {}
                () = self.driver.sleep_until(deadline) => self.drive_standby(Input::Tick),
            }
        }
    }

    /// Takes the position's record from the metadata.
    pub(crate) fn on_record(self: &Rc<Self>, record: PositionRecord) {
        self.check_removed(&record);
        let is_reserve = nodes::is_reserve(&self.catalog.tree(), &record, &self.candidacy.candidate.address);
        self.claim.standby.borrow_mut().set_reserve(is_reserve);
        self.drive_standby(Input::Told(record.holder));
    }

    /// Keeps a standby that `cluster apply` has removed from taking over. It may run, because a standby must be started
    /// before it is added again.
    fn check_removed(&self, record: &PositionRecord) {
        let CandidateConfig { address, is_first, .. } = &self.candidacy.candidate;
        // Nodes stop their removed servers themselves.
        if *is_first || self.mode.is_node() {
            return;
        }
        let Some(standbys) = record.standbys() else { return };
        let is_listed = standbys.contains(address);
        self.was_listed.set(self.was_listed.get() || is_listed);
        // Earlier releases do not record removals, and one that was only added to its own file is not listed either.
        let was_known =
            self.was_listed.get() || self.candidacy.has_stale_file || record.removed_standbys().contains(address);
        let is_removed = !is_listed && was_known;
        if self.claim.standby.borrow_mut().set_eligible(!is_removed) && is_removed {
            logging::warn!(
                sequencer = record.name,
                "this standby was removed, and will not take over: stop it, or add it with `flexlog cluster apply`"
            );
        }
    }

    /// Asks witnesses before a takeover, if this server has never reached the holder or has a dropped replica.
    async fn ask_witnesses(self: &Rc<Self>, record: &PositionRecord) {
        let unheard =
            self.claim.standby.borrow().unheard_holder().filter(|it| Some(*it) == record.holder.as_ref()).cloned();
        let Candidacy { position, candidate, .. } = &self.candidacy;
        if let Some(holder) = record.holder.clone().filter(|_| unheard.is_none())
            && self.claim.standby.borrow().stands_by()
            && has_dropped_replica(&self.catalog.tree(), &candidate.address)
        {
            return Rc::clone(self).check_link(holder.epoch, holder.address, self.driver.now()).await;
        }
        let Some((holder, dialer)) = unheard.zip(self.mode.dialer()) else { return };
        let witnesses = witnesses(&self.catalog.tree(), *position, [&candidate.address, &holder.address]);
        if witness::any_reaches(dialer, &witnesses, *position, holder.epoch).await {
            self.step_standby(|standby| standby.vouch(self.driver.now(), holder.epoch));
        }
    }

    /// Asks other servers about a holder that has stopped answering this one.
    async fn check_link(self: Rc<Self>, epoch: Epoch, holder: String, asked: Time) {
        let Some(dialer) = self.mode.dialer() else { return };
        let Candidacy { position, candidate, .. } = &self.candidacy;
        let witnesses = witnesses(&self.catalog.tree(), *position, [&candidate.address, &holder]);
        if witness::any_reaches(dialer, &witnesses, *position, epoch).await {
            self.step_standby(|standby| standby.vouch_since(self.driver.now(), epoch, asked));
        }
    }

    /// Passes an input to the standby state machine, and executes its outputs.
    pub(crate) fn drive_standby(self: &Rc<Self>, input: Input) {
        self.step_standby(|standby| standby.handle(self.driver.now(), input));
    }

    fn step_standby(self: &Rc<Self>, step: impl FnOnce(&mut Standby) -> Vec<Output>) {
        let position = self.claim.position;
        let deadline = self.claim.standby.borrow().next_deadline();
        let outputs = step(&mut self.claim.standby.borrow_mut());
        for output in outputs {
            match output {
                Output::Beat { epoch, address } => self.beat(epoch, address),
                Output::Read | Output::Claim(_) => _ = spawn_local(Rc::clone(self).read_or_claim(output)),
                Output::Lead(epoch) => {
                    logging::info!(%position, %epoch, "claimed");
                    self.claims.set(self.claims.get() + 1);
                    self.failovers.set(self.failovers.get() + u64::from(self.is_successor.take()));
                    self.heartbeats.take();
                    spawn_local(Rc::clone(self).lead(epoch));
                }
                Output::Depose => {
                    // Placement moves the leaders of nodes routinely.
                    if self.mode.is_node() {
                        logging::info!(%position, "another node has taken over the position");
                    } else {
                        logging::warn!(%position, "another process has claimed the position: this one stands by for it");
                    }
                    self.is_successor.set(true);
                    self.roster.clear_drains();
                    self.driver.step(Engine::depose);
                    self.rebalancer.wake();
                }
                Output::StandBy => {
                    logging::info!(%position, "the position's holder answers: this process stands by for it");
                    self.is_successor.set(true);
                    self.lifecycle.set(State::Ready);
                }
            }
        }
        if self.claim.standby.borrow().next_deadline() != deadline {
            self.rearm.notify_one();
        }
    }

    async fn read_or_claim(self: Rc<Self>, output: Output) {
        let Candidacy { position, candidate, .. } = &self.candidacy;
        let answer = if let Output::Claim(from) = output {
            let claimed =
                operations::take_over(self.catalog.metadata(), *position, from, candidate.uuid, &candidate.address);
            claimed.await.map(|epoch| epoch.map_or(Input::Lost, Input::Claimed))
        } else {
            let record = operations::position(self.catalog.metadata(), *position).await;
            if let Ok(record) = &record {
                self.check_removed(record);
                self.ask_witnesses(record).await;
            }
            record.map(|record| Input::Read(record.holder))
        };
        match &answer {
            Ok(_) => self.warned.set(false),
            Err(error) => self.metadata_failed(error),
        }
        self.drive_standby(answer.unwrap_or(Input::Away));
    }

    /// Starts the cores after a claim. The shards are read afterwards, when no other process can change them.
    async fn lead(self: Rc<Self>, epoch: Epoch) {
        let position = self.claim.position;
        let uuid = self.candidacy.candidate.uuid;
        let tree = self.retry(|| operations::tree(self.catalog.metadata())).await;
        let claimed = Claimed::by(&tree, position);
        // The position may have been claimed again meanwhile, by this process or another.
        if self.claim.standby.borrow().holds() != Some(epoch) {
            return;
        }
        let shards = claimed.shards.clone();
        // The links may not know recently added peers yet.
        if let Some(links) = self.mode.links()
            && !self.mode.is_single_process()
        {
            let known = self.catalog.tree();
            let new = tree.positions.iter().filter(|record| known.position(record.position).is_none());
            new.for_each(|record| links.locate(Peer::Position(record.position), address_of(record)));
            let new = tree.replicas.iter().filter(|record| known.replica(record.replica).is_none());
            new.for_each(|record| links.locate(Peer::Replica(record.replica), record.addresses.concat()));
        }
        self.driver.engine_mut().set_children(tree.children(position).map(|child| child.position).collect());
        self.driver.engine_mut().lead(self.driver.now(), Incarnation { position, epoch, uuid }, claimed);
        self.find_failed_members(&tree);
        // Once the watch has passed the claim, it may also have passed `tree`, and will not report those changes again.
        let watched = self.catalog.tree().position(position).and_then(|record| Some(record.holder.as_ref()?.epoch));
        for led in shards {
            let known = self.catalog.tree().replicas_of(led.shard).map(|record| record.replica).collect();
            self.roster.set_replicas(led.shard, if watched == Some(epoch) { known } else { led.replicas });
        }
        self.driver.run();
        self.check_position();
    }

    /// Keeps new leaders from waiting for members that are down: the one that failed with the previous holder, and
    /// those that refuse the next attempt to connect.
    fn find_failed_members(&self, tree: &Tree) {
        let Some(links) = self.mode.links() else { return };
        let silent = self.silent_holder.take();
        for record in &tree.replicas {
            links.retry_now(Peer::Replica(record.replica));
            if silent.as_ref().is_some_and(|address| record.addresses.contains(address)) {
                self.driver.engine_mut().suspect(self.driver.now(), record.replica);
            }
        }
    }

    /// Retries a read of the metadata until it succeeds.
    async fn retry<T, F>(&self, read: impl Fn() -> F) -> T
    where
        F: Future<Output = Result<T, OperationError>>,
    {
        loop {
            match read().await {
                Ok(answer) => return answer,
                Err(error) => self.metadata_failed(&error),
            }
            sleep(RETRY_AFTER).await;
        }
    }

    /// Logs a metadata failure. During startup, fails the start if a retry cannot help.
    fn metadata_failed(&self, error: &OperationError) {
        if !self.warned.replace(true) {
            let position = self.claim.position;
            // A node's gateway warns once that the metadata does not answer.
            if self.mode.is_hosted() && is_transient(error) {
                logging::info!(%position, %error, "cannot claim the position or confirm the claim; retrying");
            } else {
                logging::warn!(%position, %error, "cannot claim the position or confirm the claim; retrying");
            }
        }
        // A failed store in this process stays failed until the process restarts.
        let is_remote = !self.mode.is_single_process() && !self.mode.host().is_some_and(|host| host.is_single());
        if self.lifecycle.is_starting() && !(is_transient(error) && is_remote) {
            self.lifecycle.set(State::Failed(error.to_string()));
        }
    }

    /// Starts stepping down if the engine cannot lead its shards. `why` is the reason, or `None` if it can.
    fn check_stalled(self: &Rc<Self>, why: Option<String>) {
        let Some(why) = why else { return self.leadership.set(Leadership::Healthy) };
        if self.leadership.get() == Leadership::Healthy {
            self.leadership.set(Leadership::Stalled);
            if self.stalls.admits(&why) {
                logging::error!(why, "this process holds the position and cannot lead: it steps down, and tries again");
            }
            spawn_local(Rc::clone(self).step_down());
        }
    }

    async fn step_down(self: Rc<Self>) {
        sleep(STEP_DOWN_AFTER).await;
        if self.leadership.get() != Leadership::Stalled {
            return;
        }
        self.leadership.set(Leadership::SteppedDown);
        sleep(STEP_DOWN_AFTER).await;
        if self.leadership.get() == Leadership::SteppedDown && self.claim.is_held() {
            self.drive_standby(Input::Again);
        }
    }

    fn beat(self: &Rc<Self>, epoch: Epoch, address: String) {
        let now = self.driver.now();
        if self.claim.standby.borrow().wants_witnesses(now) {
            spawn_local(Rc::clone(self).check_link(epoch, address.clone(), now));
        }
        let mut current = self.heartbeats.borrow_mut();
        current.take_if(|heartbeats| heartbeats.epoch != epoch);
        let heartbeats = current.get_or_insert_with(|| {
            self.silent_holder.take();
            let due = Rc::new(Notify::new());
            let task = spawn_local(Rc::clone(self).send_heartbeats(epoch, address, Rc::clone(&due)));
            Heartbeats { epoch, due, task }
        });
        heartbeats.due.notify_one();
    }

    /// Sends each due heartbeat, reusing one connection for as long as it works.
    async fn send_heartbeats(self: Rc<Self>, epoch: Epoch, address: String, due: Rc<Notify>) {
        let Some(dialer) = self.mode.dialer() else { return };
        let detect = Duration::from_micros(self.candidacy.candidate.detect_micros);
        loop {
            due.notified().await;
            let began = Instant::now();
            let mut dial = pin!(dialer.dial(&address));
            let mut dialed = timeout(detect, &mut dial).await;
            if dialed.is_err() {
                // On a starved machine, no new attempt would be faster.
                self.silent_holder.replace(Some(address.clone()));
                dialed = timeout(DIAL_TIMEOUT, dial).await;
            }
            // The next heartbeat retries. Nothing is logged, because a holder that stays unreachable is replaced.
            let Ok(Ok(Connection { mut sender, mut receiver, .. })) = dialed else {
                self.silent_holder.replace(Some(address.clone()));
                if matches!(dialed, Ok(Err(ConnectError::Unreachable { .. } | ConnectError::Broken(_)))) {
                    let now = self.driver.now();
                    if self.claim.standby.borrow().is_contested(now) {
                        let check = spawn_local(Rc::clone(&self).check_link(epoch, address.clone(), now));
                        let _ = timeout(REFUSAL_CHECK_TIMEOUT, check).await;
                    }
                    self.step_standby(|standby| standby.holder_is_down(epoch));
                }
                continue;
            };
            // Send the heartbeat that was due over the new connection.
            due.notify_one();
            let mut id = 0;
            let mut missed = 0;
            let mut answers = Vec::new();
            loop {
                tokio::select! {
                    () = due.notified() => {
                        if missed >= self.claim.standby.borrow().beats_until_redial(self.driver.now()) {
                            self.silent_holder.replace(Some(address.clone()));
                            break;
                        }
                        id += 1;
                        missed += 1;
                        if sender.send(&mut vec![Request::Ping { id }]).await.is_err() {
                            break;
                        }
                    }
                    more = receiver.recv(&mut answers) => {
                        let Ok(true) = more else { break };
                        for answer in answers.drain(..) {
                            let Answer::Pong { holder: holds, .. } = answer else { continue };
                            missed = 0;
                            self.silent_holder.take();
                            if holds {
                                self.drive_standby(Input::Answered(epoch));
                            }
                        }
                    }
                }
            }
            // An immediate attempt shows whether the holder has ended, unless it closes every connection.
            if began.elapsed() >= MIN_CONNECTION_LIFE {
                due.notify_one();
            }
        }
    }
}
