//! Connections to primaries: the log's own transports, TCP or QUIC, with one message in each frame.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use clap::Args;
use flexlog_edge::Value;
use flexlog_edge::admin::Entry;
use flexlog_edge::callers::Callers;
use flexlog_edge::message::{Answer, Request};
use flexlog_edge::primary::Status;
use flexlog_edge::record::{self, FormatError};
use flexlog_edge::system::Code;
use flexlog_net::quic::{self, Credentials};
use flexlog_net::{ConnectError, Connection, tcp};
use flexlog_protocol::ClusterId;
use flexlog_protocol::api::{Hello, Role};
use flexlog_protocol::limits::MAX_FRAME_BYTES;
use flexlog_protocol::wire::{Message, WireError};
use flexlog_service::http::server;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::net::{TcpListener, TcpStream};

use crate::Result;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// The time for the answer to a request that has its own connection.
const ASK_TIMEOUT: Duration = Duration::from_secs(10);
/// The default address of a primary.
pub(crate) const PRIMARY: &str = "127.0.0.1:7580";

/// A message to a primary. Variants are encoded by position, so new ones go last.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum ToPrimary {
    /// The first message of a connection for the calls of a domain.
    Open(String),
    Request(Request),
    /// Like all that follow, the only message of its connection.
    AdminRequest(AdminRequest),
    /// Answered by [`FromPrimary::Deployments`].
    Deployments,
    /// Answered by a domain's leader with [`FromPrimary::Export`]s.
    Export {
        domain: String,
        selection: Selection,
    },
    /// Answered by [`FromPrimary::Details`].
    Details,
}

/// A request that is answered by a [`Report`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum AdminRequest {
    Report,
    Create { domain: String, owner: Option<String> },
    Move { domain: String, site: String, owner: Option<String> },
    Delete { domain: String },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Selection {
    Everything,
    Alarms,
}

/// A message from a primary.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum FromPrimary {
    Answer(Answer),
    /// This primary does not lead the domain; the last leader has this address.
    Elsewhere(Option<String>),
    /// In answer to `Open`, this means that the domain does not exist.
    Report(Report),
    Refused(String),
    /// For each domain its last deployments, the current one first.
    Deployments(BTreeMap<String, Vec<Deployed>>),
    Export(ExportPart),
    /// By domain.
    Details(BTreeMap<String, Details>),
}

/// The domains as one primary sees them.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Report {
    pub(crate) site: String,
    pub(crate) domains: Vec<DomainReport>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct DomainReport {
    pub(crate) name: String,
    /// `None` while it is being loaded.
    pub(crate) status: Option<Status>,
    pub(crate) problem: Option<String>,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Deployed {
    pub(crate) code: Code,
    /// The time of the deployment, since 1970, if it was recorded.
    pub(crate) time: Option<Duration>,
}

/// The part of a domain's status that is not in its [`DomainReport`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Details {
    pub(crate) callers: Callers,
    pub(crate) failed_alarms: usize,
}

/// A part of one snapshot of a domain.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ExportPart {
    Module { fuel: u64, bytes: Value },
    Entries(Vec<Entry>),
    End,
}

/// The approximate encoded size of an entry.
pub(crate) fn entry_bytes(entry: &Entry) -> usize {
    match entry {
        Entry::Value { key, value, .. } | Entry::Reply { key, bytes: value } => key.len() + value.len() + 32,
        other => record::to_bytes(other).len(),
    }
}

pub(crate) fn no_such_domain(name: &str) -> String {
    format!("there is no domain '{}': `flexlog-edge deploy` makes one", name.escape_debug())
}

/// Adapts a message to the transports.
pub(crate) struct Frame<T>(pub(crate) T);

impl<T: Serialize + DeserializeOwned + Send + 'static> Message for Frame<T> {
    fn encode(batch: &[Self], out: &mut BytesMut) -> Result<(), WireError> {
        let before = out.len();
        for Self(message) in batch {
            let bytes = record::encode(message);
            if bytes.len() > MAX_FRAME_BYTES {
                out.truncate(before);
                return Err(WireError::MessageTooLarge { bytes: bytes.len() });
            }
            out.put_u32_le(bytes.len() as u32);
            out.put_slice(&bytes);
        }
        Ok(())
    }

    fn decode(frame: Bytes, into: &mut Vec<Self>) -> Result<(), WireError> {
        into.push(Self(record::decode(&frame).map_err(|error| match error {
            FormatError::Newer(_) => WireError::Malformed("it is from a later release: update this flexlog-edge"),
            FormatError::Foreign => WireError::Malformed("it is not from flexlog-edge: check the address"),
        })?));
        Ok(())
    }
}

pub(crate) type OutgoingConnection = Connection<Frame<ToPrimary>, Frame<FromPrimary>>;
pub(crate) type AcceptedConnection = Connection<Frame<FromPrimary>, Frame<ToPrimary>>;

/// No log has this id, so the handshake fails if a primary is mistaken for a node of the log, or the reverse.
fn hello() -> Hello {
    Hello { role: Role::Node, ..Hello::client(ClusterId(uuid::Uuid::from_bytes(*b"flexlog-edge\0\0\0\0"))) }
}

#[derive(Args, Clone, Default)]
pub(crate) struct CertArgs {
    /// Use QUIC between edges and primaries, with a certificate from this folder; `flexlog cert` makes them.
    #[arg(long, env = "FLEXLOG_EDGE_CERTS", value_name = "DIR")]
    certs: Option<PathBuf>,
    /// The name of that certificate [default: primary, edge or client].
    #[arg(long = "as", value_name = "NAME", requires = "certs")]
    name: Option<String>,
}

impl CertArgs {
    pub(crate) fn is_given(&self) -> bool {
        self.certs.is_some()
    }

    pub(crate) fn load(&self, default_name: &str) -> Result<Transport> {
        let load = |folder: &PathBuf| Credentials::load(folder, self.name.as_deref().unwrap_or(default_name));
        Ok(Transport(self.certs.as_ref().map(load).transpose()?))
    }
}

/// QUIC with credentials, TCP without.
#[derive(Debug, Clone, Default)]
pub(crate) struct Transport(pub(crate) Option<Credentials>);

impl Transport {
    /// Connects, and sends the first message.
    pub(crate) async fn dial(&self, address: &str, first: ToPrimary) -> Result<OutgoingConnection, String> {
        let dialed: Result<OutgoingConnection, _> = match &self.0 {
            Some(credentials) => quic::connect_as(address, credentials, &hello(), HANDSHAKE_TIMEOUT).await,
            None => tcp::connect_as(address, &hello(), HANDSHAKE_TIMEOUT).await,
        };
        let mut connection = dialed.map_err(|error| match error {
            ConnectError::Unreachable { source, .. } => {
                format!(
                    "cannot reach a primary at {address}: {source}. Start `flexlog-edge primary`, or correct --primary"
                )
            }
            other => format!("no connection to a primary: {other}"),
        })?;
        connection.sender.send(&mut vec![Frame(first)]).await.map_err(|error| error.to_string())?;
        Ok(connection)
    }

    /// Asks the first of these primaries that answers.
    pub(crate) async fn admin_request(
        &self,
        addresses: &[String],
        admin_request: &AdminRequest,
    ) -> Result<Report, String> {
        let report = |answer| if let FromPrimary::Report(report) = answer { Some(report) } else { None };
        self.request(addresses, &ToPrimary::AdminRequest(admin_request.clone()), report).await
    }

    /// Tries each primary until `accept` takes an answer. A refusal is a better error than a failure to connect.
    pub(crate) async fn request<T>(
        &self,
        addresses: &[String],
        request: &ToPrimary,
        accept: impl Fn(FromPrimary) -> Option<T>,
    ) -> Result<T, String> {
        let mut refusal = None;
        let mut last_error = "no primary was named: give --primary".to_owned();
        for address in addresses {
            let mut connection = match self.dial(address, request.clone()).await {
                Ok(connection) => connection,
                Err(error) => {
                    last_error = error;
                    continue;
                }
            };
            let mut frames = Vec::new();
            _ = tokio::time::timeout(ASK_TIMEOUT, connection.receiver.recv(&mut frames)).await;
            match frames.pop().map(|Frame(answer)| answer) {
                Some(FromPrimary::Refused(why)) => refusal = Some(why),
                answer => match answer.and_then(&accept) {
                    Some(accepted) => return Ok(accepted),
                    None => {
                        last_error = format!("the primary at {address} has not answered: see its log, and try again")
                    }
                },
            }
        }
        Err(refusal.unwrap_or(last_error))
    }

    pub(crate) async fn listen(&self, address: &str) -> Result<Listener> {
        Ok(match &self.0 {
            Some(credentials) => Listener::Quic(quic::Listener::bind(address, credentials.clone()).await?),
            None => Listener::Tcp(server::bind(address).await?),
        })
    }
}

pub(crate) enum Listener {
    Tcp(TcpListener),
    Quic(quic::Listener),
}

/// A connection before its handshake.
pub(crate) enum Incoming {
    Tcp(TcpStream),
    Quic(quic::Incoming),
}

impl Listener {
    pub(crate) fn address(&self) -> std::io::Result<SocketAddr> {
        match self {
            Self::Tcp(listener) => listener.local_addr(),
            Self::Quic(listener) => Ok(listener.local_addr()),
        }
    }

    pub(crate) async fn accept(&self) -> std::io::Result<Incoming> {
        match self {
            Self::Tcp(listener) => Ok(Incoming::Tcp(listener.accept().await?.0)),
            Self::Quic(listener) => listener.accept().await.map(Incoming::Quic),
        }
    }
}

impl Incoming {
    pub(crate) async fn handshake(self) -> Result<AcceptedConnection, ConnectError> {
        let refuse = |theirs: &Hello| {
            let why = "this is a primary of flexlog-edge, not a node of the log: check the address";
            (theirs.cluster != hello().cluster).then(|| why.to_owned())
        };
        let accepted = match self {
            Self::Tcp(stream) => tcp::accept_if(stream, &hello(), HANDSHAKE_TIMEOUT, refuse).await?,
            Self::Quic(incoming) => quic::accept_if(incoming, &hello(), HANDSHAKE_TIMEOUT, refuse).await?,
        };
        Ok(accepted.into_connection())
    }
}
