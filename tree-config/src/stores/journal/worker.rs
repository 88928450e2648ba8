//! The writer thread: group commit and journal compaction.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;

use tokio::sync::{mpsc, oneshot};

use super::file::{AppendError, Journal, push_transaction, write_snapshot};
use super::folder::Folder;
use super::{GONE, OpenError, Shared};
use crate::key::Key;
use crate::metadata::{CommitError, Revision};
use crate::transaction::Transaction;

/// The maximum number of transactions per sync.
const MAX_BATCH: usize = 256;

type Answer = Result<Revision, CommitError>;
type Refused = (oneshot::Sender<Answer>, CommitError);

/// A transaction that a caller waits for.
pub(super) struct Job {
    pub(super) transaction: Transaction,
    pub(super) answer: oneshot::Sender<Answer>,
}

pub(super) struct Worker {
    pub(super) folder: Folder,
    pub(super) journal: Journal,
    pub(super) shared: Arc<Shared>,
    /// After a failed compaction, the journal length in bytes above which it is tried again.
    compact_above: u64,
}

impl Worker {
    /// Locks the folder and reads its journal.
    pub(super) fn open(path: &Path) -> Result<Self, OpenError> {
        let folder = Folder::lock(path)?;
        let (journal, state) = folder.open_journal()?;
        let shared = Arc::new(Shared::new(path, state));
        Ok(Self { folder, journal, shared, compact_above: 0 })
    }

    pub(super) fn run(mut self, mut waiting: mpsc::Receiver<Job>) {
        let mut batch = Vec::with_capacity(MAX_BATCH);
        while waiting.blocking_recv_many(&mut batch, MAX_BATCH) > 0 {
            self.commit(std::mem::take(&mut batch));
            self.compact();
        }
    }

    /// Writes, syncs, publishes and acknowledges a batch, with the same results as committing its transactions one by
    /// one.
    pub(super) fn commit(&mut self, batch: Vec<Job>) {
        if let Some(why) = self.shared.read().stopped.clone() {
            return fail(batch, &CommitError::Unavailable { what: self.shared.what(), why });
        }
        let (lines, accepted, refused) = self.validate(batch);
        let outcome = if lines.is_empty() { Ok(()) } else { self.journal.append(&lines) };
        match outcome {
            Ok(()) => self.publish(accepted),
            Err(AppendError::Undone(error)) => {
                let why = format!("{error}. Free space on its disk, or repair it, and try again");
                fail(accepted, &CommitError::Refused { what: self.shared.what(), why });
            }
            Err(AppendError::InDoubt(error)) => {
                let why = format!("its disk failed: {error}. Check the disk, then restart the process");
                self.shared.stop(&why);
                fail(accepted, &CommitError::Unknown { what: self.shared.what(), why });
            }
        }
        // Send refusals after publishing, so that a caller who rereads sees the conflicting write.
        for (answer, error) in refused {
            let _ = answer.send(Err(error));
        }
    }

    /// Checks each transaction's conditions, allowing for those accepted earlier in the batch, and encodes the accepted
    /// ones.
    fn validate(&self, batch: Vec<Job>) -> (Vec<u8>, Vec<Job>, Vec<Refused>) {
        let (mut lines, mut accepted, mut refused) = (Vec::new(), Vec::new(), Vec::new());
        let inner = self.shared.read();
        let mut revision = inner.state.revision();
        // The versions written by accepted transactions, overlaid on the state.
        let mut changed: HashMap<Key, Option<Revision>> = HashMap::new();
        for Job { transaction, answer } in batch {
            let version = |key: &Key| changed.get(key).copied().unwrap_or_else(|| inner.state.version(key));
            if let Some((key, _)) = transaction.conditions.iter().find(|(key, wanted)| version(key) != *wanted) {
                refused.push((answer, CommitError::Conflict { key: key.clone() }));
                continue;
            }
            let before = lines.len();
            if let Err(e) = push_transaction(&mut lines, revision.next(), self.journal.size(), &transaction) {
                lines.truncate(before);
                refused.push((answer, CommitError::Refused { what: self.shared.what(), why: e.to_string() }));
                continue;
            }
            revision = revision.next();
            changed.extend(transaction.puts.iter().map(|(key, _)| (key.clone(), Some(revision))));
            changed.extend(transaction.deletes.iter().map(|key| (key.clone(), None)));
            accepted.push(Job { transaction, answer });
        }
        (lines, accepted, refused)
    }

    /// Makes durable transactions visible, then acknowledges them.
    fn publish(&self, accepted: Vec<Job>) {
        let mut answers = Vec::with_capacity(accepted.len());
        let mut inner = self.shared.write();
        for Job { transaction, answer } in accepted {
            answers.push((answer, inner.apply(transaction.into())));
        }
        drop(inner);
        self.shared.wake.send_replace(());
        for (answer, revision) in answers {
            // Fails only if the caller has stopped waiting.
            let _ = answer.send(Ok(revision));
        }
    }

    /// Replaces the journal with a snapshot if that is due.
    fn compact(&mut self) {
        if self.journal.size() <= self.compact_above {
            return;
        }
        let inner = self.shared.read();
        self.compact_above = 0;
        if inner.stopped.is_some() || !self.journal.is_compaction_due(&inner.state) {
            return;
        }
        // Holding the read lock blocks no reader, because this thread is the only writer.
        let next = self.folder.write_next(|file| write_snapshot(&inner.state, file));
        drop(inner);
        match next {
            Ok(journal) => match self.folder.install(journal) {
                Ok(journal) => self.journal = journal,
                // A crash could bring back the old journal, losing any commits appended to the new one.
                Err(error) => self.shared.stop(&format!(
                    "its new journal could not be installed: {error}. Check the disk, then restart the process"
                )),
            },
            // The disk may be full. The old journal is still valid, so retry after it has grown further.
            Err(_) => self.compact_above = self.journal.size() + self.journal.size() / 4,
        }
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        // Stop the store even after a panic, so that watchers do not wait forever.
        self.shared.stop(GONE);
    }
}

fn fail(jobs: Vec<Job>, error: &CommitError) {
    for job in jobs {
        let _ = job.answer.send(Err(error.clone()));
    }
}
