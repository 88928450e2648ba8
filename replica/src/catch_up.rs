//! Catch-up: copying missing state and records from another replica.
//!
//! A [`learner`] asks a [`donor`] for the common prefix of their logs, truncates its own log to it, and copies the
//! donor's settled data after it: a snapshot of the donor's state as of a committed entry, and the records that the
//! snapshot covers. All of that is settled, so an interrupted copy leaves no wrong data. Once the copy is durable, the
//! learner notifies its leader, which sends the following entries. A learner serves no client until a view that
//! includes it has committed.
//!
//! An entry is considered persisted only together with its records: a replica that lacks them [`pull`]s them first.
//! The donor's [`pin`] keeps them until then.

pub(crate) mod donor;
pub(crate) mod learner;
pub(crate) mod pin;
pub(crate) mod pull;
pub(crate) mod snapshots;
pub(crate) mod verify;

/// The maximum number of records, and of bytes, in one message of a copy.
const COPY_LIMIT: crate::io::Limit = (flexlog_protocol::limits::MAX_RECORDS_PER_TOKEN, 1 << 20);
