//! The commands of `flexlog` that move records (`append`, `read`, `tail`, `perf`, `backup` and `restore`), and the
//! options and output that all its commands share.
//!
//! The profile `release` optimizes this crate, but not the other commands, which would take two more minutes to build.
//! The body of an `async fn` is compiled in the crate that awaits it, so each command here returns a boxed future.
//!
//! This crate is internal to the command, and may change in any release.

pub mod amount;
pub mod append;
pub mod backup;
pub mod compare;
mod lines;
pub mod moment;
pub mod output;
pub mod perf;
mod printed;
mod progress;
pub mod read;
pub mod source;
pub mod suggest;
pub mod tags;
pub mod terminal;

use std::fmt::Display;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use clap::Args;
use flexlog_client::{Client, ClientBuilder};
use flexlog_net::open_files;
use flexlog_protocol::SeqNum;
use flexlog_service::connect::{CONNECT_TIMEOUT, ClusterArgs, CredentialArgs};
use futures::future::LocalBoxFuture;

use self::output::Output;

/// A command as a future.
pub type Running = LocalBoxFuture<'static, Result<(), Stop>>;

/// Runs a command to its end on this thread.
pub fn block_on(command: Running) -> Result<(), Stop> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| Stop::Failed(format!("cannot start: {error}")))?;
    let result = runtime.block_on(command);
    // A thread that still reads standard input must not hold the process.
    runtime.shutdown_background();
    result
}

/// Why a command failed.
#[derive(Debug)]
pub enum Stop {
    /// The message says what is wrong and what to do.
    Failed(String),
    /// Invalid usage.
    Usage(String),
    /// The failure is already reported on standard output.
    Told,
    /// The reader has closed standard output.
    OutputClosed,
}

impl<E: std::error::Error + 'static> From<E> for Stop {
    fn from(error: E) -> Self {
        let advice = open_files::advice(&error).map(|advice| format!(": {advice}"));
        Self::Failed(format!("{error}{}", advice.unwrap_or_default()))
    }
}

/// Where the cluster is, and how to print.
#[derive(Args)]
pub struct Common {
    /// The addresses of the cluster.
    #[command(flatten)]
    pub address: ClusterArgs,
    /// The token and certificates.
    #[command(flatten)]
    pub credentials: CredentialArgs,
    /// Print one JSON object per line. Payloads of records are in base64.
    #[arg(long)]
    pub json: bool,
}

impl Common {
    /// Connects a client.
    pub async fn connect(&self) -> Result<Client, Stop> {
        self.connect_with(self.builder(CONNECT_TIMEOUT)?).await
    }

    async fn connect_with(&self, builder: ClientBuilder) -> Result<Client, Stop> {
        match builder.connect(&self.address.cluster).await {
            Err(error) if may_be_starting(&error, &self.address.cluster) => {
                let error = lines::sentence(&error.to_string());
                Err(Stop::Failed(format!("{error} If a node is starting, `flexlog status` says what it waits for")))
            }
            connected => Ok(connected?),
        }
    }

    /// Connects a client for administrative requests.
    pub async fn operator(&self) -> Result<flexlog_admin::Cluster, Stop> {
        Ok(flexlog_admin::Cluster::new(self.connect().await?, self.builder(CONNECT_TIMEOUT)?))
    }

    /// A client builder with these options. `timeout` limits each connection attempt.
    pub fn builder(&self, timeout: Duration) -> Result<ClientBuilder, Stop> {
        Ok(self.credentials.builder(timeout)?)
    }

    /// Warnings about this command's own certificates.
    pub fn warnings(&self) -> Vec<String> {
        self.credentials.warnings()
    }

    /// Standard output, as text or JSON.
    pub fn output(&self) -> Output {
        Output::new(self.json)
    }
}

/// A number on the command line.
pub fn number(text: &str) -> Result<SeqNum, String> {
    // `jq` leaves quotes around it.
    text.trim().trim_matches('"').parse::<SeqNum>().map_err(|error| error.to_string())
}

/// Whether a node at one of `addresses` may be waiting to start. The error describes only one of them.
fn may_be_starting(error: &flexlog_client::ConnectError, addresses: &str) -> bool {
    let may_listen = addresses.contains(',') || matches!(error, flexlog_client::ConnectError::Broken(_));
    may_listen && error.is_retryable() && open_files::advice(error).is_none()
}

/// A remark on standard error.
#[expect(clippy::print_stderr, reason = "this is where the command speaks to its user")]
pub fn note(message: &str) {
    eprintln!("{}", terminal::remark(message));
}

/// A number and its noun: `1 shard`, `2 shards`.
pub fn count(n: impl TryInto<u8> + Display + Copy, noun: &str) -> String {
    format!("{n} {noun}{}", if matches!(n.try_into(), Ok(1)) { "" } else { "s" })
}

/// The output of `future`, if it is ready. Otherwise it may still be awaited.
fn at_once<F: Future + Unpin>(future: &mut F) -> Option<F::Output> {
    match Pin::new(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(output) => Some(output),
        Poll::Pending => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dead_address_says_nothing_about_the_others() {
        let source = std::io::ErrorKind::ConnectionRefused.into();
        let error = flexlog_client::ConnectError::Unreachable { address: "b:1".to_owned(), source };
        assert!(may_be_starting(&error, "a:1,b:1"));
        assert!(!may_be_starting(&error, "b:1"));
    }
}
