//! Copies a color's feed to one client, in bounded memory.
//!
//! A follower whose client reads holds only small buffers, and needs no reservation. It needs a [`Lease`] to send a
//! large record, or while its connection is blocked and one may be waiting in its feed. Without a lease it *pauses*: it
//! drops the feed and any large record, and continues at the same byte when its client reads and memory is free. The
//! client sees only a delay.

use std::time::{Duration, Instant};

use flexlog_client::{
    AccessRefusal, Event, Feed, FeedOptions, Log, NextOutcome, ReadError, ReadOutcome, Record, SeqNum, Tag,
};
use futures::FutureExt as _;
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::events::{Events, Output};
use super::lease::{Lease, TERM};
use super::window::Window;
use crate::caller::Caller;
use crate::json::Number;
use crate::metrics::{self, Counted};
use crate::problem::Problem;

/// Events that are ready are sent together, up to this size. A larger record needs a lease.
const CHUNK_BYTES: usize = 32 << 10;
/// The time limit of [`Source::quiet_until`]. It must be far below the 10 s after which a replica abandons a search,
/// because the replica then gives the same answer as for a completed one.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// A color, or one of its tags.
struct Source {
    log: Log,
    tag: Option<Tag>,
}

impl Source {
    async fn feed(&self, from: SeqNum) -> Result<State, ReadError> {
        let options = self.tag.iter().cloned().fold(FeedOptions::from(from), FeedOptions::tag);
        Ok(State::Subscribed(Box::new(self.log.feed(options).await?)))
    }

    /// The color's tail, if the tag has no record from `from` on. Replicas report a quiet tag's progress only rarely,
    /// and a client that resumed from an old position would be told about trims of other tags' records.
    async fn quiet_until(&self, from: SeqNum) -> Option<SeqNum> {
        let tagged = self.log.tag(self.tag.clone()?);
        let started = Instant::now();
        match timeout(PROBE_TIMEOUT, tagged.read_next(from)).await {
            Ok(Ok(NextOutcome::NotYet { tail })) if started.elapsed() < PROBE_TIMEOUT => Some(tail),
            _ => None,
        }
    }
}

enum State {
    Subscribed(Box<Feed>),
    Paused { _counted: Counted },
    Ended,
}

/// The event of a record that needs a lease.
struct LargeEvent {
    number: SeqNum,
    length: usize,
    /// Empty while the follower has given up its memory.
    bytes: Vec<u8>,
}

impl LargeEvent {
    fn new(number: SeqNum, record: &Record) -> Self {
        let mut events = Events::default();
        events.record(number, record);
        let mut bytes = events.take();
        bytes.shrink_to_fit();
        Self { number, length: bytes.len(), bytes }
    }
}

/// Whether a request may succeed if it is repeated.
fn is_transient(error: &ReadError) -> bool {
    matches!(error, ReadError::NoAnswer { .. }) || error.access_refusal() == Some(AccessRefusal::OverLimit)
}

/// Makes a request once the client reads and the lease is held. Repeats it after a transient error.
async fn with_lease<T, F>(lease: &mut Lease, output: &Output, request: impl Fn() -> F) -> Result<T, ReadError>
where
    F: Future<Output = Result<T, ReadError>>,
{
    lease.release();
    loop {
        output.ready().await;
        lease.acquire().await;
        match request().await {
            Err(error) if is_transient(&error) => lease.release(),
            result => return result,
        }
        sleep(TERM).await;
    }
}

pub(super) struct Follower {
    source: Source,
    state: State,
    lease: Lease,
    window: Window,
    unsent: Events,
    /// Follows `unsent`.
    large: Option<LargeEvent>,
    /// Every record below this number has been sent, or is in `unsent` or `large`.
    next: SeqNum,
    has_caught_up: bool,
}

impl Follower {
    pub(super) async fn open(caller: &Caller, log: Log, tag: Option<Tag>, from: SeqNum) -> Result<Self, Problem> {
        let client = &caller.reader.client;
        let width = if log.color().is_wide() { client.color_info(log.name()).await?.shards.len() } else { 1 };
        let lease = Lease::new(&caller.shares.follower_bytes, width);
        let window = Window::new(&caller.shares.large_windows, width, Instant::now());
        let source = Source { log, tag };
        let state = source.feed(from).await?;
        let mut unsent = Events::default();
        unsent.position(from);
        Ok(Self { source, state, lease, window, unsent, large: None, next: from, has_caught_up: false })
    }

    /// Runs until the feed fails or the server shuts down.
    pub(super) async fn run(mut self, output: &Output) {
        loop {
            self.drain();
            self.flush(output).await;
            if let State::Ended = self.state {
                return;
            }
            if output.keep_alive(self.wait(output)).await.is_none() {
                self.state = State::Ended;
                if let Some(tail) = self.source.quiet_until(self.next).await {
                    self.advance(tail);
                }
            }
        }
    }

    /// Waits for the next event or, if paused, for a new feed.
    async fn wait(&mut self, output: &Output) {
        let State::Subscribed(feed) = &mut self.state else { return self.resume(output).await };
        let probe = async {
            sleep(output.heartbeat).await;
            // The feed is idle, so its window is empty.
            self.lease.release();
            self.source.quiet_until(self.next).await.unwrap_or(self.next)
        };
        tokio::select! {
            biased;
            event = feed.next() => self.on_event(event),
            tail = probe => {
                // Returning restarts the timer of heartbeats.
                self.unsent.comment();
                self.advance(tail);
            }
        }
    }

    async fn resume(&mut self, output: &Output) {
        match with_lease(&mut self.lease, output, || self.source.feed(self.next)).await {
            Ok(state) => self.state = state,
            Err(error) => self.on_event(Err(error)),
        }
    }

    /// Encodes the events that are ready, up to about one chunk.
    fn drain(&mut self) {
        while self.unsent.bytes() < CHUNK_BYTES
            && self.large.is_none()
            && let State::Subscribed(feed) = &mut self.state
            && let Some(event) = feed.next().now_or_never()
        {
            self.on_event(event);
        }
    }

    async fn flush(&mut self, output: &Output) {
        let unsent = self.unsent.take();
        let bytes = unsent.len() + self.large_bytes();
        if !unsent.is_empty() {
            while !self.await_space(output).await {}
            output.send(&unsent).await;
        }
        drop(unsent);
        if self.send_large(output).await.is_none() {
            self.state = State::Ended;
            self.lease.release();
            output.abort().await;
        }
        self.large = None;
        if let State::Subscribed(feed) = &mut self.state
            && let Some(window) = self.window.on_sent(bytes, Instant::now())
        {
            feed.set_window(window as u64);
        }
        // Lets the connection take the chunk, and other followers run.
        tokio::task::yield_now().await;
    }

    /// Returns `None` if the record had to be read again, and is gone or differs.
    async fn send_large(&mut self, output: &Output) -> Option<()> {
        let Some(LargeEvent { number, length, .. }) = self.large else { return Some(()) };
        let mut sent = 0;
        while sent < length {
            if self.large_bytes() == 0 {
                let read = with_lease(&mut self.lease, output, || self.source.log.read(number)).await;
                let Ok(ReadOutcome::Record(record)) = read else { return None };
                // A replica may have stored the record without its time.
                self.large = Some(Some(LargeEvent::new(number, &record)).filter(|again| again.length == length)?);
            }
            if self.await_space(output).await {
                let end = length.min(sent + 2 * CHUNK_BYTES);
                output.send(self.large.as_ref()?.bytes.get(sent..end)?).await;
                sent = end;
            }
        }
        Some(())
    }

    /// Waits for at most one term until a chunk can be sent. A paused follower then gives up all its memory.
    async fn await_space(&mut self, output: &Output) -> bool {
        if self.large.is_none() && !output.is_full() {
            self.lease.release();
            return true;
        }
        let is_subscribed = self.renew_or_pause();
        let has_space = timeout(TERM, output.ready()).await.is_ok();
        if !has_space && !is_subscribed {
            if let Some(large) = &mut self.large {
                large.bytes = Vec::new();
            }
            self.lease.release();
        }
        has_space
    }

    fn large_bytes(&self) -> usize {
        self.large.as_ref().map_or(0, |large| large.bytes.len())
    }

    /// Returns whether the follower is still subscribed.
    fn renew_or_pause(&mut self) -> bool {
        if matches!(self.state, State::Subscribed(_)) && !self.lease.renew(self.large_bytes()) {
            self.pause();
        }
        matches!(self.state, State::Subscribed(_))
    }

    fn pause(&mut self) {
        self.state = State::Paused { _counted: metrics::PAUSED_FOLLOWERS.count() };
        self.window.reset();
    }

    fn on_event(&mut self, event: Result<Event, ReadError>) {
        match event {
            Ok(Event::Record { number, record }) if record.read_len() < CHUNK_BYTES => {
                self.unsent.record(number, &record);
                self.next = number.above();
            }
            Ok(Event::Record { number, record }) => {
                if self.renew_or_pause() {
                    self.large = Some(LargeEvent::new(number, &record));
                    self.next = number.above();
                }
            }
            Ok(Event::Trimmed { point }) if point >= self.next => {
                self.unsent.push(Some("trimmed"), Some(point), &json!({ "trimmed": Number(point) }));
                self.next = point.above();
            }
            Ok(Event::Progress { upto }) => {
                self.lease.release();
                if !self.has_caught_up {
                    self.has_caught_up = true;
                    self.unsent.push(Some("caught-up"), None, &json!({ "next": Number(upto) }));
                }
                self.advance(upto);
            }
            // The follower is past that trim point; and a feed continues after a timeout.
            Ok(Event::Trimmed { .. }) | Err(ReadError::NoAnswer { .. }) => {}
            Err(error) if is_transient(&error) => self.pause(),
            Err(error) => {
                self.state = State::Ended;
                self.unsent.problem(&error.into());
            }
        }
    }

    /// Tells the client that it has every record below `next`.
    fn advance(&mut self, next: SeqNum) {
        if next > self.next {
            self.next = next;
            self.unsent.position(next);
        }
    }
}
