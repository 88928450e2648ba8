//! One request to etcd: how long it may take, when it is tried again, and what its failure means.

use std::error::Error as _;
use std::time::Duration;

use etcd_client::{Client, ConnectOptions, Error, Txn, TxnResponse, WatchOptions, WatchStream};
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;

use super::Options;
use crate::metadata::backoff;

/// How long an answer may be: a page of the largest records there are.
const MAX_ANSWER_BYTES: usize = 64 << 20;
/// After this long without a sign of life etcd is asked for one. It refuses to be asked more than every 5 s.
const KEEP_ALIVE: Duration = Duration::from_secs(10);

/// Why a request was not done, or may not have been.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(super) enum Fault {
    /// No etcd was reached.
    #[error("no etcd answers there ({0}): check that it runs, and the endpoints")]
    NotSent(String),
    /// etcd took it and refused it. Nothing was changed.
    #[error("etcd refuses it ({0}): check how etcd is set up")]
    Refused(String),
    /// etcd takes no changes now. It may have taken this one, but has ended with it: nothing comes later.
    #[error(
        "etcd takes no changes ({0}): free space (`etcdctl compact`, then `etcdctl defrag`) or give it a higher \
         --quota-backend-bytes, then `etcdctl alarm disarm`"
    )]
    Full(String),
    /// Anything else: it may have been done.
    #[error("etcd did not say what became of it ({0}): check that etcd is healthy, then read again")]
    InDoubt(String),
}

impl Fault {
    /// Whether a request that may be done twice should be tried again.
    pub(super) fn may_go_well_later(&self) -> bool {
        !matches!(self, Self::Refused(_) | Self::Full(_))
    }

    /// Whether a request that may not be done twice can be tried again.
    pub(super) fn was_not_sent(&self) -> bool {
        matches!(self, Self::NotSent(_))
    }
}

/// What this failure of a request means for what it was to do.
pub(super) fn judge(error: &Error) -> Fault {
    let Error::GRpcStatus(status) = error else { return Fault::InDoubt(error.to_string()) };
    let mut why = status.message().to_owned();
    let mut source = status.source();
    while let Some(cause) = source {
        // The request is still here.
        if cause.is::<tonic::ConnectError>() {
            return Fault::NotSent(cause.to_string());
        }
        if !why.contains(&cause.to_string()) {
            why = format!("{why}: {cause}");
        }
        source = cause.source();
    }
    match status.code() {
        // These are said before anything is done.
        Code::InvalidArgument | Code::PermissionDenied | Code::Unauthenticated => Fault::Refused(why),
        // A database that is full may have taken the transaction that filled it.
        Code::ResourceExhausted => Fault::Full(why),
        _ => Fault::InDoubt(why),
    }
}

/// The way to etcd.
pub(super) struct Rpc {
    client: Client,
    timeout: Duration,
    pub(super) patience: Duration,
}

impl Rpc {
    /// Connects when something is asked, not yet here. Says what is wrong with the options.
    pub(super) async fn new(options: &Options) -> Result<Self, String> {
        if options.endpoints.is_empty() {
            return Err("it has no endpoints: name at least one, for example http://127.0.0.1:2379".to_owned());
        }
        if let Some(bad) = options.endpoints.iter().find(|endpoint| !endpoint.starts_with("http://")) {
            return Err(format!("its endpoint '{bad}' must begin with http://, as TLS to etcd is not supported yet"));
        }
        let connect = ConnectOptions::new()
            // So that a request hears that it was not sent, in place of being late itself.
            .with_connect_timeout(options.timeout / 2)
            .with_keep_alive(KEEP_ALIVE, options.patience)
            // etcd ends idle connections that ask.
            .with_keep_alive_while_idle(false)
            .with_require_leader(true);
        let client = Client::connect(&options.endpoints, Some(connect)).await;
        let client = client.map_err(|error| format!("its endpoints cannot be used: {error}"))?;
        Ok(Self { client, timeout: options.timeout, patience: options.patience })
    }

    /// Starts a stream of the changes from the key `from` on.
    pub(super) async fn watch(&self, from: Vec<u8>, options: WatchOptions) -> Result<WatchStream, Fault> {
        let mut watches = self.client.watch_client().max_decoding_message_size(MAX_ANSWER_BYTES);
        within(self.timeout, watches.watch(from, Some(options))).await
    }

    /// Sends a transaction, and again after a fault that `again` accepts, until the deadline.
    pub(super) async fn txn(
        &self,
        txn: Txn,
        deadline: Instant,
        again: fn(&Fault) -> bool,
    ) -> Result<TxnResponse, Fault> {
        let mut kv = self.client.kv_client().max_decoding_message_size(MAX_ANSWER_BYTES);
        let mut tries = 0;
        loop {
            let left = self.timeout.min(deadline.saturating_duration_since(Instant::now()));
            let pause = backoff(tries);
            match within(left, kv.txn(txn.clone())).await {
                Err(fault) if again(&fault) && Instant::now() + pause < deadline => sleep(pause).await,
                outcome => return outcome,
            }
            tries += 1;
        }
    }
}

/// The outcome of a request that may take this long.
async fn within<T>(time: Duration, request: impl Future<Output = Result<T, Error>>) -> Result<T, Fault> {
    match timeout(time, request).await {
        Ok(done) => done.map_err(|error| judge(&error)),
        Err(_) => Err(Fault::InDoubt(format!("no answer within {} ms", time.as_millis()))),
    }
}
