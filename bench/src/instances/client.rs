//! The client of one instance, for either system.

use flexlog_client::{Client, ClientBuilder, Log};
use serde::{Deserialize, Serialize};

use super::rig::LOG;
use super::{System, nats};
use crate::Outcome;

/// Where clients connect.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Target {
    pub(super) system: System,
    /// For NATS, the stream's leader is the first.
    pub(super) addresses: Vec<String>,
}

impl Target {
    /// Connects the client with this index. Clients begin at the servers in turn.
    pub(super) async fn connect(&self, index: u32) -> Outcome<Writer> {
        let mut addresses = self.addresses.clone();
        addresses.rotate_left(index as usize % self.addresses.len());
        match self.system {
            System::Flexlog => Writer::flexlog(Client::builder(), &addresses).await,
            System::Nats => Ok(Writer::Nats(nats::Connection::open(&addresses[0]).await?)),
        }
    }
}

/// The 100 bytes that the client with this index appends.
pub(super) fn payload(index: u32) -> String {
    format!("{index:0100}")
}

pub(super) enum Writer {
    Flexlog(Client, Log),
    Nats(nats::Connection),
}

impl Writer {
    pub(super) async fn flexlog(builder: ClientBuilder, addresses: &[String]) -> Outcome<Self> {
        let client = builder.connect_any(addresses).await?;
        let log = client.color(LOG).await?;
        Ok(Self::Flexlog(client, log))
    }

    /// Appends a [`payload`], and returns its number.
    pub(super) async fn append(&mut self, index: u32) -> Outcome<u64> {
        match self {
            Self::Flexlog(_, log) => Ok(log.append(payload(index)).await?.to_raw()),
            Self::Nats(connection) => connection.publish(&payload(index)).await,
        }
    }

    pub(super) async fn close(self) {
        if let Self::Flexlog(client, _) = self {
            client.close().await;
        }
    }
}
