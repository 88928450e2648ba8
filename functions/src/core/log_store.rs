//! The state store as a state machine over a color of its own. Every worker applies all records to its cache.
//!
//! ```text
//!  trimmed ┆ puts puts commit │ puts part part commit │ puts
//!          ┆ one generation   │ another               │ the open one
//! ```
//!
//! *Puts* have no condition: each worker decides alike whether they take effect. A *commit* is conditional on the
//! previous one, so only puts can come between its planning and its place in the log. It moves the floor, removes
//! cells, or copies the oldest cells forward, and it names the *start*: a point from which a replay finds every cell.
//!
//! A replay from the start may accept a put that the others refused, because it lacks the cell that was in the way.
//! That cell is copied, overwritten or removed later in the log, which corrects the replay. So it equals the others
//! once it has applied the commit that named its start.

mod format;
#[cfg(test)]
mod tests;

use flexlog_planted::planted_bug;
use flexlog_protocol::SeqNum;
use serde::{Deserialize, Serialize};

pub(crate) use self::format::{Changes, Entry, Head, Mark, Value, Version, full_key};

/// Why an operation on the color or the cache failed.
#[derive(Clone, Debug)]
pub(crate) struct Failed(pub String);

impl<E: std::error::Error> From<E> for Failed {
    fn from(error: E) -> Self {
        Self(error.to_string())
    }
}

/// A cell, and the beginning of the generation that has its last copy.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Cached {
    pub value: Value,
    pub home: Mark,
}

/// A worker's copy of the cells.
pub(crate) trait Cells {
    fn find(&self, key: &str) -> Result<Option<Cached>, Failed>;
    fn replace(&mut self, key: &str, before: Option<&Cached>, after: Option<&Cached>) -> Result<(), Failed>;
}

/// The sizes of compaction, in bytes.
#[derive(Clone, Copy)]
pub(crate) struct Sizes {
    /// Garbage that is not worth a compaction.
    pub slack: u64,
    /// The cells that one commit copies.
    pub step: u64,
}

/// A planned commit.
pub(crate) struct Commit {
    /// Its condition: the number of the last commit.
    pub after: Option<u64>,
    pub floor: u64,
    pub start: Mark,
    pub changes: Changes,
}

/// Everything but the cells. Sequence numbers are raw.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct State {
    /// The number and the nonce of the last applied record.
    pub last: Option<(u64, u64)>,
    /// The beginning of the open generation.
    pub generation: Mark,
    pub start: Mark,
    /// The number of the last part in the open generation: some worker is writing a commit.
    pub last_part: Option<u64>,
    /// The bytes of all records so far.
    offset: u64,
    /// The bytes of all cells.
    live: u64,
    /// The cells may be wrong until this commit is applied.
    whole_at: Option<u64>,
}

impl State {
    /// The state of an empty cache that replays from the start that this commit names.
    pub fn replaying(commit: u64, start: Mark) -> Self {
        planted_bug!(ReplayForgetsFloor => let start = Mark { floor: 0, ..start });
        Self { generation: start, start, offset: start.offset, whole_at: Some(commit), ..Self::default() }
    }

    pub fn is_whole(&self) -> bool {
        self.generation.commit >= self.whole_at
    }

    /// All records below this number are applied.
    pub fn next(&self) -> SeqNum {
        let last = self.last.map(|(number, _)| number).or(self.start.commit);
        last.map_or(SeqNum::MIN, |last| SeqNum::from_raw(last).above())
    }

    pub fn floor(&self) -> SeqNum {
        SeqNum::from_raw(self.generation.floor)
    }

    /// Applies the next record. Returns which of its puts took effect, unless the cells were not whole.
    pub fn apply(&mut self, cells: &mut impl Cells, entry: &Entry) -> Result<Option<Vec<bool>>, Failed> {
        debug_assert!(entry.number >= self.next().to_raw());
        let was_whole = self.is_whole();
        let changes = entry.changes()?;
        for (key, value) in changes.copies {
            // A replay may have accepted another value with the same version.
            let wins_tie = true;
            planted_bug!(CopyLosesTie => let wins_tie = false);
            self.merge(cells, &key, value, wins_tie)?;
        }
        let mut outcomes = Vec::with_capacity(changes.puts.len());
        for (key, value) in changes.puts {
            outcomes.push(value.version.0 >= self.generation.floor && self.merge(cells, &key, value, false)?);
        }
        for (key, value) in changes.advanced {
            self.merge(cells, &key, value, false)?;
        }
        for (key, version) in changes.removals {
            if let Some(before) = cells.find(&key)?.filter(|before| before.value.version <= version) {
                self.live -= before.value.bytes(&key);
                cells.replace(&key, Some(&before), None)?;
            }
        }

        self.last = Some((entry.number, entry.nonce));
        self.offset += entry.bytes;
        match entry.head {
            Head::Puts => {}
            Head::Part => self.last_part = Some(entry.number),
            Head::Commit { floor, start, .. } => {
                self.generation = Mark { commit: Some(entry.number), floor, offset: self.offset };
                self.start = start;
                self.last_part = None;
            }
        }
        Ok(was_whole.then_some(outcomes))
    }

    /// Writes a cell unless a newer one exists.
    fn merge(&mut self, cells: &mut impl Cells, key: &str, value: Value, wins_tie: bool) -> Result<bool, Failed> {
        let before = cells.find(key)?;
        if let Some(Cached { value: before, .. }) = &before {
            if before.version > value.version || (before.version == value.version && !wins_tie) {
                return Ok(false);
            }
            self.live -= before.bytes(key);
        }
        self.live += value.bytes(key);
        cells.replace(key, before.as_ref(), Some(&Cached { value, home: self.generation }))?;
        Ok(true)
    }

    /// A commit that moves neither the floor nor the start.
    pub fn commit(&self, changes: Changes) -> Commit {
        debug_assert!(self.is_whole());
        Commit { after: self.generation.commit, floor: self.generation.floor, start: self.start, changes }
    }

    /// Whether the log has half as much again as the cells. The rest of its bound is for copies and writes in flight.
    pub fn needs_compaction(&self, sizes: Sizes) -> bool {
        self.offset - self.start.offset > self.live + self.live / 2 + sizes.slack
    }

    /// One step of compaction. `oldest` has all cells, in the order of their homes.
    pub fn compaction(
        &self,
        oldest: impl Iterator<Item = Result<(String, Cached), Failed>>,
        sizes: Sizes,
    ) -> Result<Commit, Failed> {
        // The open generation stays, since puts may still join it.
        let mut commit = Commit { start: self.generation, ..self.commit(Changes::default()) };
        let target = self.live + self.live / 4 + sizes.slack / 2;
        let mut copied = 0;
        for cell in oldest {
            let (key, Cached { value, home }) = cell?;
            if home == self.generation || copied >= sizes.step || self.offset + copied - home.offset <= target {
                commit.start = home;
                break;
            }
            copied += value.bytes(&key);
            commit.changes.copies.push((key, value));
        }
        Ok(commit)
    }
}
