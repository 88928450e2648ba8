//! What one slow node of three costs a client that appends at a low, fixed rate.
//!
//! Each figure has a new cluster, which is first measured while it is healthy. The victim is chosen by its role. A
//! peer's client speaks to its leader. The two halves of the fault are reported apart: the first has the cost of
//! finding the node, and the second what remains.

use std::time::{Duration, Instant};

use serde::Serialize;
use serde_json::json;

use super::impairment::{Impairment, Links};
use super::lineup::{Kind, Lineup};
use super::load::open;
use super::network::Network;
use super::pauses::color_with_leader;
use super::systems::{FlexLog, REPLICAS, System as _};
use super::{ConsensusArgs, DEFAULT_TMPFS, Plan, or_all};
use crate::cluster::Transport;
use crate::measure::{Spread, columns};
use crate::{Outcome, plot};

const RATE: f64 = 10.0;
const HEALTHY_SECS: u64 = 5;

#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Role {
    Follower,
    Leader,
    /// Only for FlexLog. It follows in the color's shard.
    MetadataLeader,
}

impl Role {
    fn text(self) -> &'static str {
        match self {
            Self::Follower => "follower",
            Self::Leader => "leader",
            Self::MetadataLeader => "leader of the metadata",
        }
    }
}

#[derive(Serialize)]
struct Row {
    name: &'static str,
    impairment: Impairment,
    role: Role,
    healthy_ms: f64,
    /// The mean in each half of the fault.
    halves_ms: [f64; 2],
    longest_ms: f64,
    failures: usize,
    /// Only for FlexLog, in the color's shard.
    view_changes: Option<u32>,
    /// The latencies in milliseconds of the appends that were due in each second, the healthy ones first.
    #[serde(skip)]
    seconds: Vec<Vec<f64>>,
}

struct Trial<'a> {
    args: &'a ConsensusArgs,
    lineup: &'a Lineup,
    kind: Kind,
    impairment: Impairment,
    role: Role,
    seconds: u64,
}

pub(super) fn run(args: &ConsensusArgs, seconds: u64) -> Outcome<()> {
    let lineup = Lineup::find(if args.systems.is_empty() { &Kind::PLAIN } else { &args.systems });
    let mut rows = Vec::new();
    for &impairment in or_all(&args.impairments) {
        for kind in lineup.available(&Kind::PLAIN) {
            let roles = [Role::Follower, Role::Leader, Role::MetadataLeader];
            for role in roles.into_iter().filter(|role| kind == Kind::Flexlog || *role != Role::MetadataLeader) {
                let trial = Trial { args, lineup: &lineup, kind, impairment, role, seconds };
                rows.push(trial.measure().map_err(|error| format!("{}, {}: {error}", kind.name(), role.text()))?);
            }
        }
    }
    draw(args, &rows)?;
    args.output.tell(&json!({ "seconds": seconds, "slow_node": rows }), || {
        columns(rows.iter().map(|row| {
            [
                ("one node has", row.impairment.text().to_owned()),
                ("in", row.name.to_owned()),
                ("its role", row.role.text().to_owned()),
                ("healthy, ms", format!("{:.1}", row.healthy_ms)),
                ("first half, times that", format!("{:.2}", row.halves_ms[0] / row.healthy_ms)),
                ("second half", format!("{:.2}", row.halves_ms[1] / row.healthy_ms)),
                ("longest, ms", format!("{:.0}", row.longest_ms)),
                ("failures", row.failures.to_string()),
                ("view changes", row.view_changes.map_or_else(String::new, |count| count.to_string())),
            ]
        }));
    })
}

/// Plots the latency over time, for the first impairment.
fn draw(args: &ConsensusArgs, rows: &[Row]) -> Outcome<()> {
    let Some(first) = rows.first().map(|row| row.impairment) else { return Ok(()) };
    let drawn = Vec::from_iter(rows.iter().filter(|row| row.impairment == first && row.role != Role::MetadataLeader));
    let names = Vec::from_iter(drawn.iter().map(|row| format!("{}, its {}", row.name, row.role.text())));
    let mut lines = Vec::new();
    for (row, name) in drawn.iter().zip(&names) {
        let seconds = row.seconds.iter().enumerate().filter(|(_, times)| !times.is_empty());
        let points = seconds.map(|(second, times)| (second as f64, Spread::of(times.iter().copied())));
        lines.push((name.as_str(), points.collect()));
    }
    let title = format!("From second {HEALTHY_SECS} on, one node of three has {}", first.text());
    plot::write(args.plot.as_deref(), &title, ["seconds", "append, ms"], &lines)
}

impl Trial<'_> {
    fn measure(&self) -> Outcome<Row> {
        let plan = Plan::new(self.args)?;
        let folder = self.args.disk().or(self.args.tmpfs()).unwrap_or(DEFAULT_TMPFS);
        let links = Links::default();
        let network = if self.impairment.needs_proxies() { Network::impairable(&links)? } else { Network::Direct };
        plan.runtime.block_on(async {
            if self.kind != Kind::Flexlog {
                let system = self.lineup.start_peer(self.kind, folder, &network).await?;
                let victim = (system.leader() + usize::from(self.role == Role::Follower)) % REPLICAS;
                return self
                    .watch(system.servers()[victim], &links, async || system.append(&plan.payload).await.is_ok())
                    .await;
            }
            let system = FlexLog::start(folder, Transport::Tcp, &network).await?;
            let metadata_leader = system.metadata_leader().await?;
            let victim = (metadata_leader + usize::from(self.role != Role::MetadataLeader)) % REPLICAS;
            let log = color_with_leader(&system, |leader| (leader == victim) == (self.role == Role::Leader)).await?;
            let before = system.view_number(&log).await?;
            let append = async || log.append(plan.payload.clone()).await.is_ok();
            let row = self.watch(system.servers()[victim], &links, append).await?;
            Ok(Row { view_changes: Some(system.view_number(&log).await?.0 - before.0), ..row })
        })
    }

    async fn watch(&self, victim: rustix::process::Pid, links: &Links, append: impl AsyncFn() -> bool) -> Outcome<Row> {
        // The first append opens connections.
        append().await;
        let begin = Instant::now();
        let failures = std::cell::Cell::new(0);
        let timed = async |due: Instant| {
            let has_failed = !append().await;
            failures.set(failures.get() + usize::from(has_failed));
            Ok(((due - begin).as_secs(), due.elapsed()))
        };
        let fault = async {
            tokio::time::sleep(Duration::from_secs(HEALTHY_SECS)).await;
            self.impairment.apply(victim, links).await
        };
        let total = HEALTHY_SECS + self.seconds;
        let acks = tokio::select! {
            acks = open(&timed, RATE, Duration::from_secs(total)) => acks?,
            Err(error) = fault => return Err(error),
        };
        rustix::process::kill_process(victim, rustix::process::Signal::CONT)?;

        let mut seconds = vec![Vec::new(); total as usize];
        for (second, latency) in acks {
            seconds[second.min(total - 1) as usize].push(latency.as_secs_f64() * 1e3);
        }
        let (healthy, impaired) = seconds.split_at(HEALTHY_SECS as usize);
        let mean = |seconds: &[Vec<f64>]| seconds.concat().iter().sum::<f64>() / seconds.concat().len() as f64;
        Ok(Row {
            name: self.kind.name(),
            impairment: self.impairment,
            role: self.role,
            healthy_ms: mean(healthy),
            halves_ms: <[_; 2]>::from(impaired.split_at(impaired.len() / 2)).map(mean),
            longest_ms: impaired.concat().into_iter().fold(0.0, f64::max),
            failures: failures.get(),
            view_changes: None,
            seconds,
        })
    }
}
