//! A connection to a cluster, for operations at its nodes and commands to its shards.

use std::sync::Arc;
use std::time::Duration;

use flexlog_client::transport::Answer;
use flexlog_client::{Client, ClientBuilder, ColorInfo, Failure};
use flexlog_protocol::api::Status;
use flexlog_protocol::transfer::{Ask, Command, Phase, PhaseChange};
use flexlog_protocol::{Color, Epoch, Position, ShardId};
use flexlog_tree_config::operations::Reservation;
use futures::future::try_join_all;
use serde::de::DeserializeOwned;
use tokio::sync::OnceCell;
use tokio::time::timeout;

use crate::Error;
use crate::control::Control;

/// Timeout for connecting to a process that may be down, and again for its status.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// A client, and a builder that connects to individual processes with the same credentials.
#[derive(Clone, Debug)]
pub struct Cluster {
    client: Client,
    pub(crate) builder: ClientBuilder,
    /// Whether its shards keep time, as of the first question.
    pub(crate) has_clocks: Arc<OnceCell<bool>>,
}

impl Cluster {
    /// Wraps a client and the builder that created it.
    #[must_use]
    pub fn new(client: Client, builder: ClientBuilder) -> Self {
        Self { builder: builder.cluster(client.cluster()), client, has_clocks: Arc::default() }
    }

    /// The underlying client.
    #[must_use]
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Connects to the process at `address`, which then receives the operations.
    ///
    /// # Errors
    /// The process is unreachable.
    pub async fn at(&self, address: &str) -> Result<Self, Error> {
        Ok(Self { client: self.builder.clone().connect(address).await?, ..self.clone() })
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

    /// Executes an operation at a node, and returns its reply.
    ///
    /// # Errors
    /// Those of the operation; [`Error::Unexpected`].
    pub async fn control<T: DeserializeOwned>(&self, operation: &Control) -> Result<T, Error> {
        let reply = self.client.operate(operation.encode()).await?;
        serde_json::from_slice(&reply).map_err(|_| Error::Unexpected(self.client.address()))
    }

    /// Like [`Cluster::control`]; `None` if the node lacks the operation.
    pub(crate) async fn control_if_supported<T: DeserializeOwned>(
        &self,
        operation: &Control,
    ) -> Result<Option<T>, Error> {
        match self.control(operation).await {
            Err(Error::Failed(Failure::Unsupported(_))) => Ok(None),
            reply => reply.map(Some),
        }
    }

    /// Removes the selected reservations of unfinished restores.
    ///
    /// # Errors
    /// Those of the operations.
    pub async fn release_names(&self, is_selected: impl Fn(&Reservation) -> bool) -> Result<(), Error> {
        let mut all = self.reservations().await?;
        all.retain(is_selected);
        for reservation in &all {
            self.control::<()>(&Control::Release(reservation.clone())).await?;
        }
        Ok(())
    }

    /// The names that restores have reserved.
    ///
    /// # Errors
    /// Those of the operation.
    pub async fn reservations(&self) -> Result<Vec<Reservation>, Error> {
        self.control(&Control::Reservations).await
    }

    /// Sends a command to a shard. Returns whether it was accepted.
    ///
    /// # Errors
    /// Those of the request.
    pub async fn try_command(&self, shard: ShardId, command: Command) -> Result<bool, Error> {
        match self.client.ask_shard(shard, Ask::Command(command)).await? {
            Answer::Noted { commit, .. } => Ok(commit),
            _ => Err(Error::Unexpected(self.client.address())),
        }
    }

    pub(crate) async fn command(&self, shard: ShardId, command: Command) -> Result<(), Error> {
        if self.try_command(shard, command).await? { Ok(()) } else { Err(Error::Refused(shard)) }
    }

    /// Sets a color's phase on all of its shards.
    pub(crate) async fn enter(&self, info: &ColorInfo, attempt: u64, phase: Phase) -> Result<(), Error> {
        let command = Command::Enter(PhaseChange { color: info.color, attempt, phase });
        try_join_all(shards_of(info).into_iter().map(|shard| self.command(shard, command.clone()))).await.map(drop)
    }

    /// The current color for an id, following moves; `None` if it was deleted.
    ///
    /// # Errors
    /// Those of the request.
    pub async fn locate(&self, color: Color) -> Result<Option<ColorInfo>, Error> {
        match self.client.locate(color).await.map_err(Error::from) {
            Err(Error::Failed(Failure::NoSuchColor(_))) => Ok(None),
            found => found.map(Some),
        }
    }

    /// Makes a position serve in an epoch above both `above` and the current epoch of `after`. Returns that epoch.
    ///
    /// # Errors
    /// Those of the operations.
    pub async fn renew(&self, position: Position, mut above: Epoch, after: Option<Position>) -> Result<Epoch, Error> {
        // Read only once, or a retry would exceed the claim that the first attempt caused.
        if let Some(after) = after {
            above = above.max(self.control(&Control::Epoch(after)).await?);
        }
        self.control(&Control::Renew { position, above }).await
    }
}

pub(crate) fn shards_of(info: &ColorInfo) -> Vec<ShardId> {
    info.shards.iter().map(|info| info.shard).collect()
}
