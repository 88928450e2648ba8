//! A simulated color for consumers to read.

use std::ops::Range;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::{Duration, UNIX_EPOCH};

use async_trait::async_trait;
use flexlog_planted::is_planted;
use flexlog_protocol::{Color, Epoch, Record, SeqNum, Tag};
use futures::StreamExt;
use futures::stream::BoxStream;
use jiff::tz::TimeZone;
use parking_lot::Mutex;

use crate::CallError;
use crate::core::record::Id;
use crate::core::sim::World;
use crate::core::trace::Trace;
use crate::core::triggers::environment::{Backlog, Environment, Source, SourceEvent, SourceId, time_of};

/// The payload that stands for a record which compaction has removed.
pub const REMOVED: &str = "removed";

/// Bugs that the color plants by what it tells a consumer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SourceBug {
    /// The consumer passes trimmed records in silence.
    HidesTrims,
    /// The consumer resumes at the last record that it has consumed, instead of after it.
    ResumesEarly,
}

#[derive(Default)]
pub struct State {
    /// `None` while the color does not exist.
    pub id: Option<u64>,
    /// Those of all colors that have had the name.
    pub records: Vec<Record>,
    /// This many records are gone.
    pub trimmed: usize,
    pub is_forbidden: bool,
    followers: Vec<Waker>,
    /// The further partitions of the topic with its name.
    pub partitions: Vec<Cluster>,
}

/// The cluster, which has one color besides the application's.
#[derive(Clone)]
pub struct Cluster {
    world: World,
    state: Arc<Mutex<State>>,
}

pub fn number(position: usize) -> SeqNum {
    SeqNum::new(Epoch(1), position as u32)
}

pub fn position(number: SeqNum) -> usize {
    number.counter() as usize
}

impl Cluster {
    pub fn new(world: &World) -> Self {
        Self { world: world.clone(), state: Arc::new(Mutex::new(State { id: Some(1), ..State::default() })) }
    }

    pub fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock();
        state.followers.drain(..).for_each(Waker::wake);
        change(&mut state)
    }

    pub fn append(&self, tags: &[&'static str]) {
        let record = Record::with_tags("", tags.iter().map(|tag| Tag::new(*tag).unwrap()).collect()).unwrap();
        let record = record.with_time(UNIX_EPOCH + Duration::from_micros(self.world.now()));
        self.change(|state| state.records.push(record));
    }

    pub fn partition(&self, index: usize) -> Option<Self> {
        if index == 0 { Some(self.clone()) } else { self.state.lock().partitions.get(index - 1).cloned() }
    }

    async fn delay(&self) {
        self.world.sleep(self.world.random_below(2000)).await;
    }
}

#[async_trait]
impl Environment for Cluster {
    fn application(&self) -> &str {
        "application"
    }

    fn zone(&self, name: &str) -> Result<TimeZone, String> {
        if name == "UTC" { Ok(TimeZone::UTC) } else { TimeZone::posix(name).map_err(|error| error.to_string()) }
    }

    fn root_trace(&self, call: Id) -> Trace {
        Trace { trace_id: call.0.to_be_bytes(), parent_id: Trace::span_of(call), flags: 1 }
    }

    async fn partitions(&self, _: &str) -> Result<u32, CallError> {
        self.delay().await;
        Ok(1 + self.state.lock().partitions.len() as u32)
    }

    fn connect(&self, _: u64) -> Arc<dyn Environment> {
        Arc::new(self.clone())
    }

    async fn source(&self, color: &str, tag: Option<Tag>) -> Result<Option<Box<dyn Source>>, CallError> {
        self.delay().await;
        let index = color.split_once('/').map_or(0, |(_, index)| index.parse().unwrap());
        let Some(cluster) = self.partition(index) else { return Ok(None) };
        let state = cluster.state.lock();
        if state.is_forbidden {
            return Err(CallError::Conflict("no right to read".to_owned()));
        }
        Ok(state.id.map(|id| Box::new(Records { cluster: cluster.clone(), id, tag }) as _))
    }
}

#[derive(Clone)]
struct Records {
    cluster: Cluster,
    id: u64,
    tag: Option<Tag>,
}

impl Records {
    fn selects(&self, record: &Record) -> bool {
        record.payload() != REMOVED && self.tag.as_ref().is_none_or(|tag| record.has_tag(tag))
    }

    fn poll_event(&self, next: &mut usize, waker: &Waker) -> Poll<Result<SourceEvent, String>> {
        let mut state = self.cluster.state.lock();
        if state.id != Some(self.id) || state.is_forbidden {
            return Poll::Ready(Err("the subscription has ended".to_owned()));
        }
        if *next < state.trimmed {
            *next = state.trimmed;
            if !is_planted(SourceBug::HidesTrims) {
                return Poll::Ready(Ok(SourceEvent::Trimmed(number(state.trimmed - 1))));
            }
        }
        while state.records.get(*next).is_some_and(|record| !self.selects(record)) {
            *next += 1;
            // As the real log, it reports other tags' records only now and then.
            if next.is_multiple_of(64) {
                return Poll::Ready(Ok(SourceEvent::Progress(number(*next))));
            }
        }
        let Some(record) = state.records.get(*next) else {
            state.followers.push(waker.clone());
            return Poll::Pending;
        };
        *next += 1;
        Poll::Ready(Ok(SourceEvent::Record(number(*next - 1), record.clone())))
    }
}

#[async_trait]
impl Source for Records {
    fn id(&self) -> SourceId {
        SourceId { color: Color(self.id), cluster: Some(1) }
    }

    async fn is_same(&self, saved: SourceId) -> Result<bool, CallError> {
        Ok(saved == self.id())
    }

    async fn extent(&self) -> Result<Range<SeqNum>, CallError> {
        self.cluster.delay().await;
        let state = self.cluster.state.lock();
        let is_whole = state.trimmed == 0 || is_planted(SourceBug::HidesTrims);
        Ok(if is_whole { SeqNum::MIN } else { number(state.trimmed) }..number(state.records.len()))
    }

    fn follow(&self, from: SeqNum) -> BoxStream<'static, Result<SourceEvent, String>> {
        let from = position(from).saturating_sub(is_planted(SourceBug::ResumesEarly).into());
        let events = futures::stream::unfold((self.clone(), from), async |(records, mut next)| {
            if records.cluster.world.random_below(10) == 0 {
                records.cluster.delay().await;
            }
            let event = std::future::poll_fn(|context| records.poll_event(&mut next, context.waker())).await;
            Some((event, (records, next)))
        });
        events.boxed()
    }

    async fn backlog(&self, from: SeqNum) -> Result<Backlog, CallError> {
        let state = self.cluster.state.lock();
        let rest = state.records.iter().skip(position(from).max(state.trimmed)).filter(|record| self.selects(record));
        Ok(Backlog { oldest: rest.clone().next().and_then(time_of), records: rest.count() as u64 })
    }
}
