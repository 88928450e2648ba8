//! Appends through each port, which tell the model their requests and outcomes.

use flexlog_client::{AppendError, Condition};
use flexlog_testkit::{Seeded, text};
use serde_json::{Value, json};

use super::cluster::kafka_result;
use super::features::Feature;
use super::model::{Place, Stored};
use super::readers::number;
use super::records::Item;
use super::{Color, Round, describe, lock, one_in};
use crate::kafka::client::{NO_PRODUCER, Sequence, produce_request, s};

pub const TRANSACTIONAL_ID: &str = "writer";

#[derive(Clone, Debug)]
pub enum Writer {
    Native(Option<Condition>),
    Http(Option<Condition>),
    /// With this idempotency key.
    HttpOnce(u64),
    Kafka(Sequence),
    Transactional(Sequence),
}

#[derive(Debug)]
pub enum Failure {
    FalseCondition,
    Full,
    Refused(String),
    Unknown(String),
}

impl Failure {
    fn new(is_outcome_unknown: bool, message: String) -> Self {
        if is_outcome_unknown { Self::Unknown(message) } else { Self::Refused(message) }
    }

    fn of_http(problem: Value) -> Self {
        if problem["code"] == "condition_failed" {
            return Self::FalseCondition;
        }
        Self::new(problem["outcome_unknown"] != false, problem.to_string())
    }
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Refused(message) | Self::Unknown(message) => f.write_str(message),
            other => write!(f, "{other:?}"),
        }
    }
}

fn query(condition: Option<&Condition>) -> String {
    match condition {
        Some(Condition::Tag { tag, last: Some(last) }) => format!("?if_last={}={last}", text(tag.as_bytes())),
        Some(Condition::Tag { tag, last: None }) => format!("?if_none={}", text(tag.as_bytes())),
        Some(Condition::Tail(tail)) => format!("?if_tail={tail}"),
        _ => String::new(),
    }
}

impl Round<'_> {
    /// Sends one append, without telling the model.
    pub fn send(&self, color: &Color, writer: &Writer, items: &[Item]) -> Result<Place, Failure> {
        let outcome = match writer {
            Writer::Native(condition) => self.send_native(color, condition.as_slice(), items),
            Writer::Http(condition) => self.send_http(color, &query(condition.as_ref()), "", items),
            Writer::HttpOnce(key) => self.send_http(color, "", &format!("idempotency-key: {key}\r\n"), items),
            Writer::Kafka(sequence) => self.send_kafka(color, *sequence, None, items),
            Writer::Transactional(sequence) => self.send_kafka(color, *sequence, Some(TRANSACTIONAL_ID), items),
        };
        self.cluster.note(format!(
            "{}: {writer:?} appends {} from {:?}: {outcome:?}",
            color.name,
            items.len(),
            items[0]
        ));
        outcome
    }

    fn send_native(&self, color: &Color, conditions: &[Condition], items: &[Item]) -> Result<Place, Failure> {
        let records = items.iter().map(Item::to_native).collect();
        match self.cluster.block_on(color.log.append_batch_if(records, conditions)) {
            Ok(numbers) => Ok(Place::Number(numbers.start)),
            Err(AppendError::ConditionFailed { .. }) => Err(Failure::FalseCondition),
            Err(AppendError::Full { .. }) => Err(Failure::Full),
            Err(error) => Err(Failure::new(error.is_outcome_unknown(), error.to_string())),
        }
    }

    fn send_http(&self, color: &Color, query: &str, headers: &str, items: &[Item]) -> Result<Place, Failure> {
        let body = json!({"records": Value::from_iter(items.iter().map(Item::to_json))}).to_string();
        let http = self.cluster.http().map_err(Failure::Refused)?;
        let answer = http.call(&format!("POST /v1/colors/{}/batch{query}", color.name), headers, &body);
        Ok(Place::Number(number(&answer.map_err(Failure::of_http)?["first"]).unwrap()))
    }

    fn send_kafka(
        &self,
        color: &Color,
        sequence: Sequence,
        id: Option<&str>,
        items: &[Item],
    ) -> Result<Place, Failure> {
        let mut kafka = self.cluster.kafka(color.name, false).map_err(Failure::Refused)?;
        let batch = Item::to_kafka(items, sequence, id.is_some());
        let request = produce_request(color.name, batch).with_transactional_id(id.map(s));
        let response = kafka.try_call(9, &request).ok_or_else(|| Failure::Unknown("no response".to_owned()))?;
        let partition = &response.responses[0].partition_responses[0];
        kafka_result(partition.error_code, Place::Offset(partition.base_offset)).map_err(Failure::Unknown)
    }

    pub fn record_outcome(&self, color: &Color, items: &[Item], outcome: Result<Place, &Failure>) {
        match outcome {
            Ok(first) => color.model().acknowledge(items, first),
            Err(Failure::Unknown(_)) => {}
            Err(_) => color.model().refuse(items),
        }
        if let Ok(Place::Offset(_)) = outcome {
            let tail = self.cluster.retry("a tail", || self.cluster.block_on(color.log.tail()));
            color.model().precede(items, tail);
        }
    }

    pub fn try_append(&self, color: &Color, writer: &Writer, items: &[Item]) -> Result<Place, Failure> {
        let _writer = lock(&color.writer);
        color.model().send(items, &Stored::default());
        let outcome = self.send(color, writer, items);
        self.record_outcome(color, items, outcome.as_ref().copied());
        outcome
    }

    pub fn try_append_any(&self, color: &Color, random: &mut Seeded) -> Result<(), Failure> {
        let (port, writer, items) = match random.below(3) {
            0 => (Feature::Native, Writer::Native(None), Item::mixed(random)),
            1 => (Feature::Http, Writer::Http(None), Item::mixed(random)),
            _ => (Feature::Kafka, Writer::Kafka(NO_PRODUCER), Item::plain(random)),
        };
        self.try_append(color, &writer, &items)?;
        color.set(port, true);
        Ok(())
    }

    /// Appends through one port, until that succeeds.
    pub fn append_any(&self, color: &Color, random: &mut Seeded) {
        let seed = random.draw();
        self.cluster.retry("an append", || self.try_append_any(color, &mut Seeded::new(seed)));
    }

    /// Appends new records natively, until that succeeds.
    pub fn append(&self, color: &Color, items: impl Fn() -> Vec<Item>) {
        self.cluster.retry("an append", || self.try_append(color, &Writer::Native(None), &items()));
    }

    pub fn try_append_atomic(&self, colors: &[&Color], random: &mut Seeded) -> Result<(), Failure> {
        let _writers: Vec<_> = colors.iter().map(|color| lock(&color.writer)).collect();
        let parts: Vec<(&Color, Vec<Item>)> = colors.iter().map(|color| (*color, Item::mixed(random))).collect();
        let stored = Stored::default();
        for (color, items) in &parts {
            color.model().send(items, &stored);
        }
        let outcome = if one_in(random, 2) { self.send_atomic_native(&parts) } else { self.send_atomic_http(&parts) };
        for (index, (color, items)) in parts.iter().enumerate() {
            let outcome = outcome.as_ref().map(|places| places[index]);
            self.cluster.note(format!(
                "{}: an atomic part of {} from {:?}: {outcome:?}",
                color.name,
                items.len(),
                items[0]
            ));
            self.record_outcome(color, items, outcome);
        }
        outcome.map(drop)
    }

    fn send_atomic_native(&self, parts: &[(&Color, Vec<Item>)]) -> Result<Vec<Place>, Failure> {
        let parts = parts.iter().map(|(color, items)| (&color.log, items.iter().map(Item::to_native).collect()));
        match self.cluster.block_on(self.cluster.client.append_atomic(parts)) {
            Ok(ranges) => Ok(ranges.iter().map(|numbers| Place::Number(numbers.start)).collect()),
            Err(error) => Err(Failure::new(error.is_outcome_unknown(), describe(error))),
        }
    }

    fn send_atomic_http(&self, parts: &[(&Color, Vec<Item>)]) -> Result<Vec<Place>, Failure> {
        let records = |items: &[Item]| Value::from_iter(items.iter().map(Item::to_json));
        let parts = parts.iter().map(|(color, items)| json!({"color": color.name, "records": records(items)}));
        let body = json!({"parts": Value::from_iter(parts)}).to_string();
        let http = self.cluster.http().map_err(Failure::Refused)?;
        let answer = http.call("POST /v1/atomic", "", &body).map_err(Failure::of_http)?;
        let parts = answer["parts"].as_array().unwrap();
        Ok(parts.iter().map(|part| Place::Number(number(&part["first"]).unwrap())).collect())
    }
}
