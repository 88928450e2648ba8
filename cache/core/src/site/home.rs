//! The home site runs the procedure calls one at a time, each on its whole history.

use std::sync::Arc;

use flexlog_planted::planted_bug;

use super::{Record, SiteCore};
use crate::limits::{MAX_ANSWER_BYTES, MAX_OBJECT_BYTES};
use crate::message::Call;
use crate::{Dot, Draft, Json, Op, Stop, Txn, Write, Writes};

/// The most calls that run before the core yields to caches and the log.
const MAX_BATCH_CALLS: usize = 32;

impl SiteCore {
    /// Once all removals are complete, this site has every answer of a former home.
    fn is_home(&self) -> bool {
        let group = &self.mark.group;
        if group.home() != Some(self.mark.site) || !group.has_begun(self.mark.site) {
            return false;
        }
        planted_bug!(OnlyHomeRemovalCounts => {
            let former_home = group.removed.iter().filter(|site| self.ledger.vector().get(**site) > 0).take(1);
            return self.all_have_removed(former_home)
        });
        self.are_removals_complete()
    }

    pub(super) fn has_calls_to_answer(&self) -> bool {
        self.ledger.next_call().is_some() && self.is_writing() && self.history.has_room() && self.is_home()
    }

    pub(super) fn answer_calls(&mut self) {
        for _ in 0..MAX_BATCH_CALLS {
            let Some((run, count, call)) = self.ledger.next_call().filter(|_| self.has_calls_to_answer()).cloned()
            else {
                return;
            };
            let (writes, outcome) = match self.run(&call) {
                Ok((writes, value)) => (writes, Ok(value)),
                Err(stop) if stop.to_string().len() > MAX_ANSWER_BYTES => {
                    (Arc::default(), Err(too_large("the error", &call)))
                }
                Err(stop) => (Arc::default(), Err(stop)),
            };
            let dot = self.next_dot();
            let time = self.ledger.time().saturating_add(1);
            self.queue(Record::Answer { dot, call: (run, count), time, writes, outcome }, None);
        }
    }

    fn run(&self, call: &Call) -> Result<(Writes, Json), Stop> {
        let mut draft = Draft::default();
        let value = (self.config.procedures)(&mut Txn::new(&self.ledger, &mut draft), call)?;
        if value.len() > MAX_ANSWER_BYTES {
            return Err(too_large("the answer", call));
        }
        let writes = draft.finish().map_err(|stop| match stop {
            Stop::Invalid(why) => {
                Stop::Invalid(format!("the procedure '{}' wrote invalid data: {why}", call.procedure))
            }
            stop => stop,
        })?;
        for write in writes.iter() {
            if self.exceeds_object_limit(write) {
                return Err(Stop::TooLarge(format!("'{}' (at most {MAX_OBJECT_BYTES} bytes)", write.name)));
            }
        }
        Ok((writes, value))
    }

    /// A cache that lacks a maximum cannot know that it was deleted, and its raise would stay hidden below the deleted
    /// value. So the site that accepts the raise repeats it with that knowledge, as an answer to no call.
    pub(super) fn repeat_hidden_raises(&mut self, accepted: &[Arc<Write>]) {
        let mut draft = Draft::default();
        for write in accepted {
            for op in &write.ops {
                let name = write.name.as_str();
                if let Op::Raise(to) = op
                    && self.ledger.store().view(name).max() < Some(*to)
                {
                    // The ledger has every name and may write it.
                    let _ = Txn::new(&self.ledger, &mut draft).raise(name, *to);
                }
            }
        }
        if let Some(writes) = draft.finish().ok().filter(|writes| !writes.is_empty()) {
            let dot = self.next_dot();
            let time = self.ledger.time().saturating_add(1);
            self.queue(
                Record::Answer { dot, call: (dot.site.into(), 0), time, writes, outcome: Ok("null".into()) },
                None,
            );
        }
    }

    pub(super) fn next_dot(&self) -> Dot {
        Dot { site: self.mark.site, n: self.ledger.vector().get(self.mark.site) + 1 }
    }
}

fn too_large(what: &str, call: &Call) -> Stop {
    Stop::TooLarge(format!("{what} of '{}' (at most {MAX_ANSWER_BYTES} bytes)", call.procedure))
}
