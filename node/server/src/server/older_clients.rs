//! Adapts the connection of a client that does not know compaction, and perhaps neither headers nor more than 8 tags.
//!
//! The latter would take such records for damaged. It gets them without headers and with their first eight tags, unless
//! it copies them for a backup or a move: that fails instead. So does reading the image of a compacted color.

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
use flexlog_protocol::transfer::Ask;
use flexlog_protocol::wire::Capabilities;
use parking_lot::Mutex;
use rustc_hash::{FxHashMap, FxHashSet};
use tokio::sync::Notify;

use crate::logging;

/// The state that the sender and the receiver of a connection share.
#[derive(Default)]
struct Shared {
    /// Whether the client has sent a request of a backup or a move.
    is_copying: AtomicBool,
    /// The unanswered requests for the start of an image.
    image_requests: Mutex<FxHashSet<RequestId>>,
    /// By subscription: the credit that the removed parts consumed, and that the client will not return.
    refunds: Mutex<FxHashMap<RequestId, u64>>,
    has_refunds: Notify,
}

impl Shared {
    fn on_request(&self, request: &Request) {
        let Request::Aux { id, request: AuxRequest::Shard(request), .. } = request else { return };
        self.is_copying.store(true, Ordering::Relaxed);
        if matches!(request.ask, Ask::Image { offset: 0, .. }) {
            self.image_requests.lock().insert(*id);
        }
    }
}

struct OlderSender {
    inner: Box<dyn Sender<Answer>>,
    shared: Arc<Shared>,
    knows_extensions: bool,
    /// Taken by the first warning.
    peer: Option<String>,
}

struct OlderReceiver {
    inner: Box<dyn Receiver<Request>>,
    shared: Arc<Shared>,
}

/// Returns a current client's connection unchanged.
pub(super) fn adapt(connection: NodeConnection) -> NodeConnection {
    let knows_extensions = connection.hello.version >= EXTENDED_WIRE_VERSION;
    if knows_extensions && connection.sender.capabilities().has(Capabilities::REMOVAL) {
        return connection;
    }
    let NodeConnection { sender, receiver, hello, peer } = connection;
    let shared = Arc::<Shared>::default();
    let sender = Box::new(OlderSender {
        inner: sender,
        shared: Arc::clone(&shared),
        knows_extensions,
        peer: Some(peer.clone()),
    });
    NodeConnection { sender, receiver: Box::new(OlderReceiver { inner: receiver, shared }), hello, peer }
}

impl OlderSender {
    fn convert(&mut self, answer: &mut Answer) {
        match answer {
            Answer::Aux { id, value } => {
                let is_image = self.shared.image_requests.lock().remove(id);
                // See `PackedHoles::image_prefix`. The client would blame the node's release for it.
                if is_image && value.as_ref().is_some_and(|it| it.starts_with(&[0])) {
                    let why =
                        "this command is too old to copy from a shard with compacted records: use the nodes' release";
                    *answer = Answer::failed(*id, Failure::Metadata(why.to_owned()));
                }
            }
            Answer::Failed { id, .. } => _ = self.shared.image_requests.lock().remove(id),
            _ if self.knows_extensions => {}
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

    fn is_kernel_buffered(&self) -> bool {
        self.inner.is_kernel_buffered()
    }

    fn capabilities(&self) -> Capabilities {
        self.inner.capabilities()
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
                    for request in &into[before..] {
                        self.shared.on_request(request);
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
