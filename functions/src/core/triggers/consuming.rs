//! The task of a consumer: it follows a color or a topic's partitions, and starts the calls for their records round by
//! round.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use flexlog_protocol::{Record, SeqNum, Tag};
use futures::future::{BoxFuture, Either, select};
use futures::stream::{self, BoxStream, SelectAll};
use futures::{FutureExt, StreamExt};

use super::Triggers;
use super::consumer::{Consumer, Order, PARTITIONS_AT_ONCE, missing_color};
use super::cursor::{Halt, Trigger};
use super::environment::{Environment, Source, SourceEvent};
use super::merge::{Partition, merge};
use super::positions::{Position, Positions};
use super::round::Round;
use crate::core::calling::{CallError, NewCall};
use crate::core::trace::Trace;

/// How often a consumer of a topic looks for new partitions.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(1);
/// Below the log's limit of subscriptions on a connection.
const PARTITIONS_PER_CONNECTION: u32 = 200;
/// The bytes that the subscriptions of a topic buffer together, unless that leaves too little for each.
const TOPIC_WINDOW: u64 = 16 << 20;
/// How often a consumer of a tag passes other tags' records, so that a trim of those is not mistaken for a gap.
const SKIP_INTERVAL: Duration = Duration::from_secs(2);
/// The longest pause between two checks for a call that has ended.
const MAX_CAPACITY_PAUSE: Duration = Duration::from_millis(50);

pub(super) enum Event {
    /// An event of this partition.
    Source(u32, SourceEvent),
    /// The topic has this many partitions.
    Partitions(u32),
}

pub(super) type Events = BoxStream<'static, Result<Event, String>>;

pub(super) async fn run(trigger: &mut Trigger<Consumer>) -> Result<!, Halt> {
    let triggers = trigger.triggers.clone();
    let consumer = trigger.setting.definition.clone();
    let source = triggers.source(&consumer, 0).await?;
    let source = source.ok_or_else(|| Halt::Problem(missing_color(&consumer.color)))?;
    let partitions = triggers.partitions(&consumer).await?;
    let name = trigger.name().to_owned();
    let progress = trigger.progress().clone();
    let positions = Positions::load(&triggers.engine, &name, progress).await?;
    let mut events = SelectAll::new();
    if let Some(topic) = &consumer.topic {
        events.push(discover(triggers, topic.clone()));
    }
    let mut task = Task {
        trigger,
        name,
        consumer,
        positions,
        partitions,
        missing: VecDeque::new(),
        connections: Vec::new(),
        events,
        pending: None,
        skip: None,
    };
    task.attach((0..partitions).collect()).await?;
    loop {
        match task.next_event(&*source).await? {
            Event::Source(partition, SourceEvent::Record(number, record)) => {
                task.start_round(partition, number, record).await?
            }
            Event::Source(partition, SourceEvent::Trimmed(point)) => {
                if let Some(gap) = task.pass_trim(partition, point) {
                    task.report_gap(gap)?;
                    task.commit(Vec::new()).await?;
                }
            }
            Event::Source(partition, SourceEvent::Progress(upto)) => task.positions.reach(partition, upto),
            Event::Partitions(count) => task.grow(count).await?,
        }
    }
}

/// Reports the number of partitions. It is a stream beside the records, so that those do not wait for the metadata.
fn discover(triggers: Triggers, topic: String) -> Events {
    let counts = stream::unfold((triggers, topic), |(triggers, topic)| async move {
        let count = loop {
            triggers.engine.host.sleep(DISCOVERY_INTERVAL).await;
            match triggers.environment.partitions(&topic).await {
                Err(CallError::Unavailable(why)) => tracing::warn!(topic, why, "cannot look for new partitions"),
                count => break count,
            }
        };
        Some((count.map(Event::Partitions).map_err(|error| error.to_string()), (triggers, topic)))
    });
    counts.boxed()
}

/// A partition's color.
struct Found {
    source: Box<dyn Source>,
    extent: Range<SeqNum>,
    /// The consumer's position is not that of an earlier color with its name.
    is_same: bool,
    /// It has unread records, which must be merged with those of other partitions.
    has_backlog: bool,
}

async fn look_up(
    environment: Arc<dyn Environment>,
    color: String,
    tag: Option<Tag>,
    position: Position,
    is_merged: bool,
) -> Result<Option<Found>, CallError> {
    let Some(source) = environment.source(&color, tag).await? else { return Ok(None) };
    let mut extent = source.extent().await?;
    // A position beyond an open transaction must not pass for one from another cluster, which would be reset.
    if position.next > extent.end && source.has_reached(position.next).await? {
        extent.end = position.next;
    }
    let is_same = match position.color {
        Some(saved) => source.is_same(saved).await?,
        None => true,
    };
    let has_backlog = is_merged && position.next < extent.end && source.backlog(position.next).await?.records > 0;
    Ok(Some(Found { source, extent, is_same, has_backlog }))
}

struct Task<'a> {
    trigger: &'a mut Trigger<Consumer>,
    name: String,
    consumer: Consumer,
    /// Ahead of the committed ones only by numbers that start no call.
    positions: Positions,
    partitions: u32,
    /// The partitions whose colors do not exist yet.
    missing: VecDeque<u32>,
    /// Those of a topic's subscriptions.
    connections: Vec<Arc<dyn Environment>>,
    events: SelectAll<Events>,
    /// The event that ended the last round.
    pending: Option<Result<Event, String>>,
    /// Ends when other tags' records are next to be passed. It outlasts events, which need not commit anything.
    skip: Option<BoxFuture<'static, ()>>,
}

impl Task<'_> {
    async fn commit(&mut self, calls: Vec<NewCall>) -> Result<(), Halt> {
        let checkpoint = self.positions.take_checkpoint(&self.trigger.triggers.engine)?;
        self.trigger.commit_with(self.positions.progress.clone(), checkpoint, calls).await
    }

    fn connection(&mut self, partition: u32) -> Arc<dyn Environment> {
        let shared = &self.trigger.triggers.environment;
        if self.consumer.topic.is_none() {
            return Arc::clone(shared);
        }
        let nth = (partition / PARTITIONS_PER_CONNECTION) as usize;
        while self.connections.len() <= nth {
            self.connections.push(shared.connect(TOPIC_WINDOW / u64::from(self.partitions)));
        }
        Arc::clone(&self.connections[nth])
    }

    /// Begins again if the count has changed, which divides the window anew. Else looks for missing colors.
    async fn grow(&mut self, count: u32) -> Result<(), Halt> {
        if count != self.partitions {
            return Err(Halt::Conflict);
        }
        if self.missing.is_empty() {
            return Ok(());
        }
        let due = self.missing.len().min(PARTITIONS_AT_ONCE);
        let partitions = self.missing.drain(..due).collect();
        self.attach(partitions).await
    }

    /// Checks the positions in these partitions against their colors, and subscribes.
    async fn attach(&mut self, partitions: Vec<u32>) -> Result<(), Halt> {
        let is_merged = self.partitions > 1 && !matches!(self.consumer.order, Order::None);
        let is_late = partitions.first() != Some(&0);
        let mut lookups = Vec::new();
        for &partition in &partitions {
            let color = self.consumer.color_of(partition);
            let position = self.positions.get(partition);
            lookups.push(
                look_up(self.connection(partition), color, self.consumer.selected_tag()?, position, is_merged).boxed(),
            );
        }
        let mut lookups = stream::iter(lookups).buffered(PARTITIONS_AT_ONCE).boxed();
        let mut gaps = Vec::new();
        let mut subscribed = Vec::new();
        for partition in partitions {
            match lookups.next().await.transpose()?.flatten() {
                // Its records must not overtake the backlog of the others.
                Some(_) if is_merged && is_late => return Err(Halt::Conflict),
                Some(found) => {
                    gaps.extend(self.resume(partition, &found)?);
                    subscribed.push(self.subscribe(partition, found));
                }
                None if partition == 0 => return Err(Halt::Problem(missing_color(&self.consumer.color))),
                None => self.missing.push_back(partition),
            }
            if !self.consumer.skip_gaps && !gaps.is_empty() {
                break;
            }
        }
        self.events.push(merge(Arc::clone(&self.trigger.triggers.engine.host), subscribed));
        match gaps.as_slice() {
            [] => {}
            [gap] => self.report_gap(gap.clone())?,
            [gap, others @ ..] => self.report_gap(format!("{gap}; {} more partitions have gaps", others.len()))?,
        }
        self.commit(Vec::new()).await
    }

    /// Moves a position into its color. Returns the gap that this leaves.
    fn resume(
        &mut self,
        partition: u32,
        Found { source, extent, is_same, .. }: &Found,
    ) -> Result<Option<String>, Halt> {
        let Position { next, color: saved } = self.positions.get(partition);
        let name = self.consumer.color_of(partition);
        if saved.is_none() && next > extent.end {
            return Err(Halt::Problem(format!("color '{name}' has not reached {next}: the consumer waits for it")));
        }
        let color = Some(source.id());
        if *is_same && next <= extent.end {
            self.positions.set(partition, Position { next, color });
            return Ok(extent.start.below().and_then(|point| self.pass_trim(partition, point)));
        }
        // A new color's numbers are above the old one's, and a restored one keeps them, so `next` stays valid.
        // Only a position from another cluster can be above the tail.
        let resume = if next > extent.end { extent.start } else { next.max(extent.start) };
        self.positions.set(partition, Position { next: resume, color });
        Ok(Some(format!("color '{name}' was recreated or restored: its earlier records from {next} on may be lost")))
    }

    fn subscribe(&self, partition: u32, Found { source, extent, has_backlog, .. }: Found) -> Partition {
        let color = self.consumer.color_of(partition);
        let ended = Err(format!("the subscription to color '{color}' has ended, and is opened again"));
        let next = self.positions.get(partition).next;
        let events = source.follow(next).chain(stream::iter([ended]));
        let events = events.map(move |event| event.map(|event| Event::Source(partition, event))).boxed();
        Partition { source, events, backlog: if has_backlog { next..extent.end } else { next..next } }
    }

    /// Waits for the next event, and meanwhile passes holes, and the records of other tags in `source`.
    async fn next_event(&mut self, source: &dyn Source) -> Result<Event, Halt> {
        let event = loop {
            if let Some(event) = self.pending.take() {
                break Some(event);
            }
            if self.consumer.tag.is_none() && self.positions.progress == *self.trigger.progress() {
                break self.events.next().await;
            }
            let skip = self.skip.get_or_insert_with(|| self.trigger.triggers.engine.host.sleep(SKIP_INTERVAL));
            if let Either::Right((event, _)) = select(skip, self.events.next()).await {
                break event;
            }
            self.skip = None;
            // A subscription reports only thousands of those at once. The trim point is read last, since a trim hides
            // records.
            if self.consumer.tag.is_some() {
                let (next, end) = (self.positions.get(0).next, source.extent().await?.end);
                if end > next && source.backlog(next).await?.records == 0 && source.extent().await?.start <= next {
                    self.positions.reach(0, end);
                }
            }
            self.commit(Vec::new()).await?;
        };
        event.ok_or(Halt::Conflict)?.map_err(Halt::Problem)
    }

    /// Moves a position above a trim point. Returns the gap that this leaves.
    fn pass_trim(&mut self, partition: u32, point: SeqNum) -> Option<String> {
        let next = self.positions.get(partition).next;
        if point < next {
            return None;
        }
        self.positions.reach(partition, point.above());
        let color = self.consumer.color_of(partition);
        Some(format!("color '{color}' was trimmed from {next} to {point} before the consumer read that part"))
    }

    /// Counts a gap, or halts before the position after it is committed.
    fn report_gap(&mut self, gap: String) -> Result<(), Halt> {
        if !self.consumer.skip_gaps {
            return Err(Halt::Problem(format!(
                "{gap}. To go on without those, set the consumer again with --skip-gaps"
            )));
        }
        tracing::error!(consumer = self.name, gap, "a consumer continues after a gap");
        self.positions.progress.gaps += 1;
        self.positions.progress.last_gap = Some(gap);
        Ok(())
    }

    /// Waits until a call may start, and returns how many may.
    async fn capacity(&mut self) -> usize {
        let mut pause = Duration::from_millis(1);
        loop {
            let capacity = self.trigger.capacity(self.consumer.max_in_flight);
            if capacity > 0 {
                return capacity;
            }
            self.trigger.triggers.engine.host.sleep(pause).await;
            pause = (pause * 3 / 2).min(MAX_CAPACITY_PAUSE);
        }
    }

    /// Starts the calls for this record, and for as many of the records that have already arrived as fit.
    async fn start_round(&mut self, partition: u32, number: SeqNum, record: Record) -> Result<(), Halt> {
        let capacity = self.capacity().await;
        let mut round = Round::new(&self.name, &self.consumer, capacity);
        let mut arrived = Some(Ok(Event::Source(partition, SourceEvent::Record(number, record))));
        while let Some(Ok(Event::Source(partition, event))) = &arrived {
            match event {
                SourceEvent::Record(number, record) if round.add(*partition, *number, record)? => {
                    self.positions.reach(*partition, number.above());
                }
                SourceEvent::Progress(upto) => self.positions.reach(*partition, *upto),
                _ => break,
            }
            arrived = self.events.next().now_or_never().flatten();
        }
        self.pending = arrived;
        let mut calls = Vec::new();
        for (batch, input) in round.take_calls() {
            let trace = batch.trace.map(Trace::from);
            calls.push(self.trigger.new_call(batch.digest, &self.consumer.function, batch.key, input, trace));
        }
        for number in &round.omitted {
            tracing::warn!(consumer = self.name, %number, "a record is too large for an input");
        }
        let progress = &mut self.positions.progress;
        progress.records += round.records;
        progress.calls += calls.len() as u64;
        progress.omitted += round.omitted.len() as u64;
        self.commit(calls).await
    }
}
