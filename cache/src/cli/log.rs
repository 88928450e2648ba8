//! How the command reaches the logs.

use std::path::PathBuf;

use clap::Args;
use flexlog_cache::site::DEFAULT_NAME;
use flexlog_client::{Authority, Client};

use crate::{Outcome, read_file};

#[derive(Args, Clone)]
pub(crate) struct LogArgs {
    /// The site's FlexLog cluster: an address, or several with commas.
    #[arg(long, env = "FLEXLOG_CLUSTER", value_name = "ADDR", default_value = "127.0.0.1:7480")]
    pub(crate) log: String,
    /// The color of the history, the same at all sites.
    #[arg(long, value_name = "COLOR", default_value = DEFAULT_NAME)]
    pub(crate) name: String,
    /// For a log with rights, the file with a token for it: FILE for the own log, ADDR=FILE for another site's. May be repeated.
    #[arg(long, env = "FLEXLOG_TOKEN_FILE", value_name = "[ADDR=]FILE")]
    token_file: Vec<String>,
    /// For a log that speaks QUIC, the file with its CA's certificate, given like --token-file.
    #[arg(long, env = "FLEXLOG_CA", value_name = "[ADDR=]FILE")]
    ca: Vec<String>,
}

impl LogArgs {
    /// The file that is meant for an address. No log is shown another's token.
    fn file_for(&self, given: &[String], address: &str) -> Option<PathBuf> {
        let named = given.iter().find_map(|entry| entry.strip_prefix(address)?.strip_prefix('='));
        let is_plain = |entry: &&str| entry.split_once('=').is_none_or(|(before, _)| !before.contains(':'));
        named
            .or_else(|| given.iter().map(String::as_str).find(is_plain).filter(|_| address == self.log))
            .map(PathBuf::from)
    }

    pub(crate) async fn dial(&self, address: String) -> Outcome<Client> {
        let mut builder = Client::builder();
        if let Some(file) = self.file_for(&self.token_file, &address) {
            builder = builder.token(String::from_utf8_lossy(&read_file(&file, "the log's token")?).trim());
        }
        if let Some(file) = self.file_for(&self.ca, &address) {
            builder = builder.tls(Authority::load(&file)?);
        }
        Ok(builder.connect(address).await?)
    }

    pub(crate) async fn connect(&self) -> Outcome<Client> {
        self.dial(self.log.clone()).await
    }
}
