//! Kafka's transactions across colors. One stays open during the following steps, whatever those are.

use std::sync::Arc;

use flexlog_testkit::Seeded;
use kafka_protocol::protocol::Request;

use crate::kafka::client::{
    Transactional, add_offsets_request, add_partitions_request, committed_request, end_request, init_request, or_code,
    transactional_commit_request,
};
use crate::serve::chaos::product::cluster::kafka_error;
use crate::serve::chaos::product::features::Feature;
use crate::serve::chaos::product::model::{Decision, Outcome};
use crate::serve::chaos::product::readers::{Read, Reader, SMALL_BYTES};
use crate::serve::chaos::product::records::Item;
use crate::serve::chaos::product::writers::{TRANSACTIONAL_ID, Writer};
use crate::serve::chaos::product::{Color, Round, describe, lock, one_in, pick};

/// With this name it has the transactions' coordinator.
const GROUP: &str = TRANSACTIONAL_ID;
/// The longest one, so that only the test ends a transaction.
const TIMEOUT_MS: i32 = 3_600_000;
const UNSTABLE_OFFSET_COMMIT: i16 = 88;

pub struct Transaction {
    producer: Transactional<'static>,
    decision: Decision,
    parts: Vec<Part>,
}

/// What a transaction has done to one color.
struct Part {
    color: Arc<Color>,
    next_sequence: i32,
    /// The group's offset without the transaction, and with it.
    old_offset: i64,
    new_offset: i64,
}

impl Round<'_> {
    pub(super) fn transact(&self, random: &mut Seeded) {
        for _ in 0..2 {
            self.end_transaction(random);
            self.begin_transaction(random);
        }
    }

    /// Repeats a request at the coordinator until `read` finds no error code in its response.
    fn ask<R: Request, T>(&self, version: i16, request: &R, read: impl Fn(R::Response) -> Result<T, i16>) -> T {
        self.cluster.retry(&format!("Kafka's request {}", R::KEY), || {
            let mut kafka = self.cluster.coordinator(TRANSACTIONAL_ID)?;
            let mut call = || read(kafka.try_call(version, request).ok_or("no response")?).map_err(kafka_error);
            // A new connection's first `EndTxn` is refused.
            call().or_else(|_| call())
        })
    }

    /// Aborts any open transaction, and returns once the last one is finished.
    fn init_producer(&self) -> Transactional<'static> {
        self.ask(4, &init_request(TRANSACTIONAL_ID, TIMEOUT_MS), |response| {
            or_code(response.error_code, (TRANSACTIONAL_ID, response.producer_id.0, response.producer_epoch))
        })
    }

    /// `None` while a transaction has an offset for the color.
    fn stable_offset(&self, color: &Color) -> Option<i64> {
        self.ask(7, &committed_request(GROUP, color.name).with_require_stable(true), |response| {
            or_code(response.error_code, ())?;
            let partition = &response.topics[0].partitions[0];
            match partition.error_code {
                UNSTABLE_OFFSET_COMMIT => Ok(None),
                code => or_code(code, Some(partition.committed_offset)),
            }
        })
    }

    fn begin_transaction(&self, random: &mut Seeded) {
        let (producer, decision) = (self.init_producer(), Decision::default());
        self.cluster.note(format!("a transaction begins: {producer:?}"));
        self.ask(3, &add_offsets_request(producer, GROUP), |response| or_code(response.error_code, ()));
        let mut parts = Vec::new();
        for color in self.colors().into_iter().filter(|color| !color.has(Feature::Wide)) {
            let old_offset = self.stable_offset(&color).expect("an offset is pending after its transaction");
            let mut part = Part { color, next_sequence: 0, old_offset, new_offset: random.below(1 << 40) as i64 };
            self.ask(3, &add_partitions_request(producer, part.color.name, &[0]), |response| {
                or_code(response.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code, ())
            });
            self.ask(3, &transactional_commit_request(producer, GROUP, part.color.name, part.new_offset), |response| {
                or_code(response.topics[0].partitions[0].error_code, ())
            });
            self.append_in_transaction(producer, &decision, &mut part, random);
            part.color.set(Feature::Transaction, true);
            parts.push(part);
        }
        *lock(&self.transaction) = Some(Transaction { producer, decision, parts });
    }

    /// Some of the records have the keys of others, which compaction must keep until the commit.
    fn append_in_transaction(
        &self,
        (_, producer, epoch): Transactional<'_>,
        decision: &Decision,
        part: &mut Part,
        random: &mut Seeded,
    ) {
        let color = &*part.color;
        let _writer = lock(&color.writer);
        let mut items = Item::plain(random);
        items.extend(color.model().newest_keys(5).into_iter().map(|key| Item::new(key, 10)));
        let writer = Writer::Transactional((producer, epoch, part.next_sequence));
        color.model().send_in_transaction(&items, decision);
        let first = self.cluster.retry("a transactional append", || self.send(color, &writer, &items));
        self.record_outcome(color, &items, Ok(first));
        part.next_sequence += items.len() as i32;
    }

    /// Commits or aborts the open transaction, if there is one. Afterwards no color has a hold.
    pub fn end_transaction(&self, random: &mut Seeded) {
        let transaction = lock(&self.transaction).take();
        let Some(Transaction { producer, decision, mut parts }) = transaction else {
            return self.wait_until_stable(random);
        };

        // An abort reaches a color that has replaced another under its name, but the rest is gone with the old one.
        let mut named = self.colors();
        named.retain(|color| parts.iter().any(|part| part.color.name == color.name));
        parts.retain(|part| !*part.color.is_deleted.read().unwrap());
        for part in &mut parts {
            assert_eq!(self.stable_offset(&part.color), None, "the pending offset of {} is lost", part.color.name);
            if one_in(random, 2) {
                self.check_committed(&part.color, random);
                self.append_in_transaction(producer, &decision, part, random);
            }
        }

        let outcome = pick(random, &[Outcome::Commit, Outcome::Abort]);
        let is_fenced = outcome == Outcome::Abort && one_in(random, 3);
        let mut markers = Vec::new();
        if outcome == Outcome::Abort {
            markers.extend(named.iter().map(|color| (color, color.model().allow_marker())));
        }
        self.cluster.note(format!("the transaction ends: {outcome:?}; by a new producer: {is_fenced}"));
        decision.set(outcome).unwrap();
        if is_fenced {
            self.init_producer();
        } else {
            let request = end_request(producer, outcome == Outcome::Commit);
            self.ask(3, &request, |response| or_code(response.error_code, ()));
        }

        // The holds must go without a further request. The rest may take until the next producer starts.
        self.wait_until_stable(random);
        self.init_producer();
        for (color, marker) in markers {
            let tail = self.cluster.retry("a tail", || self.cluster.block_on(color.log.tail()));
            color.model().precede(&[marker], tail);
        }
        for Part { color, old_offset, new_offset, .. } in parts {
            let expected = if outcome == Outcome::Commit { new_offset } else { old_offset };
            assert_eq!(self.stable_offset(&color), Some(expected), "the offset of {} after {outcome:?}", color.name);
        }
    }

    /// Waits for the holds of ended transactions, also for those that a restore has brought back.
    fn wait_until_stable(&self, random: &mut Seeded) {
        let cluster = &self.cluster;
        for color in self.colors().iter().filter(|color| color.model().has_hold()) {
            let tail = cluster.retry("a tail", || cluster.block_on(color.log.tail()));
            cluster.retry(&format!("the stable point of {} reaches {tail}", color.name), || {
                let stable = cluster.block_on(color.log.committed().tail()).map_err(describe)?;
                if stable >= tail { Ok(()) } else { Err(format!("it is {stable}")) }
            });
            color.model().release_holds();
            self.check_committed(color, random);
        }
    }

    fn check_committed(&self, color: &Color, random: &mut Seeded) {
        let is_kafka = one_in(random, 2) && color.model().bytes() <= SMALL_BYTES;
        self.check(color, &Read::all(if is_kafka { Reader::CommittedKafka } else { Reader::CommittedFeed }));
    }
}
