//! While a shard may serve a deleted color, its deletion does not succeed, and its name is neither missing nor free.
//!
//! A shard that is cut off from the metadata keeps serving. Its numbers would overtake those of the new color, whose
//! records a reader would then skip (I17).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::rc::Rc;
use std::time::Duration;

use flexlog_admin::control::Control;
use flexlog_net::{ClientConnection, ConnectError};
use flexlog_protocol::api::{Answer, Failure, Request};
use flexlog_protocol::backoff::Backoff;
use flexlog_protocol::{Color, ReplicaId, ShardId, address};
use flexlog_tree_config::ColorRecord;
use flexlog_tree_config::nodes::NodeState;
use futures::StreamExt as _;
use futures::future::try_join_all;
use futures::stream::FuturesUnordered;
use tokio::net::{UdpSocket, lookup_host};
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

use super::batcher::Batcher;
use super::catalog::{Catalog, metadata_failure};
use crate::server::cluster::dialer::{DIAL_TIMEOUT, Dialer};
use crate::server::mode::Mode;

/// The most requests whose colors a shard is asked about at once.
const MAX_BATCH: usize = 256;
/// How often a replica is asked while it serves a color, and the pauses: its watch may be behind.
const TRIES: u32 = 8;
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(128));

/// A member has not refused the colors.
#[derive(Clone, Copy)]
struct Unconfirmed {
    /// Whether one still serves any of them.
    is_served: bool,
}

type Queue = Batcher<Vec<Color>, (), Unconfirmed>;

/// The colors that each shard is about to be asked about. A shard that is silent delays no other.
#[derive(Default)]
pub(crate) struct RefusalChecks(RefCell<BTreeMap<ShardId, Rc<Queue>>>);

impl RefusalChecks {
    fn of(&self, shard: ShardId) -> Rc<Queue> {
        Rc::clone(self.0.borrow_mut().entry(shard).or_insert_with(|| Rc::new(Batcher::new(MAX_BATCH))))
    }
}

/// Fails with a retryable error while a shard may still serve one of these deleted colors.
pub(crate) async fn check_deletions_are_known(catalog: &Catalog, mode: &Mode, colors: &[Color]) -> Result<(), Failure> {
    let mut records = Vec::new();
    for color in colors {
        records.extend(catalog.finder().any_version(*color).await.map_err(metadata_failure)?);
    }
    if records.is_empty() { Ok(()) } else { check_shards_refuse(catalog, mode, &records).await }
}

/// Like [`check_deletions_are_known`], given the records of colors whose tombstones this server's watch has applied.
/// So its tree lacks only replicas that start with those tombstones.
pub(crate) async fn check_shards_refuse(
    catalog: &Catalog,
    mode: &Mode,
    deleted: &[ColorRecord],
) -> Result<(), Failure> {
    let Some(dialer) = mode.dialer() else { return Ok(()) };
    let own = mode.replica().map(|(replica, _)| replica);
    let check = async |shard: ShardId| {
        let deleted: Vec<&ColorRecord> = deleted.iter().filter(|record| record.shards.contains(&shard)).collect();
        let Some(first) = deleted.first() else { return Ok(()) };
        let queue = catalog.refusal_checks().of(shard);
        let run = async |lists: Vec<Vec<Color>>| {
            check_refuses(dialer, catalog, shard, own, lists.concat()).await.map(|()| vec![(); lists.len()])
        };
        loop {
            match queue.submit(deleted.iter().map(|record| record.color).collect(), &run).await {
                Ok(Some(())) => return Ok(()),
                Ok(None) => {}
                Err(Unconfirmed { is_served }) => return Err(not_confirmed(shard, first.name.as_str(), is_served)),
            }
        }
    };
    let shards: Vec<ShardId> = catalog.tree().shards.iter().map(|record| record.shard).collect();
    try_join_all(shards.into_iter().map(check)).await?;
    for record in deleted {
        catalog.mark_checked(record.color);
    }
    Ok(())
}

/// Every member of the view must refuse: the others would pull an append that one has accepted, and commit it.
async fn check_refuses(
    dialer: &Dialer,
    catalog: &Catalog,
    shard: ShardId,
    own: Option<ReplicaId>,
    colors: Vec<Color>,
) -> Result<(), Unconfirmed> {
    let mut unconfirmed = Vec::new();
    let mut answers = FuturesUnordered::new();
    for record in catalog.tree().replicas_of(shard).filter(|record| Some(record.replica) != own) {
        let replica = record.replica;
        let address = record.addresses.first().cloned().unwrap_or_default();
        let asking = timeout(DIAL_TIMEOUT, serves(dialer.clone(), replica, address, colors.clone()));
        unconfirmed.push(replica);
        // In a task of its own, because a cancelled handshake logs a warning on the other side.
        answers.push(spawn_local(async move { (replica, asking.await.ok().flatten()) }));
    }
    let is_member = |id: &ReplicaId| catalog.tree().shard(shard).is_some_and(|it| it.view.members.contains(id));
    let mut applied = catalog.applied();
    let mut is_served = false;
    while unconfirmed.iter().any(is_member) {
        let answer = tokio::select! {
            answer = answers.next() => answer,
            // The shard may have dropped a silent member.
            Ok(()) = applied.changed() => continue,
        };
        match answer {
            Some(Ok((replica, Some(false)))) => unconfirmed.retain(|other| *other != replica),
            Some(Ok((_, Some(true)))) => is_served = true,
            Some(_) => {}
            None => return Err(Unconfirmed { is_served }),
        }
    }
    Ok(())
}

fn not_confirmed(shard: ShardId, name: &str, is_served: bool) -> Failure {
    Failure::NotReady(if is_served {
        format!(
            "shard {shard} still serves the deleted color '{name}': reconnect its replicas to the metadata, or stop \
             them"
        )
    } else {
        format!(
            "shard {shard} has not confirmed the deletion of color '{name}', and may still take its records: \
             reconnect or replace its silent replicas. If all are lost, run `flexlog cluster give-up {shard}`"
        )
    })
}

/// Whether a replica serves any of the colors; `None` if unknown. One that is down reads the tombstones when it starts.
async fn serves(dialer: Dialer, replica: ReplicaId, address: String, colors: Vec<Color>) -> Option<bool> {
    let (node, server) = address::split(&address);
    let is_quic = dialer.transport().is_quic();
    let dialed = tokio::select! {
        dialed = dialer.dial(&address) => dialed,
        Some(()) = udp_refusal(node), if is_quic => return Some(false),
    };
    match dialed {
        Ok(connection) => tells_any_tail(connection, colors).await,
        // With QUIC, this error is about the unused TCP port.
        Err(ConnectError::Unreachable { source, .. }) if source.kind() == ErrorKind::ConnectionRefused && !is_quic => {
            Some(false)
        }
        Err(_) if server.is_empty() => None,
        Err(_) => describe(&dialer, node).await?.lost.contains(&replica).then_some(false),
    }
}

async fn tells_any_tail(mut connection: ClientConnection, colors: Vec<Color>) -> Option<bool> {
    let mut served: BTreeMap<u64, Color> = (1..).zip(colors).collect();
    for attempt in 0..TRIES {
        if let Some(earlier) = attempt.checked_sub(1) {
            sleep(BACKOFF.delay(earlier)).await;
        }
        let mut requests: Vec<Request> = served.iter().map(|(&id, &color)| Request::Tail { id, color }).collect();
        connection.sender.send(&mut requests).await.ok()?;
        let mut answers = Vec::new();
        while answers.len() < served.len() {
            if !connection.receiver.recv(&mut answers).await.ok()? {
                return None;
            }
        }
        for answer in answers {
            match answer {
                Answer::Failed { id, why: Failure::NoSuchColor(_), .. } => _ = served.remove(&id),
                Answer::Tail { .. } => {}
                _ => return None,
            }
        }
        if served.is_empty() {
            return Some(false);
        }
    }
    Some(true)
}

/// Returns `Some` once each address of `node` has reported a closed UDP port, which the QUIC library ignores.
async fn udp_refusal(node: &str) -> Option<()> {
    for target in lookup_host(node).await.ok()? {
        let socket = UdpSocket::bind(if target.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).await.ok()?;
        socket.connect(target).await.ok()?;
        // A QUIC endpoint ignores a packet this short.
        socket.send(&[0]).await.ok()?;
        if socket.recv(&mut [0]).await.err()?.kind() != ErrorKind::ConnectionRefused {
            return None;
        }
    }
    Some(())
}

async fn describe(dialer: &Dialer, node: &str) -> Option<NodeState> {
    let request = Request::Operation { id: 1, json: Control::Describe.encode() };
    let Answer::Aux { value, .. } = ask(dialer.probe(node).await?, request).await? else { return None };
    serde_json::from_slice(&value?).ok()
}

pub(crate) async fn ask_tail_at(dialer: Dialer, address: String, color: Color) -> Option<Answer> {
    ask(dialer.probe(&address).await?, Request::Tail { id: 1, color }).await
}

async fn ask(mut connection: ClientConnection, request: Request) -> Option<Answer> {
    connection.sender.send(&mut vec![request]).await.ok()?;
    let mut answers = Vec::new();
    connection.receiver.recv(&mut answers).await.ok()?;
    answers.pop()
}
