//! Adapts the connection of a client that knows neither headers nor more than eight tags.
//!
//! Such a client would take those records for damaged. It gets them without headers and with their first eight tags,
//! unless it copies them for a backup or a move: that fails instead.

use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use async_trait::async_trait;
use flexlog_protocol::Record;
use flexlog_protocol::api::{Failure, RequestId, delivered_cost};
use flexlog_protocol::internal::{Answer, AuxRequest, Request};
use flexlog_protocol::net::internal::NodeConnection;
use flexlog_protocol::net::{NetError, Receiver, Sender};
use flexlog_protocol::record::EXTENDED_WIRE_VERSION;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tokio::sync::Notify;

use crate::logging;

/// The state that the sender and the receiver of a connection share.
#[derive(Default)]
struct Shared {
    /// Whether the client has sent a request of a backup or a move.
    is_copying: AtomicBool,
    /// By subscription: the credit that the removed parts consumed, and that the client will not return.
    refunds: Mutex<FxHashMap<RequestId, u64>>,
    has_refunds: Notify,
}

struct OlderSender {
    inner: Box<dyn Sender<Answer>>,
    shared: Arc<Shared>,
    /// Taken by the first warning.
    peer: Option<String>,
}

struct OlderReceiver {
    inner: Box<dyn Receiver<Request>>,
    shared: Arc<Shared>,
}

/// Returns a current client's connection unchanged.
pub(super) fn adapt(connection: NodeConnection) -> NodeConnection {
    if connection.hello.version >= EXTENDED_WIRE_VERSION {
        return connection;
    }
    let NodeConnection { sender, receiver, hello, peer } = connection;
    let shared = Arc::<Shared>::default();
    let sender = Box::new(OlderSender { inner: sender, shared: Arc::clone(&shared), peer: Some(peer.clone()) });
    NodeConnection { sender, receiver: Box::new(OlderReceiver { inner: receiver, shared }), hello, peer }
}

impl OlderSender {
    fn convert(&mut self, answer: &mut Answer) {
        match answer {
            Answer::Record { record, .. } => _ = self.reduce(record),
            Answer::Delivered { id, records, .. } if records.iter().any(|(_, record)| record.is_extended()) => {
                if self.shared.is_copying.load(Ordering::Relaxed) {
                    let what = "copying records with headers or more than 8 tags by an older program: use the new one";
                    *answer = Answer::failed(*id, Failure::Unsupported(what.to_owned()));
                    return;
                }
                let mut reduced = records.to_records();
                let refund: u64 = reduced.iter_mut().map(|(_, record)| self.reduce(record)).sum();
                *records = reduced.into_iter().collect();
                *self.shared.refunds.lock().entry(*id).or_default() += refund;
                self.shared.has_refunds.notify_one();
            }
            _ => {}
        }
    }

    /// Returns the credit that the removed parts cost.
    fn reduce(&mut self, record: &mut Record) -> u64 {
        if !record.is_extended() {
            return 0;
        }
        if let Some(peer) = self.peer.take() {
            logging::warn!(peer, "an older client reads records without their headers and with 8 tags; upgrade it");
        }
        let cost = delivered_cost(record);
        record.remove_extensions();
        cost - delivered_cost(record)
    }
}

#[async_trait]
impl Sender<Answer> for OlderSender {
    async fn send(&mut self, batch: &mut Vec<Answer>) -> Result<(), NetError> {
        batch.iter_mut().for_each(|answer| self.convert(answer));
        self.inner.send(batch).await
    }

    async fn finish(&mut self) -> Result<(), NetError> {
        self.inner.finish().await
    }
}

#[async_trait]
impl Receiver<Request> for OlderReceiver {
    async fn recv(&mut self, into: &mut Vec<Request>) -> Result<bool, NetError> {
        let before = into.len();
        loop {
            tokio::select! {
                biased;
                () = self.shared.has_refunds.notified() => {
                    let refunds = mem::take(&mut *self.shared.refunds.lock());
                    into.extend(refunds.into_iter().map(|(id, bytes)| Request::Credit { id, bytes }));
                    if into.len() > before {
                        return Ok(true);
                    }
                }
                received = self.inner.recv(into) => {
                    if into[before..].iter().any(is_shard_request) {
                        self.shared.is_copying.store(true, Ordering::Relaxed);
                    }
                    return received;
                }
            }
        }
    }

    async fn discard(&mut self) {
        self.inner.discard().await;
    }

    fn received_bytes(&self) -> u64 {
        self.inner.received_bytes()
    }
}

fn is_shard_request(request: &Request) -> bool {
    matches!(request, Request::Aux { request: AuxRequest::Shard(_), .. })
}
