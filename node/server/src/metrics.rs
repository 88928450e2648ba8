//! The monitoring routes: `/metrics` in Prometheus' text format, `/health` and `/ready`.
//!
//! Each server of the process has a `Report`, which its thread writes and the routes read: counters as they change, and
//! everything else as a `Snapshot` once a second. A request therefore never waits for a server or the metadata, and
//! causes a server no work; a stale snapshot reveals a stuck thread. Labels name shards, replicas, processes and
//! reasons, but nothing that a client chooses, apart from the groups and topics of Kafka's lag.

#[cfg(feature = "http")]
mod auth;
#[cfg(feature = "http")]
mod export;
mod forecast;
mod health;
#[cfg(feature = "kafka")]
mod kafka;
mod meter;
mod monitoring;
#[cfg(feature = "raft")]
pub(crate) mod placement;
#[cfg(feature = "http")]
pub(crate) mod recent;
mod report;
#[cfg(feature = "http")]
mod routes;
mod stalls;
#[cfg(feature = "http")]
mod system;
mod vitals;

pub(crate) use self::forecast::Forecast;
pub(crate) use self::health::{Finding, findings};
pub(crate) use self::meter::Meter;
pub use self::monitoring::Monitoring;
use self::monitoring::View;
pub(crate) use self::report::{Link, Phase, PositionState, Report, ShardState, Snapshot};
pub(crate) use self::stalls::{Stalls, Wait};
pub(crate) use self::vitals::VitalsMeter;
