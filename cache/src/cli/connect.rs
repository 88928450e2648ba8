//! The options for connecting to the site's own log and to the logs of other sites.

use std::path::PathBuf;

use clap::Args;
use flexlog_cache::site::DEFAULT_NAME;
use flexlog_client::{Client, ConnectError};
use flexlog_service::connect::{CONNECT_TIMEOUT, ClusterArgs, CredentialArgs, parse_token, wait_for_log};

use crate::Outcome;

/// The options of [`CredentialArgs`], with a file for each log.
#[derive(Args, Clone)]
pub(crate) struct ConnectArgs {
    #[command(flatten)]
    own: ClusterArgs,
    /// The color of the history, the same at all sites.
    #[arg(long, value_name = "COLOR", default_value = DEFAULT_NAME)]
    pub(crate) name: String,
    /// The token for the site's own log. Other users can see arguments: prefer the variable or a file.
    #[arg(long, env = "FLEXLOG_TOKEN", hide_env_values = true, value_name = "SECRET", value_parser = parse_token)]
    token: Option<String>,
    /// A file that holds a token: FILE for the site's own log, ADDR=FILE for another site's. May be repeated.
    #[arg(long, env = "FLEXLOG_TOKEN_FILE", hide_env_values = true, value_name = "[ADDR=]FILE")]
    token_file: Vec<String>,
    /// Connect by TLS or QUIC without a client certificate, trusting the CA in this file. Given like --token-file.
    #[arg(long, env = "FLEXLOG_CA", value_name = "[ADDR=]FILE")]
    ca: Vec<String>,
    /// Connect by TLS or QUIC, with the certificates in this folder: see `flexlog cert`. Given like --token-file.
    #[arg(long, env = "FLEXLOG_CERTS", value_name = "[ADDR=]DIR")]
    certs: Vec<String>,
    /// The name of the certificate in those folders to present.
    #[arg(long = "as", env = "FLEXLOG_AS", value_name = "NAME", default_value = "client")]
    cert_name: String,
}

impl ConnectArgs {
    /// The address of the site's own log.
    pub(crate) fn address(&self) -> &str {
        &self.own.cluster
    }

    /// The path that was given for an address. No log is sent another's token.
    fn path_for(&self, given: &[String], address: &str) -> Option<PathBuf> {
        let named = given.iter().find_map(|entry| entry.strip_prefix(address)?.strip_prefix('='));
        let is_plain = |entry: &&str| entry.split_once('=').is_none_or(|(before, _)| !before.contains(':'));
        named
            .or_else(|| given.iter().map(String::as_str).find(is_plain).filter(|_| address == self.address()))
            .map(PathBuf::from)
    }

    pub(crate) async fn dial(&self, address: String) -> Outcome<Client> {
        let ca = self.path_for(&self.ca, &address);
        let credentials = CredentialArgs {
            token: self.token.clone().filter(|_| address == self.address()),
            token_file: self.path_for(&self.token_file, &address),
            // A CA takes precedence, since FLEXLOG_CERTS is often set for `flexlog` alone.
            cluster_certs: self.path_for(&self.certs, &address).filter(|_| ca.is_none()),
            ca,
            cert_name: self.cert_name.clone(),
        };
        Ok(credentials.builder(CONNECT_TIMEOUT)?.connect(address).await?)
    }

    pub(crate) async fn connect(&self) -> Outcome<Client> {
        self.dial(self.address().to_owned()).await
    }

    /// Waits while the own log is unreachable. Refused credentials fail at once.
    pub(crate) async fn connect_when_up(&self) -> Outcome<Client> {
        wait_for_log(|| self.connect(), |error| error.downcast_ref().is_some_and(ConnectError::is_retryable)).await
    }
}
