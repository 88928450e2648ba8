//! The HTTP port of a process: its thread, and its way to the log.
//!
//! It never acts as the node. Every client that it connects shows its caller's token, or an empty one, which is nobody's, and no certificate.

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use flexlog_client::{Client, ClientBuilder, ClientConnection, Connect, ConnectError, Hello};
use flexlog_http::{Config, Node, Problem};
use flexlog_protocol::api::Failure;
use flexlog_protocol::net::in_process::Connector;
use futures::future::BoxFuture;
use tokio::sync::SetOnce;
use tokio::time::timeout;

use crate::access::Access;
use crate::error::StartError;
use crate::logging;
use crate::threads::Threads;

/// How long a request waits for a node that starts.
const START_TIMEOUT: Duration = Duration::from_secs(5);

/// How the port reaches the log.
pub struct Gateway {
    pub builder: ClientBuilder,
    /// Set when the node is ready: by then it has checked that the port may be where it is.
    pub entrance: Arc<SetOnce<Entrance>>,
    pub status: ClusterStatus,
}

/// Collects the status of the whole cluster as JSON. The client is connected to this process, and the builder connects
/// to the others.
pub type ClusterStatus = for<'a> fn(&'a Client, ClientBuilder) -> BoxFuture<'a, Result<serde_json::Value, Problem>>;

/// Where clients of the port connect.
pub enum Entrance {
    InProcess(Local),
    /// The process's own addresses.
    At(Vec<String>),
}

/// A cluster in this process, under the address at which others reach it.
#[derive(Clone)]
pub struct Local {
    pub connector: Connector,
    pub address: SocketAddr,
    /// Of a cluster that asks others for certificates while rights are off. Callers of the port have none.
    pub needs_rights: Option<Arc<Access>>,
}

#[async_trait]
impl Connect for Local {
    async fn connect(&self, hello: &Hello) -> Result<ClientConnection, ConnectError> {
        if self.needs_rights.as_ref().is_some_and(|access| !access.is_on()) {
            let reason = "a certificate is required while rights are off".to_owned();
            return Err(ConnectError::Refused { address: self.address(), reason });
        }
        self.connector.connect(hello).await
    }

    fn address(&self) -> String {
        self.address.to_string()
    }
}

impl Gateway {
    fn builder(&self, token: Option<&str>) -> ClientBuilder {
        self.builder.clone().token(token.unwrap_or_default())
    }
}

#[async_trait]
impl Node for Gateway {
    async fn connect(&self, token: Option<&str>) -> Result<Client, Problem> {
        let entrance = timeout(START_TIMEOUT, self.entrance.wait()).await;
        Ok(match entrance.map_err(|_| Problem::unavailable("the node is starting: /ready says what it waits for"))? {
            Entrance::InProcess(local) => self.builder(token).connect_with(local.clone()).await,
            Entrance::At(addresses) => self.builder(token).connect_any(addresses).await,
        }?)
    }

    async fn status(&self, client: &Client, token: Option<&str>) -> Result<serde_json::Value, Problem> {
        (self.status)(client, self.builder(token)).await
    }

    fn admits_append(&self, token: Option<&str>, color: &str) -> Result<(), Problem> {
        let delay = |access: &Arc<Access>| access.append_delay(token.map(str::as_bytes), color);
        crate::metrics::accesses().iter().find_map(delay).map_or(Ok(()), |why| Err((&Failure::from(why)).into()))
    }
}

/// A port that is served. It stops when this is dropped.
pub struct Port(Threads<()>);

impl Port {
    pub fn start(listener: TcpListener, mut config: Config) -> Result<Self, StartError> {
        config.routes = crate::metrics::router().merge(flexlog_http::page::router());
        let mut thread = Threads::new(1);
        thread.spawn("http".to_owned(), async move |life| {
            let listener = listener.set_nonblocking(true).and_then(|()| tokio::net::TcpListener::from_std(listener));
            let listener = listener.map_err(|error| StartError::Thread(format!("http: {error}")))?;
            config.routes = config.routes.merge(crate::metrics::recent::router());
            flexlog_http::serve(listener, config, life.stopped()).await;
            Ok(())
        })?;
        Ok(Self(thread))
    }

    /// Waits for `stopped`, then for the requests that are open: they need the node, which stops next.
    pub async fn until(mut self, stopped: impl Future<Output = ()>) {
        let failure = async {
            if let Err(error) = self.0.next_ready().await {
                logging::error!(%error, "HTTP is not served any more: start the process again");
            }
            std::future::pending().await
        };
        tokio::select! {
            () = stopped => {}
            () = failure => {}
        }
        if let Err(error) = self.0.join().await {
            logging::error!(%error, "HTTP did not stop cleanly");
        }
    }
}
