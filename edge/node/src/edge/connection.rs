//! Finds a domain's leader, and stays connected to it.

use std::time::Duration;

use flexlog_edge::message::Answer;
use flexlog_net::Receiver;

use super::Link;
use crate::net::{AdminRequest, Frame, FromPrimary, Report, ToPrimary, Transport};
use crate::outbox::{Outbox, outbox};

/// A leader sends a heartbeat every 300 ms. After this long without a byte the edge looks for another.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(1500);
const RECONNECT_DELAY: Duration = Duration::from_millis(50);

/// The primaries, and how to reach them.
#[derive(Clone)]
pub(crate) struct Primaries {
    pub(crate) addresses: Vec<String>,
    pub(crate) transport: Transport,
    /// The delay that is added to each round trip.
    pub(crate) rtt: Duration,
}

impl Primaries {
    pub(crate) async fn admin_request(&self, admin_request: &AdminRequest) -> Result<Report, String> {
        self.transport.admin_request(&self.addresses, admin_request).await
    }
}

/// The reason why a connection has ended.
enum Ended {
    /// The primary does not lead, and may name the one that does.
    Redirected(Option<String>),
    /// No connection was established.
    Unreachable(String),
    Lost(String),
    /// The domain does not exist.
    Deleted,
    /// The link is closing, and the primary has received everything.
    Closed,
}

/// Reconnects until the link is closed or the domain is deleted.
pub(super) async fn maintain(link: &Link, primaries: &Primaries) {
    // Standbys still redirect to a leader that has just stopped responding, and each attempt would cost a timeout.
    let mut lost = None;
    let mut unreachable_in_a_row = 0;
    for listed in primaries.addresses.iter().cycle() {
        let mut address = listed.clone();
        for is_redirected in [false, true] {
            let ended = exchange(link, primaries, &address).await;
            if !is_redirected {
                unreachable_in_a_row =
                    if matches!(ended, Ended::Unreachable(_)) { unreachable_in_a_row + 1 } else { 0 };
                link.set_reaches_primary(unreachable_in_a_row < primaries.addresses.len());
            }
            match ended {
                Ended::Redirected(leader) => {
                    link.disconnected(format!("the primary at {address} does not lead: see `flexlog-edge status`"));
                    match leader {
                        Some(leader)
                            if !is_redirected && leader != address && lost.take().as_ref() != Some(&leader) =>
                        {
                            address = leader;
                        }
                        _ => break,
                    }
                }
                Ended::Unreachable(why) | Ended::Lost(why) => {
                    link.disconnected(why);
                    lost = Some(address);
                    break;
                }
                Ended::Deleted => return link.mark_deleted(),
                Ended::Closed => return link.stop(),
            }
        }
        tokio::time::sleep(RECONNECT_DELAY).await;
    }
}

/// Carries the link's messages over one connection.
async fn exchange(link: &Link, primaries: &Primaries, address: &str) -> Ended {
    let mut connection = match primaries.transport.dial(address, ToPrimary::Open(link.domain.clone())).await {
        Ok(connection) => connection,
        Err(why) => return Ended::Unreachable(why),
    };
    let (requests, mut to_send) = outbox(primaries.rtt / 2);
    let (answers, mut arrived) = outbox(primaries.rtt / 2);
    link.connected(address, requests);
    let deliver = async {
        while let Some(answers) = arrived.next().await {
            link.received(answers);
        }
    };
    // Answers that have arrived are delivered before the end is reported.
    let receive = async { tokio::join!(receive(&mut *connection.receiver, answers, address), deliver).0 };
    let sent = tokio::select! {
        ended = receive => return ended,
        sent = to_send.send_all(&mut *connection.sender) => sent,
    };
    match sent {
        Ok(()) if link.is_closing() => {
            if connection.sender.finish().await.is_ok() {
                connection.receiver.discard().await;
            }
            Ended::Closed
        }
        Ok(()) => Ended::Lost(format!("the primary at {address} does not read requests: see whether it is overloaded")),
        Err(error) => Ended::Lost(error.to_string()),
    }
}

async fn receive(receiver: &mut dyn Receiver<Frame<FromPrimary>>, answers: Outbox<Answer>, address: &str) -> Ended {
    let mut frames = Vec::new();
    loop {
        let before = receiver.received_bytes();
        match tokio::time::timeout(HEARTBEAT_TIMEOUT, receiver.recv(&mut frames)).await {
            Ok(Ok(true)) => {}
            Ok(Ok(false)) => return Ended::Lost(format!("the primary at {address} has closed the connection")),
            Ok(Err(error)) => return Ended::Lost(error.to_string()),
            Err(_) if receiver.received_bytes() > before => {}
            Err(_) => {
                return Ended::Lost(format!("the primary at {address} is silent: see whether it reaches the log"));
            }
        }
        for Frame(message) in frames.drain(..) {
            match message {
                FromPrimary::Answer(answer) => {
                    let bytes = answer.bytes();
                    if !answers.push(answer, bytes) {
                        return Ended::Lost("this edge does not keep up with its answers: add an edge".to_owned());
                    }
                }
                FromPrimary::Elsewhere(leader) => return Ended::Redirected(leader),
                FromPrimary::Refused(why) => return Ended::Lost(why),
                FromPrimary::Report(_) => return Ended::Deleted,
                FromPrimary::Deployments(_) | FromPrimary::Export(_) | FromPrimary::Details(_) => {}
            }
        }
    }
}
