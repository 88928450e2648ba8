//! A round: consecutive records of a consumer, grouped into the calls that one commit starts.

use std::collections::HashMap;
use std::time::UNIX_EPOCH;

use flexlog_protocol::quota::KEY_PREFIX;
use flexlog_protocol::{Record, SeqNum, TraceContext};

use super::consumer::{Consumer, Order};
use super::input::{input_of, kafka_key, tags_of};
use crate::core::calling::CallError;
use crate::core::record::MAX_VALUE_BYTES;

/// The bounds of one commit. Other appends of the worker wait behind it.
const MAX_CALLS: usize = 500;
const MAX_BYTES: usize = 2 << 20;
/// An upper bound for what a call takes besides its input: its function's name, its key and its header.
const CALL_OVERHEAD_BYTES: usize = 1024;
pub(super) const MAX_INPUT_BYTES: usize = MAX_VALUE_BYTES - CALL_OVERHEAD_BYTES;

/// One call of a round.
pub(super) struct Batch {
    pub key: Option<String>,
    /// That of its first record with one.
    pub trace: Option<TraceContext>,
    /// Identifies its records: see [`digest`].
    pub digest: u128,
    /// The records as JSON, separated by commas.
    json: String,
    records: usize,
}

/// Adds a record to the digest of those before it. A restore keeps all that this covers. The number is not enough: a
/// color that was recreated in another cluster, or has lost its end in a restore, gives it to another record.
fn digest(before: u128, partition: u32, number: SeqNum, record: &Record) -> u128 {
    let time = record.time().and_then(|time| time.duration_since(UNIX_EPOCH).ok()).unwrap_or_default();
    let mut hasher = blake3::Hasher::new();
    hasher.update(&before.to_le_bytes());
    hasher.update(&partition.to_le_bytes());
    hasher.update(&number.to_raw().to_le_bytes());
    hasher.update(&time.as_nanos().to_le_bytes());
    hasher.update(record.payload());
    let mut first = [0; 16];
    hasher.finalize_xof().fill(&mut first);
    u128::from_le_bytes(first)
}

pub(super) struct Round<'a> {
    name: &'a str,
    consumer: &'a Consumer,
    capacity: usize,
    /// In the order of their first records, which for each key is the order of all its records.
    batches: Vec<Batch>,
    /// The position in `batches` of each key's last batch.
    last: HashMap<Option<String>, usize>,
    bytes: usize,
    pub records: u64,
    /// The records that were added without their payloads.
    pub omitted: Vec<SeqNum>,
}

impl<'a> Round<'a> {
    /// A round of at most `capacity` calls. Its first record always fits.
    pub fn new(name: &'a str, consumer: &'a Consumer, capacity: usize) -> Self {
        let capacity = capacity.clamp(1, MAX_CALLS);
        Self {
            name,
            consumer,
            capacity,
            batches: Vec::new(),
            last: HashMap::new(),
            bytes: 0,
            records: 0,
            omitted: Vec::new(),
        }
    }

    /// Adds the next record. Returns `false` if it has to wait for the next round.
    pub fn add(&mut self, partition: u32, number: SeqNum, record: &Record) -> Result<bool, CallError> {
        let key = self.key_of(record);
        // A failed batch cannot be split and run again: that would repeat what it has done for its good records.
        let max_records = if self.consumer.dead_letter.is_some() { 1 } else { self.consumer.batch.unwrap_or(1) };
        let open = self.last.get(&key).copied().filter(|at| self.batches[*at].records < max_records);
        let is_full = self.batches.len() == self.capacity;
        if open.is_none() && is_full {
            return Ok(false);
        }
        let (json, is_omitted) = input_of(self.consumer, partition, number, record)?;
        let open = open.filter(|at| self.batches[*at].json.len() + json.len() < MAX_INPUT_BYTES);
        let bytes = self.bytes + json.len() + if open.is_some() { 1 } else { CALL_OVERHEAD_BYTES };
        if bytes > MAX_BYTES || (open.is_none() && is_full) {
            return Ok(false);
        }
        if let Some(at) = open {
            let batch = &mut self.batches[at];
            batch.json.push(',');
            batch.json.push_str(&json);
            batch.records += 1;
            batch.digest = digest(batch.digest, partition, number, record);
            batch.trace = batch.trace.or(record.trace_context());
        } else {
            self.last.insert(key.clone(), self.batches.len());
            let digest = digest(0, partition, number, record);
            self.batches.push(Batch { key, trace: record.trace_context(), digest, json, records: 1 });
        }
        self.bytes = bytes;
        self.records += 1;
        self.omitted.extend(is_omitted.then_some(number));
        Ok(true)
    }

    fn key_of(&self, record: &Record) -> Option<String> {
        match self.consumer.order {
            Order::None => None,
            Order::Total => Some(self.name.to_owned()),
            Order::Key => Some(kafka_key(record)),
            Order::Tag => {
                let selected = self.consumer.tag.as_ref();
                let other = tags_of(record).find(|tag| Some(tag) != selected && !tag.starts_with(KEY_PREFIX));
                Some(other.or_else(|| selected.cloned()).unwrap_or_default())
            }
        }
    }

    /// Takes its batches, each with the call's input.
    pub fn take_calls(&mut self) -> Vec<(Batch, String)> {
        let with_input = |mut batch: Batch| {
            let json = std::mem::take(&mut batch.json);
            (batch, if self.consumer.batch.is_some() { format!("[{json}]") } else { json })
        };
        self.last.clear();
        std::mem::take(&mut self.batches).into_iter().map(with_input).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use flexlog_protocol::{Epoch, Tag};

    use super::*;
    use crate::ConsumedRecord;

    fn record(payload: &[u8], tags: &[&[u8]]) -> Record {
        Record::with_tags(payload.to_vec(), tags.iter().map(|tag| Tag::new(tag.to_vec()).unwrap()).collect()).unwrap()
    }

    /// The key and the records of each call of the first round.
    fn round(consumer: &Consumer, capacity: usize, records: &[Record]) -> Vec<(String, Vec<ConsumedRecord>)> {
        let mut round = Round::new("name", consumer, capacity);
        for (counter, record) in (0..).zip(records) {
            if !round.add(0, SeqNum::new(Epoch(1), counter), record).unwrap() {
                break;
            }
        }
        let parse = |(batch, input): (Batch, String)| {
            assert!(input.len() + 256 <= MAX_VALUE_BYTES);
            (batch.key.unwrap_or_default(), serde_json::from_str(&input).unwrap())
        };
        round.take_calls().into_iter().map(parse).collect()
    }

    fn outline(calls: &[(String, Vec<ConsumedRecord>)]) -> Vec<String> {
        let numbers = |records: &[ConsumedRecord]| records.iter().map(|record| &record.number[2..]).collect::<String>();
        calls.iter().map(|(key, records)| format!("{key}:{}", numbers(records))).collect()
    }

    #[test]
    fn a_batch_has_the_records_of_one_key_and_a_round_has_no_gap() {
        let tags: [&[&[u8]]; 7] = [&[b"a"], &[b"b", b"a"], &[b"a", b"b"], &[], &[b"a"], &[b"\xffc"], &[b"b"]];
        let records = tags.map(|tags| record(b"", tags));
        let consumer = Consumer::named("color", "f").batch(2).order(Order::Tag);
        assert_eq!(outline(&round(&consumer, 9, &records)), ["a:02", "b:16", ":3", "a:4", "\\xffc:5"]);
        assert_eq!(outline(&round(&consumer, 3, &records)), ["a:02", "b:1", ":3"]);
        assert_eq!(outline(&round(&consumer.clone().tag("a"), 9, &records[..3])), ["a:0", "b:12"]);
        assert_eq!(outline(&round(&consumer.order(Order::Total), 2, &records)), ["name:01", "name:23"]);
    }

    #[test]
    fn a_digest_tells_apart_the_records_that_have_had_one_number() {
        let at = |payload: &[u8], seconds| record(payload, &[]).with_time(UNIX_EPOCH + Duration::from_secs(seconds));
        let number = |counter| SeqNum::new(Epoch(1), counter);
        let original = digest(0, 0, number(0), &at(b"a", 1));
        // A later release must give the records of a backup the same ids.
        assert_eq!(original, 98_746_493_905_239_557_615_379_318_248_906_793_023);
        for other in [
            digest(0, 0, number(0), &at(b"a", 2)),
            digest(0, 0, number(0), &at(b"b", 1)),
            digest(0, 0, number(1), &at(b"a", 1)),
            digest(0, 1, number(0), &at(b"a", 1)),
            digest(original, 0, number(0), &at(b"a", 1)),
        ] {
            assert_ne!(other, original);
        }
    }

    #[test]
    fn a_record_that_may_become_a_dead_letter_has_its_own_call() {
        let consumer = Consumer::named("color", "f").batch(9).dead_letter("dead");
        assert_eq!(outline(&round(&consumer, 9, &[record(b"", &[]), record(b"", &[])])), [":0", ":1"]);
    }

    #[test]
    fn the_tags_of_the_gateways_are_not_keys() {
        let records = [
            record(b"", &[b"kafka.leader"]),
            record(b"", &[]),
            record(b"", &[b"idempotency-key:kafka:7", b"idempotency-key:=x"]),
        ];
        assert_eq!(outline(&round(&Consumer::named("color", "f").batch(9).order(Order::Tag), 9, &records)), [":012"]);
    }

    #[test]
    fn kafka_keys_of_any_size_stay_different_and_fit() {
        let keys = [vec![0xff], vec![0xfe], vec![1; 900_000], vec![1; 900_001]];
        let records = keys.map(|key| record(b"", &[]).with_headers([("kafka.key", Some(key))]).unwrap());
        let calls = round(&Consumer::named("t", "f").topic().batch(9).order(Order::Key), 9, &records);
        assert_eq!(calls.iter().map(|(key, _)| key.len()).collect::<Vec<_>>(), [4, 4, 291, 291]);
        assert_eq!((calls[0].1[0].key_base64.as_deref(), calls[2].1[0].omitted), (Some("/w=="), Some(0)));
    }

    #[test]
    fn large_records_split_batches_and_rounds() {
        let consumer = Consumer::named("color", "f").batch(100);
        let records = vec![record(&vec![b'x'; 400_000], &[]); 9];
        assert_eq!(outline(&round(&consumer, 9, &records)), [":01", ":23", ":4"]);
        assert_eq!(outline(&round(&consumer, 1, &records)), [":01"]);
    }

    #[test]
    fn headers_and_the_most_tags_fit_into_an_input() {
        let consumer = Consumer::named("color", "f").batch(1);
        let tags = [&[1; 64][..]; 64];
        let headers = [("large", Some(vec![b'v'; 900_000]))];
        let records = [record(b"text", &tags).with_headers(headers).unwrap(), record(&vec![b'x'; 1 << 20], &tags)];
        let inputs: Vec<_> = round(&consumer, 2, &records).into_iter().flat_map(|(_, inputs)| inputs).collect();
        assert_eq!((inputs[0].text.as_deref(), inputs[0].tags.len()), (Some("text"), 64));
        assert_eq!((inputs[1].omitted, inputs[1].tags.len()), (Some(1 << 20), 64));
    }

    #[test]
    fn a_payload_is_text_or_base64_or_reported_as_omitted() {
        let consumer = Consumer::named("color", "f").batch(1);
        let input = |payload: &[u8]| round(&consumer, 1, &[record(payload, &[])]).remove(0).1.remove(0);
        assert_eq!(input("grün".as_bytes()).text.as_deref(), Some("grün"));
        assert_eq!(input(b"\xff").base64.as_deref(), Some("/w=="));
        assert_eq!(input(&vec![0; 200_000]).payload(), Ok(vec![0; 200_000]));
        let large = input(&vec![0xff; 800_000]);
        assert_eq!(large.omitted, Some(800_000));
        assert!(large.payload().unwrap_err().to_string().contains("record 1.0 of color 'color' is too large"));
    }
}
