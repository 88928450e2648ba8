//! Checks for non-loopback addresses: without rights, certificates or open mode they get a warning or an error.

use std::net::IpAddr;
use std::path::PathBuf;

use flexlog_tree_config::access::AccessMode;

use super::Access;
use crate::error::StartError;
use crate::logging;

/// The place where the operator sets the [`AccessMode`].
#[derive(Clone, Debug)]
pub enum ModeOption {
    /// The `--access` flag of `flexlog up`.
    Flag,
    /// This topology file.
    File(PathBuf),
}

impl ModeOption {
    fn with(&self, word: &str) -> String {
        match self {
            Self::Flag => format!("--access {word}"),
            Self::File(file) => format!("access = \"{word}\" at the top of {}", file.display()),
        }
    }

    /// Describes the risk of a non-loopback address without rights, and the remedies.
    fn danger(&self, address: &str) -> String {
        format!(
            "{address} is beyond loopback, and rights are off: everybody who reaches it may read, append, trim and \
             delete everything. Start with {} to check rights, or with {} if the network is trusted",
            self.with("rights"),
            self.with("open")
        )
    }

    /// The error that refuses a non-loopback address.
    pub fn refusal(&self, address: &str) -> StartError {
        StartError::Access(self.danger(address))
    }
}

/// Whether only this machine can reach `host:port`. The only trusted host name is `localhost`, because others can
/// resolve differently later.
pub fn is_loopback(address: &str) -> bool {
    let host = flexlog_protocol::address::host(address);
    host.eq_ignore_ascii_case("localhost") || host.parse().is_ok_and(|ip: IpAddr| ip.to_canonical().is_loopback())
}

/// How an address is served.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Exposure {
    pub(crate) is_encrypted: bool,
    /// A release served this kind of address without rights, so it gets a warning instead of an error.
    pub(crate) is_grandfathered: bool,
}

/// The address of a process's HTTP or Kafka port, and whether it uses TLS.
#[derive(Clone, Debug)]
pub struct HttpEndpoint {
    pub address: String,
    pub is_encrypted: bool,
}

impl Access {
    /// Like [`Access::check_address`], for an HTTP or Kafka port. No release served those unchecked.
    pub(crate) fn check_http(&self, HttpEndpoint { address, is_encrypted }: &HttpEndpoint) -> Result<(), StartError> {
        self.check_address(address, Exposure { is_encrypted: *is_encrypted, is_grandfathered: false })
    }

    /// Checks that the process may listen on an address that requires no client certificate, and logs the risks.
    pub(crate) fn check_address(&self, address: &str, exposure: Exposure) -> Result<(), StartError> {
        if is_loopback(address) {
            return Ok(());
        }
        match (self.is_on(), self.mode) {
            (true, _) if exposure.is_encrypted => {}
            (true, _) => logging::warn!(
                "{address} is beyond loopback and not encrypted: anyone who can watch the network sees tokens and \
                 records. Use certificates (`flexlog cert`), for HTTP with --http-cert and for Kafka with --kafka-cert"
            ),
            (false, Some(AccessMode::Open)) => {
                logging::warn!(
                    "{address} is open: everybody who reaches it may read, append, trim and delete everything"
                );
            }
            (false, _) if exposure.is_grandfathered => logging::warn!("{}", self.option.danger(address)),
            (false, _) => return Err(self.option.refusal(address)),
        }
        self.exposed.lock().push(address.to_owned());
        Ok(())
    }

    /// The warning for `status` while an address is open to everybody without the operator having chosen that.
    pub(crate) fn exposure_warning(&self) -> Option<String> {
        if self.is_on() || self.mode == Some(AccessMode::Open) {
            return None;
        }
        self.exposed.lock().first().map(|address| self.option.danger(address))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_loopback_addresses_and_localhost_are_loopback() {
        for address in ["127.0.0.1:1", "127.8.0.1:0", "[::1]:7480", "[::ffff:127.0.0.1]:1", "LocalHost:80"] {
            assert!(is_loopback(address), "{address}");
        }
        for address in ["0.0.0.0:1", "[::]:1", "192.0.2.1:1", "localhost.example:1", "127.0.0.1.example:1", ":1"] {
            assert!(!is_loopback(address), "{address}");
        }
    }
}
