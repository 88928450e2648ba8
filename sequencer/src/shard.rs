//! A shard's leader, in one incarnation.
//!
//! It relies on the members of its view: each seals to it before anything else, reports a token only before it has
//! acknowledged its number, persists entries in order, and acknowledges an entry only when it is durable together with
//! its records. It also relies on streams to them and to its parent that are ordered and exactly-once while the
//! incarnation lives. It guarantees that a number is requested only when every member has the record, or on the
//! [fast path](fast_path) the anchor (I2), that each number goes to one token and each token gets one number (I1), that
//! no entry is announced as committed before every member has it (I3), and that messages of other incarnations are
//! ignored (I9). The clock only decides when to retry and which sessions are idle (I11).
//!
//! ```text
//!          all members      ┌─ Leading ──────────────────────────────────────────────┐
//!          have reported    │              NewView commits         the parent's seal │
//! Sealing ────────────────▶ │ Recovering ──────────────────▶ Recovered ───▶ Attached │
//!    │                      └──────────────────────────┬─────────────────────────────┘
//!    └───────────────▶ Stopped ◀───────────────────────┘  deposed, superseded, or no log to go on from
//! ```
//!
//! Each role owns its state ([`sealing`], [`leading`]); shared state is in the [`Context`].
//!
//! Memory is bounded by what members may have in flight: staged tokens and waiting clients there, `MAX_SESSIONS` and
//! [`MAX_UNCOMMITTED_ENTRIES`] here. With that many entries uncommitted, complete tokens wait without a number and
//! trims without an entry, and sessions are neither opened nor closed by their clients.

mod commit_times;
mod context;
mod detector;
mod fast_path;
mod lateness;
mod leading;
mod log;
mod members;
mod message;
mod numbering;
mod recovery;
mod sealing;
mod tails;
mod tokens;
mod views;

#[cfg(test)]
mod tests;
#[cfg(test)]
mod view_tests;

use std::collections::VecDeque;

use flexlog_protocol::ages::ClockReading;
use flexlog_protocol::fast_path::PROBE_ROUND;
use flexlog_protocol::peer::{FromParent, ToLeader, ToMember};
use flexlog_protocol::{Epoch, Incarnation, Lsn, ReplicaId, ShardId, Time, Token, View};

use crate::checks::ensure;
use context::Context;
use leading::Leading;
pub use log::MAX_UNCOMMITTED_ENTRIES;
use members::{MAX_MEMBERS, MemberSet};
pub use message::{Input, Output};
pub use recovery::StopReason;
use sealing::Sealing;
pub use views::ViewOutcome;

/// The phase of a shard leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LeaderPhase {
    /// The leader waits for its members' seal reports.
    Sealing,
    /// The leader has chosen the log to recover, and its own first entry is not committed yet.
    Recovering,
    /// The leader assigns numbers to appends.
    Serving,
    /// The leader has stopped and ignores all input.
    Stopped,
}

impl std::fmt::Display for LeaderPhase {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Sealing => "sealing",
            Self::Recovering => "recovering",
            Self::Serving => "serving",
            Self::Stopped => "stopped",
        })
    }
}

/// A summary of a shard leader's state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Status {
    /// The incarnation's epoch.
    pub epoch: Epoch,
    /// The leader's phase.
    pub phase: LeaderPhase,
    /// The LSN of the last entry written.
    pub last: Lsn,
    /// The commit index: the LSN of the last entry that every member has.
    pub commit: Lsn,
    /// Open sessions.
    pub sessions: usize,
    /// Tokens that some member has reported and whose numbers are not committed yet.
    pub pending: usize,
    /// The number of ignored messages and reports.
    pub ignored: u64,
    /// The replica that is joining the view.
    pub learner: Option<ReplicaId>,
}

/// One shard's leader, in one incarnation: it writes the shard's log. Call [`ShardLeader::start`] once, then
/// [`ShardLeader::handle`] for each input, and [`ShardLeader::flush`] whenever no input is waiting.
#[derive(Debug)]
pub struct ShardLeader {
    role: Role,
    cx: Context,
    /// Inputs that may write an entry, held back while writes are paused for a learner.
    deferred: VecDeque<Input>,
}

#[derive(Debug)]
enum Role {
    Sealing(Sealing),
    Leading(Box<Leading>),
    /// Holds the status at the time of the stop.
    Stopped(Status),
}

impl ShardLeader {
    /// Creates the leader of `shard` as incarnation `me`, with the view from the metadata. Call [`ShardLeader::start`]
    /// next.
    #[must_use]
    pub fn new(me: Incarnation, shard: ShardId, view: View) -> Self {
        Self { role: Role::Sealing(Sealing::default()), cx: Context::new(me, shard, view), deferred: VecDeque::new() }
    }

    /// Enables view changes: members that make no progress for `timeout_micros` are dropped as long as `min_view`
    /// remain, and reachable replicas are added. Without this call the view is fixed.
    #[must_use]
    pub fn with_views(mut self, min_view: u32, timeout_micros: u64) -> Self {
        self.cx.views.min_view = min_view.max(1) as usize;
        self.cx.detector.timeout = timeout_micros;
        self
    }

    /// Enables the fast path with members that support it, and the detection of failures before the timeout. `anchor`
    /// is the replica in the leader's own process, if there is one.
    #[must_use]
    pub fn with_fast_path(mut self, anchor: Option<ReplicaId>) -> Self {
        self.cx.fast_path.is_enabled = true;
        self.cx.fast_path.anchor = anchor;
        self.cx.detector.is_quick = true;
        self
    }

    /// Makes the leader write [time](flexlog_protocol::ages) into the log. From then on, call it again between the arrival
    /// of any input and its handling.
    pub fn set_clock(&mut self, now: ClockReading) {
        self.cx.clock = Some(now);
        if let Role::Leading(leading) = &mut self.role {
            leading.set_clock(now);
        }
    }

    /// Reports that a member is probably down, such as when its address refuses connections. Unless it sends a message
    /// first, it is dropped as soon as the shard waits for it. A replica outside the view then returns without
    /// probation, unless it is known to be slow. Needs [`ShardLeader::with_fast_path`].
    pub fn suspect(&mut self, now: Time, replica: ReplicaId) {
        if let Some(slot) = self.cx.views.slot_of(replica).filter(|slot| self.cx.views.members().contains(*slot)) {
            self.cx.detector.suspect(now, slot);
        } else if let Role::Leading(leading) = &mut self.role {
            leading.on_stopped(&mut self.cx, replica);
        }
    }

    /// Probes the members that have sent nothing lately, so that an idle shard also drops an absent one. Call it about
    /// once a second.
    pub fn probe_members(&mut self, now: Time, out: &mut Vec<Output>) {
        if matches!(&self.role, Role::Leading(leading) if leading.serves()) {
            let silent = self.cx.detector.next_round(now, self.cx.views.members());
            for slot in (silent - self.cx.views.unsynced).iter() {
                self.cx.send_untimed(slot, ToMember::Confirm { round: PROBE_ROUND });
            }
        }
        self.finish_step(out);
    }

    /// Whether the failure detector has given up on a member, as opposed to one that leaves by plan.
    #[must_use]
    pub fn has_failed(&self, replica: ReplicaId) -> bool {
        let failed = self.cx.detector.stalled | (self.cx.late() - self.cx.lateness.slow(self.cx.now));
        self.cx.views.slot_of(replica).is_some_and(|slot| failed.contains(slot))
    }

    /// Whether the learner follows the log, and must still prove that it is fast.
    #[must_use]
    pub fn has_learner_on_probation(&self) -> bool {
        let Context { views, lateness, .. } = &self.cx;
        views.learner_follows() && views.learner().is_some_and(|slot| lateness.is_on_probation(slot))
    }

    /// The replica that is a late member, or is kept out of the view for being slow, with its recent response time and
    /// that of the other members, in microseconds.
    #[must_use]
    pub fn slow_replica(&self, now: Time) -> Option<(ReplicaId, u64, u64)> {
        let Context { views, lateness, .. } = &self.cx;
        let slot = lateness.slow(now).iter().find(|slot| views.is_wanted(*slot))?;
        let others = views.members().iter().filter(|other| *other != slot);
        let others_micros = others.map(|other| lateness.response_micros(now, other)).max().unwrap_or(0);
        Some((views.id(slot), lateness.response_micros(now, slot), others_micros))
    }

    /// Drops a member that delays all appends, and keeps it out until it has proved fast. Returns false if the view
    /// cannot do without it. Needs [`ShardLeader::with_fast_path`], with which the leader also finds such members itself.
    pub fn drop_slow(&mut self, now: Time, replica: ReplicaId) -> bool {
        let Context { views, detector, lateness, .. } = &mut self.cx;
        let Some(slot) = views.slot_of(replica) else { return false };
        let may_drop = detector.acts_early() && views.without(MemberSet::from_iter([slot])).is_some();
        if may_drop {
            lateness.declare_late(now, slot);
            detector.arm(now);
        }
        may_drop
    }

    /// Lowers the time after which members that make no progress are dropped to `timeout_micros`, if it is longer.
    pub fn drop_after(&mut self, timeout_micros: u64) {
        self.cx.detector.timeout = self.cx.detector.timeout.min(timeout_micros);
    }

    /// Seals the members.
    pub fn start(&mut self, now: Time, out: &mut Vec<Output>) {
        self.cx.now = now;
        match self.view().members.len() {
            1..=MAX_MEMBERS => self.cx.broadcast(&ToMember::Seal),
            size => self.stop(Output::Stopped(StopReason::ViewSize(size))),
        }
        self.cx.detector.arm(now);
        self.finish_step(out);
    }

    /// Processes one input. Adds to `out` the outputs that cannot wait for [`ShardLeader::flush`].
    pub fn handle(&mut self, now: Time, input: Input, out: &mut Vec<Output>) {
        self.cx.now = now;
        if self.cx.views.writes_paused() && may_write(&input) {
            self.deferred.push_back(input);
        } else {
            self.dispatch(input);
        }
        // Whatever ended the pause, the deferred inputs come before any later one.
        while let Some(input) = self.deferred.pop_front_if(|_| !self.cx.views.writes_paused()) {
            self.dispatch(input);
        }
        self.finish_step(out);
    }

    /// Sends the accumulated entries, commit, settlements, requests and tail round.
    pub fn flush(&mut self, out: &mut Vec<Output>) {
        if let Role::Leading(leading) = &mut self.role {
            leading.flush(&mut self.cx);
        }
        self.finish_step(out);
    }

    /// Reports that a member's store has failed or does not open. The shard does not wait for it if the view can drop
    /// it.
    pub fn do_without(&mut self, now: Time, replica: ReplicaId, out: &mut Vec<Output>) {
        let Some(slot) = self.cx.views.slot_of(replica) else { return };
        self.cx.now = now;
        self.cx.detector.enable();
        self.cx.detector.arm(now);
        // Once the log is recovered, the failure detector finds the failed member instead.
        if let Role::Sealing(sealing) = &mut self.role {
            sealing.mark_unfit(slot);
            self.try_recover();
        }
        self.finish_step(out);
    }

    /// The time at which [`Input::Tick`](crate::Input::Tick) is due if no other input arrives first. Valid right after
    /// a flush. `None` if no tick is needed.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Time> {
        let check = self.cx.detector.next_check;
        match &self.role {
            Role::Sealing(_) => check,
            Role::Leading(leading) => [leading.next_deadline(), self.cx.lateness.next_deadline(self.cx.now), check]
                .into_iter()
                .flatten()
                .min(),
            Role::Stopped(_) => None,
        }
    }

    /// Returns a summary of the leader's state.
    #[must_use]
    pub fn status(&self) -> Status {
        let views = &self.cx.views;
        let epoch = self.cx.me.epoch;
        let ignored = self.cx.ignored.total();
        let learner = views.learner().map(|s| views.id(s));
        let phase = LeaderPhase::Sealing;
        let status = Status { epoch, phase, last: Lsn(0), commit: Lsn(0), sessions: 0, pending: 0, ignored, learner };
        match &self.role {
            Role::Sealing(_) => status,
            Role::Leading(leading) => leading.status(status),
            Role::Stopped(before) => Status { phase: LeaderPhase::Stopped, ignored, ..*before },
        }
    }

    /// [`Status::last`], without the scan of all sessions that a status needs.
    #[must_use]
    pub fn last_lsn(&self) -> Lsn {
        if let Role::Leading(leading) = &self.role { leading.last_lsn() } else { self.status().last }
    }

    /// The number of entries whose commit was timed, and the sum of their times in microseconds.
    #[must_use]
    pub fn commit_times(&self) -> (u64, u64) {
        self.cx.commit_times.totals
    }

    /// The last LSN that a member or the learner has acknowledged. `None` until the log is chosen.
    #[must_use]
    pub fn acked(&self, replica: ReplicaId) -> Option<Lsn> {
        let Role::Leading(leading) = &self.role else { return None };
        self.cx.views.slot_of(replica).map(|slot| leading.acked(slot))
    }

    /// The lowest append that waits for a member to stage it, or for a view change. It scans all pending appends.
    #[must_use]
    pub fn blocked_append(&self) -> Option<Token> {
        let Role::Leading(leading) = &self.role else { return None };
        leading.blocked_append(&self.cx)
    }

    /// Whether a new client is refused, because all sessions are in use.
    #[must_use]
    pub fn lacks_sessions(&self, _now: Time) -> bool {
        matches!(&self.role, Role::Leading(leading) if leading.lacks_sessions())
    }

    /// Takes the faults found in members' logs since the last call. The shard continues without such a member, or first
    /// has it copy the missing entries.
    pub fn take_unfit(&mut self) -> Vec<StopReason> {
        std::mem::take(&mut self.cx.faults)
    }

    /// Whether so many members have timed out that the others are fewer than `min_view`.
    #[must_use]
    pub fn lacks_members(&self) -> bool {
        let stalled = self.cx.detector.stalled;
        !stalled.is_empty() && (self.cx.views.members() - stalled).len() < self.cx.views.min_view
    }

    /// Whether the leader cannot answer a seal for now: it has stopped, or lacks the members to recover the log.
    #[must_use]
    pub fn cannot_recover(&self) -> bool {
        match &self.role {
            Role::Sealing(_) => self.lacks_members(),
            Role::Leading(leading) => !leading.serves() && self.lacks_members(),
            Role::Stopped(_) => true,
        }
    }

    /// The view of the last change known to be applied.
    #[must_use]
    pub fn view(&self) -> &View {
        self.cx.views.view()
    }

    /// Checks the invariants that hold after every step, whatever the input. Debug builds call it automatically. Its
    /// cost does not grow with the number of colors or tokens.
    ///
    /// # Errors
    /// The invariant that is broken, which is a bug in the leader.
    pub fn validate(&self) -> Result<(), &'static str> {
        ensure(self.deferred.is_empty() || self.cx.views.writes_paused(), "inputs wait only while writes are paused")?;
        match &self.role {
            Role::Sealing(sealing) => sealing.validate(&self.cx),
            Role::Leading(leading) => leading.validate(&self.cx),
            Role::Stopped(_) => Ok(()),
        }
    }

    fn finish_step(&mut self, out: &mut Vec<Output>) {
        out.append(&mut self.cx.out);
        debug_assert_eq!(self.validate(), Ok(()));
    }

    fn dispatch(&mut self, input: Input) {
        let cx = &mut self.cx;
        match (&mut self.role, input) {
            (Role::Stopped(_), _) => cx.ignored.stale += 1,
            (_, Input::Member { from, message }) => match cx.views.slot_of(from) {
                Some(slot) if message.leader == cx.me => self.on_member(slot, message.message),
                _ => cx.ignored.stale += 1,
            },
            (_, Input::Present(replica)) => {
                if cx.views.mark_reachable(cx.now, replica) {
                    cx.detector.check_at_once(cx.now);
                }
            }
            (_, Input::Replicas(replicas)) => {
                cx.views.register(replicas);
                cx.detector.check_at_once(cx.now);
            }
            (_, Input::View(ViewOutcome::Deposed)) => self.stop(Output::Stopped(StopReason::Deposed)),

            (Role::Leading(leading), Input::Parent(message)) if leading.serves() => leading.on_parent(cx, message),
            (_, Input::Parent(FromParent::Seal { by, nth })) => {
                // Only the latest incarnation of each position still waits for the answer.
                cx.pending_seals.retain(|(other, _)| other.position != by.position);
                cx.pending_seals.push((by, nth));
            }
            (_, Input::Parent(_)) => cx.ignored.out_of_turn += 1,

            (Role::Sealing(sealing), Input::Lost(replica)) => sealing.on_lost(cx, replica),
            (Role::Sealing(sealing), Input::Tick) => sealing.on_tick(cx),
            (Role::Sealing(sealing), Input::View(outcome)) => {
                sealing.on_view_outcome(cx, outcome);
                self.try_recover();
            }
            (Role::Leading(leading), Input::Lost(replica)) => leading.on_lost(cx, replica),
            (Role::Leading(leading), Input::Tick) => leading.on_tick(cx),
            (Role::Leading(leading), Input::View(outcome)) => leading.on_view_outcome(cx, outcome),
        }
    }

    /// Handles a member's message. A report with a later epoch supersedes this leader: none of its entries could
    /// commit. So does a report with its own epoch before it has written. Epochs are reused after the metadata was
    /// restored from an older state, and a new claim above all of them repairs that.
    fn on_member(&mut self, slot: usize, message: ToLeader) {
        let cx = &mut self.cx;
        cx.detector.note_message(cx.now, slot);
        cx.lateness.note_message(cx.now, slot, matches!(message, ToLeader::Confirmed { .. }));
        if let ToLeader::Offer(offer) = message
            && cx.fast_path.is_enabled
        {
            return cx.fast_path.on_offer(slot, offer);
        }
        if matches!(message, ToLeader::Sealed(_)) {
            cx.fast_path.on_report(slot);
        }
        match (&mut self.role, message) {
            (Role::Sealing(_), ToLeader::Sealed(report)) if report.last.0 >= cx.me.epoch => {
                self.stop(Output::ClaimAgain)
            }
            (_, ToLeader::Sealed(report)) if report.last.0 > cx.me.epoch => self.stop(Output::ClaimAgain),
            (Role::Sealing(sealing), ToLeader::Sealed(report)) => {
                if sealing.on_report(cx, slot, *report) {
                    self.try_recover();
                }
            }
            (Role::Sealing(sealing), message) => sealing.on_member(cx, slot, message),
            (Role::Leading(leading), message) => leading.on_member(cx, slot, message),
            (Role::Stopped(_), _) => {}
        }
    }

    /// Starts to lead if all members have reported and their logs are consistent.
    fn try_recover(&mut self) {
        let Role::Sealing(sealing) = &mut self.role else { return };
        match sealing.try_recover(&mut self.cx) {
            Ok(Some((recovered, early))) => {
                self.role = Role::Leading(Box::new(Leading::new(&mut self.cx, recovered, early)));
            }
            Ok(None) => {}
            Err(reason) => self.stop(Output::Stopped(reason)),
        }
    }

    fn stop(&mut self, last_output: Output) {
        self.role = Role::Stopped(self.status());
        self.cx.out.push(last_output);
    }
}

/// Whether the input may make the leader write an entry, or report unwritten state to its parent.
fn may_write(input: &Input) -> bool {
    match input {
        Input::Parent(_) => true,
        Input::Member { message, .. } => matches!(
            message.message,
            ToLeader::OpenSession { .. } | ToLeader::CloseSession { .. } | ToLeader::Trim { .. } | ToLeader::Note(_)
        ),
        Input::Present(_) | Input::Replicas(_) | Input::Lost(_) | Input::View(_) | Input::Tick => false,
    }
}
