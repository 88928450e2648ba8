//! Finds the voters and their leader.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use flexlog_net::{ConnectError, Connection, NetError, Receiver};
use flexlog_protocol::ClusterId;
use futures::StreamExt;
use futures::future::Either;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::Id;
use super::network::{Call, Role, VoterStatus, answer, question};
use super::pace::Pace;
use crate::record::Voter;
use crate::stores::served::link::{Link, Lost};
use crate::stores::served::message::{MetadataAnswer, MetadataRequest, Reply};
use crate::stores::served::{AskingConnection, Dial};

/// With a shorter time, a response that waits for a disk would count as lost.
const MIN_DETECT: Duration = Duration::from_millis(300);

/// Connects to processes of the cluster, for the metadata.
#[async_trait]
pub trait Connect: Send + Sync + 'static {
    /// A new connection to the process at `address`, its handshake done.
    ///
    /// # Errors
    /// [`ConnectError`].
    async fn connect(&self, address: &str) -> Result<AskingConnection, ConnectError>;
}

/// The cluster that a running process belongs to.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Identity {
    /// The cluster's id.
    pub cluster: ClusterId,
    /// The name in the process's topology file. `None` if that has none, or the process is of an earlier release.
    pub name: Option<String>,
}

/// What a voter reports to a root that has no voter's copy.
pub(super) struct Probe {
    pub(super) has_copy: bool,
    pub(super) cluster: Option<ClusterId>,
}

/// The cluster that the other side named in its handshake, if it knows one.
fn peer_cluster(connection: &AskingConnection) -> Option<ClusterId> {
    Some(connection.hello.cluster).filter(|cluster| *cluster != ClusterId::default())
}

fn reason(error: ConnectError) -> String {
    match error {
        // Its advice is for clients.
        ConnectError::Unreachable { source, .. } => source.to_string(),
        other => other.to_string(),
    }
}

/// Knows the voters, from the cluster's file and from the metadata, and dials their leader.
pub struct Locator {
    connect: Arc<dyn Connect>,
    detect: Duration,
    configured: Mutex<Vec<Voter>>,
    learned: Mutex<Vec<Voter>>,
    /// The name of the last leader that was replaced while it did not answer.
    abandoned: watch::Sender<String>,
    pace: Arc<Mutex<Pace>>,
    /// Whether the voters are `flexlog serve` nodes, for which other commands apply.
    is_of_nodes: bool,
}

/// The answers of a leader. They end when it is abandoned, since a frozen process does not close its connections.
struct UntilAbandoned {
    answers: Box<dyn Receiver<MetadataAnswer>>,
    leader: String,
    abandoned: watch::Receiver<String>,
}

#[async_trait]
impl Receiver<MetadataAnswer> for UntilAbandoned {
    async fn recv(&mut self, into: &mut Vec<MetadataAnswer>) -> Result<bool, NetError> {
        let abandoned = async {
            while self.abandoned.changed().await.is_ok() {
                if *self.abandoned.borrow() == self.leader {
                    return Some(());
                }
            }
            None
        };
        tokio::select! {
            biased;
            received = self.answers.recv(into) => received,
            Some(()) = abandoned => Ok(false),
        }
    }

    async fn discard(&mut self) {
        self.answers.discard().await;
    }

    fn received_bytes(&self) -> u64 {
        self.answers.received_bytes()
    }
}

impl Locator {
    /// `configured`: the voters of the cluster's file. A silent leader is replaced after about `detect`.
    pub fn new(connect: impl Connect, configured: Vec<Voter>, detect: Duration) -> Self {
        let configured = Mutex::new(configured);
        let (learned, abandoned, pace) = Default::default();
        Self {
            connect: Arc::new(connect),
            detect: detect.max(MIN_DETECT),
            configured,
            learned,
            abandoned,
            pace,
            is_of_nodes: false,
        }
    }

    /// Makes errors give the advice for a cluster of `flexlog serve` nodes.
    #[must_use]
    pub fn of_nodes(self) -> Self {
        Self { is_of_nodes: true, ..self }
    }

    /// The command that shows the voters.
    pub(super) fn status_command(&self) -> &'static str {
        if self.is_of_nodes { "flexlog status" } else { "flexlog metadata status" }
    }

    /// Closes this process's connections to a former leader, so that their users look for the next one.
    pub(super) fn abandon(&self, leader: &Voter) {
        self.abandoned.send_replace(leader.name.clone());
    }

    /// Replaces the voters that were passed to [`Locator::new`]. Their addresses are tried before the metadata's.
    pub fn configure(&self, voters: Vec<Voter>) {
        *self.configured.lock() = voters;
    }

    fn configured(&self) -> Vec<Voter> {
        self.configured.lock().clone()
    }

    /// Records the voters that the metadata names. Ignores an empty list.
    pub fn learn(&self, voters: Vec<Voter>) {
        if !voters.is_empty() {
            *self.learned.lock() = voters;
        }
    }

    /// The voters last learned from the metadata, or else those of the file. Empty if it is not known to be replicated.
    #[must_use]
    pub fn voters(&self) -> Vec<Voter> {
        let learned = self.learned.lock();
        if learned.is_empty() { self.configured() } else { learned.clone() }
    }

    pub(super) fn detect(&self) -> Duration {
        self.detect
    }

    /// When a ping is late.
    pub(super) fn ping_timeout(&self) -> Duration {
        self.detect * 2 / 3 + self.delay()
    }

    pub(super) fn record_ping(&self, time: Duration) {
        let time = time.min(self.ping_timeout());
        self.pace.lock().record_ping(time);
    }

    pub(super) fn record_heartbeat(&self, follower: &Voter, time: Duration) {
        let (time, voters) = (time.min(self.ping_timeout()), self.voters().len());
        self.pace.lock().record_heartbeat(&follower.address, time, voters);
    }

    /// The extra time that round trips have needed lately.
    pub(super) fn delay(&self) -> Duration {
        self.pace.lock().delay(self.detect)
    }

    /// How long a dial may take if there is an alternative to it.
    pub(super) fn dial_timeout(&self) -> Duration {
        let pace = self.pace.lock();
        self.detect + pace.delay(self.detect) + pace.dial_time()
    }

    /// Like [`Locator::dial_timeout`], but from recent dials alone.
    pub(super) fn dial_timeout_without_pings(&self) -> Duration {
        self.detect + 2 * self.pace.lock().dial_time()
    }

    /// A silent host is pinged after this time, and disconnected after twice this time.
    pub(super) fn silence(&self) -> Duration {
        self.detect + self.dial_timeout()
    }

    /// How long a host may take to answer a [`Call`] that needs no snapshot.
    pub(super) fn patience(&self) -> Duration {
        3 * self.detect + self.dial_timeout()
    }

    /// Connects in a separate task, because a cancelled handshake logs a warning on the other side.
    async fn connect_to(&self, address: &str) -> Result<AskingConnection, ConnectError> {
        let (connect, pace, target) = (Arc::clone(&self.connect), Arc::clone(&self.pace), address.to_owned());
        let begun = Instant::now();
        let dial = tokio::spawn(async move {
            connect.connect(&target).await.inspect(|_| pace.lock().record_dial(&target, begun.elapsed()))
        });
        dial.await.map_err(|error| ConnectError::Unreachable { address: address.to_owned(), source: error.into() })?
    }

    /// The file's address comes first: the metadata has a new one only after a leader was elected.
    async fn connect(&self, voter: &Voter) -> Result<AskingConnection, ConnectError> {
        let configured = self.configured();
        if let Some(moved) = configured.iter().find(|it| it.name == voter.name && it.address != voter.address)
            && let Ok(Ok(connection)) = timeout(self.dial_timeout(), self.connect_to(&moved.address)).await
        {
            return Ok(connection);
        }
        self.connect_to(&voter.address).await
    }

    /// Opens a link to a voter. It closes if another process has answered, so that its user dials again. Calls need not
    /// wait for that check, since they name the member that they are for.
    pub(super) async fn link(&self, voter: &Voter) -> Result<Arc<Link>, String> {
        // No failover waits for this link to close, and new dials only add to the load of a starved voter.
        let link = Arc::new(Link::open(self.connect(voter).await.map_err(reason)?, self.patience()));
        let reply = link.ask(link.fresh_id(), question(&Call::Name)?).await;
        let reply = reply.map_err(|(Lost::NotSent(why) | Lost::InDoubt(why))| why)?;
        let (checked, expected) = (Arc::downgrade(&link), voter.name.clone());
        tokio::spawn(async move {
            // Earlier releases fail the call.
            if let Ok(Ok(name)) = reply.await.map(answer::<String>)
                && name != expected
                && let Some(link) = checked.upgrade()
            {
                link.close(&format!("'{name}' is at that address"));
            }
        });
        Ok(link)
    }

    /// Whether a voter's port answers a new connection. A refused handshake counts: with expired certificates, no other
    /// leader would do better, and the existing connections still work.
    pub(super) async fn is_dialable(&self, voter: &Voter, within: Duration) -> bool {
        matches!(timeout(within, self.connect(voter)).await, Ok(Ok(_) | Err(ConnectError::Refused { .. })))
    }

    /// Asks the member `id` which voters it can dial. On its link, the call would delay appends.
    pub(super) async fn dialable_from(&self, id: Id, voter: &Voter) -> Option<BTreeSet<Id>> {
        let asked = self.ask(self.connect(voter), Call::Dialable(id));
        Some(timeout(2 * self.dial_timeout(), asked).await.ok()?.ok()?.1)
    }

    /// Makes the first call on a new connection.
    async fn ask<T: DeserializeOwned>(
        &self,
        connecting: impl Future<Output = Result<AskingConnection, ConnectError>>,
        call: Call,
    ) -> Result<(AskingConnection, T), String> {
        let (connection, reply) = self.exchange(connecting, call).await?;
        Ok((connection, answer(reply)?))
    }

    /// Like [`Locator::ask`], but fails only if no reply arrives.
    async fn exchange(
        &self,
        connecting: impl Future<Output = Result<AskingConnection, ConnectError>>,
        call: Call,
    ) -> Result<(AskingConnection, Reply), String> {
        let asked = async {
            let (mut connection, mut answers) = (connecting.await.map_err(reason)?, Vec::new());
            let request = MetadataRequest { id: 1, question: question(&call)? };
            connection.sender.send(&mut vec![request]).await.map_err(|error| error.to_string())?;
            while answers.is_empty() && connection.receiver.recv(&mut answers).await.map_err(|e| e.to_string())? {
                answers.retain(|answer| answer.reply != Reply::Pong);
            }
            let reply =
                answers.pop().ok_or("it closed the connection: it is stopping, or its program must be updated")?;
            Ok((connection, reply.reply))
        };
        // A slow dial suggests that the answer will be as slow.
        let within = self.patience() + self.pace.lock().dial_time();
        timeout(within, asked).await.map_err(|_| "it did not answer in time")?
    }

    /// Whether a process has a copy, and whether it knows a cluster.
    pub(super) async fn probe(&self, voter: &Voter) -> Option<Probe> {
        let (connection, status) = self.ask::<VoterStatus>(self.connect(voter), Call::Status).await.ok()?;
        Some(Probe { has_copy: status.role != Role::Empty, cluster: peer_cluster(&connection) })
    }

    /// Asks the process at `address` for its cluster. `None` if it does not answer, or has no cluster yet.
    pub async fn identify(&self, address: &str) -> Option<Identity> {
        let (connection, reply) = self.exchange(self.connect_to(address), Call::ClusterName).await.ok()?;
        Some(Identity { cluster: peer_cluster(&connection)?, name: answer(reply).unwrap_or_default() })
    }

    /// Asks a voter for its status.
    ///
    /// # Errors
    /// A message if the voter is unreachable or refuses the call.
    pub async fn status(&self, voter: &Voter) -> Result<VoterStatus, String> {
        Ok(self.ask(self.connect(voter), Call::Status).await?.1)
    }
}

#[async_trait]
impl Dial for Arc<Locator> {
    /// Asks all voters at once. Each answers as soon as it leads, so this waits no longer than the election takes.
    async fn dial(&self) -> Result<AskingConnection, ConnectError> {
        let voters: BTreeSet<Voter> = self.voters().into_iter().chain(self.configured()).collect();
        let lead = async |voter: &Voter| {
            let asked = self.ask::<()>(self.connect_to(&voter.address), Call::Lead).await;
            let (connection, ()) = asked.map_err(|why| format!("{} at {}: {why}", voter.name, voter.address))?;
            let (leader, abandoned) = (voter.name.clone(), self.abandoned.subscribe());
            let receiver = Box::new(UntilAbandoned { answers: connection.receiver, leader, abandoned });
            Ok::<_, String>(Connection { receiver, ..connection })
        };
        // The leader may be at a new address, which only the metadata has: ask the other voters for it.
        let moved = async |voter: &Voter| {
            tokio::time::sleep(self.detect).await;
            let wanted = self.status(voter).await.map_err(|_| String::new())?.wanted;
            let moved = wanted.iter().filter(|voter| !voters.contains(*voter));
            let answers = futures::future::join_all(Vec::from_iter(moved.map(&lead))).await;
            answers.into_iter().find_map(Result::ok).ok_or_else(String::new)
        };
        let (mut asked, mut reasons) = (FuturesUnordered::new(), BTreeSet::new());
        for voter in &voters {
            asked.extend([Either::Left(lead(voter)), Either::Right(moved(voter))]);
        }
        while let Some(answer) = asked.next().await {
            match answer {
                Ok(connection) => return Ok(connection),
                Err(why) => !why.is_empty() && reasons.insert(why),
            };
        }
        let source = std::io::Error::other(format!("none of them leads ({})", Vec::from_iter(reasons).join("; ")));
        Err(ConnectError::Unreachable { address: self.address(), source })
    }

    fn address(&self) -> String {
        Vec::from_iter(self.voters().into_iter().map(|voter| voter.name)).join(", ")
    }

    fn what(&self) -> String {
        format!("the metadata replicated over {}", self.address())
    }

    fn advice(&self) -> &'static str {
        if self.is_of_nodes {
            "Check with `flexlog status` that most of these nodes run and reach one another. If most have lost their \
             folders, see docs/operate/recovery.md"
        } else {
            "Check with `flexlog metadata status` that most of these processes run and reach one another"
        }
    }

    fn silence(&self) -> Option<Duration> {
        Some(Locator::silence(self))
    }
}
