//! Requests to etcd: timeouts, retries and the classification of failures.

use std::error::Error as _;
use std::time::Duration;

use futures::{StreamExt, stream};
use tokio::time::{Instant, sleep, timeout};
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::metadata::MetadataValue;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;

use super::Options;
use super::api::{TxnRequest, TxnResponse, WatchCreateRequest, WatchRequest, WatchResponse};
use crate::metadata::backoff;

/// The maximum response size, enough for a page of the largest records.
const MAX_ANSWER_BYTES: usize = 64 << 20;
/// The keepalive interval. etcd rejects pings that are less than 5 s apart.
const KEEP_ALIVE: Duration = Duration::from_secs(10);

/// A failed request, classified by whether it may have been applied.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(super) enum Fault {
    /// No endpoint was reachable, so the request was not sent.
    #[error("no etcd answers there ({0}): check that it runs, and the endpoints")]
    NotSent(String),
    /// etcd rejected the request. Nothing was changed.
    #[error("etcd refuses it ({0}): check etcd's configuration")]
    Refused(String),
    /// etcd is out of space. The request may have been applied already, but will not be applied later.
    #[error(
        "etcd takes no changes ({0}): free space (`etcdctl compact`, then `etcdctl defrag`) or give it a higher \
         --quota-backend-bytes, then `etcdctl alarm disarm`"
    )]
    Full(String),
    /// Any other failure. The request may have been applied.
    #[error("etcd did not report the outcome ({0}): check that etcd is healthy, then read again")]
    InDoubt(String),
}

impl Fault {
    /// Whether an idempotent request should be retried.
    pub(super) fn may_go_well_later(&self) -> bool {
        !matches!(self, Self::Refused(_) | Self::Full(_))
    }

    /// Whether a non-idempotent request is safe to retry.
    pub(super) fn was_not_sent(&self) -> bool {
        matches!(self, Self::NotSent(_))
    }
}

/// Classifies a gRPC error.
pub(super) fn judge(status: &Status) -> Fault {
    let mut why = status.message().to_owned();
    let mut source = status.source();
    while let Some(cause) = source {
        // A connect error means that the request was never sent.
        if cause.is::<tonic::ConnectError>() {
            return Fault::NotSent(cause.to_string());
        }
        if !why.contains(&cause.to_string()) {
            why = format!("{why}: {cause}");
        }
        source = cause.source();
    }
    match status.code() {
        // etcd returns these before it applies anything.
        Code::InvalidArgument | Code::PermissionDenied | Code::Unauthenticated => Fault::Refused(why),
        // A full database may have applied the transaction that filled it.
        Code::ResourceExhausted => Fault::Full(why),
        _ => Fault::InDoubt(why),
    }
}

/// A gRPC channel to etcd, with its timeouts.
pub(super) struct Rpc {
    channel: Channel,
    timeout: Duration,
    pub(super) patience: Duration,
}

impl Rpc {
    /// Validates the endpoints. The connection is made lazily, by the first request.
    pub(super) fn new(options: &Options) -> Result<Self, String> {
        if options.endpoints.is_empty() {
            return Err("it has no endpoints: name at least one, for example http://127.0.0.1:2379".to_owned());
        }
        if let Some(bad) = options.endpoints.iter().find(|endpoint| !endpoint.starts_with("http://")) {
            return Err(format!("its endpoint '{bad}' must begin with http://, as TLS to etcd is not supported yet"));
        }
        let endpoint = |url: &String| {
            let endpoint = Endpoint::from_shared(url.clone());
            Ok(endpoint
                .map_err(|error| format!("its endpoint '{url}' cannot be used: {error}"))?
                // Shorter than the request timeout, so that a failed connect leaves the request unsent rather than in
                // doubt.
                .connect_timeout(options.timeout / 2)
                .http2_keep_alive_interval(KEEP_ALIVE)
                .keep_alive_timeout(options.patience)
                // etcd closes idle connections that send pings.
                .keep_alive_while_idle(false))
        };
        let endpoints = options.endpoints.iter().map(endpoint).collect::<Result<Vec<_>, String>>()?;
        let channel = Channel::balance_list(endpoints.into_iter());
        Ok(Self { channel, timeout: options.timeout, patience: options.patience })
    }

    /// A client that is ready for one request.
    async fn client(&self) -> Result<Grpc<Channel>, Status> {
        let mut client = Grpc::new(self.channel.clone()).max_decoding_message_size(MAX_ANSWER_BYTES);
        client.ready().await.map_err(|error| Status::from_error(error.into()))?;
        Ok(client)
    }

    /// Starts a stream of the changes of a range.
    pub(super) async fn watch(&self, range: WatchCreateRequest) -> Result<Streaming<WatchResponse>, Fault> {
        // Keep the request stream open, or etcd might close the response stream.
        let requests = stream::iter([WatchRequest { create_request: Some(range) }]).chain(stream::pending());
        within(self.timeout, async {
            let method = PathAndQuery::from_static("/etcdserverpb.Watch/Watch");
            self.client().await?.streaming(with_leader(requests), method, ProstCodec::default()).await
        })
        .await
    }

    /// Sends a transaction, and retries the faults that `again` accepts until the deadline.
    pub(super) async fn txn(
        &self,
        txn: TxnRequest,
        deadline: Instant,
        again: fn(&Fault) -> bool,
    ) -> Result<TxnResponse, Fault> {
        let send = || async {
            let method = PathAndQuery::from_static("/etcdserverpb.KV/Txn");
            self.client().await?.unary(with_leader(txn.clone()), method, ProstCodec::default()).await
        };
        let mut tries = 0;
        loop {
            let left = self.timeout.min(deadline.saturating_duration_since(Instant::now()));
            let pause = backoff(tries);
            match within(left, send()).await {
                Err(fault) if again(&fault) && Instant::now() + pause < deadline => sleep(pause).await,
                outcome => return outcome,
            }
            tries += 1;
        }
    }
}

/// Builds a request that fails immediately if the etcd member has no leader.
fn with_leader<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
    request
}

/// Runs a request with a timeout.
async fn within<T>(time: Duration, request: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, Fault> {
    match timeout(time, request).await {
        Ok(done) => done.map(Response::into_inner).map_err(|status| judge(&status)),
        Err(_) => Err(Fault::InDoubt(format!("no answer within {} ms", time.as_millis()))),
    }
}
