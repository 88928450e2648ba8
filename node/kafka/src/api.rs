//! The supported requests and their versions, and the headers of requests and responses.

mod commits;
mod configs;
mod declined;
pub(crate) mod fetch;
mod groups;
mod leader_epochs;
mod list_offsets;
mod log_dirs;
mod membership;
mod metadata;
mod operations;
pub(crate) mod produce;
pub(crate) mod sasl;
mod topics;
mod transactions;

use std::io::IoSlice;
use std::rc::Rc;

use bytes::Bytes;
use flexlog_service::share::Reservation;
use futures::{StreamExt as _, stream};

use crate::error::{Code, Malformed};
use crate::metrics;
use crate::session::Session;
use crate::wire::{ByTopic, Decoded, Reader, Writer};

/// The most partitions or topics of one request that are handled at once.
const PARTS_AT_ONCE: usize = 256;

pub(crate) struct Api {
    pub key: Key,
    pub name: &'static str,
    pub oldest: i16,
    pub newest: i16,
    /// The first version in the flexible encoding.
    pub flexible: i16,
}

macro_rules! apis {
    ($($name:ident = $key:literal, $oldest:literal..=$newest:literal, flexible $flexible:expr;)+) => {
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub(crate) enum Key {
            $($name = $key,)+
        }

        pub(crate) const APIS: &[Api] = &[
            $(Api { key: Key::$name, name: stringify!($name), oldest: $oldest, newest: $newest, flexible: $flexible },)+
        ];
    };
}

apis! {
    // librdkafka compresses only if version 0 is listed. Batches of the formats before version 3 are refused.
    Produce = 0, 0..=11, flexible 9;
    Fetch = 1, 4..=17, flexible 12;
    ListOffsets = 2, 0..=9, flexible 6;
    Metadata = 3, 0..=12, flexible 9;
    OffsetCommit = 8, 0..=9, flexible 8;
    OffsetFetch = 9, 0..=9, flexible 6;
    FindCoordinator = 10, 0..=6, flexible 3;
    JoinGroup = 11, 0..=9, flexible 6;
    Heartbeat = 12, 0..=4, flexible 4;
    LeaveGroup = 13, 0..=5, flexible 4;
    SyncGroup = 14, 0..=5, flexible 4;
    DescribeGroups = 15, 0..=5, flexible 5;
    ListGroups = 16, 0..=5, flexible 3;
    SaslHandshake = 17, 0..=1, flexible i16::MAX;
    ApiVersions = 18, 0..=4, flexible 3;
    CreateTopics = 19, 0..=7, flexible 5;
    DeleteTopics = 20, 0..=6, flexible 4;
    DeleteRecords = 21, 0..=2, flexible 2;
    InitProducerId = 22, 0..=5, flexible 2;
    OffsetForLeaderEpoch = 23, 0..=4, flexible 4;
    AddPartitionsToTxn = 24, 0..=3, flexible 3;
    AddOffsetsToTxn = 25, 0..=4, flexible 3;
    EndTxn = 26, 0..=4, flexible 3;
    TxnOffsetCommit = 28, 0..=4, flexible 3;
    DescribeAcls = 29, 0..=3, flexible 2;
    CreateAcls = 30, 0..=3, flexible 2;
    DeleteAcls = 31, 0..=3, flexible 2;
    DescribeConfigs = 32, 0..=4, flexible 4;
    AlterConfigs = 33, 0..=2, flexible 2;
    DescribeLogDirs = 35, 0..=4, flexible 2;
    SaslAuthenticate = 36, 0..=2, flexible 2;
    CreatePartitions = 37, 0..=3, flexible 2;
    DeleteGroups = 42, 0..=2, flexible 2;
    IncrementalAlterConfigs = 44, 0..=1, flexible 1;
    OffsetDelete = 47, 0..=0, flexible i16::MAX;
    DescribeCluster = 60, 0..=1, flexible 0;
    DescribeProducers = 61, 0..=0, flexible 0;
    DescribeTransactions = 65, 0..=0, flexible 0;
    ListTransactions = 66, 0..=2, flexible 0;
    ConsumerGroupHeartbeat = 68, 0..=1, flexible 0;
    DescribeTopicPartitions = 75, 0..=0, flexible 0;
}

impl Key {
    /// Whether it may precede the end of a login.
    pub fn is_login(self) -> bool {
        matches!(self, Self::ApiVersions | Self::SaslHandshake | Self::SaslAuthenticate)
    }

    /// Whether it waits for records or for other members, and is worth cancelling if its client leaves.
    pub fn waits_long(self) -> bool {
        matches!(self, Self::Fetch | Self::JoinGroup | Self::SyncGroup)
    }
}

/// A request whose header is decoded, and its response with the header written.
pub(crate) struct Request {
    pub key: Key,
    client_id: String,
    input: Reader,
    output: Writer,
    /// Only for `ApiVersions`, which is answered in version 0 then.
    is_too_new: bool,
}

/// A whole frame, with the reservation of its memory.
pub(crate) struct Response {
    frame: Vec<u8>,
    /// Further bytes, each with its place in `frame`.
    shared: Vec<(usize, Bytes)>,
    _reserved: Option<Reservation>,
}

impl Request {
    pub fn parse(frame: Bytes) -> Decoded<Self> {
        let mut input = Reader::new(frame, 0, false);
        let (key, version, correlation_id) = (input.i16()?, input.i16()?, input.i32()?);
        let index = APIS.iter().position(|api| api.key as i16 == key).ok_or(Malformed(match key {
            27 => "only a coordinator writes markers: use `flexlog transaction abort`",
            69 | 76..=79 | 88 | 89 => declined::ONLY_CLASSIC,
            _ => "its API is not supported: see the table in docs/reference/kafka.md",
        }))?;
        let api = &APIS[index];
        let is_too_new = api.key == Key::ApiVersions && version > api.newest;
        if !is_too_new && !(api.oldest..=api.newest).contains(&version) {
            return Err(Malformed("its version is not supported: let the client negotiate, or set it to Kafka 3.9"));
        }
        metrics::count_request(index);
        let client_id = input.nullable_string()?.unwrap_or_default();
        input.version = if is_too_new { 0 } else { version };
        input.is_flexible = input.version >= api.flexible;
        input.tagged_fields()?;
        let mut output = Writer::new(input.version, input.is_flexible);
        output.i32(0).i32(correlation_id);
        // A client reads this header before it knows which versions the broker has.
        if api.key != Key::ApiVersions {
            output.tagged_fields();
        }
        Ok(Self { key: api.key, client_id, input, output, is_too_new })
    }
}

impl Response {
    fn of(mut output: Writer, reserved: Option<Reservation>) -> Decoded<Self> {
        output.tagged_fields();
        let shared = std::mem::take(&mut output.shared);
        let mut frame = output.finish()?;
        let size = (frame.len() + shared.iter().map(|(_, bytes)| bytes.len()).sum::<usize>()) as u32 - 4;
        frame[..4].copy_from_slice(&size.to_be_bytes());
        Ok(Self { frame, shared, _reserved: reserved })
    }

    /// Its bytes, in order.
    pub fn slices(&self) -> Vec<IoSlice<'_>> {
        let (mut slices, mut start) = (Vec::with_capacity(2 * self.shared.len() + 1), 0);
        for (at, bytes) in &self.shared {
            slices.extend([IoSlice::new(&self.frame[start..*at]), IoSlice::new(bytes)]);
            start = *at;
        }
        slices.push(IoSlice::new(&self.frame[start..]));
        slices.retain(|slice| !slice.is_empty());
        slices
    }
}

/// Handles any request but `Produce`.
pub(crate) async fn handle(session: &Rc<Session>, request: Request) -> Decoded<Response> {
    let Request { key, client_id, mut input, mut output, is_too_new } = request;
    let (r, w) = (&mut input, &mut output);
    let mut reserved = None;
    match key {
        Key::Produce => return Err(Malformed("a produce request has a handler of its own")),
        Key::ApiVersions => api_versions(w, is_too_new),
        Key::SaslHandshake => sasl::handshake(session, r, w)?,
        Key::SaslAuthenticate => sasl::authenticate(session, r, w)?,
        Key::InitProducerId => Box::pin(transactions::init_producer_id(session, r, w)).await?,
        Key::AddPartitionsToTxn => Box::pin(transactions::add_partitions(session, r, w)).await?,
        Key::AddOffsetsToTxn => Box::pin(transactions::add_offsets(session, r, w)).await?,
        Key::TxnOffsetCommit => Box::pin(commits::commit_in_transaction(session, r, w)).await?,
        Key::EndTxn => Box::pin(transactions::end(session, r, w)).await?,
        Key::ListTransactions => Box::pin(transactions::list(session, r, w)).await?,
        Key::DescribeTransactions => Box::pin(transactions::describe(session, r, w)).await?,
        Key::DescribeProducers => Box::pin(transactions::describe_producers(session, r, w)).await?,
        Key::Fetch => reserved = fetch::fetch(session, r, w).await?,
        Key::ListOffsets => list_offsets::list_offsets(session, r, w).await?,
        Key::Metadata => metadata::metadata(session, r, w).await?,
        Key::DescribeCluster => metadata::describe_cluster(session, r, w).await?,
        Key::DescribeTopicPartitions => metadata::describe_partitions(session, r, w).await?,
        Key::DescribeLogDirs => log_dirs::describe(session, r, w).await?,
        Key::OffsetForLeaderEpoch => leader_epochs::end_offsets(session, r, w).await?,
        Key::FindCoordinator => metadata::find_coordinator(session, r, w).await?,
        Key::JoinGroup => membership::join(session, client_id, r, w).await?,
        Key::SyncGroup => membership::sync(session, r, w).await?,
        Key::Heartbeat => membership::heartbeat(session, r, w).await?,
        Key::LeaveGroup => membership::leave(session, r, w).await?,
        Key::OffsetCommit => commits::commit(session, r, w).await?,
        Key::OffsetFetch => commits::fetch(session, r, w).await?,
        Key::OffsetDelete => commits::delete(session, r, w).await?,
        Key::DescribeGroups => groups::describe(session, r, w).await?,
        Key::ListGroups => groups::list(session, r, w).await?,
        Key::DeleteGroups => groups::delete(session, r, w).await?,
        Key::CreateTopics => topics::create(session, r, w).await?,
        Key::CreatePartitions => topics::create_partitions(session, r, w).await?,
        Key::DeleteTopics => topics::delete(session, r, w).await?,
        Key::DeleteRecords => topics::delete_records(session, r, w).await?,
        Key::DescribeConfigs => configs::describe(session, r, w).await?,
        Key::AlterConfigs => configs::alter(session, r, w, false).await?,
        Key::IncrementalAlterConfigs => configs::alter(session, r, w, true).await?,
        Key::DescribeAcls => declined::describe_acls(w),
        Key::CreateAcls | Key::DeleteAcls => declined::change_acls(r, w, key == Key::DeleteAcls)?,
        Key::ConsumerGroupHeartbeat => declined::consumer_group_heartbeat(w),
    }
    let mut response = Response::of(output, reserved)?;
    if key != Key::Fetch && response.frame.len() > fetch::UNCOUNTED_BYTES {
        let reserved = session.caller().and_then(|caller| Ok(caller.shares.responses.take(response.frame.len())?));
        response._reserved = Some(reserved.map_err(|_| Malformed("its principal has too many unread responses"))?);
    }
    Ok(response)
}

fn api_versions(w: &mut Writer, is_too_new: bool) {
    w.i16(if is_too_new { Code::UNSUPPORTED_VERSION } else { Code::NONE }.0);
    w.array(APIS, |w, api| w.i16(api.key as i16).i16(api.oldest).i16(api.newest)).throttle(1);
}

/// Handles items concurrently, and returns the results in their order.
async fn each<T, U>(items: impl IntoIterator<Item = T>, handle: impl AsyncFn(T) -> U) -> Vec<U> {
    stream::iter(items).map(|item| handle(item)).buffered(PARTS_AT_ONCE).collect().await
}

/// Like [`each`], for the partitions of all topics. `prepare` is called once for each topic.
async fn each_partition<T, P, U>(
    topics: ByTopic<T>,
    prepare: impl Fn(&str) -> P,
    handle: impl AsyncFn(&str, &P, T) -> U,
) -> ByTopic<U> {
    let (names, parts): (Vec<_>, Vec<_>) =
        topics.into_iter().map(|(name, parts)| ((prepare(&name), parts.len(), name), parts)).unzip();
    let all = names.iter().zip(parts).flat_map(|(topic, parts)| parts.into_iter().map(move |part| (topic, part)));
    let mut results =
        each(all, async |((prepared, _, name), part)| handle(name, prepared, part).await).await.into_iter();
    names.into_iter().map(|(_, count, name)| (name, results.by_ref().take(count).collect())).collect()
}

/// Removes repeated names, each of which could multiply a large response.
fn unique<T: Clone + Eq + std::hash::Hash>(mut names: Vec<T>) -> Vec<T> {
    let mut seen = std::collections::HashSet::new();
    names.retain(|name| seen.insert(name.clone()));
    names
}
