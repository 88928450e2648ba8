//! The rights and the transport of a cluster of one process.

use std::fs;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use flexlog_tree_config::Metadata;
use flexlog_tree_config::access::AccessMode;

use super::folder;
use crate::access::exposure::{Exposure, HttpDoor, ModeOption, is_loopback};
use crate::access::secret::NodeKey;
use crate::access::{Access, Setup};
use crate::error::StartError;
use crate::options::Options;
use crate::rollback::{Rollback, is_missing};
use crate::transport::Transport;

/// The file that tells a folder which was never open beyond loopback from one that may have been, and must go on starting so.
const GUARD_FILE: &str = "never-open";

/// What `flexlog up` is told beside its [`Options`].
#[derive(Clone)]
#[doc(hidden)]
pub struct Security {
    pub mode: Option<AccessMode>,
    pub transport: Transport,
    /// An address beyond loopback needs rights or a mode. A program that embeds a cluster is only warned.
    pub is_strict: bool,
    pub http: Option<HttpDoor>,
    /// Gets the rights of a cluster that lets in nobody without a certificate while they are off.
    pub needs_rights: Arc<OnceLock<Arc<Access>>>,
}

impl Default for Security {
    fn default() -> Self {
        Self { mode: None, transport: Transport::Tcp, is_strict: false, http: None, needs_rights: Arc::default() }
    }
}

/// A start, from before its folder is opened.
pub(super) struct Start<'a> {
    security: &'a Security,
    options: &'a Options,
    is_new: bool,
}

impl<'a> Start<'a> {
    pub(super) fn new(security: &'a Security, options: &'a Options) -> Self {
        Self { security, options, is_new: folder::is_new(&options.directory) }
    }

    /// Its address, unless that is on loopback or asks for certificates.
    fn exposed(&self) -> Option<&str> {
        let address = self.options.listen.as_deref().filter(|address| !is_loopback(address));
        address.filter(|_| !self.security.transport.has_certificates())
    }

    fn guard_file(&self) -> PathBuf {
        self.options.directory.join(GUARD_FILE)
    }

    /// Refuses what need not wait for the folder to be made.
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
        let (Self { security, is_new, .. }, folder) = (self, &self.options.directory);
        let made = ["node.key", "audit", GUARD_FILE].map(|name| folder.join(name));
        rollback.add(made.into_iter().filter(|path| *is_new && is_missing(path)));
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
        let is_habit = !security.is_strict || !is_new && is_missing(&self.guard_file());
        if let Some(address) = self.exposed() {
            access.check_address(address, Exposure { is_encrypted: false, is_habit })?;
        }
        security.http.iter().try_for_each(|http| access.check_http(http))?;
        let noted = match self.exposed().is_some() && !access.is_on() {
            true if !is_missing(&self.guard_file()) => fs::remove_file(self.guard_file()),
            false if *is_new && security.is_strict => {
                fs::write(self.guard_file(), "This cluster was never served beyond loopback without rights.\n")
            }
            _ => Ok(()),
        };
        noted.map_err(|source| StartError::Folder { path: folder.clone(), source })?;
        Ok(access)
    }
}
