//! The gateway's shared state, its background tasks and its accept loop.

use std::net::{Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use flexlog_client::Client;
use flexlog_net::open_files::Slot;
use flexlog_net::tcp::raise_backlog;
use futures::future::LocalBoxFuture;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

use crate::brokers::{Broker, Brokers, View, epoch_floor};
use crate::callers::Callers;
use crate::connection::{self, LOGIN_TIMEOUT};
use crate::group::coordinator::Coordinator;
use crate::session::Session;
use crate::socket::Socket;
use crate::topics::Topics;
use crate::transaction::coordinator::Transactions;
use crate::{Config, metrics};

const RETRY_AFTER: Duration = Duration::from_millis(50);
/// How long clients wait for a starting gateway to learn of the others. It then serves partitions without them.
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);
const SWEEP_EVERY: Duration = Duration::from_secs(30);
/// How long a stopping gateway waits for appends in flight.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The id of a gateway that is alone.
const SOLE_BROKER_ID: i32 = 1;

pub(crate) struct Gateway {
    pub config: Config,
    /// The gateway's own client, which has all rights.
    pub client: Client,
    pub callers: Callers,
    pub topics: Rc<Topics>,
    pub groups: Coordinator,
    pub transactions: Transactions,
    /// `None` if it is alone.
    pub brokers: Option<Brokers>,
    /// The leader epoch if it is alone.
    sole_epoch: i32,
}

impl Gateway {
    pub fn new(config: Config, client: Client) -> Rc<Self> {
        let advertised = config.advertised.clone().filter(|_| !config.is_alone);
        Rc::new(Self {
            callers: Callers::new(config.node.clone()),
            topics: Topics::new(client.clone(), config.node.clone()),
            groups: Coordinator::new(client.clone()),
            brokers: advertised.map(|(host, port)| Brokers::new(Broker::at(host, port), config.node.clone())),
            transactions: Transactions::default(),
            sole_epoch: epoch_floor(),
            client,
            config,
        })
    }

    /// The brokers, for a client that has connected to `local`.
    pub fn brokers(&self, local: SocketAddr) -> Rc<View> {
        self.brokers.as_ref().map_or_else(
            || {
                let connected = || (local.ip().to_canonical().to_string(), local.port());
                let (host, port) = self.config.advertised.clone().unwrap_or_else(connected);
                Rc::new(View::alone(Broker { id: SOLE_BROKER_ID, host, port }, Some(self.sole_epoch)))
            },
            Brokers::view,
        )
    }

    /// Tells which groups and transactional ids this gateway coordinates: none while it is out of touch with the others.
    pub fn coordinated(&self) -> impl Fn(&str) -> bool + use<> {
        let view = self.brokers((Ipv4Addr::LOCALHOST, 0).into());
        let is_member = self.brokers.as_ref().is_none_or(Brokers::is_member);
        move |group| is_member && view.coordinates(group)
    }

    async fn run(self: &Rc<Self>, listener: TcpListener) -> ! {
        let heartbeats = async {
            match &self.brokers {
                Some(brokers) => brokers.run(&self.client).await,
                None => std::future::pending().await,
            }
        };
        let sweep = async {
            loop {
                sleep(SWEEP_EVERY).await;
                self.topics.evict_unused();
                self.callers.close_unused();
            }
        };
        // Each is a task of its own, so that a request wakes none of them.
        let [groups, transactions, lag] = [self; 3].map(Rc::clone);
        let mut tasks = JoinSet::new();
        tasks.spawn_local(async move { Coordinator::run(&groups).await });
        tasks.spawn_local(async move { Transactions::run(&transactions).await });
        tasks.spawn_local(async move { crate::group::lag::measure(&lag).await });
        tokio::select! {
            never = heartbeats => never,
            never = sweep => never,
            never = crate::unsaved::keep_trimmed(&self.client) => never,
            never = self.accept(listener) => never,
        }
    }

    async fn accept(self: &Rc<Self>, listener: TcpListener) -> ! {
        if let Some(brokers) = &self.brokers {
            let _ = timeout(JOIN_TIMEOUT, brokers.joined()).await;
        }
        let mut connections = JoinSet::new();
        loop {
            metrics::set_connections(connections.len());
            let accepted = tokio::select! {
                Some(_) = connections.join_next() => continue,
                accepted = listener.accept() => accepted,
            };
            match accepted {
                Ok((stream, peer)) => match Slot::take_for_port(connections.len()) {
                    Some(slot) => _ = connections.spawn_local(Rc::clone(self).connect(stream, peer, slot)),
                    None => tracing::warn!(
                        "a Kafka connection is refused: close some, or raise the node's limit on open files"
                    ),
                },
                Err(error) => {
                    // Usually a lack of file descriptors, which passes as other connections close.
                    tracing::warn!(%error, "cannot accept a Kafka connection");
                    sleep(RETRY_AFTER).await;
                }
            }
        }
    }

    async fn connect(self: Rc<Self>, stream: TcpStream, peer: SocketAddr, _slot: Slot) {
        let Ok(local) = stream.set_nodelay(true).and_then(|()| stream.local_addr()) else { return };
        let (stream, watch) = Socket::watched(stream);
        let tls = self.config.tls.clone();
        let session = Session::new(self, peer, local, watch);
        let Some(tls) = tls else { return Box::pin(connection::serve(stream, session)).await };
        match timeout(LOGIN_TIMEOUT, TlsAcceptor::from(tls).accept(stream)).await {
            Ok(Ok(stream)) => Box::pin(connection::serve(stream, session)).await,
            Ok(Err(error)) if error.kind() == std::io::ErrorKind::InvalidData => {
                tracing::warn!(peer = %peer.ip(), %error, "a Kafka client fails at TLS: set its security.protocol and CA");
            }
            // A health probe.
            Ok(Err(_)) | Err(_) => {}
        }
    }
}

/// Serves Kafka's protocol until `stop` completes. Connections wait until the node is ready.
pub async fn serve(listener: TcpListener, config: Config, stop: impl Future<Output = ()>) {
    serve_boxed(listener, config, Box::pin(stop)).await;
}

/// Neither generic nor `async`, so that the gateway is compiled once, in this crate, and not again in each caller.
fn serve_boxed<'a>(listener: TcpListener, config: Config, stop: LocalBoxFuture<'a, ()>) -> LocalBoxFuture<'a, ()> {
    let freezes = Arc::clone(&config.freezes);
    Box::pin(async move {
        tokio::select! {
            biased;
            never = freezes.watch() => match never {},
            () = serve_until(listener, config, stop) => {}
        }
    })
}

async fn serve_until(listener: TcpListener, config: Config, mut stop: LocalBoxFuture<'_, ()>) {
    let connect = async {
        loop {
            match config.node.connect_as_node().await {
                Ok(client) => return client,
                Err(_) => sleep(RETRY_AFTER).await,
            }
        }
    };
    raise_backlog(&listener);
    metrics::enable();
    let client = tokio::select! {
        client = connect => client,
        () = &mut stop => return,
    };
    let gateway = Gateway::new(config, client);
    let run = async {
        tokio::select! {
            never = gateway.run(listener) => match never {},
            () = stop => {}
        }
        if let Some(brokers) = &gateway.brokers {
            brokers.leave().await;
        }
        let close = async {
            gateway.callers.close().await;
            gateway.client.clone().close().await;
        };
        let _ = timeout(CLOSE_TIMEOUT, close).await;
    };
    LocalSet::new().run_until(run).await;
}
