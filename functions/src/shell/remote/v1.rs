//! Version 1 of the handler protocol: runs one call at a handler.
//!
//! The handler keeps nothing, and lists only the open operations. So a reply alone cannot show that its code has
//! changed: before anything takes effect, earlier requests are repeated, and their replies must be the same.

mod ledger;
mod messages;
mod operations;
mod transcript;

use std::collections::{HashSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use self::ledger::{Checkpoint, Difference, Ledger};
use self::messages::{Reply, Written};
use self::operations::Operations;
use self::transcript::{AnswerText, Point, Question, Transcript};
use super::endpoint::{Endpoint, Fault};
use super::fields::Json;
use super::outage::Outage;
use crate::core::context::Delivery;
use crate::core::record::Answer;
use crate::{Ctx, Error};

/// Two replies that are this far apart may come from different processes.
const PAUSE: Duration = Duration::from_millis(500);
/// The times after which a clock that counts milliseconds or seconds has moved.
const CLOCK_TICKS: [Duration; 2] = [Duration::from_millis(2), Duration::from_secs(1)];
/// A replay costs a request for each step, so parked calls stay in memory until a worker has this many attempts.
const UNLOAD_ABOVE: usize = 1000;

/// Whether a text is a result of the function; if not, why.
type CheckResult = fn(&str) -> Result<(), String>;

/// What a reply adds.
enum Progress {
    Operations(Vec<(Json, Written)>),
    End(Answer),
}

struct Call {
    ctx: Ctx,
    check_result: CheckResult,
    transcript: Arc<Transcript>,
    ledger: Ledger,
    /// The errors among the answers that are more than a text.
    special_errors: Vec<Error>,
    /// The answers that stand for the cancellation, and that the function has not reacted to.
    unobserved: Vec<Range<Point>>,
    last_reply: Instant,
    /// There was a pause or an outage since the code was last tested for a change.
    has_paused: bool,
    /// The handler puts the time or random numbers into arguments, so these say nothing about its code.
    has_varying_arguments: bool,
}

pub(super) async fn run(endpoint: Arc<Endpoint>, check_result: CheckResult, ctx: Ctx, input: String) -> Answer {
    let transcript = Arc::new(Transcript::new(endpoint, &ctx, &input));
    drop(input);
    ctx.unload_above(UNLOAD_ABOVE);
    let mut operations = Operations::new(ctx.clone());
    let mut call = Call {
        ctx: ctx.clone(),
        check_result,
        transcript: Arc::clone(&transcript),
        ledger: Ledger::default(),
        special_errors: Vec::new(),
        unobserved: Vec::new(),
        last_reply: Instant::now(),
        has_paused: false,
        has_varying_arguments: false,
    };
    // Answers that may come next, and to which the handler is known to reply with nothing new.
    let mut quiet = VecDeque::new();
    let mut is_quiet = false;
    loop {
        let reply = if is_quiet { None } else { Some(ctx.consult(call.ask()).await) };
        operations.mark_request().await?;
        let mut has_new_operations = false;
        match reply {
            Some(Progress::End(answer)) => return answer,
            Some(Progress::Operations(new)) => {
                has_new_operations = !new.is_empty();
                operations.begin(call.record(new), &transcript);
            }
            None => {}
        }
        is_quiet = true;
        for (op, answer, is_cancellation) in operations.next_answers().await {
            let before = transcript.end();
            let answer = call.answer(op, &answer);
            if is_cancellation {
                call.unobserved.push(before..transcript.end());
            }
            is_quiet = is_quiet && quiet.pop_front() == Some(answer);
        }
        if !is_quiet {
            quiet.clear();
            // A function that answers each answer with an operation gains nothing from probes.
            if !has_new_operations && !ctx.is_live() {
                let deliveries = ctx.upcoming().await;
                let upcoming = call.select_open(deliveries, &operations);
                quiet = ctx.consult(call.quiet_prefix(upcoming)).await;
                is_quiet = !quiet.is_empty();
            }
        }
    }
}

/// Answers that the journal already has, and their operations.
#[derive(Default)]
struct Upcoming {
    ops: Vec<u32>,
    answers: Vec<AnswerText>,
}

impl Call {
    /// Asks what the function does next. The error is the reason why the call is stuck.
    async fn ask(&mut self) -> Result<Progress, String> {
        let reply = self.post(self.transcript.end()).await?;
        let progress = self.interpret(reply).map_err(|why| self.stuck(&why))?;
        if progress.needs_test(self.has_paused) {
            for checkpoint in self.ledger.take_sample(self.has_paused) {
                self.repeat(checkpoint).await?;
            }
            self.has_paused = false;
        }
        if let Progress::Operations(new) = &progress
            && !new.is_empty()
            && !self.unobserved.is_empty()
        {
            self.test_reaction(new).await?;
        }
        Ok(progress)
    }

    /// The function has observed its cancellation unless it would make these operations without the errors too, as it
    /// does if they went to the losers of a race.
    async fn test_reaction(&mut self, new: &[(Json, Written)]) -> Result<(), String> {
        let errors = std::mem::take(&mut self.unobserved);
        let reply = self.post_question(self.transcript.end(), Question::Without(&errors)).await?;
        let open = self.ledger.open_count() + errors.len();
        if let Reply::Do(listed) = reply
            && listed.len() == open + new.len()
            && listed[open..].iter().zip(new).all(|(without, (with, _))| messages::is_same_kind(without, with))
        {
            self.unobserved = errors;
        } else {
            self.ctx.observe_cancellation();
        }
        Ok(())
    }

    /// Repeats an earlier request, and fails if the reply shows that the code has changed.
    async fn repeat(&mut self, checkpoint: Checkpoint) -> Result<(), String> {
        let reply = self.post(checkpoint.point).await?;
        let Some(Difference { why, is_in_arguments }) = self.ledger.compare(checkpoint, &reply) else { return Ok(()) };
        if is_in_arguments && !self.has_varying_arguments && self.has_third_reply(checkpoint, &reply).await? {
            tracing::warn!(call = %self.ctx.id(), why, "a handler's arguments vary, so a replay of this call gets stuck");
            self.has_varying_arguments = true;
            self.ctx.unload_above(usize::MAX);
        }
        if is_in_arguments && self.has_varying_arguments { Ok(()) } else { Err(self.stuck(&why)) }
    }

    /// Whether the request gets yet another reply. Old and new code give two, even behind a load balancer. A clock or a
    /// random number gives more, and such handlers have always worked unless they were replayed.
    async fn has_third_reply(&mut self, checkpoint: Checkpoint, second: &Reply) -> Result<bool, String> {
        for tick in CLOCK_TICKS {
            tokio::time::sleep(tick).await;
            let third = self.post(checkpoint.point).await?;
            if let (Reply::Do(second), Reply::Do(listed)) = (second, &third)
                && self.ledger.compare(checkpoint, &third).is_some_and(|difference| difference.is_in_arguments)
                && !second.iter().zip(listed).all(|(a, b)| messages::is_same_step(a, b))
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn stuck(&self, why: &str) -> String {
        format!("the handler at {}: {why}", self.transcript.endpoint.name)
    }

    async fn post(&mut self, point: Point) -> Result<Reply, String> {
        self.post_question(point, Question::Next(&[])).await
    }

    /// Repeats a request until it has a reply.
    async fn post_question(&mut self, point: Point, question: Question<'_>) -> Result<Reply, String> {
        let mut outage = Outage::default();
        loop {
            let reply = self.transcript.post(point, question).await;
            match reply.and_then(|body| Reply::parse(&body).map_err(Fault::Invalid)) {
                Ok(reply) => {
                    self.has_paused |= outage.has_begun() || self.last_reply.elapsed() >= PAUSE;
                    self.last_reply = Instant::now();
                    outage.end(&self.ctx);
                    return Ok(reply);
                }
                Err(fault) => outage.wait(&self.ctx, &self.transcript.endpoint.name, &fault).await?,
            }
        }
    }

    fn interpret(&self, reply: Reply) -> Result<Progress, String> {
        match reply {
            Reply::Done(result) => match (self.check_result)(&result) {
                Ok(()) => Ok(Progress::End(Ok(result))),
                Err(why) => Err(format!("its result {result:.200} does not have the function's type: {why}")),
            },
            // A failure that the function passes on keeps its kind.
            Reply::Fail(why) => {
                let special = self.special_errors.iter().find(|error| error.to_string() == why);
                Ok(Progress::End(Err(special.cloned().unwrap_or(Error::Failed(why)))))
            }
            Reply::Do(listed) => {
                let new = self.ledger.new_operations(listed, &HashSet::new())?;
                if new.is_empty() && !self.ledger.has_open() {
                    return Err("it has all answers, and neither makes an operation nor ends".to_owned());
                }
                let parse = |json: Json| Written::parse(&json).map(|written| (json, written));
                new.into_iter().map(parse).collect::<Result<_, _>>().map(Progress::Operations)
            }
        }
    }

    /// Numbers the new operations of a reply.
    fn record(&mut self, new: Vec<(Json, Written)>) -> Vec<(u32, Written)> {
        let add = |(json, written): (Json, Written)| (self.ledger.add(json, written.what.clone()), written);
        let numbered: Vec<_> = new.into_iter().map(add).collect();
        if !numbered.is_empty() {
            self.ledger.add_checkpoint(self.transcript.end());
        }
        numbered
    }

    fn answer(&mut self, op: u32, answer: &Answer) -> AnswerText {
        if let Err(error @ (Error::Cancelled | Error::Circle)) = answer
            && !self.special_errors.contains(error)
        {
            self.special_errors.push(error.clone());
        }
        let text = AnswerText::new(op, self.ledger.what(op), answer.as_deref(), super::now(&self.ctx));
        self.transcript.push(&text);
        self.ledger.answer(op);
        text
    }

    fn select_open(&self, deliveries: Vec<Delivery>, operations: &Operations) -> Upcoming {
        let mut upcoming = Upcoming::default();
        for Delivery { position, answer, now, .. } in deliveries {
            if let Some(op) = operations.at(position) {
                upcoming.answers.push(AnswerText::new(op, self.ledger.what(op), answer.as_deref(), now.into()));
                upcoming.ops.push(op);
            }
        }
        upcoming
    }

    /// Finds answers at the front of `upcoming` that give the function nothing new to do. An operation stays listed
    /// until it has an answer, so a quiet reply to many answers stands for the replies to fewer.
    async fn quiet_prefix(&self, mut upcoming: Upcoming) -> Result<VecDeque<AnswerText>, String> {
        let all = upcoming.ops.len();
        let mut count = 0;
        if self.is_quiet(&upcoming, all).await {
            count = all;
        } else if all > 1 && self.is_quiet(&upcoming, all - 1).await {
            // The usual case of a function that waits for all of its operations.
            count = all - 1;
        } else {
            let mut next = 1;
            while next + 1 < all && self.is_quiet(&upcoming, next).await {
                count = next;
                next *= 2;
            }
        }
        upcoming.answers.truncate(count);
        Ok(upcoming.answers.into())
    }

    /// A probe that fails proves nothing. The ordinary request then reports the fault.
    async fn is_quiet(&self, upcoming: &Upcoming, count: usize) -> bool {
        if count == 0 {
            return false;
        }
        let body = self.transcript.post(self.transcript.end(), Question::Next(&upcoming.answers[..count])).await;
        let Ok(Ok(Reply::Do(listed))) = body.map(|body| Reply::parse(&body)) else { return false };
        let answered = upcoming.ops[..count].iter().copied().collect();
        !listed.is_empty() && self.ledger.new_operations(listed, &answered).is_ok_and(|new| new.is_empty())
    }
}

impl Progress {
    /// Whether the code must be tested for a change before this is applied.
    fn needs_test(&self, has_paused: bool) -> bool {
        match self {
            Self::Operations(new) => new.iter().any(|(_, written)| has_paused || written.operation.has_effect()),
            Self::End(_) => true,
        }
    }
}
