//! Takes a schedule's steps as Kafka's clients would, and tells the ledger what they send and get.

use std::collections::BTreeMap;
use std::mem::take;
use std::ops::Range;
use std::time::Duration;

use flexlog_testkit::wait::{PATIENCE, poll, until};
use kafka_protocol::protocol::Request;
use kafka_protocol::records::RecordBatchDecoder;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};

use super::gateways::{Gateway, Planted};
use super::kafka::{self, Kafka, s};
use super::late::Late;
use super::ledger::{Anomaly, Checked, Fate, Ledger};
use super::schedule::{Ending, Stall, Step};
use super::{PARTITIONS, PRODUCERS};
use crate::error::Code;

/// Each producer can freeze one, and so can a late request.
const GATEWAYS: usize = PRODUCERS + 2;
const TOPIC: &str = "topic";
/// Each producer commits the offset of the partition with its own index.
const GROUP: &str = "group";
const IDS: [&str; PRODUCERS] = ["first", "second"];
const PLAIN_PRODUCER: i64 = 7;
const SHORT_TIMEOUT_MS: i32 = 100;
const LONG_TIMEOUT_MS: i32 = 3_600_000;
const RETRYABLE: [Code; 7] = [
    Code::UNKNOWN_TOPIC_OR_PARTITION,
    Code::NOT_LEADER_OR_FOLLOWER,
    Code::REQUEST_TIMED_OUT,
    Code::COORDINATOR_LOAD_IN_PROGRESS,
    Code::COORDINATOR_NOT_AVAILABLE,
    Code::CONCURRENT_TRANSACTIONS,
    Code::KAFKA_STORAGE_ERROR,
];

/// A request with one version and one outcome.
trait Call: Request {
    const VERSION: i16;
    fn code(response: &Self::Response) -> Code;
}

macro_rules! calls {
    ($($request:ident $version:literal |$it:ident| $code:expr;)+) => {$(
        impl Call for kafka::$request {
            const VERSION: i16 = $version;
            fn code($it: &Self::Response) -> Code {
                Code($code)
            }
        }
    )+};
}

calls! {
    InitProducerIdRequest 4 |it| it.error_code;
    AddPartitionsToTxnRequest 3 |it| {
        let codes = it.results_by_topic_v3_and_below[0].results_by_partition.iter().map(|it| it.partition_error_code);
        codes.filter(|code| *code != Code::OPERATION_NOT_ATTEMPTED.0).max().unwrap()
    };
    AddOffsetsToTxnRequest 3 |it| it.error_code;
    ProduceRequest 9 |it| it.responses[0].partition_responses[0].error_code;
    TxnOffsetCommitRequest 3 |it| it.topics[0].partitions[0].error_code;
    EndTxnRequest 3 |it| it.error_code;
    DescribeTransactionsRequest 0 |it| it.transaction_states[0].error_code;
    ListOffsetsRequest 7 |it| it.topics[0].partitions[0].error_code;
    OffsetFetchRequest 7 |it| it.topics[0].partitions[0].error_code;
    DeleteRecordsRequest 2 |it| it.topics[0].partitions[0].error_code;
    FetchRequest 12 |it| it.responses[0].partitions.iter().map(|it| it.error_code).max().unwrap();
}

/// Repeats a request until its outcome is final.
fn call<R: Call>(connection: &mut Kafka, request: &R) -> R::Response {
    until(std::any::type_name::<R>(), || {
        let response = connection.call(R::VERSION, request);
        let code = R::code(&response);
        if RETRYABLE.contains(&code) { Err(code.0) } else { Ok(response) }
    })
}

fn succeed<R: Call>(connection: &mut Kafka, request: &R) -> Checked<R::Response> {
    let response = call(connection, request);
    let (name, code) = (std::any::type_name::<R>(), R::code(&response));
    Anomaly::Refused.unless(code == Code::NONE, format_args!("{name} gets {code:?}")).map(|()| response)
}

/// A committed reader of all partitions.
struct Reader {
    connection: Kafka,
    positions: [i64; PARTITIONS],
}

impl Reader {
    fn new(gateway: &Gateway) -> Self {
        Self { connection: Kafka::connect(&gateway.address), positions: [0; PARTITIONS] }
    }

    fn fetch(&mut self, ledger: &mut Ledger) -> Checked {
        let mut request = kafka::fetch_request(TOPIC, 0).with_isolation_level(1);
        let template = request.topics[0].partitions.remove(0);
        for (index, position) in self.positions.iter_mut().enumerate() {
            *position = ledger.partitions[index].start.max(*position);
            request.topics[0]
                .partitions
                .push(template.clone().with_partition(index as i32).with_fetch_offset(*position));
        }
        let response = succeed(&mut self.connection, &request)?;
        for (index, fetched) in response.responses[0].partitions.iter().enumerate() {
            let (from, mut read) = (self.positions[index], BTreeMap::new());
            let batches = RecordBatchDecoder::decode_all(&mut fetched.records.clone().unwrap_or_default()).unwrap();
            for record in batches.into_iter().flat_map(|batch| batch.records) {
                let is_new = record.offset >= self.positions[index];
                Anomaly::Doubled.unless(is_new, format_args!("({index}, {}) is fetched again", record.offset))?;
                self.positions[index] = record.offset + 1;
                if !record.control {
                    read.insert(record.offset, str::from_utf8(&record.value.unwrap()).unwrap().parse().unwrap());
                }
            }
            ledger.read(index, from..self.positions[index], &read)?;
            ledger.check_not_ahead(index, fetched.last_stable_offset)?;
        }
        Ok(())
    }

    /// Reads at least up to the stable offsets that the ledger knows.
    fn catch_up(&mut self, ledger: &mut Ledger) -> Checked {
        let check = || {
            let fetched = self.fetch(ledger);
            let stable = ledger.partitions.each_ref().map(|partition| partition.stable);
            let is_behind = fetched.is_ok() && self.positions.iter().zip(stable).any(|(at, stable)| *at < stable);
            if is_behind { Err(format!("a reader is at {:?} of {stable:?}", self.positions)) } else { Ok(fetched) }
        };
        poll(PATIENCE, Duration::from_millis(1), check).unwrap_or_else(|why| Anomaly::StableSticks.unless(false, why))
    }
}

/// A gateway, the connection that producers share, and a reader that follows all the time.
struct Broker {
    gateway: Gateway,
    connection: Kafka,
    reader: Reader,
}

impl Broker {
    fn start(log: &str, planted: Option<Planted>) -> Self {
        let gateway = Gateway::start(log, planted);
        Self { connection: Kafka::connect(&gateway.address), reader: Reader::new(&gateway), gateway }
    }

    /// Takes the connection away from the producers, as a client leaves one after a timeout.
    fn abandon_connection(&mut self) -> Kafka {
        std::mem::replace(&mut self.connection, Kafka::connect(&self.gateway.address))
    }
}

#[derive(Clone)]
struct Batch {
    request: kafka::ProduceRequest,
    partition: usize,
    values: Range<usize>,
}

/// A request that was answered, and will arrive again.
enum Duplicate {
    Batch(Batch),
    Offset(kafka::TxnOffsetCommitRequest),
    Raise(kafka::InitProducerIdRequest),
    /// With the broker and the connection of the original.
    End(kafka::EndTxnRequest, usize, Kafka),
}

/// What the answer to a stalled request can tell.
enum Awaited {
    Batch(Batch),
    Commit { transaction: usize },
    Nothing,
}

struct Stalled {
    /// `None` if the request was answered without a freeze.
    frozen: Option<usize>,
    connection: Kafka,
    awaited: Awaited,
}

#[derive(Default)]
struct Producer {
    id: i64,
    epoch: i16,
    /// Its transaction may be aborted at any moment, and its requests may then be refused.
    times_out: bool,
    sequences: [i32; PARTITIONS],
    /// Its latest transaction in the ledger, and the broker at which that began.
    transaction: usize,
    coordinator: usize,
    stalled: Option<Stalled>,
    /// Those of the open transaction, and those that wait for [`Step::Replay`].
    duplicates: Vec<Duplicate>,
    late: Vec<Duplicate>,
}

pub(super) struct Driver {
    brokers: Vec<Broker>,
    producers: [Producer; PRODUCERS],
    plain_sequences: [i32; PARTITIONS],
    last_group_offset: i64,
    ledger: Ledger,
    rng: StdRng,
    planted: Option<Planted>,
    /// The address of the log.
    log: String,
}

impl Driver {
    pub fn start(log: &str, planted: Option<Planted>, rng: StdRng) -> Self {
        let mut brokers = Vec::from_iter((0..GATEWAYS).map(|_| Broker::start(log, planted)));
        brokers[0].connection.create(TOPIC);
        let (producers, plain_sequences, last_group_offset, ledger) = Default::default();
        Self { brokers, producers, plain_sequences, last_group_offset, ledger, rng, planted, log: log.to_owned() }
    }

    pub fn take(&mut self, producer: usize, step: Step) -> Checked {
        match step {
            Step::Init { times_out } => self.init(producer, times_out),
            Step::Begin { partitions, has_group } => self.begin(producer, &partitions, has_group),
            Step::Produce(partition, stall) => self.produce(producer, partition, stall),
            Step::CommitOffset(stall) => self.commit_offset(producer, stall),
            Step::End(ending, stall) => self.end(producer, ending, stall),
            Step::Resume { crashes } => self.resume(producer, crashes),
            Step::Replay => self.replay(producer),
            Step::Audit => self.audit(),
            Step::ProducePlain => self.produce_plain(),
            Step::Follow => {
                let broker = self.any_broker();
                self.brokers[broker].reader.fetch(&mut self.ledger)
            }
            Step::ReadFromStart => self.read_from_start(),
            Step::Trim => self.trim(),
            Step::Late(late) => self.send_late(late),
            Step::Crash => {
                let broker = self.any_broker();
                self.restart(broker);
                Ok(())
            }
        }
    }

    pub fn finish(mut self) -> Checked {
        self.audit()?;
        self.read_from_start()?;
        self.ledger.check_complete()
    }

    fn running(&self) -> Vec<usize> {
        Vec::from_iter((0..GATEWAYS).filter(|broker| !self.brokers[*broker].gateway.is_frozen()))
    }

    fn any_broker(&mut self) -> usize {
        *self.running().choose(&mut self.rng).unwrap()
    }

    fn any_connection(&mut self) -> &mut Kafka {
        let broker = self.any_broker();
        &mut self.brokers[broker].connection
    }

    fn coordinator(&mut self, producer: usize) -> usize {
        let (own, other) = (self.producers[producer].coordinator, self.any_broker());
        if self.running().contains(&own) { own } else { other }
    }

    fn restart(&mut self, broker: usize) {
        let positions = self.brokers[broker].reader.positions;
        self.brokers[broker] = Broker::start(&self.log, self.planted);
        self.brokers[broker].reader.positions = positions;
    }

    fn identity(&self, producer: usize) -> kafka::Transactional<'static> {
        (IDS[producer], self.producers[producer].id, self.producers[producer].epoch)
    }

    /// Sends a request of the open transaction. `None` if that has timed out.
    fn send<R: Call>(&mut self, producer: usize, broker: usize, request: &R) -> Checked<Option<R::Response>> {
        let outcome = succeed(&mut self.brokers[broker].connection, request);
        if self.producers[producer].times_out { Ok(outcome.ok()) } else { outcome.map(Some) }
    }

    /// Sends a request, and waits until its gateway is frozen or has answered.
    fn stall<R: Call>(&mut self, producer: usize, index: usize, stall: Stall, request: &R, awaited: Awaited) {
        let broker = &mut self.brokers[index];
        let mut connection = broker.abandon_connection();
        broker.gateway.freeze_at(stall.point, stall.skipped);
        connection.send(R::VERSION, request);
        broker.gateway.wait_until_frozen_or_answered(&connection);
        let frozen = broker.gateway.is_frozen().then_some(index);
        if frozen.is_none() {
            broker.gateway.thaw();
        }
        println!("frozen at {:?}: gateway {frozen:?}", stall.point);
        self.producers[producer].stalled = Some(Stalled { frozen, connection, awaited });
    }

    fn resume(&mut self, producer: usize, crashes: bool) -> Checked {
        let Some(Stalled { frozen, mut connection, awaited }) = self.producers[producer].stalled.take() else {
            return Ok(());
        };
        match frozen {
            Some(broker) if crashes => self.restart(broker),
            Some(broker) => self.brokers[broker].gateway.thaw(),
            None => {}
        }
        match awaited {
            Awaited::Batch(batch) => match connection.try_receive::<kafka::ProduceRequest>(9) {
                Some(response) => self.acknowledge(&batch, &response),
                None => Ok(()),
            },
            Awaited::Commit { transaction } => match connection.try_receive::<kafka::EndTxnRequest>(3) {
                Some(response) if response.error_code == 0 => {
                    self.ledger.observe(Some(transaction), true, "the commit")
                }
                _ => Ok(()),
            },
            Awaited::Nothing => {
                let _ = connection.read_frame();
                Ok(())
            }
        }
    }

    fn init(&mut self, producer: usize, times_out: bool) -> Checked {
        let timeout_ms = if times_out { SHORT_TIMEOUT_MS } else { LONG_TIMEOUT_MS };
        self.change_epoch(producer, &kafka::init_request(IDS[producer], timeout_ms))
    }

    fn change_epoch(&mut self, producer: usize, request: &kafka::InitProducerIdRequest) -> Checked {
        let response = succeed(self.any_connection(), request)?;
        let own = &mut self.producers[producer];
        (own.id, own.epoch, own.sequences) = (response.producer_id.0, response.producer_epoch, [0; PARTITIONS]);
        own.times_out = request.transaction_timeout_ms == SHORT_TIMEOUT_MS;
        Ok(())
    }

    fn begin(&mut self, producer: usize, partitions: &[usize], has_group: bool) -> Checked {
        let (identity, broker) = (self.identity(producer), self.any_broker());
        let own = &mut self.producers[producer];
        own.transaction = self.ledger.begin(producer, if own.times_out { Fate::Aborted } else { Fate::Open });
        own.coordinator = broker;
        let partitions = Vec::from_iter(partitions.iter().map(|partition| *partition as i32));
        self.send(producer, broker, &kafka::add_partitions_request(identity, TOPIC, &partitions))?;
        if has_group {
            self.send(producer, broker, &kafka::add_offsets_request(identity, GROUP))?;
        }
        Ok(())
    }

    /// The next batch of a producer, or of the plain one.
    fn batch(&mut self, producer: Option<usize>, partition: usize) -> Batch {
        let transaction = producer.map(|producer| self.producers[producer].transaction);
        let values = self.ledger.add(transaction, partition, self.rng.random_range(1..=3));
        let (mut request, sequence) = match producer {
            Some(producer) => {
                let Producer { id, epoch, sequences, .. } = &mut self.producers[producer];
                let records = Vec::from_iter(values.clone().map(|value| (String::new(), Some(value.to_string()))));
                let bytes = kafka::transactional_batch((*id, *epoch, sequences[partition]), &records);
                let request = kafka::produce_request(TOPIC, bytes).with_transactional_id(Some(s(IDS[producer])));
                (request, &mut sequences[partition])
            }
            None => {
                let sequence = &mut self.plain_sequences[partition];
                (kafka::produce_request(TOPIC, kafka::batch((PLAIN_PRODUCER, 0, *sequence), values.clone())), sequence)
            }
        };
        *sequence += values.len() as i32;
        request.topic_data[0].partition_data[0].index = partition as i32;
        Batch { request, partition, values }
    }

    fn acknowledge(&mut self, batch: &Batch, response: &kafka::ProduceResponse) -> Checked {
        match response.responses[0].partition_responses[0].base_offset {
            first @ 0.. => self.ledger.acknowledge(batch.partition, batch.values.clone(), first),
            _ => Ok(()),
        }
    }

    fn produce(&mut self, producer: usize, partition: usize, stall: Option<Stall>) -> Checked {
        let batch = self.batch(Some(producer), partition);
        if let Some(stall) = stall {
            let broker = self.any_broker();
            self.stall(producer, broker, stall, &batch.request, Awaited::Batch(batch.clone()));
            if !stall.is_retried {
                return Ok(());
            }
        }
        let broker = self.any_broker();
        if let Some(response) = self.send(producer, broker, &batch.request)? {
            self.acknowledge(&batch, &response)?;
            self.producers[producer].duplicates.push(Duplicate::Batch(batch));
        }
        Ok(())
    }

    fn produce_plain(&mut self) -> Checked {
        let partition = self.rng.random_range(0..PARTITIONS);
        let batch = self.batch(None, partition);
        let response = succeed(self.any_connection(), &batch.request)?;
        self.acknowledge(&batch, &response)
    }

    fn commit_offset(&mut self, producer: usize, stall: Option<Stall>) -> Checked {
        self.last_group_offset += 1;
        let offset = self.last_group_offset;
        let mut request = kafka::transactional_commit_request(self.identity(producer), GROUP, TOPIC, offset);
        request.topics[0].partitions[0].partition_index = producer as i32;
        if let Some(stall) = stall {
            let broker = self.any_broker();
            self.stall(producer, broker, stall, &request, Awaited::Nothing);
            if !stall.is_retried {
                return Ok(());
            }
        }
        let broker = self.any_broker();
        if self.send(producer, broker, &request)?.is_some() {
            self.ledger.transactions[self.producers[producer].transaction].group_offset = Some(offset);
            self.producers[producer].duplicates.push(Duplicate::Offset(request));
        }
        Ok(())
    }

    fn end(&mut self, producer: usize, ending: Ending, stall: Option<Stall>) -> Checked {
        let (identity @ (name, id, epoch), transaction) =
            (self.identity(producer), self.producers[producer].transaction);
        let fate = match ending {
            Ending::Commit => Fate::Committed,
            Ending::FenceCommit => Fate::InDoubt,
            Ending::Abort | Ending::Raise | Ending::Fence | Ending::Timeout => Fate::Aborted,
        };
        self.ledger.transactions[transaction].fate = fate;
        let end = kafka::end_request(identity, fate != Fate::Aborted);
        let raise = kafka::init_request(name, LONG_TIMEOUT_MS).with_producer_id(id.into()).with_producer_epoch(epoch);

        // Readers look while the outcome is partly applied.
        if let Some(stall) = stall {
            let broker = self.coordinator(producer);
            match ending {
                Ending::Raise => self.stall(producer, broker, stall, &raise, Awaited::Nothing),
                Ending::Abort => self.stall(producer, broker, stall, &end, Awaited::Nothing),
                _ => self.stall(producer, broker, stall, &end, Awaited::Commit { transaction }),
            }
            self.audit()?;
        }

        match ending {
            Ending::Commit | Ending::Abort => {
                let broker = self.coordinator(producer);
                succeed(&mut self.brokers[broker].connection, &end)?;
                let connection = self.brokers[broker].abandon_connection();
                self.producers[producer].duplicates.push(Duplicate::End(end, broker, connection));
            }
            Ending::Raise => {
                self.change_epoch(producer, &raise)?;
                self.producers[producer].duplicates.push(Duplicate::Raise(raise));
            }
            Ending::Fence | Ending::FenceCommit => self.init(producer, false)?,
            Ending::Timeout => {}
        }
        self.wait_until_finished(name);
        self.ledger.transactions[transaction].is_finished = true;

        // A producer that has not noticed the abort would commit only the rest of its transaction.
        if !matches!(ending, Ending::Commit | Ending::Abort) {
            let response = call(self.any_connection(), &kafka::add_partitions_request(identity, TOPIC, &[0]));
            let code = kafka::AddPartitionsToTxnRequest::code(&response);
            Anomaly::Torn
                .unless(code == Code::PRODUCER_FENCED, format_args!("{identity:?} continues with {code:?}"))?;
        }
        let own = &mut self.producers[producer];
        own.late.append(&mut own.duplicates);
        Ok(())
    }

    fn wait_until_finished(&mut self, id: &str) {
        let request = kafka::DescribeTransactionsRequest::default().with_transactional_ids(vec![s(id)]);
        let connection = self.any_connection();
        until("a transaction is finished", || {
            let phase = call(connection, &request).transaction_states[0].transaction_state.to_string();
            if phase == "Empty" || phase.starts_with("Complete") { Ok(()) } else { Err(phase) }
        });
    }

    fn replay(&mut self, producer: usize) -> Checked {
        for duplicate in take(&mut self.producers[producer].late) {
            let broker = self.any_broker();
            let mut connection = Kafka::connect(&self.brokers[broker].gateway.address);
            match duplicate {
                Duplicate::Batch(batch) => self.acknowledge(&batch, &call(&mut connection, &batch.request))?,
                // As in Kafka, nothing in this request tells it from one of the open transaction, which it joins.
                Duplicate::Offset(request) => {
                    if Code::NONE == kafka::TxnOffsetCommitRequest::code(&call(&mut connection, &request)) {
                        let own = &self.producers[producer];
                        let open = &mut self.ledger.transactions[own.transaction];
                        let may_join = !open.is_finished && request.producer_epoch == own.epoch;
                        Anomaly::Torn.unless(may_join, "an offset is accepted outside a transaction of its epoch")?;
                        open.group_offset = Some(request.topics[0].partitions[0].committed_offset);
                    }
                }
                Duplicate::Raise(request) => drop(call(&mut connection, &request)),
                // Its client has left the connection, and does not repeat it there.
                Duplicate::End(request, broker, mut connection) => {
                    if self.running().contains(&broker) {
                        connection.try_call(kafka::EndTxnRequest::VERSION, &request);
                    }
                }
            }
        }
        Ok(())
    }

    fn send_late(&mut self, late: Late) -> Checked {
        let mut running = self.running();
        running.shuffle(&mut self.rng);
        let name = format!("late-{}", self.rng.random::<u32>());
        late.run(&name, &self.brokers[running[0]].gateway, &self.brokers[running[1]].gateway)
    }

    fn end_offset(&mut self, broker: usize, partition: usize, is_committed: bool) -> Checked<i64> {
        let mut request = kafka::list_offsets_request(TOPIC, kafka::LATEST).with_isolation_level(is_committed.into());
        request.topics[0].partitions[0].partition_index = partition as i32;
        Ok(succeed(&mut self.brokers[broker].connection, &request)?.topics[0].partitions[0].offset)
    }

    fn audit(&mut self) -> Checked {
        for partition in 0..PARTITIONS {
            let (first, second) = (self.any_broker(), self.any_broker());
            let end = self.end_offset(first, partition, false)?;
            let stable = self.end_offset(second, partition, true)?;
            self.ledger.check_stable(partition, stable, end)?;
        }
        for broker in self.running() {
            self.brokers[broker].reader.catch_up(&mut self.ledger)?;
        }
        for producer in 0..PRODUCERS {
            let mut request = kafka::committed_request(GROUP, TOPIC).with_require_stable(true);
            request.topics.as_mut().unwrap()[0].partition_indexes = vec![producer as i32];
            let found = &call(self.any_connection(), &request).topics[0].partitions[0];
            let is_stable = Code(found.error_code) != Code::UNSTABLE_OFFSET_COMMIT;
            self.ledger.check_group_offset(producer, is_stable.then_some(found.committed_offset))?;
        }
        Ok(())
    }

    fn read_from_start(&mut self) -> Checked {
        let broker = self.any_broker();
        Reader::new(&self.brokers[broker].gateway).catch_up(&mut self.ledger)
    }

    /// Trims near the end, so often into an open transaction.
    fn trim(&mut self) -> Checked {
        let (broker, partition) = (self.any_broker(), self.rng.random_range(0..PARTITIONS));
        let kept = self.rng.random_range(0..8);
        let start = self.ledger.partitions[partition].start.max(self.end_offset(broker, partition, false)? - kept);
        let mut request = kafka::delete_records_request(TOPIC, start);
        request.topics[0].partitions[0].partition_index = partition as i32;
        let response = succeed(&mut self.brokers[broker].connection, &request)?;
        self.ledger.partitions[partition].start = response.topics[0].partitions[0].low_watermark;
        Ok(())
    }
}
