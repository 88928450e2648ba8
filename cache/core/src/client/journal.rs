//! A cache's disk: a checkpoint of its state and the changes since. A new checkpoint is written once those are larger
//! than it.
//!
//! A checkpoint needs space beside the one that it replaces. If it fails, smaller [extents](Extent) are tried. They
//! omit objects only from the disk, so a transient failure costs nothing in memory.
//!
//! | bytes of a save | |
//! |---|---|
//! | 1 | the format: 1; 3 once there are lists, deletions or created names; 5 for a checkpoint with texts or authors |
//! | 8 | SipHash of the rest |
//! | the rest | changes, in postcard |

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use flexlog_planted::planted_bug;

use super::Ticket;
use super::state::{Change, State};
use crate::message::Update;
use crate::{Millis, Scope, Secret, frame};

const FORMAT: u8 = 1;
/// Format 2 is not assigned.
const EXTENDED_FORMAT: u8 = 3;
/// Format 4 is not assigned to saves.
const AUTHORS_FORMAT: u8 = 5;
/// The overhead of a save, so that a start does not read very many small ones.
const SAVE_OVERHEAD_BYTES: usize = 1 << 10;
const MIN_CHECKPOINT_BYTES: usize = 64 << 10;
const RETRY_DELAY: Millis = 1000;
/// The longest time until a full checkpoint is tried again.
const MAX_BACKOFF: Millis = 60_000;
/// The disk counts as broken once saves have failed for this long.
const BROKEN_AFTER: Millis = 4000;

/// The objects that a checkpoint contains. It always has the queue.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Extent {
    #[default]
    All,
    /// Those that are held or have queued writes.
    Needed,
    /// None.
    Queue,
}

/// Bytes for the disk. They must be written in one step.
#[derive(Debug, Clone)]
pub struct Save {
    /// The encoded changes.
    pub bytes: Vec<u8>,
    /// Whether they atomically replace all earlier saves. Otherwise they are appended.
    pub is_whole: bool,
}

/// A disk that cannot be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum LoadError {
    /// A later release wrote it.
    #[error(
        "it has format {0}, and this release reads format {FORMAT}: update the cache \
         (it also reads {EXTENDED_FORMAT} and {AUTHORS_FORMAT})"
    )]
    Newer(u8),
    /// Its checksum or its contents are invalid.
    #[error("it is damaged: delete it to start over, which loses the writes that were not sent")]
    Damaged,
}

/// A position in the journal: the number of changes, and the last ticket among them.
#[derive(Debug, Clone, Copy, Default)]
struct Progress {
    changes: u64,
    ticket: Ticket,
}

#[derive(Debug, Default)]
pub(super) struct Journal {
    has_disk: bool,
    /// Changes that no save has yet.
    buffer: Vec<u8>,
    /// The last change, if it is a heartbeat. It is saved with the next other change.
    last_heartbeat: Option<Box<Update>>,
    changes: u64,
    /// The save in flight, and whether it is a checkpoint.
    saving: Option<(Progress, bool)>,
    saved: Progress,
    /// No transaction is sent until this many changes are saved.
    barrier: u64,
    /// The bytes that may be appended before a checkpoint is due.
    append_budget: usize,
    extent: Extent,
    /// The scopes that the last checkpoint lacks.
    omitted: BTreeSet<Scope>,
    /// When [`Extent::All`] is tried again.
    retry_at: Option<Millis>,
    backoff: Millis,
    failing_since: Option<Millis>,
    is_broken: bool,
    /// Why held objects or transactions cannot be saved.
    problem: Option<String>,
}

/// The key depends on the format, so that damage cannot turn one format into another.
fn checksum(format: u8, bytes: &[u8]) -> [u8; 8] {
    Secret([format - FORMAT; 16]).number(bytes).to_le_bytes()
}

impl Journal {
    pub(super) fn load(saves: &[impl AsRef<[u8]>], has_disk: bool) -> Result<(State, Self), LoadError> {
        let mut state = State::default();
        let mut journal = Self { has_disk, ..Self::default() };
        let mut is_first = true;
        for save in saves.iter().map(AsRef::as_ref) {
            let mut rest = match save.split_first_chunk::<9>() {
                Some((&[format @ (FORMAT | EXTENDED_FORMAT | AUTHORS_FORMAT), sum @ ..], rest))
                    if sum == checksum(format, rest) =>
                {
                    rest
                }
                Some((&[format, ..], _)) if format > FORMAT && !matches!(format, EXTENDED_FORMAT | AUTHORS_FORMAT) => {
                    return Err(LoadError::Newer(format));
                }
                _ => return Err(LoadError::Damaged),
            };
            journal.update_budget(save.len(), is_first);
            while !rest.is_empty() {
                let change;
                (change, rest) = postcard::take_from_bytes(rest).map_err(|_| LoadError::Damaged)?;
                let is_checkpoint = matches!(change, Change::Whole(_));
                if is_checkpoint != std::mem::take(&mut is_first) {
                    return Err(LoadError::Damaged);
                }
                state.apply(change);
                if is_checkpoint && save[0] != AUTHORS_FORMAT {
                    state.assume_authorship();
                }
            }
        }
        journal.saved.ticket = state.last;
        Ok((state, journal))
    }

    /// A journal that begins with a checkpoint, on a disk that has all transactions up to `saved`.
    pub(super) fn replacing(saved: Ticket, has_queue: bool) -> Self {
        let saved = Progress { changes: 0, ticket: saved };
        Self { has_disk: true, changes: 1, saved, barrier: has_queue.into(), ..Self::default() }
    }

    fn update_budget(&mut self, bytes: usize, is_whole: bool) {
        self.append_budget = if is_whole {
            bytes.max(MIN_CHECKPOINT_BYTES)
        } else {
            self.append_budget.saturating_sub(bytes + SAVE_OVERHEAD_BYTES)
        };
    }

    pub(super) fn record(&mut self, change: &Change, state: &State) {
        if !self.has_disk {
            return;
        }
        if let Change::Updated(update) = change {
            if !update.has_news() {
                self.last_heartbeat = Some(update.clone());
                return;
            }
            planted_bug!(TornSave => {
                return self.append(&Change::Updated(Box::new(Update { runs: Vec::new(), ..*update.clone() })))
            });
        }
        self.append(change);
        // After a crash, a site must not receive a refused transaction in full, nor a run under another day.
        let assigns_day = matches!(change, Change::Welcomed(..)) && state.queue.iter().any(|it| it.run.day.is_none());
        if assigns_day || matches!(change, Change::Refused(..)) {
            self.barrier = self.changes;
        }
    }

    fn append(&mut self, change: &Change) {
        let last_heartbeat = self.last_heartbeat.take().map(Change::Updated);
        self.changes += 1;
        if self.append_budget > 0 {
            last_heartbeat.iter().chain([change]).for_each(|change| self.buffer.extend(frame::encode(change)));
        }
        if self.buffer.len() > self.append_budget {
            self.rewrite();
        }
    }

    /// Makes the next save a checkpoint, so that what the state has dropped leaves the disk.
    pub(super) fn rewrite(&mut self) {
        self.append_budget = 0;
        self.buffer = Vec::new();
        self.changes += u64::from(self.has_disk);
    }

    /// Brings the scopes around a name back to the disk, if they were omitted.
    pub(super) fn require(&mut self, name: &str) {
        if self.extent != Extent::Queue && Scope::around(name).any(|scope| self.omitted.contains(scope)) {
            self.rewrite();
        }
    }

    /// Forces a checkpoint if scopes were omitted. Call it before a change that assumes that the disk has all scopes.
    pub(super) fn rewrite_if_partial(&mut self) {
        if !self.omitted.is_empty() {
            self.rewrite();
        }
    }

    /// The extent of the next save, if one is due. An append is [`Extent::All`].
    pub(super) fn due(&mut self, now: Millis) -> Option<Extent> {
        if self.saving.is_some() {
            return None;
        }
        if let Some(at) = self.retry_at {
            if now >= at {
                if self.extent == Extent::Queue {
                    self.rewrite();
                }
                self.extent = Extent::All;
                self.retry_at = None;
            } else if self.failing_since.is_some() {
                return None;
            }
        }
        (!self.is_saved()).then_some(if self.append_budget == 0 { self.extent } else { Extent::All })
    }

    pub(super) fn next_save(&mut self, state: &State, omitted: BTreeSet<Scope>) -> Save {
        let is_whole = self.append_budget == 0;
        let mut changes = std::mem::take(&mut self.buffer);
        let mut format = if state.is_extended { EXTENDED_FORMAT } else { FORMAT };
        if is_whole {
            self.last_heartbeat = None;
            state.checkpoint(&omitted).iter().for_each(|change| changes.extend(frame::encode(change)));
            for change in &state.authorship(&|name| state.is_kept(name, &omitted)) {
                changes.extend(frame::encode(change));
            }
            if state.has_texts() {
                format = AUTHORS_FORMAT;
            }
            self.omitted = omitted;
        }
        let bytes = [&[format][..], &checksum(format, &changes), &changes].concat();
        self.update_budget(bytes.len(), is_whole);
        self.saving = Some((Progress { changes: self.changes, ticket: state.last }, is_whole));
        Save { bytes, is_whole }
    }

    pub(super) fn saved(&mut self, now: Millis, outcome: Result<(), String>) {
        let Some((progress, is_whole)) = self.saving.take() else { return };
        match outcome {
            Ok(()) => self.on_success(now, progress),
            Err(why) => self.on_failure(now, why, is_whole),
        }
    }

    fn on_success(&mut self, now: Millis, progress: Progress) {
        self.saved = progress;
        self.failing_since = None;
        self.is_broken = false;
        if self.omitted.is_empty() && self.retry_at.is_none() {
            self.extent = Extent::All;
        }
        if self.extent != Extent::Queue {
            self.problem = None;
            self.backoff = 0;
        }
        if self.extent != Extent::All && self.retry_at.is_none() {
            // The small checkpoint has freed space, so the held objects may fit at once.
            self.retry_at = Some(now + if self.extent == Extent::Queue { self.backoff } else { MAX_BACKOFF });
            self.backoff = (2 * self.backoff).clamp(RETRY_DELAY, MAX_BACKOFF);
        }
    }

    fn on_failure(&mut self, now: Millis, why: String, was_whole: bool) {
        // The save may be on the disk or not, so nothing can be appended to it.
        self.rewrite();
        self.retry_at = None;
        let since = *self.failing_since.get_or_insert(now);
        match self.extent {
            _ if !was_whole => return,
            Extent::All => return self.extent = Extent::Needed,
            Extent::Needed => self.extent = Extent::Queue,
            Extent::Queue => {
                self.retry_at = Some(now + RETRY_DELAY);
                self.is_broken = now >= since + BROKEN_AFTER;
            }
        }
        self.problem = Some(why);
    }

    /// Whether saves have failed for so long that transactions are sent without them.
    pub(super) fn is_broken(&self) -> bool {
        self.is_broken
    }

    /// Whether a change must be saved before any transaction is sent.
    pub(super) fn is_blocking(&self) -> bool {
        self.saved.changes < self.barrier
    }

    pub(super) fn is_saved(&self) -> bool {
        self.saved.changes == self.changes
    }

    pub(super) fn saved_ticket(&self, state: &State) -> Ticket {
        if self.has_disk { self.saved.ticket } else { state.last }
    }

    /// The last transaction that may be sent.
    pub(super) fn sendable(&self, state: &State) -> Ticket {
        if self.is_blocking() {
            return Ticket(0);
        }
        planted_bug!(RunOutlivesStart => return state.last);
        if self.is_broken { state.last } else { self.saved_ticket(state) }
    }

    pub(super) fn retry_at(&self) -> Option<Millis> {
        self.retry_at.filter(|_| self.saving.is_none())
    }

    pub(super) fn problem(&self) -> Option<&str> {
        self.problem.as_deref()
    }
}
