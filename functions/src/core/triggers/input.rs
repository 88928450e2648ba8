//! Converts a record of the log into a call's input, and back for a dead letter.
//!
//! The Kafka gateway keeps a record's key, and its own state, in headers whose names begin with `kafka.`. A producer's
//! header with such a name has that prefix twice.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flexlog_protocol::limits::{BASE_TAGS, MAX_TAG_BYTES};
use flexlog_protocol::quota::{KEY_PREFIX, PRODUCER_PREFIX};
use flexlog_protocol::transaction::producer_of_hold;
use flexlog_protocol::{Compaction, Record, SeqNum};
use serde::{Deserialize, Serialize};

use super::consumer::{ConsumedRecord, Consumer};
use super::dead_letter::DEAD_LETTER;
use super::definition::{Setting, encode, prefix};
use super::environment::time_of;
use super::round::MAX_INPUT_BYTES;
use crate::core::calling::CallError;
use crate::core::journal::{Journal, Stop};
use crate::core::json::decode;
use crate::core::record::{hash, preview};
use crate::{Error, Outgoing};

const KAFKA_PREFIX: &str = "kafka.";
const KEY_HEADER: &str = "kafka.key";
const NULL_HEADER: &str = "kafka.null";
/// A call's key has this much of a longer Kafka key, and its hash.
const MAX_KEY_BYTES: usize = 256;

/// A header of a [`ConsumedRecord`]. A null value has neither `text` nor `base64`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Header {
    /// Its name, which other headers may have too.
    pub name: String,
    /// Its value, if that is UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub text: Option<String>,
    /// Any other value.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub base64: Option<String>,
}

fn text_or_base64(bytes: Option<&[u8]>) -> (Option<String>, Option<String>) {
    let Some(bytes) = bytes else { return (None, None) };
    match std::str::from_utf8(bytes) {
        Ok(text) => (Some(text.to_owned()), None),
        Err(_) => (None, Some(STANDARD.encode(bytes))),
    }
}

fn bytes_of(text: Option<&str>, base64: Option<&str>) -> Option<Vec<u8>> {
    text.map(Vec::from).or_else(|| STANDARD.decode(base64?).ok())
}

/// Escapes invalid bytes, so that binary tags and keys stay different.
fn escaped(bytes: &[u8]) -> String {
    bytes.utf8_chunks().map(|chunk| format!("{}{}", chunk.valid(), chunk.invalid().escape_ascii())).collect()
}

/// Whether [`Ctx::append`](crate::Ctx::append) or the Kafka gateway has added this tag for its own purposes.
fn is_internal(tag: &[u8]) -> bool {
    tag.starts_with(b"flexlog.lane.")
        || tag.starts_with(PRODUCER_PREFIX.as_bytes())
        || tag == b"kafka.leader"
        || producer_of_hold(tag).is_some()
}

/// The tags that the record's writer chose.
pub(super) fn tags_of(record: &Record) -> impl Iterator<Item = String> {
    record.tags().iter().filter(|tag| !is_internal(tag.as_bytes())).map(|tag| escaped(tag.as_bytes()))
}

/// Gives a record of a compacted color its key and its tombstone as Kafka's too, as consumers of a topic read them. A
/// record that has no space for these headers stays as it is.
pub(crate) fn with_kafka_key(record: Record, policy: Option<&Compaction>) -> Record {
    let Some(policy) = policy else { return record };
    let lacks = |name: &str| record.headers().all(|(own, _)| own != name);
    let key = policy.key(&record).filter(|_| lacks(KEY_HEADER)).map(|key| (KEY_HEADER, Some(key)));
    let tombstone = (policy.is_tombstone(&record) && lacks(NULL_HEADER)).then_some((NULL_HEADER, None));
    if key.is_none() && tombstone.is_none() {
        return record;
    }
    let mapped = record.clone().with_headers(record.headers().chain(key).chain(tombstone));
    mapped.unwrap_or(record)
}

/// The record's Kafka key as that of a call; empty if it has none.
pub(super) fn kafka_key(record: &Record) -> String {
    let key = escaped(record.header(KEY_HEADER).unwrap_or_default());
    if key.len() <= MAX_KEY_BYTES { key } else { format!("{}{:032x}", preview(&key, MAX_KEY_BYTES), hash(&[&key])) }
}

fn headers_of(record: &Record) -> Vec<Header> {
    let mut headers = Vec::new();
    for (name, value) in record.headers() {
        let name = match name.strip_prefix(KAFKA_PREFIX) {
            Some(own) if own.starts_with(KAFKA_PREFIX) => own,
            Some(_) => continue,
            None => name,
        };
        let (text, base64) = text_or_base64(value);
        headers.push(Header { name: name.to_owned(), text, base64 });
    }
    headers
}

/// A record as JSON that fits into an input, and whether its payload had to be left out.
pub(super) fn input_of(
    consumer: &Consumer,
    partition: u32,
    number: SeqNum,
    record: &Record,
) -> Result<(String, bool), CallError> {
    let payload = record.payload();
    let mut input = ConsumedRecord {
        color: consumer.color_of(partition),
        number: number.to_string(),
        tags: tags_of(record).collect(),
        time: time_of(record),
        text: std::str::from_utf8(payload).ok().map(str::to_owned),
        ..ConsumedRecord::default()
    };
    // The function of a color's consumer may refuse members that it does not know.
    if consumer.topic.is_some() {
        input.topic.clone_from(&consumer.topic);
        input.partition = Some(partition);
        (input.key, input.key_base64) = text_or_base64(record.header(KEY_HEADER));
        input.headers = Some(headers_of(record));
        input.tombstone = record.headers().any(|(name, _)| name == NULL_HEADER);
    }
    let fitting = |input: &ConsumedRecord| encode(input).map(|json| (json.len() <= MAX_INPUT_BYTES).then_some(json));
    if input.text.is_some()
        && let Some(json) = fitting(&input)?
    {
        return Ok((json, false));
    }
    // JSON takes six bytes for a control character, so base64 may fit where text does not.
    input.text = None;
    input.base64 = Some(STANDARD.encode(payload));
    if let Some(json) = fitting(&input)? {
        return Ok((json, false));
    }
    input.base64 = None;
    input.omitted = Some(payload.len());
    if let Some(json) = fitting(&input)? {
        return Ok((json, true));
    }
    Ok((encode(&ConsumedRecord { key: None, key_base64: None, headers: None, ..input })?, true))
}

/// Stops a consumer's call whose input lacks a payload, unless the consumer has asked for that.
pub(in crate::core) fn check_whole(journal: &Journal) -> Result<(), Stop> {
    let (init, json) = (&journal.head.init, &journal.body.input);
    // Within a text, quotes are escaped.
    if !init.options.is_triggered || init.function == DEAD_LETTER || !json.contains(r#","omitted":"#) {
        return Ok(());
    }
    let records = parse_records(json).unwrap_or_default();
    let Some((record, bytes)) = records.iter().find_map(|record| Some((record, record.omitted?))) else {
        return Ok(());
    };
    let settings = journal.engine.settings(&prefix::<Consumer>());
    let mut consumers = settings.iter().filter_map(|(_, json)| serde_json::from_str::<Setting<Consumer>>(json).ok());
    if consumers.any(|consumer| consumer.ids().contains(&journal.id) && consumer.definition.omit_large) {
        return Ok(());
    }
    Err(Stop::Stuck(format!(
        "record {} of color '{}' is too large for an input, with a payload of {bytes} bytes: let the function read it \
         by its number, set the consumer with --omit-large, and retry the call; or kill the call",
        record.number, record.color
    )))
}

/// The records in the input of a consumer's call.
pub(super) fn parse_records(json: &str) -> Result<Vec<ConsumedRecord>, Error> {
    if json.starts_with('[') { decode(json) } else { Ok(vec![decode(json)?]) }
}

/// The record that an input was made from, as far as a function can append it.
pub(super) fn to_outgoing(record: &ConsumedRecord) -> Outgoing {
    let mut outgoing = Outgoing::new(record.payload().unwrap_or_default());
    let tags =
        record.tags.iter().filter(|tag| (1..=MAX_TAG_BYTES).contains(&tag.len()) && !tag.starts_with(KEY_PREFIX));
    outgoing.tags = tags.take(BASE_TAGS - 1).cloned().collect();
    if let Some(key) = bytes_of(record.key.as_deref(), record.key_base64.as_deref()) {
        outgoing.headers.push((KEY_HEADER.to_owned(), Some(key)));
    }
    if record.tombstone {
        outgoing.headers.push((NULL_HEADER.to_owned(), None));
    }
    for Header { name, text, base64 } in record.headers.iter().flatten() {
        let prefix = if name.starts_with(KAFKA_PREFIX) { KAFKA_PREFIX } else { "" };
        outgoing.headers.push((format!("{prefix}{name}"), bytes_of(text.as_deref(), base64.as_deref())));
    }
    outgoing
}
