//! The pause when one of three nodes is killed or frozen: the longest wait of a client that appends one record at a
//! time.
//!
//! Each figure has a new cluster, and a victim that is chosen by its role. FlexLog's client retries by itself, and its
//! log is read back afterwards. A peer's client starts at the leader, and moves on to the next server when an attempt
//! fails or takes too long, which their libraries would not do promptly. FlexLog also has a subscriber,
//! which reads at the shard's leader.

use std::cell::Cell;
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::ValueEnum;
use flexlog_client::{Event, Log, PrevOutcome, SeqNum};
use futures::future::try_join_all;
use rustix::process::{Pid, Signal, kill_process};
use serde::Serialize;
use tokio::time::{sleep, timeout};

use super::Plan;
use super::lineup::{Kind, Lineup};
use super::load::PATIENCE;
use super::network::Network;
use super::systems::{FlexLog, Peer, REPLICAS, System as _};
use crate::Outcome;
use crate::cluster::Transport;
use crate::measure::{columns, runtime};

/// How long the client appends before the signal.
const WARM_UP: Duration = Duration::from_millis(200);
/// How long it goes on after its longest wait, since a second pause may follow; and the same with `--quick`.
const AFTERMATH: Duration = Duration::from_secs(1);
const QUICK_AFTERMATH: Duration = Duration::from_millis(100);
/// How long one attempt at a peer's server may take, and the pause before the next.
const ATTEMPT: Duration = Duration::from_millis(50);
const RETRY_AFTER: Duration = Duration::from_millis(2);
/// How many colors are created in search of one whose shard has the wanted leader.
const MOST_COLORS: usize = 64;
/// How many clusters of FlexLog start together, since each takes seconds to settle. They idle until their trial.
const CLUSTERS_AT_ONCE: usize = 4;

/// What happens to the victim.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Fault {
    /// SIGKILL: its connections are reset.
    Kill,
    /// SIGSTOP: it is silent, and its connections stay open.
    Freeze,
}

/// What the victim leads.
#[derive(Clone, Copy, Serialize)]
struct Role {
    /// The color's shard, the stream of NATS, or etcd.
    led_log: bool,
    /// Only for FlexLog.
    led_metadata: Option<bool>,
}

impl Role {
    /// The roles that are tried. A quick run spares the peers their elections, which take seconds.
    fn all(kind: Kind, fault: Fault, is_quick: bool) -> Vec<Self> {
        let node = |led_log, led_metadata| Self { led_log, led_metadata: Some(led_metadata) };
        let peer = |led_log| Self { led_log, led_metadata: None };
        match (kind, fault, is_quick) {
            (Kind::Flexlog, _, false) => {
                vec![node(false, false), node(true, false), node(false, true), node(true, true)]
            }
            (Kind::Flexlog, Fault::Kill, true) => vec![node(true, false)],
            (Kind::Flexlog, Fault::Freeze, true) => vec![node(false, false)],
            (_, _, false) => vec![peer(false), peer(true)],
            (_, Fault::Kill, true) => vec![peer(false)],
            (_, Fault::Freeze, true) => Vec::new(),
        }
    }

    fn text(self) -> &'static str {
        match (self.led_log, self.led_metadata) {
            (false, None | Some(false)) => "follower",
            (true, None) => "leader",
            (true, Some(false)) => "leader of the shard",
            (false, Some(true)) => "leader of the metadata",
            (true, Some(true)) => "leader of the shard and the metadata",
        }
    }
}

/// The result of one failure.
#[derive(Serialize)]
pub(super) struct Row {
    name: &'static str,
    fault: Fault,
    #[serde(flatten)]
    role: Role,
    /// Only for FlexLog: whether the victim held the root position.
    held_root: Option<bool>,
    longest_wait_ms: f64,
    /// Only for FlexLog: the acknowledged appends, all of which the log has exactly once.
    verified_appends: Option<usize>,
    /// Only for FlexLog: the longest time between two records of its subscriber.
    subscriber_wait_ms: Option<f64>,
}

/// One failure that is to be measured.
struct Trial<'a> {
    plan: &'a Plan,
    kind: Kind,
    fault: Fault,
    role: Role,
}

/// Measures each fault for each role of each system, with the files in `parent`.
pub(super) fn measure(plan: &Plan, lineup: &Lineup, faults: &[Fault], parent: &str) -> Outcome<Vec<Row>> {
    let mut rows = Vec::new();
    for kind in lineup.available(&Kind::PLAIN) {
        let mut trials = Vec::new();
        for &fault in faults {
            trials.extend(Role::all(kind, fault, plan.is_quick).into_iter().map(|role| Trial {
                plan,
                kind,
                fault,
                role,
            }));
        }
        // A runtime for each cluster or batch ends the tasks of clients that would keep reconnecting.
        if kind == Kind::Flexlog {
            for batch in trials.chunks(CLUSTERS_AT_ONCE) {
                rows.extend(runtime()?.block_on(flexlog_batch(batch, parent))?);
            }
            continue;
        }
        for trial in &trials {
            let runtime = runtime()?;
            let system = runtime.block_on(lineup.start_peer(kind, parent, &Network::Direct))?;
            rows.push(runtime.block_on(trial.of_peer(system.as_ref())).map_err(|error| trial.describe(&*error))?);
        }
    }
    Ok(rows)
}

/// Starts a cluster for each trial, and then runs one trial at a time.
async fn flexlog_batch(trials: &[Trial<'_>], parent: &str) -> Outcome<Vec<Row>> {
    let network = Network::Direct;
    let systems = try_join_all(trials.iter().map(|_| FlexLog::start(parent, Transport::Tcp, &network))).await?;
    let mut rows = Vec::new();
    for (trial, system) in trials.iter().zip(systems) {
        rows.push(trial.of_flexlog(&system).await.map_err(|error| trial.describe(&*error))?);
    }
    Ok(rows)
}

impl Trial<'_> {
    fn describe(&self, error: &dyn std::error::Error) -> String {
        format!("{}, without its {}: {error}", self.kind.name(), self.role.text())
    }

    async fn of_flexlog(&self, system: &FlexLog) -> Outcome<Row> {
        let metadata_leader = system.metadata_leader().await?;
        let root_holder = system.root_holder().await?;
        let victim = match self.role.led_metadata {
            Some(true) => metadata_leader,
            _ => (0..REPLICAS).find(|node| ![metadata_leader, root_holder].contains(node)).ok_or("no node is left")?,
        };
        let log = color_with_leader(system, |leader| (leader == victim) == self.role.led_log).await?;
        let mut acknowledged: Vec<SeqNum> = Vec::new();
        let append = async || {
            let number = log.append(stamped(&self.plan.payload, acknowledged.len())).await?;
            acknowledged.push(number);
            Outcome::Ok(())
        };
        let mut subscription = system.color_of_new_client(log.name()).await?.subscribe_from_now().await?;
        let received = Cell::new((Instant::now(), Duration::ZERO));
        let follow = async {
            while let Some(Ok(_)) = subscription.next().await {
                let (last, longest) = received.get();
                received.set((Instant::now(), longest.max(last.elapsed())));
            }
        };
        let row = tokio::select! {
            row = self.watch(system.servers()[victim], append) => row?,
            () = follow => return Err("the subscription ended".into()),
        };
        let (last, longest) = received.get();
        let row = Row { subscriber_wait_ms: Some(longest.max(last.elapsed()).as_secs_f64() * 1e3), ..row };
        let verified = timeout(PATIENCE, verify(&log, &self.plan.payload, &acknowledged)).await;
        verified.map_err(|_| format!("the log was not read back within {} s", PATIENCE.as_secs()))??;
        Ok(Row { held_root: Some(victim == root_holder), verified_appends: Some(acknowledged.len()), ..row })
    }

    async fn of_peer(&self, system: &dyn Peer) -> Outcome<Row> {
        let victim = if self.role.led_log { system.leader() } else { (system.leader() + 1) % REPLICAS };
        let mut server = system.leader();
        let append = async || {
            while !matches!(timeout(ATTEMPT, system.append_at(server, &self.plan.payload)).await, Ok(Ok(_))) {
                server = (server + 1) % REPLICAS;
                sleep(RETRY_AFTER).await;
            }
            Outcome::Ok(())
        };
        self.watch(system.servers()[victim], append).await
    }

    /// Appends without a pause, and signals the victim while an append is in flight.
    async fn watch(&self, victim: Pid, mut append: impl AsyncFnMut() -> Outcome<()>) -> Outcome<Row> {
        let mut timed = async || {
            let begin = Instant::now();
            let answer = timeout(PATIENCE, append()).await;
            answer.map_err(|_| format!("an append got no answer within {} s", PATIENCE.as_secs()))??;
            Outcome::Ok(begin.elapsed())
        };
        // The first append opens connections, which must not count as a pause.
        timed().await?;
        let is_signalled = Cell::new(false);
        let signal = async {
            sleep(WARM_UP).await;
            is_signalled.set(true);
            Outcome::Ok(kill_process(victim, if self.fault == Fault::Kill { Signal::KILL } else { Signal::STOP })?)
        };
        let aftermath = if self.plan.is_quick { QUICK_AFTERMATH } else { AFTERMATH };
        let client = async {
            let mut longest = Duration::ZERO;
            let mut end: Option<Instant> = None;
            while end.is_none_or(|end| Instant::now() < end) {
                let wait = timed().await?;
                if is_signalled.get() && wait > longest {
                    longest = wait;
                    end = Some(Instant::now() + aftermath);
                }
            }
            Outcome::Ok(longest)
        };
        let ((), longest) = tokio::try_join!(signal, client)?;
        Ok(Row {
            name: self.kind.name(),
            fault: self.fault,
            role: self.role,
            held_root: None,
            longest_wait_ms: longest.as_secs_f64() * 1e3,
            verified_appends: None,
            subscriber_wait_ms: None,
        })
    }
}

/// A new color whose shard is led by a node that `is_wanted` accepts.
pub(super) async fn color_with_leader(system: &FlexLog, is_wanted: impl Fn(usize) -> bool) -> Outcome<Log> {
    for nth in 0..MOST_COLORS {
        let log = system.color(&format!("pause-{nth}")).await?;
        if is_wanted(system.shard_leader(&log).await?) {
            return Ok(log);
        }
    }
    Err(format!("none of {MOST_COLORS} new colors is on a shard with the wanted leader").into())
}

/// The payload with its first 8 bytes replaced by `index`, so that each append can be recognized.
fn stamped(payload: &Bytes, index: usize) -> Bytes {
    let stamp = (index as u64).to_le_bytes();
    let mut bytes = stamp.to_vec();
    bytes.extend_from_slice(payload.get(stamp.len()..).unwrap_or_default());
    Bytes::from(bytes)
}

/// Checks that the log has exactly the acknowledged appends, each at its number.
async fn verify(log: &Log, payload: &Bytes, acknowledged: &[SeqNum]) -> Outcome<()> {
    let last = log.read_prev(SeqNum::MAX).await?;
    if !matches!(last, PrevOutcome::Record { number, .. } if acknowledged.last() == Some(&number)) {
        return Err("an append was lost or doubled: the log does not end with the last acknowledged one".into());
    }
    let mut subscription = log.subscribe(SeqNum::MIN);
    let mut found = 0;
    while found < acknowledged.len() {
        if let Event::Record { number, record } = subscription.next().await.ok_or("the subscription ended")?? {
            if number != acknowledged[found] || *record.payload() != stamped(payload, found) {
                return Err(format!("an append was lost or doubled: record {number} is not append {found}").into());
            }
            found += 1;
        }
    }
    Ok(())
}

pub(super) fn table(rows: &[Row]) {
    columns(rows.iter().map(|row| {
        let root = if row.held_root == Some(true) { ", with the root" } else { "" };
        [
            ("one node fails", row.name.to_owned()),
            ("it is", if row.fault == Fault::Kill { "killed" } else { "frozen" }.to_owned()),
            ("its role", format!("{}{root}", row.role.text())),
            ("longest wait, ms", format!("{:.1}", row.longest_wait_ms)),
            ("a subscriber's", row.subscriber_wait_ms.map_or_else(String::new, |millis| format!("{millis:.1}"))),
        ]
    }));
}
