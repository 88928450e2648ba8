//! The invariants of calls with an idempotency key.

use std::collections::BTreeMap;

use flexlog_edge::edge::End;
use flexlog_edge::{CallId, Reply};

use super::Checker;
use crate::Checked;
use crate::edges::UserCall;

fn reply(call: &UserCall) -> Option<&Reply> {
    match &call.end {
        Some((_, End::Valid(reply) | End::Ran(reply))) => Some(reply),
        _ => None,
    }
}

impl Checker {
    pub(super) fn check_retries(&self, calls: &[UserCall]) -> Checked {
        let mut by_key: BTreeMap<usize, Vec<(CallId, &UserCall)>> = BTreeMap::new();
        for (id, call) in (0..).map(CallId).zip(calls) {
            if let Some(key) = call.content.and_then(|content| content.idempotency_key) {
                by_key.entry(key).or_default().push((id, call));
            }
        }
        for calls in by_key.values() {
            self.check_one_run(calls)?;
            self.check_replies(calls)?;
        }
        Ok(())
    }

    /// N2: while a call's reply must be kept, nothing changes it, and no other call with its key writes.
    fn check_one_run(&self, calls: &[(CallId, &UserCall)]) -> Checked {
        let writers = calls.iter().filter_map(|(id, call)| Some((id, call, self.commits.get(id)?)));
        let mut writers: Vec<_> = writers.filter(|(_, _, committed)| !committed.versions.is_empty()).collect();
        writers.sort_by_key(|(_, _, committed)| committed.time);
        for (nth, (id, call, committed)) in writers.iter().enumerate() {
            let kept_until = call.called + self.once_lifetime;
            if let Some((other, ..)) = writers.get(nth + 1).filter(|(_, _, next)| next.time < kept_until) {
                return Err(format!("N2: {id:?} and {other:?} have one idempotency key, and both have run"));
            }
            let once = call.input.once.as_deref().unwrap_or_default();
            let Some((_, version)) = committed.versions.iter().find(|(key, _)| key == once) else {
                return Err(format!("N2: {id:?} has written, and its reply is not kept"));
            };
            let next = self.history(once).get(*version as usize + 1);
            if next.is_some_and(|next| next.value.is_some() || next.time < kept_until) {
                return Err(format!("N2: the reply in {once} is replaced, or deleted early"));
            }
        }
        Ok(())
    }

    /// N11: a reply goes only to the same request of the same caller, and only another request gets 422.
    fn check_replies(&self, calls: &[(CallId, &UserCall)]) -> Checked {
        for (id, call) in calls {
            let Some(own) = reply(call) else { continue };
            let mut others = calls.iter().filter(|(_, other)| other.content != call.content);
            // These replies are digests of their inputs, so an equal one is a kept one.
            if matches!(own.status, 200 | 401 | 409) && others.any(|(_, other)| reply(other) == Some(own)) {
                return Err(format!("N11: {id:?} and a different request got the same reply"));
            }
            if own.status == 422 && !others.any(|(other, _)| self.commits.contains_key(other)) {
                return Err(format!("N11: the retry {id:?} is refused, and no different request has committed"));
            }
        }
        Ok(())
    }
}
