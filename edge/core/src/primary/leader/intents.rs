//! An intent from its record to its one commit, which comes from its edge's `Done` or from a run on its snapshot.

use std::time::Duration;

use flexlog_planted::planted_bug;

use super::{Leader, Requester};
use crate::call::{Exec, Reply};
use crate::data::{Place, Writes, bytes_of_writes};
use crate::limits::WRITE_BYTES_OF_CALL;
use crate::message::{Answer, Verdict};
use crate::primary::chain::RETRY_DELAY;
use crate::primary::host::{Connection, Notice, Output, RunId};
use crate::primary::locks::Claim;
use crate::record::{Body, Commit};
use crate::reserved::lock_key;
use crate::run::{Outcome, Snapshot};
use crate::state::{Digest, digest};

/// An intent whose commit is not in the log yet.
#[derive(Debug, Default)]
pub(super) struct Open {
    stage: Stage,
    /// The edge that waits for the primary's run.
    requester: Option<Requester>,
    /// The bytes that the intent adds to the load.
    bytes: usize,
}

#[derive(Debug, Default)]
enum Stage {
    #[default]
    WithEdge,
    Running(RunId),
    /// The commit is in flight. Holds the digest of the writes if the primary's run produced them.
    Closing(Option<Digest>),
}

impl Leader<'_> {
    /// Open intents come first in the queue, and lock their keys before any call is served.
    pub(super) fn inherit_intents(&mut self, now: Duration) {
        for (exec, open) in self.state.intents.clone() {
            self.locks.enqueue(exec, Claim { writes: open.intent.keys, ..Claim::default() });
            planted_bug!(EarlyService => self.locks.remove(exec));
            self.load.calls += 1;
            self.open(now, exec, 0);
        }
        self.start_calls();
    }

    fn open(&mut self, now: Duration, exec: Exec, bytes: usize) {
        self.intents.insert(exec, Open { bytes, ..Open::default() });
        self.deadlines.push_back((now + self.config.intent_timeout, exec));
    }

    /// Answers a call once its intent is in the log.
    pub(super) fn on_intent_logged(&mut self, now: Duration, exec: Exec, place: Place) {
        let Some(entry) = self.calls.remove(&exec) else { return };
        self.open(now, exec, entry.bytes);
        self.answer(exec, entry.requester, Verdict::Valid(place));
        if self.locks.is_awaited(exec) {
            self.run_intent(exec);
        }
    }

    /// Begins the run of an intent that is still left to its edge.
    pub(super) fn run_intent(&mut self, exec: Exec) {
        let is_with_edge = self.intents.get(&exec).is_some_and(|open| matches!(open.stage, Stage::WithEdge));
        let Some(open) = self.state.intents.get(&exec).filter(|_| is_with_edge) else { return };
        let input = open.intent.input.clone();
        let snapshot =
            Snapshot { data: open.snapshot.clone(), date: open.view().date, held: None, finishes_intent: true };
        let id = self.start_run(exec, input, snapshot, true);
        self.intents.entry(exec).and_modify(|open| open.stage = Stage::Running(id));
    }

    pub(super) fn on_done(&mut self, from: Connection, exec: Exec, writes: Writes) {
        let committed = match self.intents.get(&exec).map(|open| &open.stage) {
            Some(Stage::WithEdge | Stage::Running(_)) if self.may_write(exec, &writes) => {
                self.notice(Notice::Done);
                return self.close(Commit { exec, writes, reply: None });
            }
            Some(Stage::WithEdge | Stage::Running(_)) => {
                self.run_intent(exec);
                return self.report_mismatch(from, exec);
            }
            Some(Stage::Closing(digest)) => *digest,
            None => {
                planted_bug!(LateDone => {
                    return self.queue.push_back(Body::Commit(Commit { exec, writes, reply: None }))
                });
                self.state.commits.get(&exec).and_then(|summary| summary.digest)
            }
        };
        if committed.is_some_and(|committed| committed != digest(&writes)) {
            self.report_mismatch(from, exec);
        }
    }

    fn report_mismatch(&mut self, edge: Connection, exec: Exec) {
        self.notice(Notice::Differs(exec));
        self.outputs.push(Output::Send(edge, Answer::Differs(exec)));
    }

    fn may_write(&self, exec: Exec, writes: &Writes) -> bool {
        let keys = self.state.intents.get(&exec).map(|open| &open.intent.keys);
        keys.is_some_and(|keys| writes.keys().all(|key| keys.contains(lock_key(key))))
            && bytes_of_writes(writes) <= WRITE_BYTES_OF_CALL
    }

    pub(super) fn on_finish(&mut self, exec: Exec, requester: Requester) {
        let Some(open) = self.intents.get_mut(&exec) else { return self.answer_finish(exec, Some(requester)) };
        if open.requester.is_none_or(|known| known.copy < requester.copy) {
            open.requester = Some(requester);
        }
        self.run_intent(exec);
    }

    fn answer_finish(&mut self, exec: Exec, requester: Option<Requester>) {
        let summary = self.state.commits.get(&exec).filter(|summary| summary.reply.is_some());
        self.answer(exec, requester, summary.map_or(Verdict::Old, |summary| summary.verdict()));
    }

    /// Handles the end of the primary's run of an intent.
    pub(super) fn on_intent_run_ended(&mut self, id: RunId, outcome: &Outcome) {
        let exec = id.exec;
        let is_current = |open: &&mut Open| matches!(open.stage, Stage::Running(running) if running == id);
        let Some(open) = self.intents.get_mut(&exec).filter(is_current) else { return };
        let Some(reply) = outcome.reply().cloned() else {
            // The user may have been answered, so a shortage on this machine must not fail the call.
            open.stage = Stage::WithEdge;
            let again = self.next_heartbeat + RETRY_DELAY;
            let at = self.deadlines.partition_point(|(deadline, _)| *deadline <= again);
            return self.deadlines.insert(at, (again, exec));
        };
        let reads = self.state.intents.get(&exec).map(|open| &open.intent.reads);
        let is_same = reads.is_some_and(|reads| outcome.reads.keys().all(|key| reads.contains_key(key)));
        let (writes, reply) = if is_same && self.may_write(exec, &outcome.writes) {
            (outcome.writes.clone(), reply)
        } else {
            self.notice(Notice::Differs(exec));
            let why = "the function behaved differently at the primary, and nothing was written: \
                       run one release on all nodes";
            (Writes::new(), Reply::error(500, why))
        };
        self.notice(Notice::Finished);
        self.close(Commit { exec, writes, reply: Some(reply) });
    }

    fn close(&mut self, commit: Commit) {
        let Some(open) = self.intents.get_mut(&commit.exec) else { return };
        let closing = Stage::Closing(commit.reply.as_ref().map(|_| digest(&commit.writes)));
        if let (Stage::Running(id), None) = (std::mem::replace(&mut open.stage, closing), &commit.reply) {
            self.outputs.push(Output::Cancel(id));
        }
        self.queue.push_back(Body::Commit(commit));
    }

    /// Releases an intent's locks once its commit is in the log.
    pub(super) fn on_intent_committed(&mut self, exec: Exec) {
        let Some(open) = self.intents.remove(&exec) else { return };
        self.locks.remove(exec);
        self.release_load(open.bytes);
        self.answer_finish(exec, open.requester);
    }
}
