//! The HTTP API of a FlexLog node, and its web page.
//!
//! It is an ordinary client of the log: it has no access to the server's state, and forwards each request's token, so
//! the node alone authorizes callers. `openapi.json` describes the API, and `docs/reference/http.md` shows how to use
//! it.
//!
//! Its public API is [`serve`], with the types that it takes, and [`OPENAPI`]. The hidden modules are internal to the
//! `flexlog` command, and may change in any release.
//!
//! A request passes through `server` (connections) and `front` (origin, caller, body) to its route.

mod append;
mod body;
mod call;
mod caller;
#[doc(hidden)]
pub mod colors;
#[doc(hidden)]
pub mod compaction;
mod cors;
mod follow;
mod front;
mod idempotency;
mod json;
mod late;
#[doc(hidden)]
pub mod metrics;
mod names;
#[doc(hidden)]
pub mod page;
mod path;
mod precondition;
mod problem;
mod rate;
mod read;
mod server;
mod share;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use axum::Router;
use flexlog_client::Client;

pub use problem::Problem;
pub use server::serve;

/// The description of the API, in OpenAPI 3.1.
pub const OPENAPI: &str = include_str!("../openapi.json");

/// The port's access to the log. A method that takes a `token` must act with that token's rights, or as an anonymous
/// caller if there is none.
#[async_trait]
pub trait Node: Send + Sync + 'static {
    /// Connects a new client. The limit on followers' memory assumes that it has a
    /// [small subscription window](flexlog_client::ClientBuilder::small_subscription_window).
    async fn connect(&self, token: Option<&str>) -> Result<Client, Problem>;

    /// The principal that `token` belongs to. All tokens of a principal share its half of the [`Limits`]. With `None`
    /// the token counts as a principal of its own.
    fn principal(&self, _token: Option<&str>) -> Option<String> {
        None
    }

    /// Called once for each request below `/v1`, including refused ones, with the status of its response.
    fn audit(&self, _token: Option<&str>, _from: IpAddr, _method: &str, _color: Option<&str>, _status: u16) {}

    /// The status of the whole cluster. `client` was connected with `token`.
    async fn status(&self, client: &Client, token: Option<&str>) -> Result<serde_json::Value, Problem>;

    /// Refuses an append that a rate limit would delay for too long. If it timed out after being sent, its outcome
    /// would be unknown.
    ///
    /// # Errors
    /// A problem that names the limit.
    fn admits_append(&self, _token: Option<&str>, _color: &str) -> Result<(), Problem> {
        Ok(())
    }

    /// Whether a rate limit applies to these appends. The port then asks the color's shard before it sends one.
    fn is_rate_limited(&self, _token: Option<&str>, _color: &str) -> bool {
        false
    }

    /// A client that may read and trim all colors, for comparing a retry with the stored records of its idempotency
    /// key. Callers never see what it reads. With `None`, a retry needs its caller's own right to read.
    async fn key_verifier(&self) -> Result<Option<Client>, Problem> {
        Ok(None)
    }
}

/// The configuration of an HTTP port.
#[non_exhaustive]
pub struct Config {
    /// The connection to the log.
    pub node: Arc<dyn Node>,
    /// Routes outside of `/v1`, which are served without a token.
    pub routes: Router,
    /// Serves HTTPS if set.
    pub tls: Option<Arc<rustls::ServerConfig>>,
    /// The accepted values of `Host`, besides `localhost` and IP addresses. Any name is accepted with TLS, and beyond
    /// loopback if the list is empty.
    pub hosts: Vec<String>,
    /// The origins whose pages may use the API (CORS), as browsers send them: `https://app.example.com`.
    pub origins: Vec<String>,
    /// The resource limits.
    pub limits: Limits,
}

impl Config {
    /// Plain HTTP with the default limits.
    pub fn new(node: Arc<dyn Node>) -> Self {
        Self {
            node,
            routes: Router::new(),
            tls: None,
            hosts: Vec::new(),
            origins: Vec::new(),
            limits: Limits::default(),
        }
    }
}

/// The resource limits of a port. One principal gets at most half of the connections, followers and bytes.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Limits {
    /// The maximum number of open connections. At the limit, a new one evicts the one that has been idle longest.
    pub connections: usize,
    /// The maximum number of followers. Must be below `connections`.
    pub followers: usize,
    /// The memory for large request bodies. Large responses get the same amount, and followers' backlogs 5/8 of it.
    pub buffered_bytes: usize,
    /// How long a client may take to send a request's head, or to read a response or the next events.
    pub idle: Duration,
    /// How long a client may take to send a body.
    pub body: Duration,
}

impl Limits {
    /// The time that heartbeats and the closing of unused callers follow. A longer idle timeout does not slow them.
    pub(crate) fn pace(&self) -> Duration {
        self.idle.min(Self::default().idle)
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            connections: 1024,
            followers: 500,
            buffered_bytes: 256 << 20,
            idle: Duration::from_secs(60),
            body: Duration::from_secs(30),
        }
    }
}
