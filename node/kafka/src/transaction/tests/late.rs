//! Requests that arrive after their clients have repeated them at another gateway, and have changed the same things again.
//!
//! Each case has a topic, a group and a transactional id of its own. The late request must leave them as they are.

use bytes::Bytes;
use flexlog_testkit::until;
use kafka_protocol::protocol::Request;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;

use self::Kind::*;
use super::gateways::{Gateway, Point};
use super::kafka::{self, Kafka, or_code, s};
use super::ledger::{Anomaly, Checked};

const TIMEOUT_MS: i32 = 3_600_000;
const SETTING: &str = "max.message.bytes";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    Init,
    AddPartitions,
    AddOffsets,
    CommitInTransaction,
    Commit,
    DeleteOffset,
    DeleteGroup,
    CreateTopic,
    UseTopic,
    Grow,
    Configure,
    DeleteTopic,
    DeleteRecords,
    Produce,
}

/// Those that are recognized even if their gateway has run all the time.
const CONFIRMED: [Kind; 4] = [Init, AddPartitions, AddOffsets, CommitInTransaction];
const OTHERS: [Kind; 10] =
    [Commit, DeleteOffset, DeleteGroup, CreateTopic, UseTopic, Grow, Configure, DeleteTopic, DeleteRecords, Produce];

/// Where the request waits. Its connection stays open.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Delay {
    Network,
    /// At a frozen gateway.
    Unread,
    /// The same, on a connection that the gateway has yet to accept.
    Unaccepted,
    /// The gateway freezes after this many requests to the log.
    Executing(u32),
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Late {
    pub kind: Kind,
    pub delay: Delay,
}

impl Late {
    /// Each kind, with a random delay.
    pub fn all(rng: &mut StdRng) -> Vec<Self> {
        let draw = |kind| {
            let mut delays = vec![Delay::Unread, Delay::Unaccepted];
            // Only a cluster's leader has a fence for a batch without a producer that is on its way to the log.
            if kind != Produce {
                delays.push(Delay::Executing(rng.random_range(0..6)));
            }
            if CONFIRMED.contains(&kind) {
                delays.extend([Delay::Network; 2]);
            }
            Self { kind, delay: *delays.choose(rng).unwrap() }
        };
        CONFIRMED.into_iter().chain(OTHERS).map(draw).collect()
    }

    pub fn run(self, name: &str, slow: &Gateway, other: &Gateway) -> Checked {
        let mut client = Client { kafka: Kafka::connect(&other.address), name, producer: (-1, -1) };
        let request = client.prepare(self.kind);
        let mut left = Kafka::connect(&slow.address);
        left.call(3, &kafka::ApiVersionsRequest::default());

        match self.delay {
            Delay::Network => {}
            Delay::Unread | Delay::Unaccepted => {
                slow.freeze();
                if self.delay == Delay::Unaccepted {
                    left = Kafka::connect(&slow.address);
                }
                left.write_frame(&request).unwrap();
            }
            Delay::Executing(skipped) => {
                slow.freeze_at(Point::Any, skipped);
                left.write_frame(&request).unwrap();
                slow.wait_until_frozen_or_answered(&left);
            }
        }
        client.repeat_and_continue(self.kind);
        let expected = client.observe();

        if self.delay == Delay::Network {
            left.write_frame(&request).unwrap();
        } else {
            slow.thaw_after_long();
        }
        // It is answered, or its connection is closed.
        let _ = left.read_frame();
        let found = client.observe();
        Anomaly::LateEffect.unless(found == expected, format_args!("{self:?} has changed {expected} to {found}"))
    }
}

/// A client at a running gateway.
struct Client<'a> {
    kafka: Kafka,
    name: &'a str,
    producer: (i64, i16),
}

impl<'a> Client<'a> {
    /// Brings about the state in which the request is sent, and returns that request.
    fn prepare(&mut self, kind: Kind) -> Vec<u8> {
        let name = self.name;
        if !matches!(kind, CreateTopic | UseTopic) {
            self.kafka.create(name);
        }
        if matches!(kind, AddPartitions | AddOffsets | CommitInTransaction) {
            self.init();
        }
        match kind {
            Init => kafka::encode(4, &kafka::init_request(name, TIMEOUT_MS)),
            AddPartitions => kafka::encode(3, &kafka::add_partitions_request(self.identity(), name, &[0])),
            AddOffsets => kafka::encode(3, &kafka::add_offsets_request(self.identity(), name)),
            CommitInTransaction => {
                self.add_offsets();
                kafka::encode(3, &kafka::transactional_commit_request(self.identity(), name, name, 1))
            }
            Commit => kafka::encode(8, &kafka::commit_request(name, name, 1, "")),
            DeleteOffset => {
                use kafka::offset_delete_request::{OffsetDeleteRequestPartition, OffsetDeleteRequestTopic};

                self.commit(1);
                let topic = OffsetDeleteRequestTopic::default().with_name(s(name));
                let topic = topic.with_partitions(vec![OffsetDeleteRequestPartition::default()]);
                kafka::encode(0, &kafka::OffsetDeleteRequest::default().with_group_id(s(name)).with_topics(vec![topic]))
            }
            DeleteGroup => {
                self.commit(1);
                kafka::encode(2, &kafka::DeleteGroupsRequest::default().with_groups_names(vec![s(name)]))
            }
            CreateTopic => {
                let topic = kafka::create_topics_request::CreatableTopic::default().with_name(s(name));
                let topic = topic.with_num_partitions(1).with_replication_factor(-1);
                kafka::encode(5, &kafka::CreateTopicsRequest::default().with_topics(vec![topic]))
            }
            UseTopic => kafka::encode(9, &kafka::metadata_request(name)),
            Grow => {
                let topic = kafka::create_partitions_request::CreatePartitionsTopic::default().with_name(s(name));
                kafka::encode(3, &kafka::CreatePartitionsRequest::default().with_topics(vec![topic.with_count(5)]))
            }
            Configure => {
                self.configure(2000);
                kafka::encode(2, &self.configuration(1000))
            }
            DeleteTopic => kafka::encode(5, &self.deletion()),
            DeleteRecords => {
                self.produce();
                kafka::encode(2, &kafka::delete_records_request(name, kafka::LATEST))
            }
            Produce => kafka::encode(9, &kafka::produce_request(name, self.batch())),
        }
    }

    fn repeat_and_continue(&mut self, kind: Kind) {
        let name = self.name;
        match kind {
            Init => {
                self.init();
                self.add_offsets();
            }
            AddPartitions | AddOffsets => {
                self.add_offsets();
                self.succeed(3, &kafka::end_request(self.identity(), true), |it| it.error_code);
            }
            CommitInTransaction => {
                for offset in [1, 2] {
                    let request = kafka::transactional_commit_request(self.identity(), name, name, offset);
                    self.succeed(3, &request, |it| it.topics[0].partitions[0].error_code);
                }
                // The late offset would join the next transaction.
                self.succeed(3, &kafka::end_request(self.identity(), true), |it| it.error_code);
                self.add_offsets();
            }
            Commit | DeleteOffset | DeleteGroup => self.commit(2),
            CreateTopic | UseTopic | Grow | DeleteTopic => {
                if matches!(kind, CreateTopic | UseTopic) {
                    self.kafka.create(name);
                }
                // The late request may have come first after all.
                self.kafka.call(5, &self.deletion());
                if matches!(kind, Grow | DeleteTopic) {
                    self.kafka.create(name);
                }
            }
            // The topic is then as the late request has read it.
            Configure => {
                self.configure(1000);
                self.configure(2000);
            }
            DeleteRecords | Produce => self.produce(),
        }
    }

    /// All that a request could have changed.
    fn observe(&mut self) -> String {
        let name = self.name;
        let described = self.kafka.call(12, &kafka::metadata_request(name).with_allow_auto_topic_creation(false));
        let topic = &described.topics[0];
        if topic.error_code != 0 {
            return format!("no topic ({})", topic.error_code);
        }
        let records = self.kafka.offset(name, kafka::EARLIEST)..self.kafka.offset(name, kafka::LATEST);

        let resource = kafka::describe_configs_request::DescribeConfigsResource::default().with_resource_type(2);
        let resource = resource.with_resource_name(s(name)).with_configuration_keys(Some(vec![s(SETTING)]));
        let settings = self.kafka.call(4, &kafka::DescribeConfigsRequest::default().with_resources(vec![resource]));
        let setting = &settings.results[0].configs[0].value;

        let group = self.kafka.call(7, &kafka::committed_request(name, name).with_require_stable(true));
        let offset = &group.topics[0].partitions[0];
        let request = kafka::DescribeTransactionsRequest::default().with_transactional_ids(vec![s(name)]);
        let id = until("an outcome is applied", || {
            let id = self.kafka.call(0, &request).transaction_states.remove(0);
            (!id.transaction_state.starts_with("Prepare")).then_some(id)
        });
        format!(
            "(topic {} of {} with {records:?} and {setting:?}; offset {:?}; epoch {}, {:?})",
            topic.topic_id,
            topic.partitions.len(),
            or_code(offset.error_code, offset.committed_offset),
            id.producer_epoch,
            id.transaction_state,
        )
    }

    fn succeed<R: Request>(&mut self, version: i16, request: &R, code: impl Fn(&R::Response) -> i16) -> R::Response {
        until(std::any::type_name::<R>(), || {
            let response = self.kafka.call(version, request);
            or_code(code(&response), response)
        })
    }

    fn identity(&self) -> kafka::Transactional<'a> {
        (self.name, self.producer.0, self.producer.1)
    }

    fn init(&mut self) {
        let response = self.succeed(4, &kafka::init_request(self.name, TIMEOUT_MS), |it| it.error_code);
        self.producer = (response.producer_id.0, response.producer_epoch);
    }

    fn add_offsets(&mut self) {
        self.succeed(3, &kafka::add_offsets_request(self.identity(), self.name), |it| it.error_code);
    }

    fn commit(&mut self, offset: i64) {
        until("a commit", || self.kafka.commit(&kafka::commit_request(self.name, self.name, offset, "")));
    }

    fn batch(&self) -> Bytes {
        kafka::batch(kafka::NO_PRODUCER, [self.name])
    }

    fn produce(&mut self) {
        let batch = self.batch();
        until("a batch is stored", || self.kafka.produce(self.name, batch.clone()));
    }

    fn deletion(&self) -> kafka::DeleteTopicsRequest {
        kafka::DeleteTopicsRequest::default().with_topic_names(vec![s(self.name)])
    }

    fn configuration(&self, bytes: u32) -> kafka::AlterConfigsRequest {
        use kafka::alter_configs_request::{AlterConfigsResource, AlterableConfig};

        let setting = AlterableConfig::default().with_name(s(SETTING)).with_value(Some(s(&bytes.to_string())));
        let resource = AlterConfigsResource::default().with_resource_type(2).with_resource_name(s(self.name));
        kafka::AlterConfigsRequest::default().with_resources(vec![resource.with_configs(vec![setting])])
    }

    fn configure(&mut self, bytes: u32) {
        self.succeed(2, &self.configuration(bytes), |it| it.responses[0].error_code);
    }
}
