//! The wait before a function begins: for its key, then at the gate of each limit.

use flexlog_planted::planted_bug;
use futures::FutureExt;

use super::Attempt;
use crate::Error;
use crate::core::index::Admission;
use crate::core::journal::{Stop, TURN};
use crate::core::millis;
use crate::core::record::{Answer, Event, Waiting};
use crate::core::signals;
use crate::core::status::Activity;
use crate::core::triggers::input::check_whole;

/// A cycle that forms after a call has joined a queue is broken by the call that closes it. One that lasts this long
/// was closed by lowering a limit, and fails the calls in it.
const LASTING_CYCLE_MILLIS: u64 = 10_000;
const SLOT_DEADLOCK: &str = "the call would wait for itself: all calls that hold the slots of its limit wait for it. Raise \
                             the limit, or put it on a function that calls no other";

impl Attempt {
    /// Returns once the function may begin, or has a result without running.
    pub(super) async fn admit(&mut self) -> Result<(), Stop> {
        let journal = &self.feed.journal;
        if journal.is_lost {
            return Err(Stop::Stuck("the store has lost the snapshot of its journal: kill it".to_owned()));
        }
        if journal.body.has_begun() {
            return Ok(());
        }
        check_whole(journal)?;
        if let Some(delayed) = signals::delayed_caller(journal) {
            signals::inherit(&mut self.feed.journal, delayed).boxed().await?;
        }
        let mut result = self.stored_result().await;
        if result.is_none() {
            result = self.wait_for_key().await?;
        }
        if result.is_none() {
            result = self.pass_gates().await?;
        }
        if let Some(result) = result {
            self.replay.finish(result);
        }
        Ok(())
    }

    /// The result of an earlier call with this id. Once that journal is trimmed, a repeated first record commits again.
    async fn stored_result(&mut self) -> Option<Answer> {
        let journal = &mut self.feed.journal;
        let init = &journal.head.init;
        let is_recent = self.engine.host.now() < journal.head.at + millis(self.engine.timing.flush);
        if init.caller.is_some() || init.is_new && is_recent {
            return None;
        }
        let stored = self.engine.result(journal.id).await?;
        journal.repeats = Some(stored.input_hash);
        Some(stored.answer)
    }

    async fn wait_for_key(&mut self) -> Result<Option<Answer>, Stop> {
        let id = self.feed.journal.id;
        let head = &self.feed.journal.head;
        if head.init.key.is_none() || !head.entered.is_empty() {
            return Ok(None);
        }
        let place = self
            .engine
            .with_whole_index(|index| Some((index.has_turn(id), index.call(id)?.was_queued, index.is_deadlock(id))));
        let (has_turn, was_queued, is_deadlock) = place.flatten().ok_or(Stop::Taken)?;
        if !has_turn && is_deadlock {
            return Ok(Some(Err(Error::Circle)));
        }
        while !has_turn && !self.feed.got_turn {
            if let Some(cancelled) = self.wait_in_queue("its key", None).await? {
                return Ok(Some(cancelled));
            }
        }
        let journal = &mut self.feed.journal;
        // Its predecessor wrote after its anchor, so it needs a later read point. Passing the gates gives it one too.
        if (was_queued || self.feed.got_turn) && journal.head.init.options.gates.is_empty() {
            planted_bug!(NoTurn => return Ok(None));
            while !journal.append(&[journal.marker(TURN, "turn")]).await? {}
        }
        Ok(None)
    }

    async fn pass_gates(&mut self) -> Result<Option<Answer>, Stop> {
        let id = self.feed.journal.id;
        let gates = self.feed.journal.head.init.options.gates.clone();
        // A call that was parked has joined its queue long ago, so it has not closed a cycle.
        let mut fails_from = self.feed.journal.head.parked.is_none().then_some(0);
        // A call with a key joins the first queue by a record of its own, once it has the key.
        while !gates.is_empty() && self.feed.journal.head.entered.len() <= gates.len() {
            let entered = &self.feed.journal.head.entered;
            let next = entered.len();
            let current = entered.last().map(|number| (gates[next - 1], flexlog_protocol::SeqNum::from_raw(*number)));
            if let Some((gate, number)) = current {
                self.engine.reach(number).await.map_err(|_| Stop::Taken)?;
                let now = self.engine.host.now();
                let place = self.engine.with_whole_index(|index| {
                    let admission = index.admission(&gate, number, now);
                    (admission, admission == Admission::Queued && index.is_deadlock(id))
                });
                let (admission, is_deadlock) = place.ok_or(Stop::Taken)?;
                fails_from = is_deadlock.then(|| fails_from.unwrap_or(now + LASTING_CYCLE_MILLIS));
                if fails_from.is_some_and(|from| from <= now) {
                    return Ok(Some(Err(Error::failed(SLOT_DEADLOCK))));
                }
                let (what, until) = match admission {
                    Admission::Ready => ("", None),
                    Admission::At(time) => ("its rate limit", Some(time)),
                    Admission::Queued if gate.is_rate => ("its rate limit", None),
                    Admission::Queued => ("its concurrency limit", None),
                };
                if !what.is_empty() {
                    match self.wait_in_queue(what, until).await? {
                        Some(cancelled) => return Ok(Some(cancelled)),
                        None => continue,
                    }
                }
            }
            let journal = &mut self.feed.journal;
            let passed = if next == gates.len() { &gates[..] } else { &[] };
            let passes = self.engine.with_whole_index(|index| index.passes(passed)).ok_or(Stop::Taken)?;
            let mut entries = vec![journal.entry(Event::Admitted { gate: next as u8, passes })];
            if next == gates.len() {
                entries.push(journal.marker(TURN, "turn"));
            }
            journal.append(&entries).await?;
            fails_from = Some(0);
        }
        Ok(None)
    }

    /// Waits for one event. Returns the call's result if it is cancelled.
    async fn wait_in_queue(&mut self, what: &str, until: Option<u64>) -> Result<Option<Answer>, Stop> {
        if self.feed.journal.body.is_cancelled() {
            return Ok(Some(Err(Error::Cancelled)));
        }
        let waiting = Waiting { only_calls: until.is_none(), ..Waiting::new(what, self.feed.journal.head.at) };
        if self.is_pin_due() {
            self.pin_in_queue(waiting).boxed().await?;
        } else {
            self.status.set_waiting(Activity::Waiting, waiting);
            self.wait(until).await?;
        }
        Ok(None)
    }
}
