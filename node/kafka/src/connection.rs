//! One client's connection: frames in, responses out in the same order.
//!
//! Produce requests overlap, since each returns once its batches are on their way. Any other request waits for the
//! responses before it, and is then handled alone.

use std::cell::Cell;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flexlog_service::share::{Exhausted, Reservation};
use futures::FutureExt as _;
use futures::future::LocalBoxFuture;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::coop::unconstrained;
use tokio::time::timeout;

use crate::Right;
use crate::api::{self, Key, Response};
use crate::error::Malformed;
use crate::late::Effect;
use crate::producer::target::Source;
use crate::session::{Login, Session};
use crate::wire::Decoded;

/// The largest produce request, and the largest other one.
const MAX_PRODUCE_BYTES: usize = 32 << 20;
const MAX_REQUEST_BYTES: usize = 4 << 20;
/// Requests of up to this size are not counted, since the limit on connections bounds their total.
const SMALL_BYTES: usize = 64 << 10;
/// The most responses that a connection may be owed.
const MAX_IN_FLIGHT: usize = 64;
/// The most bytes of a connection's produce requests in flight. More would only wait, and leave the processor's cache.
const MAX_IN_FLIGHT_BYTES: usize = 8 << 20;
/// Kafka's default of `connections.max.idle.ms`.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// The time for each step of a login, if the connection can do nothing without one.
pub(crate) const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);
/// The time to send a request once it has begun, or to read a response.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(60);
/// How often an idle connection's readers are checked.
const SWEEP_EVERY: Duration = Duration::from_secs(30);

/// Why a connection ends.
enum End {
    /// The client has left, or has been idle.
    Quiet,
    Refused(String),
}

impl End {
    fn refusing(frame: &[u8], why: Malformed) -> Self {
        let Some(&[a, b, c, d]) = frame.first_chunk() else { return why.into() };
        let (key, version) = (i16::from_be_bytes([a, b]), i16::from_be_bytes([c, d]));
        Self::Refused(format!("a request with the API key {key} and version {version} is refused: {}", why.0))
    }
}

impl From<io::Error> for End {
    fn from(_: io::Error) -> Self {
        Self::Quiet
    }
}

impl From<tokio::time::error::Elapsed> for End {
    fn from(_: tokio::time::error::Elapsed) -> Self {
        Self::Refused("it took over a minute to send a request or to read a response".to_owned())
    }
}

impl From<Malformed> for End {
    fn from(Malformed(why): Malformed) -> Self {
        Self::Refused(format!("a request is refused: {why}"))
    }
}

impl From<Exhausted> for End {
    fn from(exhausted: Exhausted) -> Self {
        Self::Refused(exhausted.to_string())
    }
}

/// A response that is not ready; `None` if the request wants none.
type Pending = LocalBoxFuture<'static, Decoded<Option<Response>>>;

/// What is to be written.
enum Owed {
    Response(Pending),
    /// The first byte of the next response's length, which is 0. A client that has closed the connection resets it.
    Probe,
}

/// Serves a connection until it ends.
pub(crate) async fn serve(stream: impl AsyncRead + AsyncWrite, session: Session) {
    let session = Rc::new(session);
    let source = Rc::new(Source { session: Rc::clone(&session), probed_by: Cell::new(None) });
    let (input, output) = tokio::io::split(stream);
    let (owe, owed) = mpsc::channel(MAX_IN_FLIGHT);
    let (written, count) = tokio::sync::watch::channel(0_u64);
    let mut write = std::pin::pin!(write_responses(output, owed, written));
    let end = tokio::select! {
        biased;
        Err(end) = read_requests(BufReader::new(input), &source, owe, count) => {
            // The responses so far may say why.
            let _ = timeout(LOGIN_TIMEOUT, write).await;
            end
        }
        end = &mut write => end.err().unwrap_or(End::Quiet),
    };
    if let End::Refused(reason) = end {
        tracing::warn!(peer = %session.peer.ip(), reason, "a Kafka connection is closed");
    }
}

async fn write_responses(
    mut output: impl AsyncWrite + Unpin,
    mut owed: mpsc::Receiver<Owed>,
    written: tokio::sync::watch::Sender<u64>,
) -> Result<(), End> {
    let mut is_begun = false;
    while let Some(next) = owed.recv().await {
        let Owed::Response(response) = next else {
            timeout(TRANSFER_TIMEOUT, output.write_all(&[0])).await??;
            timeout(TRANSFER_TIMEOUT, output.flush()).await??;
            is_begun = true;
            continue;
        };
        if let Some(response) = response.await? {
            let write = async {
                let mut slices = response.slices();
                let mut rest = &mut slices[..];
                if std::mem::take(&mut is_begun) {
                    if rest.first().is_none_or(|slice| slice.first() != Some(&0)) {
                        return Err(io::Error::other("the response to a produce request exceeds 16 MiB"));
                    }
                    io::IoSlice::advance_slices(&mut rest, 1);
                }
                while !rest.is_empty() {
                    let count = output.write_vectored(rest).await?;
                    if count == 0 {
                        return Err(io::Error::from(io::ErrorKind::WriteZero));
                    }
                    io::IoSlice::advance_slices(&mut rest, count);
                }
                output.flush().await
            };
            timeout(TRANSFER_TIMEOUT, write).await??;
        }
        written.send_modify(|count| *count += 1);
    }
    Ok(output.shutdown().await?)
}

async fn read_requests(
    mut input: BufReader<impl AsyncRead + Unpin>,
    source: &Rc<Source>,
    owe: mpsc::Sender<Owed>,
    mut written: tokio::sync::watch::Receiver<u64>,
) -> Result<!, End> {
    let session = &source.session;
    let window = Arc::new(Semaphore::new(MAX_IN_FLIGHT_BYTES));
    for earlier in 0_u64.. {
        let is_idle = !has_input(&mut input);
        wait_for_request(&mut input, session).await?;
        if is_idle {
            session.note_arrival();
        }
        let (frame, _reserved) = read_frame(&mut input, session).await?;
        let login = session.login.borrow().clone();
        let response: Pending = if login == (Login::Started { is_bare: true }) {
            Box::pin(std::future::ready(Ok(api::sasl::authenticate_bare(session, &frame))))
        } else {
            let request = api::Request::parse(frame.clone()).map_err(|why| End::refusing(&frame, why))?;
            if !request.key.is_login() {
                if matches!(login, Login::Started { .. }) {
                    return Err(Malformed("it interrupts the login").into());
                }
                // A node that requires certificates refuses this, and the gateway's own client must not stand in.
                session.admit()?.client().await.map_err(|error| End::Refused(error.message))?;
                if session.is_outdated() {
                    return Err(End::Quiet);
                }
            }
            if request.key == Key::Produce {
                let in_flight =
                    Arc::clone(&window).acquire_many_owned(frame.len().min(MAX_IN_FLIGHT_BYTES) as u32).await;
                let probe = Box::pin(async { drop(owe.send(Owed::Probe).await) });
                let response = api::produce::start(source, request, probe).await?;
                Box::pin(async move {
                    let _in_flight = in_flight;
                    response.await
                })
            } else {
                written.wait_for(|count| *count == earlier).await.map_err(|_| End::Quiet)?;
                let key = request.key;
                let response = tokio::select! {
                    biased;
                    response = execute(session, request) => response?,
                    () = closed(&mut input), if key.waits_long() => return Err(End::Quiet),
                };
                session.fence.note_answer(key.effect(), !has_input(&mut input));
                Box::pin(std::future::ready(response.map(Some)))
            }
        };
        owe.send(Owed::Response(response)).await.map_err(|_| End::Quiet)?;
        if *session.login.borrow() == Login::Failed {
            return Err(End::Refused("its login has failed: give a valid token as the SASL password".to_owned()));
        }
        if session.has_too_many_failures() {
            return Err(End::Refused("batches for too many partitions have failed".to_owned()));
        }
    }
    Err(End::Quiet)
}

/// Handles any request but `Produce`. A late one ends the connection, after which a client that still waits retries.
async fn execute(session: &Rc<Session>, request: api::Request) -> Result<Decoded<Response>, End> {
    match request.key.effect() {
        Effect::Nothing | Effect::Named | Effect::Batches | Effect::MissingTopics => {
            Ok(api::handle(session, request).await)
        }
        Effect::Shared | Effect::Transaction => match session.promptly(Box::pin(api::handle(session, request))).await {
            Some(response) => Ok(response),
            None if session.socket.is_closed() => Err(End::Quiet),
            None => Err(End::Refused("the node was frozen or cut off, so the client must repeat its request".into())),
        },
    }
}

/// Whether a further request has begun to arrive, or the connection has ended.
fn has_input(input: &mut BufReader<impl AsyncRead + Unpin>) -> bool {
    unconstrained(input.fill_buf()).now_or_never().is_some()
}

/// Completes when the client has disconnected, unless it has sent another request first.
async fn closed(input: &mut BufReader<impl AsyncRead + Unpin>) {
    if input.fill_buf().await.is_ok_and(|bytes| !bytes.is_empty()) {
        std::future::pending().await
    }
}

async fn wait_for_request(input: &mut BufReader<impl AsyncRead + Unpin>, session: &Session) -> Result<(), End> {
    let needs_login = || session.principal().is_some_and(|principal| !principal.may(Right::Describe, None));
    let mut left = if !session.is_admitted() && needs_login() { LOGIN_TIMEOUT } else { IDLE_TIMEOUT };
    while !left.is_zero() {
        if let Ok(filled) = timeout(left.min(SWEEP_EVERY), input.fill_buf()).await {
            return if filled?.is_empty() { Err(End::Quiet) } else { Ok(()) };
        }
        left = left.saturating_sub(SWEEP_EVERY);
        session.readers.borrow_mut().close_idle();
    }
    Err(End::Quiet)
}

/// Reads one request, with the reservation of its memory.
async fn read_frame(
    input: &mut BufReader<impl AsyncRead + Unpin>,
    session: &Session,
) -> Result<(Bytes, Option<Reservation>), End> {
    let mut start = [0; 6];
    timeout(TRANSFER_TIMEOUT, input.read_exact(&mut start)).await??;
    let [a, b, c, d, key @ ..] = start;
    let size = u32::from_be_bytes([a, b, c, d]) as usize;
    let limit = if key == [0, 0] { MAX_PRODUCE_BYTES } else { MAX_REQUEST_BYTES };
    if !(key.len()..=limit).contains(&size) {
        return Err(End::Refused(match [a, b] {
            [0x16, 0x03] => "it uses TLS: turn that off in the client, or start the node with --kafka-cert".to_owned(),
            _ => format!("a request claims {size} bytes, the limit is {limit}: is it a Kafka client? If so, send less"),
        }));
    }
    let reserved = match size > SMALL_BYTES {
        true => session.admit()?.shares.requests.wait_for(size).await,
        false => None,
    };
    let mut frame = Vec::with_capacity(size);
    frame.extend_from_slice(&key);
    let mut rest = input.take((size - key.len()) as u64);
    let read = async {
        while frame.len() < size && rest.read_buf(&mut frame).await? > 0 {}
        io::Result::Ok(())
    };
    timeout(TRANSFER_TIMEOUT, read).await??;
    if frame.len() < size { Err(End::Quiet) } else { Ok((frame.into(), reserved)) }
}
