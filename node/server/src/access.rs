//! Access control state shared by all threads of a process; `server/access.rs` enforces it.
//!
//! [`Access`] holds the newest policy that the process has seen, and keeps using it while the metadata is unreachable.
//! The decisions for a request are made in `flexlog_engine::access`, which has no clock and does no I/O.

pub mod audit;
pub mod command;
pub mod exposure;
pub(crate) mod peers;
pub mod secret;
pub(crate) mod tally;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use flexlog_client::ClientBuilder;
pub(crate) use flexlog_engine::access::{buckets, caller, lanes, refusal, requirement, tag_shares};
use flexlog_net::in_process::Connector;
use flexlog_tree_config::access::{self, AccessMode, Change, Policy};
use flexlog_tree_config::operations::OperationError;
use flexlog_tree_config::{Event, Metadata, Value};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use self::audit::Audit;
use self::buckets::Buckets;
use self::caller::{Caller, Credential};
use self::secret::NodeKey;
use crate::error::StartError;
use crate::logging;
use crate::mirror::Mirror;
use crate::server;

/// Delay before a metadata watch that ended is restarted.
const RETRY_AFTER: Duration = Duration::from_millis(200);

/// The access control settings that a process has before it reads the metadata.
pub(crate) struct Setup {
    /// The name of the process.
    pub(crate) name: String,
    /// The process's data folder.
    pub(crate) folder: PathBuf,
    pub(crate) key: NodeKey,
    pub(crate) mode: Option<AccessMode>,
    /// How the operator sets the access mode, for use in messages.
    pub(crate) option: exposure::ModeOption,
}

/// The policy, rate limiters, node key and audit log of a process.
pub struct Access {
    is_on: AtomicBool,
    policy: watch::Sender<Arc<Policy>>,
    buckets: Mutex<Buckets>,
    started: Instant,
    pub(crate) key: NodeKey,
    pub(crate) audit: Audit,
    /// The last known colors. Like the policy, they are shared by all servers and ports.
    pub(crate) mirror: Arc<Mirror>,
    pub(crate) deletions: Arc<server::DeletionQueue>,
    /// The connections from clients in other processes, at all servers.
    pub(crate) sockets: tally::Tally,
    mode: Option<AccessMode>,
    option: exposure::ModeOption,
    /// Non-loopback addresses that only rights protect.
    exposed: Mutex<Vec<String>>,
    /// Connects the HTTP and Kafka ports with a node's rights. Set when the server starts.
    pub(crate) as_node: Mutex<Option<(ClientBuilder, Connector)>>,
}

/// Seconds since 1970.
pub fn unix_now() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

impl Access {
    /// Reads the policy, and turns rights on if the setup requires them.
    pub(crate) async fn open(setup: &Setup, metadata: &dyn Metadata) -> Result<Arc<Self>, StartError> {
        let audit = Audit::new(&setup.folder, &setup.name);
        let mut policy = access::policy(metadata).await?;
        // Rebuilt metadata, or an older copy of it, must not leave the cluster unprotected.
        let is_lost = policy.version == 0 && audit.exists();
        if !policy.is_on && (is_lost || setup.mode == Some(AccessMode::Rights)) {
            setup.key.create().map_err(StartError::Access)?;
            let enable = Change::Enable { token: None, keep_open: false };
            let changed = access::change(metadata, &enable, unix_now()).await?;
            policy = changed.map_err(|error| StartError::Access(error.to_string()))?;
            audit.changed(&audit::Requester::node(), &enable);
        }
        // An operator who gave the nodes a secret has a token already.
        if policy.is_on && policy.tokens.is_empty() && (is_lost || !setup.key.is_shared()) {
            let lost = if is_lost { ", as before the metadata was lost" } else { "" };
            let key = &setup.key;
            logging::warn!(
                "rights are on{lost}, and there is no token: `flexlog token create admin --token-file {key}`, with \
                 --cluster and --ca as for any client"
            );
        }
        let access = Self {
            is_on: AtomicBool::new(false),
            policy: watch::Sender::default(),
            buckets: Mutex::default(),
            started: Instant::now(),
            key: setup.key.clone(),
            audit,
            mirror: Arc::default(),
            deletions: Arc::default(),
            sockets: tally::Tally::default(),
            mode: setup.mode,
            option: setup.option.clone(),
            exposed: Mutex::default(),
            as_node: Mutex::default(),
        };
        access.install(policy);
        Ok(Arc::new(access))
    }

    /// Whether rights are checked.
    #[inline]
    pub(crate) fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Acquire)
    }

    /// Whether a node with certificates admits clients that have none.
    pub(crate) fn admits_anonymous(&self) -> bool {
        self.is_on() || self.mode == Some(AccessMode::Open)
    }

    pub(crate) fn policy(&self) -> Arc<Policy> {
        Arc::clone(&self.policy.borrow())
    }

    /// Subscribes to policy changes.
    pub(crate) fn changes(&self) -> watch::Receiver<Arc<Policy>> {
        self.policy.subscribe()
    }

    /// Installs `policy`, unless a newer one is installed.
    pub(crate) fn install(&self, policy: Policy) {
        if policy.is_on && !self.is_on() {
            // The node key lets the operator regain access. The audit folder tells later starts that rights were on.
            self.key.create().and_then(|()| self.audit.create()).unwrap_or_else(|why| logging::error!("{why}"));
        }
        self.policy.send_if_modified(|known| {
            let is_newer = policy.version > known.version;
            if is_newer {
                self.buckets.lock().set_limits(&policy.limits);
                self.key.observe_rights(policy.is_on);
                self.is_on.store(policy.is_on, Ordering::Release);
                *known = Arc::new(policy);
            }
            is_newer
        });
    }

    /// The time that limits go by.
    pub(crate) fn now(&self) -> Duration {
        self.started.elapsed()
    }

    pub(crate) fn buckets(&self) -> MutexGuard<'_, Buckets> {
        self.buckets.lock()
    }

    /// Identifies the caller that presented this bearer token to the HTTP port.
    pub(crate) fn bearer(&self, token: Option<&[u8]>) -> Caller {
        let credential = match token {
            None => Credential::Nothing,
            Some(token) if self.key.is(token) => Credential::Node,
            Some(token) => Credential::Token(secret::hash(token)),
        };
        Caller::new(&self.policy(), &credential, unix_now(), secret::fingerprint)
    }

    /// Watches the policy for the lifetime of the process. Other tasks log that the metadata is unreachable.
    pub(crate) async fn follow(self: Arc<Self>, metadata: Arc<dyn Metadata>, local: Arc<dyn Metadata>) {
        loop {
            let Err(error) = self.watch(&*metadata, &*local).await;
            logging::debug!(%error, "cannot watch the access policy; using the last known one and retrying");
            tokio::time::sleep(RETRY_AFTER).await;
        }
    }

    /// `local` is the process's own copy, which has the policy only after a change.
    async fn watch(&self, metadata: &dyn Metadata, local: &dyn Metadata) -> Result<!, OperationError> {
        let mut watch = local.watch(server::revision(local).await?).await?;
        loop {
            self.install(access::policy(metadata).await?);
            while let Event::Changes(changes) = watch.next().await? {
                for change in &changes.changes {
                    if let Some(Value::Access(policy)) = &change.value {
                        self.install(policy.clone());
                    }
                }
            }
        }
    }
}
