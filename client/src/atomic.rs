//! [`Client::append_atomic`]: one append to several colors.

use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Instant;

use tokio::sync::oneshot;

use flexlog_protocol::api::{AppendRefusal, Failure, Request};
use flexlog_protocol::quota::second_attempt;
use flexlog_protocol::{Condition, Guard, Note, Record, RecordError, SeqNum, ShardId, Time, Token};

use crate::core::coordinator::{Step, Together, TogetherFailure};
use crate::core::moves::ColorLocation;
use crate::core::{AppendFailure, To};
use crate::error::{CallError, NoAnswer, is_transient, is_transient_refusal, stopped};
use crate::log::{Log, check_bounds, numbers_of};
use crate::shell::{Client, Handle, Submission, is_missing, join};

/// The error of an atomic append. Except for `OutcomeUnknown` and `Stopped`, nothing was appended to any color.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AtomicAppendError {
    /// There are no parts.
    #[error("an atomic append has no parts: give it at least one")]
    Nothing,
    /// A color was looked up by another client, which may belong to another cluster.
    #[error("color '{color}' was looked up by another client: look it up by this one")]
    OtherClient {
        /// The color's name.
        color: String,
    },
    /// The records for a color exceed a limit. Nothing was sent.
    #[error("nothing was appended, as the part for color '{color}' is invalid: {source}")]
    Invalid {
        /// The color's name.
        color: String,
        /// The limit that is exceeded.
        source: RecordError,
    },
    /// The replicas of a color refused its part.
    #[error("nothing was appended, as color '{color}' at {address} refused its part: {why}")]
    Refused {
        /// The color's name.
        color: String,
        /// The node's address.
        address: String,
        /// The reason.
        why: AppendRefusal,
    },
    /// A color's shard opened no session, or has no slot for the decision.
    #[error("nothing was appended, as the shard of color '{color}' at {address} refused it: {why}")]
    NoSession {
        /// The color's name.
        color: String,
        /// The node's address.
        address: String,
        /// The reason.
        why: Failure,
    },
    /// A color's part was not acknowledged in time.
    #[error("nothing was appended, as color '{color}' did not acknowledge its part: {source}")]
    NotAcknowledged {
        /// The color's name.
        color: String,
        /// The node, the timeout and the last known cause.
        source: NoAnswer,
    },
    /// A reader waited for more than a second and aborted it, or the client's session had expired.
    #[error("nothing was appended, as a waiting reader or an expired session aborted it at {address}: append again")]
    Aborted {
        /// The node's address.
        address: String,
    },
    /// All parts were acknowledged, but the decision is unknown. The append commits in all colors or in none.
    #[error(
        "the atomic append may take effect in all its colors, so read the end of one before appending again: {source}"
    )]
    OutcomeUnknown {
        /// The node, the timeout and the last known cause.
        source: NoAnswer,
    },
    /// The client was closed, or its runtime has shut down. The outcome is unknown.
    #[error("{}", stopped(address))]
    Stopped {
        /// The node's address.
        address: String,
    },
}

impl AtomicAppendError {
    /// Whether nothing was appended, and the same append may succeed later without a change to it or to the cluster.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::NotAcknowledged { .. } | Self::Aborted { .. } => true,
            Self::NoSession { why, .. } => is_transient(why),
            Self::Refused { why, .. } => is_transient_refusal(*why),
            _ => false,
        }
    }

    /// Whether the append may have committed or may still commit, in all of its colors.
    #[must_use]
    pub fn is_outcome_unknown(&self) -> bool {
        matches!(self, Self::OutcomeUnknown { .. } | Self::Stopped { .. })
    }
}

/// The records for one color.
struct Part {
    name: String,
    location: Arc<ColorLocation>,
    records: Vec<Record>,
}

impl Part {
    /// Any shard will do for a wide color, since each refuses it.
    fn shard(&self) -> ShardId {
        self.location.nth_shard(0)
    }
}

type Outcome = Result<Vec<Range<SeqNum>>, AtomicAppendError>;

/// Gets the first number of each part before the decision, and returns whether the append may commit.
type CommitCheck = Box<dyn Fn(&[SeqNum]) -> Pin<Box<dyn Future<Output = bool> + Send>> + Send + Sync>;

impl Client {
    /// Appends records to several colors, all or nothing: a part is visible only if all parts commit. Each color must
    /// be on one shard, and each part has the limits of [`Log::append_batch`]. Returns the half-open range of numbers
    /// of each part, in order.
    ///
    /// It takes about as long as two appends, and readers of these colors wait for the outcome. If this client fails
    /// meanwhile, they abort the append after a second. Dropping the future does not cancel the append.
    ///
    /// ```no_run
    /// # async fn example(client: flexlog_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use flexlog_client::Record;
    ///
    /// let (orders, stock) = (client.color("orders").await?, client.color("stock").await?);
    /// let parts = [(&orders, vec![Record::new("one lamp")?]), (&stock, vec![Record::new("lamps: -1")?])];
    /// let numbers = client.append_atomic(parts).await?;
    /// println!("the order is {}, the stock's change {}", numbers[0].start, numbers[1].start);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`AtomicAppendError`]. If [`AtomicAppendError::is_outcome_unknown`], the append may have committed.
    pub async fn append_atomic<'a>(
        &self,
        parts: impl IntoIterator<Item = (&'a Log, Vec<Record>)>,
    ) -> Result<Vec<Range<SeqNum>>, AtomicAppendError> {
        self.append_atomic_if(parts, None).await
    }

    /// Like [`Client::append_atomic`], but fails with `Aborted` unless the check passes. A check may read what precedes
    /// the parts, and runs again if the append is repeated.
    #[doc(hidden)]
    pub async fn append_atomic_if<'a>(
        &self,
        parts: impl IntoIterator<Item = (&'a Log, Vec<Record>)>,
        check: Option<CommitCheck>,
    ) -> Result<Vec<Range<SeqNum>>, AtomicAppendError> {
        let mut list = Vec::new();
        for (log, records) in parts {
            let color = log.name().to_owned();
            if !Arc::ptr_eq(&self.handle, log.handle()) {
                return Err(AtomicAppendError::OtherClient { color });
            }
            check_bounds(&records).map_err(|source| AtomicAppendError::Invalid { color: color.clone(), source })?;
            list.push(Part { name: color, location: log.first_location(), records });
        }
        if list.is_empty() {
            return Err(AtomicAppendError::Nothing);
        }
        let (reply, outcome) = oneshot::channel();
        // Runs in the background, so that it completes even if the caller stops waiting.
        self.handle.spawn_background(|handle| run(handle, list, check, reply)).await;
        outcome.await.unwrap_or_else(|_| Err(AtomicAppendError::Stopped { address: self.address() }))
    }
}

async fn run(handle: Handle, mut parts: Vec<Part>, check: Option<CommitCheck>, reply: oneshot::Sender<Outcome>) {
    let deadline = handle.append_deadline();
    let started = Instant::now();
    let mut reply = Some(reply);
    let mut before: Option<Token> = None;
    loop {
        if follow(&handle, &mut parts).await {
            before = None;
        }
        let mut decision = match handle.decision(parts[0].shard(), parts[0].location.color, deadline).await {
            Some(Ok(decision)) => decision,
            Some(Err(why)) => {
                let why = TogetherFailure::Part(0, why);
                if is_for_a_move(&handle, &parts, &why, deadline).await {
                    continue;
                }
                return send(&mut reply, Err(error(&handle, &parts, why)));
            }
            None => return,
        };
        // Only an append reveals that its session has expired, so an abort is always retried in a new session.
        if let Some(before) = before.filter(|it| (it.shard, it.session) == (decision.shard, decision.session)) {
            if before == second_attempt(before) || !handle.was_delayed_since(started) {
                return send(&mut reply, Err(error(&handle, &parts, TogetherFailure::Aborted)));
            }
            // A reader gave up while a part waited for a rate limit. The second attempt does not wait again.
            decision = second_attempt(before);
        }
        let Some(mut outcomes) = append(&handle, &parts, decision, deadline).await else { return };
        if let Some(check) = &check
            && let Ok(firsts) = outcomes.iter().cloned().collect::<Result<Vec<SeqNum>, _>>()
            && !check(&firsts).await
        {
            outcomes[0] = Err(AppendFailure::ConditionFailed(None));
        }
        let mut together = Together::new(outcomes);
        let mut is_redone = false;
        loop {
            if handle.micros_until(deadline) == 0 {
                together.give_up();
            }
            if let Some(Err(why)) = together.outcome().filter(|_| reply.is_some() && !is_redone) {
                is_redone = is_for_a_move(&handle, &parts, why, deadline).await;
            }
            if let Some(outcome) = together.outcome().filter(|_| !is_redone)
                && (before.is_some() || *outcome != Err(TogetherFailure::Aborted))
            {
                let numbers = |firsts: &Vec<SeqNum>| {
                    firsts.iter().zip(&parts).map(|(first, part)| numbers_of(*first, part.records.len())).collect()
                };
                send(&mut reply, outcome.as_ref().map(numbers).map_err(|why| error(&handle, &parts, why.clone())));
            }
            match *together.step() {
                Step::Decide { commit } => {
                    let until = if reply.is_some() { deadline } else { handle.deadline() };
                    let note = Note::Decide { decision, commit };
                    match handle.note(until, decision.shard, note).await {
                        Err(CallError::Failed(why @ Failure::TooMany(_))) => together.refused(why),
                        recorded => together.decided(recorded.ok()),
                    }
                }
                // Colors on the decision's shard are resolved by the decision itself.
                Step::Resolve { commit } => {
                    let others = parts.iter().filter(|part| part.shard() != decision.shard);
                    together.resolved(resolve(&handle, others, decision, commit).await);
                }
                Step::Abort => together.resolved(resolve(&handle, parts.iter(), decision, false).await),
                Step::Forget => {
                    // If this fails, a server forgets the decision later.
                    let _ = handle.note(handle.deadline(), decision.shard, Note::Forget { decision }).await;
                    return;
                }
                Step::Nothing => break,
            }
        }
        if reply.is_none() {
            return;
        }
        before = Some(decision);
    }
}

/// Updates the locations of moved colors, after earlier appends are handed over. Returns whether any has moved.
async fn follow(handle: &Handle, parts: &mut [Part]) -> bool {
    let mut is_moved = false;
    for part in parts {
        if let Some(location) = handle.moved(part.location.color) {
            handle.await_hand_over(part.location.color).await;
            (part.location, is_moved) = (location, true);
        }
    }
    is_moved
}

/// Whether the append failed because a color was moved, so that it can be retried as a whole.
async fn is_for_a_move(handle: &Handle, parts: &[Part], why: &TogetherFailure, deadline: Time) -> bool {
    use AppendFailure::{Refused, RefusedLater};
    let suspects = match why {
        TogetherFailure::Part(nth, Refused(AppendRefusal::NoSuchColor) | RefusedLater(AppendRefusal::NoSuchColor)) => {
            parts.get(*nth..=*nth).unwrap_or_default()
        }
        // A move aborts the undecided appends of its color.
        TogetherFailure::Aborted => parts,
        TogetherFailure::Part(..) | TogetherFailure::Unknown => return false,
    };
    for part in suspects {
        let color = part.location.color;
        if handle.moved(color).is_none() {
            // While a color is closed for a move, a tail request waits until the move ends.
            let tail = handle.call(deadline, To::Shard(part.shard()), |id| Request::Tail { id, color }).await;
            if !is_missing(&tail) || !matches!(handle.relocate(color).await, Ok(Some(_))) {
                continue;
            }
        }
        return handle.micros_until(deadline) > 0;
    }
    false
}

fn send(reply: &mut Option<oneshot::Sender<Outcome>>, outcome: Outcome) {
    if let Some(reply) = reply.take() {
        // The caller may have stopped waiting.
        let _ = reply.send(outcome);
    }
}

/// Appends all parts concurrently and returns their outcomes; `None` if the client has stopped.
async fn append(
    handle: &Handle,
    parts: &[Part],
    decision: Token,
    deadline: Time,
) -> Option<Vec<Result<SeqNum, AppendFailure>>> {
    let mut waiting = Vec::with_capacity(parts.len());
    for part in parts {
        let guard = Some(Guard::One(Condition::Decided(decision)));
        let append = Submission {
            color: part.location.color,
            name: &part.name,
            records: part.records.clone(),
            guard,
            deadline,
            merged: 0,
            hints: None,
            is_awaited: true,
        };
        waiting.push(handle.submit(&[part.shard()], 0, append).await?);
    }
    let mut outcomes = Vec::with_capacity(parts.len());
    for waiting in waiting {
        outcomes.push(match waiting {
            Ok(waiting) => waiting.await.ok()?.map_err(|failed| failed.why),
            Err(why) => Err(why),
        });
    }
    Some(outcomes)
}

/// Records the decision in the colors of these parts. Returns whether all have confirmed it.
async fn resolve(handle: &Handle, parts: impl Iterator<Item = &Part>, decision: Token, commit: bool) -> bool {
    let deadline = handle.deadline();
    let note = |part: &Part| {
        handle.note(deadline, part.shard(), Note::Resolve { color: part.location.color, decision, commit })
    };
    let calls = parts.map(note).collect();
    // A move resolves a color's parts before it drops the color.
    join(calls).await.iter().all(|noted| noted.is_ok() || is_missing(noted))
}

fn error(handle: &Handle, parts: &[Part], why: TogetherFailure) -> AtomicAppendError {
    let address = handle.address();
    let source = || handle.no_answer(handle.settings().append_timeout, None);
    let (part, why) = match why {
        TogetherFailure::Part(part, why) => (part, why),
        TogetherFailure::Aborted => return AtomicAppendError::Aborted { address },
        TogetherFailure::Unknown => return AtomicAppendError::OutcomeUnknown { source: source() },
    };
    let color = parts.get(part).map(|part| part.name.clone()).unwrap_or_default();
    match why {
        AppendFailure::Full => AtomicAppendError::Refused { color, address, why: AppendRefusal::Full },
        AppendFailure::Refused(why) | AppendFailure::NotTaken(why) | AppendFailure::RefusedLater(why) => {
            AtomicAppendError::Refused { color, address, why }
        }
        AppendFailure::NoSession(why) => AtomicAppendError::NoSession { color, address, why },
        AppendFailure::NotSent | AppendFailure::Deadline => {
            AtomicAppendError::NotAcknowledged { color, source: source() }
        }
        AppendFailure::SessionExpired | AppendFailure::ConditionFailed(_) => AtomicAppendError::Aborted { address },
    }
}
