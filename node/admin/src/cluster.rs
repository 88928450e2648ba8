//! The way to a cluster: operations at its nodes, and commands to its shards.

use std::time::Duration;

use flexlog_client::transport::Answer;
use flexlog_client::{Client, ClientBuilder, ColorInfo, Failure};
use flexlog_protocol::api::Status;
use flexlog_protocol::transfer::{Ask, Command, Phase, PhaseChange};
use flexlog_protocol::{Color, Epoch, Position, ShardId};
use futures::future::try_join_all;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use crate::Error;
use crate::operation::Operation;

/// Timeout for connecting to a process that may be down, and again for its status.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// A client, and what connects to single processes with the same rights.
#[derive(Clone, Debug)]
pub struct Cluster {
    client: Client,
    builder: ClientBuilder,
}

impl Cluster {
    /// `builder` is the one that `client` came from.
    #[must_use]
    pub fn new(client: Client, builder: ClientBuilder) -> Self {
        Self { builder: builder.cluster(client.cluster()), client }
    }

    /// Its client.
    #[must_use]
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// The same cluster, through the process at this address alone.
    ///
    /// # Errors
    /// It cannot be reached.
    pub async fn at(&self, address: &str) -> Result<Self, Error> {
        Ok(Self { client: self.builder.clone().connect(address).await?, builder: self.builder.clone() })
    }

    /// Like [`Cluster::at`], with a short timeout. An empty address means the process that is already connected.
    pub(crate) async fn probe(&self, address: &str) -> Option<Self> {
        if address.is_empty() {
            return Some(self.clone());
        }
        timeout(PROBE_TIMEOUT, self.at(address)).await.ok()?.ok()
    }

    /// The status of the process at an address, if it answers soon.
    pub(crate) async fn status_at(&self, address: &str) -> Option<Status> {
        timeout(PROBE_TIMEOUT, self.probe(address).await?.client.status()).await.ok()?.ok()
    }

    /// Has a node carry out an operation, and gives its reply.
    ///
    /// # Errors
    /// Those of the operation; [`Error::Outdated`].
    pub async fn operate<T: DeserializeOwned>(&self, operation: &Operation) -> Result<T, Error> {
        self.send(operation).await
    }

    pub(crate) async fn send<T: DeserializeOwned>(&self, operation: &(impl Serialize + Sync)) -> Result<T, Error> {
        let outdated = || Error::Outdated(self.client.address());
        let request = serde_json::to_vec(operation).map_err(|error| Error::Impossible(error.to_string()))?;
        match self.client.operate(request.into()).await.map_err(Error::from) {
            Ok(reply) => serde_json::from_slice(&reply).map_err(|_| outdated()),
            // It has taken the request for one about the color 0.
            Err(Error::Failed(Failure::NoSuchColor(what))) if what == "with id 0" => Err(outdated()),
            Err(error) => Err(error),
        }
    }

    /// Has a shard carry out a command, and says whether it did.
    pub(crate) async fn try_command(&self, shard: ShardId, command: Command) -> Result<bool, Error> {
        match self.client.ask_shard(shard, Ask::Command(command)).await? {
            Answer::Noted { commit, .. } => Ok(commit),
            _ => Err(Error::Outdated(self.client.address())),
        }
    }

    pub(crate) async fn command(&self, shard: ShardId, command: Command) -> Result<(), Error> {
        if self.try_command(shard, command).await? { Ok(()) } else { Err(Error::Refused(shard)) }
    }

    /// Has a color enter a phase on all of its shards.
    pub(crate) async fn enter(&self, info: &ColorInfo, attempt: u64, phase: Phase) -> Result<(), Error> {
        let command = Command::Enter(PhaseChange { color: info.color, attempt, phase });
        try_join_all(shards_of(info).into_iter().map(|shard| self.command(shard, command.clone()))).await.map(drop)
    }

    /// The color that an id leads to by now; `None` if it was deleted.
    ///
    /// # Errors
    /// Those of the request.
    pub async fn locate(&self, color: Color) -> Result<Option<ColorInfo>, Error> {
        match self.client.locate(color).await.map_err(Error::from) {
            Err(Error::Failed(Failure::NoSuchColor(_))) => Ok(None),
            found => found.map(Some),
        }
    }

    /// Has a position serve in an epoch above `above`, and above the one that `after` has now. Gives that epoch.
    ///
    /// # Errors
    /// Those of the operations.
    pub async fn renew(&self, position: Position, mut above: Epoch, after: Option<Position>) -> Result<Epoch, Error> {
        // Asked once: a repeated request must not outbid the claim that it has brought about.
        if let Some(after) = after {
            above = above.max(self.operate(&Operation::Epoch(after)).await?);
        }
        self.operate(&Operation::Renew { position, above }).await
    }
}

pub(crate) fn shards_of(info: &ColorInfo) -> Vec<ShardId> {
    info.shards.iter().map(|info| info.shard).collect()
}
