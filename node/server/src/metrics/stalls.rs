//! Detects a shard that has a leader and cannot append, by its lack of progress rather than by the cause.

use std::fmt;

use flexlog_protocol::limits::MAX_SESSIONS;
use flexlog_protocol::{Lsn, ReplicaId, Time, Token};

/// A shard is stalled once it has waited so long for the same thing, in microseconds.
const STALLED_AFTER_MICROS: u64 = 5_000_000;

/// Something that a shard's appends wait for. Any progress gives a different value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Wait {
    /// The leader has no connection to this member, and cannot drop it.
    Link(ReplicaId),
    /// A member's memory fence is in flight, after so many completed ones.
    Sync { replica: ReplicaId, fences: u64 },
    /// A member cannot stage appends, after so many were numbered.
    Space { replica: ReplicaId, appends: u64 },
    /// The entry after this one is not committed.
    Commit(Lsn),
    /// The leader cannot number this append.
    Append(Token),
    /// New clients get no session.
    Session,
}

impl fmt::Display for Wait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Link(replica) => {
                write!(f, "its leader cannot reach replica {replica}. Start it, or check the network")
            }
            Self::Sync { replica, .. } => write!(f, "replica {replica} waits for a sync. Check its disk"),
            Self::Space { replica, .. } => write!(
                f,
                "replica {replica} has no space to stage appends. Start the processes that are down, check its SSD, or \
                 raise `--area-limit` (`area_limit` in a topology file)"
            ),
            Self::Session => write!(
                f,
                "all {MAX_SESSIONS} sessions are in use, so new clients are refused. Close or share clients, or add \
                 shards"
            ),
            Self::Commit(_) => f.write_str("its log does not commit. Check the members' processes, disks and network"),
            Self::Append(_) => f.write_str(
                "an append waits for a member or a view change. Check the members' space and network, and the metadata",
            ),
        }
    }
}

/// The current waits of one shard, each with the time at which it was first seen.
#[derive(Default)]
pub(crate) struct Stalls(Vec<(Wait, Time)>);

impl Stalls {
    /// Takes a sample of all waits, and returns the first that has lasted too long.
    pub(crate) fn sample(&mut self, now: Time, waits: impl IntoIterator<Item = Wait>) -> Option<Wait> {
        let since = |wait| self.0.iter().find(|(known, _)| *known == wait).map_or(now, |(_, since)| *since);
        self.0 = waits.into_iter().map(|wait| (wait, since(wait))).collect();
        self.0.iter().find(|(_, since)| since.after(STALLED_AFTER_MICROS) <= now).map(|(wait, _)| *wait)
    }
}
