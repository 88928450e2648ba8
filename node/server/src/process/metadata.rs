//! A process's access to the metadata: through the root's process, the voters' leader, or etcd.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use flexlog_net::{ConnectError, Shown};
use flexlog_protocol::api::{Hello, Role};
use flexlog_tree_config::operations;
use flexlog_tree_config::raft::{FoundError, Host, Locator};
use flexlog_tree_config::record::Voter;
use flexlog_tree_config::served::{self, AskingConnection, Dial};
use flexlog_tree_config::topology::{MetadataPlace, host_of};
use flexlog_tree_config::{Metadata, Monotonic};
use tokio::task::spawn_local;

use super::Process;
use crate::access::exposure::is_loopback;
use crate::clustered::{Connector, EarlyVoter, RETRY_AFTER, retry};
use crate::error::StartError;
use crate::logging;
use crate::rollback::is_missing;
use crate::server::{HANDSHAKE_TIMEOUT, hello, is_process_name};
use crate::transport::{Incoming, Listener};

/// A start that takes less time lets early clients wait, instead of turning them away.
const IDENTIFY_AFTER: Duration = Duration::from_secs(1);

impl Process<'_> {
    fn connector(&self) -> Connector {
        Connector { transport: self.transport.clone(), key: self.key(), known: Arc::clone(&self.cluster) }
    }

    /// A locator that starts with the voters of the topology file.
    pub(super) fn locator(&self) -> Arc<Locator> {
        let detect = Duration::from_millis(self.topology.detect_ms);
        Arc::new(Locator::new(self.connector(), self.topology.voters().to_vec(), detect))
    }

    /// A client for the metadata stored by other processes or by etcd.
    pub(super) async fn remote_metadata(&self, locator: &Arc<Locator>) -> Result<Arc<dyn Metadata>, StartError> {
        let topology = self.topology;
        let (store, advice): (Arc<dyn Metadata>, _) = match &topology.metadata {
            MetadataPlace::Embedded => {
                let root = topology.root();
                let folder = topology.sequencer_folder(&root.name).join("metadata");
                let advice =
                    format!("put the newest copy of {} back there, and start '{}' again", folder.display(), root.name);
                let connector = self.connector();
                let address = root.address.clone();
                let dialer = Dialer {
                    root: RootDialer { connector, address, advice: advice.clone() },
                    voters: Arc::clone(locator),
                };
                (Arc::new(served::Remote::new(dialer, served::PATIENCE)), advice)
            }
            #[cfg(feature = "etcd")]
            MetadataPlace::Etcd { endpoints, prefix } => {
                let advice = format!("restore the newest backup of the keys below {prefix}");
                (Arc::new(etcd(endpoints, prefix).await?), advice)
            }
            #[cfg(not(feature = "etcd"))]
            MetadataPlace::Etcd { .. } => {
                return Err(super::built_without(topology, "keeps its metadata in etcd", "etcd"));
            }
        };
        Ok(Arc::new(Monotonic::new(store, advice)))
    }

    /// Opens this process's part of the embedded metadata store.
    pub(super) async fn open_host(&self) -> Result<Option<&Arc<Host>>, StartError> {
        if self.topology.metadata != MetadataPlace::Embedded {
            return Ok(None);
        }
        let host = Host::open(self.settings.directory.join("metadata"), self.name.clone(), self.locator()).await?;
        if let Some(name) = &self.topology.cluster {
            host.set_cluster_name(name);
        }
        // From here on, handshakes keep a voter and the processes of other clusters apart.
        if let Some(cluster) = host.cluster() {
            self.cluster.get_or_init(|| cluster);
        }
        Ok(Some(self.host.get_or_init(|| host)))
    }

    /// Completes with an error message if this voter's copy turns out to be an earlier one.
    pub(super) async fn copy_refused(&self) -> String {
        if self.topology.metadata != MetadataPlace::Embedded {
            return std::future::pending().await;
        }
        loop {
            match self.host.get() {
                Some(host) => return host.refused().await,
                None => tokio::time::sleep(RETRY_AFTER).await,
            }
        }
    }

    /// The voters that share this process's loopback address, and so its data folder, and have no data there.
    fn empty_local_voters(&self) -> Vec<Voter> {
        let is_local =
            |voter: &&Voter| is_loopback(&voter.address) && host_of(&voter.address) == host_of(&self.address);
        let is_empty = |voter: &&Voter| {
            let folder = self.topology.data.join(&voter.name);
            is_missing(&folder.join("metadata")) && is_missing(&folder.join("area"))
        };
        self.topology.voters().iter().filter(is_local).filter(is_empty).cloned().collect()
    }

    /// The metadata handle that the process itself uses.
    pub(super) async fn own_metadata(&self) -> Result<Arc<dyn Metadata>, StartError> {
        let Some(host) = self.host.get() else { return self.remote_metadata(&self.locator()).await };
        if self.is_root() {
            host.found_without(&self.empty_local_voters()).await.map_err(|error| match error {
                FoundError::Open(error) => error.into(),
                superseded @ FoundError::Superseded { .. } => StartError::Disputed(superseded.to_string()),
            })?;
        }
        Ok(host.metadata(self.remote_metadata(host.locator()).await?))
    }

    /// Starts replicating the metadata over the file's voters unless it is already replicated, and learns the current
    /// voters.
    pub(super) async fn follow_voters(&self, metadata: &dyn Metadata) -> Result<(), StartError> {
        let (Some(host), wanted) = (self.host.get(), self.topology.voters()) else { return Ok(()) };
        // Among existing voters, a process can be sure only of its own address.
        let own = Voter { name: self.name.clone(), address: self.address.clone() };
        let change = |present: &[Voter]| match present {
            [] => wanted.to_vec(),
            _ => present.iter().map(|voter| if voter.name == own.name { &own } else { voter }).cloned().collect(),
        };
        let voters = retry(async || Ok(operations::set_voters(metadata, change).await?)).await?;
        if voters != wanted {
            logging::warn!(
                "the metadata has other voters than {0}: update that file, or run `flexlog metadata apply --config \
                 {0}`",
                self.topology.file.display()
            );
        }
        host.locator().learn(voters);
        Ok(())
    }

    /// Serves other voters and metadata clients during startup, because no process can start without a majority of
    /// voters.
    pub(super) async fn vote_early(&self, listener: Option<&Listener>) -> ! {
        let (Some(host), Some(listener)) = (self.host.get(), listener) else { std::future::pending::<!>().await };
        let _starting = host.starting().await;
        tokio::select! {
            () = host.is_needed() => {}
            // A replica that waits for the metadata shows an empty root that the cluster exists.
            () = tokio::time::sleep(IDENTIFY_AFTER), if self.cluster.get().is_some() => {}
        }
        let sequencers = self.topology.sequencers().iter().map(|sequencer| sequencer.name.clone()).collect();
        let acceptor = Rc::new(StartupAcceptor { host: Arc::clone(host), own: self.connector(), sequencers });
        loop {
            match listener.accept().await {
                Ok(incoming) => _ = spawn_local(Rc::clone(&acceptor).serve(incoming)),
                // If the error persists, the server logs it once it has started.
                Err(_) => tokio::time::sleep(RETRY_AFTER).await,
            }
        }
    }
}

/// Accepts metadata connections for a voter whose process has not read the metadata yet.
struct StartupAcceptor {
    host: Arc<Host>,
    own: Connector,
    sequencers: Vec<String>,
}

impl StartupAcceptor {
    async fn serve(self: Rc<Self>, incoming: Incoming) {
        let Connector { transport, key, .. } = &self.own;
        let voter = EarlyVoter::new(&self.host, key, transport.has_certificates());
        let is_process = |name: &str| is_process_name(name, self.sequencers.iter().map(String::as_str));
        let refusal = |theirs: &Hello, shown: Shown<'_>| match theirs.role {
            // An empty reason looks as if nothing listened yet, so the peer retries.
            Role::Client | Role::Node => Some(String::new()),
            Role::Metadata => voter.refusal(shown, shown.certificate.is_some_and(is_process)),
        };
        let own = hello(self.own.cluster(), Role::Node);
        if let Ok(accepted) = incoming.handshake(&own, key, HANDSHAKE_TIMEOUT, false, &refusal).await {
            voter.serve(accepted).await;
        }
    }
}

/// Connects to the metadata in etcd, waiting until etcd answers.
#[cfg(feature = "etcd")]
async fn etcd(endpoints: &[String], prefix: &str) -> Result<flexlog_tree_config::Etcd, StartError> {
    use flexlog_tree_config::etcd::{OpenError, Options};
    use flexlog_tree_config::{Etcd, ReadError};
    retry(async || match Etcd::open(Options::new(endpoints.iter().cloned(), prefix)).await {
        Ok(store) => Ok(store),
        Err(OpenError::Read(error @ ReadError::Unavailable { .. })) => {
            Err(operations::OperationError::Read(error).into())
        }
        Err(error) => Err(StartError::Topology(error.to_string())),
    })
    .await
}

/// Dials the root's process, for metadata that is not replicated.
struct RootDialer {
    connector: Connector,
    address: String,
    /// Advice on restoring the cluster's metadata.
    advice: String,
}

#[async_trait]
impl Dial for RootDialer {
    async fn dial(&self) -> Result<AskingConnection, ConnectError> {
        let known = self.connector.cluster();
        let error = match self.connector.connect_as(known, &self.address).await {
            Ok(connection) => return Ok(connection),
            Err(error) => error,
        };
        let other = self.connector.other_cluster(&self.address, &error).await.ok_or(error)?;
        let found = other.hello.cluster;
        served::dispute(other).await;
        let reason = format!(
            "its metadata is of cluster {found}, and this process is of another cluster, {known}: {}. If it is right \
             as it is, start this process again",
            self.advice
        );
        Err(ConnectError::Refused { address: self.address.clone(), reason })
    }

    fn address(&self) -> String {
        self.address.clone()
    }
}

/// Dials the root until the metadata is known to have voters, and the voters afterwards.
struct Dialer {
    root: RootDialer,
    voters: Arc<Locator>,
}

impl Dialer {
    fn current(&self) -> &dyn Dial {
        if self.voters.voters().is_empty() { &self.root } else { &self.voters }
    }
}

#[async_trait]
impl Dial for Dialer {
    async fn dial(&self) -> Result<AskingConnection, ConnectError> {
        self.current().dial().await
    }

    fn address(&self) -> String {
        self.current().address()
    }

    fn what(&self) -> String {
        self.current().what()
    }

    fn advice(&self) -> &'static str {
        self.current().advice()
    }

    fn silence(&self) -> Option<Duration> {
        self.current().silence()
    }
}
