//! Connects to a cluster, or else asks a node that waits to start what it waits for.

use std::pin::pin;
use std::time::Duration;

use flexlog_admin::Cluster;
use flexlog_admin::health::lobby_of;
use flexlog_admin::node::NodeList;
use flexlog_client::{Client, ClientBuilder};
use flexlog_protocol::api::Status;
use flexlog_service::connect::CONNECT_TIMEOUT;
use tokio::time::sleep;

use super::TIMEOUT;
use crate::cli::{Common, Stop};

/// How long silent addresses may delay the question to the waiting nodes. By then a client has tried three.
const ASK_AFTER: Duration = Duration::from_secs(3);

/// Who has answered.
pub(in crate::cli) enum Reached {
    Cluster(Client),
    Waiting(Box<Waiting>),
}

/// A node that has a cluster, and serves no clients yet.
pub(in crate::cli) struct Waiting {
    pub(in crate::cli) address: String,
    pub(in crate::cli) status: Status,
    pub(in crate::cli) voters: NodeList,
}

pub(in crate::cli) async fn reach(common: &Common) -> Result<Reached, Stop> {
    let addresses = &common.address.cluster;
    let builder = common.builder(CONNECT_TIMEOUT)?;
    let mut lobby = pin!(ask(builder.clone(), addresses));
    let mut answer = None;
    let has_outage = async {
        sleep(ASK_AFTER).await;
        answer.insert(lobby.as_mut().await).take_if(|waiting| waiting.voters.outage.is_some())
    };
    let error = tokio::select! {
        connected = builder.connect(addresses) => match connected {
            Ok(client) => return Ok(Reached::Cluster(client)),
            Err(error) => error,
        },
        Some(waiting) = has_outage => return Ok(Reached::Waiting(waiting)),
    };
    let waiting = match answer {
        _ if !error.is_retryable() => None,
        Some(answer) => answer,
        None => lobby.await,
    };
    waiting.map(Reached::Waiting).ok_or_else(|| error.into())
}

async fn ask(builder: ClientBuilder, addresses: &str) -> Option<Box<Waiting>> {
    let builder = builder.connect_timeout(TIMEOUT).request_timeout(TIMEOUT);
    let client = builder.clone().connect(lobby_of(addresses)).await.ok()?;
    let address = client.address();
    let status = client.status().await.ok()?;
    let voters = Cluster::new(client, builder).nodes().await.ok()??;
    Some(Box::new(Waiting { address, status, voters }))
}
