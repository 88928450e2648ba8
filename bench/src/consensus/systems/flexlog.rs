//! FlexLog: three `flexlog serve` nodes with default settings, and a color as `Client::color` creates it.
//!
//! `serve` has no QUIC. That transport is measured on a topology cluster: a sequencer and three replicas as processes.

mod batches;

use std::process::Command;

use async_trait::async_trait;
use bytes::Bytes;
use flexlog_client::{Client, Epoch, Event, Log, Record, SeqNum, Subscription, ViewNumber};
use flexlog_protocol::address::split;
use flexlog_protocol::api::PositionInfo;
use rustix::process::Pid;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::{BatchWriter, Gateway, Layout, REPLICAS, Subscriber, System, once_it_serves};
use crate::Outcome;
use crate::cluster::{Cluster, PositionSpec, Setup, Transport, client_builder};
use crate::consensus::lineup::Kind;
use crate::consensus::network::Network;
use crate::nodes::Nodes;

/// A metric that only the node that leads the metadata exports. No status names that node.
const METADATA_LEADER_METRIC: &str = "flexlog_placement_risks";

/// A cluster, and a client that knows all of its nodes.
pub(crate) struct FlexLog {
    client: Client,
    pub(crate) log: Log,
    transport: Transport,
    /// The HTTP port of the node that leads the color's shard.
    http: Option<String>,
    servers: Servers,
}

enum Servers {
    Nodes(Nodes),
    Topology(Cluster),
}

/// The view of a shard and the epoch of its leader. Both only grow.
#[derive(PartialEq, Eq)]
pub(crate) struct Configuration {
    view: ViewNumber,
    epoch: Epoch,
}

/// The shard of a color, according to the metadata.
struct Shard {
    configuration: Configuration,
    leader: PositionInfo,
}

impl Servers {
    async fn start(
        parent: &str,
        transport: Transport,
        network: &Network,
        init_options: &'static [&str],
        configure: impl Fn(&mut Command) + Send + Sync + 'static,
    ) -> Outcome<Self> {
        if transport == Transport::Quic {
            let setup = Setup { transport, min_view: Some(REPLICAS), ..Setup::default() };
            let root = PositionSpec { replicas: REPLICAS, ..PositionSpec::position("root", None) };
            return Ok(Self::Topology(Cluster::launch(parent, &[root], &setup)?.ready()?));
        }
        let nodes = Nodes::launch_with(
            parent,
            network.endpoints(REPLICAS)?,
            transport == Transport::Tls,
            move |_, command| configure(command),
        )?;
        let operator = nodes.operator()?;
        let init = move || {
            operator.init_with(init_options)?;
            // A new cluster spreads the leaders of its shards over the nodes, which must not fall into a turn.
            operator.wait_until_settled()
        };
        tokio::task::spawn_blocking(move || init().map_err(|error| error.to_string())).await??;
        Ok(Self::Nodes(nodes))
    }

    async fn connect(&self) -> Outcome<Client> {
        match self {
            Self::Nodes(nodes) => Ok(client_builder(nodes.certificates.as_deref())?.connect(nodes.addresses()).await?),
            Self::Topology(cluster) => cluster.client().await,
        }
    }
}

impl FlexLog {
    pub(in crate::consensus) async fn start(parent: &str, transport: Transport, network: &Network) -> Outcome<Self> {
        Self::start_with(parent, transport, network, &[]).await
    }

    /// With further options of `flexlog serve`.
    pub(in crate::consensus) async fn start_with(
        parent: &str,
        transport: Transport,
        network: &Network,
        options: &'static [&str],
    ) -> Outcome<Self> {
        let configure = move |command: &mut Command| _ = command.args(options);
        Self::connect(Servers::start(parent, transport, network, &[], configure).await?, transport).await
    }

    /// With a single shard, so that all colors compete.
    pub(in crate::consensus) async fn start_on_one_shard(
        parent: &str,
        configure: impl Fn(&mut Command) + Send + Sync + 'static,
    ) -> Outcome<Self> {
        let servers = Servers::start(parent, Transport::Tcp, &Network::Direct, &["--shards", "1"], configure).await?;
        Self::connect(servers, Transport::Tcp).await
    }

    async fn connect(servers: Servers, transport: Transport) -> Outcome<Self> {
        let client = servers.connect().await?;
        let log = client.color("bench").await?;
        let mut system = Self { client, log, transport, http: None, servers };
        if transport == Transport::Tcp {
            let leader = system.shard_leader(&system.log).await?;
            system.http = Some(system.nodes()?.http[leader].clone());
        }
        Ok(system)
    }

    /// As [`System::subscribe`], at one node.
    pub(crate) async fn subscribe_at(&self, node: usize) -> Outcome<Subscription> {
        let client = self.nodes()?.connect_only(node, Client::builder()).await?;
        Ok(client.existing_color(self.log.name()).await?.subscribe_from_now().await?)
    }

    pub(crate) async fn color_of_new_client(&self, name: &str) -> Outcome<Log> {
        Ok(self.servers.connect().await?.color(name).await?)
    }

    /// The number of the view of the shard of `log`.
    pub(crate) async fn view_number(&self, log: &Log) -> Outcome<ViewNumber> {
        let shard = self.client.color_info(log.name()).await?.shards.pop().ok_or("the color has no shard")?;
        Ok(shard.view.number)
    }

    /// The records that one replica of the color's shard has in SSD files.
    pub(crate) async fn moved_records(&self) -> Outcome<u64> {
        let shard = self.client.color_info(self.log.name()).await?.shards.pop().ok_or("the color has no shard")?;
        Ok(self.nodes()?.replica(0, &shard).await?.ssd_records)
    }

    /// Another color, placed as any new one is.
    pub(crate) async fn color(&self, name: &str) -> Outcome<Log> {
        Ok(self.client.color(name).await?)
    }

    /// The index of the node that leads the shard of `log`.
    pub(crate) async fn shard_leader(&self, log: &Log) -> Outcome<usize> {
        self.holder_of(&self.whole_shard(log).await?.leader)
    }

    /// The index of the node that holds the root position.
    pub(crate) async fn root_holder(&self) -> Outcome<usize> {
        let tree = self.client.status().await?.tree;
        self.holder_of(tree.positions.iter().find(|position| position.parent.is_none()).ok_or("there is no root")?)
    }

    /// The index of the node that leads the metadata.
    pub(crate) async fn metadata_leader(&self) -> Outcome<usize> {
        let find = async || -> Outcome<usize> {
            for (node, address) in self.nodes()?.http.iter().enumerate() {
                if metrics(address).await?.contains(METADATA_LEADER_METRIC) {
                    return Ok(node);
                }
            }
            Err(format!("no node exports {METADATA_LEADER_METRIC}").into())
        };
        once_it_serves(self.name(), find).await
    }

    fn nodes(&self) -> Outcome<&Nodes> {
        match &self.servers {
            Servers::Nodes(nodes) => Ok(nodes),
            Servers::Topology(_) => Err("a topology cluster has no nodes".into()),
        }
    }

    fn holder_of(&self, position: &PositionInfo) -> Outcome<usize> {
        let (address, _) = split(&position.holder);
        let node = self.nodes()?.endpoints.iter().position(|endpoint| endpoint.advertised == address);
        Ok(node.ok_or_else(|| format!("no node holds the position '{}'", position.name))?)
    }

    /// Waits until the shard of `log` has all replicas in its view. Fails unless the shard's own leader numbers the
    /// color, because another owner adds a round trip.
    async fn whole_shard(&self, log: &Log) -> Outcome<Shard> {
        let color = self.client.color_info(log.name()).await?;
        let [own] = &color.shards[..] else { return Err("the color is not on exactly one shard".into()) };
        let ask = async || -> Outcome<Shard> {
            let tree = self.client.status().await?.tree;
            if let Some(why) = tree.stale {
                return Err(format!("the metadata does not answer: {why}").into());
            }
            let place = tree.shards.iter().find(|place| place.shard == own.shard).ok_or("the shard is missing")?;
            if place.view.members.len() != REPLICAS {
                return Err(format!("the shard's view has {} members", place.view.members.len()).into());
            }
            let leader = tree.positions.into_iter().find(|position| position.position == place.leaf);
            let leader = leader.ok_or("the shard's position is missing")?;
            Ok(Shard { configuration: Configuration { view: place.view.number, epoch: leader.epoch }, leader })
        };
        let shard = once_it_serves(self.name(), ask).await?;
        if shard.leader.name != color.owner {
            return Err(format!("the color is owned by '{}', not by '{}'", color.owner, shard.leader.name).into());
        }
        Ok(shard)
    }
}

/// The response of a node's HTTP port to a request for its metrics.
async fn metrics(address: &str) -> Outcome<String> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(b"GET /metrics HTTP/1.0\r\nhost: localhost\r\n\r\n").await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    Ok(response)
}

#[async_trait(?Send)]
impl System for FlexLog {
    fn name(&self) -> &'static str {
        match self.transport {
            Transport::Tcp => Kind::Flexlog.name(),
            Transport::Tls => Kind::FlexlogTls.name(),
            Transport::Quic => Kind::FlexlogQuic.name(),
        }
    }

    fn servers(&self) -> Vec<Pid> {
        match &self.servers {
            Servers::Nodes(nodes) => nodes.group.pids(),
            Servers::Topology(cluster) => cluster.group.pids(),
        }
    }

    async fn append(&self, payload: &Bytes) -> Outcome<u64> {
        Ok(self.log.append_record(Record::new(payload.clone())?).await?.to_raw())
    }

    async fn forget(&self, last: u64) -> Outcome<()> {
        self.log.trim(SeqNum::from_raw(last)).await?;
        Ok(())
    }

    async fn configuration(&self) -> Outcome<Option<Configuration>> {
        Ok(Some(self.whole_shard(&self.log).await?.configuration))
    }

    async fn subscribe(&self) -> Outcome<Box<dyn Subscriber>> {
        let log = self.servers.connect().await?.existing_color(self.log.name()).await?;
        Ok(Box::new(log.subscribe_from_now().await?))
    }

    async fn batch_writer(&self, layout: Layout) -> Outcome<Box<dyn BatchWriter + '_>> {
        Ok(Box::new(batches::Writer::new(self, layout).await?))
    }

    fn gateway(&self) -> Option<Gateway> {
        self.http.clone().map(Gateway::FlexLog)
    }
}

#[async_trait(?Send)]
impl Subscriber for Subscription {
    async fn receive(&mut self) -> Outcome<u64> {
        loop {
            if let Event::Record { number, .. } = self.next().await.ok_or("the subscription ended")?? {
                return Ok(number.to_raw());
            }
        }
    }
}
