//! Keeps the server's [`Report`] current, and logs changes of its health.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use flexlog_protocol::api::{LinkStatus, ReplicaStatus, ShardStatus};
use flexlog_protocol::peer::{Child, Peer};
use flexlog_protocol::{Lsn, ReplicaId, ShardId, Time};
use flexlog_tree_config::operations::{self, Tree};
use flexlog_tree_config::topology::Topology;
use tokio::task::spawn_local;
use tokio::time::timeout;

use super::throttle::Throttle;
use crate::engine::{Engine, Member};
use crate::logging;
use crate::metrics::{
    Finding, Forecast, Link, Monitoring, Phase, PositionState, Report, ShardState, Snapshot, Stalls, VitalsMeter, Wait,
    findings,
};
use crate::server::Identity;
use crate::server::clients::connections::Connections;
use crate::server::colors::catalog::Catalog;
use crate::server::driver::{Driver, ticks};
use crate::server::lifecycle::Lifecycle;
use crate::server::mode::Mode;
use crate::server::position::PositionHolder;

/// Interval between snapshots.
const PUBLISH_EVERY: Duration = Duration::from_secs(1);
/// Interval between probes of the metadata, and their timeout.
const PROBE_EVERY: Duration = Duration::from_secs(5);

/// A replica that was dropped keeps its node ready for this long, since one hiccup must not take a node out of a load
/// balancer.
const READY_AFTER_DROP: Duration = Duration::from_secs(15);

/// The server's report, and the state that exists only to compute it. It changes no other part.
pub(crate) struct Monitor {
    report: Arc<Report>,
    monitoring: Monitoring,
    is_metadata_unreachable: Cell<bool>,
    colors: Cell<Option<u64>>,
    /// The highest entry that each replica has acknowledged. Kept here because a leader forgets it when it drops the
    /// replica.
    acked: RefCell<BTreeMap<ReplicaId, Lsn>>,
    forecasts: RefCell<BTreeMap<ReplicaId, Forecast>>,
    stalls: RefCell<BTreeMap<ShardId, Stalls>>,
    vitals: RefCell<VitalsMeter>,
    /// When the local replica was last seen in its view.
    last_member: Cell<Option<Instant>>,
    advisories: Throttle,
    identity: Rc<Identity>,
    driver: Rc<Driver>,
    catalog: Rc<Catalog>,
    mode: Rc<Mode>,
    lifecycle: Rc<Lifecycle>,
    holder: Option<Rc<PositionHolder>>,
    connections: Rc<Connections>,
}

impl Monitor {
    #[expect(clippy::too_many_arguments, reason = "they list what this part may touch")]
    pub(crate) fn new(
        report: Report,
        monitoring: &Monitoring,
        identity: &Rc<Identity>,
        driver: &Rc<Driver>,
        catalog: &Rc<Catalog>,
        mode: &Rc<Mode>,
        lifecycle: &Rc<Lifecycle>,
        holder: Option<&Rc<PositionHolder>>,
        connections: &Rc<Connections>,
    ) -> Self {
        let report = Arc::new(report);
        monitoring.register(&report);
        Self {
            report,
            monitoring: monitoring.clone(),
            is_metadata_unreachable: Cell::new(false),
            colors: Cell::new(None),
            acked: RefCell::default(),
            forecasts: RefCell::default(),
            stalls: RefCell::default(),
            vitals: RefCell::new(VitalsMeter::new()),
            last_member: Cell::new(None),
            advisories: Throttle::default(),
            identity: Rc::clone(identity),
            driver: Rc::clone(driver),
            catalog: Rc::clone(catalog),
            mode: Rc::clone(mode),
            lifecycle: Rc::clone(lifecycle),
            holder: holder.cloned(),
            connections: Rc::clone(connections),
        }
    }

    pub(crate) fn report(&self) -> &Arc<Report> {
        &self.report
    }

    fn shard(&self, engine: &Engine, tree: &Tree, status: ShardStatus, now: Time) -> Option<ShardState> {
        let record = tree.shard(status.shard)?;
        let leader = engine.leader(status.shard);
        let mut acked = self.acked.borrow_mut();
        acked.retain(|replica, _| tree.replica(*replica).is_some());
        let lags = leader.map(|leader| {
            let lag = |replica: ReplicaId| {
                let highest = acked.entry(replica).or_default();
                *highest = leader.acked(replica).unwrap_or_default().max(*highest);
                (replica, status.last.0.saturating_sub(highest.0))
            };
            tree.replicas_of(status.shard).map(|record| record.replica).map(lag).collect()
        });
        let lasts = |replica: &ReplicaStatus| {
            let mut forecasts = self.forecasts.borrow_mut();
            let forecast = forecasts.entry(replica.replica).or_default();
            forecast.note_stored(replica.used_bytes + replica.ssd_bytes);
            let lasts = forecast.time_until_full(Instant::now(), replica.left_bytes, !replica.shortage.is_empty());
            Some((replica.replica, lasts?))
        };
        let lost = engine.replicas().find_map(|member| member.first_lost());
        let view = &leader.map_or(&record.view, |leader| leader.view()).members;
        if engine.member_states(now).any(|it| it.is_led && !it.is_outside && view.contains(&it.replica)) {
            self.last_member.set(Some(Instant::now()));
        }
        Some(ShardState {
            lost,
            nodes: tree.replicas_of(status.shard).filter_map(|it| Some((it.replica, it.node()?))).collect(),
            was_member: self.last_member.get().is_some_and(|at| at.elapsed() < READY_AFTER_DROP),
            max_tags: engine.replicas().map(|member| member.max_tag_slots() as u64).min().unwrap_or(0),
            decisions: engine.current_member().map_or(0, |member| member.decision_slots()),
            slow: engine.slow_member(status.shard, now),
            full_in: status.replicas.iter().filter(|it| it.is_ok() && !it.full).filter_map(lasts).collect(),
            leaf: Peer::Position(record.leaf),
            view: view.clone(),
            min_view: record.min_view,
            lags,
            view_changes: self.holder.as_ref().map_or(0, |holder| holder.views().applied(status.shard)),
            members: Vec::new(),
            stall: None,
            status,
        })
    }

    pub(crate) fn start(self: &Rc<Self>) {
        let process = &self.identity.name;
        let directory = &self.identity.directory;
        let cluster = self.identity.cluster;
        logging::info!(process, version = env!("CARGO_PKG_VERSION"), %cluster, directory, "starting");
        for status in self.driver.engine().shards().iter().flat_map(|shard| &shard.replicas) {
            let replica = status.replica;
            let records = status.records + status.ssd_records;
            logging::info!(
                %replica, state = status.state, records, device = status.device, path = status.path, "store"
            );
        }
        let monitor = Rc::clone(self);
        spawn_local(async move {
            let mut due = ticks(PUBLISH_EVERY);
            loop {
                due.tick().await;
                monitor.publish();
            }
        });
        if !self.mode.is_hosted() {
            spawn_local(Rc::clone(self).watch_metadata());
        }
    }

    async fn watch_metadata(self: Rc<Self>) {
        let mut due = ticks(PROBE_EVERY);
        loop {
            due.tick().await;
            let answer = timeout(PROBE_EVERY, operations::cluster(self.catalog.metadata())).await;
            self.is_metadata_unreachable.set(!matches!(answer, Ok(Ok(_))));
            if self.mode.is_gateway() {
                self.monitoring.node().lacks_metadata.store(self.is_metadata_unreachable.get(), Ordering::Relaxed);
            }
            if let Ok(Ok(Some(cluster))) = answer {
                self.colors.set(Some(cluster.live_colors(self.catalog.deleted())));
            }
        }
    }

    /// Publishes a fresh snapshot. Must not be called while the engine runs.
    pub(crate) fn publish(&self) {
        if self.mode.is_hosted() {
            self.is_metadata_unreachable.set(self.monitoring.node().lacks_metadata.load(Ordering::Relaxed));
            self.vitals.borrow_mut().update(&self.report, &mut self.driver.engine_mut());
        }
        let snapshot = Arc::new(self.snapshot());
        let before = self.report.publish(Arc::clone(&snapshot));
        let process = &self.identity.name;
        let old = match (before.phase, snapshot.phase) {
            (Phase::Running, Phase::Running) => findings(&before, before.taken),
            (Phase::Starting, Phase::Running) => {
                logging::info!(process, millis = self.driver.now().0 / 1000, "started");
                Vec::new()
            }
            (Phase::Starting | Phase::Running, Phase::Stopping) => return logging::info!(process, "stopping"),
            _ => return,
        };
        let new = findings(&snapshot, snapshot.taken);
        let lacks = |all: &[Finding], one: &Finding| all.iter().all(|other| other.reason != one.reason);
        for finding @ Finding { reason, detail, .. } in new.iter().filter(|finding| lacks(&old, finding)) {
            if (finding.is_advisory() || *reason == "stalled") && self.may_warn(reason) {
                logging::warn!(process, reason, "a problem: {detail}");
            } else {
                logging::info!(process, reason, "a problem: {detail}");
            }
        }
        for Finding { reason, .. } in old.iter().filter(|finding| lacks(&new, finding)) {
            logging::info!(process, reason, "a problem is resolved");
        }
    }

    fn may_warn(&self, reason: &str) -> bool {
        if self.mode.is_hosted() {
            self.monitoring.node().advisories.lock().admits(reason)
        } else {
            self.advisories.admits(reason)
        }
    }

    /// The problems that fail `flexlog status --check` by themselves.
    pub(crate) fn alarms(&self) -> Vec<String> {
        let snapshot = self.report.snapshot();
        let mut found = findings(&snapshot, snapshot.taken);
        // The other shards of a single process have no address at which the command could ask them.
        if self.mode.is_single_process() {
            for other in self.monitoring.reports().iter().filter(|other| !Arc::ptr_eq(other, &self.report)) {
                let mut new = findings(&other.snapshot(), snapshot.taken);
                new.retain(|finding| !found.contains(finding));
                found.extend(new);
            }
        }
        if self.mode.is_gateway() {
            found.extend(self.monitoring.node().findings.lock().clone());
        }
        found.into_iter().filter(Finding::is_alarm).map(|finding| finding.detail).collect()
    }

    /// Warnings for `flexlog status` that no replica's state already shows.
    pub(crate) fn advisories(&self) -> impl Iterator<Item = String> {
        let snapshot = self.report.snapshot();
        findings(&snapshot, snapshot.taken).into_iter().filter(Finding::is_advisory).map(|finding| finding.detail)
    }

    /// The status of each shard, whose state says so if it is stalled.
    pub(crate) fn shard_statuses(&self, engine: &Engine) -> Vec<ShardStatus> {
        let mut shards = engine.shards();
        for status in &mut shards {
            if let Some(wait) = self.stall(engine, status) {
                status.state = format!("stalled: {wait}");
            }
        }
        shards
    }

    fn stall(&self, engine: &Engine, status: &ShardStatus) -> Option<Wait> {
        let waits = self.waits(engine, status);
        self.stalls.borrow_mut().entry(status.shard).or_default().sample(self.driver.now(), waits)
    }

    /// The causes of a shard's waiting appends, most specific first. Omits those with their own finding: a missing
    /// leader, a replica outside the view, and full storage.
    fn waits(&self, engine: &Engine, status: &ShardStatus) -> Vec<Wait> {
        let leader = engine.leader(status.shard);
        let tree = self.catalog.tree();
        let Some(record) = tree.shard(status.shard) else { return Vec::new() };
        // A member with a frozen disk or a broken link learns only from the metadata that it was dropped.
        let view = &leader.map_or(&record.view, |leader| leader.view()).members;
        let is_in_view = |replica: ReplicaId| view.contains(&replica);
        let members = engine.member_states(self.driver.now());
        let members: Vec<_> = members.filter(|it| it.is_led && !it.is_outside && is_in_view(it.replica)).collect();
        let is_active = if leader.is_some() { status.is_serving() } else { !members.is_empty() };
        let mut waits = Vec::new();
        if !is_active {
            return waits;
        }
        for link in self.mode.link_statuses().into_iter().filter(|link| link.down.is_some()) {
            if let Peer::Replica(replica) = link.peer
                && leader.is_some()
                && is_in_view(replica)
            {
                waits.push(Wait::Link(replica));
            }
        }
        // An absent member stalls nothing if the leader can drop it.
        if view.len() >= waits.len() + record.min_view as usize && !self.is_metadata_unreachable.get() {
            waits.clear();
        }
        let syncing = members.iter().filter(|member| member.fence_micros > 0);
        waits.extend(syncing.map(|member| Wait::Sync { replica: member.replica, fences: member.fences }));
        let is_full = |replica| status.replicas.iter().any(|it| it.replica == replica && it.full);
        if let Some(replica) = engine.congested_member().filter(|replica| !is_full(*replica)) {
            waits.push(Wait::Space { replica, appends: engine.written().appends });
        }
        if status.last > status.commit {
            waits.push(Wait::Commit(status.commit));
        }
        waits.extend(leader.and_then(|leader| leader.blocked_append()).map(Wait::Append));
        if leader.is_some_and(|leader| leader.lacks_sessions(self.driver.now())) {
            waits.push(Wait::Session);
        }
        waits
    }

    fn snapshot(&self) -> Snapshot {
        let engine = self.driver.engine();
        let tree = self.catalog.tree();
        let now = self.driver.now();
        let members: Vec<_> = engine.member_states(now).collect();
        // All members of a server belong to one shard.
        let shard = |status| {
            let stall = self.stall(&engine, &status);
            Some(ShardState { members: members.clone(), stall, ..self.shard(&engine, &tree, status, now)? })
        };
        let link = |LinkStatus { peer, down, queued_bytes, .. }| Link {
            peer,
            name: name_of(&tree, peer),
            is_up: down.is_none(),
            queued_bytes,
        };
        let lacks_objects = |member: &&Member| member.store().archiver().is_some_and(|it| it.lacks_objects());
        Snapshot {
            taken: Instant::now(),
            phase: self.lifecycle.phase(),
            is_hosted: self.mode.is_hosted(),
            is_gateway: self.mode.is_gateway(),
            connections: self.connections.count() as u64,
            position: self.position_state(&engine, &tree),
            shards: engine.shards().into_iter().filter_map(shard).collect(),
            links: self.mode.link_statuses().into_iter().map(link).collect(),
            is_metadata_unreachable: self.is_metadata_unreachable.get(),
            colors: self.colors.get(),
            has_certificate_warning: !self.mode.certificate_warnings().is_empty(),
            is_certificate_expiring: self.mode.is_certificate_expiring(),
            lacking_objects: engine.members().iter().filter(lacks_objects).map(Member::id).collect(),
            jobs: self.driver.jobs().statuses(now),
        }
    }

    fn position_state(&self, engine: &Engine, tree: &Tree) -> Option<PositionState> {
        let holder = self.holder.as_ref()?;
        let status = holder.status(engine)?;
        let name = |child: &Child| match child {
            Child::Position(position) => name_of(tree, Peer::Position(*position)),
            Child::Shard(shard) => format!("the replicas of shard {shard}"),
        };
        Some(PositionState {
            is_held: holder.claim().is_held(),
            awaited: status.awaited.iter().map(name).collect(),
            parent: tree.position(status.position).and_then(|record| record.parent).map(Peer::Position),
            claims: holder.claims(),
            failovers: holder.failovers(),
            status,
        })
    }
}

fn name_of(tree: &Tree, peer: Peer) -> String {
    match peer {
        Peer::Replica(replica) => Topology::replica_name(replica),
        Peer::Position(position) => tree.position(position).map_or_else(|| peer.to_string(), |it| it.name.clone()),
    }
}
