//! Rights: what all threads of a process share of them. `server/access.rs` enforces them.
//!
//! [`Access`] holds the newest policy that the process has seen, and goes on with it while the metadata is away. What a policy
//! means for a request is decided in `caller.rs` and `buckets.rs`, which have no clock and do no I/O.

pub mod audit;
pub(crate) mod buckets;
pub(crate) mod caller;
pub mod command;
pub mod exposure;
pub(crate) mod refusal;
pub(crate) mod requirement;
pub mod secret;

use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use flexlog_tree_config::access::{self, AccessMode, Change, Policy};
use flexlog_tree_config::operations::OperationError;
use flexlog_tree_config::{Event, Metadata, Value};
use tokio::sync::watch;

use self::audit::Audit;
use self::buckets::{Buckets, Cost, Turn, over_limit};
use self::caller::{Action, Caller, Credential};
use self::secret::NodeKey;
use crate::error::StartError;
use crate::logging;
use crate::server;

/// How long to wait before a watch that ended is begun again.
const RETRY_AFTER: Duration = Duration::from_millis(200);

/// What a process knows of its rights before it has read the metadata.
pub(crate) struct Setup {
    /// The name of the process.
    pub(crate) name: String,
    /// Its folder.
    pub(crate) folder: PathBuf,
    pub(crate) key: NodeKey,
    pub(crate) mode: Option<AccessMode>,
    /// How the operator gives a mode, for messages.
    pub(crate) option: exposure::ModeOption,
}

/// See the module.
pub struct Access {
    is_on: AtomicBool,
    policy: watch::Sender<Arc<Policy>>,
    buckets: Mutex<Buckets>,
    started: Instant,
    pub(crate) key: NodeKey,
    pub(crate) audit: Audit,
    mode: Option<AccessMode>,
    option: exposure::ModeOption,
    /// Addresses beyond loopback that nothing but rights guards.
    exposed: Mutex<Vec<String>>,
}

/// Nothing panics between two changes that belong together.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Seconds since 1970.
pub fn unix_now() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

impl Access {
    /// Reads the policy, and turns rights on where the setup wants that.
    pub(crate) async fn open(setup: &Setup, metadata: &dyn Metadata) -> Result<Arc<Self>, StartError> {
        let (audit, mut policy) = (Audit::new(&setup.folder, &setup.name), access::policy(metadata).await?);
        // Metadata that was rebuilt, or is an earlier copy, must not open the cluster.
        let is_lost = policy.version == 0 && audit.exists();
        if !policy.is_on && (is_lost || setup.mode == Some(AccessMode::Rights)) {
            setup.key.create().map_err(StartError::Access)?;
            let enable = Change::Enable { token: None, keep_open: false };
            let changed = access::change(metadata, &enable, unix_now()).await?;
            policy = changed.map_err(|error| StartError::Access(error.to_string()))?;
            audit.changed(&audit::Who::node(), &enable);
        }
        if policy.is_on && policy.tokens.is_empty() {
            let (lost, key) = (if is_lost { ", as before the metadata was lost" } else { "" }, &setup.key);
            logging::warn!(
                "rights are on{lost}, and there is no token: `flexlog token create admin --token-file {key}`"
            );
        }
        let access = Self {
            is_on: AtomicBool::new(false),
            policy: watch::Sender::default(),
            buckets: Mutex::default(),
            started: Instant::now(),
            key: setup.key.clone(),
            audit,
            mode: setup.mode,
            option: setup.option.clone(),
            exposed: Mutex::default(),
        };
        access.take(policy);
        Ok(Arc::new(access))
    }

    /// Whether rights are checked.
    #[inline]
    pub(crate) fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Acquire)
    }

    pub(crate) fn policy(&self) -> Arc<Policy> {
        Arc::clone(&self.policy.borrow())
    }

    /// Tells of every later policy.
    pub(crate) fn changes(&self) -> watch::Receiver<Arc<Policy>> {
        self.policy.subscribe()
    }

    /// Goes by `policy` from now on, unless a later one is known.
    pub(crate) fn take(&self, policy: Policy) {
        if policy.is_on && !self.is_on() {
            // The key is the way back in, and the audit log's folder shows a later start that there were rights.
            self.key.create().and_then(|()| self.audit.create()).unwrap_or_else(|why| logging::error!("{why}"));
        }
        self.policy.send_if_modified(|known| {
            let is_newer = policy.version > known.version;
            if is_newer {
                lock(&self.buckets).set_limits(&policy.limits);
                self.is_on.store(policy.is_on, Ordering::Release);
                *known = Arc::new(policy);
            }
            is_newer
        });
    }

    /// Asks the limits of a principal, and of a color if there is one, for a turn.
    pub(crate) fn turn(&self, principal: &str, color: Option<&str>, cost: Cost) -> Turn {
        lock(&self.buckets).turn(self.started.elapsed(), principal, color, cost)
    }

    /// Who has shown this token to the HTTP port.
    pub(crate) fn bearer(&self, token: Option<&[u8]>) -> Caller {
        let credential = match token {
            None => Credential::Nothing,
            Some(token) if self.key.is(token) => Credential::Node,
            Some(token) => Credential::Token(secret::hash(token)),
        };
        Caller::new(&self.policy(), &credential, unix_now())
    }

    /// Why an append of this token to this color would have to wait long, if so. Takes nothing.
    pub(crate) fn append_delay(&self, token: Option<&[u8]>, color: &str) -> Option<refusal::Refusal> {
        let caller = (self.is_on() && !self.policy().limits.is_empty()).then(|| self.bearer(token))?;
        let (color, least) = (access::composed(color), Cost { records: 1, bytes: 1 });
        match lock(&self.buckets).peek(self.started.elapsed(), &caller.principal, Some(&color), least) {
            Turn::Later(subject) if caller.may(Action::Append, &color) && !caller.is_node() => {
                Some(over_limit(&subject))
            }
            _ => None,
        }
    }

    /// Follows the policy for as long as the process runs. That the metadata is away is logged by others.
    pub(crate) async fn follow(self: Arc<Self>, metadata: Arc<dyn Metadata>) {
        loop {
            let Err(error) = self.watch(&*metadata).await;
            logging::debug!(%error, "the rights are not followed: going on with those that are known, and trying again");
            tokio::time::sleep(RETRY_AFTER).await;
        }
    }

    async fn watch(&self, metadata: &dyn Metadata) -> Result<Infallible, OperationError> {
        let mut watch = metadata.watch(server::revision(metadata).await?).await?;
        loop {
            self.take(access::policy(metadata).await?);
            while let Event::Changes(changes) = watch.next().await? {
                for change in &changes.changes {
                    if let Some(Value::Access(policy)) = &change.value {
                        self.take(policy.clone());
                    }
                }
            }
        }
    }
}
