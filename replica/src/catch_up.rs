//! How a replica gets what it lacks from another one.
//!
//! A [`learner`] asks a [`donor`] how far both logs are the same, truncates what differs, and copies what the donor has settled
//! beyond that: a snapshot of its state as of a committed entry, and the records whose numbers it covers. All of it is
//! settled, so a copy that is broken off leaves nothing wrong behind. Once it is durable the learner tells its leader, which
//! sends the entries from there on. A learner answers no client until a view that it is in has committed.
//!
//! An entry counts as persisted only together with its records: a replica that lacks them [`pull`]s them first.

pub(crate) mod donor;
pub(crate) mod learner;
pub(crate) mod pull;

/// The most records, and bytes of them, in one message of a copy.
const COPY_LIMIT: crate::io::Limit = (flexlog_protocol::limits::MAX_RECORDS_PER_TOKEN, 1 << 20);
