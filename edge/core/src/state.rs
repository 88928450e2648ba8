//! The state that results from a domain's records.

use flexlog_planted::planted_bug;
use imbl::{OrdMap, Vector};
use serde::{Deserialize, Serialize};

use crate::call::{Exec, Reply};
use crate::data::{Data, ENTRY_BYTES, Place, Versioned, Writes};
use crate::message::{Lineage, Verdict};
use crate::record::{Body, Commit, Home, Intent, Number, Record, Term, to_bytes};
use crate::reserved::{DATE, expiry_key};
use crate::view::View;

/// The maximum number of terms in a lineage. An edge that has missed more empties its cache.
const MAX_TERMS: usize = 64;
/// The log's overhead for one record.
const RECORD_BYTES: u64 = 64;

/// A domain as of a record. A clone is a snapshot, and takes constant time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct State {
    pub(crate) head: Head,
    pub(crate) data: Data,
    pub(crate) intents: OrdMap<Exec, OpenIntent>,
    /// The last commits, for copies of their calls.
    pub(crate) commits: OrdMap<Exec, CommitSummary>,
    /// The ids of those commits, the oldest first.
    pub(crate) commit_order: Vector<Exec>,
    commit_bytes: usize,
    max_commit_bytes: usize,
}

/// The metadata of a [`State`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Head {
    pub(crate) home: Home,
    /// The last record in the home's color.
    pub(crate) last: Option<Number>,
    pub(crate) place: Place,
    /// The place of the last commit that is not kept.
    pub(crate) forgotten: Place,
    pub(crate) leader: Option<String>,
    terms: Vec<(Term, Place)>,
    /// Earlier homes, each with its `Moved`.
    pub(crate) former: Vec<(Home, Number)>,
    /// The bytes appended since the last checkpoint.
    pub(crate) log_bytes: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct OpenIntent {
    pub(crate) intent: Intent,
    pub(crate) place: Place,
    /// The data at its record, with what it reads and its module.
    pub(crate) snapshot: Data,
}

impl OpenIntent {
    /// The data as the intent's run has seen it.
    pub(crate) fn view(&self) -> View<'_> {
        View { data: &self.snapshot, date: self.intent.reads.get(DATE).map_or(0, |date| date.0) }
    }
}

/// The retained summary of a commit.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CommitSummary {
    place: Place,
    version: Place,
    pub(crate) reply: Option<Reply>,
    /// The digest of the writes of an intent that the primary has finished.
    pub(crate) digest: Option<Digest>,
}

pub(crate) type Digest = [u8; 32];

pub(crate) fn digest(writes: &Writes) -> Digest {
    blake3::hash(&to_bytes(writes)).into()
}

impl CommitSummary {
    pub(crate) fn verdict(&self) -> Verdict {
        self.reply.clone().map_or(Verdict::Valid(self.version), |reply| Verdict::Ran { reply, fresh: Vec::new() })
    }

    fn bytes(&self) -> usize {
        2 * ENTRY_BYTES + self.reply.as_ref().map_or(0, Reply::bytes)
    }
}

impl State {
    /// The state of a domain without records. It will retain `max_commit_bytes` of commits.
    #[must_use]
    pub fn new(home: Home, max_commit_bytes: usize) -> Self {
        let head = Head {
            home,
            last: None,
            place: Place::default(),
            forgotten: Place::default(),
            leader: None,
            terms: Vec::new(),
            former: Vec::new(),
            log_bytes: 0,
        };
        Self {
            head,
            data: Data::default(),
            intents: OrdMap::new(),
            commits: OrdMap::new(),
            commit_order: Vector::new(),
            commit_bytes: 0,
            max_commit_bytes,
        }
    }

    /// The values, without the pending writes of open intents.
    #[must_use]
    pub fn data(&self) -> &Data {
        &self.data
    }

    /// The place of the last record.
    #[must_use]
    pub fn place(&self) -> Place {
        self.head.place
    }

    /// Applies the next record, whose encoding has `bytes` bytes.
    pub fn apply(&mut self, number: Number, Record { term, place, body }: Record, bytes: usize) {
        let head = &mut self.head;
        head.last = Some(number);
        head.place = place;
        head.log_bytes += RECORD_BYTES + bytes as u64;
        match body {
            Body::Lead(address) if address.is_empty() => head.leader = None,
            Body::Lead(address) => {
                head.leader = Some(address);
                head.terms.push((term, place));
                head.terms.drain(..head.terms.len().saturating_sub(MAX_TERMS));
            }
            Body::Beat => {}
            Body::Intent(intent) => {
                self.intents.insert(intent.exec, OpenIntent { intent, place, snapshot: self.data.clone() });
            }
            Body::Commit(commit) => match commit.expiry_mark() {
                Some(date) => self.data.mark_expired(date, place),
                None => self.commit(commit, place),
            },
            Body::Checkpoint(_) => head.log_bytes = 0,
            Body::Moved(to) => {
                head.former.push((std::mem::replace(&mut head.home, to), number));
                head.last = None;
                head.leader = None;
                planted_bug!(MovedVersion => head.place = Place::default());
            }
        }
    }

    fn commit(&mut self, Commit { exec, writes, reply }: Commit, place: Place) {
        let intent = self.intents.remove(&exec);
        let version = intent.as_ref().map_or(place, |intent| intent.place);
        let digest = (intent.is_some() && reply.is_some()).then(|| digest(&writes));
        // A write replaces the key's expiry time too. A new one is among the writes.
        for key in writes.keys() {
            if self.data.expiry(key).is_some() {
                self.data.set(expiry_key(key), Versioned::default());
            }
        }
        for (key, value) in writes {
            planted_bug!(RebornKey => let version = self.data.get(&key).version.max(Place(1 << 40)).next());
            self.data.set(key, Versioned::written(value, version));
        }
        self.retain_commit(exec, CommitSummary { place, version, reply, digest });
    }

    pub(crate) fn retain_commit(&mut self, exec: Exec, summary: CommitSummary) {
        self.commit_bytes += summary.bytes();
        self.commits.insert(exec, summary);
        self.commit_order.push_back(exec);
        while self.commit_bytes > self.max_commit_bytes
            && let Some(oldest) = self.commit_order.pop_front()
        {
            if let Some(summary) = self.commits.remove(&oldest) {
                self.commit_bytes -= summary.bytes();
                self.head.forgotten = summary.place;
            }
        }
    }

    pub(crate) fn lineage(&self) -> Lineage {
        Lineage { terms: self.head.terms.clone(), place: self.head.place }
    }
}
