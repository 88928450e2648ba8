//! Following a color with server-sent events: the request, its start position, and waiting for the color.

mod events;
mod follower;
mod lease;
mod window;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, SystemTime};

use axum::response::Response;
use flexlog_client::{Log, ReadError, SeqNum, Tag, Uuid};
use tokio::time::sleep;

use self::events::{Events, Output};
pub(crate) use self::events::{is_event_source, retry_as_stream};
use self::follower::Follower;
use crate::call::{self, Call, Isolation};
use crate::caller::{Logs, Missing};
use crate::metrics;
use crate::problem::{Code, Problem};
use crate::read::{Direction, MAX_LIMIT, Scan};

/// The approximate memory that the search for the last records uses.
const SCAN_BYTES: usize = 1 << 20;
/// How often a waiting follower looks up its color.
const LOOKUP_INTERVAL: Duration = Duration::from_millis(500);
/// The most such lookups of one caller in that time. If more followers wait, each looks less often.
const MAX_LOOKUPS: usize = 250;

/// Counts a follower that waits for its color.
struct Waiting<'a>(&'a AtomicUsize);

impl<'a> Waiting<'a> {
    fn new(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, Ordering::Relaxed);
        Self(count)
    }

    fn interval(&self) -> Duration {
        LOOKUP_INTERVAL * self.0.load(Ordering::Relaxed).div_ceil(MAX_LOOKUPS) as u32
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[derive(Clone, Copy)]
enum Start {
    From(SeqNum),
    /// A position from an earlier stream, which cannot be beyond the tail.
    Resume(SeqNum),
    Since(SystemTime),
    Last(usize),
}

/// Which records a follower gets.
struct Selection {
    tag: Option<Tag>,
    isolation: Isolation,
}

pub(crate) async fn follow(call: Call) -> Result<Response, Problem> {
    let query =
        call.query(&["from", "since", "last", "tag", "uncommitted", "committed", "wait", "cluster", "access_token"])?;
    let query = query.without_default("last", 0);
    query.either(&["from", "since", "last"])?;
    check_cluster(&call, query.parsed("cluster", "a cluster's id", |text| text.parse().ok())?)?;
    let last_id = call.header("last-event-id").filter(|id| !id.is_empty());
    let last_id = last_id.map(|id| call::number("Last-Event-ID", id)).transpose()?;
    let chosen = query.number("from")?;
    let from = last_id.map(SeqNum::above).or(chosen);
    let start = match (from, query.time("since")?, query.count("last", 0..=MAX_LIMIT)?) {
        (Some(from), ..) if Some(from) != chosen && from.epoch() != SeqNum::MIN.epoch() => Start::Resume(from),
        (Some(from), ..) => Start::From(from),
        (None, Some(time), _) => Start::Since(time),
        (None, None, last) => Start::Last(last.unwrap_or(0)),
    };
    let selection = Selection { tag: query.tag()?, isolation: query.isolation()? };
    // A follower that has seen records of the color must learn that it was deleted.
    let may_wait = query.flag("wait")? && last_id.is_none_or(|id| id.epoch() == SeqNum::MIN.epoch());
    if call.connection.is_spare() {
        return Err(Problem::unavailable("the node has no free connection for another follower"));
    }
    let slot = call.caller.shares.followers.take(1)?;
    let reader = call.caller.reader_for_follower().await?;
    let follower = match open(&call, &reader, start, &selection).await {
        Err(problem) if may_wait && problem.is(Code::NO_SUCH_COLOR) => None,
        opened => Some(opened?),
    };
    let (output, response) = Output::new(&call, slot);
    // A separate task can release the follower's memory while the connection is blocked.
    tokio::spawn(async move {
        let stream = async {
            let follower = match follower {
                Some(follower) => Some(follower),
                None => wait_for_color(&call, &reader, start, &selection, &output).await,
            };
            if let Some(follower) = follower {
                follower.run(&output).await;
            }
        };
        let _counted = metrics::FOLLOWERS.count();
        tokio::select! {
            () = stream => {}
            () = output.closed() => {}
        }
    });
    Ok(response)
}

async fn open(call: &Call, reader: &Logs, start: Start, selection: &Selection) -> Result<Follower, Problem> {
    let tag = selection.tag.as_ref();
    let open = |log| async move {
        let log = selection.isolation.apply(log);
        let from = match start {
            Start::From(from) => from,
            // A valid position may be beyond an open transaction.
            Start::Resume(from) => check_resume(&log.uncommitted(), from).await?,
            Start::Since(time) => log.since(time).await?,
            Start::Last(count) => start_of_last(&log, tag, count).await?,
        };
        Follower::open(&call.caller, log, tag.cloned(), from).await
    };
    call.caller.open_in_turn(reader.with(call.color(), Missing::Fail, open)).await
}

fn check_cluster(call: &Call, expected: Option<Uuid>) -> Result<(), Problem> {
    let own = call.caller.reader.client.cluster();
    let Some(expected) = expected.filter(|expected| *expected != own.0) else { return Ok(()) };
    Err(Problem::new(Code::BEYOND_TAIL, format!("the position belongs to cluster {expected}, but this is {own}"))
        .next_step("Follow this cluster with from=0.0, or from the same position if it was restored from a backup."))
}

async fn check_resume(log: &Log, from: SeqNum) -> Result<SeqNum, Problem> {
    let tail = log.tail().await?;
    if from <= tail {
        return Ok(from);
    }
    let detail = format!("Last-Event-ID is beyond the end of '{}': it belongs to another color or cluster", log.name());
    Err(Problem::new(Code::BEYOND_TAIL, detail)
        .with("tail", tail)
        .next_step("Omit it, and follow again with from=0.0."))
}

/// Opens the follower once its color exists. Returns `None` if the stream ends first.
async fn wait_for_color(
    call: &Call,
    reader: &Logs,
    mut start: Start,
    selection: &Selection,
    output: &Output,
) -> Option<Follower> {
    let mut events = Events::default();
    if let Start::Last(_) = start {
        // All records will be newer than this request. The id keeps that true across a reconnection.
        start = Start::From(SeqNum::MIN.above());
        events.position(SeqNum::MIN.above());
    } else {
        events.comment();
    }
    output.send(&events.take()).await;
    let waiting = Waiting::new(&call.caller.waiting_followers);
    let lookup = async {
        loop {
            sleep(waiting.interval()).await;
            match open(call, reader, start, selection).await {
                Err(problem) if problem.is(Code::NO_SUCH_COLOR) || problem.is_retryable => {}
                opened => return opened,
            }
        }
    };
    match output.keep_alive(lookup).await? {
        Ok(follower) => Some(follower),
        Err(problem) => {
            events.problem(&problem);
            output.send(&events.take()).await;
            None
        }
    }
}

/// The number at which the last `count` records begin, or all records if there are fewer.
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
