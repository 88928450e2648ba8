//! The HTTP port's own client, which verifies idempotency keys with a node's rights.

use std::time::{Duration, Instant};

use flexlog_client::{Client, ClientBuilder, Failure, StatusError};
use flexlog_http::Problem;
use flexlog_protocol::net::in_process::Connector;
use futures::future::join_all;
use tokio::sync::{Mutex, OnceCell};
use tokio::time::timeout;

use crate::access::command::Command;
use crate::metrics::Monitoring;

/// Timeout for asking a process whether it knows digests, and the interval between attempts while one does not.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const PROBE_EVERY: Duration = Duration::from_secs(10);

/// A client that is connected on first use.
#[derive(Default)]
pub struct Verifier {
    client: OnceCell<Client>,
    digests: Mutex<Digests>,
}

/// Whether all processes know the digests of batches.
#[derive(Default)]
enum Digests {
    #[default]
    NotAsked,
    UnknownAt(Instant),
    Known,
}

pub(crate) fn as_node(monitoring: &Monitoring) -> Result<(ClientBuilder, Connector), Problem> {
    let found = monitoring.accesses().find_map(|access| access.as_node.lock().clone());
    found.ok_or_else(|| Problem::unavailable("the node is starting or stopping"))
}

impl Verifier {
    pub(super) async fn client(&self, monitoring: &Monitoring) -> Result<&Client, Problem> {
        let connect = || async {
            let (builder, connector) = as_node(monitoring)?;
            Ok(builder.connect_with(connector).await?)
        };
        self.client.get_or_try_init(connect).await
    }

    /// False while a process of an older release runs: its port would refuse the retry of a batch that has a digest.
    pub(super) async fn knows_digests(&self, monitoring: &Monitoring) -> bool {
        let mut digests = self.digests.lock().await;
        match *digests {
            Digests::Known => return true,
            Digests::UnknownAt(asked) if asked.elapsed() < PROBE_EVERY => return false,
            Digests::NotAsked | Digests::UnknownAt(_) => {}
        }
        let is_known = matches!(self.has_older_process(monitoring).await, Ok(false));
        *digests = if is_known { Digests::Known } else { Digests::UnknownAt(Instant::now()) };
        is_known
    }

    /// A process that is unreachable serves no retries, and does not count.
    async fn has_older_process(&self, monitoring: &Monitoring) -> Result<bool, Problem> {
        let (builder, _) = as_node(monitoring)?;
        let tree = self.client(monitoring).await?.status().await?.tree;
        let sequencers = tree.positions.iter().flat_map(|it| it.standbys.iter().chain([&it.address]));
        let replicas = tree.shards.iter().flat_map(|shard| &shard.replicas).map(|replica| &replica.address);
        let probe = |address: &String| timeout(PROBE_TIMEOUT, is_older(builder.clone(), address.clone()));
        let probes: Vec<_> = sequencers.chain(replicas).map(probe).collect();
        Ok(join_all(probes).await.contains(&Ok(true)))
    }
}

async fn is_older(builder: ClientBuilder, address: String) -> bool {
    let Ok(client) = builder.connect(address.as_str()).await else { return false };
    let command = serde_json::to_vec(&Command::KnowsDigests).unwrap_or_default();
    matches!(client.administer(command.into()).await, Err(StatusError::Failed { why: Failure::Unsupported(_), .. }))
}
