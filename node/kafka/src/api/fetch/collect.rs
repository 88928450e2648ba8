//! Fills a fetch's response, so that every reader and every partition makes progress.
//!
//! The partition that has waited longest is served first. A reader keeps its subscription between requests while its
//! principal has places for that. Any other is polled, and subscribes for one request when it is behind: a *turn*.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use flexlog_client::Compaction;
use flexlog_service::share::{Reservation, Share};
use tokio::time::{Instant, timeout_at};

use super::{Kept, POLL_EVERY, STEP_TIMEOUT, UNCOUNTED_BYTES, within_step};
use crate::api::each;
use crate::batch::{Codec, Draft, Run};
use crate::callers::Caller;
use crate::error::Error;

/// How long a request waits for records that are known to exist, however little it asks to wait.
const MIN_WAIT: Duration = Duration::from_millis(200);
/// The most turns of one request. Their windows fill the largest response.
const MAX_TURNS: usize = 128;

/// What a request waits for.
pub(super) struct Demand {
    pub min_bytes: usize,
    pub max_bytes: usize,
    pub deadline: Instant,
}

/// One partition of a request.
pub(super) struct Part {
    pub kept: Kept,
    pub drafts: Vec<Draft>,
    /// An upper bound of their size.
    pub bytes: usize,
    pub failure: Option<Error>,
    max_bytes: usize,
    codec: Codec,
    policy: Option<Arc<Compaction>>,
    has_turn: bool,
    /// It takes no more records in this response.
    is_done: bool,
    /// Other partitions have taken the space for its records.
    is_crowded_out: bool,
}

/// The space in a response.
struct Budget<'a> {
    used: usize,
    max_bytes: usize,
    memory: &'a Share,
    reserved: Option<Reservation>,
}

impl Budget<'_> {
    /// How much of `wanted` fits.
    fn grant(&mut self, wanted: usize) -> usize {
        let mut total = (self.used + wanted).min(self.max_bytes);
        // The records are in memory twice while the response is assembled.
        if total > UNCOUNTED_BYTES && self.memory.grow(&mut self.reserved, 2 * total).is_err() {
            total = UNCOUNTED_BYTES;
        }
        total.saturating_sub(self.used)
    }
}

impl Part {
    pub fn new(kept: Kept, max_bytes: usize, codec: Codec, policy: Option<Arc<Compaction>>) -> Self {
        Self {
            kept,
            drafts: Vec::new(),
            bytes: 0,
            failure: None,
            max_bytes,
            codec,
            policy,
            has_turn: false,
            is_done: false,
            is_crowded_out: false,
        }
    }

    fn fail(&mut self, error: Error) {
        self.failure = Some(error);
        self.is_done = true;
    }

    /// Moves the records that have arrived into the response.
    async fn drain(&mut self, budget: &mut Budget<'_>) {
        while !self.is_done && self.kept.reader.is_ready() {
            let reader = &mut self.kept.reader;
            let (least, whole) = (Run::least_size_of(reader.peek()), Run::size_of(reader.peek()));
            // A partition's first record may exceed its limit, and the response's first record any limit.
            let space =
                if self.bytes == 0 { self.max_bytes.max(least) } else { self.max_bytes.saturating_sub(self.bytes) };
            let wanted = whole.min(space);
            let granted = budget.grant(wanted);
            self.is_crowded_out = granted < wanted && budget.used > self.bytes;
            self.is_done = granted < whole;
            // Splitting a block takes a pass over it, which a partition that is half full can do without.
            if self.is_done && budget.used > 0 && granted < least.max(self.bytes) {
                return;
            }
            let size = match within_step(reader.take(granted)).await {
                Ok(Some(run)) => {
                    let size = run.size();
                    Draft::add(&mut self.drafts, run, self.codec, self.policy.as_ref());
                    size
                }
                Ok(None) => {
                    self.drafts.push(Draft::marker(reader.position() - 1));
                    Draft::MARKER_BYTES
                }
                Err(error) => return self.fail(error),
            };
            self.bytes += size;
            budget.used += size;
        }
    }
}

/// Subscribes the readers that get a place or a turn.
async fn subscribe(parts: &mut [&mut Part], caller: &Caller) {
    let (mut placed, mut turns) = (Vec::new(), 0);
    for part in parts {
        if part.kept.reader.is_subscribed() {
            continue;
        }
        let mut place = caller.shares.readers.take(1).ok();
        if place.is_none() && turns < MAX_TURNS && part.kept.reader.is_behind() {
            // Only a request without a turn waits for one, so none waits for ever.
            place = if turns == 0 { caller.shares.turns.wait_for(1).await } else { caller.shares.turns.take(1).ok() };
            part.has_turn = place.is_some();
            turns += 1;
        }
        if let Some(place) = place {
            placed.push((&mut **part, place));
        }
    }
    each(placed, async |(part, place)| {
        let outcome = within_step(part.kept.reader.subscribe(caller, place)).await;
        if let Err(error) = outcome {
            part.fail(error);
        }
    })
    .await;
}

/// Waits until a part can be drained. Returns `false` if the time is over first.
async fn wait_for_any(parts: &mut [&mut Part], until: Instant) -> bool {
    let any_ready = poll_fn(|context| {
        let is_ready = parts.iter_mut().any(|part| part.kept.reader.poll_ready(context).is_ready());
        if is_ready { Poll::Ready(()) } else { Poll::Pending }
    });
    Instant::now() < until && timeout_at(until, any_ready).await.is_ok()
}

/// Fills the parts until they meet the demand, or one has failed or is full. Returns the reservation of their memory.
pub(super) async fn collect(mut parts: Vec<&mut Part>, caller: &Caller, demand: Demand) -> Option<Reservation> {
    let Demand { min_bytes, max_bytes, mut deadline } = demand;
    parts.sort_by_key(|part| part.kept.served);
    subscribe(&mut parts, caller).await;
    let start = Instant::now();
    if parts.iter().any(|part| part.has_turn || !part.kept.reader.is_subscribed()) {
        deadline = deadline.min(start + POLL_EVERY);
    }

    // Readers that have read ahead would otherwise end every request before a turn has brought anything.
    for part in &mut parts {
        if part.has_turn && !part.is_done {
            let _ = timeout_at(start + STEP_TIMEOUT, poll_fn(|context| part.kept.reader.poll_ready(context))).await;
        }
    }

    let is_behind = parts.iter().any(|part| part.kept.reader.is_behind());
    let mut budget = Budget { used: 0, max_bytes, memory: &caller.shares.responses, reserved: None };
    loop {
        for part in &mut parts {
            part.drain(&mut budget).await;
        }
        let expects_records = is_behind && budget.used == 0;
        let is_enough = (budget.used >= min_bytes && !expects_records) || parts.iter().any(|part| part.is_done);
        let until = if expects_records { deadline.max(start + MIN_WAIT) } else { deadline };
        if is_enough || !wait_for_any(&mut parts, until).await {
            break;
        }
    }

    for part in parts {
        if part.has_turn {
            part.kept.reader.unsubscribe();
        }
        if (part.bytes > 0 || part.has_turn) && !part.is_crowded_out {
            part.kept.served = Some(start);
        }
    }
    budget.reserved
}
