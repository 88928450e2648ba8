//! What triggers need from outside the core: time zones, and the colors that consumers read.

use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
use flexlog_protocol::{ClusterId, Color, Record, SeqNum, Tag};
use futures::stream::BoxStream;
use jiff::tz::TimeZone;

use crate::core::calling::CallError;
use crate::core::record::Id;
use crate::core::trace::Trace;

/// The time zone database and the cluster. Errors that may pass by themselves are [`CallError::Unavailable`].
#[async_trait]
pub(crate) trait Environment: Send + Sync + 'static {
    /// The name of the application's own color.
    fn application(&self) -> &str;

    /// The time zone with this IANA name, or why there is none.
    fn zone(&self, name: &str) -> Result<TimeZone, String>;

    /// A new trace that begins with this call.
    fn root_trace(&self, call: Id) -> Trace;

    /// The records of a color, or those with one tag. `None` if there is no such color.
    async fn source(&self, color: &str, tag: Option<Tag>) -> Result<Option<Box<dyn Source>>, CallError>;

    /// The number of a topic's partitions: 1 for a plain color, or if there is none.
    async fn partitions(&self, topic: &str) -> Result<u32, CallError>;

    /// The same environment over new connections, whose subscriptions each buffer about `window` bytes.
    fn connect(&self, window: u64) -> Arc<dyn Environment>;
}

/// Identifies a color. Its id alone does not: a restored application meets the same ids in its new cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct SourceId {
    pub color: Color,
    /// The low bits of the cluster's id, since each round rewrites them. A saved position may have none.
    pub cluster: Option<u32>,
}

impl SourceId {
    pub fn new(cluster: ClusterId, color: Color) -> Self {
        Self { color, cluster: Some(cluster.0.as_u128() as u32) }
    }

    /// Whether the color may be of this cluster.
    pub fn is_in(self, cluster: ClusterId) -> bool {
        self.cluster.is_none() || self == Self::new(cluster, self.color)
    }
}

/// The records that a consumer reads.
#[async_trait]
pub(crate) trait Source: Send + Sync {
    /// The color's current id.
    fn id(&self) -> SourceId;

    /// Whether this is the color that had the id `saved`, and not a later one with the same name. A restored
    /// color counts if the same run restored the application: the position is then of the same cut.
    async fn is_same(&self, saved: SourceId) -> Result<bool, CallError>;

    /// From above the color's or the tag's trim point to the tail, or to the oldest open transaction.
    async fn extent(&self) -> Result<Range<SeqNum>, CallError>;

    /// Whether the tail is at or above this position. Open transactions count.
    async fn has_reached(&self, position: SeqNum) -> Result<bool, CallError> {
        Ok(position <= self.extent().await?.end)
    }

    /// The events from this number on. An error is the last item.
    fn follow(&self, from: SeqNum) -> BoxStream<'static, Result<SourceEvent, String>>;

    /// The records from this number on that exist now.
    async fn backlog(&self, from: SeqNum) -> Result<Backlog, CallError>;
}

pub(crate) enum SourceEvent {
    Record(SeqNum, Record),
    /// The color or the tag is trimmed up to and including this number.
    Trimmed(SeqNum),
    /// Every record below this number was delivered.
    Progress(SeqNum),
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(crate) struct Backlog {
    /// An upper bound, which is 0 only if there is no record.
    pub records: u64,
    /// The first record's time, in milliseconds since 1970.
    pub oldest: Option<u64>,
}

/// A record's time, in milliseconds since 1970.
pub(crate) fn time_of(record: &Record) -> Option<u64> {
    let since = record.time()?.duration_since(std::time::UNIX_EPOCH).ok()?;
    u64::try_from(since.as_millis()).ok()
}
