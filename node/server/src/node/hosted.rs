//! One hosted server of a node: a replica with the candidacy for its shard's leaf, or a candidacy alone.

use std::cell::OnceCell;
use std::path::PathBuf;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use flexlog_engine::standby::CandidateConfig;
use flexlog_protocol::ReplicaId;
use flexlog_storage_pm::OpenError;
use flexlog_tree_config::nodes::{self, Assignment};
use flexlog_tree_config::operations::{self, OperationError, Tree};
use flexlog_tree_config::raft::Locator;
use flexlog_tree_config::record::{ReplicaRecord, StoreState};
use flexlog_tree_config::{IdentityRefusal, Metadata, Monotonic};
use uuid::Uuid;

use super::folder::unwritable;
use super::{LocalNode, devdax, diverged, metadata_client};
use crate::access::Access;
use crate::clustered::{Connector, links, open_store, read_tree, retry};
use crate::commit_file;
use crate::context::Context;
use crate::error::StartError;
use crate::links::Peer;
use crate::options::Options;
use crate::rollback::{Rollback, is_missing};
use crate::server::{Candidacy, Dialer, Directory, Mode, Opened, Peers, Server, revision, settings_of};
use crate::start;
use crate::stores::{Sources, Stores, is_damage, is_environmental, lacks_space, replica_folder};
use crate::threads::ThreadContext;

/// Interval between checks for a store that has failed, and between syncs of its commit.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// Everything that a server's thread needs.
#[derive(Clone)]
pub(super) struct HostedServer {
    pub(super) assignment: Assignment,
    /// The node's folder.
    data: PathBuf,
    devdax: Vec<PathBuf>,
    settings: Options,
    context: Context,
    connector: Connector,
    locator: Arc<Locator>,
    /// The node's client. Only that one watches, so its server's own must share what it has seen.
    metadata: Arc<Monotonic>,
    access: Arc<Access>,
    directory: Arc<Directory>,
    detect: Duration,
    replica_timeout: Duration,
}

/// The fault of a store, as far as its server's failure shows it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum StoreFault {
    /// The store is missing, older or damaged.
    Lost,
    /// The store cannot be read or written, which may pass.
    Unusable,
    None,
}

impl StoreFault {
    pub(super) fn of(error: &StartError) -> Self {
        use IdentityRefusal::{CopiedFolder, OlderImage, OtherStore, Wiped};
        match error {
            StartError::Operation(OperationError::Refused(
                Wiped { .. } | OtherStore { .. } | OlderImage { .. } | CopiedFolder { .. },
            ))
            | StartError::Store(OpenError::OtherCluster { .. } | OpenError::OtherReplica { .. })
            | StartError::Replicas(_) => Self::Lost,
            error if is_environmental(error) || lacks_space(error) => Self::None,
            StartError::Store(OpenError::Io { .. }) | StartError::Ages(_) => Self::Unusable,
            error if is_damage(error) => Self::Lost,
            _ => Self::None,
        }
    }
}

impl HostedServer {
    pub(super) fn new(node: &LocalNode, access: Arc<Access>, assignment: Assignment) -> Self {
        let folder = node.folder.path();
        let directory = assignment.replica.map_or_else(|| folder.to_owned(), |(id, _)| replica_folder(folder, id));
        Self {
            assignment,
            data: folder.to_owned(),
            devdax: node.options.devdax.clone(),
            settings: Options { directory, listen: None, ..node.options.storage.clone() },
            context: node.context.clone(),
            connector: node.connector.clone(),
            locator: Arc::clone(node.voter.locator()),
            metadata: Arc::clone(&node.metadata),
            access,
            directory: Arc::clone(&node.supervisor.directory),
            detect: node.options.detect,
            replica_timeout: node.options.replica_timeout,
        }
    }

    /// Runs the server on the calling thread until it is told to stop, or its store fails. Reports that it is ready
    /// once its store is open.
    pub(super) async fn run(&self, thread: &ThreadContext<()>) -> Result<(), StartError> {
        let serving: OnceCell<Weak<Server>> = OnceCell::new();
        let open = async |_: Option<&_>| self.open().await.inspect(|_| thread.ready(()));
        let on_serving = |server: &Rc<Server>, _| _ = serving.set(Rc::downgrade(server));
        let mut has_failed = false;
        let mut has_diverged = false;
        let stopped = async {
            let store_fails = async {
                while !serving.get().and_then(Weak::upgrade).is_some_and(|server| server.has_failed_store()) {
                    tokio::time::sleep(CHECK_EVERY).await;
                }
            };
            tokio::select! {
                () = thread.stopped() => {}
                () = store_fails => has_failed = true,
                () = self.sync_commits(&serving) => {}
            }
            has_diverged = serving.get().and_then(Weak::upgrade).is_some_and(|server| server.has_diverged());
        };
        start::run(&self.settings, &self.context, &self.connector.transport, open, on_serving, stopped).await?;
        if has_diverged && let Some((id, _)) = self.assignment.replica {
            return Err(self.keep_store(id, "its shard lacks entries that it knows to be committed"));
        }
        if has_failed {
            // The store is lost if it does not open again, or keeps failing.
            let what = self.settings.directory.display().to_string();
            return Err(OpenError::Io { what, source: std::io::Error::other("the store has failed") }.into());
        }
        Ok(())
    }

    /// Bounds the commits that a power cut makes the replica forget. No append waits for it. Never completes.
    async fn sync_commits(&self, serving: &OnceCell<Weak<Server>>) {
        let mut synced = None;
        loop {
            tokio::time::sleep(CHECK_EVERY).await;
            let commit = serving.get().and_then(Weak::upgrade).and_then(|server| server.commit());
            if std::mem::replace(&mut synced, commit) != commit {
                let folder = self.settings.directory.clone();
                let _ = tokio::task::spawn_blocking(move || commit_file::sync(&folder)).await;
            }
        }
    }

    /// Sets the closed store aside, and returns the error that has the replica replaced.
    fn keep_store(&self, id: ReplicaId, why: &str) -> StartError {
        let kept = diverged::keep_replica(&self.data, &self.settings.ssd, id, why);
        kept.err().unwrap_or_else(|| StartError::Replicas(why.to_owned()))
    }

    async fn open(&self) -> Result<Opened, StartError> {
        let Assignment { name, replica, position, .. } = &self.assignment;
        let cluster = self.connector.cluster();
        let metadata: Arc<dyn Metadata> = Arc::new(self.metadata.beside(metadata_client(&self.locator)));
        let shard = replica.map(|(_, shard)| shard);
        let local = self.access.mirror.store(shard);
        self.catch_up(&*metadata).await?;
        let (revision, tree) = read_tree(&*local).await?;
        let mut here = vec![Peer::Position(*position)];
        let mut stores = Stores::default();
        if let Some((id, _)) = *replica {
            here.push(Peer::Replica(id));
            stores = self.open_store(id, Sources { metadata: &*metadata, copy: &*local }, &tree).await?;
            if !self.devdax.is_empty()
                && self.settings.directory.join("area").is_file()
                && let Some(member) = stores.members.first_mut()
            {
                member.add_warning(format!(
                    "the area of replica {id} is a file in --dir, because no devdax device was free when it was \
                     created: give --devdax a zeroed device for each replica, then remove this node and add it again"
                ));
            }
        }
        // A color may have been deleted while the store was being opened.
        self.catch_up(&*metadata).await?;
        let settings = settings_of(&*local, shard).await?;
        let deleted = operations::tombstones(&*local).await?;
        let transport = self.connector.transport.clone();
        let links = links(&tree, here, transport.clone(), self.connector.key.clone(), cluster);
        Ok(Opened {
            name: name.clone(),
            cluster,
            metadata,
            access: Arc::clone(&self.access),
            candidacy: Some(self.candidacy(&tree)),
            tree,
            stores,
            settings,
            deleted,
            mode: Mode::Hosted {
                peers: Peers::new(links, revision),
                dialer: Dialer::new(transport, self.access.key.clone(), cluster),
                directory: Arc::clone(&self.directory),
                replica: *replica,
            },
        })
    }

    /// Waits until the node's mirror has all changes so far.
    async fn catch_up(&self, metadata: &dyn Metadata) -> Result<(), StartError> {
        let wait = async || self.access.mirror.wait_for(revision(metadata).await?).await;
        retry(async || Ok(wait().await.map_err(OperationError::Read)?)).await
    }

    async fn open_store(&self, id: ReplicaId, sources: Sources<'_>, tree: &Tree) -> Result<Stores, StartError> {
        let folder = &self.settings.directory;
        let was_opened = tree.replica(id).is_some_and(|record| record.store != StoreState::Fresh);
        // Opening would format a new store, only to have it refused.
        if was_opened && is_missing(&folder.join("area")) {
            return Err(StartError::Replicas(format!("the store in {} is missing", folder.display())));
        }
        devdax::assign(&self.devdax, &self.data, folder).map_err(|error| unwritable(folder, &error))?;
        let may_be_ahead = tree.replica(id).is_some_and(ReplicaRecord::may_be_ahead);
        let mut settings = self.settings.clone();
        settings.rebuild_metadata |= may_be_ahead;
        let mut rollback = Rollback::default();
        let opened =
            open_store(&settings, &self.context, id, sources, self.connector.cluster(), tree, &mut rollback).await;
        if opened.is_err() {
            rollback.undo(true);
        } else if may_be_ahead {
            retry(async || Ok(nodes::recover::mark_rebuilt(sources.metadata, id).await?)).await?;
        }
        // While the replica is a member, its shard has not continued without it, and newer metadata can still save it.
        if let Err(StartError::MetadataBehind { lacks, .. }) = &opened
            && tree.shards.iter().all(|shard| !shard.view.members.contains(&id))
        {
            return Err(self.keep_store(id, &format!("the metadata was rolled back: {lacks}")));
        }
        opened
    }

    fn candidacy(&self, tree: &Tree) -> Candidacy {
        let Assignment { address, position, .. } = &self.assignment;
        let candidate = CandidateConfig {
            uuid: Uuid::new_v4(),
            address: address.clone(),
            is_first: tree.position(*position).is_some_and(|record| record.address == *address),
            is_alone: nodes::candidates(tree, *position) == [address.as_str()],
            detect_micros: self.detect.as_micros() as u64,
        };
        let replica_timeout = self.replica_timeout.as_micros() as u64;
        Candidacy {
            position: *position,
            candidate,
            replica_timeout,
            linger_micros: 0,
            has_stale_file: false,
            standbys: Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use flexlog_storage_pm::ssd::{Refusal, SsdError};
    use rustix::io::Errno;

    use super::*;

    fn faults(errno: Errno) -> [StoreFault; 3] {
        let errors = [
            OpenError::Io { what: String::new(), source: errno.into() },
            OpenError::Ssd(Refusal::Io { file: String::new(), source: errno.into() }.into()),
            OpenError::Ssd(SsdError::Failed { what: String::new(), source: errno.into() }),
        ];
        errors.map(|error| StoreFault::of(&error.into()))
    }

    #[test]
    fn errors_of_the_environment_lose_no_replica() {
        let limits = [Errno::NOMEM, Errno::AGAIN, Errno::MFILE, Errno::NOSPC, Errno::FBIG];
        for errno in limits.into_iter().chain([Errno::ACCESS, Errno::PERM, Errno::ROFS, Errno::NOSYS, Errno::NOLCK]) {
            assert_eq!(faults(errno), [StoreFault::None; 3], "{errno}");
        }
        assert!(!faults(Errno::IO).contains(&StoreFault::None));
    }
}
