//! The systems that are compared, each with its servers and a client. The peers run with their defaults, and their
//! clients speak to the leader, which saves them a hop.

use std::cell::Cell;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use async_nats::jetstream::stream::{self, StorageType, Stream};
use async_nats::jetstream::{self, Context};
use async_trait::async_trait;
use bytes::Bytes;
use etcd_client::{CompactionOptions, DeleteOptions, KvClient};
use flexlog_client::{Log, Record, SeqNum};
use tempfile::TempDir;
use tokio::time::{sleep, timeout};

use crate::Outcome;
use crate::cluster::{Cluster, PositionSpec, Setup, Transport, free_addresses};
use crate::measure::{during, folder_in};
use crate::servers::Process;

const REPLICAS: usize = 3;
/// How long a peer may take to elect its leader, and one attempt to find it.
const PATIENCE: Duration = Duration::from_secs(60);
const ATTEMPT: Duration = Duration::from_secs(3);

/// A replicated log.
#[async_trait(?Send)]
pub(super) trait System {
    fn name(&self) -> &'static str;

    /// All of its server processes.
    fn servers(&self) -> Vec<&Process>;

    /// Appends one record in a request of its own, and gives the number in its acknowledgement. Calls must not wait for
    /// one another.
    async fn append(&self, payload: &Bytes) -> Outcome<u64>;

    /// Drops all records, so that nothing gets full and every turn begins alike. `last` is the highest number.
    async fn forget(&self, last: u64) -> Outcome<()>;

    /// Where web clients append, if that is measured. Asked once.
    fn gateway(&self) -> Outcome<Option<Gateway>> {
        Ok(None)
    }
}

/// What a system has for web clients.
pub(super) enum Gateway {
    /// The HTTP port of a replica.
    FlexLog(String),
    /// The URL of the leader's WebSocket listener.
    Nats(String),
    /// Every member's address for clients.
    Etcd,
}

/// Tries until a peer that was just started serves.
async fn once_it_serves<T>(name: &str, attempt: impl AsyncFn() -> Outcome<T>) -> Outcome<T> {
    let mut why = String::new();
    for () in during(PATIENCE) {
        match timeout(ATTEMPT, attempt()).await {
            Ok(Ok(found)) => return Ok(found),
            Ok(Err(error)) => why = error.to_string(),
            Err(_) => "no answer".clone_into(&mut why),
        }
        sleep(Duration::from_millis(100)).await;
    }
    Err(format!("{name} does not serve within {} s: {why}", PATIENCE.as_secs()).into())
}

/// A sequencer and its replicas.
pub(super) struct FlexLog {
    log: Log,
    transport: Transport,
    cluster: Cluster,
}

impl FlexLog {
    pub(super) async fn start(parent: &str, transport: Transport) -> Outcome<Self> {
        // A view that lost a slow member would be faster than three replicas are.
        let setup = Setup { transport, min_view: Some(REPLICAS), ..Setup::default() };
        let root = PositionSpec { replicas: REPLICAS, ..PositionSpec::position("root", None) };
        let cluster = Cluster::launch(parent, &[root], &setup)?.ready()?;
        Ok(Self { log: cluster.connect().await?, transport, cluster })
    }
}

#[async_trait(?Send)]
impl System for FlexLog {
    fn name(&self) -> &'static str {
        match self.transport {
            Transport::Tcp => "FlexLog, TCP",
            Transport::Tls => "FlexLog, TLS",
            Transport::Quic => "FlexLog, QUIC",
        }
    }

    fn servers(&self) -> Vec<&Process> {
        self.cluster.processes().collect()
    }

    async fn append(&self, payload: &Bytes) -> Outcome<u64> {
        Ok(self.log.append_record(Record::new(payload.clone())?).await?.to_raw())
    }

    async fn forget(&self, last: u64) -> Outcome<()> {
        self.log.trim(SeqNum::from_raw(last)).await?;
        Ok(())
    }

    fn gateway(&self) -> Outcome<Option<Gateway>> {
        let replica = self.cluster.processes().last().filter(|_| self.transport == Transport::Tcp);
        replica.map(|replica| replica.http_address().map(Gateway::FlexLog)).transpose()
    }
}

/// The name of the stream of NATS, and its subject.
pub(super) const STREAM: &str = "bench";

/// A stream in files, with a replica on each server.
pub(super) struct Nats {
    context: Context,
    stream: Stream,
    servers: Vec<Process>,
    /// Of each server.
    websockets: Vec<String>,
    _folder: TempDir,
}

impl Nats {
    pub(super) const NAME: &str = "NATS JetStream R3";

    pub(super) async fn start(program: &Path, parent: &str) -> Outcome<Self> {
        let folder = folder_in(parent)?;
        let addresses = free_addresses(3 * REPLICAS)?;
        let (addresses, websockets) = addresses.split_at(2 * REPLICAS);
        let (for_clients, for_routes) = addresses.split_at(REPLICAS);
        let routes: Vec<_> = for_routes.iter().map(|address| format!("nats://{address}")).collect();
        let mut servers = Vec::new();
        for (nth, (address, route)) in for_clients.iter().zip(&routes).enumerate() {
            let (host, port) = address.split_once(':').ok_or("an address has a port")?;
            let config = folder.path().join(format!("{nth}.conf"));
            std::fs::write(&config, format!("websocket {{ listen: \"{}\", no_tls: true }}\n", websockets[nth]))?;
            let mut command = Command::new(program);
            command.arg("--config").arg(config);
            command
                .args(["--name", &nth.to_string(), "--addr", host, "--port", port, "--jetstream", "--store_dir"])
                .arg(folder.path().join(nth.to_string()))
                .args(["--cluster_name", "bench", "--cluster", route, "--routes", &routes.join(",")]);
            let server = Process::spawn(command.stdin(Stdio::null()).stderr(Stdio::null()));
            servers.push(server.map_err(|error| format!("{} cannot be started: {error}", program.display()))?);
        }
        let (context, stream) = once_it_serves(Self::NAME, async || Self::at_leader(for_clients).await).await?;
        Ok(Self { context, stream, servers, websockets: websockets.to_vec(), _folder: folder })
    }

    /// Makes the stream, and connects to its leader if all replicas follow it. Servers are named by their index.
    async fn at_leader(addresses: &[String]) -> Outcome<(Context, Stream)> {
        let config = stream::Config {
            name: STREAM.to_owned(),
            storage: StorageType::File,
            num_replicas: REPLICAS,
            ..stream::Config::default()
        };
        let stream = jetstream::new(async_nats::connect(&addresses[0]).await?).get_or_create_stream(config).await?;
        let cluster = stream.cached_info().cluster.as_ref().ok_or("the stream is not replicated")?;
        if cluster.replicas.iter().filter(|follower| follower.current).count() != REPLICAS - 1 {
            return Err("not all replicas of the stream follow its leader".into());
        }
        let leader = cluster.leader.as_ref().and_then(|name| addresses.get(name.parse::<usize>().ok()?));
        let context = jetstream::new(async_nats::connect(leader.ok_or("the stream has no leader")?).await?);
        let stream = context.get_stream(STREAM).await?;
        Ok((context, stream))
    }
}

#[async_trait(?Send)]
impl System for Nats {
    fn name(&self) -> &'static str {
        Self::NAME
    }

    fn servers(&self) -> Vec<&Process> {
        self.servers.iter().collect()
    }

    async fn append(&self, payload: &Bytes) -> Outcome<u64> {
        Ok(self.context.publish(STREAM, payload.clone()).await?.await?.sequence)
    }

    async fn forget(&self, _: u64) -> Outcome<()> {
        self.stream.purge().await?;
        Ok(())
    }

    fn gateway(&self) -> Outcome<Option<Gateway>> {
        let leader = self.stream.cached_info().cluster.as_ref().and_then(|cluster| cluster.leader.as_ref());
        let address = leader.and_then(|name| self.websockets.get(name.parse::<usize>().ok()?));
        Ok(Some(Gateway::Nats(format!("ws://{}", address.ok_or("the stream has no leader")?))))
    }
}

/// An append is a put of the next key, and its number the revision.
pub(super) struct Etcd {
    client: KvClient,
    next_key: Cell<u64>,
    etcd: crate::etcd::Etcd,
}

impl Etcd {
    pub(super) const NAME: &str = "etcd, three members";

    pub(super) async fn start(parent: &str) -> Outcome<Self> {
        let etcd = crate::etcd::Etcd::start(parent, REPLICAS)?;
        let client = once_it_serves(Self::NAME, async || Self::at_leader(&etcd.members).await).await?;
        Ok(Self { client, next_key: Cell::new(0), etcd })
    }

    /// Connects to the leader if all members answer.
    async fn at_leader(members: &[Process]) -> Outcome<KvClient> {
        let mut leader = None;
        for member in members {
            let mut client = etcd_client::Client::connect([&member.address], None).await?;
            let status = client.status().await?;
            if status.header().is_some_and(|header| header.member_id() == status.leader()) {
                leader = Some(client.kv_client());
            }
        }
        Ok(leader.ok_or("there is no leader")?)
    }
}

#[async_trait(?Send)]
impl System for Etcd {
    fn name(&self) -> &'static str {
        Self::NAME
    }

    fn servers(&self) -> Vec<&Process> {
        self.etcd.members.iter().collect()
    }

    async fn append(&self, payload: &Bytes) -> Outcome<u64> {
        let key = self.next_key.replace(self.next_key.get() + 1);
        let answer = self.client.clone().put(key.to_be_bytes(), payload.to_vec(), None).await?;
        Ok(answer.header().ok_or("a put got no revision")?.revision().try_into()?)
    }

    async fn forget(&self, _: u64) -> Outcome<()> {
        let mut client = self.client.clone();
        let answer = client.delete("", Some(DeleteOptions::new().with_all_keys())).await?;
        let revision = answer.header().ok_or("a delete got no revision")?.revision();
        // Physical: the answer waits for the work, which would otherwise fall into the turn of another system.
        client.compact(revision, Some(CompactionOptions::new().with_physical())).await?;
        Ok(())
    }

    fn gateway(&self) -> Outcome<Option<Gateway>> {
        Ok(Some(Gateway::Etcd))
    }
}
