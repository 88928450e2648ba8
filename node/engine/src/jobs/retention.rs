//! Trims the colors that exceed their bounds on age or size.
//!
//! The first member trims for its shard, and so does a member whose store is full. A trim is an entry of the shard log,
//! so members agree on the trim point whatever is decided here. In a compacted color, a bound on size applies only to
//! the records that a pass has [seen](crate::cleaner::Compacted).
//!
//! A color is checked each second while it changes, and then sleeps until an append or its next expiry.

mod counts;
mod schedule;

use std::collections::BTreeMap;
use std::mem;
use std::pin::pin;
use std::time::Duration;

use flexlog_planted::planted_bug;
use flexlog_protocol::ages::ShardTime;
use flexlog_protocol::api::{Answer, Failure};
use flexlog_protocol::backoff::Backoff;
use flexlog_protocol::media::{LogStore, Room};
use flexlog_protocol::transfer::Phase;
use flexlog_protocol::{Color, SeqNum, Time, limit};
use flexlog_replica::Replica;
use futures::future::select;
use rustc_hash::FxHashMap;

use self::counts::{Count, Counts, Question, slack};
use self::schedule::Schedule;
use super::requests::{Reply, send_all};
use super::{Host, Job, JobError, JobRequest, Scope, Settings, Timeline};
use crate::Growth;

/// The name for [`JobState::wake`](super::JobState::wake), after a change of the settings or a marked color.
pub const NAME: &str = "retention";
const ROUND_EVERY_MILLIS: u64 = 1000;
/// The interval between the requests of a count of bytes.
const COUNT_EVERY_MICROS: u64 = 10_000;
/// The most trims in flight, and the most colors that one round checks.
const MAX_IN_FLIGHT: usize = 1024;
const MAX_CHECKS: usize = 8192;
/// After this long a request counts as lost, in microseconds.
const REQUEST_TIMEOUT_MICROS: u64 = 60_000_000;

/// The job. It waits for no answer, so a color whose trim hangs delays no other.
#[derive(Debug, Default)]
pub struct Retention {
    /// While this server trims: whether its times are provisional, and whether a store is full.
    mode: Option<(bool, bool)>,
    schedule: Schedule,
    counts: Counts,
    /// The last record that is followed by the bound on size, as of each color's latest count.
    excess: FxHashMap<Color, SeqNum>,
    /// The trims and tail queries in flight, at most one for a color, with the time of their sending.
    trims: FxHashMap<Color, (Reply, Time)>,
    counting: Vec<(Count, Reply)>,
    /// The colors whose latest trim or count has failed.
    failing: BTreeMap<Color, Failure>,
}

/// What one turn plans from.
struct View<'a> {
    member: &'a Replica,
    growth: &'a mut Growth,
    settings: &'a Settings,
    timeline: &'a mut Timeline,
    now: Time,
    is_full: bool,
    requests: BTreeMap<Color, JobRequest>,
}

impl View<'_> {
    fn secs(&self) -> u64 {
        self.now.0 / 1_000_000
    }

    /// The bytes that a color may have below a number; `None` if nothing may be trimmed for its size now. A compacted
    /// color's newer records are not counted, since a pass may make space for them.
    fn size_limit(&mut self, color: Color) -> Option<(u64, SeqNum)> {
        let settings = self.settings.get(color);
        let limit = settings.max_bytes()?;
        if self.is_full || self.growth.bytes(color) >= Some(limit) || !Timeline::is_provisional(self.member) {
            self.timeline.uncounted.remove(&color);
        }
        if self.timeline.uncounted.contains(&color) {
            return None;
        }
        let is_compacted = settings.policy.is_some();
        planted_bug!(RetentionIgnoresCompaction => let is_compacted = false);
        if !is_compacted {
            return Some((limit, SeqNum::MAX));
        }
        let compacted = self.settings.compacted.get(&color).filter(|compacted| compacted.max_bytes == limit)?;
        Some((limit.saturating_add(compacted.deferred_bytes), compacted.end))
    }
}

/// The result of a color's check.
enum Checked {
    /// The color needs a check in the next round.
    Busy,
    /// The color needs none before it changes, or before this time.
    Idle(Option<ShardTime>),
}

impl<H: Host> Job<H> for Retention {
    const NAME: &'static str = NAME;
    const SCOPE: Scope = Scope::EachMember;
    // Each color has its own retries.
    const RETRY: Backoff = Backoff::new(Duration::ZERO, Duration::ZERO);

    /// Checks a round of colors, and until the next one only those that are marked, changed or counted.
    async fn turn(&mut self, host: &H) -> Result<Duration, JobError> {
        let end = host.now().after(limit!(ROUND_EVERY_MILLIS) * 1000);
        self.step(host, true);
        while host.now() < end {
            let due = if self.counts.is_idle() { end } else { host.now().after(COUNT_EVERY_MICROS).min(end) };
            select(pin!(host.state().woken(NAME)), pin!(host.sleep_until(due))).await;
            host.yield_now().await;
            self.step(host, false);
        }
        match self.failing.first_key_value() {
            Some((color, why)) => Err(format!("cannot count or trim color {color}: {why}").into()),
            None => Ok(Duration::ZERO),
        }
    }
}

impl Retention {
    fn step(&mut self, host: &impl Host, is_round: bool) {
        let now = host.now();
        self.collect_answers(now);
        let (colors, trims): (Vec<_>, Vec<_>) = self.plan(host, is_round).into_iter().unzip();
        self.trims.extend(colors.into_iter().zip(send_all(host, trims).into_iter().map(|reply| (reply, now))));
        let counts = Vec::from_iter(std::iter::from_fn(|| self.counts.next_request()));
        let replies = send_all(host, counts.iter().map(Count::request).collect());
        self.counting.extend(counts.into_iter().zip(replies));
    }

    /// A color's next check repeats a request that has failed.
    fn collect_answers(&mut self, now: Time) {
        self.trims.retain(|color, (reply, sent)| {
            let Ok(Some(answer)) = reply.try_recv() else { return now < sent.after(REQUEST_TIMEOUT_MICROS) };
            match answer {
                Answer::Failed { why, .. } => self.failing.insert(*color, why),
                _ => self.failing.remove(color),
            };
            false
        });
        self.counting.retain_mut(|(count, reply)| {
            let Ok(Some(answer)) = reply.try_recv() else { return true };
            self.counts.on_answer(*count, answer);
            false
        });
    }

    /// Returns the requests for the colors that are due.
    fn plan(&mut self, host: &impl Host, is_round: bool) -> BTreeMap<Color, JobRequest> {
        let is_first = host.is_in(Scope::FirstMember);
        let mut engine = host.engine();
        let is_full = engine.members().iter().any(|member| member.store().room() == Room::None);
        let may_trim = (is_first || is_full) && engine.replicas().any(|replica| !replica.is_outside());
        let (member, growth) = engine.member_and_growth();
        let settings = &mut *host.state().settings.borrow_mut();
        if !may_trim {
            *self = Self::default();
            growth.stop_counting_all();
            settings.changed.clear();
            return BTreeMap::new();
        }
        let Some(member) = member else { return BTreeMap::new() };

        let mode = Some((Timeline::is_provisional(member), is_full));
        if mem::replace(&mut self.mode, mode) != mode {
            let bounded = settings.iter_from(Color(0)).filter(|(_, it)| !it.bounds.is_unlimited());
            for (color, _) in bounded {
                growth.start_counting(color);
                self.schedule.wake(color);
            }
        }
        let changed = Vec::from_iter(std::iter::from_fn(|| settings.changed.pop_first()));
        let timeline = &mut *host.state().timeline.borrow_mut();
        let mut view = View { member, growth, settings, timeline, now: host.now(), is_full, requests: BTreeMap::new() };
        for (nth, color) in changed.into_iter().enumerate() {
            self.on_changed(&mut view, color, nth < MAX_IN_FLIGHT);
        }
        // A burst of appends does not wait for the next round.
        for color in view.growth.take_marked() {
            if self.schedule.wake(color) {
                mark(&mut view, color);
            } else {
                self.check(&mut view, color);
            }
        }
        self.finish_counts(&mut view);
        if is_round {
            self.check_round(&mut view);
        }
        view.requests
    }

    fn on_changed(&mut self, view: &mut View<'_>, color: Color, checks_now: bool) {
        self.counts.forget(color);
        self.excess.remove(&color);
        self.failing.remove(&color);
        self.schedule.wake(color);
        if view.settings.get(color).bounds.is_unlimited() {
            view.growth.stop_counting(color);
        } else {
            view.growth.start_counting(color);
            if checks_now {
                self.check(view, color);
            }
        }
    }

    fn finish_counts(&mut self, view: &mut View<'_>) {
        while let Some((Count { color, question, .. }, outcome)) = self.counts.next_outcome(view.secs()) {
            let applies =
                view.size_limit(color).is_some_and(|(limit, end)| limit <= question.limit && question.end <= end);
            match outcome {
                _ if !applies => self.counts.forget(color),
                Ok(excess) => {
                    self.failing.remove(&color);
                    self.excess.remove(&color);
                    self.excess.extend(excess.map(|excess| (color, excess)));
                }
                Err(why) => _ = self.failing.insert(color, why),
            }
            self.check(view, color);
        }
    }

    /// Checks the next active colors, and lets those sleep that have nothing to do.
    fn check_round(&mut self, view: &mut View<'_>) {
        for color in self.schedule.round(Timeline::now(view.member, view.now), MAX_CHECKS) {
            let Some(bytes) = view.growth.bytes(color) else {
                self.schedule.park(color, None);
                self.failing.remove(&color);
                continue;
            };
            let checked = self.check(view, color);
            let has_changed = self.schedule.has_changed(color, (bytes, view.member.stable(color)));
            if let (Checked::Idle(deadline), false) = (checked, has_changed) {
                self.schedule.park(color, deadline);
                self.failing.remove(&color);
                // The next append reaches this threshold.
                view.growth.mark(color, bytes);
            }
        }
    }

    /// Has a color counted and trimmed, if that is due.
    fn check(&mut self, view: &mut View<'_>, color: Color) -> Checked {
        let member = view.member;
        let Some(staged) = view.growth.bytes(color) else { return Checked::Idle(None) };
        mark(view, color);
        // The requests of a closed color would wait until it opens.
        if member.phase(color) != Phase::Open {
            return Checked::Busy;
        }
        let stable = member.stable(color);
        let end = member.last_number(color).map_or(SeqNum::MIN, SeqNum::above);
        let mut is_busy = member.numbered_end(color) > end;
        let mut needs_stable = false;
        if let Some((limit, counted_end)) = view.size_limit(color) {
            let readable = member.readable_end(color);
            is_busy |= self.counts.ask(view.secs(), color, Question { limit, end: readable.min(counted_end) }, staged);
            is_busy |= readable < end;
            needs_stable = stable < end;
        }

        let (mut expired, mut deadline) = (None, None);
        if let Some(secs) = view.settings.get(color).bounds.max_age_secs {
            let millis = secs.get().saturating_mul(1000);
            let ages = view.timeline.ages(member, view.now, color);
            expired = ages.end_of_older(Timeline::now(member, view.now), millis);
            deadline = ages.reaches_age(expired.unwrap_or(SeqNum::MIN), millis);
            needs_stable |= expired > Some(stable);
        }

        // Only settled records may be trimmed. A trim of the holes after the last record would tell a reader who has
        // all records that some are lost.
        let due = expired.and_then(|end| end.min(stable).below()).max(self.excess.get(&color).copied());
        let upto = due.and_then(|due| member.last_record_upto(color, due));
        let request = match upto.filter(|upto| Some(*upto) > member.trim_point(color)) {
            Some(upto) => Some(JobRequest::Trim { color, upto }),
            // A member learns how far a wide color is settled only once it has asked for the tail.
            None => (needs_stable && color.is_wide()).then_some(JobRequest::Tail(color)),
        };
        let Some(request) = request else {
            self.excess.remove(&color);
            return if is_busy { Checked::Busy } else { Checked::Idle(deadline) };
        };
        if !self.trims.contains_key(&color) && self.trims.len() + view.requests.len() < MAX_IN_FLIGHT {
            view.requests.insert(color, request);
        }
        Checked::Busy
    }
}

/// Sets the staged bytes at which the engine reports a color.
fn mark(view: &mut View<'_>, color: Color) {
    let next = view.growth.bytes(color).zip(view.settings.get(color).max_bytes());
    view.growth.mark(color, next.map_or(u64::MAX, |(staged, limit)| staged + slack(limit)));
}
