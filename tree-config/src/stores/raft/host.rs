//! What one process has of the metadata: nothing, all of it alone, or a voter's copy.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use serde_json::Value as Json;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::host_handle::HostHandle;
use super::member::{Member, json};
use super::network::{Call, Role, VoterStatus};
use super::storage::Storage;
use super::{Id, Locator, blocking, journal, lock};
use crate::key::{Key, Value};
use crate::metadata::{Metadata, ReadError, Revision};
use crate::operations::{self, OperationError};
use crate::record::Voter;
use crate::stores::journal::{Embedded, OpenError};
use crate::stores::served::message::{MetadataAnswer, Question, Reply};
use crate::stores::served::{self, Dispute, ServeError, ServingConnection};

/// Log filters name this target, so it does not follow the module path.
const LOG_TARGET: &str = "flexlog_tree_config::embedded::raft::host";

/// How often something that has no event of its own is looked at.
const POLL_EVERY: Duration = Duration::from_millis(20);
/// How often a wait for other voters is logged.
const WARN_EVERY: Duration = Duration::from_secs(5);

/// One process's share of the metadata: none, the only copy, or a voter's copy. Must be used inside a tokio runtime,
/// and [stopped](Host::stop).
pub struct Host {
    folder: PathBuf,
    /// Of its process.
    name: String,
    locator: Arc<Locator>,
    copy: watch::Sender<Copy>,
    /// Held while `copy` changes.
    changing: tokio::sync::Mutex<()>,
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

/// The root cannot begin to serve the metadata.
#[derive(Debug, thiserror::Error)]
pub enum FoundError {
    /// Its folder cannot be used.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// Its journal is from before the metadata was replicated.
    #[error(
        "{} is not a voter's copy, but the metadata is replicated, and '{voter}' has one. Move the folder away, and this process \
         gets a new copy. To go back to this one, stop all processes, and move the folder `metadata` of each other voter away",
        folder.display()
    )]
    Superseded {
        /// Where it is.
        folder: PathBuf,
        /// A process that has a copy.
        voter: String,
    },
}

impl Host {
    /// That of the process `name`, which keeps what it has in `folder`. Where that is a voter's copy, it takes part at once.
    ///
    /// # Errors
    /// The copy cannot be opened.
    pub async fn open(folder: PathBuf, name: String, locator: Arc<Locator>) -> Result<Arc<Self>, OpenError> {
        let (copy, (changing, trouble, tasks)) = (watch::Sender::new(Copy::Empty), Default::default());
        let host = Arc::new(Self { folder, name, locator, copy, changing, trouble, tasks });
        if journal::is_of_voter(&host.folder) {
            host.reopen().await?;
        }
        Ok(host)
    }

    /// For the root's process: has it serve the metadata alone, until that names voters. Where there may be voters already, it first
    /// waits until most of them have said that they have no copy; if one has, it does nothing.
    ///
    /// # Errors
    /// Any [`FoundError`].
    pub async fn found(self: &Arc<Self>) -> Result<(), FoundError> {
        let changing = self.changing.lock().await;
        if !matches!(*self.copy.borrow(), Copy::Empty) {
            return Ok(());
        }
        let stored = self.folder.join("journal").exists().then(|| Embedded::open(&self.folder)).transpose()?;
        if let Some(store) = &stored
            && let Ok(Some(cluster)) = operations::cluster(store).await
        {
            self.locator.learn(cluster.voters());
        }
        if let Some(voter) = self.voter_with_copy(stored.is_none()).await {
            return stored.map_or(Ok(()), |_| Err(FoundError::Superseded { folder: self.folder.clone(), voter }));
        }
        self.serve_alone(stored.map_or_else(|| Embedded::open(&self.folder), Ok)?);
        drop(changing);
        self.spawn_replication();
        Ok(())
    }

    /// A minority may have lost their disks, so only a majority without a copy shows that there is none. `is_new`: the root has no
    /// journal, and would begin a cluster; not while a voter is of one.
    async fn voter_with_copy(&self, is_new: bool) -> Option<String> {
        let voters = self.locator.voters();
        let others: Vec<&Voter> = voters.iter().filter(|voter| voter.name != self.name).collect();
        let asked = async {
            loop {
                let answers = join_all(others.iter().map(|voter| self.locator.probe(voter))).await;
                if let Some(at) = answers.iter().position(|answer| matches!(answer, Some((true, _)))) {
                    return Some(others[at].name.clone());
                }
                let is_vetoed = is_new && answers.contains(&Some((false, true)));
                if answers.iter().flatten().count() >= voters.len() / 2 && !is_vetoed {
                    return None;
                }
                sleep(5 * POLL_EVERY).await;
            }
        };
        let what = "waiting for a voter that has the metadata, or for most voters of a new cluster: see `flexlog metadata status`";
        self.logging(what, asked).await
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
        lock(&self.tasks).spawn(Arc::clone(self).replicate_when_wanted());
    }

    async fn replicate_when_wanted(self: Arc<Self>) {
        while let Some(store) = self.single() {
            // A store that has failed says so to all who use it.
            let Ok(voters) = voters_once_named(&store).await else { return };
            let own = voters.iter().find(|voter| voter.name == self.name).cloned();
            let own = own.unwrap_or_else(|| Voter { name: self.name.clone(), address: String::new() });
            self.locator.learn(voters);
            let changing = self.changing.lock().await;
            self.copy.send_replace(Copy::Empty);
            close(store).await;
            let Err(error) = self.take_part(move |folder| Storage::found(folder, own)).await else {
                return drop(lock(&self.trouble).take());
            };
            let trouble = format!("the metadata is not replicated yet: {error}");
            tracing::error!(target: LOG_TARGET, "{trouble}");
            *lock(&self.trouble) = Some(trouble);
            match Embedded::open(&self.folder) {
                Ok(store) => self.serve_alone(store),
                Err(error) => {
                    return tracing::error!(target: LOG_TARGET, "the metadata is not served: {error}. Restart this process");
                }
            }
            drop(changing);
            sleep(WARN_EVERY).await;
        }
    }

    /// Boxed, so that Raft is compiled in this crate and not again in the server.
    fn reopen(&self) -> BoxFuture<'_, Result<Arc<Member>, OpenError>> {
        Box::pin(self.take_part(Storage::open))
    }

    async fn take_part(
        &self,
        open: impl FnOnce(&std::path::Path) -> Result<Storage, OpenError> + Send + 'static,
    ) -> Result<Arc<Member>, OpenError> {
        let folder = self.folder.clone();
        let started = Member::start(blocking(move || open(&folder)).await?, Arc::clone(&self.locator)).await;
        let member = Arc::new(started.map_err(|why| OpenError::io("use", &self.folder, std::io::Error::other(why)))?);
        self.copy.send_replace(Copy::Member(Arc::clone(&member)));
        let (working, name) = (Arc::clone(&member), self.name.clone());
        lock(&self.tasks).spawn(async move { _ = tokio::join!(working.compact(), working.keep_members(&name)) });
        Ok(member)
    }

    /// Ends its work and its connections, and lets go of the folder.
    pub async fn stop(&self) {
        let changing = self.changing.lock().await;
        let copy = self.copy.send_replace(Copy::Stopped);
        drop(changing);
        let mut tasks = std::mem::take(&mut *lock(&self.tasks));
        tasks.shutdown().await;
        if let Copy::Member(member) = copy {
            member.stop().await;
        }
    }

    /// Where it knows the voters from.
    #[must_use]
    pub fn locator(&self) -> &Arc<Locator> {
        &self.locator
    }

    /// How its copy is.
    #[must_use]
    pub fn status(&self) -> VoterStatus {
        let alone = |role, revision| VoterStatus {
            role,
            revision,
            voting: Vec::new(),
            wanted: Vec::new(),
            warnings: Vec::from_iter(lock(&self.trouble).clone()),
        };
        match self.copy.borrow().clone() {
            Copy::Empty | Copy::Stopped => alone(Role::Empty, Revision::default()),
            Copy::Single(store, _) => alone(Role::Single, store.shared.read().state.revision()),
            Copy::Member(member) => member.status(),
        }
    }

    /// Whether it has the metadata, and no other process has.
    #[must_use]
    pub fn is_single(&self) -> bool {
        self.single().is_some()
    }

    /// Done once its process is one that others need for the metadata: a voter, or about to be one.
    pub async fn is_needed(&self) {
        let is_named = || self.locator.voters().iter().any(|voter| voter.name == self.name);
        // The sender lives in `self`.
        let _ = self.copy.subscribe().wait_for(|copy| is_named() || matches!(copy, Copy::Member(_))).await;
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

    /// Done once it has its part in the group, or is no voter.
    pub async fn votes(&self) {
        let is_done = || {
            self.member().is_some_and(|member| member.is_taken_in())
                || self.locator.voters().iter().all(|voter| voter.name != self.name)
        };
        let wait = async {
            while !is_done() {
                sleep(POLL_EVERY).await;
            }
        };
        self.logging("waiting to be taken in as a voter of the metadata: see `flexlog metadata status`", wait).await;
    }

    /// The processes that said that they knew more, while it has the metadata alone.
    #[must_use]
    pub fn disputes(&self) -> Option<watch::Receiver<Option<Dispute>>> {
        if let Copy::Single(_, server) = &*self.copy.borrow() { Some(server.disputes()) } else { None }
    }

    /// The metadata for its own process: its own store while it has that alone, and else `remote`.
    #[must_use]
    pub fn metadata(self: &Arc<Self>, remote: Arc<dyn Metadata>) -> Arc<dyn Metadata> {
        Arc::new(HostHandle { host: Arc::clone(self), remote })
    }

    /// Serves one connection, of another host or of a process that uses the metadata, until one side ends it.
    ///
    /// # Errors
    /// Any [`ServeError`]; all of them are about this connection alone.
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
                        Reply::Raft(with_signs_of_life(&mut connection, self.locator.detect(), answer).await?)
                    }
                    Question::Ping => Reply::Pong,
                    _ => {
                        let what = "asks before it has said who it is";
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
                let Ok((leader, server)) = timeout(self.locator.detect(), member.lead()).await else { return Ok(()) };
                tokio::select! {
                    served = server.serve_from(connection, first) => served,
                    () = leader.deposed() => Ok(()),
                }
            }
            Copy::Empty | Copy::Stopped => {
                let why = "the metadata is not kept here: is the address that of the root?".to_owned();
                let reply = Reply::NotRead(ReadError::Unavailable { what: self.name.clone(), why });
                Ok(connection.sender.send(&mut vec![MetadataAnswer { id: served::link::PING, reply }]).await?)
            }
        }
    }

    async fn answer(&self, call: Json, snapshot: &mut String) -> Result<Json, String> {
        let unknown = |error| format!("'{}' does not know this call ({error}): update its program", self.name);
        match serde_json::from_value(call).map_err(unknown)? {
            Call::Lead => json(
                timeout(self.locator.patience() - self.locator.detect(), self.serves())
                    .await
                    .map_err(|_| "it does not lead")?,
            ),
            Call::Status => json(self.status()),
            Call::Join { group, name } => json(self.join(group, &name).await?),
            Call::Member(id, rpc) => {
                let member = self.member().filter(|member| member.id == id).ok_or("it has lost its copy")?;
                member.answer(rpc, snapshot).await
            }
        }
    }

    /// Done when it serves the metadata.
    async fn serves(&self) {
        let mut copy = self.copy.subscribe();
        drop(copy.wait_for(|copy| matches!(copy, Copy::Single(..) | Copy::Member(_))).await);
        if let Some(member) = self.member() {
            member.lead().await;
        }
    }

    async fn join(&self, group: Id, name: &str) -> Result<Id, String> {
        if name != self.name {
            return Err(format!("'{}' is at that address: check the cluster's file", self.name));
        }
        let _changing = self.changing.try_lock().map_err(|_| "it is starting")?;
        let copy = self.copy.borrow().clone();
        let member = match copy {
            Copy::Empty => self.take_part(move |folder| Storage::create(folder, group)).await.map(Some),
            Copy::Member(member) => Ok(Some(member).filter(|member| member.group == group)),
            Copy::Single(..) | Copy::Stopped => Ok(None),
        };
        let other = || format!("it has other metadata: stop it, move {} away, and start it", self.folder.display());
        let member = member.map_err(|error| error.to_string())?.ok_or_else(other)?;
        member.trouble().map_or(Ok(member.id), Err)
    }
}

/// Waits for `work`, and meanwhile answers a ping that the other side need not have sent: a snapshot takes long to install.
async fn with_signs_of_life<T>(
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
                // The work is never dropped halfway, whatever becomes of the connection.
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

/// Waits for the requests that still use a store, and lets go of its folder.
async fn close(mut store: Arc<Embedded>) {
    loop {
        match Arc::try_unwrap(store) {
            Ok(last) => return blocking(move || drop(last)).await,
            Err(shared) => store = shared,
        }
        sleep(POLL_EVERY).await;
    }
}
