//! Rights, as a client meets them: it shows its token on every connection, and its errors say which refusal they are.

use std::time::{Duration, Instant};

use bytes::Bytes;
use flexlog_protocol::Color;
use flexlog_protocol::access::{AccessRefusal, AccessRequest, AppendNotice, MAX_TOKEN_SECRET_BYTES};
use flexlog_protocol::api::{Answer, AppendRefusal, Failure, Request};
use flexlog_protocol::net::{ClientConnection, ConnectError, NetError};
use rustc_hash::FxHashMap;

use crate::core::moves::{MAX_NOTICES, NOTICE_MICROS};
use crate::core::{AppendFailure, To};
use crate::error::{AppendError, CallError, ColorError, StatusError, SubscribeError};
use crate::{AtomicAppendError, Client, CursorError, SaveError, WriterError};

const NOTICE_LIFE: Duration = Duration::from_micros(NOTICE_MICROS);

/// A token. It is never shown.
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

    /// Its id is that of pings, whose answers nothing waits for.
    fn request(&self) -> Request {
        AccessRequest::Authenticate(self.0.clone()).into_request(0)
    }

    /// Puts it among the first requests of a connection: behind the one that binds it, which must stay the first.
    pub(crate) fn precede(&self, first: &mut Vec<Request>) {
        first.insert(usize::from(first.first().and_then(Request::bound_shard).is_some()), self.request());
    }

    /// Shows it on a new connection, and waits for the node's word. A node that knows no rights takes every token.
    pub(crate) async fn show(&self, connection: &mut ClientConnection, timeout: Duration) -> Result<(), ConnectError> {
        let address = connection.peer.clone();
        let asked = async {
            connection.sender.send(&mut vec![self.request()]).await?;
            let mut answers = Vec::new();
            while connection.receiver.recv(&mut answers).await? {
                match answers.drain(..).find(|answer| !matches!(answer, Answer::Pong { .. })) {
                    None => {}
                    Some(Answer::Failed { why, .. }) if why.access_refusal().is_some() => {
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

/// What nodes have said lately of why they refuse or delay appends.
#[derive(Debug, Default)]
pub(crate) struct Notices(FxHashMap<Color, Notice>);

/// An [`AppendNotice`], decoded on receipt.
#[derive(Debug)]
struct Notice {
    refusal: Option<AccessRefusal>,
    text: String,
    received: Instant,
}

impl Notices {
    /// Keeps an answer if it is a notice.
    pub(crate) fn take_in(&mut self, answer: &Answer) {
        let Some(notice) = AppendNotice::of(answer) else { return };
        if self.0.len() >= MAX_NOTICES {
            self.0.clear();
        }
        let refusal = notice.refusal();
        self.0.insert(notice.color, Notice { refusal, text: notice.why, received: Instant::now() });
    }

    /// Whether a node has reported a delay by a rate limit since `since`.
    pub(crate) fn has_delay_since(&self, since: Instant) -> bool {
        self.0.values().any(|notice| notice.refusal == Some(AccessRefusal::OverLimit) && notice.received >= since)
    }

    /// The failure of an append to `color` and its cause, by what was said of that color.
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
            // The one failure with an unknown outcome that has room for a cause.
            AppendFailure::RefusedLater(AppendRefusal::NoSuchColor) if !is_delay => AppendFailure::Deadline,
            other => other,
        };
        (why, Some(text.clone()))
    }
}

impl Client {
    /// Sends a command of `flexlog rights`, `token`, `role`, `limit` or `audit`, and gives the node's reply. Both are JSON whose
    /// form is between that program and the node.
    ///
    /// # Errors
    /// [`StatusError`]; a node that knows no rights says that there is no such color.
    #[doc(hidden)]
    pub async fn administer(&self, command: Bytes) -> Result<Bytes, StatusError> {
        let request = |id| AccessRequest::Administer(command).into_request(id);
        match self.handle.call(self.handle.deadline(), To::Home, request).await {
            Ok(Answer::Aux { value: Some(reply), .. }) => Ok(reply),
            other => Err(StatusError::new(CallError::of(other), self.address())),
        }
    }
}

/// Gives an error `access_refusal`, from the patterns that may hold one.
macro_rules! access_refusal {
    ($($name:ident { $($pattern:pat => $refusal:expr),+ $(,)? })+) => {$(
        impl $name {
            /// Whether it is for rights that this has failed, and how.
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
