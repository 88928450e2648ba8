//! Three servers of either system with one replicated log, and the counters of their processes.

use std::time::Duration;

use flexlog_client::{Client, Log};
use flexlog_testkit::group::Group;
use flexlog_testkit::{Endpoint, free_addresses, http};
use tokio::time::sleep;

use super::client::Target;
use super::report::Report;
use super::{InstancesArgs, Part, System, nats};
use crate::Outcome;
use crate::nats::NatsServers;
use crate::nodes::Nodes;
use crate::servers::{PATIENCE, anonymous_bytes, cpu_s, find_program, once_it_serves};

pub(super) const NODES: usize = 3;
/// The name of the color, the topic and the stream.
pub(super) const LOG: &str = "bench";
/// A node's metrics are up to a second old.
const METRICS_DELAY: Duration = Duration::from_millis(1500);

enum Servers {
    Flexlog(Nodes),
    Nats(NatsServers),
}

pub(super) struct Rig {
    servers: Servers,
    pub(super) target: Target,
    /// Each node's Kafka port, in the part that needs them. The gateways' heartbeats would disturb the other parts.
    pub(super) kafka: Vec<String>,
}

impl Rig {
    /// Starts the servers for the part and the system of `report`.
    pub(super) async fn start(args: &InstancesArgs, report: &Report) -> Outcome<Self> {
        let endpoints = Endpoint::direct(NODES);
        let mut addresses = Vec::from_iter(endpoints.iter().map(|endpoint| endpoint.advertised.clone()));
        let kafka = free_addresses(if report.part == Part::Producers { NODES } else { 0 });
        let servers = match report.system {
            System::Flexlog => Servers::Flexlog(start_nodes(args, endpoints, kafka.clone())?),
            System::Nats => {
                let program = find_program(nats::PROGRAM).ok_or(nats::MISSING)?;
                let servers = NatsServers::launch(&program, &args.disk, &endpoints, &Endpoint::direct(NODES), false)?;
                let create = async || nats::Connection::open(&addresses[0]).await?.create_stream().await;
                let leader = once_it_serves("NATS", create).await?;
                addresses.rotate_left(leader);
                Servers::Nats(servers)
            }
        };
        let target = Target { system: report.system, addresses };
        // Creates the color.
        target.connect(0).await?.close().await;
        Ok(Self { servers, target, kafka })
    }

    pub(super) fn nodes(&self) -> Outcome<&Nodes> {
        match &self.servers {
            Servers::Flexlog(nodes) => Ok(nodes),
            Servers::Nats(_) => Err("only FlexLog has this figure".into()),
        }
    }

    fn group(&self) -> &Group {
        match &self.servers {
            Servers::Flexlog(nodes) => &nodes.group,
            Servers::Nats(servers) => &servers.group,
        }
    }

    pub(super) async fn log(&self) -> Outcome<Log> {
        let builder = Client::builder().append_timeout(PATIENCE).request_timeout(PATIENCE);
        Ok(builder.connect(self.nodes()?.addresses()).await?.existing_color(LOG).await?)
    }

    /// A figure of each server's process.
    pub(super) fn each(&self, figure: impl Fn(u32) -> Outcome<u64>) -> Outcome<Reading> {
        let values = (0..NODES).map(|node| Ok(figure(self.group().process(node).id())? as f64));
        Ok(Reading(values.collect::<Outcome<_>>()?))
    }

    pub(super) fn memory(&self) -> Outcome<Reading> {
        self.each(anonymous_bytes)
    }

    /// The processor seconds of all servers.
    pub(super) fn cpu_s(&self) -> Outcome<f64> {
        cpu_s(self.group().pids())
    }

    /// The sum of a metric's series at each node. Fails if no node has one.
    pub(super) fn metric(&self, name: &str) -> Outcome<Reading> {
        let mut sums = vec![None; NODES];
        for (sum, address) in sums.iter_mut().zip(&self.nodes()?.http) {
            let body = String::from_utf8(http::request(address, "GET /metrics", "", b"")?.body)?;
            for line in body.lines().filter(|line| line.split(['{', ' ']).next() == Some(name)) {
                *sum.get_or_insert(0.0) += line.rsplit(' ').next().unwrap_or_default().parse::<f64>()?;
            }
        }
        if sums.iter().all(Option::is_none) {
            return Err(format!("no node exports {name}").into());
        }
        Ok(Reading(sums.into_iter().map(Option::unwrap_or_default).collect()))
    }

    /// As [`Rig::metric`], once it includes all that has happened so far.
    pub(super) async fn fresh_metric(&self, name: &str) -> Outcome<Reading> {
        sleep(METRICS_DELAY).await;
        self.metric(name)
    }
}

fn start_nodes(args: &InstancesArgs, endpoints: Vec<Endpoint>, kafka: Vec<String>) -> Outcome<Nodes> {
    let mut options = args.serve_options.clone();
    if args.small {
        options.push("--high-mark=1".to_owned());
    }
    let nodes = Nodes::launch_with(&args.disk, endpoints, false, move |node, command| {
        // The timeouts keep a saturated node in the view.
        command.args(["--detect", "2s", "--replica-timeout", "10s"]).args(&options);
        if let Some(address) = kafka.get(node) {
            command.args(["--kafka", address]);
        }
    })?;
    let operator = nodes.operator()?;
    operator.retry(&["cluster", "init", "--shards", "1"], |_| true)?;
    operator.wait_until_settled()?;
    Ok(nodes)
}

/// A value for each server.
pub(super) struct Reading(Vec<f64>);

impl Reading {
    pub(super) fn minus(&self, other: &Self) -> Self {
        Self(self.0.iter().zip(&other.0).map(|(own, other)| own - other).collect())
    }

    pub(super) fn max(&self) -> f64 {
        self.0.iter().copied().fold(f64::NAN, f64::max)
    }

    pub(super) fn min(&self) -> f64 {
        self.0.iter().copied().fold(f64::NAN, f64::min)
    }
}
