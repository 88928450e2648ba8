//! What an edge and a domain's leader say to each other. A connection delivers messages in order until it ends.

use serde::{Deserialize, Serialize};

use crate::call::{Exec, Input, Reply};
use crate::data::{Key, Keys, Place, Versioned, Versions, Writes, bytes_of, bytes_of_writes};
use crate::limits::{KEY_BYTES, KEYS_OF_CALL, WRITE_BYTES};
use crate::record::Term;

/// What a message takes beside its keys and values, at most.
const OVERHEAD: usize = 256;

/// From an edge.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Asks whether what a run has read is current.
    Call(Call),
    /// The run of an intent has ended. There is no answer.
    Done {
        /// The call.
        exec: Exec,
        /// What it wrote.
        writes: Writes,
    },
    /// The run of an intent has failed, so the primary's decides.
    Finish {
        /// The call.
        exec: Exec,
        /// As [`Call::copy`].
        copy: u32,
    },
}

/// See [`Request::Call`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Call {
    /// Its name.
    pub exec: Exec,
    /// How often it has been sent, from 1.
    pub copy: u32,
    /// What it runs on.
    pub input: Input,
    /// What the edge's run has read.
    pub reads: Versions,
    /// What follows from that.
    pub then: Then,
}

/// What a run does if its reads are current.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Then {
    /// It goes on, and writes none but these.
    Keys(Keys),
    /// It has ended, and wrote this.
    Values(Writes),
    /// It could not go on at the edge. It meant to write these.
    Unknown(Keys),
}

impl Then {
    pub(crate) fn keys(&self) -> Keys {
        match self {
            Self::Keys(keys) | Self::Unknown(keys) => keys.clone(),
            Self::Values(writes) => writes.keys().cloned().collect(),
        }
    }
}

impl Call {
    /// Whether a run can have made it. Others might not fit into a record.
    pub(crate) fn is_within_limits(&self) -> bool {
        let keys = self.then.keys();
        self.input.is_within_limits()
            && self.reads.len().max(keys.len()) <= KEYS_OF_CALL
            && self.reads.keys().chain(&keys).all(|key| key.len() <= KEY_BYTES)
            && !matches!(&self.then, Then::Values(writes) if bytes_of_writes(writes) > WRITE_BYTES)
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
    /// About how large it is.
    #[must_use]
    pub fn bytes(&self) -> usize {
        match self {
            Self::Call(call) => call.bytes(),
            Self::Done { writes, .. } => OVERHEAD + bytes_of_writes(writes),
            Self::Finish { .. } => OVERHEAD,
        }
    }
}

/// From a leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// The first on a connection: requests may come.
    Welcome(Lineage),
    /// It still leads, and has come to this place.
    Alive(Place),
    /// What has come of a call.
    Verdict {
        /// The call.
        exec: Exec,
        /// The copy that is answered.
        copy: u32,
        /// Where the leader is.
        place: Place,
        /// It.
        verdict: Verdict,
    },
    /// The edge's run of this intent wrote other bytes than the primary's, which counts.
    Differs(Exec),
    /// Values as of this place that were just written, for a cache that has their keys. Any may be left out.
    Written(Place, Vec<(Key, Versioned)>),
}

/// See [`Answer::Verdict`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    /// The edge's run counts, and its writes have this version.
    Valid(Place),
    /// A run of the primary counts.
    Ran {
        /// For the user.
        reply: Reply,
        /// For the cache. It may be left out.
        fresh: Vec<(Key, Versioned)>,
    },
    /// Too many calls wait. This copy does nothing.
    Busy,
    /// The primary cannot tell whether the call has counted before. This copy does nothing.
    Old,
}

impl Answer {
    /// About how large it is.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let (reply, values) = match self {
            Self::Verdict { verdict: Verdict::Ran { reply, fresh }, .. } => (reply.bytes(), &fresh[..]),
            Self::Written(_, values) => (0, &values[..]),
            _ => return OVERHEAD,
        };
        OVERHEAD + reply + values.iter().map(|(key, held)| bytes_of(key, held.value.as_ref())).sum::<usize>()
    }
}

/// How a leader's log came to be. A log that was restored from a backup gives places a second time, and edges tell that by this.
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
