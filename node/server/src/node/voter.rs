//! A node's copy of the metadata, which heals itself.
//!
//! A copy that is damaged, or older than the other voters know it to be, is moved aside. The node then has no copy, and
//! the leader adds it as a new member, so it never votes with a forgotten past.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use flexlog_protocol::{ClusterId, disk};
use flexlog_tree_config::nodes::{self, Node, Settings};
use flexlog_tree_config::raft::{FoundError, Host, Locator, Role};
use flexlog_tree_config::record::{ClusterRecord, Voter};
use flexlog_tree_config::served::{Dispute, ServeError, ServingConnection};
use flexlog_tree_config::stores::journal::{OpenError, State};
use flexlog_tree_config::{Embedded, operations};
use parking_lot::Mutex;
use tokio::sync::watch;
use uuid::Uuid;

use super::folder::{Folder, unwritable};
use crate::error::StartError;
use crate::logging;
use crate::metadata_host::MetadataHost;
use crate::rollback::is_missing;

/// The [`Host`] of a node. It is replaced when its copy is refused.
pub(super) struct LocalVoter {
    /// The folder of the copy.
    path: PathBuf,
    name: String,
    locator: Arc<Locator>,
    host: Mutex<Arc<Host>>,
    /// The cluster's record in a copy that is not replicated yet, until the host serves that copy.
    unreplicated: Mutex<Option<ClusterRecord>>,
}

impl LocalVoter {
    /// Opens the copy in a node's folder, if there is one. Also returns the cluster that the folder belongs to.
    pub(super) async fn open(folder: &Folder, locator: Arc<Locator>) -> Result<(Self, Option<ClusterId>), StartError> {
        let identity = folder.identity();
        let path = folder.path().join("metadata");
        let open = || Host::open(path.clone(), identity.name.clone(), Arc::clone(&locator));
        let host = match open().await {
            Err(error @ OpenError::DamagedCopy { .. }) if identity.voters.len() > 1 => {
                set_aside(&path, "is damaged", &error.to_string())?;
                open().await?
            }
            opened => opened?,
        };
        let mut unreplicated = None;
        if host.status().role == Role::Empty && !is_missing(&path.join("journal")) {
            unreplicated = match Embedded::open(&path) {
                Ok(store) => operations::cluster(&store).await?,
                // Damage to its first line hides that it is a voter's copy.
                Err(error @ OpenError::Damaged { .. }) if identity.voters.len() > 1 => {
                    set_aside(&path, "is damaged", &error.to_string())?;
                    None
                }
                Err(error) => return Err(error.into()),
            };
        }
        let found = host.cluster().or(unreplicated.as_ref().map(|cluster| cluster.id));
        if let Some((found, wanted)) = found.zip(identity.cluster).filter(|(found, wanted)| found != wanted) {
            host.stop().await;
            let metadata = path.display().to_string();
            return Err(StartError::OtherMetadata { metadata, found, path: folder.path().to_owned(), wanted });
        }
        let voter =
            Self { path, name: identity.name, locator, host: Mutex::new(host), unreplicated: Mutex::new(unreplicated) };
        Ok((voter, identity.cluster.or(found)))
    }

    pub(super) fn host(&self) -> Arc<Host> {
        Arc::clone(&self.host.lock())
    }

    pub(super) fn has_copy(&self) -> bool {
        !is_missing(&self.path.join("journal"))
    }

    pub(super) fn locator(&self) -> &Arc<Locator> {
        &self.locator
    }

    /// Writes the metadata of a new cluster, and returns its id. After a crash the folder has all of it or none.
    pub(super) async fn create_cluster(&self, members: &[Node], settings: Settings) -> Result<ClusterId, StartError> {
        let staging = self.path.with_extension("new");
        remove_folder(&staging)?;
        let cluster = ClusterId(Uuid::new_v4());
        let store = Embedded::open(&staging)?;
        nodes::create_cluster(&store, cluster, &self.name, members, settings).await?;
        let record = operations::cluster(&store).await?;
        drop(store);
        // This fails if the leader of an existing cluster has given this node a copy meanwhile.
        rename(&staging, &self.path)?;
        *self.unreplicated.lock() = record;
        Ok(cluster)
    }

    /// Serves a copy that names no voters, as `flexlog metadata export` leaves it. The operator has chosen that copy,
    /// so this must be called before the locator knows of voters that could supersede it.
    pub(super) async fn serve_export(&self) -> Result<(), StartError> {
        let is_export = self.unreplicated.lock().as_ref().is_some_and(|cluster| cluster.voters().is_empty());
        if is_export { self.serve_unreplicated().await } else { Ok(()) }
    }

    /// Serves a copy that is not replicated yet, once most voters have confirmed that they have none.
    pub(super) async fn serve_unreplicated(&self) -> Result<(), StartError> {
        if self.unreplicated.lock().take().is_none() {
            return Ok(());
        }
        match self.host().found().await {
            Ok(()) => Ok(()),
            Err(FoundError::Open(error)) => Err(error.into()),
            Err(FoundError::Superseded { voter, .. }) => {
                set_aside(&self.path, "is an earlier one", &format!("'{voter}' has a replicated copy"))
            }
        }
    }

    /// Replaces the copy whenever the other voters refuse it. Completes if that fails, or once earlier copies have
    /// outvoted it. The process must then be replaced, because it remembers metadata that the cluster has lost.
    pub(super) async fn heal(&self) -> Result<(), StartError> {
        loop {
            let host = self.host();
            let why = host.refused().await;
            let is_outvoted = host.is_outvoted();
            host.stop().await;
            if is_outvoted {
                let why = "the metadata's leader lacks changes that this copy knows to be committed; the node restarts";
                return super::diverged::keep(self.path.parent().as_slice(), "metadata", why);
            }
            set_aside(&self.path, "is an earlier one", &why)?;
            let host = Host::open(self.path.clone(), self.name.clone(), Arc::clone(&self.locator)).await?;
            *self.host.lock() = host;
        }
    }
}

/// Moves a copy out of the way. Only the latest such copy is kept.
fn set_aside(path: &Path, fault: &str, cause: &str) -> Result<(), StartError> {
    let aside = path.with_extension("refused");
    remove_folder(&aside)?;
    rename(path, &aside)?;
    logging::info!(cause, "the copy of the metadata is refused");
    logging::warn!(
        "this node's copy of the metadata {fault}: it was moved to {}, and the other voters send a new one",
        aside.display()
    );
    Ok(())
}

pub(super) fn remove_folder(path: &Path) -> Result<(), StartError> {
    if is_missing(path) { Ok(()) } else { fs::remove_dir_all(path).map_err(|error| unwritable(path, &error)) }
}

pub(super) fn rename(from: &Path, to: &Path) -> Result<(), StartError> {
    let renamed = fs::rename(from, to).and_then(|()| disk::sync_folder(to.parent().unwrap_or(to)));
    renamed.map_err(|error| unwritable(to, &error))
}

#[async_trait(?Send)]
impl MetadataHost for LocalVoter {
    fn learn_voters(&self, voters: Vec<Voter>) {
        self.locator.learn(voters);
    }

    fn is_single(&self) -> bool {
        self.host().is_single()
    }

    fn has_copy(&self) -> bool {
        self.host().has_copy()
    }

    fn state(&self) -> Option<State> {
        self.host().state()
    }

    fn warnings(&self) -> Vec<String> {
        self.host().status().warnings
    }

    fn disputes(&self) -> Option<watch::Receiver<Option<Dispute>>> {
        self.host().disputes()
    }

    async fn wait_until_voting(&self) {
        self.host().votes().await;
    }

    async fn serve(&self, connection: ServingConnection) -> Result<(), ServeError> {
        self.host().serve(connection).await
    }
}
