//! A voter's journal, format 6: its vote, snapshot and log in one file, in the line format of
//! [`crate::stores::journal::file`].
//!
//! | part | what it is |
//! |---|---|
//! | line 1 | `{"flexlog-metadata":6,"group":G,"id":I,"vote":…,"snapshot":…,"bytes":B,"tenures":…}` |
//! | the next B bytes | the snapshot: a whole journal of format 3 or 10 |
//! | every other line | `{"durable":D,"change":…,"marks":…}`: a vote, entries or a truncation, and [`Marks`] |
//!
//! It has the same file name as an unreplicated journal, so one rename converts a folder, and older programs refuse it.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};

use flexlog_protocol::ClusterId;
use openraft::EntryPayload;
use serde::{Deserialize, Serialize};

use super::marks::{Mark, Marks};
use super::stamps::Tenure;
use super::wire::with_snapshot_id;
use super::{Entry, Id, LeaderId, LogId, Membership, Outcome, SnapshotMeta, Vote, random_id};
use crate::key::{Key, Value};
use crate::metadata::Versioned;
use crate::record::{VOTER_FORMAT, Voter};
use crate::stores::journal::file::{self, push};
use crate::stores::journal::folder::Folder;
use crate::stores::journal::state::State;
use crate::stores::journal::{Inner, OpenError};

#[derive(Serialize, Deserialize)]
struct Header {
    #[serde(rename = "flexlog-metadata")]
    format: u32,
    group: Id,
    id: Id,
    vote: Option<Vote>,
    #[serde(serialize_with = "with_snapshot_id")]
    snapshot: SnapshotMeta,
    bytes: u64,
    /// Earlier releases drop them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    tenures: Vec<Tenure>,
}

#[derive(Serialize, Deserialize)]
struct Line<C> {
    durable: u64,
    change: C,
    /// Release `776c075` neither writes nor reads them.
    #[serde(default, skip_serializing_if = "Marks::is_empty")]
    marks: Marks,
}

/// A change that is appended to the journal.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Change {
    Vote(Vote),
    Append(Vec<Entry>),
    /// Removes the entries from this index on.
    Truncate(u64),
}

impl Change {
    /// Encodes it for a journal whose first `durable` bytes are synced.
    pub(super) fn line(&self, durable: u64, marks: Marks) -> io::Result<Vec<u8>> {
        let mut line = Vec::new();
        push(&mut line, &Line { durable, change: self, marks }).map(|()| line)
    }
}

/// The decoded contents of a journal.
#[derive(Clone, Debug)]
pub(super) struct Contents {
    pub(super) group: Id,
    pub(super) id: Id,
    pub(super) vote: Option<Vote>,
    pub(super) meta: SnapshotMeta,
    pub(super) snapshot: State,
    /// By index, without gaps. It may begin within the snapshot.
    pub(super) log: BTreeMap<u64, Entry>,
    /// The marks of the other members. They become durable with the next change.
    pub(super) marks: Marks,
    /// Of committed proposals, by leader. They become durable with the next snapshot.
    pub(super) tenures: Vec<Tenure>,
}

impl Contents {
    /// The contents for a new member of `group`.
    pub(super) fn empty(group: Id) -> Self {
        Self {
            group,
            id: random_id(),
            vote: None,
            meta: SnapshotMeta::default(),
            snapshot: State::default(),
            log: BTreeMap::new(),
            marks: Marks::new(),
            tenures: Vec::new(),
        }
    }

    /// The contents for the only member of a new group, as if a snapshot of `state` had been installed.
    pub(super) fn founding(voter: Voter, state: &State) -> io::Result<Self> {
        let empty = Self::empty(random_id());
        let first = LogId::new(LeaderId { term: 1, node_id: empty.id }, 1);
        let members = openraft::Membership::new(vec![[empty.id].into()], BTreeMap::from([(empty.id, voter)]));
        let last_membership = Membership::new(Some(first), members.map_err(io::Error::other)?);
        let meta = SnapshotMeta { last_log_id: Some(first), last_membership };
        Ok(Self { vote: Some(Vote::new(1, empty.id)), meta, snapshot: state.clone(), ..empty })
    }

    pub(super) fn change(&mut self, change: Change) {
        match change {
            Change::Vote(vote) => self.vote = Some(vote),
            Change::Append(entries) => {
                for entry in entries {
                    if let EntryPayload::Membership(members) = &entry.payload {
                        self.marks.retain(|id, _| members.get_node(id).is_some());
                    }
                    self.log.insert(entry.log_id.index, entry);
                }
            }
            Change::Truncate(index) => drop(self.log.split_off(&index)),
        }
    }

    pub(super) fn last_log_id(&self) -> Option<LogId> {
        self.log.last_key_value().map(|(_, entry)| entry.log_id).max(self.meta.last_log_id)
    }

    pub(super) fn own_mark(&self) -> Mark {
        self.vote.map(|vote| Mark::new(vote, self.last_log_id())).unwrap_or_default()
    }

    /// Whether the newest membership, committed or not, makes this member a voter.
    pub(super) fn is_voter(&self) -> bool {
        let members = self.after_snapshot().fold(self.meta.last_membership.membership(), |last, entry| {
            if let EntryPayload::Membership(members) = &entry.payload { members } else { last }
        });
        members.voter_ids().any(|id| id == self.id)
    }

    /// The last entry that the marks prove to be committed. The journal does not record commits.
    pub(super) fn proven_commit(&self) -> Option<LogId> {
        let mut marks = self.marks.clone();
        marks.insert(self.id, self.own_mark());
        let mut members = self.meta.last_membership.membership();
        let mut commit = self.meta.last_log_id;
        for entry in self.after_snapshot() {
            if let EntryPayload::Membership(next) = &entry.payload {
                members = next;
            }
            let has_entry = |id: &&Id| marks.get(*id).is_some_and(|mark| mark.acknowledges(entry.log_id));
            let groups = members.get_joint_config();
            if !groups.is_empty()
                && groups.iter().all(|voters| voters.iter().filter(has_entry).count() > voters.len() / 2)
            {
                commit = Some(entry.log_id);
            }
        }
        commit
    }

    /// Whether a log with the entry `theirs` lacks the entry `commit` of this one.
    pub(super) fn is_contradicted(&self, commit: LogId, theirs: LogId) -> bool {
        let is_after_snapshot = self.meta.last_log_id.is_none_or(|last| last.index < theirs.index);
        let differs = is_after_snapshot && self.log.get(&theirs.index).is_some_and(|own| own.log_id != theirs);
        theirs.index <= commit.index && (differs || theirs.leader_id > commit.leader_id)
    }

    fn after_snapshot(&self) -> impl Iterator<Item = &Entry> {
        self.log.range(self.meta.last_log_id.map_or(0, |last| last.index + 1)..).map(|(_, entry)| entry)
    }

    /// The state after all entries, committed or not.
    pub(super) fn replay(&self) -> State {
        let mut inner = Inner::new(self.snapshot.clone());
        for entry in self.after_snapshot() {
            apply(&mut inner, entry.clone());
        }
        inner.state
    }

    /// Writes a compacted journal, and returns its length in bytes.
    pub(super) fn write(&self, to: &mut dyn Write) -> io::Result<u64> {
        let Self { group, id, vote, .. } = *self;
        let (snapshot, bytes, mut header) = (self.meta.clone(), file::snapshot_bytes(&self.snapshot)?, Vec::new());
        let tenures = self.tenures.clone();
        push(&mut header, &Header { format: VOTER_FORMAT, group, id, vote, snapshot, bytes, tenures })?;
        let durable = header.len() as u64 + bytes;
        let log = Change::Append(self.after_snapshot().cloned().collect()).line(durable, self.marks.clone())?;
        to.write_all(&header)?;
        file::write_snapshot(&self.snapshot, to)?;
        to.write_all(&log)?;
        Ok(durable + log.len() as u64)
    }

    /// Decodes the journal `file`. Also returns the length of its valid prefix; the rest is a write torn by a crash.
    pub(super) fn scan(file: &Path, bytes: &[u8]) -> Result<(Self, u64), OpenError> {
        let damage = |at: usize, why: String| {
            let line = 1 + bytes[..at].iter().filter(|byte| **byte == b'\n').count();
            OpenError::DamagedCopy { file: file.to_owned(), line, why }
        };
        let first = bytes.split_inclusive(|byte| *byte == b'\n').next().unwrap_or_default();
        let Header { group, id, vote, snapshot: meta, bytes: length, tenures, .. } =
            file::parse(first).map_err(|why| damage(0, why))?;
        let length = usize::try_from(length).unwrap_or(usize::MAX);
        let snapshot = bytes[first.len()..].get(..length).filter(|text| str::from_utf8(text).is_ok());
        let snapshot = snapshot.ok_or_else(|| damage(first.len(), "the snapshot is truncated or not UTF-8".into()))?;
        let (snapshot, _) = match file::scan(file, snapshot) {
            Err(OpenError::Damaged { file, line, why }) => Err(OpenError::DamagedCopy { file, line: line + 1, why }),
            scanned => scanned,
        }?;

        let mut contents = Self { group, id, vote, meta, snapshot, log: BTreeMap::new(), marks: Marks::new(), tenures };
        let mut good = first.len() + length;
        for piece in bytes[good..].split_inclusive(|byte| *byte == b'\n') {
            match file::parse::<Line<Change>>(piece) {
                Ok(line) => {
                    contents.change(line.change);
                    contents.marks = line.marks;
                }
                Err(_)
                    if file::is_torn(piece, good) && file::durable(&bytes[good..], b"{\"durable\":") <= good as u64 =>
                {
                    break;
                }
                Err(why) => return Err(damage(good, why)),
            }
            good += piece.len();
        }
        Ok((contents, good as u64))
    }
}

/// The cluster that a state belongs to; `None` if it has no cluster record yet.
pub(super) fn cluster_of(state: &State) -> Option<ClusterId> {
    if let Value::Cluster(cluster) = state.get(&Key::Cluster)?.value { Some(cluster.id) } else { None }
}

/// Applies one entry to the state machine.
pub(super) fn apply(inner: &mut Inner, entry: Entry) -> Outcome {
    match entry.payload {
        EntryPayload::Normal(proposal) if proposal.leader == entry.log_id.leader_id => {
            let mut conditions = proposal.transaction.conditions.iter();
            match conditions.find(|(key, wanted)| inner.state.version(key) != *wanted) {
                Some((key, _)) => Outcome::Conflict(key.clone()),
                None => Outcome::Committed(inner.apply(proposal.transaction)),
            }
        }
        _ => Outcome::Ignored,
    }
}

/// Whether the journal in `folder` has a voter's header. The checksum is verified only when it is opened.
pub(super) fn is_of_voter(folder: &Path) -> bool {
    let mut first = Vec::new();
    let read = std::fs::File::open(folder.join("journal"))
        .and_then(|file| BufReader::new(file).take(64).read_until(b'\n', &mut first));
    let mark = format!("{{\"flexlog-metadata\":{VOTER_FORMAT},");
    read.is_ok() && first.get(9..).is_some_and(|json| json.starts_with(mark.as_bytes()))
}

/// Exports the newest of the voters' journals in `from` as an unreplicated store in `to`, which must have none. Returns
/// the chosen folder. The sources are only read, and may be in use.
///
/// The newest is the one that Raft would elect. Uncommitted entries are applied too, since their clients saw them as in
/// doubt. The export names no voters.
///
/// # Errors
/// Any [`OpenError`]; nothing is written then.
pub fn export<'a>(from: &'a [PathBuf], to: &Path) -> Result<&'a Path, OpenError> {
    let mut newest: Option<(Option<LogId>, &Path, Contents)> = None;
    for folder in from {
        let file = folder.join("journal");
        let refuse = |why| Err(OpenError::NotExported { path: file.clone(), why });
        let bytes = match std::fs::read(&file) {
            Ok(bytes) if is_of_voter(folder) => bytes,
            Ok(_) => return refuse("it is not a voter's copy. The root can start from it as it is"),
            Err(e) if e.kind() == io::ErrorKind::NotFound => {
                return refuse("it does not exist: name a voter's folder `metadata`");
            }
            Err(e) => return Err(OpenError::io("read", &file, e)),
        };
        let (contents, _) = Contents::scan(&file, &bytes)?;
        let last = contents.last_log_id();
        match &newest {
            Some((.., other)) if other.group != contents.group => {
                return refuse(if cluster_of(&other.replay()) == cluster_of(&contents.replay()) {
                    "an earlier export separates it from the folders before it: name only copies from after that export"
                } else {
                    "it is of another cluster than the folders before it: name only copies of one cluster"
                });
            }
            Some((other, ..)) if *other >= last => {}
            _ => newest = Some((last, folder, contents)),
        }
    }
    let none = || OpenError::NotExported { path: to.to_owned(), why: "no folder was named to export from" };
    let (_, folder, contents) = newest.ok_or_else(none)?;
    let mut state = contents.replay();
    if let Some(Versioned { version, value: Value::Cluster(mut cluster) }) = state.get(&Key::Cluster) {
        cluster.set_voters(&[]);
        state.restore(&Key::Cluster, version, &cluster.into());
    }
    if contents.last_log_id().is_none() {
        let why = "this voter never received the metadata: name the folder of another voter";
        return Err(OpenError::NotExported { path: folder.to_owned(), why });
    }
    Folder::lock(to)?.create_journal(|file| file::write_snapshot(&state, file))?;
    Ok(folder)
}
