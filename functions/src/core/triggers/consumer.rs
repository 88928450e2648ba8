//! Consumers: their definition, and how they are set and listed.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flexlog_protocol::api::functions_state_of;
use flexlog_protocol::limits::MAX_TAG_BYTES;
use flexlog_protocol::{SeqNum, Tag};
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::consuming;
use super::cursor::{Halt, Trigger};
use super::definition::{self, Definition, LISTED_AT_ONCE, Listed, Setting, check_name, encode};
use super::environment::{Backlog, Source};
use super::input::Header;
use super::positions::{Position, Positions, Progress};
use super::{MAX_NAME_BYTES, Triggers, Unserved, invalid};
use crate::core::calling::CallError;
use crate::{Error, Holdup, Named};

const MAX_BATCH: usize = 10_000;
const MAX_IN_FLIGHT: usize = 10_000;
/// How many partitions are looked up at once.
pub(super) const PARTITIONS_AT_ONCE: usize = 64;

/// Calls a function for each record of a color or a Kafka topic, or for each batch of records.
///
/// ```
/// use flexlog_functions::{ConsumedRecord, Consumer, Keyed, Order};
///
/// const APPLY: Keyed<Vec<ConsumedRecord>, ()> = Keyed::new("account.apply");
/// let payments = Consumer::new("payments", APPLY).batch(100).order(Order::Tag);
/// ```
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Consumer {
    /// The color to read. For a topic it is that of partition 0, and may be left out.
    #[serde(default)]
    pub color: String,
    /// The Kafka topic to read.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub topic: Option<String>,
    /// The function to call.
    pub function: String,
    /// Only records with this tag are read.
    pub tag: Option<String>,
    /// Where a new consumer starts: `beginning`, the default, `end`, or a record's number such as `1.5`.
    #[serde(default = "default_from")]
    pub from: String,
    /// The input is an array of up to this many records. With `None` it is one record.
    pub batch: Option<usize>,
    /// Which calls run one after the other.
    #[serde(default)]
    pub order: Order,
    /// The most unfinished calls; 100 by default.
    #[serde(default = "default_in_flight")]
    pub max_in_flight: usize,
    /// Whether it continues where records may have been lost. By default it stops there.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub skip_gaps: bool,
    /// Only rules `skip_gaps` out. Workers of 0.1.3 stop at a gap only with it.
    #[serde(default)]
    pub stop_at_gap: bool,
    /// Whether a record that is too large for an input arrives without its payload. By default its call is stuck.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub omit_large: bool,
    /// The color that gets the records of failed calls.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dead_letter: Option<String>,
    /// With `dead_letter`: the tries of an effect that has no limit of its own; 10 by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub attempts: Option<u32>,
}

fn default_from() -> String {
    "beginning".to_owned()
}

fn default_in_flight() -> usize {
    100
}

/// Which of a consumer's calls run one after the other, in the order of their records.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Order {
    /// Calls run concurrently. The function has no key.
    #[default]
    None,
    /// The function's key is the record's first tag, or empty if it has none. The tag that the consumer selects by
    /// counts only if there is no other. A batch has the records of one key.
    Tag,
    /// One call at a time. The function's key is the consumer's name.
    Total,
    /// The function's key is the record's Kafka key, or empty if it has none. A batch has the records of one key.
    Key,
}

/// The input of a consumer's call. Exactly one of `text`, `base64` and `omitted` is set.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ConsumedRecord {
    /// The color's name.
    pub color: String,
    /// The record's number, such as `1.5`.
    pub number: String,
    /// Its tags. A byte that is not part of valid UTF-8 is written as `\xNN`.
    pub tags: Vec<String>,
    /// When it was appended, in milliseconds since 1970.
    pub time: Option<u64>,
    /// The payload, if it is UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub text: Option<String>,
    /// The payload, if it is not UTF-8, or if only this encoding fits into an input.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub base64: Option<String>,
    /// With [`Consumer::omit_large`]: the size in bytes of a payload that is too large for an input.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub omitted: Option<usize>,
    /// The topic's name. Only a topic's consumer sets this and the following fields.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub topic: Option<String>,
    /// Its partition.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub partition: Option<u32>,
    /// Its Kafka key, if that is UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// Any other key that is not null.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_base64: Option<String>,
    /// Its headers, in order.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub headers: Option<Vec<Header>>,
    /// Its value is null, and not only empty.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub tombstone: bool,
}

impl ConsumedRecord {
    /// The payload's bytes.
    ///
    /// # Errors
    /// The payload was too large for an input.
    pub fn payload(&self) -> Result<Vec<u8>, Error> {
        match (&self.text, &self.base64) {
            (Some(text), _) => Ok(text.clone().into_bytes()),
            (None, Some(base64)) => {
                STANDARD.decode(base64).map_err(|error| self.error(&format!("has bad base64: {error}")))
            }
            (None, None) => {
                Err(self.error("is too large for an input: read it from the log by its number, in an effect"))
            }
        }
    }

    /// The payload, parsed as JSON.
    ///
    /// # Errors
    /// It is not a `T`, or was too large for an input.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, Error> {
        serde_json::from_slice(&self.payload()?)
            .map_err(|error| self.error(&format!("is not the expected JSON: {error}")))
    }

    /// The value of the last header with this name, if that is text.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.as_ref()?.iter().rfind(|header| header.name == name)?.text.as_deref()
    }

    fn error(&self, what: &str) -> Error {
        Error::Failed(format!("record {} of color '{}' {what}", self.number, self.color))
    }
}

/// A consumer and its state.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ConsumerInfo {
    /// Its name.
    pub name: String,
    /// Its definition.
    pub consumer: Consumer,
    /// The number of its topic's partitions, if it has a topic that can be read.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub partitions: Option<u32>,
    /// The number at which it continues; for a topic, in partition 0.
    pub next: String,
    /// Records for which it has started calls.
    pub records: u64,
    /// Calls that it has started.
    pub calls: u64,
    /// Its unfinished calls.
    pub in_flight: usize,
    /// Those of them that are stuck.
    pub stuck: usize,
    /// At most this many records have no call yet. `None` if the color cannot be read.
    pub lag_records: Option<u64>,
    /// The age of the oldest of them; 0 if there is none, and `None` if that is unknown.
    pub lag_seconds: Option<f64>,
    /// Records that were too large for an input.
    pub omitted: u64,
    /// How often it has continued after records may have been lost.
    pub gaps: u64,
    /// What happened the last time.
    pub last_gap: Option<String>,
    /// Why it, or its calls, make no progress.
    pub problem: Option<String>,
    /// What holds it up, while it has [`Consumer::max_in_flight`] unfinished calls.
    pub held_by: Option<Holdup>,
}

impl Consumer {
    /// Calls a function that takes a [`ConsumedRecord`], or a `Vec` of them with [`Consumer::batch`].
    #[must_use]
    pub fn new<I, O>(color: &str, function: impl Named<I, O>) -> Self {
        Self::named(color, function.name())
    }

    /// Calls a function by its name.
    #[must_use]
    pub fn named(color: &str, function: &str) -> Self {
        Self {
            color: color.to_owned(),
            function: function.to_owned(),
            tag: None,
            from: default_from(),
            batch: None,
            order: Order::None,
            max_in_flight: default_in_flight(),
            skip_gaps: false,
            stop_at_gap: false,
            omit_large: false,
            topic: None,
            dead_letter: None,
            attempts: None,
        }
    }

    /// Reads its color as a Kafka topic: all partitions, with keys and headers.
    #[must_use]
    pub fn topic(self) -> Self {
        Self { topic: Some(self.color.clone()), ..self }
    }

    /// Appends the records of each call that fails, panics or is killed to this color, exactly once.
    /// A batch then has one record, so that a bad one takes no others with it.
    #[must_use]
    pub fn dead_letter(self, color: &str) -> Self {
        Self { dead_letter: Some(color.to_owned()), ..self }
    }

    /// With [`Consumer::dead_letter`]: an effect without a limit of its own fails after this many tries.
    #[must_use]
    pub fn attempts(self, attempts: u32) -> Self {
        Self { attempts: Some(attempts), ..self }
    }

    /// Reads only the records with this tag.
    #[must_use]
    pub fn tag(self, tag: &str) -> Self {
        Self { tag: Some(tag.to_owned()), ..self }
    }

    /// A new consumer leaves out the records that exist when it is defined.
    #[must_use]
    pub fn start_at_end(self) -> Self {
        Self { from: "end".to_owned(), ..self }
    }

    /// A new consumer starts at this number.
    #[must_use]
    pub fn start_at(self, number: SeqNum) -> Self {
        Self { from: number.to_string(), ..self }
    }

    /// Passes arrays of 1 to `records` records, at most 10,000. It does not wait for a batch to fill.
    #[must_use]
    pub fn batch(self, records: usize) -> Self {
        Self { batch: Some(records), ..self }
    }

    /// Chooses which calls run one after the other.
    #[must_use]
    pub fn order(self, order: Order) -> Self {
        Self { order, ..self }
    }

    /// Bounds its unfinished calls: 1 to 10,000.
    #[must_use]
    pub fn max_in_flight(self, calls: usize) -> Self {
        Self { max_in_flight: calls, ..self }
    }

    /// Continues where records may have been lost, and counts that as a gap.
    #[must_use]
    pub fn skip_gaps(self) -> Self {
        Self { skip_gaps: true, ..self }
    }

    /// Passes a record that is too large for an input with [`ConsumedRecord::omitted`] in place of its payload.
    #[must_use]
    pub fn omit_large(self) -> Self {
        Self { omit_large: true, ..self }
    }

    /// Stops where records may have been lost, which is the default.
    #[must_use]
    pub fn stop_at_gap(self) -> Self {
        Self { stop_at_gap: true, ..self }
    }

    fn check(&self, application: &str) -> Result<(), String> {
        if self.color.is_empty() || self.color.len() > MAX_NAME_BYTES {
            return Err(format!("invalid color name '{:.40}': use 1 to {MAX_NAME_BYTES} bytes", self.color));
        }
        let color = &self.color;
        if color == application || *color == functions_state_of(application) {
            return Err(format!(
                "'{color}' is the application's own color, where each call would trigger more: consume another \
                 color, to which functions can append"
            ));
        }
        if let Some(batch) = self.batch.filter(|batch| !(1..=MAX_BATCH).contains(batch)) {
            return Err(format!("invalid batch size {batch}: use 1 to {MAX_BATCH}"));
        }
        if !(1..=MAX_IN_FLIGHT).contains(&self.max_in_flight) {
            return Err(format!("invalid number of calls in flight {}: use 1 to {MAX_IN_FLIGHT}", self.max_in_flight));
        }
        if self.skip_gaps && self.stop_at_gap {
            return Err("a consumer cannot both skip gaps and stop at them: give one of the options".to_owned());
        }
        self.check_topic()?;
        self.check_dead_letter(application)
    }

    fn check_topic(&self) -> Result<(), String> {
        let Some(topic) = &self.topic else { return Ok(()) };
        if *topic != self.color || self.tag.is_some() {
            return Err(format!("a consumer of topic '{topic:.40}' reads all of it: give no color and no tag"));
        }
        if !matches!(self.from.as_str(), "beginning" | "end") {
            return Err(format!("invalid start '{:.40}' for a topic: use 'beginning' or 'end'", self.from));
        }
        Ok(())
    }

    fn check_dead_letter(&self, application: &str) -> Result<(), String> {
        if self.attempts.is_some_and(|attempts| attempts == 0 || self.dead_letter.is_none()) {
            return Err("invalid attempts: give at least 1, and a dead-letter color".to_owned());
        }
        let Some(color) = &self.dead_letter else { return Ok(()) };
        if color.is_empty() || color.len() > MAX_NAME_BYTES || color.contains(char::is_control) {
            return Err(format!("invalid dead-letter color '{color:.40}': use 1 to {MAX_NAME_BYTES} bytes"));
        }
        let is_partition = color
            .rsplit_once('/')
            .is_some_and(|(topic, index)| self.topic.as_deref() == Some(topic) && index.parse::<u32>().is_ok());
        if color == application || *color == functions_state_of(application) || *color == self.color || is_partition {
            return Err(format!("the consumer or its application reads '{color}': choose another dead-letter color"));
        }
        Ok(())
    }

    pub(super) fn color_of(&self, partition: u32) -> String {
        if partition == 0 { self.color.clone() } else { format!("{}/{partition}", self.color) }
    }

    pub(super) fn selected_tag(&self) -> Result<Option<Tag>, CallError> {
        let Some(text) = &self.tag else { return Ok(None) };
        let too_long = |_| invalid(format!("invalid tag '{text:.80}': use at most {MAX_TAG_BYTES} bytes"));
        Tag::new(text.clone().into_bytes()).map(Some).map_err(too_long)
    }
}

impl Definition for Consumer {
    const KIND: &'static str = "consumer";
    const PLURAL: &'static str = "consumers";
    /// That of a color takes one of the 256 subscriptions of the first worker's connection.
    const MAX: usize = 100;
    type Progress = Progress;

    fn run(trigger: &mut Trigger<Self>) -> BoxFuture<'_, Result<!, Halt>> {
        consuming::run(trigger).boxed()
    }
}

pub(super) fn missing_color(color: &str) -> String {
    format!("there is no color '{color}': the consumer waits until it is created; check the spelling")
}

impl Triggers {
    pub(super) async fn source(
        &self,
        consumer: &Consumer,
        partition: u32,
    ) -> Result<Option<Box<dyn Source>>, CallError> {
        self.environment.source(&consumer.color_of(partition), consumer.selected_tag()?).await
    }

    pub(super) async fn partitions(&self, consumer: &Consumer) -> Result<u32, CallError> {
        match &consumer.topic {
            Some(topic) => self.environment.partitions(topic).await,
            None => Ok(1),
        }
    }

    /// Creates or replaces a consumer. One that is replaced keeps its position.
    pub async fn set_consumer(&self, name: &str, mut consumer: Consumer, unserved: Unserved) -> Result<(), CallError> {
        check_name::<Consumer>(name)?;
        if let Some(topic) = &consumer.topic {
            if consumer.color.is_empty() {
                consumer.color.clone_from(topic);
            }
            if consumer.order == Order::None && self.engine.handlers.is_keyed(&consumer.function) == Some(true) {
                consumer.order = Order::Key;
            }
        }
        consumer.check(self.environment.application()).map_err(invalid)?;
        self.check_function(&consumer, unserved)?;
        let initial = self.initial_progress(&consumer).await?;
        let update = |current: Option<Setting<Consumer>>| {
            let definition = consumer.clone();
            let Some(current) = current else { return Ok(Setting::new(&self.engine, definition, initial.clone())) };
            let Consumer { color, topic, tag, from, .. } = &current.definition;
            if (color, topic, tag, from) != (&definition.color, &definition.topic, &definition.tag, &definition.from) {
                let kind = if topic.is_some() { "topic" } else { "color" };
                let tag = tag.as_ref().map_or_else(|| "all tags".to_owned(), |tag| format!("the tag '{tag}'"));
                return Err(CallError::Conflict(format!(
                    "consumer '{name}' reads {tag} of {kind} '{color}' from '{from}', and these cannot change: choose \
                     another name, or first run `flexlog-functions consumer rm {name}`, which drops its position"
                )));
            }
            Ok(Setting { definition, ..current })
        };
        definition::define(&self.engine, name, update).await
    }

    /// Refuses a function that would fail every call: one for single records that gets batches, for example.
    fn check_function(&self, consumer: &Consumer, unserved: Unserved) -> Result<(), CallError> {
        let mut sample = ConsumedRecord {
            color: consumer.color.clone(),
            number: "1.0".to_owned(),
            tags: vec![consumer.tag.clone().unwrap_or_default()],
            time: Some(0),
            // The function's own type may require either.
            text: Some(String::new()),
            base64: Some(String::new()),
            ..ConsumedRecord::default()
        };
        if consumer.topic.is_some() {
            sample.topic.clone_from(&consumer.topic);
            sample.partition = Some(0);
            sample.key = Some(String::new());
            sample.key_base64 = Some(String::new());
            sample.headers = Some(Vec::new());
        }
        let input = if consumer.batch.is_some() { encode(&[sample])? } else { encode(&sample)? };
        let function = &consumer.function;
        let is_ordered = consumer.order != Order::None;
        let Some(why) = self.mismatch(function, is_ordered.then_some("key"), &input, unserved)? else { return Ok(()) };
        Err(invalid(match (self.engine.handlers.is_keyed(function), consumer.batch) {
            (Some(true), _) if !is_ordered => {
                format!("'{function}' is keyed: choose the order 'tag' or 'total', or 'key'")
            }
            (Some(false), _) if is_ordered => format!("an order needs a keyed function: make '{function}' one"),
            (_, Some(_)) => {
                format!("'{function}' does not take an array of records ({why}): change it, or set no batch size")
            }
            (_, None) => format!("'{function}' does not take one record ({why}): change it, or set a batch size"),
        }))
    }

    async fn initial_progress(&self, consumer: &Consumer) -> Result<Progress, CallError> {
        let partitions = 0..self.partitions(consumer).await?;
        let reads: Vec<_> = partitions.map(|partition| self.initial_position(consumer, partition)).collect();
        let found: Vec<_> = futures::stream::iter(reads).buffered(PARTITIONS_AT_ONCE).collect().await;
        let mut positions = Positions::default();
        for (partition, position) in (0..).zip(found) {
            positions.set(partition, position?);
        }
        Ok(positions.progress)
    }

    async fn initial_position(&self, consumer: &Consumer, partition: u32) -> Result<Position, CallError> {
        let source = self.source(consumer, partition).await?;
        let extent = match &source {
            Some(source) => source.extent().await?,
            None => SeqNum::MIN..SeqNum::MIN,
        };
        let next = match consumer.from.as_str() {
            "beginning" => extent.start,
            "end" => extent.end,
            from => from.parse().map_err(|_| {
                invalid(format!("invalid start '{from:.40}': use 'beginning', 'end' or a number such as 1.5"))
            })?,
        };
        if let Some(source) = &source
            && next > extent.end
            && !source.has_reached(next).await?
        {
            return Err(invalid(format!(
                "cannot start at {next}, because color '{}' ends at {}: use a lower number, or 'end'",
                consumer.color, extent.end
            )));
        }
        Ok(Position { next, color: source.map(|source| source.id()) })
    }

    pub async fn remove_consumer(&self, name: &str) -> Result<bool, CallError> {
        check_name::<Consumer>(name)?;
        definition::remove::<Consumer>(&self.engine, name).await
    }

    /// All consumers, or the one with the name `only`.
    pub async fn consumers(&self, only: Option<&str>) -> Result<Vec<ConsumerInfo>, CallError> {
        self.engine.catch_up().await?;
        let listed = definition::list(&self.engine, only).await?;
        let infos: Vec<_> = listed.into_iter().map(|listed| self.consumer_info(listed)).collect();
        Ok(futures::stream::iter(infos).buffered(LISTED_AT_ONCE).collect().await)
    }

    /// The number of partitions, and their backlog.
    async fn backlog(&self, name: &str, consumer: &Consumer, progress: Progress) -> Result<(u32, Backlog), CallError> {
        let positions = Positions::load(&self.engine, name, progress).await?;
        let partitions = self.partitions(consumer).await?;
        let reads: Vec<_> = (0..partitions)
            .map(|partition| self.backlog_of(consumer, partition, positions.get(partition).next))
            .collect();
        let mut parts = futures::stream::iter(reads).buffered(PARTITIONS_AT_ONCE);
        let mut sum = Backlog::default();
        while let Some(part) = parts.next().await {
            let part = part?;
            sum.records += part.records;
            sum.oldest = sum.oldest.into_iter().chain(part.oldest).min();
        }
        Ok((partitions, sum))
    }

    async fn backlog_of(&self, consumer: &Consumer, partition: u32, from: SeqNum) -> Result<Backlog, CallError> {
        match self.source(consumer, partition).await? {
            Some(source) => source.backlog(from).await,
            None if partition == 0 => Err(CallError::Conflict(missing_color(&consumer.color))),
            None => Ok(Backlog::default()),
        }
    }

    async fn consumer_info(&self, Listed { name, setting, cursor, in_flight }: Listed<Consumer>) -> ConsumerInfo {
        let is_full = in_flight.calls >= setting.definition.max_in_flight;
        let held_by = if is_full { self.engine.admin().holdup(setting.ids()) } else { None };
        let consumer = setting.definition;
        let progress = cursor.progress;
        let backlog = self.backlog(&name, &consumer, progress.clone()).await.map_err(|error| error.to_string());
        let (partitions, lag) = backlog.as_ref().ok().copied().unzip();
        let age = |time: u64| self.engine.host.now().saturating_sub(time) as f64 / 1000.0;
        ConsumerInfo {
            name,
            partitions: consumer.topic.as_ref().and(partitions),
            next: progress.next().to_string(),
            records: progress.records,
            calls: progress.calls,
            in_flight: in_flight.calls,
            stuck: in_flight.stuck,
            lag_records: lag.map(|lag| lag.records),
            lag_seconds: lag.and_then(|lag| if lag.records == 0 { Some(0.0) } else { lag.oldest.map(age) }),
            omitted: progress.omitted,
            gaps: progress.gaps,
            last_gap: progress.last_gap,
            problem: cursor.problem.or(backlog.err()).or_else(|| self.unserved(&consumer.function)),
            held_by,
            consumer,
        }
    }
}
