//! Access control in the client: presents the token on every connection, and classifies refusals in errors.

use std::time::{Duration, Instant};

use bytes::Bytes;
use flexlog_net::{ClientConnection, ConnectError, NetError};
use flexlog_protocol::Color;
use flexlog_protocol::access::{AccessRefusal, AccessRequest, MAX_TOKEN_SECRET_BYTES};
use flexlog_protocol::api::{Answer, AppendRefusal, Failure, Request};
use rustc_hash::FxHashMap;

use crate::core::moves::{MAX_NOTICES, NOTICE_MICROS};
use crate::core::{AppendFailure, To};
use crate::error::{AppendError, CallError, ColorError, StatusError, SubscribeError};
use crate::{AtomicAppendError, Client, CursorError, SaveError, WriterError};

const NOTICE_LIFE: Duration = Duration::from_micros(NOTICE_MICROS);

/// An access token. Its `Debug` output hides it.
#[derive(Clone)]
pub(crate) struct Secret(Bytes);

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Secret(..)")
    }
}

impl Secret {
    pub(crate) fn new(secret: &str) -> Self {
        // `$(cat FILE)` keeps the file's byte order mark. An oversized secret is cut, but stays oversized.
        Self(secret.trim_start_matches('\u{feff}').trim().bytes().take(MAX_TOKEN_SECRET_BYTES + 1).collect())
    }

    /// Uses the id of pings, because nothing waits for their answers.
    fn request(&self) -> Request {
        Request::Access { id: 0, request: AccessRequest::Authenticate(self.0.clone()) }
    }

    /// Inserts the token into a connection's first requests. A bind request must stay first.
    pub(crate) fn precede(&self, first: &mut Vec<Request>) {
        first.insert(usize::from(first.first().and_then(Request::bound_shard).is_some()), self.request());
    }

    /// Authenticates a new connection and waits for the answer. A node without access control accepts any token.
    pub(crate) async fn show(&self, connection: &mut ClientConnection, timeout: Duration) -> Result<(), ConnectError> {
        let address = connection.peer.clone();
        let asked = async {
            connection.sender.send(&mut vec![self.request()]).await?;
            let mut answers = Vec::new();
            while connection.receiver.recv(&mut answers).await? {
                match answers.drain(..).find(|answer| !matches!(answer, Answer::Pong { .. })) {
                    None => {}
                    Some(Answer::Failed { code, why, .. }) if code.access_refusal().is_some() => {
                        return Err(ConnectError::Refused { address: address.clone(), reason: why.to_string() });
                    }
                    Some(Answer::Closing { reason }) => {
                        let source = std::io::Error::other(reason);
                        return Err(NetError::Io { peer: address.clone(), source }.into());
                    }
                    Some(_) => return Ok(()),
                }
            }
            Err(NetError::Closed { peer: address.clone() }.into())
        };
        let answered = tokio::time::timeout(timeout, asked).await;
        answered.unwrap_or(Err(ConnectError::TimedOut { address, after: timeout }))
    }
}

/// The latest reason, by color, why a node refused or delayed appends.
#[derive(Debug, Default)]
pub(crate) struct Notices(FxHashMap<Color, Notice>);

/// An [`Answer::AppendNotice`], decoded on receipt.
#[derive(Debug)]
struct Notice {
    refusal: Option<AccessRefusal>,
    text: String,
    received: Instant,
}

impl Notices {
    /// Stores an answer if it is a notice.
    pub(crate) fn take_in(&mut self, answer: &Answer) {
        let Answer::AppendNotice(notice) = answer else { return };
        if self.0.len() >= MAX_NOTICES {
            self.0.clear();
        }
        let refusal = notice.refusal();
        self.0.insert(notice.color, Notice { refusal, text: notice.why.clone(), received: Instant::now() });
    }

    /// Whether a node has reported a delay by a rate limit since `since`.
    pub(crate) fn has_delay_since(&self, since: Instant) -> bool {
        self.0.values().any(|notice| notice.refusal == Some(AccessRefusal::OverLimit) && notice.received >= since)
    }

    /// Refines the failure of an append to `color` with a recent notice, and returns that notice's text.
    pub(crate) fn explain(&self, color: Color, why: AppendFailure) -> (AppendFailure, Option<String>) {
        let Some(Notice { refusal, text, .. }) =
            self.0.get(&color).filter(|notice| notice.received.elapsed() < NOTICE_LIFE)
        else {
            return (why, None);
        };
        let is_delay = *refusal == Some(AccessRefusal::OverLimit);
        let why = match why {
            AppendFailure::Refused(AppendRefusal::NoSuchColor) if !is_delay => {
                AppendFailure::NoSession(Failure::Metadata(text.clone()))
            }
            // This is the only failure with an unknown outcome that can carry a cause.
            AppendFailure::RefusedLater(AppendRefusal::NoSuchColor) if !is_delay => AppendFailure::Deadline,
            other => other,
        };
        (why, Some(text.clone()))
    }
}

impl Client {
    /// Sends a command of `flexlog rights`, `token`, `role`, `limit` or `audit`, and returns the node's reply. Both are
    /// JSON in a format that is private to the command and the node.
    ///
    /// # Errors
    /// [`StatusError`]. A node without access control reports that the color does not exist.
    #[doc(hidden)]
    pub async fn administer(&self, command: Bytes) -> Result<Bytes, StatusError> {
        let request = |id| Request::Access { id, request: AccessRequest::Administer(command) };
        match self.handle.call(self.handle.deadline(), To::Home, request).await {
            Ok(Answer::Aux { value: Some(reply), .. }) => Ok(reply),
            other => Err(StatusError::new(CallError::of(other), self.address())),
        }
    }
}

/// Implements `access_refusal` for errors, given the patterns that can contain a refusal.
macro_rules! access_refusal {
    ($($name:ident { $($pattern:pat => $refusal:expr),+ $(,)? })+) => {$(
        impl $name {
            /// The kind of refusal, if rights or limits caused this error.
            #[must_use]
            pub fn access_refusal(&self) -> Option<AccessRefusal> {
                #[allow(unreachable_patterns, reason = "some errors have no other variant")]
                match self {
                    $($pattern => $refusal,)+
                    _ => None,
                }
            }
        }
    )+};
}

access_refusal! {
    AppendError {
        Self::NoSession { why, .. } => why.access_refusal(),
        Self::NotSent { source, .. } | Self::OutcomeUnknown { source, .. } => source.access_refusal(),
    }
    AtomicAppendError { Self::NoSession { why, .. } => why.access_refusal() }
    SubscribeError { Self::Failed { why, .. } => why.access_refusal() }
    CursorError {
        Self::Color(error) => ColorError::access_refusal(error),
        Self::Read(error) => error.access_refusal(),
    }
    SaveError {
        Self::Append(error) => error.access_refusal(),
        Self::Read(error) => error.access_refusal(),
    }
    WriterError { Self { source, .. } => source.access_refusal() }
}
