//! The messages between an edge and a domain's leader. A connection delivers them in order until it ends.

use serde::{Deserialize, Serialize};

use crate::call::{Exec, Input, Reply};
use crate::data::{Key, Keys, Place, Versioned, Versions, Writes, bytes_of, bytes_of_writes};
use crate::limits::{KEY_BYTES, KEYS_OF_CALL, READ_KEY_BYTES, WRITE_BYTES_OF_CALL};
use crate::record::Term;
use crate::reserved::lock_key;

/// The largest size of a message without its keys and values.
const OVERHEAD: usize = 256;

/// A message from an edge.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Asks whether the versions that a run has read are current.
    Call(Call),
    /// The run of an intent has ended. There is no answer.
    Done {
        /// The call's id.
        exec: Exec,
        /// The run's writes.
        writes: Writes,
    },
    /// The run of an intent has failed, so the primary's decides.
    Finish {
        /// The call's id.
        exec: Exec,
        /// As [`Call::copy`].
        copy: u32,
    },
}

/// A call, with the versions that the edge's run has read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Call {
    /// The call's id.
    pub exec: Exec,
    /// The number of this transmission, from 1.
    pub copy: u32,
    /// The call's input.
    pub input: Input,
    /// The versions that the edge's run has read.
    pub reads: Versions,
    /// The run's effect if those versions are current.
    pub then: Then,
}

/// The effect of a run whose reads are current.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Then {
    /// The run continues, and writes only these keys.
    Keys(Keys),
    /// The run has ended with these writes.
    Values(Writes),
    /// The run could not continue at the edge. It intended to write these keys.
    Unknown(Keys),
}

impl Then {
    /// The keys to lock.
    pub(crate) fn keys(&self) -> Keys {
        match self {
            Self::Keys(keys) | Self::Unknown(keys) => keys.clone(),
            Self::Values(writes) => writes.keys().filter(|key| lock_key(key) == &***key).cloned().collect(),
        }
    }
}

impl Call {
    /// Whether a run can have produced it. Other calls might not fit into a record.
    pub(crate) fn is_within_limits(&self) -> bool {
        let keys = self.then.keys();
        self.input.is_within_limits()
            && self.reads.len().max(keys.len()) <= KEYS_OF_CALL
            && self.reads.keys().all(|key| key.len() <= READ_KEY_BYTES)
            && keys.iter().all(|key| key.len() <= KEY_BYTES)
            && !matches!(&self.then, Then::Values(writes) if bytes_of_writes(writes) > WRITE_BYTES_OF_CALL)
    }

    pub(crate) fn bytes(&self) -> usize {
        let then = match &self.then {
            Then::Keys(keys) | Then::Unknown(keys) => keys.iter().map(|key| key.len()).sum(),
            Then::Values(writes) => bytes_of_writes(writes),
        };
        OVERHEAD + self.input.bytes.len() + self.reads.keys().map(|key| key.len()).sum::<usize>() + then
    }
}

impl Request {
    /// The approximate encoded size, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        match self {
            Self::Call(call) => call.bytes(),
            Self::Done { writes, .. } => OVERHEAD + bytes_of_writes(writes),
            Self::Finish { .. } => OVERHEAD,
        }
    }
}

/// A message from a leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// The leader accepts requests on this connection.
    Welcome(Lineage),
    /// A heartbeat: the sender still leads, and has reached this place.
    Alive(Place),
    /// The result of a call.
    Verdict {
        /// The call's id.
        exec: Exec,
        /// The copy that is answered.
        copy: u32,
        /// The place of the leader's last record.
        place: Place,
        /// The result.
        verdict: Verdict,
    },
    /// The edge's run of this intent wrote other bytes than the primary's, which committed.
    Differs(Exec),
    /// Values as of this place that were just written, for a cache that has their keys. Any may be omitted.
    Written(Place, Vec<(Key, Versioned)>),
}

/// The result of one copy of a call.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    /// The edge's run commits, and its writes have this version.
    Valid(Place),
    /// A run of the primary commits.
    Ran {
        /// The reply for the user.
        reply: Reply,
        /// Current values for the cache. Any may be omitted.
        fresh: Vec<(Key, Versioned)>,
    },
    /// Too many calls are waiting. This copy has no effect.
    Busy,
    /// The primary cannot tell whether the call has committed before, or cannot reach the log. This copy has no effect.
    Old,
}

impl Answer {
    /// The approximate encoded size, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let (reply, values) = match self {
            Self::Verdict { verdict: Verdict::Ran { reply, fresh }, .. } => (reply.bytes(), &fresh[..]),
            Self::Written(_, values) => (0, &values[..]),
            _ => return OVERHEAD,
        };
        OVERHEAD + reply + values.iter().map(|(key, entry)| bytes_of(key, entry.value.as_ref())).sum::<usize>()
    }
}

/// The history of a leader's log. A log that was restored from a backup, or a domain that was created again, reuses
/// places; edges detect that by this.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage {
    /// The last terms, each with the place of its first record. The last is the leader's own.
    pub terms: Vec<(Term, Place)>,
    /// The place of the last record.
    pub place: Place,
}

impl Lineage {
    /// Whether this log has the record that the leader of a term had at a place.
    pub(crate) fn has(&self, term: Term, place: Place) -> bool {
        let ends = self.terms.iter().skip(1).map(|(_, first)| *first).chain([self.place.next()]);
        self.terms.iter().zip(ends).any(|((of, _), end)| *of == term && place < end)
    }
}
