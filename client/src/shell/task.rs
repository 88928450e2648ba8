//! A client's background tasks. The manager ticks the core, and starts one task for each node that the core needs. Each
//! connection task sends the core's requests, delivers the answers, and reconnects.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flexlog_protocol::backoff::Backoff;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use flexlog_net::{CLOSING_TIME, ClientConnection, Connection, Receiver, Sender};
use flexlog_protocol::access::AccessRefusal;
use flexlog_protocol::api::{Answer, Request};

use super::shared::{Link, Shared};
use crate::access::Secret;
use crate::core::NodeId;
use crate::position::other_cluster;

/// The first and the longest wait between two attempts to connect.
const RECONNECT: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_secs(2));
/// The capacity for requests, and for answers, that a connection keeps after a burst.
const KEPT_MESSAGES: usize = 64;

/// Runs until the client has shut down. `first` is an already established connection.
pub(super) async fn manage(shared: Arc<Shared>, mut first: Option<(NodeId, ClientConnection)>) {
    // Also when the runtime drops this task.
    let _stop = StopOnDrop(Arc::clone(&shared));
    let (mut tasks, mut start) = (JoinSet::new(), Vec::new());
    while let Some(deadline) = shared.reconcile(&mut start) {
        for link in start.drain(..) {
            let connection = first.take_if(|(node, _)| *node == link.node).map(|(_, connection)| connection);
            tasks.spawn(keep_connected(Arc::clone(&shared), link, connection));
        }
        tokio::select! {
            () = shared.manager.notified() => {}
            () = sleep_until(shared.instant(deadline)) => shared.tick(),
            Some(ended) = tasks.join_next() => match ended {
                Ok(node) => shared.link_ended(node),
                // The task panicked, so it is no longer known what its node was sent.
                Err(_) => return,
            },
        }
    }
    while tasks.join_next().await.is_some() {}
}

struct StopOnDrop(Arc<Shared>);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.stop();
    }
}

/// Keeps a connection to one node until nothing needs it.
async fn keep_connected(shared: Arc<Shared>, link: Arc<Link>, mut first: Option<ClientConnection>) -> NodeId {
    let (node, mut failures) = (link.node, 0);
    loop {
        // The first connection is already authenticated.
        let token = shared.config.token.as_ref().filter(|_| first.is_none());
        let connection = match first.take() {
            Some(connection) => connection,
            None => tokio::select! {
                connection = connect(&shared, &link, failures) => connection,
                () = dismissed(&shared, &link) => return node,
            },
        };
        shared.update(Some(node), |state| {
            state.connect_errors.remove(&node);
            state.core.connected(node);
        });
        let mut is_full = false;
        let lost = serve(&shared, &link, connection, token, &mut is_full)
            .await
            .inspect_err(|why| tracing::info!(%why, "connection lost"));
        shared.update(Some(node), |state| {
            state.connect_errors.extend(lost.clone().err().map(|why| (node, why)));
            state.core.disconnected(node);
        });
        if lost.is_ok() {
            return node;
        }
        // A full node accepts connections, so only this backs off from it.
        failures = if is_full && failures > 0 { failures + 2 } else { 1 };
    }
}

async fn dismissed(shared: &Shared, link: &Link) {
    while !shared.is_dismissed(link) {
        link.notifier.notified().await;
    }
}

/// Serves one connection until nothing needs it any more. An error says why it was lost.
async fn serve(
    shared: &Shared,
    link: &Link,
    connection: ClientConnection,
    mut token: Option<&Secret>,
    is_full: &mut bool,
) -> Result<(), String> {
    let Connection { mut sender, receiver, peer, .. } = connection;
    let heard = (Instant::now(), receiver.received_bytes());
    let mut reader = Reader { shared, link, receiver, peer, inbox: Vec::new(), heard, is_full };
    let mut outbox = Vec::new();
    while !shared.take_requests(link, &mut outbox) {
        token.take().inspect(|token| token.precede(&mut outbox));
        if outbox.is_empty() {
            outbox.shrink_to(KEPT_MESSAGES);
            reader.inbox.shrink_to(KEPT_MESSAGES);
            reader.step().await?;
            continue;
        }
        let mut sending = pin!(sender.send(&mut outbox));
        loop {
            // The node may wait for its answers to be read before it reads requests.
            tokio::select! {
                biased;
                sent = &mut sending => break sent.map_err(|error| error.to_string())?,
                step = reader.step() => step?,
            }
        }
    }
    token.inspect(|token| token.precede(&mut outbox));
    leave(sender, reader.receiver, outbox).await;
    Ok(())
}

/// The receiving half of a connection.
struct Reader<'a> {
    shared: &'a Shared,
    link: &'a Link,
    receiver: Box<dyn Receiver<Answer>>,
    peer: String,
    inbox: Vec<Answer>,
    /// When data last arrived from the node, and the total bytes received by then.
    heard: (Instant, u64),
    /// Set if the node closes the connection because it has too many.
    is_full: &'a mut bool,
}

impl Reader<'_> {
    /// Waits for answers, which it delivers to the core, or for a notification. Cancel safe.
    async fn step(&mut self) -> Result<(), String> {
        tokio::select! {
            biased;
            got = self.receiver.recv(&mut self.inbox) => {
                if !got.map_err(|error| error.to_string())? {
                    return Err(format!("{} closed the connection", self.peer));
                }
                self.heard = (Instant::now(), self.receiver.received_bytes());
            }
            () = self.link.notifier.notified() => self.check_silence()?,
        }
        let mut outcome = Ok(());
        if !self.inbox.is_empty() {
            let (now, node) = (self.shared.now(), self.link.node);
            self.shared.update(Some(node), |state| {
                for answer in self.inbox.drain(..) {
                    if let Answer::Closing { reason } = &answer {
                        *self.is_full = AccessRefusal::of_text(reason) == Some(AccessRefusal::OverLimit);
                        outcome = Err(format!("{} closed the connection: {reason}", self.peer));
                    }
                    state.notices.take_in(&answer);
                    state.core.answer(now, node, answer);
                }
            });
        }
        outcome
    }

    /// Fails if the node has been silent too long: a dead machine or a paused process does not close its connections.
    fn check_silence(&mut self) -> Result<(), String> {
        if !self.link.suspected.swap(false, Ordering::Relaxed) {
            return Ok(());
        }
        if self.receiver.received_bytes() != self.heard.1 {
            // A part of a large answer.
            self.heard = (Instant::now(), self.receiver.received_bytes());
            self.shared.state.lock().core.heard(self.shared.now(), self.link.node);
        }
        let silent = self.heard.0.elapsed();
        if silent >= self.shared.silence_timeout() {
            return Err(format!("{} has been silent for {} ms", self.peer, silent.as_millis()));
        }
        Ok(())
    }
}

/// Sends the last requests, which close the sessions, and waits briefly until they no longer depend on this
/// process. Best effort: otherwise the sessions expire.
async fn leave(mut sender: Box<dyn Sender<Request>>, mut receiver: Box<dyn Receiver<Answer>>, mut last: Vec<Request>) {
    let goodbye = async {
        if sender.send(&mut last).await.is_ok() && sender.finish().await.is_ok() {
            // Closing with unread answers would reset the connection.
            let drain = async move { receiver.discard().await };
            if sender.is_kernel_buffered() {
                tokio::spawn(tokio::time::timeout(CLOSING_TIME, drain));
            } else {
                drain.await;
            }
        }
    };
    let _ = tokio::time::timeout(CLOSING_TIME, goodbye).await;
}

/// Retries until connected. The first attempt is immediate if there are no `failures` yet.
async fn connect(shared: &Shared, link: &Link, mut failures: u32) -> ClientConnection {
    loop {
        // Jitter, so that clients that lost the same node do not all reconnect at once.
        let jitter = rand::random_range(0.5..1.0);
        if let Some(earlier) = failures.checked_sub(1)
            && tokio::time::timeout(RECONNECT.delay(earlier).mul_f64(jitter), link.redial.notified()).await.is_ok()
        {
            failures = 0;
        }
        failures += 1;
        match link.connector.connect(&shared.config.hello).await {
            Ok(connection) => return connection,
            Err(error) => {
                tracing::debug!(%error, "no connection");
                shared.update(Some(link.node), |state| {
                    state.connect_errors.insert(link.node, error.to_string());
                    state.core.unreachable(link.node);
                    if let Some(why) = other_cluster(&error) {
                        state.core.fail_stranded_subscriptions(&why);
                    }
                });
            }
        }
    }
}
