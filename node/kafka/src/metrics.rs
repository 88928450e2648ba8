//! What the gateway of this process has counted and measured.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use parking_lot::Mutex;
use serde::Serialize;

use crate::api::APIS;
use crate::error::{Code, Error};

static IS_ENABLED: AtomicBool = AtomicBool::new(false);
static CONNECTIONS: AtomicU64 = AtomicU64::new(0);
static REQUESTS: [AtomicU64; APIS.len()] = [const { AtomicU64::new(0) }; APIS.len()];
static ERRORS: Mutex<BTreeMap<i16, u64>> = Mutex::new(BTreeMap::new());
static LAGS: Mutex<Option<Arc<[Lag]>>> = Mutex::new(None);
static TRANSACTIONAL_IDS: Mutex<Option<HashMap<i64, String>>> = Mutex::new(None);
static TRANSACTIONAL_IDS_PERCENT: AtomicUsize = AtomicUsize::new(0);

/// How far a consumer group is behind in one topic.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Lag {
    /// The group's id.
    pub group: String,
    /// The topic's name.
    pub topic: String,
    /// The group's members as of its last rebalance.
    pub members: u64,
    /// The partitions for which the group has committed an offset.
    pub partitions: u64,
    /// The sum over those of the end offset minus the committed offset.
    pub lag: u64,
    /// Whether this gateway coordinates the group.
    #[serde(skip)]
    pub is_coordinated: bool,
}

/// Whether this process has a gateway.
#[must_use]
pub fn is_enabled() -> bool {
    IS_ENABLED.load(Ordering::Relaxed)
}

/// The number of open connections.
#[must_use]
pub fn connections() -> u64 {
    CONNECTIONS.load(Ordering::Relaxed)
}

/// The number of requests, by the name of their API.
pub fn requests() -> impl Iterator<Item = (&'static str, u64)> {
    APIS.iter().zip(&REQUESTS).map(|(api, count)| (api.name, count.load(Ordering::Relaxed)))
}

/// The number of errors in responses, by their code.
#[must_use]
pub fn errors() -> BTreeMap<i16, u64> {
    ERRORS.lock().clone()
}

/// The lag of all groups of the cluster, as last measured, ordered by group and topic.
#[must_use]
pub fn lags() -> Arc<[Lag]> {
    LAGS.lock().clone().unwrap_or_default()
}

/// The transactional id of a producer that has had a transaction open for some seconds.
#[must_use]
pub fn transactional_id(producer: i64) -> Option<String> {
    TRANSACTIONAL_IDS.lock().as_ref()?.get(&producer).cloned()
}

/// A warning for the status once the transactional ids, or those of one principal, approach their size limit.
#[must_use]
pub fn transactional_ids_warning() -> Option<String> {
    let percent = TRANSACTIONAL_IDS_PERCENT.load(Ordering::Relaxed);
    (percent >= 75).then(|| {
        "Kafka's transactional ids take over 75% of their space, at whose limit finished ones are deleted: find their \
         application with `flexlog transaction list --all`, and let it reuse them (in Flink, with POOLING)"
            .to_owned()
    })
}

pub(crate) fn set_transactional_ids_percent(percent: usize) {
    TRANSACTIONAL_IDS_PERCENT.store(percent, Ordering::Relaxed);
}

pub(crate) fn set_transactional_ids(ids: HashMap<i64, String>) {
    *TRANSACTIONAL_IDS.lock() = Some(ids);
}

pub(crate) fn enable() {
    IS_ENABLED.store(true, Ordering::Relaxed);
}

pub(crate) fn set_connections(count: usize) {
    CONNECTIONS.store(count as u64, Ordering::Relaxed);
}

pub(crate) fn set_lags(lags: Vec<Lag>) {
    *LAGS.lock() = Some(lags.into());
}

/// Counts a request, given the index of its API.
pub(crate) fn count_request(api: usize) {
    REQUESTS[api].fetch_add(1, Ordering::Relaxed);
}

/// Counts an error, and logs its message, which most responses cannot carry.
pub(crate) fn count_error(Error { code, message }: &Error) {
    *ERRORS.lock().entry(code.0).or_default() += 1;
    // Clients meet these in normal operation, and refusals for rights are in the audit log.
    let is_routine = [
        Code::UNKNOWN_TOPIC_OR_PARTITION,
        Code::UNKNOWN_TOPIC_ID,
        Code::TOPIC_ALREADY_EXISTS,
        Code::TOPIC_AUTHORIZATION_FAILED,
        Code::GROUP_AUTHORIZATION_FAILED,
    ];
    if !message.is_empty() && !is_routine.contains(code) {
        let error = &message[..message.floor_char_boundary(1000)];
        tracing::warn!(code = code.0, error, "a Kafka request has failed");
    }
}
