//! A cache's calls. One is open at a time, since a site keeps only a run's last answer.

use std::collections::VecDeque;
use std::sync::Arc;

use super::state::{Entry, Run};
use super::{CacheCore, CallId, Output};
use crate::limits::{MAX_CALLS, MAX_QUEUE_BYTES};
use crate::message::{Body, Call};
use crate::{Json, RunId, Stop};

#[derive(Debug, Default)]
pub(super) struct Calls {
    waiting: VecDeque<(CallId, Body)>,
    waiting_bytes: usize,
    /// The call that is committed and has no answer.
    pub(super) open: Option<(CallId, Entry)>,
    last_id: u32,
}

impl Calls {
    pub(super) fn push(&mut self, call: Arc<Call>) -> Result<CallId, Stop> {
        let body = Body::Call(call);
        crate::validate::validate(&body)?;
        if self.waiting.len() >= MAX_CALLS || self.waiting_bytes + body.size() > MAX_QUEUE_BYTES {
            return Err(Stop::Full);
        }
        self.last_id = self.last_id.wrapping_add(1);
        self.waiting_bytes += body.size();
        self.waiting.push_back((CallId(self.last_id), body));
        Ok(CallId(self.last_id))
    }

    pub(super) fn open_run(&self) -> Option<Run> {
        self.open.as_ref().map(|(_, entry)| entry.run)
    }
}

impl CacheCore {
    /// Commits the next call once there is a site for it. Offline, the waiting calls fail without effect.
    pub(super) fn commit_next_call(&mut self) {
        let is_offline = self.is_offline();
        let is_ready = self.day().is_some();
        while (is_offline || is_ready && self.calls.open.is_none())
            && let Some((call, body)) = self.calls.waiting.pop_front()
        {
            self.calls.waiting_bytes -= body.size();
            let committed = match body {
                Body::Call(call) if is_offline => Err(Stop::Offline(call.procedure.clone())),
                body => self.enqueue(body),
            };
            match committed {
                Ok(entry) => self.calls.open = Some((call, entry)),
                Err(stop) => self.outputs.push(Output::Answered(call, Err(stop))),
            }
        }
    }

    /// Ends the open call, if it is this transaction.
    pub(super) fn answer(&mut self, run: RunId, count: u64, outcome: Result<Json, Stop>) {
        if let Some((call, _)) = self.calls.open.take_if(|(_, entry)| (entry.run.id, entry.count) == (run, count)) {
            self.outputs.push(Output::Answered(call, outcome));
        }
    }
}
