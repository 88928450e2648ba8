//! Seeded requests and faults on three real gateways. The model checks every answer.
//!
//! The seed fixes the choices, but not the nodes' timing.

use std::collections::VecDeque;
use std::mem;
use std::time::{Duration, Instant};

use flexlog_testkit::{Seeded, first_seed, rounds, turn, until};
use kafka_protocol::records::RecordBatchDecoder;

use super::client::*;
use super::gateways::{GROUP, Gateways, NETWORK_EXCEPTION, RATE, REQUEST_TIMED_OUT, RETRIABLE, TOPIC, To};
use super::model::{Event, Model, Records, assert_planted_answers_are_caught};

const UNKNOWN_TOPIC: i16 = 3;
const TOPIC_ALREADY_EXISTS: i16 = 36;
const DUPLICATE_SEQUENCE_NUMBER: i16 = 46;
const COORDINATOR_LOAD_IN_PROGRESS: i16 = 14;
const CONCURRENT_TRANSACTIONS: i16 = 51;
/// With this name it has the group's coordinator.
const TRANSACTIONAL_ID: &str = GROUP;
/// The longest one, so that only the test ends a transaction.
const TRANSACTION_TIMEOUT_MS: i32 = 3_600_000;
const RETENTION: Duration = Duration::from_secs(1);
const KEYS: u64 = 12;
/// The random steps before and after each slow one.
const STEPS: usize = 25;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Policy {
    Keep,
    Expire,
    Compact,
}

fn base_offset(response: ProduceResponse) -> Result<i64, i16> {
    let partition = &response.responses[0].partition_responses[0];
    or_code(partition.error_code, partition.base_offset)
}

/// Starts a new epoch, once the last transaction is finished.
fn init_producer(gateways: &mut Gateways) -> Sequence {
    gateways.call(
        To::Coordinator,
        4,
        &init_request(TRANSACTIONAL_ID, TRANSACTION_TIMEOUT_MS),
        |response| match response.error_code {
            CONCURRENT_TRANSACTIONS => Err(COORDINATOR_LOAD_IN_PROGRESS),
            code => or_code(code, (response.producer_id.0, response.producer_epoch, 0)),
        },
    )
}

struct Run<'a> {
    gateways: &'a mut Gateways,
    seed: u64,
    dice: Seeded,
    model: Model,
    history: Vec<Event>,
    policy: Policy,
    /// The idempotent producer's next batch.
    sequence: Sequence,
    /// Its last request, with the offset.
    last_request: Option<(ProduceRequest, i64)>,
    /// The transactional producer's next batch.
    transactional: Sequence,
    /// The records of plain batches whose outcome is unknown.
    failed: Vec<Keyed>,
    /// When each batch that can expire was first sent, and the offset after it.
    sent: VecDeque<(Instant, i64)>,
}

impl Run<'_> {
    fn check(&mut self, event: Event) {
        while let Some(&(sent, below)) = self.sent.front()
            && sent.elapsed() >= RETENTION
        {
            self.sent.pop_front();
            self.apply(Event::Aged { below });
        }
        self.apply(event);
    }

    fn apply(&mut self, event: Event) {
        if let Err(violation) = self.model.apply(&event) {
            for earlier in &self.history {
                eprintln!("{earlier:?}");
            }
            panic!("seed {}: {violation:?} in {event:?}", self.seed);
        }
        self.history.push(event);
    }

    fn any_node(&mut self) -> To {
        To::Node(self.dice.below(3) as usize)
    }

    fn draw_batch(&mut self, count: u64) -> Vec<Keyed> {
        let record = |_| {
            let (key, value) = (self.dice.below(KEYS), self.dice.draw());
            (key.to_string(), (self.dice.below(8) > 0).then(|| format!("{value:x}")))
        };
        (0..count).map(record).collect()
    }

    fn small_batch(&mut self) -> Vec<Keyed> {
        let count = 1 + self.dice.below(6);
        self.draw_batch(count)
    }

    fn recreate(&mut self, policy: Policy) {
        // An attempt that has timed out may have had its effect.
        let done = |code: i16, if_repeated: i16| or_code(if code == if_repeated { 0 } else { code }, ());
        let request = DeleteTopicsRequest::default().with_topic_names(vec![s(TOPIC)]).with_timeout_ms(60_000);
        let node = self.any_node();
        self.gateways.call(node, 5, &request, |response| done(response.responses[0].error_code, UNKNOWN_TOPIC));

        let retention = RETENTION.as_millis().to_string();
        let settings = match policy {
            Policy::Keep => vec![],
            Policy::Expire => vec![("retention.ms", retention.as_str())],
            Policy::Compact => vec![("cleanup.policy", "compact,delete"), ("max.compaction.lag.ms", "100")],
        };
        let mut topic = create_topics_request::CreatableTopic::default().with_name(s(TOPIC));
        for (name, value) in settings {
            let setting = create_topics_request::CreatableTopicConfig::default();
            topic.configs.push(setting.with_name(s(name)).with_value(Some(s(value))));
        }
        let topic = topic.with_num_partitions(1 + self.dice.below(3) as i32).with_replication_factor(3);
        let (request, node) = (CreateTopicsRequest::default().with_topics(vec![topic]), self.any_node());
        self.gateways.call(node, 5, &request, |response| done(response.topics[0].error_code, TOPIC_ALREADY_EXISTS));

        self.policy = policy;
        self.sequence = (self.dice.below(1 << 60) as i64, 0, 0);
        self.last_request = None;
        self.sent.clear();
        self.check(Event::Created { is_compacted: policy == Policy::Compact });
        self.consume();
    }

    fn acknowledged(&mut self, offset: i64, batch: Vec<Keyed>, sent: Instant) {
        if !self.failed.is_empty() {
            let (mut from, mut found) = (self.model.end, Vec::new());
            until("the records before the batch are read", || {
                let (records, next) = self.try_fetch(from, 1 << 20, false).unwrap_or((Vec::new(), from + 1));
                found.extend(records.into_iter().filter(|record| record.0 < offset));
                from = next;
                from >= offset
            });
            let failed = mem::take(&mut self.failed);
            self.check(Event::Resolved { failed, found });
        }
        self.check(Event::Produced { offset, batch });
        if self.policy == Policy::Expire {
            self.sent.push_back((sent, self.model.end));
        }
    }

    /// Pipelines plain batches, and returns their errors. None is sent again, so none may be stored twice.
    fn pipeline(&mut self, token: &str, batches: Vec<Vec<Keyed>>, timeout_ms: i32, since: Instant) -> Vec<i16> {
        let leader = self.gateways.find(To::Leader);
        let (mut kafka, mut errors) = (self.gateways.login(leader, token), Vec::new());
        for batch in &batches {
            let request = produce_request(TOPIC, keyed_batch(NO_PRODUCER, batch)).with_timeout_ms(timeout_ms);
            // A closed connection shows in the response.
            let _ = kafka.write_frame(&encode(9, &request));
        }
        for batch in batches {
            match kafka.try_receive::<ProduceRequest>(9).ok_or(NETWORK_EXCEPTION).and_then(base_offset) {
                Ok(offset) => self.acknowledged(offset, batch, since),
                Err(code) => {
                    assert!(RETRIABLE.contains(&code), "seed {}: a batch has failed with {code}", self.seed);
                    self.failed.extend(batch);
                    errors.push(code);
                }
            }
        }
        errors
    }

    fn produce_plain(&mut self) {
        let (token, since) = (self.gateways.admin_token.clone(), Instant::now());
        let (count, later) = (1 + self.dice.below(3), Seeded::new(self.dice.draw()));
        until("plain batches are acknowledged", || {
            let batches = (0..count).map(|_| self.small_batch()).collect();
            self.pipeline(&token, batches, 60_000, since).is_empty()
        });
        // The number of attempts must not change later choices.
        self.dice = later;
    }

    fn produce_idempotent(&mut self, batch: Vec<Keyed>) {
        let (request, sent) = (produce_request(TOPIC, keyed_batch(self.sequence, &batch)), Instant::now());
        let offset = self.gateways.call(To::Leader, 9, &request, base_offset);
        self.sequence.2 += batch.len() as i32;
        self.last_request = Some((request, offset));
        self.acknowledged(offset, batch, sent);
    }

    /// Adds a batch to the open transaction, or begins one with it.
    fn produce_transactional(&mut self) {
        let (batch, (producer, epoch, _)) = (self.small_batch(), self.transactional);
        if self.model.open.is_empty() {
            let request = add_partitions_request((TRANSACTIONAL_ID, producer, epoch), TOPIC, &[0]);
            self.gateways.call(To::Coordinator, 3, &request, |response| {
                or_code(response.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code, ())
            });
        }
        let (request, sent) = (produce_request(TOPIC, transactional_batch(self.transactional, &batch)), Instant::now());
        let request = request.with_transactional_id(Some(s(TRANSACTIONAL_ID)));
        let offset = self.gateways.call(To::Leader, 9, &request, base_offset);
        self.transactional.2 += batch.len() as i32;
        self.acknowledged(offset, batch, sent);
        self.check(Event::Held(offset..self.model.end));
    }

    /// Ends the open transaction, if there is one, between two reads of its part of the topic.
    fn end_transaction(&mut self, is_committed: bool) {
        let Some(&first) = self.model.open.first() else { return };
        self.read_committed(first);
        let ((producer, epoch, _), sent) = (self.transactional, Instant::now());
        let request = end_request((TRANSACTIONAL_ID, producer, epoch), is_committed);
        self.gateways.call(To::Coordinator, 3, &request, |response| or_code(response.error_code, ()));
        self.transactional = init_producer(self.gateways);
        let end = self.list_offset(LATEST, false);
        if self.policy == Policy::Expire {
            self.sent.push_back((sent, end));
        }
        self.check(Event::Ended { is_committed, end });
        self.read_committed(first);
    }

    /// Repeats the last idempotent batch at any gateway, even if its records are deleted.
    fn repeat(&mut self) {
        let node = self.any_node();
        let Some((request, first)) = self.last_request.clone() else { return };
        let offset = self.gateways.call(node, 9, &request, |response| match base_offset(response) {
            Err(DUPLICATE_SEQUENCE_NUMBER) => Ok(first),
            answer => answer,
        });
        self.check(Event::Repeated { first, offset });
    }

    /// The records from an offset on, and the consumer's next offset. `None` if the offset is out of range.
    fn try_fetch(&mut self, from: i64, max_bytes: i32, is_committed: bool) -> Option<(Records, i64)> {
        let mut request = fetch_request(TOPIC, from).with_isolation_level(is_committed.into());
        request.topics[0].partitions[0].partition_max_bytes = max_bytes;
        let mut bytes = self.gateways.call(To::Leader, 12, &request, |response| {
            let partition = &response.responses[0].partitions[0];
            match partition.error_code {
                OFFSET_OUT_OF_RANGE => Ok(None),
                code => or_code(code, Some(partition.records.clone().unwrap_or_default())),
            }
        })?;
        let text = |bytes: bytes::Bytes| String::from_utf8(bytes.into()).unwrap();
        let (mut records, mut next) = (Vec::new(), from);
        for record in RecordBatchDecoder::decode_all(&mut bytes).unwrap().into_iter().flat_map(|batch| batch.records) {
            next = next.max(record.offset + 1);
            if !record.control && record.offset >= from {
                records.push((record.offset, (text(record.key.unwrap()), record.value.map(text))));
            }
        }
        Some((records, next))
    }

    /// Returns the offset at which a consumer continues.
    fn fetch(&mut self, from: i64, max_bytes: i32, is_committed: bool) -> i64 {
        let Some((records, next)) = self.try_fetch(from, max_bytes, is_committed) else {
            self.check(Event::OutOfRange { from });
            return self.bounds().0;
        };
        self.check(Event::Fetched { from, records, next, is_committed });
        next
    }

    fn list_offset(&mut self, which: i64, is_committed: bool) -> i64 {
        let request = list_offsets_request(TOPIC, which).with_isolation_level(is_committed.into());
        self.gateways.call(To::Leader, 7, &request, |response| {
            let partition = &response.topics[0].partitions[0];
            or_code(partition.error_code, partition.offset)
        })
    }

    fn bounds(&mut self) -> (i64, i64) {
        let [start, end] = [EARLIEST, LATEST].map(|which| self.list_offset(which, false));
        self.check(Event::Bounds { start, end });
        (start, end)
    }

    fn read_to_end(&mut self, mut from: i64) -> i64 {
        let (_, end) = self.bounds();
        until("the consumer reaches the end", || {
            from = self.fetch(from, 1 << 20, false);
            from >= end
        });
        from
    }

    /// Fetches at least once, also if `from` is not below the last stable offset.
    fn read_committed(&mut self, mut from: i64) {
        let stable = self.list_offset(LATEST, true);
        self.check(Event::Stable(stable));
        until("the consumer reaches the last stable offset", || {
            from = self.fetch(from, 1 << 20, true);
            from >= stable
        });
    }

    /// The group resumes, reads all, and commits.
    fn consume(&mut self) {
        let committed = self.gateways.call(To::Coordinator, 7, &committed_request(GROUP, TOPIC), |response| {
            or_code(response.error_code, ())?;
            let partition = &response.topics[0].partitions[0];
            or_code(partition.error_code, partition.committed_offset)
        });
        self.check(Event::Resumed(committed));
        let next = self.read_to_end(committed.max(0));
        self.gateways.call(To::Coordinator, 8, &commit_request(GROUP, TOPIC, next, ""), |response| {
            or_code(response.topics[0].partitions[0].error_code, ())
        });
        self.check(Event::Committed(next));
    }

    /// Trims up to the last record below `offset`.
    fn trim(&mut self, offset: i64) {
        let Some(below) = self.model.records.range(..offset).next_back().map(|(last, _)| last + 1) else { return };
        self.gateways.call(To::Leader, 2, &delete_records_request(TOPIC, below), |response| {
            or_code(response.topics[0].partitions[0].error_code, ())
        });
        self.check(Event::Trimmed { below });
    }

    fn random_steps(&mut self) {
        for _ in 0..STEPS {
            let (offset, batch) = (self.dice.below(self.model.end as u64 + 1) as i64, self.small_batch());
            let is_committed = self.dice.below(2) == 0;
            match self.dice.below(17) {
                0..3 => self.produce_plain(),
                3..6 => self.produce_idempotent(batch),
                6..8 => self.repeat(),
                8..10 => self.consume(),
                10 => self.trim(offset),
                11..13 => self.produce_transactional(),
                13 => self.end_transaction(is_committed),
                14 => _ = self.fetch(offset, 1, is_committed),
                _ => _ = self.fetch(offset, 300, is_committed),
            }
        }
        let is_committed = self.dice.below(2) == 0;
        self.end_transaction(is_committed);
        self.consume();
    }

    fn commit_and_abort(&mut self) {
        for is_committed in [true, false] {
            self.produce_transactional();
            self.produce_plain();
            self.produce_transactional();
            self.end_transaction(is_committed);
        }
    }

    /// The last batches wait longer than their timeout, which must not fail them.
    fn exceed_rate_limit(&mut self) {
        let (token, slowness) = (self.gateways.limited_token.clone(), self.gateways.nodes.slowness);
        let batches = (0..3 + slowness).map(|_| self.draw_batch(RATE)).collect();
        let errors = self.pipeline(&token, batches, 1000 * slowness as i32, Instant::now());
        assert!(!errors.contains(&REQUEST_TIMED_OUT), "seed {}: {errors:?}", self.seed);
        self.produce_plain();
    }

    /// Retention empties the topic between two batches of a producer, while the group is at the end.
    fn wait_for_retention(&mut self) {
        let [before, after] = [self.small_batch(), self.small_batch()];
        self.produce_idempotent(before);
        self.consume();
        until("retention has emptied the topic", || self.bounds().0 >= self.model.end);
        self.produce_idempotent(after);
        self.consume();
    }

    fn wait_for_compaction(&mut self) {
        let batch = self.draw_batch(3 * KEYS);
        self.produce_idempotent(batch);
        until("each key has one record", || {
            self.read_to_end(0);
            self.model.superseded().is_empty()
        });
        self.repeat();
    }

    /// Freezes the leader, just before or after it gets a batch. Its successor takes newer ones, and continues a
    /// transaction that ends before or after the thaw.
    fn stall_leader(&mut self) {
        self.produce_transactional();
        let (batch, is_idempotent, is_early) = (self.small_batch(), self.dice.below(3) == 0, self.dice.below(2) == 0);
        let request =
            produce_request(TOPIC, keyed_batch(if is_idempotent { self.sequence } else { NO_PRODUCER }, &batch));
        let leader = self.gateways.find(To::Leader);
        let mut stalled = self.gateways.login(leader, &self.gateways.admin_token);
        if is_early {
            stalled.send(9, &request);
        }
        self.gateways.nodes.freeze(leader);
        if !is_early {
            stalled.send(9, &request);
        }
        if is_idempotent {
            self.produce_idempotent(batch.clone());
        } else {
            self.failed.extend(batch.clone());
        }
        self.produce_plain();
        self.produce_transactional();
        self.consume();
        self.read_committed(0);
        let (ends_early, is_committed) = (self.dice.below(2) == 0, self.dice.below(2) == 0);
        if ends_early {
            self.end_transaction(is_committed);
        }

        self.gateways.nodes.thaw(leader);
        if let Some(Ok(offset @ 0..)) = stalled.try_receive::<ProduceRequest>(9).map(base_offset) {
            let is_stored = |(offset, record): (i64, &Keyed)| match self.model.records.get(&offset) {
                Some(stored) => stored == record,
                None => self.model.is_compacted && offset < self.model.end,
            };
            assert!((offset..).zip(&batch).all(is_stored), "seed {}: a late batch is at {offset}", self.seed);
        }
        self.random_steps();
        if self.seed != first_seed() {
            // Repeated freezes double a node's probation, up to five minutes. A restart shortens it.
            self.gateways.nodes.kill(leader);
            self.gateways.nodes.restart(leader);
        }
        let check = ["status", "--check", "--interval", "0", "--token", self.gateways.admin_token.as_str()];
        self.gateways.nodes.wait_until("the cluster is whole", || self.gateways.nodes.try_run(&check));
    }
}

#[test]
fn gateways_answer_as_the_model_of_kafka_allows() {
    let _turn = turn();
    let mut gateways = Gateways::start();
    for seed in (first_seed()..).take(rounds(15)) {
        eprintln!("seed {seed}");
        let transactional = init_producer(&mut gateways);
        let mut run = Run {
            gateways: &mut gateways,
            seed,
            dice: Seeded::new(seed),
            model: Model::default(),
            history: Vec::new(),
            policy: Policy::Keep,
            sequence: NO_PRODUCER,
            last_request: None,
            transactional,
            failed: Vec::new(),
            sent: VecDeque::new(),
        };
        let mut policies = [Policy::Keep, Policy::Compact, Policy::Expire];
        // A stall outlasts the retention, after which a retry may be stored again.
        let stalled = policies[run.dice.below(2) as usize];
        policies.rotate_left(run.dice.below(3) as usize);
        for policy in policies {
            run.recreate(policy);
            run.random_steps();
            run.commit_and_abort();
            if policy == stalled {
                run.stall_leader();
            }
            match policy {
                Policy::Keep => run.exceed_rate_limit(),
                Policy::Expire => run.wait_for_retention(),
                Policy::Compact => run.wait_for_compaction(),
            }
            run.random_steps();
            run.read_to_end(0);
            run.read_committed(0);
        }
        assert_planted_answers_are_caught(&run.history);
    }
}
