//! Following a color by server-sent events.
//!
//! Events are made only when the connection takes more, so a follower that does not read stops its own subscription and no other.

use std::convert::Infallible;
use std::io::Write as _;

use axum::body::Body;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use flexlog_client::{Event, Feed, FeedOptions, Log, ReadError, SeqNum, Tag};
use futures::FutureExt as _;
use serde::Serialize;
use serde_json::json;
use tokio::time::sleep;

use crate::call::{self, Call};
use crate::caller::Missing;
use crate::json::{Number, Shown};
use crate::problem::Problem;
use crate::read::{Direction, MAX_LIMIT, Scan};
use crate::share::Taken;

/// Events that are ready go out together, up to about so many bytes.
const CHUNK_BYTES: usize = 32 << 10;
/// The search for the last records holds about so many bytes at a time.
const SCAN_BYTES: usize = 1 << 20;

pub(crate) async fn follow(call: Call) -> Result<Response, Problem> {
    let query = call.query(&["from", "since", "last", "tag"])?;
    query.either(&["from", "since", "last"])?;
    let seen = call.header("last-event-id").filter(|id| !id.is_empty());
    let seen = seen.map(|id| call::number("Last-Event-ID", id)).transpose()?;
    let from = seen.map(SeqNum::above).or(query.number("from")?);
    let (since, last, tag) = (query.time("since")?, query.count("last", 0..=MAX_LIMIT)?, &query.tag()?);
    let place = call.caller.followers.take(1)?;
    let begin = |log: Log| async move {
        let from = match (from, since) {
            (Some(from), _) => from,
            (None, Some(time)) => log.since(time).await?,
            (None, None) => start_of_last(&log, tag.as_ref(), last.unwrap_or(0)).await?,
        };
        let options = tag.iter().cloned().fold(FeedOptions::from(from), FeedOptions::tag);
        Ok((log.feed(options).await?, from))
    };
    let turn = call.caller.turn_to_scan().await?;
    let (feed, from) = call.caller.reader.with(call.color(), Missing::Fail, begin).await?;
    drop(turn);
    // An id without data is no event, but a reconnection before the first record goes on from it.
    let start = from.below().map_or_else(|| ":\n\n".to_owned(), |before| format!("id: {before}\n\n"));
    let follower = Follower { call, feed, chunk: start.into(), has_caught_up: false, is_over: false, _place: place };
    let chunks = futures::stream::unfold(follower, |mut follower| async move {
        let chunk = follower.next_chunk().await?;
        Some((Ok::<_, Infallible>(chunk), follower))
    });
    // The second one is for nginx, which would hold events back.
    let headers = [(header::CONTENT_TYPE.as_str(), "text/event-stream"), ("x-accel-buffering", "no")];
    Ok((headers, Body::from_stream(chunks)).into_response())
}

/// The number from which on there are `count` records, or all.
async fn start_of_last(log: &Log, tag: Option<&Tag>, mut count: usize) -> Result<SeqNum, ReadError> {
    let mut start = log.tail().await?;
    while count > 0 {
        let (range, direction) = (SeqNum::MIN..start, Direction::Backwards);
        let found = Scan { tag: tag.cloned(), range, direction, limit: count, bytes: SCAN_BYTES }.run(log).await?;
        start = found.records.first().map_or(start, |(first, _)| *first);
        count = if found.rest.is_empty() { 0 } else { count - found.records.len() };
    }
    Ok(start)
}

struct Follower {
    call: Call,
    feed: Feed,
    /// What is to be sent next.
    chunk: Vec<u8>,
    has_caught_up: bool,
    is_over: bool,
    _place: Taken,
}

impl Follower {
    async fn next_chunk(&mut self) -> Option<Bytes> {
        // That this is called shows that the caller has taken what came before.
        self.call.connection.mark_streaming();
        // A follower with a backlog must let other connections have their turns.
        tokio::task::yield_now().await;
        let mut heartbeat = std::pin::pin!(sleep(self.call.heartbeat));
        while self.chunk.is_empty() && !self.is_over {
            tokio::select! {
                biased;
                () = self.call.connection.stopped() => return None,
                event = self.feed.next() => self.write(event),
                () = &mut heartbeat => self.chunk.extend_from_slice(b":\n\n"),
            }
        }
        while self.chunk.len() < CHUNK_BYTES
            && !self.is_over
            && let Some(event) = self.feed.next().now_or_never()
        {
            self.write(event);
        }
        Some(Bytes::from(std::mem::take(&mut self.chunk))).filter(|chunk| !chunk.is_empty())
    }

    fn write(&mut self, event: Result<Event, ReadError>) {
        match event {
            Ok(Event::Record { number, record }) => self.event(None, Some(number), &Shown::new(number, &record)),
            Ok(Event::Trimmed { point }) => {
                self.event(Some("trimmed"), Some(point), &json!({ "trimmed": Number(point) }))
            }
            Ok(Event::Progress { .. }) if self.has_caught_up => {}
            Ok(Event::Progress { upto }) => {
                self.has_caught_up = true;
                self.event(Some("caught-up"), None, &json!({ "next": Number(upto) }));
            }
            // The feed goes on.
            Err(ReadError::NoAnswer { .. }) => {}
            Err(error) => {
                self.is_over = true;
                self.event(Some("problem"), None, &Problem::from(error).to_json());
            }
        }
    }

    /// JSON has no line breaks, so a record cannot pass for events. Writing to memory does not fail.
    fn event(&mut self, name: Option<&str>, id: Option<SeqNum>, data: &impl Serialize) {
        let _ = name.map(|name| writeln!(self.chunk, "event: {name}"));
        let _ = id.map(|id| writeln!(self.chunk, "id: {id}"));
        self.chunk.extend_from_slice(b"data: ");
        let _ = serde_json::to_writer(&mut self.chunk, data);
        self.chunk.extend_from_slice(b"\n\n");
    }
}
