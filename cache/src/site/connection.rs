//! A cache's connection to a site, and the bounds on its queues in both directions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, SystemTime};

use flexlog_cache_core::frame::{self, Assembler, FrameError};
use flexlog_cache_core::limits::{MAX_HELLO_BYTES, MAX_NAME_BYTES, MAX_REPLY_BYTES, MAX_TOKEN_BYTES};
use flexlog_cache_core::message::{ToCache, ToSite, VERSION};
use flexlog_cache_core::presence::{self, Notice};
use flexlog_cache_core::site::{Input, Report, SessionId, SiteCore, User};
use flexlog_cache_core::{Millis, Scope};
use flexlog_service::http::server::Connection;
use futures::stream::{SplitSink, SplitStream};
use futures::{SinkExt, StreamExt};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::time::timeout;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;

use super::{Gate, Rights};

/// The timeout of each step until a cache has sent its token.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The keepalive interval while the gate waits for keys, so that the cache does not disconnect.
const KEEP_ALIVE: Duration = Duration::from_millis(500);
/// A cache that neither sends nor reads for this long is disconnected. A live one pings every 15 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a cache has to read why its connection ends.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The bytes of one connection that may wait for the core, and the minimum size charged for a message or a scope.
const INBOUND_BYTES: usize = 64 << 10;
const MIN_BYTES: usize = 256;
/// The bytes that may wait to be sent to one user, and to all. The latter exempts users with a small backlog.
const USER_OUTBOUND_BYTES: usize = MAX_REPLY_BYTES;
const OUTBOUND_BYTES: usize = 2000 << 20;
const GUARANTEED_USER_BYTES: usize = 1 << 20;
/// The WebSocket close code of a cache that connects again at once.
const RECONNECTING: u16 = 4000;
const EXPIRED: &str = "the token has expired: get a new one";

/// From a connection to the driver.
pub(super) enum Request {
    Enter(SessionId, User, Outbox),
    Message(SessionId, Inbound, usize, OwnedSemaphorePermit),
    Leave { session: SessionId, is_final: bool },
}

/// A message from a cache.
pub(super) enum Inbound {
    Protocol(ToSite),
    Presence(presence::Request),
}

/// A message to a cache.
pub(super) enum Outbound {
    Protocol(ToCache),
    Presence(Notice),
}

impl Outbound {
    fn size(&self) -> usize {
        match self {
            Self::Protocol(message) => message.size(),
            Self::Presence(Notice::Set(_, peer)) => MIN_BYTES + peer.who.len() + peer.state.len(),
            Self::Presence(_) => MIN_BYTES,
        }
    }
}

#[derive(Default)]
struct Signals {
    /// No message is read before this.
    throttled_until: AtomicU64,
    /// Part of a message has arrived. On a slow link the cache needs a reply meanwhile, or it would time out.
    receiving: Notify,
    /// Ends the connection at once.
    overflow: Notify,
}

pub(super) struct Outbox {
    /// Bounded by the charges.
    sender: mpsc::UnboundedSender<(Outbound, Charge)>,
    signals: Arc<Signals>,
}

/// Bytes that are charged to a user and to the site until they are sent.
struct Charge(usize, [Arc<AtomicUsize>; 2]);

impl Drop for Charge {
    fn drop(&mut self) {
        self.1.iter().for_each(|sum| _ = sum.fetch_sub(self.0, Relaxed));
    }
}

/// The driver's ends of the connections. A connection ends when its outbox is dropped and empty.
#[derive(Default)]
pub(super) struct Outboxes {
    all: BTreeMap<SessionId, (Outbox, String)>,
    /// Each user's number of sessions and unsent bytes.
    users: BTreeMap<String, (usize, Arc<AtomicUsize>)>,
    waiting: Arc<AtomicUsize>,
}

impl Outboxes {
    pub(super) fn admit(&mut self, request: Request, core: &mut SiteCore, now: Millis) {
        let input = match request {
            Request::Enter(session, user, outbox) => {
                self.users.entry(user.who.clone()).or_default().0 += 1;
                self.all.insert(session, (outbox, user.who.clone()));
                Input::Entered(session, user)
            }
            Request::Message(session, Inbound::Protocol(message), length, _permit) => {
                Input::Message(session, message, length)
            }
            Request::Message(session, Inbound::Presence(request), length, _permit) => {
                return core.handle_presence(now, session, request, length);
            }
            Request::Leave { session, is_final } => {
                if is_final {
                    core.end_presences(session);
                }
                let who = self.all.remove(&session).map(|(_, who)| who).unwrap_or_default();
                self.users.get_mut(&who).into_iter().for_each(|(sessions, _)| *sessions -= 1);
                if self.users.get(&who).is_some_and(|(sessions, _)| *sessions == 0) {
                    self.users.remove(&who);
                }
                Input::Left(session)
            }
        };
        core.handle(now, input);
    }

    pub(super) fn send(&mut self, session: SessionId, message: Outbound) {
        let Some((outbox, who)) = self.all.get_mut(&session) else { return };
        let Some((_, user)) = self.users.get(who) else { return };
        let charge = Charge(message.size(), [user.clone(), self.waiting.clone()]);
        let [user, all] = charge.1.each_ref().map(|sum| sum.fetch_add(charge.0, Relaxed) + charge.0);
        if user > USER_OUTBOUND_BYTES || all > OUTBOUND_BYTES && user > GUARANTEED_USER_BYTES {
            // No message may follow a dropped one. The cache catches up when it reconnects.
            outbox.sender = mpsc::unbounded_channel().0;
            outbox.signals.overflow.notify_one();
        } else {
            // A connection that has ended reports that itself.
            let _ = outbox.sender.send((message, charge));
        }
    }

    pub(super) fn throttle(&self, session: SessionId, until: Millis) {
        self.all.get(&session).into_iter().for_each(|(outbox, _)| outbox.signals.throttled_until.store(until, Relaxed));
    }
}

/// The state that all connections share.
pub(super) struct Acceptor {
    gate: Arc<dyn Gate>,
    requests: mpsc::Sender<Request>,
    report: watch::Receiver<Option<Report>>,
    sessions: AtomicU64,
}

fn bye(why: impl Into<String>) -> Option<ToCache> {
    Some(ToCache::Bye { why: why.into(), renew: false })
}

/// The message to send before a connection is closed, if any.
type LastMessage = Option<ToCache>;

impl Acceptor {
    pub(super) fn new(
        gate: Arc<dyn Gate>,
        requests: mpsc::Sender<Request>,
        report: watch::Receiver<Option<Report>>,
    ) -> Self {
        Self { gate, requests, report, sessions: AtomicU64::new(0) }
    }

    pub(super) fn unavailable(&self) -> Option<String> {
        self.report
            .borrow()
            .as_ref()
            .map_or_else(|| Some("it is starting, or has stopped".to_owned()), |report| report.unavailable.clone())
    }

    pub(super) async fn serve_connection<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        socket: WebSocketStream<S>,
        connection: &Arc<Connection>,
    ) {
        let (sink, stream) = socket.split();
        let mut writer = Writer(sink);
        let mut reader = Reader { stream, assembler: Assembler::default(), has_left: false };
        let last_message =
            match timeout(HANDSHAKE_TIMEOUT, self.authenticate(&mut reader, &mut writer)).await.unwrap_or(Err(None)) {
                Ok((user, until)) => {
                    let _busy = connection.busy();
                    self.serve_session(user, until, &mut reader, &mut writer).await
                }
                Err(last_message) => last_message,
            };
        // Closing with unread input could reset the connection and discard the last message.
        let close = async {
            writer.send(&last_message?, true).await?;
            writer.0.close().await.ok()?;
            while reader.stream.next().await?.is_ok() {}
            Some(())
        };
        let _ = timeout(CLOSE_TIMEOUT, close).await;
    }

    async fn authenticate<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        reader: &mut Reader<S>,
        writer: &mut Writer<S>,
    ) -> Result<(User, SystemTime), LastMessage> {
        let too_long =
            |_| format!("the token is longer than {MAX_TOKEN_BYTES} bytes: grant rights to prefixes instead of names");
        let token = match reader.next(|_| MAX_HELLO_BYTES, too_long, &Notify::new()).await?.0 {
            Inbound::Protocol(ToSite::Hello { version: VERSION, token }) => token,
            Inbound::Protocol(ToSite::Hello { version, .. }) => {
                return Err(bye(format!("it uses version {VERSION}, and the cache {version}: update the older")));
            }
            _ => return Err(bye("the cache did not say hello: update it")),
        };
        let mut admission = self.gate.admit(&token);
        let Rights { who, read, write, until } = loop {
            match timeout(KEEP_ALIVE, &mut admission).await {
                Ok(outcome) => break outcome.map_err(|denied| bye(denied.0))?,
                Err(_) => writer.send(&ToCache::Receiving, true).await.ok_or(None)?,
            }
        };
        if !(1..=MAX_NAME_BYTES).contains(&who.len()) {
            return Err(bye(format!("the token's user has {} bytes: give it 1 to {MAX_NAME_BYTES}", who.len())));
        }
        let scopes =
            |texts: Vec<String>| texts.iter().map(|text| Scope::try_from(text.as_str())).collect::<Result<Vec<_>, _>>();
        let (read, write) = scopes(read)
            .and_then(|read| Ok((read, scopes(write)?)))
            .map_err(|stop| bye(format!("in the token, {stop}")))?;
        if until <= SystemTime::now() {
            return Err(bye(EXPIRED));
        }
        // Without a running core, nothing would answer.
        if self.report.borrow().is_none() {
            return Err(self.unavailable().and_then(bye));
        }
        Ok((User { who, read, write }, until))
    }

    async fn serve_session<S>(
        &self,
        user: User,
        until: SystemTime,
        reader: &mut Reader<S>,
        writer: &mut Writer<S>,
    ) -> LastMessage
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let session = SessionId(self.sessions.fetch_add(1, Relaxed));
        let (sender, mut outbox) = mpsc::unbounded_channel();
        let signals = Arc::new(Signals::default());
        self.requests.send(Request::Enter(session, user, Outbox { sender, signals: signals.clone() })).await.ok()?;
        let expiry = tokio::time::sleep(until.duration_since(SystemTime::now()).unwrap_or_default());
        let write = async {
            tokio::pin!(expiry);
            loop {
                let (message, _charge) = tokio::select! {
                    biased;
                    () = &mut expiry => return Some(ToCache::Bye { why: EXPIRED.to_owned(), renew: true }),
                    next = outbox.recv() => next?,
                    () = signals.receiving.notified() => {
                        writer.send(&ToCache::Receiving, true).await?;
                        continue;
                    }
                };
                match message {
                    Outbound::Protocol(bye @ ToCache::Bye { .. }) => return Some(bye),
                    Outbound::Protocol(message) => writer.send(&message, outbox.is_empty()).await?,
                    Outbound::Presence(notice) => writer.send(&presence::tagged(&notice), outbox.is_empty()).await?,
                }
            }
        };
        let last_message = tokio::select! {
            last_message = write => last_message,
            Err(last_message) = self.forward_requests(session, until, reader, &signals) => last_message,
            () = signals.overflow.notified() => None,
        };
        // A driver that has ended knows no sessions.
        let _ = self.requests.send(Request::Leave { session, is_final: reader.has_left }).await;
        last_message
    }

    async fn forward_requests<S>(
        &self,
        session: SessionId,
        until: SystemTime,
        reader: &mut Reader<S>,
        signals: &Signals,
    ) -> Result<(), LastMessage>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let inbound_budget = Arc::new(Semaphore::new(INBOUND_BYTES));
        // The sending half reports the token's expiry, between two messages.
        while SystemTime::now() < until {
            let throttled_until = super::driver::instant(signals.throttled_until.load(Relaxed));
            if throttled_until > tokio::time::Instant::now() {
                tokio::time::sleep_until(throttled_until).await;
            }
            let too_long = |error| format!("{error}: update the cache");
            let (message, mut length) = reader.next(ToSite::limit, too_long, &signals.receiving).await?;
            // A decoded message can take many times its encoded size.
            match &message {
                Inbound::Protocol(ToSite::Resume(resume)) => length = length.max(resume.scopes.len() * MIN_BYTES),
                Inbound::Protocol(ToSite::Submit { body, .. }) if body.size() > body.max_size() => {
                    return Err(bye(format!(
                        "a transaction has more than {} bytes: update the cache",
                        body.max_size()
                    )));
                }
                Inbound::Protocol(ToSite::Submit { body, .. }) => length = length.max(body.size()),
                _ => {}
            }
            let permit = inbound_budget
                .clone()
                .acquire_many_owned(length.clamp(MIN_BYTES, INBOUND_BYTES) as u32)
                .await
                .map_err(|_| None)?;
            self.requests.send(Request::Message(session, message, length, permit)).await.map_err(|_| None)?;
        }
        Ok(())
    }
}

struct Reader<S> {
    stream: SplitStream<WebSocketStream<S>>,
    assembler: Assembler,
    /// Whether the cache has closed the connection, and not in order to reconnect.
    has_left: bool,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Reader<S> {
    /// `limit_of` returns a message's size limit, given its first frame.
    async fn next(
        &mut self,
        limit_of: fn(&[u8]) -> usize,
        too_long: fn(FrameError) -> String,
        receiving: &Notify,
    ) -> Result<(Inbound, usize), LastMessage> {
        let mut limit = None;
        loop {
            let frame = match timeout(IDLE_TIMEOUT, self.stream.next()).await {
                Ok(Some(Ok(Message::Binary(frame)))) => frame,
                // Caches never send these, but a proxy may. The pause limits their rate.
                Ok(Some(Ok(Message::Ping(_) | Message::Pong(_)))) => {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                    continue;
                }
                Ok(Some(Ok(Message::Text(_)))) => {
                    return Err(bye("it takes only a cache's binary messages: use the package flexlog-cache"));
                }
                Ok(Some(Ok(Message::Close(close)))) => {
                    self.has_left = close.is_none_or(|close| u16::from(close.code) != RECONNECTING);
                    return Err(None);
                }
                _ => return Err(None),
            };
            let limit = *limit.get_or_insert_with(|| limit_of(&frame));
            let malformed = || bye(format!("{}: update the cache", FrameError::Malformed));
            match self.assembler.push_bytes(&frame, limit) {
                Ok(None) => {}
                Ok(Some(bytes)) => {
                    let message = match presence::decode(&bytes) {
                        Some(request) => Inbound::Presence(request),
                        None => Inbound::Protocol(frame::decode(&bytes).ok_or_else(malformed)?),
                    };
                    return Ok((message, bytes.len()));
                }
                Err(FrameError::Malformed) => return Err(malformed()),
                Err(error) => return Err(bye(too_long(error))),
            }
            receiving.notify_one();
        }
    }
}

struct Writer<S>(SplitSink<WebSocketStream<S>, Message>);

impl<S: AsyncRead + AsyncWrite + Unpin> Writer<S> {
    async fn send(&mut self, message: &(impl serde::Serialize + Sync), is_last: bool) -> Option<()> {
        for frame in frame::split(message) {
            timeout(IDLE_TIMEOUT, self.0.feed(Message::binary(frame))).await.ok()?.ok()?;
        }
        if is_last {
            timeout(IDLE_TIMEOUT, self.0.flush()).await.ok()?.ok()?;
        }
        Some(())
    }
}
