//! Failure detection and failover for a position of the tree, as run by each candidate: the primary and its standbys.
//!
//! It relies on being given the position's holder from the metadata (in any order, and possibly repeatedly), the
//! answers to its heartbeats, the outcomes of its claims, and a tick at its deadline.
//!
//! It promises that a process:
//! - claims the position only from the holder that it knows, and only if that holder has missed its heartbeats for the
//!   detection time or refuses connections, there is no holder, the holder ran at this process's own address, or an
//!   operator asks for it;
//! - leads after each successful claim, and stops as soon as it learns of a newer holder.
//!
//! Safety depends on none of this: each claim takes a fresh epoch, and all other processes reject messages from older
//! epochs (I9, I11).
//!
//! Silence is counted in heartbeats, not in time. A process that was itself paused has sent none, so it suspects no
//! holder. Repeated delays lengthen the detection time.
//!
//! A candidate that has never heard the current holder cannot tell a failure from a broken link, so its caller asks
//! witnesses first. Without that, the two ends of a broken link would take the position from each other.
//! A link that comes and goes would do the same, so a candidate that has lately lost the position also asks them
//! during each silence. It does not wait for their answers, unless a replica in its process is outside its view: a
//! node that loses packets would otherwise take back what it has handed over.
//!
//! ```text
//! start ─▶ waiting: listening ◀──answer── backing off ──▶ reading ──▶ claiming ──won───▶ holding
//!              │        ▲  silent too long ──▲   ▲                       │                 │
//!              │        └───── another holder ───┴────── lost ───────────┘                 │
//!              └─────────────────────────── another holder ◀───────────────────────────────┘
//! ```
//!
//! It is pure: time, answers and randomness (a seed) are inputs.

mod timeout;
mod witnesses;

use std::mem;

use flexlog_protocol::{Epoch, Time};
use flexlog_tree_config::Holder;
use flexlog_tree_config::topology::DEFAULT_DETECT_MS;
use uuid::Uuid;

use self::timeout::AdaptiveTimeout;
pub use self::witnesses::{has_dropped_replica, witnesses};

/// Heartbeat intervals per detection time.
const BEATS: u64 = 6;
/// The intervals between two heartbeats while the holder answers. They are most of an idle server's work.
const CALM_INTERVALS: u64 = 2;
/// How long a witness's word for the holder counts, in detection times.
const VOUCHED_FOR: u64 = 3;
/// The rounds in a row in which no witness needs to repeat its word. The only witness may be slow, or restarting.
const SPARE_ROUNDS: u8 = 2;
/// How long a lost position or a witness's word suggests a bad link, in detection times.
const CONTESTED_FOR: u64 = 2000;
/// Delay before a holder retries a claim that the metadata did not answer, in microseconds.
const CLAIM_RETRY_MICROS: u64 = 500_000;

/// An input to [`Standby::handle`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Input {
    /// The holder according to a recent notification from the metadata.
    Told(Option<Holder>),
    /// The answer to [`Output::Read`].
    Read(Option<Holder>),
    /// The holder of this epoch answered a heartbeat, confirming that it holds the position.
    Answered(Epoch),
    /// The claim succeeded, with this epoch.
    Claimed(Epoch),
    /// The claim failed because another process claimed the position first.
    Lost,
    /// The metadata did not answer a read or a claim.
    Away,
    /// Claim the position again in a fresh epoch, if this process holds it.
    Again,
    /// Like [`Input::Again`], unless this process holds a later epoch than this one or is already claiming.
    Renew(Epoch),
    /// Claim the position now, even if its holder answers.
    TakeOver,
    /// [`Standby::next_deadline`] has passed.
    Tick,
}

/// An action for the caller of [`Standby::handle`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Output {
    /// Send a heartbeat to the holder of this epoch.
    Beat {
        /// The holder's epoch.
        epoch: Epoch,
        /// The holder's address.
        address: String,
    },
    /// Read the holder from the metadata.
    Read,
    /// Claim the position from the holder of this epoch; `None` if it has no holder.
    Claim(Option<Epoch>),
    /// Lead with this epoch from now on.
    Lead(Epoch),
    /// Stop leading.
    Depose,
    /// The holder answers, and this process is its standby. Emitted once for each holder that it waits for.
    StandBy,
}

/// The configuration of a candidate for a position.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CandidateConfig {
    /// A random id, chosen by the process.
    pub uuid: Uuid,
    /// The address that the process listens on; unique among the position's candidates.
    pub address: String,
    /// Whether this is the primary rather than a standby. The primary claims a vacant position at once.
    pub is_first: bool,
    /// Whether this is the only candidate. It then claims the position at once, from any holder.
    pub is_alone: bool,
    /// The detection time: how long a holder may be silent, in microseconds.
    pub detect_micros: u64,
}

/// The failover state machine of one candidate.
#[derive(Debug)]
pub struct Standby {
    config: CandidateConfig,
    /// State of the random number generator.
    seed: u64,
    phase: Phase,
    timeout: AdaptiveTimeout,
    /// Whether it may replace a failed holder.
    is_eligible: bool,
    /// Whether another candidate should get the position first.
    is_reserve: bool,
    /// Until when it asks witnesses even about a holder that it has heard.
    contested_until: Time,
}

#[derive(Debug)]
enum Phase {
    /// No input from the metadata yet.
    Starting,
    Waiting(Waiting),
    Holding {
        epoch: Epoch,
        claim: Claim,
    },
}

/// The state of a candidate that monitors the holder, or a vacant position.
#[derive(Debug)]
struct Waiting {
    holder: Option<Holder>,
    /// The holder has answered this process or a witness, and [`Output::StandBy`] was emitted.
    stands_by: bool,
    /// When the holder last answered this process.
    heard: Option<Time>,
    /// Until when a witness's word counts.
    vouched_until: Time,
    spare_rounds: u8,
    /// The holder has answered since the last heartbeat.
    has_answered: bool,
    /// The heartbeat intervals that count as silence.
    missed: u64,
    /// The intervals from the last heartbeat to the next.
    intervals: u64,
    /// When the next heartbeat is due.
    beat_at: Time,
    step: Step,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Step {
    Listening,
    /// The holder timed out. Wait a random time, because another standby may have noticed too.
    BackingOff {
        until: Time,
    },
    Reading,
    Claiming,
}

/// A holder's claim of a fresh epoch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Claim {
    None,
    /// In flight; `again` if another claim is due after it.
    InFlight {
        again: bool,
    },
    /// To be retried at this time.
    At(Time),
}

impl Standby {
    /// A candidate that does not know the holder yet. `seed` is a random number for its backoff.
    pub fn new(config: CandidateConfig, seed: u64) -> Self {
        Self {
            timeout: AdaptiveTimeout::new(config.detect_micros),
            config,
            seed,
            phase: Phase::Starting,
            is_eligible: true,
            is_reserve: false,
            contested_until: Time(0),
        }
    }

    /// Sets whether this process is still a candidate. One that was removed claims only on
    /// [`Input::TakeOver`]. Returns whether that has changed.
    pub fn set_eligible(&mut self, is_eligible: bool) -> bool {
        mem::replace(&mut self.is_eligible, is_eligible) != is_eligible
    }

    /// Sets whether another candidate should replace a failed holder. A reserve waits for one more detection time, also
    /// if the holder refuses connections.
    pub fn set_reserve(&mut self, is_reserve: bool) {
        self.is_reserve = is_reserve;
    }

    /// The holder to ask witnesses about before passing [`Input::Read`], if it has never answered this process.
    pub fn unheard_holder(&self) -> Option<&Holder> {
        match &self.phase {
            Phase::Waiting(Waiting { holder, heard: None, step: Step::Reading, .. }) => holder.as_ref(),
            _ => None,
        }
    }

    /// Whether a failure of a holder that has answered may well be one of the link.
    pub fn is_contested(&self, now: Time) -> bool {
        now < self.contested_until && matches!(self.phase, Phase::Waiting(Waiting { heard: Some(_), .. }))
    }

    /// Whether to ask witnesses along with this [`Output::Beat`]: once in a silence, at half the detection time.
    pub fn wants_witnesses(&self, now: Time) -> bool {
        self.is_contested(now) && matches!(&self.phase, Phase::Waiting(waiting) if waiting.missed == BEATS / 2)
    }

    /// Like [`Standby::vouch`], for witnesses that were `asked` about a holder which this process had heard. That
    /// counts as unheard again, unless it has answered since.
    pub fn vouch_since(&mut self, now: Time, epoch: Epoch, asked: Time) -> Vec<Output> {
        if let Phase::Waiting(waiting) = &mut self.phase
            && waiting.holder.as_ref().is_some_and(|holder| holder.epoch == epoch)
            && waiting.heard.take_if(|heard| *heard < asked).is_some()
        {
            return self.vouch(now, epoch);
        }
        Vec::new()
    }

    /// Reports that the holder of this epoch has answered a witness. The pending read then leads to no claim.
    pub fn vouch(&mut self, now: Time, epoch: Epoch) -> Vec<Output> {
        let mut out = Vec::new();
        if let Phase::Waiting(waiting) = &mut self.phase
            && waiting.holder.as_ref().is_some_and(|holder| holder.epoch == epoch)
        {
            waiting.vouched_until = now.after(VOUCHED_FOR * self.config.detect_micros);
            waiting.spare_rounds = SPARE_ROUNDS;
            self.contested_until = now.after(CONTESTED_FOR.saturating_mul(self.config.detect_micros));
            waiting.stand_by(&mut out);
        }
        out
    }

    /// The unanswered heartbeats after which their connection should be reopened: half of those that may be missed.
    pub fn beats_until_redial(&self, now: Time) -> u64 {
        (self.timeout.excused(now) / interval(self.config.detect_micros)).max(BEATS) / 2
    }

    /// The epoch in which this process holds the position, as far as it knows.
    pub fn holds(&self) -> Option<Epoch> {
        match &self.phase {
            Phase::Holding { epoch, .. } => Some(*epoch),
            Phase::Starting | Phase::Waiting(_) => None,
        }
    }

    /// Whether this process is the standby of a holder that has answered.
    pub fn stands_by(&self) -> bool {
        matches!(&self.phase, Phase::Waiting(waiting) if waiting.stands_by)
    }

    /// When to pass [`Input::Tick`], unless another input comes first.
    pub fn next_deadline(&self) -> Option<Time> {
        match &self.phase {
            Phase::Starting => None,
            Phase::Waiting(Waiting { step: Step::BackingOff { until }, beat_at, .. }) => Some(*until.min(beat_at)),
            Phase::Waiting(waiting) => Some(waiting.beat_at),
            Phase::Holding { claim: Claim::At(at), .. } => Some(*at),
            Phase::Holding { .. } => None,
        }
    }

    /// Handles one input, and returns the actions to perform, in order.
    pub fn handle(&mut self, now: Time, input: Input) -> Vec<Output> {
        let mut out = Vec::new();
        match input {
            Input::Told(holder) => self.on_holder(now, holder, &mut out),
            Input::Read(holder) => self.on_read(now, holder, &mut out),
            Input::Answered(epoch) => self.on_heartbeat_answer(now, epoch, &mut out),
            Input::Claimed(epoch) => self.on_claimed(epoch, &mut out),
            Input::Lost => match &mut self.phase {
                Phase::Waiting(waiting) if waiting.step == Step::Claiming => {
                    waiting.step = Step::Reading;
                    out.push(Output::Read);
                }
                // The read tells who holds the position now.
                Phase::Holding { claim: claim @ Claim::InFlight { .. }, .. } => {
                    *claim = Claim::None;
                    out.push(Output::Read);
                }
                _ => {}
            },
            Input::Away => match &mut self.phase {
                Phase::Waiting(waiting) if matches!(waiting.step, Step::Reading | Step::Claiming) => {
                    waiting.step = Step::Listening;
                }
                Phase::Holding { claim: claim @ Claim::InFlight { .. }, .. } => {
                    *claim = Claim::At(now.after(CLAIM_RETRY_MICROS));
                }
                _ => {}
            },
            Input::Again => match &mut self.phase {
                Phase::Holding { epoch, claim: claim @ Claim::None } => {
                    *claim = Claim::InFlight { again: false };
                    out.push(Output::Claim(Some(*epoch)));
                }
                Phase::Holding { claim: Claim::InFlight { again }, .. } => *again = true,
                _ => {}
            },
            Input::Renew(known) => {
                if matches!(self.phase, Phase::Holding { epoch, claim: Claim::None } if epoch == known) {
                    return self.handle(now, Input::Again);
                }
            }
            Input::TakeOver => match &mut self.phase {
                Phase::Waiting(waiting) if waiting.step != Step::Claiming => waiting.claim(&mut out),
                _ => {}
            },
            Input::Tick => self.tick(now, &mut out),
        }
        out
    }

    /// Reports that the holder of this epoch refuses connections. If it has answered before, the position is claimed at
    /// once, unless the detection time is longer than the default: an operator who raises it wants to wait.
    pub fn holder_is_down(&mut self, epoch: Epoch) -> Vec<Output> {
        let mut out = Vec::new();
        if let Phase::Waiting(waiting) = &mut self.phase
            && self.is_eligible
            && !self.is_reserve
            && waiting.heard.is_some()
            && waiting.holder.as_ref().is_some_and(|holder| holder.epoch == epoch)
            && matches!(waiting.step, Step::Listening | Step::BackingOff { .. })
            && self.config.detect_micros <= DEFAULT_DETECT_MS * 1000
        {
            waiting.claim(&mut out);
        }
        out
    }

    fn on_holder(&mut self, now: Time, holder: Option<Holder>, out: &mut Vec<Output>) {
        let reported = holder.as_ref().map(|holder| holder.epoch);
        let known = match &self.phase {
            Phase::Starting => return self.start(now, holder, out),
            Phase::Waiting(waiting) => waiting.holder.as_ref().map(|holder| holder.epoch),
            Phase::Holding { epoch, .. } => Some(*epoch),
        };
        // Ignore stale notifications: each claim takes a higher epoch.
        if reported <= known {
            return;
        }
        match holder {
            // This process's own claim, whose outcome has not arrived yet.
            Some(holder) if holder.uuid == self.config.uuid => self.on_claimed(holder.epoch, out),
            holder => {
                if self.holds().is_some() {
                    out.push(Output::Depose);
                    self.contested_until = now.after(CONTESTED_FOR.saturating_mul(self.config.detect_micros));
                }
                self.wait_for(now, holder, out);
            }
        }
    }

    fn start(&mut self, now: Time, holder: Option<Holder>, out: &mut Vec<Output>) {
        let is_vacant = match &holder {
            None => self.config.is_first,
            // The holder was an earlier process at the address where this one now listens.
            Some(holder) => holder.address == self.config.address,
        };
        self.wait_for(now, holder, out);
        if (is_vacant || self.config.is_alone)
            && self.is_eligible
            && let Phase::Waiting(waiting) = &mut self.phase
        {
            out.clear();
            waiting.claim(out);
        }
    }

    fn wait_for(&mut self, now: Time, holder: Option<Holder>, out: &mut Vec<Output>) {
        let mut waiting = Waiting {
            holder,
            stands_by: false,
            heard: None,
            vouched_until: now,
            spare_rounds: 0,
            intervals: 1,
            // The first heartbeat is only sent now, so it cannot count as missed until the second is due.
            has_answered: true,
            missed: 0,
            beat_at: now,
            step: Step::Listening,
        };
        waiting.beat(now, self.config.detect_micros, out);
        self.phase = Phase::Waiting(waiting);
    }

    fn on_read(&mut self, now: Time, holder: Option<Holder>, out: &mut Vec<Output>) {
        if let Phase::Waiting(waiting) = &mut self.phase
            && waiting.step == Step::Reading
            && self.is_eligible
            && waiting.holder.as_ref().map(|holder| holder.epoch) == holder.as_ref().map(|holder| holder.epoch)
        {
            if waiting.heard.is_some() || waiting.spare_rounds == 0 {
                return waiting.claim(out);
            }
            waiting.spare_rounds -= 1;
            waiting.vouched_until = now.after(VOUCHED_FOR * self.config.detect_micros);
        }
        self.on_holder(now, holder, out);
        // No claim is based on this read, which may have returned an older holder than the known one.
        if let Phase::Waiting(waiting) = &mut self.phase
            && waiting.step == Step::Reading
        {
            waiting.step = Step::Listening;
        }
    }

    fn on_heartbeat_answer(&mut self, now: Time, epoch: Epoch, out: &mut Vec<Output>) {
        let Phase::Waiting(waiting) = &mut self.phase else { return };
        if waiting.holder.as_ref().is_none_or(|holder| holder.epoch != epoch) {
            return;
        }
        if waiting.heard.replace(now).is_some() {
            self.timeout.note_delay(now, waiting.missed.saturating_mul(interval(self.config.detect_micros)));
        }
        waiting.has_answered = true;
        waiting.missed = 0;
        waiting.stand_by(out);
    }

    fn on_claimed(&mut self, epoch: Epoch, out: &mut Vec<Output>) {
        let mut again = false;
        match &self.phase {
            // A notification from the metadata reported this claim first.
            Phase::Holding { epoch: known, .. } if *known >= epoch => return,
            // Another process has claimed the position since.
            Phase::Waiting(waiting) if waiting.holder.as_ref().is_some_and(|holder| holder.epoch > epoch) => return,
            Phase::Holding { claim, .. } => again = *claim == Claim::InFlight { again: true },
            Phase::Starting | Phase::Waiting(_) => {}
        }
        out.push(Output::Lead(epoch));
        self.phase = Phase::Holding { epoch, claim: Claim::None };
        if again {
            out.extend(self.handle(Time(0), Input::Again));
        }
    }

    fn tick(&mut self, now: Time, out: &mut Vec<Output>) {
        let detect = self.config.detect_micros;
        match &mut self.phase {
            Phase::Starting => {}
            Phase::Holding { epoch, claim } => {
                if matches!(claim, Claim::At(at) if *at <= now) {
                    *claim = Claim::InFlight { again: false };
                    out.push(Output::Claim(Some(*epoch)));
                }
            }
            Phase::Waiting(waiting) => {
                if waiting.beat_at <= now {
                    self.timeout.note_delay(now, now.0 - waiting.beat_at.0);
                    waiting.beat(now, detect, out);
                }
                let excused_until =
                    waiting.heard.map_or(waiting.vouched_until, |at| at.after(self.timeout.excused(now)));
                match waiting.step {
                    Step::Listening if waiting.missed >= BEATS && excused_until <= now && self.is_eligible => {
                        let head_start = if self.is_reserve { detect } else { 0 };
                        let wait = head_start + next_random(&mut self.seed) % (detect / BEATS + 1);
                        waiting.step = Step::BackingOff { until: now.after(wait) };
                    }
                    Step::BackingOff { until } if until <= now => {
                        waiting.step = Step::Reading;
                        out.push(Output::Read);
                    }
                    _ => {}
                }
            }
        }
    }
}

impl Waiting {
    /// Counts the previous heartbeat as answered or missed, and sends the next.
    fn beat(&mut self, now: Time, detect_micros: u64, out: &mut Vec<Output>) {
        if mem::take(&mut self.has_answered) {
            self.intervals = if self.heard.is_some() { CALM_INTERVALS } else { 1 };
            // A skipped heartbeat counts as missed, so that skipping does not delay the detection.
            self.missed = self.intervals - 1;
        } else {
            self.missed += mem::replace(&mut self.intervals, 1);
        }
        self.beat_at = now.after(self.intervals * interval(detect_micros));
        if let Some(Holder { epoch, address, .. }) = &self.holder {
            out.push(Output::Beat { epoch: *epoch, address: address.clone() });
        }
    }

    /// Cancels a takeover that has not claimed yet.
    fn stand_by(&mut self, out: &mut Vec<Output>) {
        if matches!(self.step, Step::BackingOff { .. } | Step::Reading) {
            self.step = Step::Listening;
        }
        if !mem::replace(&mut self.stands_by, true) {
            out.push(Output::StandBy);
        }
    }

    fn claim(&mut self, out: &mut Vec<Output>) {
        self.step = Step::Claiming;
        out.push(Output::Claim(self.holder.as_ref().map(|holder| holder.epoch)));
    }
}

/// One heartbeat interval, in microseconds.
fn interval(detect_micros: u64) -> u64 {
    (detect_micros / BEATS).max(1)
}

/// The next 64-bit random number: SplitMix64 (Steele, Lea, Flood, OOPSLA 2014).
fn next_random(seed: &mut u64) -> u64 {
    *seed = seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let n = (*seed ^ (*seed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let n = (n ^ (n >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    n ^ (n >> 31)
}

#[cfg(test)]
mod tests;
