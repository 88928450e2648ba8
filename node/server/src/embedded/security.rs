//! Access control and transport settings of a single-process cluster.

use std::fs;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use flexlog_tree_config::Metadata;
use flexlog_tree_config::access::AccessMode;

use super::folder;
use crate::access::exposure::{Exposure, HttpEndpoint, ModeOption, is_loopback};
use crate::access::secret::NodeKey;
use crate::access::{Access, Setup};
use crate::error::StartError;
use crate::options::Options;
use crate::rollback::{Rollback, is_missing};
use crate::transport::Transport;

/// Marks a folder that was never served on a non-loopback address without rights. A folder without it may have been,
/// and must still start that way.
const NEVER_OPEN_FILE: &str = "never-open";

/// The security settings of `flexlog up`, in addition to its [`Options`].
#[derive(Clone)]
pub struct Security {
    /// The access mode, if one was chosen.
    pub mode: Option<AccessMode>,
    /// The transport of the listener.
    pub transport: Transport,
    /// Refuse a non-loopback address that has neither rights nor an access mode. Without this it only gets a
    /// warning.
    pub is_strict: bool,
    /// The HTTP port, if its address was chosen.
    pub http: Option<HttpEndpoint>,
    /// The Kafka port, if there is one.
    pub kafka: Option<HttpEndpoint>,
    /// Set during the start if the cluster admits only clients with a certificate while rights are off.
    pub needs_rights: Arc<OnceLock<Arc<Access>>>,
}

impl Default for Security {
    fn default() -> Self {
        Self {
            mode: None,
            transport: Transport::Tcp,
            is_strict: false,
            http: None,
            kafka: None,
            needs_rights: Arc::default(),
        }
    }
}

/// The security checks of one start. Created before the folder is opened, to remember whether it was new.
pub(super) struct Start<'a> {
    security: &'a Security,
    options: &'a Options,
    is_new: bool,
}

impl<'a> Start<'a> {
    pub(super) fn new(security: &'a Security, options: &'a Options) -> Self {
        Self { security, options, is_new: folder::is_new(&options.directory) }
    }

    /// The listen address, unless it is on loopback or requires certificates.
    fn exposed(&self) -> Option<&str> {
        let address = self.options.listen.as_deref().filter(|address| !is_loopback(address));
        address.filter(|_| !self.security.transport.has_certificates())
    }

    fn never_open_file(&self) -> PathBuf {
        self.options.directory.join(NEVER_OPEN_FILE)
    }

    /// Runs the checks that are possible before the folder is created.
    pub(super) fn check(&self) -> Result<(), StartError> {
        match self.exposed().filter(|_| self.is_new && self.security.is_strict && self.security.mode.is_none()) {
            Some(address) => Err(ModeOption::Flag.refusal(address)),
            None => Ok(()),
        }
    }

    pub(super) async fn open(
        &self,
        metadata: &dyn Metadata,
        rollback: &mut Rollback,
    ) -> Result<Arc<Access>, StartError> {
        let Self { security, is_new, .. } = self;
        let folder = &self.options.directory;
        let created = ["node.key", "audit", NEVER_OPEN_FILE].map(|name| folder.join(name));
        rollback.add(created.into_iter().filter(|path| *is_new && is_missing(path)));
        let setup = Setup {
            name: "root".to_owned(),
            folder: folder.clone(),
            key: NodeKey::in_folder(folder),
            mode: security.mode,
            option: ModeOption::Flag,
        };
        let access = Access::open(&setup, metadata).await?;
        if security.transport.has_certificates() && security.mode != Some(AccessMode::Open) {
            security.needs_rights.get_or_init(|| Arc::clone(&access));
        }
        let is_grandfathered = !security.is_strict || !is_new && is_missing(&self.never_open_file());
        if let Some(address) = self.exposed() {
            access.check_address(address, Exposure { is_encrypted: false, is_grandfathered })?;
        }
        security.http.iter().chain(&security.kafka).try_for_each(|port| access.check_http(port))?;
        let marked = match self.exposed().is_some() && !access.is_on() {
            true if !is_missing(&self.never_open_file()) => fs::remove_file(self.never_open_file()),
            false if *is_new && security.is_strict => {
                fs::write(self.never_open_file(), "This cluster was never served beyond loopback without rights.\n")
            }
            _ => Ok(()),
        };
        marked.map_err(|source| StartError::Folder { path: folder.clone(), source })?;
        Ok(access)
    }
}
