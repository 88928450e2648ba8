//! The home site: it runs the calls one after the other, each on all that its history has.

use std::sync::Arc;

use flexlog_planted::planted_bug;

use super::judge::check_form;
use super::{Record, SiteCore};
use crate::limits::{MAX_ANSWER_BYTES, MAX_OBJECT_BYTES};
use crate::message::Call;
use crate::{Dot, Draft, Json, Stop, Txn, Writes};

/// So many are run before caches and the log get their turn.
const CALLS_AT_ONCE: usize = 32;

impl SiteCore {
    /// A former home's answers are all here once the removals are over.
    fn is_home(&self) -> bool {
        let group = &self.mark.group;
        if group.home() != Some(self.mark.site) || !group.has_begun(self.mark.site) {
            return false;
        }
        planted_bug!(OnlyHomeRemovalCounts => {
            let former_home = group.removed.iter().filter(|site| self.ledger.vector().get(**site) > 0).take(1);
            return self.all_have_removed(former_home)
        });
        self.are_removals_over()
    }

    pub(super) fn has_calls_to_answer(&self) -> bool {
        self.ledger.next_call().is_some() && self.is_writing() && self.history.has_room() && self.is_home()
    }

    pub(super) fn answer_calls(&mut self) {
        for _ in 0..CALLS_AT_ONCE {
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
            let (dot, time) = (self.next_dot(), self.ledger.time().saturating_add(1));
            self.queue(Record::Answer { dot, call: (run, count), time, writes, outcome }, None);
        }
    }

    fn run(&self, call: &Call) -> Result<(Writes, Json), Stop> {
        let mut draft = Draft::default();
        let value = (self.config.procedures)(&mut Txn::new(&self.ledger, &mut draft), call)?;
        if value.len() > MAX_ANSWER_BYTES {
            return Err(too_large("the answer", call));
        }
        let writes = draft.finish()?;
        for write in writes.iter() {
            check_form(write)
                .map_err(|why| Stop::Invalid(format!("the procedure '{}' is wrong, as {why}", call.procedure)))?;
            if self.overfills(write) {
                return Err(Stop::TooLarge(format!("'{}' (at most {MAX_OBJECT_BYTES} bytes)", write.name)));
            }
        }
        Ok((writes, value))
    }

    pub(super) fn next_dot(&self) -> Dot {
        Dot { site: self.mark.site, n: self.ledger.vector().get(self.mark.site) + 1 }
    }
}

fn too_large(what: &str, call: &Call) -> Stop {
    Stop::TooLarge(format!("{what} of '{}' (at most {MAX_ANSWER_BYTES} bytes)", call.procedure))
}
