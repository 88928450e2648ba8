//! Finding a domain's leader, and staying connected to it.

use std::sync::Arc;
use std::time::Duration;

use flexlog_edge::message::Answer;
use flexlog_protocol::net::Receiver;

use super::Link;
use crate::net::{Frame, FromPrimary, ToPrimary, Transport};
use crate::outbox::{Outbox, outbox};

/// A leader says every 300 ms that it still leads. After this long without a byte it is left.
const SILENCE: Duration = Duration::from_millis(1500);
const PAUSE: Duration = Duration::from_millis(50);

/// The way to the primaries.
#[derive(Clone)]
pub(crate) struct Route {
    pub(crate) primaries: Vec<String>,
    pub(crate) transport: Transport,
    /// What is added to each round trip.
    pub(crate) rtt: Duration,
}

enum Ended {
    Elsewhere(Option<String>),
    Lost(String),
}

pub(super) async fn keep(link: Arc<Link>, route: Route) {
    // A leader that has just fallen silent is still named by the others for a while, and would cost a timeout each time.
    let mut lost = None;
    for given in route.primaries.iter().cycle() {
        let mut address = given.clone();
        for is_named in [false, true] {
            match converse(&link, &route, &address).await {
                Ended::Elsewhere(leader) => {
                    link.disconnected(format!("the primary at {address} does not lead: see `flexlog-edge status`"));
                    match leader
                        .filter(|leader| !is_named && *leader != address && lost.take().as_ref() != Some(leader))
                    {
                        Some(leader) => address = leader,
                        None => break,
                    }
                }
                Ended::Lost(why) => {
                    link.disconnected(why);
                    lost = Some(address);
                    break;
                }
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
}

async fn converse(link: &Link, route: &Route, address: &str) -> Ended {
    let mut connection = match route.transport.dial(address, ToPrimary::Open(link.domain.clone())).await {
        Ok(connection) => connection,
        Err(why) => return Ended::Lost(why),
    };
    let ((requests, mut to_send), (answers, mut arrived)) = (outbox(route.rtt / 2), outbox(route.rtt / 2));
    link.connected(requests);
    let deliver = async {
        while let Some(answers) = arrived.next().await {
            link.received(answers);
        }
    };
    // What has come is delivered before the end is told.
    let receive = async { tokio::join!(receive(&mut *connection.receiver, answers, address), deliver).0 };
    tokio::select! {
        ended = receive => ended,
        sent = to_send.send_all(&mut *connection.sender) => Ended::Lost(match sent {
            Ok(()) => format!("the primary at {address} does not take what is sent: see whether it is overloaded"),
            Err(error) => error.to_string(),
        }),
    }
}

async fn receive(receiver: &mut dyn Receiver<Frame<FromPrimary>>, answers: Outbox<Answer>, address: &str) -> Ended {
    let mut came = Vec::new();
    loop {
        let before = receiver.received_bytes();
        match tokio::time::timeout(SILENCE, receiver.recv(&mut came)).await {
            Ok(Ok(true)) => {}
            Ok(Ok(false)) => return Ended::Lost(format!("the primary at {address} has closed the connection")),
            Ok(Err(error)) => return Ended::Lost(error.to_string()),
            Err(_) if receiver.received_bytes() > before => {}
            Err(_) => {
                return Ended::Lost(format!("the primary at {address} is silent: see whether it reaches the log"));
            }
        }
        for Frame(message) in came.drain(..) {
            match message {
                FromPrimary::Answer(answer) => {
                    let bytes = answer.bytes();
                    if !answers.push(answer, bytes) {
                        return Ended::Lost("this edge does not keep up with its answers: add an edge".to_owned());
                    }
                }
                FromPrimary::Elsewhere(leader) => return Ended::Elsewhere(leader),
                FromPrimary::Refused(why) => return Ended::Lost(why),
                FromPrimary::Report(_) => {}
            }
        }
    }
}
