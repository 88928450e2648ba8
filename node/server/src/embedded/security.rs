//! Access control and transport settings of a single-process cluster.

use std::sync::{Arc, OnceLock};

use flexlog_tree_config::Metadata;
use flexlog_tree_config::access::AccessMode;

use super::folder;
use crate::access::exposure::{HttpEndpoint, ModeOption, is_loopback};
use crate::access::secret::NodeKey;
use crate::access::{Access, Setup};
use crate::error::StartError;
use crate::options::Options;
use crate::rollback::{Rollback, is_missing};
use crate::transport::Transport;

/// The security settings of `flexlog up`, in addition to its [`Options`].
#[derive(Clone)]
pub struct Security {
    /// The access mode, if one was chosen.
    pub mode: Option<AccessMode>,
    /// The transport of the listener.
    pub transport: Transport,
    /// How the operator sets the access mode, for use in messages.
    pub option: ModeOption,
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
            option: ModeOption::Flag,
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

    /// Runs the checks that are possible before the folder is created.
    pub(super) fn check(&self) -> Result<(), StartError> {
        match self.exposed().filter(|_| self.is_new && self.security.mode.is_none()) {
            Some(address) => Err(self.security.option.refusal(address)),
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
        let created = ["node.key", "audit"].map(|name| folder.join(name));
        rollback.add(created.into_iter().filter(|path| *is_new && is_missing(path)));
        let setup = Setup {
            name: "root".to_owned(),
            folder: folder.clone(),
            key: NodeKey::in_folder(folder),
            mode: security.mode,
            option: security.option.clone(),
        };
        let access = Access::open(&setup, metadata).await?;
        if security.transport.has_certificates() && security.mode != Some(AccessMode::Open) {
            security.needs_rights.get_or_init(|| Arc::clone(&access));
        }
        if let Some(address) = self.exposed() {
            access.check_address(address, false)?;
        }
        security.http.iter().chain(&security.kafka).try_for_each(|port| access.check_http(port))?;
        Ok(access)
    }
}
