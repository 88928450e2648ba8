//! The lifecycle of one process's copy of the metadata, and the handling of calls from other processes.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use flexlog_protocol::ClusterId;
use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use serde_json::Value as Json;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::host_handle::HostHandle;
use super::locator::Probe;
use super::member::{Member, json};
use super::network::{Call, Role, VoterStatus};
use super::storage::Storage;
use super::{Id, Locator, blocking, journal};
use crate::key::{Key, Value};
use crate::metadata::{Metadata, ReadError, Revision};
use crate::operations::{self, OperationError};
use crate::record::Voter;
use crate::stores::journal::{Embedded, OpenError};
use crate::stores::served::message::{MetadataAnswer, Question, Reply};
use crate::stores::served::{self, Dispute, ServeError, ServingConnection};

/// Log filters name this target, so it does not follow the module path.
const LOG_TARGET: &str = "flexlog_tree_config::embedded::raft::host";

/// The polling interval for conditions that have no notification.
const POLL_EVERY: Duration = Duration::from_millis(20);
/// How often a wait for other voters is logged.
const WARN_EVERY: Duration = Duration::from_secs(5);

/// One process's share of the metadata: none, the only copy, or a voter's copy. Must be used inside a tokio runtime,
/// and [stopped](Host::stop).
pub struct Host {
    folder: PathBuf,
    /// The name of its process.
    name: String,
    cluster_name: OnceLock<String>,
    locator: Arc<Locator>,
    copy: watch::Sender<Copy>,
    /// Held while `copy` changes.
    changing: tokio::sync::Mutex<()>,
    /// Held while its process starts.
    starting: tokio::sync::Mutex<()>,
    /// Why the metadata cannot be replicated at the moment.
    trouble: Mutex<Option<String>>,
    tasks: Mutex<JoinSet<()>>,
}

#[derive(Clone)]
enum Copy {
    Empty,
    Single(Arc<Embedded>, Arc<served::Server>),
    Member(Arc<Member>),
    Stopped,
}

/// The root cannot start serving the metadata.
#[derive(Debug, thiserror::Error)]
pub enum FoundError {
    /// Its folder cannot be used.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// Its journal is from before the metadata was replicated.
    #[error(
        "{} is not a voter's copy, but the metadata is replicated, and '{voter}' has one. If the voters' \
         metadata is the right one, move this folder away, and the process gets a new copy. To keep this one instead, \
         stop all processes, and move the folder `metadata` of each other voter away",
        folder.display()
    )]
    Superseded {
        /// The root's metadata folder.
        folder: PathBuf,
        /// A process that has a copy.
        voter: String,
    },
}

impl Host {
    /// Opens the host of the process `name`. If `folder` has a voter's copy, the host joins its Raft group at once.
    ///
    /// # Errors
    /// The copy cannot be opened.
    pub async fn open(folder: PathBuf, name: String, locator: Arc<Locator>) -> Result<Arc<Self>, OpenError> {
        let (copy, (changing, starting, trouble, tasks)) = (watch::Sender::new(Copy::Empty), Default::default());
        let host = Arc::new(Self {
            folder,
            name,
            cluster_name: OnceLock::new(),
            locator,
            copy,
            changing,
            starting,
            trouble,
            tasks,
        });
        if journal::is_of_voter(&host.folder) {
            host.reopen().await?;
        }
        Ok(host)
    }

    /// Sets the name that [`Locator::identify`] reports for this process. Only the first call has an effect.
    pub fn set_cluster_name(&self, name: &str) {
        self.cluster_name.get_or_init(|| name.to_owned());
    }

    /// Marks its process as starting until the result is dropped.
    ///
    /// A process votes shortly before it accepts clients. Status requests wait up to twice the detection time for that,
    /// so that a script which waits for all voters is not turned away by its next command.
    pub async fn starting(&self) -> impl Sized {
        self.starting.lock().await
    }

    /// The cluster of its copy, if that is a voter's copy.
    #[must_use]
    pub fn cluster(&self) -> Option<ClusterId> {
        self.member()?.cluster()
    }

    /// Makes the root's process serve the metadata alone, until that names voters. Does nothing if a voter has a copy.
    ///
    /// A root with metadata first waits until most voters report that they have no copy. A root without metadata would
    /// create a new cluster, so it waits for all voters: a silent one may have the last copy of an existing cluster.
    ///
    /// # Errors
    /// Any [`FoundError`].
    pub async fn found(self: &Arc<Self>) -> Result<(), FoundError> {
        self.found_without(&[]).await
    }

    /// Like [`Host::found`], where the voters in `known_empty` have no data. They need only answer to form a majority.
    ///
    /// # Errors
    /// Any [`FoundError`].
    pub async fn found_without(self: &Arc<Self>, known_empty: &[Voter]) -> Result<(), FoundError> {
        let changing = self.changing.lock().await;
        if !matches!(*self.copy.borrow(), Copy::Empty) {
            return Ok(());
        }
        let stored = self.folder.join("journal").exists().then(|| Embedded::open(&self.folder)).transpose()?;
        let mut own = None;
        if let Some(store) = &stored
            && let Ok(Some(cluster)) = operations::cluster(store).await
        {
            self.locator.learn(cluster.voters());
            own = Some(cluster.id);
        }
        if let Some((voter, probe)) = self.voter_with_copy(own.is_none(), known_empty).await {
            if let Some(why) = other_cluster(own, probe.cluster, &format!("the copy of '{voter}'")) {
                return Err(OpenError::io("use", &self.folder, std::io::Error::other(why)).into());
            }
            return stored.map_or(Ok(()), |_| Err(FoundError::Superseded { folder: self.folder.clone(), voter }));
        }
        self.serve_alone(stored.map_or_else(|| Embedded::open(&self.folder), Ok)?);
        drop(changing);
        self.spawn_replication();
        Ok(())
    }

    /// Waits for a voter that has a copy, or until enough have none. `is_new`: the root would create a cluster.
    async fn voter_with_copy(&self, is_new: bool, known_empty: &[Voter]) -> Option<(String, Probe)> {
        let voters = self.locator.voters();
        let others: Vec<&Voter> = voters.iter().filter(|voter| voter.name != self.name).collect();
        let mut warned = Instant::now();
        loop {
            let probes = join_all(others.iter().map(|voter| self.locator.probe(voter))).await;
            let mut may_found = probes.iter().flatten().count() >= voters.len() / 2;
            let mut obstacles = Vec::new();
            for (voter, probe) in others.iter().zip(probes) {
                match probe {
                    Some(probe) if probe.has_copy => return Some((voter.name.clone(), probe)),
                    Some(Probe { cluster: Some(cluster), .. }) if is_new => {
                        may_found = false;
                        obstacles.push(format!("{} has records of cluster {cluster}", voter.name));
                    }
                    Some(_) => {}
                    None => {
                        may_found &= !is_new || known_empty.contains(voter);
                        obstacles.push(format!("{} at {} does not answer", voter.name, voter.address));
                    }
                }
            }
            if may_found {
                return None;
            }
            if warned.elapsed() >= WARN_EVERY {
                warned = Instant::now();
                let needed = if is_new { "all voters of a new cluster" } else { "most voters" };
                tracing::warn!(
                    target: LOG_TARGET,
                    "waiting for a voter that has the metadata, or for {needed}: {}. Start the other voters, and check \
                     that {} is on the right volume",
                    obstacles.join("; "),
                    self.folder.display()
                );
            }
            sleep(5 * POLL_EVERY).await;
        }
    }

    /// Completes with an error message if its copy turns out to be an earlier one. It no longer votes then, and its
    /// process should exit.
    pub async fn refused(&self) -> String {
        drop(self.copy.subscribe().wait_for(|copy| matches!(copy, Copy::Member(_))).await);
        let Some(member) = self.member() else { return std::future::pending().await };
        // The sender lives in `member`.
        drop(member.storage.progress().wait_for(|progress| progress.is_stale || progress.is_outvoted).await);
        member.storage.refusal().unwrap_or_default()
    }

    /// Whether its copy is [refused](Self::refused) because it has commits that the leader lacks.
    #[must_use]
    pub fn is_outvoted(&self) -> bool {
        self.member().is_some_and(|member| member.storage.progress().borrow().is_outvoted)
    }

    async fn logging<T>(&self, what: &str, wait: impl Future<Output = T>) -> T {
        let mut wait = std::pin::pin!(wait);
        loop {
            match timeout(WARN_EVERY, &mut wait).await {
                Ok(done) => return done,
                Err(_) => tracing::warn!(target: LOG_TARGET, voters = served::Dial::address(&self.locator), "{what}"),
            }
        }
    }

    fn serve_alone(&self, store: Embedded) {
        let store = Arc::new(store);
        self.copy.send_replace(Copy::Single(Arc::clone(&store), Arc::new(served::Server::new(store))));
    }

    pub(super) fn single(&self) -> Option<Arc<Embedded>> {
        if let Copy::Single(store, _) = &*self.copy.borrow() { Some(Arc::clone(store)) } else { None }
    }

    fn member(&self) -> Option<Arc<Member>> {
        if let Copy::Member(member) = &*self.copy.borrow() { Some(Arc::clone(member)) } else { None }
    }

    /// Not `async`, for the same reason as [`Host::reopen`].
    fn spawn_replication(self: &Arc<Self>) {
        self.tasks.lock().spawn(Arc::clone(self).replicate_when_wanted());
    }

    async fn replicate_when_wanted(self: Arc<Self>) {
        while let Some(store) = self.single() {
            // A failed store reports its error to all its users.
            let Ok(voters) = voters_once_named(&store).await else { return };
            let own = voters.iter().find(|voter| voter.name == self.name).cloned();
            let own = own.unwrap_or_else(|| Voter { name: self.name.clone(), address: String::new() });
            self.locator.learn(voters);
            let changing = self.changing.lock().await;
            self.copy.send_replace(Copy::Empty);
            close(store).await;
            let Err(error) = self.start_member(move |folder| Storage::found(folder, own)).await else {
                return drop(self.trouble.lock().take());
            };
            let trouble = format!("the metadata is not replicated yet: {error}");
            tracing::error!(target: LOG_TARGET, "{trouble}");
            *self.trouble.lock() = Some(trouble);
            match Embedded::open(&self.folder) {
                Ok(store) => self.serve_alone(store),
                Err(error) => {
                    tracing::error!(target: LOG_TARGET, "the metadata is not served: {error}. Restart this process");
                    return;
                }
            }
            drop(changing);
            sleep(WARN_EVERY).await;
        }
    }

    /// Boxed, so that Raft is compiled in this crate and not again in the server.
    fn reopen(&self) -> BoxFuture<'_, Result<Arc<Member>, OpenError>> {
        Box::pin(self.start_member(Storage::open))
    }

    async fn start_member(
        &self,
        open: impl FnOnce(&std::path::Path) -> Result<Storage, OpenError> + Send + 'static,
    ) -> Result<Arc<Member>, OpenError> {
        let folder = self.folder.clone();
        let started = Member::start(blocking(move || open(&folder)).await?, Arc::clone(&self.locator)).await;
        let member = Arc::new(started.map_err(|why| OpenError::io("use", &self.folder, std::io::Error::other(why)))?);
        self.copy.send_replace(Copy::Member(Arc::clone(&member)));
        let (working, name) = (Arc::clone(&member), self.name.clone());
        self.tasks.lock().spawn(async move {
            _ = tokio::join!(
                working.compact(),
                working.reconcile_members(&name),
                working.run_elections(),
                working.avoid_broken_links()
            );
        });
        Ok(member)
    }

    /// Stops its tasks, closes its connections, and unlocks the folder.
    pub async fn stop(&self) {
        let changing = self.changing.lock().await;
        let copy = self.copy.send_replace(Copy::Stopped);
        drop(changing);
        let mut tasks = std::mem::take(&mut *self.tasks.lock());
        tasks.shutdown().await;
        if let Copy::Member(member) = copy {
            member.stop().await;
        }
    }

    /// Makes the voter named `successor` the leader if this host leads, so that stopping it causes no election timeout.
    ///
    /// # Errors
    /// A message if that voter does not take over in time. This host may still lead then.
    pub async fn hand_over(&self, successor: &str) -> Result<(), String> {
        let Some(member) = self.member() else { return Ok(()) };
        let handover: BoxFuture<'_, _> = Box::pin(member.hand_over(successor));
        timeout(member.handover_timeout(), handover).await.map_err(|_| "it was not elected in time")?
    }

    /// The locator that tracks the voters.
    #[must_use]
    pub fn locator(&self) -> &Arc<Locator> {
        &self.locator
    }

    /// The role and revision of its copy.
    #[must_use]
    pub fn status(&self) -> VoterStatus {
        let alone = |role, revision| VoterStatus {
            role,
            revision,
            voting: Vec::new(),
            wanted: Vec::new(),
            warnings: Vec::from_iter(self.trouble.lock().clone()),
        };
        match self.copy.borrow().clone() {
            Copy::Empty | Copy::Stopped => alone(Role::Empty, Revision::default()),
            Copy::Single(store, _) => alone(Role::Single, store.shared.read().state.revision()),
            Copy::Member(member) => member.status(),
        }
    }

    /// Whether it has the only copy of the metadata.
    #[must_use]
    pub fn is_single(&self) -> bool {
        self.single().is_some()
    }

    /// Waits until its process is a voter, or is named as one.
    pub async fn is_needed(&self) {
        let is_named = || self.locator.voters().iter().any(|voter| voter.name == self.name);
        // The sender lives in `self`.
        let _ = self.copy.subscribe().wait_for(|copy| is_named() || matches!(copy, Copy::Member(_))).await;
    }

    /// The newest value of a key in its own copy, committed or not.
    #[must_use]
    pub fn newest(&self, key: &Key) -> Option<Value> {
        match &*self.copy.borrow() {
            Copy::Single(store, _) => store.shared.read().state.get(key).map(|found| found.value),
            Copy::Member(member) => member.storage.newest(key),
            Copy::Empty | Copy::Stopped => None,
        }
    }

    /// Its committed records, unless it is out of contact with the leader, whose history may then be another.
    #[must_use]
    pub fn state(&self) -> Option<crate::stores::journal::State> {
        match &*self.copy.borrow() {
            Copy::Single(store, _) => Some(store.shared.readable().ok()?.state.clone()),
            Copy::Member(member) if member.has_live_leader() && member.trouble().is_none() => {
                Some(member.storage.state().readable().ok()?.state.clone())
            }
            Copy::Member(_) | Copy::Empty | Copy::Stopped => None,
        }
    }

    /// The term, leader and index of its last log entry, committed or not. Raft elects the copy with the highest.
    #[must_use]
    pub fn last_entry(&self) -> Option<(u64, u64, u64)> {
        let Copy::Member(member) = self.copy.borrow().clone() else { return None };
        member.storage.last_log_id().map(|last| (last.leader_id.term, last.leader_id.node_id, last.index))
    }

    /// Whether its copy says that rights are on; `None` without a copy.
    #[must_use]
    pub fn has_rights(&self) -> Option<bool> {
        let policy = match &*self.copy.borrow() {
            Copy::Single(store, _) => store.shared.read().state.get(&Key::Access).map(|found| found.value),
            Copy::Member(member) => member.storage.newest(&Key::Access),
            Copy::Empty | Copy::Stopped => return None,
        };
        Some(matches!(policy, Some(Value::Access(policy)) if policy.is_on))
    }

    /// Waits until it has joined the group. Returns at once if it is not a voter.
    pub async fn votes(&self) {
        let is_done = || {
            self.member().is_some_and(|member| member.has_joined())
                || self.locator.voters().iter().all(|voter| voter.name != self.name)
        };
        let wait = async {
            while !is_done() {
                sleep(POLL_EVERY).await;
            }
        };
        let what = format!("waiting to join as a voter of the metadata: see `{}`", self.locator.status_command());
        self.logging(&what, wait).await;
    }

    /// Reports processes that have seen newer metadata. `None` unless this is the only copy.
    #[must_use]
    pub fn disputes(&self) -> Option<watch::Receiver<Option<Dispute>>> {
        if let Copy::Single(_, server) = &*self.copy.borrow() { Some(server.disputes()) } else { None }
    }

    /// The metadata handle for its own process: the local store while that is the only copy, and `remote` otherwise.
    #[must_use]
    pub fn metadata(self: &Arc<Self>, remote: Arc<dyn Metadata>) -> Arc<dyn Metadata> {
        Arc::new(HostHandle { host: Arc::clone(self), remote })
    }

    /// Serves one connection, of another host or of a process that uses the metadata, until one side ends it.
    ///
    /// # Errors
    /// Any [`ServeError`]; it affects only this connection.
    pub async fn serve(&self, connection: ServingConnection) -> Result<(), ServeError> {
        let mut copy = self.copy.subscribe();
        tokio::select! {
            served = self.answer_calls_boxed(connection) => served,
            () = async { drop(copy.wait_for(|copy| matches!(copy, Copy::Stopped)).await) } => Ok(()),
        }
    }

    /// Boxed like [`Host::reopen`].
    fn answer_calls_boxed(&self, connection: ServingConnection) -> BoxFuture<'_, Result<(), ServeError>> {
        Box::pin(self.answer_calls(connection))
    }

    async fn answer_calls(&self, mut connection: ServingConnection) -> Result<(), ServeError> {
        let (mut requests, mut snapshot) = (Vec::new(), String::new());
        while connection.receiver.recv(&mut requests).await? {
            if requests.first().is_some_and(|request| matches!(request.question, Question::Begin { .. })) {
                return self.serve_client(connection, requests).await;
            }
            for request in requests.drain(..) {
                let reply = match request.question {
                    Question::Raft(call) => {
                        let answer = self.answer(call, &mut snapshot);
                        Reply::Raft(with_keepalive(&mut connection, self.locator.detect(), answer).await?)
                    }
                    Question::Ping => Reply::Pong,
                    _ => {
                        let what = "sent a request before identifying itself";
                        return Err(ServeError::Protocol { peer: connection.peer, what });
                    }
                };
                connection.sender.send(&mut vec![MetadataAnswer { id: request.id, reply }]).await?;
            }
        }
        Ok(())
    }

    async fn serve_client(
        &self,
        mut connection: ServingConnection,
        first: Vec<served::MetadataRequest>,
    ) -> Result<(), ServeError> {
        let mut changes = self.copy.subscribe();
        let copy = changes.borrow_and_update().clone();
        match copy {
            Copy::Single(_, server) => tokio::select! {
                served = server.serve_from(connection, first) => served,
                _ = changes.changed() => Ok(()),
            },
            Copy::Member(member) => {
                let leads = member.lead_after(self.locator.detect() / 3);
                let Ok((leader, server)) = timeout(self.locator.detect(), leads).await else { return Ok(()) };
                tokio::select! {
                    served = server.serve_from(connection, first) => served,
                    () = leader.deposed() => Ok(()),
                }
            }
            Copy::Empty | Copy::Stopped => {
                let why = "this process does not store the metadata: check the root's address".to_owned();
                let reply = Reply::NotRead(ReadError::Unavailable { what: self.name.clone(), why });
                Ok(connection.sender.send(&mut vec![MetadataAnswer { id: served::link::PING, reply }]).await?)
            }
        }
    }

    async fn answer(&self, call: Json, snapshot: &mut String) -> Result<Json, String> {
        let unknown = |error| format!("'{}' does not know this call ({error}): update its program", self.name);
        match serde_json::from_value(call).map_err(unknown)? {
            Call::Lead => {
                json(timeout(3 * self.locator.detect(), self.serves()).await.map_err(|_| "it does not lead")?)
            }
            Call::Status => {
                if self.member().is_some_and(|member| member.has_live_leader()) {
                    drop(timeout(self.locator.silence(), self.starting.lock()).await);
                }
                json(self.status())
            }
            Call::Join { group, name, cluster } => json(self.join(group, &name, cluster).await?),
            Call::ClusterName => json(self.cluster_name.get()),
            Call::PreVote(request) => json(match self.member().filter(|member| member.id == request.to) {
                Some(member) => member.on_pre_vote(request).await,
                None => None,
            }),
            Call::IsLeaderLost(query) => {
                let member = self.member().filter(|member| member.id == query.to).ok_or("it has lost its copy")?;
                json(member.on_loss_query(&query))
            }
            Call::Name => json(&self.name),
            Call::Dialable(id) => {
                let member = self.member().filter(|member| member.id == id).ok_or("it has lost its copy")?;
                json(member.dialable().await)
            }
            Call::Member(id, rpc) => {
                let member = self.member().filter(|member| member.id == id).ok_or("it has lost its copy")?;
                member.answer(rpc, snapshot).await
            }
        }
    }

    /// Waits until it serves the metadata.
    async fn serves(&self) {
        let mut copy = self.copy.subscribe();
        drop(copy.wait_for(|copy| matches!(copy, Copy::Single(..) | Copy::Member(_))).await);
        if let Some(member) = self.member() {
            // A leader that has a majority at hand answers sooner than one that it has replaced.
            member.lead_after(2 * self.locator.detect()).await;
        }
    }

    async fn join(&self, group: Id, name: &str, cluster: Option<ClusterId>) -> Result<Id, String> {
        if name != self.name {
            return Err(format!("'{}' is at that address", self.name));
        }
        let _changing = self.changing.try_lock().map_err(|_| "it is starting")?;
        let copy = self.copy.borrow().clone();
        let own = self.single().map_or_else(|| self.cluster(), |store| journal::cluster_of(&store.shared.read().state));
        if let Some(why) = other_cluster(own, cluster, "the leader") {
            return Err(why);
        }
        let member = match copy {
            Copy::Empty => self.start_member(move |folder| Storage::create(folder, group)).await.map(Some),
            Copy::Member(member) => Ok(Some(member).filter(|member| member.group == group)),
            Copy::Single(..) | Copy::Stopped => Ok(None),
        };
        let other = || {
            format!(
                "{} has a separate history of the metadata, as after an export. Compare both sides with `{}`. Only if \
                 the leader's history is the right one, restart this voter without that folder",
                self.folder.display(),
                self.locator.status_command()
            )
        };
        let member = member.map_err(|error| error.to_string())?.ok_or_else(other)?;
        member.trouble().map_or(Ok(member.id), Err)
    }
}

/// An error message if both clusters are known and differ. `other` describes who belongs to `theirs`.
fn other_cluster(own: Option<ClusterId>, theirs: Option<ClusterId>, other: &str) -> Option<String> {
    let (own, theirs) = own.zip(theirs).filter(|(own, theirs)| own != theirs)?;
    Some(format!(
        "its metadata is of another cluster ({own}) than {other} ({theirs}). Keep both copies, and check the addresses \
         and data folders: `flexlog inspect` shows which cluster a replica's records belong to"
    ))
}

/// Waits for `work` and sends unsolicited pongs meanwhile, because installing a snapshot can take long.
async fn with_keepalive<T>(
    connection: &mut ServingConnection,
    every: Duration,
    work: impl Future<Output = T>,
) -> Result<T, ServeError> {
    let mut work = std::pin::pin!(work);
    loop {
        match timeout(every, &mut work).await {
            Ok(done) => return Ok(done),
            Err(_) => {
                let pong = MetadataAnswer { id: served::link::PING, reply: Reply::Pong };
                // Finish the work even if the connection fails.
                if let Err(error) = connection.sender.send(&mut vec![pong]).await {
                    work.await;
                    return Err(error.into());
                }
            }
        }
    }
}

async fn voters_once_named(store: &Embedded) -> Result<Vec<Voter>, OperationError> {
    let mut changes = store.watch(Revision::default()).await?;
    loop {
        match operations::cluster(store).await?.map(|cluster| cluster.voters()) {
            Some(voters) if !voters.is_empty() => return Ok(voters),
            _ => drop(changes.next().await?),
        }
    }
}

/// Waits for the requests that still use a store, and unlocks its folder.
async fn close(mut store: Arc<Embedded>) {
    loop {
        match Arc::try_unwrap(store) {
            Ok(last) => return blocking(move || drop(last)).await,
            Err(shared) => store = shared,
        }
        sleep(POLL_EVERY).await;
    }
}
