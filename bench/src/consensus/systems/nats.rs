//! NATS JetStream: a stream in files, with a replica on each of three servers. Servers are named by their index.

use std::path::Path;

use async_nats::Subject;
use async_nats::jetstream::consumer::{AckPolicy, DeliverPolicy, push};
use async_nats::jetstream::stream::{self, ClusterInfo, StorageType, Stream};
use async_nats::jetstream::{self, Context};
use async_trait::async_trait;
use bytes::Bytes;
use flexlog_testkit::Endpoint;
use futures::StreamExt as _;
use rustix::process::Pid;

use super::{BatchWriter, Gateway, Keyed, Layout, Peer, REPLICAS, Subscriber, System, once_it_serves};
use crate::Outcome;
use crate::consensus::lineup::Kind;
use crate::consensus::network::Network;
use crate::nats::NatsServers;

/// The name of the stream, and its subject.
pub(crate) const STREAM: &str = "bench";

/// Three servers, and a connection to each.
pub(crate) struct Nats {
    kind: Kind,
    connections: Connections,
    servers: NatsServers,
    /// Of each server.
    for_clients: Vec<Endpoint>,
}

struct Connections {
    contexts: Vec<Context>,
    leader: usize,
    /// Through the leader.
    stream: Stream,
}

impl Nats {
    pub(in crate::consensus) async fn start(
        program: &Path,
        kind: Kind,
        parent: &str,
        network: &Network,
    ) -> Outcome<Self> {
        let for_clients = network.endpoints(REPLICAS)?;
        let for_routes = network.endpoints(REPLICAS)?;
        let servers = NatsServers::launch(program, parent, &for_clients, &for_routes, kind == Kind::NatsSync)?;
        let connections = once_it_serves(kind.name(), async || connect(&for_clients).await).await?;
        Ok(Self { kind, connections, servers, for_clients })
    }
}

/// Connects to all servers and creates the stream.
async fn connect(servers: &[Endpoint]) -> Outcome<Connections> {
    let mut contexts = Vec::new();
    for server in servers {
        contexts.push(jetstream::new(async_nats::connect(&server.advertised).await?));
    }
    let (_, leader) = create_stream(&contexts[0], STREAM, STREAM).await?;
    let stream = contexts[leader].get_stream(STREAM).await?;
    Ok(Connections { contexts, leader, stream })
}

/// Returns the stream and its leader. Fails until all replicas follow that.
async fn create_stream(context: &Context, name: &str, subjects: &str) -> Outcome<(Stream, usize)> {
    let config = stream::Config {
        name: name.to_owned(),
        subjects: vec![subjects.to_owned()],
        storage: StorageType::File,
        num_replicas: REPLICAS,
        ..stream::Config::default()
    };
    let stream = context.get_or_create_stream(config).await?;
    let cluster = stream.cached_info().cluster.as_ref().ok_or("the stream is not replicated")?;
    if cluster.replicas.iter().filter(|follower| follower.current).count() != REPLICAS - 1 {
        return Err("not all replicas of the stream follow its leader".into());
    }
    let leader = leader_of(cluster).ok_or("the stream has no leader")?;
    Ok((stream, leader))
}

fn leader_of(cluster: &ClusterInfo) -> Option<usize> {
    cluster.leader.as_ref()?.parse().ok()
}

#[async_trait(?Send)]
impl System for Nats {
    fn name(&self) -> &'static str {
        self.kind.name()
    }

    fn servers(&self) -> Vec<Pid> {
        self.servers.group.pids()
    }

    async fn append(&self, payload: &Bytes) -> Outcome<u64> {
        self.append_at(self.leader(), payload).await
    }

    async fn forget(&self, _: u64) -> Outcome<()> {
        self.connections.stream.purge().await?;
        Ok(())
    }

    /// The fastest consumer: pushed to, unreplicated, in memory and without acknowledgements, as an ordered consumer
    /// is, and on the stream's leader.
    async fn subscribe(&self) -> Outcome<Box<dyn Subscriber>> {
        let client = async_nats::connect(&self.for_clients[self.leader()].advertised).await?;
        let stream = jetstream::new(client.clone()).get_stream(STREAM).await?;
        let create = async || -> Outcome<push::Messages> {
            let config = push::Config {
                deliver_subject: client.new_inbox(),
                deliver_policy: DeliverPolicy::New,
                ack_policy: AckPolicy::None,
                num_replicas: 1,
                memory_storage: true,
                ..push::Config::default()
            };
            let consumer = stream.create_consumer(config).await?;
            let info = consumer.cached_info();
            // The server places a consumer at random.
            if info.cluster.as_ref().and_then(leader_of) != Some(self.leader()) {
                stream.delete_consumer(&info.name).await?;
                return Err("no consumer was placed on the stream's leader".into());
            }
            Ok(consumer.messages().await?)
        };
        Ok(Box::new(once_it_serves(self.name(), create).await?))
    }

    async fn batch_writer(&self, layout: Layout) -> Outcome<Box<dyn BatchWriter + '_>> {
        let contexts = &self.connections.contexts;
        let (logs, tags) = if layout == Layout::Logs { (layout.keys(), 1) } else { (1, layout.keys()) };
        let mut publisher = Publisher { streams: Vec::new(), routes: Vec::new() };
        for log in 0..logs {
            let create = async || create_stream(&contexts[0], &format!("log{log}"), &format!("log{log}.*")).await;
            let (stream, leader) = once_it_serves(self.name(), create).await?;
            publisher.streams.push(stream);
            publisher.routes.extend((0..tags).map(|tag| (&contexts[leader], format!("log{log}.{tag}").into())));
        }
        Ok(Box::new(publisher))
    }

    fn gateway(&self) -> Option<Gateway> {
        Some(Gateway::Nats(format!("ws://{}", self.servers.websockets[self.leader()])))
    }
}

#[async_trait(?Send)]
impl Peer for Nats {
    fn leader(&self) -> usize {
        self.connections.leader
    }

    async fn append_at(&self, server: usize, payload: &Bytes) -> Outcome<u64> {
        Ok(self.connections.contexts[server].publish(STREAM, payload.clone()).await?.await?.sequence)
    }
}

/// Publishes a whole batch before it awaits an acknowledgement. The client then joins its writes, and the server its
/// proposals; NATS 2.10 has no request for several messages.
struct Publisher<'a> {
    streams: Vec<Stream>,
    /// For each key, the connection to its stream's leader, and its subject.
    routes: Vec<(&'a Context, Subject)>,
}

#[async_trait(?Send)]
impl BatchWriter for Publisher<'_> {
    async fn append(&self, records: Vec<Keyed>) -> Outcome<()> {
        let mut acks = Vec::new();
        for Keyed { key, payload } in records {
            let (context, subject) = &self.routes[key];
            acks.push(context.publish(subject.clone(), payload).await?);
        }
        for ack in acks {
            ack.await?;
        }
        Ok(())
    }

    async fn count(&self) -> Outcome<u64> {
        let mut count = 0;
        for stream in &self.streams {
            count += stream.get_info().await?.state.messages;
        }
        Ok(count)
    }
}

#[async_trait(?Send)]
impl Subscriber for push::Messages {
    async fn receive(&mut self) -> Outcome<u64> {
        let message = self.next().await.ok_or("the consumer ended")??;
        Ok(message.info().map_err(|error| error.to_string())?.stream_sequence)
    }
}
