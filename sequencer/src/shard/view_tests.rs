//! One test for each rule of view changes.

use std::sync::Arc;

use flexlog_protocol::limits::{
    ADD_PAUSE_MICROS, LEARNER_TIMEOUT_MICROS, MAX_ADD_PAUSE_MICROS, REPLICA_TIMEOUT_MICROS,
};
use flexlog_protocol::peer::{LeaderEnvelope, SealReport, Staged, ToParent};
use flexlog_protocol::{Assign, Body, Color, Entry, Position, SeqNum, SessionId, Token, ViewNumber};
use uuid::Uuid;

use super::tests::with_bare_seals;
use super::*;

mod truncated;

mod fast_path;
mod lateness;
mod slowness;

const START: Time = Time(5);
const RED: Color = Color(1);
const A: ReplicaId = ReplicaId(11);
const B: ReplicaId = ReplicaId(12);
const C: ReplicaId = ReplicaId(13);
const D: ReplicaId = ReplicaId(14);
const SESSION: SessionId = SessionId { epoch: Epoch(1), lsn: Lsn(2) };

fn me() -> Incarnation {
    Incarnation { position: Position(0), epoch: Epoch(3), uuid: Uuid::from_u128(3) }
}

fn view(number: u32, members: &[ReplicaId]) -> View {
    View { number: ViewNumber(number), members: members.to_vec() }
}

fn n(counter: u32) -> SeqNum {
    SeqNum::new(Epoch(3), counter)
}

fn staged(seq: u64) -> Staged {
    let token = Token { shard: ShardId(4), session: SESSION, seq };
    Staged { token, color: RED, records: 1, digest: seq }
}

fn assign(seq: u64, counter: u32) -> Body {
    Body::Assign(vec![Assign::one(staged(seq).token, RED, n(counter), 1)])
}

fn report(last: u64) -> SealReport {
    SealReport {
        last: (Epoch(2), Lsn(last)),
        commit: Lsn(last),
        view: Some(view(1, &[A, B, C])),
        entries: vec![],
        staged: vec![],
        colors: vec![],
        sessions: vec![SESSION],
        phases: Vec::new(),
    }
}

fn to(member: ReplicaId, message: ToMember) -> Output {
    Output::Member { to: member, message: LeaderEnvelope { leader: me(), message } }
}

fn entries(members: &[ReplicaId], first: u64, bodies: Vec<Body>, commit: u64) -> Vec<Output> {
    let entry = |(lsn, body)| Arc::new(Entry { lsn: Lsn(lsn), epoch: Epoch(3), body });
    let message = ToMember::Entries { entries: (first..).zip(bodies).map(entry).collect(), commit: Lsn(commit) };
    members.iter().map(|member| to(*member, message.clone())).collect()
}

fn is_pull(output: &Output) -> bool {
    matches!(output, Output::Member { message: LeaderEnvelope { message: ToMember::Complete { .. }, .. }, .. })
}

fn change(from: View, next: View) -> Output {
    Output::ChangeView { from, to: next }
}

struct Rig {
    leader: ShardLeader,
    now: Time,
    /// The members that answer probes while an append is blocked: by default, those that have the last one.
    sources: Vec<ReplicaId>,
    /// The requests to pull records that [`Self::wait`] has left out.
    pulls: usize,
}

impl Rig {
    fn sealing(members: &[ReplicaId], min_view: u32) -> Self {
        let leader = ShardLeader::new(me(), ShardId(4), view(1, members));
        let mut leader = leader.with_views(min_view, REPLICA_TIMEOUT_MICROS);
        let mut out = Vec::new();
        leader.start(START, &mut out);
        Self { leader, now: START, sources: Vec::new(), pulls: 0 }
    }

    /// A serving leader whose `NewView` at LSN 11 is committed, and which has answered its parent's seal.
    fn serving(members: &[ReplicaId], min_view: u32) -> Self {
        let mut rig = Self::sealing(members, min_view);
        for member in members {
            rig.receive(*member, ToLeader::Sealed(Box::new(SealReport { view: None, ..report(10) })));
        }
        rig.flush();
        members.iter().for_each(|member| _ = rig.receive(*member, ToLeader::Acked(Lsn(11))));
        rig.flush();
        rig.input(Input::Parent(FromParent::Seal { by: me(), nth: 0 }));
        rig
    }

    fn input(&mut self, input: Input) -> Vec<Output> {
        let mut out = Vec::new();
        self.leader.handle(self.now, input, &mut out);
        with_bare_seals(out)
    }

    fn receive(&mut self, from: ReplicaId, message: ToLeader) -> Vec<Output> {
        self.input(Input::Member { from, message: LeaderEnvelope { leader: me(), message } })
    }

    fn flush(&mut self) -> Vec<Output> {
        let mut out = Vec::new();
        self.leader.flush(&mut out);
        with_bare_seals(out)
    }

    /// Advances the time with a tick at each deadline, and returns all outputs except requests to pull records and
    /// probes of stalled members.
    fn wait(&mut self, micros: u64) -> Vec<Output> {
        let until = self.now.after(micros);
        let mut all = Vec::new();
        while let Some(at) = self.leader.next_deadline().filter(|at| *at <= until) {
            self.now = self.now.max(at);
            let mut outputs = self.input(Input::Tick);
            for source in self.sources.clone() {
                let probe = to(source, ToMember::Confirm { round: PROBE_ROUND });
                if self.leader.blocked_append().is_some() && outputs.extract_if(.., |it| *it == probe).count() > 0 {
                    self.receive(source, ToLeader::Confirmed { round: PROBE_ROUND });
                }
            }
            self.pulls += outputs.extract_if(.., |it| is_pull(it)).count();
            let cx = &self.leader.cx;
            for slot in cx.detector.stalled.iter() {
                outputs.retain(|it| *it != to(cx.views.id(slot), ToMember::Confirm { round: PROBE_ROUND }));
            }
            all.extend(outputs);
            all.extend(self.flush());
        }
        self.now = until;
        all
    }

    fn stage_on(&mut self, seq: u64, members: &[ReplicaId]) {
        self.sources = members.to_vec();
        members.iter().for_each(|member| _ = self.receive(*member, ToLeader::Persisted(vec![staged(seq)])));
    }

    fn grant(&mut self, batch: u64, counter: u32) -> Vec<Output> {
        self.input(Input::Parent(FromParent::Grant { batch, color: RED, first: n(counter), count: 1, ends: None }))
    }

    /// Adds D as a learner that has copied up to `upto`.
    fn learner_follows(&mut self, upto: u64) -> Vec<Output> {
        self.input(Input::Present(D));
        assert_eq!(self.wait(0), [to(D, ToMember::Seal)]);
        assert_eq!(
            self.receive(D, ToLeader::Sealed(Box::new(report(3)))),
            [to(D, ToMember::Learn { from: A, behind: Lsn(11) })]
        );
        self.receive(D, ToLeader::Learned { upto: Lsn(upto) })
    }
}

#[test]
fn a_stalled_member_is_dropped_and_waiting_appends_continue() {
    let mut rig = Rig::serving(&[A, B, C], 2);
    rig.stage_on(1, &[A, B, C]);
    rig.flush();
    rig.grant(1, 0);
    assert_eq!(rig.flush(), entries(&[A, B, C], 12, vec![assign(1, 0)], 11));
    rig.receive(A, ToLeader::Acked(Lsn(12)));
    rig.receive(B, ToLeader::Acked(Lsn(12)));
    rig.stage_on(2, &[A, B]);
    rig.flush();
    assert_eq!(rig.wait(REPLICA_TIMEOUT_MICROS - 1), []);
    let (old, new) = (view(1, &[A, B, C]), view(2, &[A, B]));
    assert_eq!(rig.wait(REPLICA_TIMEOUT_MICROS / 10), [change(old, new.clone())]);
    assert_eq!(
        (rig.leader.status().commit, rig.wait(5_000_000)),
        (Lsn(11), vec![]),
        "both views are in force until the outcome is known"
    );

    assert_eq!(rig.input(Input::View(ViewOutcome::Applied)), []);
    let mut expected = entries(&[A, B], 13, vec![Body::NewView(new)], 12);
    expected.push(Output::Parent(ToParent::Order { batch: 2, color: RED, count: 1 }));
    assert_eq!((rig.flush(), rig.leader.status().commit), (expected, Lsn(12)));
    assert_eq!((rig.receive(C, ToLeader::Acked(Lsn(13))), rig.leader.status().ignored), (vec![], 1));
}

#[test]
fn a_leader_without_a_slot_for_a_new_replica_asks_for_a_new_incarnation() {
    let mut rig = Rig::serving(&[A, B, C], 2);
    let mut offer = |id: ReplicaId| {
        let mut outputs = rig.input(Input::Present(id));
        outputs.extend(rig.wait(REPLICA_TIMEOUT_MICROS / 2));
        rig.input(Input::Lost(id));
        outputs
    };
    for id in (100..).map(ReplicaId).take(MAX_MEMBERS - 3) {
        assert_eq!(offer(id), [to(id, ToMember::Seal)]);
    }
    assert_eq!(offer(ReplicaId(200)), [Output::ClaimAgain]);
    assert_eq!(offer(ReplicaId(201)), [], "it asks once");
}

#[test]
fn progress_keeps_a_member() {
    let mut rig = Rig::serving(&[A, B, C], 2);
    for seq in 1..30 {
        rig.stage_on(seq, &[A, B, C]);
        rig.flush();
        rig.grant(seq, seq as u32 - 1);
        rig.flush();
        [A, B].iter().for_each(|member| _ = rig.receive(*member, ToLeader::Acked(Lsn(11 + seq))));
        rig.receive(C, ToLeader::Acked(Lsn(10 + seq)));
        rig.flush();
        assert_eq!(rig.wait(REPLICA_TIMEOUT_MICROS / 3), [], "{seq}");
    }
}

#[test]
fn a_member_that_confirms_tails_but_acknowledges_nothing_is_dropped() {
    let mut rig = Rig::serving(&[A, B, C], 2);
    rig.stage_on(1, &[A, B, C]);
    rig.flush();
    rig.grant(1, 0);
    rig.flush();
    [A, B].iter().for_each(|member| _ = rig.receive(*member, ToLeader::Acked(Lsn(12))));
    // A reader queries the tail continually, and C confirms although its store has failed.
    let (mut seen, dropped) = (Vec::new(), change(view(1, &[A, B, C]), view(2, &[A, B])));
    for round in 1..=8 {
        rig.receive(A, ToLeader::TailAsk { ask: round, color: RED });
        rig.flush();
        rig.input(Input::Parent(FromParent::Tails { round, tails: vec![(RED, n(1), None)] }));
        [A, B, C].iter().for_each(|member| _ = rig.receive(*member, ToLeader::Confirmed { round }));
        seen.extend(rig.wait(REPLICA_TIMEOUT_MICROS / 4));
    }
    assert_eq!(seen, [dropped]);
}

#[test]
fn a_view_keeps_min_view_members_and_an_idle_shard_drops_none() {
    let mut rig = Rig::serving(&[A, B, C], 2);
    assert_eq!((rig.wait(10 * REPLICA_TIMEOUT_MICROS), rig.leader.next_deadline().is_some()), (vec![], true));
    rig.stage_on(1, &[A]);
    rig.flush();
    assert_eq!(rig.wait(10 * REPLICA_TIMEOUT_MICROS), [], "one of three is too few");
    rig.stage_on(1, &[A, B]);
    assert_eq!(rig.wait(REPLICA_TIMEOUT_MICROS / 10), [change(view(1, &[A, B, C]), view(2, &[A, B]))]);
}

#[test]
fn silent_members_are_dropped_before_the_log_is_recovered() {
    let mut rig = Rig::sealing(&[A, B, C], 2);
    rig.receive(C, ToLeader::Sealed(Box::new(report(10))));
    assert_eq!(rig.wait(10 * REPLICA_TIMEOUT_MICROS), [], "one member is fewer than min_view");
    rig.receive(B, ToLeader::Sealed(Box::new(report(10))));
    let (old, new) = (view(1, &[A, B, C]), view(2, &[B, C]));
    assert_eq!(rig.wait(REPLICA_TIMEOUT_MICROS / 10), [change(old, new.clone())]);
    assert_eq!(rig.receive(A, ToLeader::Sealed(Box::new(report(10)))), [], "it is not known whether it is a member");
    assert_eq!(rig.input(Input::View(ViewOutcome::Applied)), []);
    assert_eq!(rig.flush(), entries(&[B, C], 11, vec![Body::NewView(new)], 10));
    rig.receive(B, ToLeader::Acked(Lsn(11)));
    assert_eq!(rig.receive(C, ToLeader::Acked(Lsn(11))), [Output::Serving]);
}

#[test]
fn a_refused_change_keeps_the_view_and_a_deposed_leader_stops() {
    let mut rig = Rig::sealing(&[A, B, C], 2);
    rig.receive(B, ToLeader::Sealed(Box::new(report(10))));
    rig.receive(C, ToLeader::Sealed(Box::new(report(10))));
    assert_eq!(rig.wait(2 * REPLICA_TIMEOUT_MICROS).len(), 1);
    rig.input(Input::View(ViewOutcome::Refused));
    assert_eq!(rig.wait(2 * REPLICA_TIMEOUT_MICROS).len(), 1, "it asks again");
    assert_eq!(rig.input(Input::View(ViewOutcome::Deposed)), [Output::Stopped(StopReason::Deposed)]);
}

#[test]
fn a_member_that_lost_messages_reports_and_catches_up() {
    let mut rig = Rig::serving(&[A, B, C], 2);
    rig.stage_on(1, &[A, B, C]);
    rig.flush();
    rig.grant(1, 0);
    rig.flush();
    assert_eq!(rig.input(Input::Lost(C)), [to(C, ToMember::Seal)]);
    rig.stage_on(2, &[A, B, C]);
    rig.stage_on(3, &[A, B]);
    rig.flush();
    rig.grant(2, 1);
    assert_eq!(rig.flush(), entries(&[A, B], 13, vec![assign(2, 1)], 11), "an unsynced member is sent no entries");
    let again = SealReport { last: (Epoch(3), Lsn(11)), staged: vec![staged(3)], ..report(11) };
    assert_eq!(
        rig.receive(C, ToLeader::Sealed(Box::new(again))),
        entries(&[C], 12, vec![assign(1, 0), assign(2, 1)], 11)
    );
    assert_eq!(rig.flush(), [Output::Parent(ToParent::Order { batch: 3, color: RED, count: 1 })]);
    rig.receive(C, ToLeader::Acked(Lsn(13)));
    [A, B].iter().for_each(|member| _ = rig.receive(*member, ToLeader::Acked(Lsn(13))));
    assert_eq!(rig.leader.status().commit, Lsn(13));
}

#[test]
fn a_member_that_lost_committed_entries_is_dropped() {
    let mut rig = Rig::serving(&[A, B, C], 2);
    rig.input(Input::Lost(C));
    let drop_member = change(view(1, &[A, B, C]), view(2, &[A, B]));
    assert_eq!(rig.receive(C, ToLeader::Sealed(Box::new(report(10)))), [drop_member]);

    let mut rig = Rig::serving(&[A], 1);
    rig.input(Input::Lost(A));
    let lost = StopReason::Lost { member: A, last: Lsn(10), commit: Lsn(11) };
    assert_eq!(
        rig.receive(A, ToLeader::Sealed(Box::new(report(10)))),
        [Output::ClaimAgain],
        "a new leader has it copy"
    );
    assert_eq!(rig.leader.take_unfit(), [lost]);
    assert_eq!(
        rig.receive(A, ToLeader::Acked(Lsn(11))),
        [],
        "the claim is requested once, and the member no longer counts"
    );
}

#[test]
fn a_learner_copies_follows_and_joins_once_it_has_every_entry() {
    let mut rig = Rig::serving(&[A, B], 2);
    rig.stage_on(1, &[A, B]);
    rig.flush();
    rig.input(Input::Present(D));
    assert_eq!(rig.wait(0), [to(D, ToMember::Seal)]);
    let learn = to(D, ToMember::Learn { from: A, behind: Lsn(11) });
    assert_eq!(rig.receive(D, ToLeader::Sealed(Box::new(report(3)))), [learn]);
    rig.grant(1, 0);
    assert_eq!(rig.flush(), entries(&[A, B], 12, vec![assign(1, 0)], 11), "it does not follow yet");
    [A, B].iter().for_each(|member| _ = rig.receive(*member, ToLeader::Acked(Lsn(12))));
    rig.flush();
    assert_eq!(rig.receive(D, ToLeader::Learned { upto: Lsn(11) }), entries(&[D], 12, vec![assign(1, 0)], 12));

    // The learner is close, so writes are paused until it has every entry.
    rig.stage_on(2, &[A, B]);
    assert_eq!(rig.flush(), [Output::Parent(ToParent::Order { batch: 2, color: RED, count: 1 })]);
    assert_eq!(rig.grant(2, 1), []);
    rig.receive(A, ToLeader::OpenSession { nonce: Uuid::from_u128(7) });
    rig.stage_on(3, &[A, B]);
    assert_eq!(rig.flush(), [], "neither entries nor requests");
    rig.receive(D, ToLeader::Acked(Lsn(12)));
    let (old, new) = (view(1, &[A, B]), view(2, &[A, B, D]));
    assert_eq!(rig.flush(), [change(old, new.clone())]);
    assert_eq!((rig.flush(), rig.wait(10 * REPLICA_TIMEOUT_MICROS)), (vec![], vec![]));
    assert_eq!(rig.input(Input::View(ViewOutcome::Applied)), []);
    let bodies = vec![Body::NewView(new), assign(2, 1), Body::OpenSession { nonce: Uuid::from_u128(7) }];
    let behind = entries(&[A, B, D], 13, bodies, 12);
    assert_eq!(rig.flush(), behind, "deferred inputs follow NewView, and token 3 needs the new member");
    rig.now = rig.now.after(100_000);
    let complete = ToMember::Complete { token: staged(3).token, from: A };
    assert_eq!(rig.input(Input::Tick), [to(D, complete)]);
    rig.receive(D, ToLeader::Persisted(vec![staged(3)]));
    assert_eq!(rig.flush(), [Output::Parent(ToParent::Order { batch: 3, color: RED, count: 1 })]);
    [A, B].iter().for_each(|member| _ = rig.receive(*member, ToLeader::Acked(Lsn(15))));
    assert_eq!(rig.leader.status().commit, Lsn(12));
    rig.receive(D, ToLeader::Acked(Lsn(15)));
    assert_eq!(rig.leader.status().commit, Lsn(15));
}

#[test]
fn a_slow_member_rejoins_without_being_announced() {
    let mut rig = Rig::serving(&[A, B, C], 2);
    rig.stage_on(1, &[A, B]);
    rig.flush();
    assert_eq!(rig.wait(REPLICA_TIMEOUT_MICROS + REPLICA_TIMEOUT_MICROS / 10).len(), 1);
    rig.input(Input::View(ViewOutcome::Applied));
    rig.flush();
    assert_eq!(rig.wait(ADD_PAUSE_MICROS / 2), []);
    assert_eq!(rig.wait(ADD_PAUSE_MICROS), [to(C, ToMember::Seal)]);
    let rig = &mut Rig::serving(&[A, B, C], 2);
    rig.input(Input::Replicas(vec![A, B, D]));
    assert_eq!(rig.wait(REPLICA_TIMEOUT_MICROS), [], "a retired member stays until its replacement has joined");
    rig.input(Input::Replicas(vec![A, B]));
    assert_eq!(rig.wait(0), [change(view(1, &[A, B, C]), view(2, &[A, B]))]);
    rig.input(Input::View(ViewOutcome::Applied));
    rig.flush();
    assert_eq!(rig.wait(5 * REPLICA_TIMEOUT_MICROS), [], "a retired replica does not rejoin");
}

#[test]
fn a_suspended_leader_suspects_no_member() {
    let mut rig = Rig::serving(&[A, B, C], 2);
    rig.stage_on(1, &[A, B]);
    rig.flush();
    rig.wait(REPLICA_TIMEOUT_MICROS / 10);
    rig.now = rig.now.after(10 * REPLICA_TIMEOUT_MICROS);
    assert_eq!(rig.wait(REPLICA_TIMEOUT_MICROS / 2), []);
    assert_eq!(rig.wait(REPLICA_TIMEOUT_MICROS).len(), 1, "the member is dropped after a full timeout");
}

#[test]
fn a_learner_that_does_not_catch_up_in_time_is_aborted_and_retried() {
    let mut rig = Rig::serving(&[A, B], 2);
    assert_eq!(rig.learner_follows(11), entries(&[D], 0, vec![], 11));
    rig.receive(A, ToLeader::OpenSession { nonce: Uuid::from_u128(7) });
    assert_eq!(rig.flush(), entries(&[A, B, D], 12, vec![Body::OpenSession { nonce: Uuid::from_u128(7) }], 11));
    rig.receive(B, ToLeader::OpenSession { nonce: Uuid::from_u128(8) });
    assert_eq!(rig.flush(), []);
    let held = entries(&[A, B], 13, vec![Body::OpenSession { nonce: Uuid::from_u128(8) }], 11);
    assert_eq!(rig.wait(REPLICA_TIMEOUT_MICROS + REPLICA_TIMEOUT_MICROS / 20), held);
    assert_eq!(rig.leader.status().learner, None);
    [A, B].iter().for_each(|member| _ = rig.receive(*member, ToLeader::Acked(Lsn(13))));
    rig.flush();
    assert_eq!(rig.wait(ADD_PAUSE_MICROS * 2), [to(D, ToMember::Seal)]);
}

#[test]
fn the_shard_continues_and_the_learner_waits_while_the_metadata_is_unreachable() {
    let mut rig = Rig::serving(&[A, B], 2);
    rig.learner_follows(11);
    let join = change(view(1, &[A, B]), view(2, &[A, B, D]));
    assert_eq!(rig.flush(), [join]);
    rig.stage_on(1, &[A, B]);
    assert_eq!(rig.flush(), []);
    assert_eq!(rig.input(Input::View(ViewOutcome::Away)), []);
    assert_eq!(rig.flush(), [Output::Parent(ToParent::Order { batch: 1, color: RED, count: 1 })]);
    rig.grant(1, 0);
    assert_eq!(rig.flush(), entries(&[A, B], 12, vec![assign(1, 0)], 11));
    [A, B].iter().for_each(|member| _ = rig.receive(*member, ToLeader::Acked(Lsn(12))));
    rig.flush();
    assert_eq!(rig.wait(ADD_PAUSE_MICROS * 2), [to(D, ToMember::Seal)]);
}

#[test]
fn the_backoff_grows_with_failures_and_resets_long_after_the_last() {
    let mut views = views::Views::new(view(1, &[A, B]));
    views.mark_reachable(START, D);
    // Returns the backoff after a try that fails at `now`.
    let mut fail = |now: Time| {
        views.start_learner(now, MemberSet::default());
        views.abort_learner(now);
        (1..)
            .map(|pauses| pauses * ADD_PAUSE_MICROS)
            .find(|pause| views.start_learner(now.after(*pause), MemberSet::default()).is_some())
    };
    let moments = [0, 1_000_000, 2_000_000, 2 * MAX_ADD_PAUSE_MICROS];
    assert_eq!(moments.map(|at| fail(START.after(at))), [1, 2, 4, 1].map(|pauses| Some(pauses * ADD_PAUSE_MICROS)));
}

#[test]
fn a_slow_learner_copies_again_and_a_silent_one_is_aborted() {
    let mut rig = Rig::serving(&[A, B], 2);
    assert_eq!(
        rig.learner_follows(10),
        [to(D, ToMember::Learn { from: A, behind: Lsn(11) })],
        "the entries after LSN 10 were not retained"
    );
    assert_eq!(rig.wait(LEARNER_TIMEOUT_MICROS / 2), []);
    rig.receive(D, ToLeader::Learning);
    assert_eq!(rig.wait(LEARNER_TIMEOUT_MICROS - 100_000), []);
    assert_eq!(rig.leader.status().learner, Some(D));
    assert_eq!(rig.wait(400_000), [to(D, ToMember::Seal)], "the learner is aborted and retried");
}

#[test]
fn the_owner_is_not_asked_for_a_color_that_only_a_learner_knows() {
    let mut rig = Rig::serving(&[A, B], 2);
    rig.input(Input::Present(D));
    rig.wait(0);
    rig.receive(D, ToLeader::Sealed(Box::new(report(3))));
    for (from, colors) in [(D, None), (A, Some(vec![RED]))] {
        rig.receive(from, ToLeader::TailAsk { ask: 1, color: RED });
        let asked = colors.map(|colors| Output::Parent(ToParent::Tails { round: 1, colors }));
        assert_eq!(rig.flush(), Vec::from_iter(asked));
    }
}

#[test]
fn a_learner_that_restarts_is_aborted() {
    let mut rig = Rig::serving(&[A, B], 2);
    rig.learner_follows(11);
    assert_eq!(rig.input(Input::Lost(D)), []);
    assert_eq!(rig.leader.status().learner, None);
    assert_eq!(rig.receive(D, ToLeader::Acked(Lsn(11))), []);
}

#[test]
fn a_tail_round_finishes_with_the_remaining_members() {
    let mut rig = Rig::serving(&[A, B, C], 2);
    rig.receive(A, ToLeader::TailAsk { ask: 1, color: RED });
    assert_eq!(rig.flush(), [Output::Parent(ToParent::Tails { round: 1, colors: vec![RED] })]);
    rig.input(Input::Parent(FromParent::Tails { round: 1, tails: vec![(RED, n(0), None)] }));
    rig.receive(A, ToLeader::Confirmed { round: 1 });
    rig.receive(B, ToLeader::Confirmed { round: 1 });
    rig.flush();
    let dropped = change(view(1, &[A, B, C]), view(2, &[A, B]));
    assert_eq!(rig.wait(REPLICA_TIMEOUT_MICROS + REPLICA_TIMEOUT_MICROS / 10), [dropped]);
    let tail = to(A, ToMember::Tail { ask: 1, tail: n(0), after: Lsn(0) });
    assert_eq!(rig.input(Input::View(ViewOutcome::Applied)), [tail]);
}

#[test]
fn a_learner_that_reports_while_a_drop_is_in_doubt_starts_to_copy() {
    let mut rig = Rig::serving(&[A, B, C], 2);
    rig.input(Input::Present(D));
    assert_eq!(rig.wait(0), [to(D, ToMember::Seal)]);
    rig.stage_on(1, &[A, B]);
    rig.flush();
    let dropped = view(2, &[A, B]);
    assert_eq!(rig.wait(2 * REPLICA_TIMEOUT_MICROS), [change(view(1, &[A, B, C]), dropped)]);
    let outputs = rig.receive(D, ToLeader::Sealed(Box::new(report(3))));
    assert_eq!(outputs, [to(D, ToMember::Learn { from: A, behind: Lsn(11) })]);
    // A learner that restarts is aborted, and is not sealed again as a member would be.
    assert_eq!(rig.input(Input::Lost(D)), []);
    assert_eq!(rig.leader.status().learner, None);
}

#[test]
fn a_learners_staged_appends_count_only_after_it_has_joined() {
    let mut rig = Rig::serving(&[A, B], 1);
    rig.input(Input::Present(D));
    rig.wait(0);
    rig.receive(D, ToLeader::Sealed(Box::new(report(3))));
    // Numbered, committed and forgotten before the learner's report arrives.
    rig.stage_on(1, &[A, B]);
    rig.flush();
    rig.grant(1, 0);
    rig.flush();
    [A, B].into_iter().for_each(|member| _ = rig.receive(member, ToLeader::Acked(Lsn(12))));
    rig.receive(D, ToLeader::Persisted(vec![staged(1)]));
    assert_eq!((rig.leader.status().pending, rig.leader.status().learner), (0, Some(D)));
}

#[test]
fn a_member_that_was_lost_while_it_sealed_is_sent_entries() {
    let mut rig = Rig::sealing(&[A, B], 2);
    assert_eq!(rig.input(Input::Lost(B)), [to(B, ToMember::Seal)]);
    for member in [A, B] {
        rig.receive(member, ToLeader::Sealed(Box::new(SealReport { view: None, ..report(10) })));
    }
    assert_eq!(rig.flush(), entries(&[A, B], 11, vec![Body::NewView(view(1, &[A, B]))], 10));
}

#[test]
fn the_last_member_with_a_record_that_has_a_number_is_not_dropped() {
    let mut rig = Rig::serving(&[A], 1);
    rig.stage_on(1, &[A]);
    rig.flush();
    rig.input(Input::Present(D));
    assert_eq!(rig.wait(0), [to(D, ToMember::Seal)]);
    rig.receive(D, ToLeader::Sealed(Box::new(report(3))));
    rig.receive(D, ToLeader::Learned { upto: Lsn(11) });
    rig.flush();
    rig.receive(D, ToLeader::Acked(Lsn(11)));
    rig.flush();
    rig.input(Input::View(ViewOutcome::Applied));
    rig.flush();
    rig.grant(1, 0);
    rig.flush();
    // A is silent, and D lacks the record. If A is permanently lost, a new leader can recover without that record.
    rig.receive(D, ToLeader::Acked(Lsn(12)));
    assert_eq!(rig.wait(3 * REPLICA_TIMEOUT_MICROS), [Output::ClaimAgain]);
    rig.receive(D, ToLeader::Persisted(vec![staged(1)]));
    let (old, new) = (view(2, &[A, D]), view(3, &[D]));
    rig.receive(D, ToLeader::Acked(Lsn(13)));
    assert_eq!(rig.wait(3 * REPLICA_TIMEOUT_MICROS), [change(old, new)]);
}

#[test]
fn for_a_member_that_loses_a_recovered_entry_the_position_is_claimed_again() {
    let mut rig = Rig::sealing(&[A, B], 2);
    let short = SealReport { view: None, ..report(10) };
    let body = Body::Trim { color: Color(1), upto: SeqNum::MIN };
    let entries = vec![Arc::new(Entry { lsn: Lsn(11), epoch: Epoch(2), body })];
    rig.receive(A, sealed(SealReport { last: (Epoch(2), Lsn(11)), entries, ..short.clone() }));
    rig.receive(B, sealed(short.clone()));
    rig.flush();
    assert!(!rig.receive(B, sealed(short.clone())).contains(&Output::ClaimAgain), "it never had it");
    assert!(rig.receive(A, sealed(short)).contains(&Output::ClaimAgain));
}

/// The commit is unknown during recovery, so this leader adds no learner. A new leader adds one before it recovers the
/// log.
#[test]
fn for_a_member_lost_while_the_log_is_completed_the_position_is_claimed_again() {
    let recovering = |others: &[ReplicaId]| {
        let mut rig = Rig::sealing(&[A, B], 2);
        others.iter().for_each(|other| _ = rig.input(Input::Present(*other)));
        for member in [A, B] {
            rig.receive(member, sealed(SealReport { view: None, ..report(10) }));
        }
        rig.flush();
        rig.receive(A, ToLeader::Acked(Lsn(11)));
        rig
    };
    let mut rig = recovering(&[D]);
    assert_eq!(rig.wait(2 * REPLICA_TIMEOUT_MICROS - 1), [], "it may be slow");
    assert_eq!(rig.wait(REPLICA_TIMEOUT_MICROS / 2), [Output::ClaimAgain]);
    assert_eq!(rig.wait(5 * REPLICA_TIMEOUT_MICROS), [], "once");
    assert_eq!(rig.receive(B, ToLeader::Acked(Lsn(11))), [Output::Serving], "it was slow");
    assert_eq!(recovering(&[]).wait(5 * REPLICA_TIMEOUT_MICROS), [], "a new leader would wait for it, too");
}

#[test]
fn a_member_that_reports_again_is_sent_the_commit() {
    let mut rig = Rig::serving(&[A, B], 2);
    rig.stage_on(1, &[A, B]);
    rig.flush();
    rig.grant(1, 0);
    rig.flush();
    rig.receive(B, ToLeader::Acked(Lsn(12)));
    rig.input(Input::Lost(B));
    rig.receive(A, ToLeader::Acked(Lsn(12)));
    assert_eq!(rig.flush(), entries(&[A], 0, vec![], 12));
    let again = SealReport { last: (Epoch(3), Lsn(12)), ..report(11) };
    assert_eq!(rig.receive(B, ToLeader::Sealed(Box::new(again))), entries(&[B], 0, vec![], 12));
}

#[test]
fn a_learner_that_reports_again_with_all_committed_entries_backs_off() {
    let mut rig = Rig::serving(&[A, B], 2);
    rig.learner_follows(11);
    let again = SealReport { last: (Epoch(3), Lsn(11)), ..report(11) };
    assert_eq!(rig.receive(D, sealed(again)), []);
    assert_eq!(rig.leader.status().learner, None);
    assert_eq!(rig.wait(ADD_PAUSE_MICROS * 2), [to(D, ToMember::Seal)]);
}

#[test]
fn a_learner_that_copies_twice_continues_from_the_second_copy() {
    let mut rig = Rig::serving(&[A, B], 2);
    rig.learner_follows(11);
    let learn = to(D, ToMember::Learn { from: A, behind: Lsn(11) });
    assert_eq!(rig.receive(D, ToLeader::Sealed(Box::new(report(3)))), [learn]);
    for _ in 0..2 {
        assert_eq!(rig.receive(D, ToLeader::Learned { upto: Lsn(11) }), entries(&[D], 0, vec![], 11));
    }
}

#[test]
fn inputs_deferred_for_a_lost_learner_are_handled_first() {
    let mut rig = Rig::serving(&[A, B], 2);
    rig.stage_on(1, &[A, B]);
    rig.flush();
    rig.learner_follows(11);
    // The learner lacks this entry, so the view change is not proposed yet.
    rig.receive(A, ToLeader::OpenSession { nonce: Uuid::from_u128(7) });
    rig.flush();
    assert_eq!(rig.grant(1, 0), [], "it waits");
    assert_eq!(rig.flush(), []);
    rig.input(Input::Lost(D));
    rig.stage_on(2, &[A, B]);
    assert_eq!(rig.flush()[..2], entries(&[A, B], 13, vec![assign(1, 0)], 11));
}

#[test]
fn a_member_that_was_lost_and_dropped_is_sent_entries_when_it_is_back() {
    let mut rig = Rig::serving(&[A, B, C], 2);
    rig.input(Input::Lost(C));
    rig.stage_on(1, &[A, B]);
    rig.flush();
    assert_eq!(rig.wait(2 * REPLICA_TIMEOUT_MICROS), [change(view(1, &[A, B, C]), view(2, &[A, B]))]);
    rig.input(Input::View(ViewOutcome::Applied));
    rig.flush();
    [A, B].iter().for_each(|member| _ = rig.receive(*member, ToLeader::Acked(Lsn(12))));
    rig.flush();
    rig.input(Input::Present(C));
    rig.wait(ADD_PAUSE_MICROS);
    assert_eq!(
        rig.receive(C, ToLeader::Sealed(Box::new(report(10)))),
        [to(C, ToMember::Learn { from: A, behind: Lsn(12) })]
    );
    rig.receive(C, ToLeader::Learned { upto: Lsn(12) });
    rig.receive(A, ToLeader::OpenSession { nonce: Uuid::from_u128(7) });
    let body = Body::OpenSession { nonce: Uuid::from_u128(7) };
    assert_eq!(rig.flush()[..3], entries(&[A, B, C], 13, vec![body], 12));
}

#[test]
fn a_member_that_reports_again_is_sent_the_stable_marks() {
    let wide = Color::new(Position(0), true, 1).unwrap();
    let mut rig = Rig::serving(&[A, B], 1);
    rig.receive(A, ToLeader::TailAsk { ask: 1, color: wide });
    rig.input(Input::Parent(FromParent::Stable(vec![(wide, n(5))])));
    let stable = ToMember::Stable { upto: vec![(wide, n(5))], commit: Lsn(11) };
    assert!(rig.flush().contains(&to(B, stable.clone())));
    assert!(!rig.flush().contains(&to(B, stable.clone())), "once, as long as nothing is lost");
    rig.input(Input::Lost(B));
    rig.receive(B, ToLeader::Sealed(Box::new(report(11))));
    assert!(rig.flush().contains(&to(B, stable)));
}

/// A seal report with the given commit and one entry at LSN 11.
fn longer(commit: u64) -> SealReport {
    let entry = Entry { lsn: Lsn(11), epoch: Epoch(2), body: Body::CloseSession(SESSION) };
    SealReport {
        last: (Epoch(2), Lsn(11)),
        commit: Lsn(commit),
        entries: vec![Arc::new(entry)],
        view: None,
        ..report(10)
    }
}

/// A view of minimum size in which only A has reported within the timeout, so that D is sealed as a learner.
fn exchanging_member(members: &[ReplicaId]) -> Rig {
    let mut rig = Rig::sealing(members, members.len() as u32);
    rig.receive(A, sealed(longer(10)));
    rig.input(Input::Present(D));
    assert_eq!(rig.wait(REPLICA_TIMEOUT_MICROS * 2), [to(D, ToMember::Seal)], "no member can be dropped");
    rig
}

fn sealed(report: SealReport) -> ToLeader {
    ToLeader::Sealed(Box::new(report))
}

#[test]
fn a_replica_takes_the_place_of_a_silent_member_before_the_log_is_recovered() {
    let mut rig = exchanging_member(&[A, B]);
    // D knows a higher commit than A.
    let new_commit = ToMember::Entries { entries: vec![], commit: Lsn(11) };
    let outputs = rig.receive(D, sealed(SealReport { entries: vec![], ..longer(11) }));
    assert_eq!(outputs, [to(A, new_commit), to(D, ToMember::Learn { from: A, behind: Lsn(11) })]);
    rig.receive(D, ToLeader::Learning);
    // D has copied only up to A's earlier commit.
    let rest = ToMember::Entries { entries: longer(10).entries, commit: Lsn(10) };
    assert_eq!(rig.receive(D, ToLeader::Learned { upto: Lsn(10) }), [to(D, rest)]);
    assert_eq!(rig.flush(), []);
    let proposal = change(view(1, &[A, B]), view(2, &[A, D]));
    assert_eq!(rig.receive(D, ToLeader::Acked(Lsn(11))), [proposal]);
    // B is back, but may already be out of the view.
    assert_eq!(rig.receive(B, sealed(longer(10))), []);
    assert_eq!(rig.input(Input::View(ViewOutcome::Applied)), [to(D, ToMember::Seal)]);
    assert_eq!(rig.flush(), []);
    rig.receive(D, sealed(longer(10)));
    let first = vec![Body::NewView(view(2, &[A, D]))];
    assert_eq!(rig.flush(), entries(&[A, D], 12, first, 11));
    assert_eq!(rig.receive(A, ToLeader::Acked(Lsn(12))), []);
    assert_eq!(rig.receive(D, ToLeader::Acked(Lsn(12))), [Output::Serving]);
}

#[test]
fn a_silent_member_that_is_back_in_time_keeps_its_place() {
    let mut rig = exchanging_member(&[A, B]);
    rig.receive(D, sealed(report(3)));
    rig.receive(D, ToLeader::Learned { upto: Lsn(10) });
    rig.receive(B, sealed(SealReport { view: None, ..report(10) }));
    assert_eq!(rig.leader.status().phase, LeaderPhase::Recovering);
    assert_eq!(rig.leader.status().learner, None);
    assert_eq!(rig.receive(D, ToLeader::Acked(Lsn(11))), []);
}

#[test]
fn a_replica_whose_donor_is_lost_replaces_no_member() {
    let mut rig = exchanging_member(&[A, B]);
    rig.receive(D, sealed(report(3)));
    rig.receive(D, ToLeader::Learned { upto: Lsn(10) });
    assert_eq!(rig.input(Input::Lost(A)), [to(A, ToMember::Seal)]);
    assert_eq!(rig.receive(D, ToLeader::Acked(Lsn(11))), []);
    // A's report restarts the exchange.
    rig.receive(A, sealed(longer(10)));
    assert_eq!(rig.wait(ADD_PAUSE_MICROS * 2), [to(D, ToMember::Seal)]);
}

#[test]
fn a_donor_that_falls_silent_after_its_report_is_not_chosen_again() {
    let mut rig = exchanging_member(&[A, B, C]);
    // B has less than A, but all that is committed.
    rig.receive(B, sealed(report(10)));
    let learn = |from| to(D, ToMember::Learn { from, behind: Lsn(10) });
    assert!(rig.receive(D, sealed(report(3))).contains(&learn(A)));
    assert!(rig.wait(LEARNER_TIMEOUT_MICROS + 2 * ADD_PAUSE_MICROS).contains(&to(A, ToMember::Seal)));
    assert!(rig.receive(D, sealed(report(3))).contains(&learn(B)));
}

#[test]
fn a_silent_member_stays_if_min_view_needs_it() {
    let mut rig = exchanging_member(&[A, B, C]);
    rig.receive(D, sealed(report(3)));
    rig.receive(D, ToLeader::Learned { upto: Lsn(10) });
    // One of the two silent members stays until another replica replaces it.
    let proposal = change(view(1, &[A, B, C]), view(2, &[A, B, D]));
    assert_eq!(rig.receive(D, ToLeader::Acked(Lsn(11))), [proposal]);
}

#[test]
fn a_member_behind_the_learners_commit_is_not_a_donor() {
    let mut rig = exchanging_member(&[A, B]);
    let lost = StopReason::Lost { member: A, last: Lsn(11), commit: Lsn(12) };
    assert_eq!(rig.receive(D, sealed(report(12))), []);
    assert_eq!(rig.leader.take_unfit(), [lost]);
    // B has the committed entry, and A copies it from B.
    rig.receive(B, sealed(SealReport { view: None, ..report(12) }));
    assert_eq!(rig.leader.take_unfit(), [lost]);
}

#[test]
fn an_aborted_learner_copies_from_another_member() {
    let mut rig = Rig::serving(&[A, B, C], 2);
    rig.input(Input::Present(D));
    rig.wait(0);
    // A has failed silently, and is not waited for.
    assert_eq!(rig.receive(D, sealed(report(3))), [to(D, ToMember::Learn { from: A, behind: Lsn(11) })]);
    assert_eq!(rig.wait(LEARNER_TIMEOUT_MICROS + 2 * ADD_PAUSE_MICROS), [to(D, ToMember::Seal)]);
    assert_eq!(rig.receive(D, sealed(report(3))), [to(D, ToMember::Learn { from: B, behind: Lsn(11) })]);
}

#[test]
fn a_replacement_that_reports_again_backs_off() {
    let mut rig = exchanging_member(&[A, B]);
    rig.receive(D, sealed(report(3)));
    rig.receive(D, ToLeader::Learned { upto: Lsn(10) });
    assert_eq!(rig.receive(D, sealed(report(3))), []);
    assert_eq!(rig.leader.status().learner, None);
    assert_eq!(rig.wait(ADD_PAUSE_MICROS * 2), [to(D, ToMember::Seal)]);
}

#[test]
fn a_learner_whose_store_failed_during_the_seal_keeps_no_other_replica_out() {
    let mut rig = exchanging_member(&[A, B]);
    rig.leader.do_without(rig.now, D, &mut Vec::new());
    rig.input(Input::Lost(D));
    rig.receive(B, sealed(longer(10)));
    rig.flush();
    [A, B].iter().for_each(|member| _ = rig.receive(*member, ToLeader::Acked(Lsn(12))));
    rig.flush();
    rig.wait(ADD_PAUSE_MICROS * 2);
    rig.input(Input::Present(C));
    assert_eq!((rig.wait(1), rig.leader.status().learner), (vec![to(C, ToMember::Seal)], Some(C)));
}
