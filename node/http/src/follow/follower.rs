//! Copies a color's feed to one client, in bounded memory.
//!
//! A follower whose client reads holds only small buffers, and needs no reservation. It needs a [`Lease`] to send a
//! large record, or while its connection is blocked and one may be waiting in its feed. Without a lease it *pauses*: it
//! drops the feed, and subscribes again at the same position when its client reads and memory is free. The client sees
//! only a delay.

use std::time::{Duration, Instant};

use flexlog_client::{Event, Feed, FeedOptions, Log, NextOutcome, ReadError, SeqNum, Tag};
use futures::FutureExt as _;
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::events::{Events, Output};
use super::lease::{Lease, TERM};
use crate::caller::Caller;
use crate::json::{Number, StoredRecord};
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

pub(super) struct Follower {
    source: Source,
    state: State,
    lease: Lease,
    unsent: Events,
    /// Every record below this number has been sent, or is in `unsent`.
    next: SeqNum,
    has_caught_up: bool,
}

impl Follower {
    pub(super) async fn open(caller: &Caller, log: Log, tag: Option<Tag>, from: SeqNum) -> Result<Self, Problem> {
        let client = &caller.reader.client;
        let width = if log.color().is_wide() { client.color_info(log.name()).await?.shards.len() } else { 1 };
        let lease = Lease::new(&caller.shares.follower_bytes, width);
        let source = Source { log, tag };
        let state = source.feed(from).await?;
        let mut unsent = Events::default();
        unsent.position(from);
        Ok(Self { source, state, lease, unsent, next: from, has_caught_up: false })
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
            loop {
                sleep(output.heartbeat).await;
                // The feed is idle, so its window is empty.
                self.lease.release();
                if let Some(tail) = self.source.quiet_until(self.next).await.filter(|tail| *tail > self.next) {
                    return tail;
                }
            }
        };
        tokio::select! {
            biased;
            event = feed.next() => self.on_event(event),
            tail = probe => self.advance(tail),
        }
    }

    async fn resume(&mut self, output: &Output) {
        loop {
            self.lease.release();
            output.ready().await;
            self.lease.acquire().await;
            match self.source.feed(self.next).await {
                Ok(state) => self.state = state,
                Err(ReadError::NoAnswer { .. }) => continue,
                Err(error) => self.on_event(Err(error)),
            }
            return;
        }
    }

    /// Encodes the events that are ready, up to about one chunk.
    fn drain(&mut self) {
        while self.unsent.bytes() < CHUNK_BYTES
            && let State::Subscribed(feed) = &mut self.state
            && let Some(event) = feed.next().now_or_never()
        {
            self.on_event(event);
        }
    }

    async fn flush(&mut self, output: &Output) {
        let mut unsent = self.unsent.take();
        unsent.shrink_to_fit();
        // Equal parts, so that a little more than one chunk does not cost a second write.
        let parts = (unsent.len() / CHUNK_BYTES).max(1);
        for chunk in unsent.chunks(unsent.len().div_ceil(parts).max(1)) {
            loop {
                if output.is_full() || self.lease.is_held() {
                    self.renew_or_pause(unsent.len());
                }
                if timeout(TERM, output.send(chunk)).await.is_ok() {
                    break;
                }
            }
        }
        // Lets the connection take the chunk, and other followers run.
        tokio::task::yield_now().await;
    }

    /// Returns whether the follower is still subscribed.
    fn renew_or_pause(&mut self, unsent: usize) -> bool {
        if matches!(self.state, State::Subscribed(_)) && !self.lease.renew(unsent) {
            self.state = State::Paused { _counted: metrics::PAUSED_FOLLOWERS.count() };
        }
        matches!(self.state, State::Subscribed(_))
    }

    fn on_event(&mut self, event: Result<Event, ReadError>) {
        match event {
            Ok(Event::Record { number, record }) => {
                if record.payload().len() < CHUNK_BYTES || self.renew_or_pause(self.unsent.bytes()) {
                    self.unsent.push(None, Some(number), &StoredRecord::new(number, &record));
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
