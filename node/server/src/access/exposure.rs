//! Applies the [rule for listeners](flexlog_protocol::exposure) to the log's addresses.

use std::path::PathBuf;

use flexlog_protocol::exposure::Unprotected;
pub use flexlog_protocol::exposure::is_loopback;
use flexlog_tree_config::access::AccessMode;

use super::Access;
use crate::error::StartError;
use crate::logging;

/// The place where the operator sets the [`AccessMode`].
#[derive(Clone, Debug)]
pub enum ModeOption {
    /// The `--access` flag of `flexlog up` and `flexlog serve`.
    Flag,
    /// This topology file.
    File(PathBuf),
    /// The builder of an embedded cluster.
    Builder,
}

impl ModeOption {
    fn with(&self, word: &str) -> String {
        match self {
            Self::Builder if word == "open" => "`Builder::open_access`".to_owned(),
            Self::Builder => format!("`flexlog up --access {word}`"),
            Self::Flag => format!("--access {word}"),
            Self::File(file) => format!("access = \"{word}\" at the top of {}", file.display()),
        }
    }

    /// Calls `apply` with the description of an address without rights.
    fn unprotected<T>(&self, apply: impl FnOnce(Unprotected<'_>) -> T) -> T {
        let protect = format!("{} to check rights", self.with("rights"));
        let risk = "read, append, trim and delete everything";
        apply(Unprotected { risk, protect: Some(&protect), open: &self.with("open") })
    }

    /// The error that refuses a non-loopback address.
    pub fn refusal(&self, address: &str) -> StartError {
        StartError::Access(self.unprotected(|listener| listener.refusal(address)))
    }
}

/// The address of a process's HTTP or Kafka port, and whether it uses TLS.
#[derive(Clone, Debug)]
pub struct HttpEndpoint {
    pub address: String,
    pub is_encrypted: bool,
}

impl Access {
    /// Like [`Access::check_address`], for an HTTP or Kafka port.
    pub(crate) fn check_http(&self, HttpEndpoint { address, is_encrypted }: &HttpEndpoint) -> Result<(), StartError> {
        self.check_address(address, *is_encrypted)
    }

    /// Checks that the process may listen on an address that requires no client certificate, and logs the risks.
    pub(crate) fn check_address(&self, address: &str, is_encrypted: bool) -> Result<(), StartError> {
        if is_loopback(address) {
            return Ok(());
        }
        if !self.is_on() {
            let is_open = self.mode == Some(AccessMode::Open);
            let checked = self.option.unprotected(|listener| listener.check(address, is_open));
            if let Some(warning) = checked.map_err(StartError::Access)? {
                logging::warn!("{warning}");
            }
        } else if !is_encrypted {
            logging::warn!(
                "{address} is beyond loopback and not encrypted: anyone who can watch the network sees tokens and \
                 records. Use certificates (`flexlog cert`), for HTTP with --http-cert and for Kafka with --kafka-cert"
            );
        }
        self.exposed.lock().push(address.to_owned());
        Ok(())
    }

    /// The warning for `status` while an address is open to everybody without the operator having chosen that.
    pub(crate) fn exposure_warning(&self) -> Option<String> {
        if self.is_on() || self.mode == Some(AccessMode::Open) {
            return None;
        }
        self.exposed.lock().first().map(|address| self.option.unprotected(|listener| listener.refusal(address)))
    }

    /// The reason why rights must not be turned off at this process, if there is one.
    pub(crate) fn needs_rights(&self) -> Option<String> {
        let exposed = self.exposed.lock().first().cloned();
        match self.mode {
            Some(AccessMode::Open) => None,
            Some(AccessMode::Rights) => {
                Some(format!("the next start would turn rights on again: start without {}", self.option.with("rights")))
            }
            None => exposed.map(|address| {
                format!(
                    "everybody who reaches {address} could do everything: start with {} first",
                    self.option.with("open")
                )
            }),
        }
    }
}
