//! A blocking Kafka client for single requests. Its codec is the crate `kafka-protocol`, not the gateway's.

#![allow(dead_code, reason = "each tier uses a part")]

use std::io::{self, Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use flexlog_testkit::until;
pub use kafka_protocol::messages::*;
pub use kafka_protocol::protocol::StrBytes;
use kafka_protocol::protocol::{Decodable as _, Encodable as _, HeaderVersion as _, Request};
use kafka_protocol::records::{
    Compression, Record, RecordBatchDecoder, RecordBatchEncoder, RecordEncodeOptions, TimestampType,
};

pub const OFFSET_OUT_OF_RANGE: i16 = 1;
pub const OUT_OF_ORDER_SEQUENCE_NUMBER: i16 = 45;
pub const LATEST: i64 = -1;
pub const EARLIEST: i64 = -2;

/// Converts to any of the protocol's string types.
pub fn s<T: From<StrBytes>>(text: &str) -> T {
    StrBytes::from_string(text.to_owned()).into()
}

/// A producer's id and epoch, and a batch's first sequence number.
pub type Sequence = (i64, i16, i32);
pub const NO_PRODUCER: Sequence = (-1, -1, -1);

/// A batch of these values and timestamps.
pub fn timed_batch(sequence: Sequence, records: impl IntoIterator<Item = (String, i64)>) -> Bytes {
    encode_batch(sequence, false, records.into_iter().map(|(value, timestamp)| (None, Some(value), timestamp)))
}

/// A key, and a value or a tombstone.
pub type Keyed = (String, Option<String>);

pub fn keyed_batch(sequence: Sequence, records: &[Keyed]) -> Bytes {
    encode_batch(sequence, false, records.iter().map(|(key, value)| (Some(key.clone()), value.clone(), 1)))
}

pub fn transactional_batch(sequence: Sequence, records: &[Keyed]) -> Bytes {
    encode_batch(sequence, true, records.iter().map(|(key, value)| (Some(key.clone()), value.clone(), 1)))
}

/// A key, a value and a timestamp.
type Fields = (Option<String>, Option<String>, i64);

fn encode_batch((id, epoch, first): Sequence, transactional: bool, records: impl Iterator<Item = Fields>) -> Bytes {
    let record = |(index, (key, value, timestamp)): (i32, Fields)| Record {
        transactional,
        control: false,
        delete_horizon: false,
        partition_leader_epoch: -1,
        producer_id: id,
        producer_epoch: epoch,
        timestamp_type: TimestampType::Creation,
        offset: index.into(),
        sequence: first + index,
        timestamp,
        key: key.map(Bytes::from),
        value: value.map(Bytes::from),
        headers: Default::default(),
    };
    let records: Vec<Record> = (0..).zip(records).map(record).collect();
    let mut bytes = BytesMut::new();
    RecordBatchEncoder::encode(
        &mut bytes,
        &records,
        &RecordEncodeOptions { version: 2, compression: Compression::None },
    )
    .unwrap();
    bytes.freeze()
}

pub fn batch(sequence: Sequence, values: impl IntoIterator<Item: ToString>) -> Bytes {
    timed_batch(sequence, values.into_iter().map(|value| (value.to_string(), 1)))
}

pub fn produce_request(topic: &str, batch: Bytes) -> ProduceRequest {
    let partition = produce_request::PartitionProduceData::default().with_records(Some(batch));
    let topic = produce_request::TopicProduceData::default().with_name(s(topic)).with_partition_data(vec![partition]);
    ProduceRequest::default().with_acks(-1).with_timeout_ms(300_000).with_topic_data(vec![topic])
}

pub fn fetch_request(topic: &str, offset: i64) -> FetchRequest {
    let partition =
        fetch_request::FetchPartition::default().with_fetch_offset(offset).with_partition_max_bytes(1 << 20);
    let topic = fetch_request::FetchTopic::default().with_topic(s(topic)).with_partitions(vec![partition]);
    FetchRequest::default().with_min_bytes(1).with_topics(vec![topic])
}

pub fn list_offsets_request(topic: &str, timestamp: i64) -> ListOffsetsRequest {
    let partition = list_offsets_request::ListOffsetsPartition::default().with_timestamp(timestamp);
    let topic = list_offsets_request::ListOffsetsTopic::default().with_name(s(topic)).with_partitions(vec![partition]);
    ListOffsetsRequest::default().with_topics(vec![topic])
}

pub fn metadata_request(topic: &str) -> MetadataRequest {
    let topic = metadata_request::MetadataRequestTopic::default().with_name(Some(s(topic)));
    MetadataRequest::default().with_topics(Some(vec![topic]))
}

pub fn delete_records_request(topic: &str, offset: i64) -> DeleteRecordsRequest {
    let partition = delete_records_request::DeleteRecordsPartition::default().with_offset(offset);
    let topic =
        delete_records_request::DeleteRecordsTopic::default().with_name(s(topic)).with_partitions(vec![partition]);
    DeleteRecordsRequest::default().with_topics(vec![topic])
}

pub fn join_request(group: &str, member: &str) -> JoinGroupRequest {
    let protocol =
        join_group_request::JoinGroupRequestProtocol::default().with_name(s("range")).with_metadata("m".into());
    let request = JoinGroupRequest::default().with_group_id(s(group)).with_member_id(s(member));
    request.with_session_timeout_ms(600_000).with_protocol_type(s("consumer")).with_protocols(vec![protocol])
}

/// The request by which a group's only member assigns itself `a`.
pub fn sync_request(group: &str, member: &str, generation: i32) -> SyncGroupRequest {
    let assignment = sync_group_request::SyncGroupRequestAssignment::default().with_member_id(s(member));
    let request = SyncGroupRequest::default().with_group_id(s(group)).with_member_id(s(member));
    request.with_generation_id(generation).with_assignments(vec![assignment.with_assignment("a".into())])
}

pub fn commit_request(group: &str, topic: &str, offset: i64, metadata: &str) -> OffsetCommitRequest {
    let partition = offset_commit_request::OffsetCommitRequestPartition::default().with_committed_offset(offset);
    let topic = offset_commit_request::OffsetCommitRequestTopic::default().with_name(s(topic));
    let topic = topic.with_partitions(vec![partition.with_committed_metadata(Some(s(metadata)))]);
    OffsetCommitRequest::default().with_group_id(s(group)).with_topics(vec![topic])
}

pub fn committed_request(group: &str, topic: &str) -> OffsetFetchRequest {
    let topic = offset_fetch_request::OffsetFetchRequestTopic::default().with_name(s(topic));
    OffsetFetchRequest::default().with_group_id(s(group)).with_topics(Some(vec![topic.with_partition_indexes(vec![0])]))
}

/// A transactional id, with its producer's id and epoch.
pub type Transactional<'a> = (&'a str, i64, i16);

pub fn init_request(id: &str, timeout_ms: i32) -> InitProducerIdRequest {
    InitProducerIdRequest::default().with_transactional_id(Some(s(id))).with_transaction_timeout_ms(timeout_ms)
}

/// For the versions up to 3. Its results are in `results_by_topic_v3_and_below`.
pub fn add_partitions_request(
    (id, producer, epoch): Transactional<'_>,
    topic: &str,
    partitions: &[i32],
) -> AddPartitionsToTxnRequest {
    let topic = add_partitions_to_txn_request::AddPartitionsToTxnTopic::default().with_name(s(topic));
    AddPartitionsToTxnRequest::default()
        .with_v3_and_below_transactional_id(s(id))
        .with_v3_and_below_producer_id(producer.into())
        .with_v3_and_below_producer_epoch(epoch)
        .with_v3_and_below_topics(vec![topic.with_partitions(partitions.to_vec())])
}

pub fn add_offsets_request((id, producer, epoch): Transactional<'_>, group: &str) -> AddOffsetsToTxnRequest {
    let request = AddOffsetsToTxnRequest::default().with_transactional_id(s(id)).with_group_id(s(group));
    request.with_producer_id(producer.into()).with_producer_epoch(epoch)
}

pub fn transactional_commit_request(
    (id, producer, epoch): Transactional<'_>,
    group: &str,
    topic: &str,
    offset: i64,
) -> TxnOffsetCommitRequest {
    use txn_offset_commit_request::{TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic};

    let partition = TxnOffsetCommitRequestPartition::default().with_committed_offset(offset);
    let topic = TxnOffsetCommitRequestTopic::default().with_name(s(topic)).with_partitions(vec![partition]);
    let request = TxnOffsetCommitRequest::default().with_transactional_id(s(id)).with_group_id(s(group));
    request.with_producer_id(producer.into()).with_producer_epoch(epoch).with_topics(vec![topic])
}

pub fn end_request((id, producer, epoch): Transactional<'_>, is_committed: bool) -> EndTxnRequest {
    let request = EndTxnRequest::default().with_transactional_id(s(id)).with_committed(is_committed);
    request.with_producer_id(producer.into()).with_producer_epoch(epoch)
}

/// A request with its header, but without its size.
pub fn encode<R: Request>(version: i16, request: &R) -> Vec<u8> {
    let mut frame = BytesMut::new();
    let header = RequestHeader::default().with_request_api_key(R::KEY).with_request_api_version(version);
    header
        .with_correlation_id(7)
        .with_client_id(Some(s("test")))
        .encode(&mut frame, R::header_version(version))
        .unwrap();
    request.encode(&mut frame, version).unwrap();
    frame.into()
}

/// The offsets and values in a response, or its error code.
pub fn records_of(response: &FetchResponse) -> Result<Vec<(i64, String)>, i16> {
    let partition = &response.responses[0].partitions[0];
    let batches = RecordBatchDecoder::decode_all(&mut partition.records.clone().unwrap_or_default()).unwrap();
    let records = batches.into_iter().flat_map(|batch| batch.records);
    let records = records.map(|record| (record.offset, String::from_utf8(record.value.unwrap().into()).unwrap()));
    or_code(partition.error_code, records.collect())
}

pub fn or_code<T>(code: i16, value: T) -> Result<T, i16> {
    if code == 0 { Ok(value) } else { Err(code) }
}

pub struct Kafka(pub TcpStream);

impl Kafka {
    pub fn connect(address: &str) -> Self {
        let stream = TcpStream::connect(address).unwrap();
        stream.set_nodelay(true).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(300))).unwrap();
        Self(stream)
    }

    pub fn write_frame(&mut self, frame: &[u8]) -> io::Result<()> {
        self.0.write_all(&[&(frame.len() as u32).to_be_bytes(), frame].concat())
    }

    pub fn read_frame(&mut self) -> io::Result<Bytes> {
        let mut size = [0; 4];
        self.0.read_exact(&mut size)?;
        let mut frame = vec![0; u32::from_be_bytes(size) as usize];
        self.0.read_exact(&mut frame).map(|()| frame.into())
    }

    pub fn send<R: Request>(&mut self, version: i16, request: &R) {
        self.write_frame(&encode(version, request)).unwrap();
    }

    /// Reads a response, which must have exactly the fields of its version.
    pub fn receive<R: Request>(&mut self, version: i16) -> R::Response {
        Self::decode::<R>(self.read_frame().unwrap(), version)
    }

    /// `None` if the connection is closed.
    pub fn try_receive<R: Request>(&mut self, version: i16) -> Option<R::Response> {
        Some(Self::decode::<R>(self.read_frame().ok()?, version))
    }

    pub fn try_call<R: Request>(&mut self, version: i16, request: &R) -> Option<R::Response> {
        self.write_frame(&encode(version, request)).ok()?;
        self.try_receive::<R>(version)
    }

    fn decode<R: Request>(mut frame: Bytes, version: i16) -> R::Response {
        let header = ResponseHeader::decode(&mut frame, R::Response::header_version(version)).unwrap();
        let response = R::Response::decode(&mut frame, version).unwrap();
        assert_eq!((header.correlation_id, frame.len()), (7, 0), "API {}, version {version}", R::KEY);
        response
    }

    pub fn call<R: Request>(&mut self, version: i16, request: &R) -> R::Response {
        self.send(version, request);
        self.receive::<R>(version)
    }

    /// Creates the topic if it is missing.
    pub fn create(&mut self, topic: &str) {
        until("the topic exists", || or_code(self.call(9, &metadata_request(topic)).topics[0].error_code, ()));
    }

    /// The base offset in the next response.
    pub fn produced(&mut self) -> Result<i64, i16> {
        let partition = &self.receive::<ProduceRequest>(9).responses[0].partition_responses[0];
        or_code(partition.error_code, partition.base_offset)
    }

    pub fn produce(&mut self, topic: &str, batch: Bytes) -> Result<i64, i16> {
        self.send(9, &produce_request(topic, batch));
        self.produced()
    }

    pub fn offset(&mut self, topic: &str, timestamp: i64) -> i64 {
        until("the offset is found", || {
            let partition = &self.call(7, &list_offsets_request(topic, timestamp)).topics[0].partitions[0];
            or_code(partition.error_code, partition.offset)
        })
    }

    pub fn fetch(&mut self, topic: &str, offset: i64) -> Result<Vec<(i64, String)>, i16> {
        records_of(&self.call(12, &fetch_request(topic, offset)))
    }

    /// All records from the first offset to the end.
    pub fn read_all(&mut self, topic: &str) -> Vec<(i64, String)> {
        let (mut next, end) = (self.offset(topic, EARLIEST), self.offset(topic, LATEST));
        let mut all = Vec::new();
        while next < end {
            all.extend(until("a fetch succeeds", || self.fetch(topic, next)));
            next = all.last().map_or(next, |(offset, _)| offset + 1);
        }
        all
    }

    pub fn commit(&mut self, request: &OffsetCommitRequest) -> Result<(), i16> {
        or_code(self.call(8, request).topics[0].partitions[0].error_code, ())
    }

    pub fn committed(&mut self, group: &str, topic: &str) -> Result<i64, i16> {
        let response = self.call(7, &committed_request(group, topic));
        or_code(response.error_code, response.topics[0].partitions[0].committed_offset)
    }
}

/// The values `values` at consecutive offsets from `first` on.
pub fn dense(first: i64, values: impl IntoIterator<Item: ToString>) -> Vec<(i64, String)> {
    (first..).zip(values.into_iter().map(|value| value.to_string())).collect()
}
