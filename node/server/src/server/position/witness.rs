//! Indirect heartbeats: a standby that cannot reach a holder asks other servers to try.

use std::time::Duration;

use flexlog_admin::control::Control;
use flexlog_protocol::api::{Answer, Request};
use flexlog_protocol::{Epoch, Position};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::timeout;

use crate::server::cluster::dialer::Dialer;
use crate::server::colors::catalog::Catalog;
use crate::server::mode::Mode;

/// How long a witness waits for the holder. The standby waits twice as long for the witness.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether the holder answers any of the witnesses.
pub(super) async fn any_reaches(dialer: &Dialer, witnesses: &[String], position: Position, epoch: Epoch) -> bool {
    let request = Request::Operation { id: 1, json: Control::ProbeHolder(position, epoch).encode() };
    let mut answers = FuturesUnordered::new();
    for address in witnesses {
        answers.push(timeout(2 * PROBE_TIMEOUT, exchange(dialer, address, request.clone())));
    }
    while let Some(answer) = answers.next().await {
        if let Ok(Some(Answer::Aux { value: Some(reply), .. })) = answer
            && matches!(serde_json::from_slice(&reply), Ok(true))
        {
            return true;
        }
    }
    false
}

/// Whether the position's holder, of this epoch or a later one, answers a heartbeat from this server.
pub(in crate::server) async fn probe_holder(catalog: &Catalog, mode: &Mode, position: Position, epoch: Epoch) -> bool {
    let holder = catalog.tree().position(position).and_then(|record| record.holder.clone());
    let Some((holder, dialer)) = holder.filter(|holder| holder.epoch >= epoch).zip(mode.dialer()) else { return false };
    let answer = timeout(PROBE_TIMEOUT, exchange(dialer, &holder.address, Request::Ping { id: 1 })).await;
    matches!(answer, Ok(Some(Answer::Pong { holder: true, .. })))
}

/// Sends one request over a new connection, and returns the first answer that is not a keep-alive.
pub(super) async fn exchange(dialer: &Dialer, address: &str, request: Request) -> Option<Answer> {
    let mut connection = dialer.dial(address).await.ok()?;
    connection.sender.send(&mut vec![request]).await.ok()?;
    let mut answers = Vec::new();
    while answers.is_empty() && connection.receiver.recv(&mut answers).await.ok()? {
        answers.retain(|answer| !matches!(answer, Answer::Pong { id: 0, .. }));
    }
    answers.into_iter().next()
}
