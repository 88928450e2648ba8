//! One test for each rule of the leader. Each supplies inputs and checks the list of outputs.

use std::sync::Arc;

use flexlog_protocol::limits::{COMPLETION_DELAY_MICROS, MAX_SESSIONS, SESSION_IDLE_MICROS, SESSION_SPARE_MICROS};
use flexlog_protocol::peer::{ColorEnd, LeaderEnvelope, Range, SealReport, Staged, ToParent};
use flexlog_protocol::{Assign, Body, Color, Entry, Note, Position, SeqNum, SessionId, Token, ViewNumber};
use uuid::Uuid;

use super::*;
use crate::checks::Ignored;

mod commands;

const START: Time = Time(5);
const RED: Color = Color(1);
const BLUE: Color = Color(2);
/// A color that is also on other shards.
const WIDE: Color = Color(1 << 63 | 3);
const A: ReplicaId = ReplicaId(11);
const B: ReplicaId = ReplicaId(12);
const C: ReplicaId = ReplicaId(13);
const SESSION: SessionId = SessionId { epoch: Epoch(1), lsn: Lsn(2) };

fn me() -> Incarnation {
    Incarnation { position: Position(0), epoch: Epoch(3), uuid: Uuid::from_u128(3) }
}

/// The incarnation that issues a seal.
fn by(epoch: u32) -> Incarnation {
    Incarnation { epoch: Epoch(epoch), ..me() }
}

fn view() -> View {
    View { number: ViewNumber(1), members: vec![A, B, C] }
}

fn n(epoch: u32, counter: u32) -> SeqNum {
    SeqNum::new(Epoch(epoch), counter)
}

fn token(seq: u64) -> Token {
    Token { shard: ShardId(4), session: SESSION, seq }
}

fn staged(color: Color, seq: u64, records: u32) -> Staged {
    Staged { token: token(seq), color, records, digest: seq }
}

fn entry(lsn: u64, epoch: u32, body: Body) -> Arc<Entry> {
    Arc::new(Entry { lsn: Lsn(lsn), epoch: Epoch(epoch), body })
}

/// The report of a member with commit 10 and one open session.
fn report(entries: &[Arc<Entry>], staged: &[Staged]) -> SealReport {
    SealReport {
        last: entries.last().map_or((Epoch(2), Lsn(10)), |entry| (entry.epoch, entry.lsn)),
        commit: Lsn(10),
        view: Some(view()),
        entries: entries.to_vec(),
        staged: staged.to_vec(),
        colors: vec![],
        sessions: vec![SESSION],
        phases: Vec::new(),
    }
}

fn to(member: ReplicaId, message: ToMember) -> Output {
    Output::Member { to: member, message: LeaderEnvelope { leader: me(), message } }
}

fn to_all(message: &ToMember) -> Vec<Output> {
    [A, B, C].map(|member| to(member, message.clone())).into()
}

/// The messages to all members when the leader writes these bodies from LSN `first` on.
fn entries(first: u64, bodies: Vec<Body>, commit: u64) -> Vec<Output> {
    let entries = (first..).zip(bodies).map(|(lsn, body)| entry(lsn, 3, body)).collect();
    to_all(&ToMember::Entries { entries, commit: Lsn(commit) })
}

fn order(batch: u64, color: Color, count: u32) -> Output {
    Output::Parent(ToParent::Order { batch, color, count })
}

fn grant(batch: u64, color: Color, first: SeqNum, count: u32, ends: Option<SeqNum>) -> Input {
    Input::Parent(FromParent::Grant { batch, color, first, count, ends })
}

/// A hole for numbers that an earlier leader was granted in epoch 2 and never wrote.
fn lost(counter: u32, count: u32) -> Body {
    Body::Hole { color: RED, first: n(2, counter), count }
}

struct Rig {
    leader: ShardLeader,
    now: Time,
}

/// Checks that `CompareTimes` precedes each seal, and removes it.
pub(super) fn with_bare_seals(outputs: Vec<Output>) -> Vec<Output> {
    let mut bare = Vec::new();
    for output in outputs {
        if let Output::Member { to, message: LeaderEnvelope { leader, message: ToMember::Seal } } = output {
            let message = LeaderEnvelope { leader, message: ToMember::CompareTimes };
            assert_eq!(bare.pop(), Some(Output::Member { to, message }));
        }
        bare.push(output);
    }
    bare
}

impl Rig {
    fn sealing() -> Self {
        let mut leader = ShardLeader::new(me(), ShardId(4), view());
        let mut out = Vec::new();
        leader.start(START, &mut out);
        assert_eq!(with_bare_seals(out), to_all(&ToMember::Seal));
        Self { leader, now: START }
    }

    /// A serving leader whose `NewView` at LSN 11 is the only entry above 10.
    fn serving() -> Self {
        Self::serving_after(&report(&[], &[]))
    }

    fn serving_after(report: &SealReport) -> Self {
        let mut rig = Self::sealing();
        for member in [A, B, C] {
            assert_eq!(rig.receive(member, ToLeader::Sealed(Box::new(report.clone()))), []);
        }
        assert_eq!(rig.flush(), entries(11, vec![Body::NewView(view())], 10));
        rig.ack_all(11);
        assert_eq!(rig.flush(), entries(12, vec![], 11));
        let sealed =
            Output::Parent(ToParent::Sealed { by: me(), nth: 0, colors: report.colors.clone(), missing: [].into() });
        assert_eq!(rig.input(Input::Parent(FromParent::Seal { by: me(), nth: 0 })), [sealed]);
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

    fn stage_on_all(&mut self, list: &[Staged]) {
        for member in [A, B, C] {
            assert_eq!(self.receive(member, ToLeader::Persisted(list.to_vec())), []);
        }
    }

    fn ack_all(&mut self, lsn: u64) -> Vec<Output> {
        [A, B, C].map(|member| self.receive(member, ToLeader::Acked(Lsn(lsn)))).concat()
    }

    fn seal(&mut self, epoch: u32) -> Vec<Output> {
        self.input(Input::Parent(FromParent::Seal { by: by(epoch), nth: 0 }))
    }

    fn flush(&mut self) -> Vec<Output> {
        let mut out = Vec::new();
        self.leader.flush(&mut out);
        with_bare_seals(out)
    }

    fn ignored(&self) -> u64 {
        self.leader.status().ignored
    }
}

#[test]
fn recovery_completes_the_longest_log_before_anything_is_numbered() {
    let run = |seq, counter| Body::Assign(vec![Assign::one(token(seq), RED, n(2, counter), 1)]);
    let log = [entry(11, 2, run(1, 0)), entry(12, 2, run(2, 1))];
    let mut rig = Rig::sealing();
    let sealed = |report| ToLeader::Sealed(Box::new(report));
    assert_eq!(rig.receive(A, sealed(report(&log[..1], &[staged(RED, 2, 1), staged(RED, 3, 1)]))), []);
    assert_eq!(rig.receive(A, ToLeader::Persisted(vec![staged(RED, 4, 1)])), [], "sealed members keep reporting");
    assert_eq!(rig.receive(B, sealed(report(&log, &[staged(RED, 3, 1)]))), []);
    assert_eq!((rig.flush(), rig.leader.status().phase), (vec![], LeaderPhase::Sealing));

    let lacks = |member, from: usize| to(member, ToMember::Entries { entries: log[from..].to_vec(), commit: Lsn(10) });
    assert_eq!(rig.receive(C, sealed(report(&[], &[staged(RED, 3, 1)]))), [lacks(A, 1), lacks(C, 0)]);
    assert_eq!(rig.flush(), entries(13, vec![Body::NewView(view())], 10));
    assert_eq!(rig.leader.status().phase, LeaderPhase::Recovering);
    assert_eq!(rig.leader.status().pending, 2);
    assert_eq!(rig.leader.last_lsn(), rig.leader.status().last);

    // Complete tokens wait, and so do tails.
    rig.receive(B, ToLeader::Persisted(vec![staged(RED, 4, 1)]));
    rig.receive(C, ToLeader::Persisted(vec![staged(RED, 4, 1)]));
    rig.receive(C, ToLeader::TailAsk { ask: 1, color: BLUE });
    assert_eq!(rig.flush(), []);
    assert_eq!((rig.receive(A, ToLeader::Acked(Lsn(13))), rig.receive(B, ToLeader::Acked(Lsn(13)))), (vec![], vec![]));
    assert_eq!(rig.receive(C, ToLeader::Acked(Lsn(12))), []);
    assert_eq!(rig.seal(3), [], "the seal waits for recovery");
    assert_eq!(rig.seal(4), [], "a newer seal replaces it");
    let colors = vec![ColorEnd::narrow(RED, n(2, 2), false)];
    let sealed = Output::Parent(ToParent::Sealed { by: by(4), nth: 0, colors, missing: [].into() });
    assert_eq!(rig.receive(C, ToLeader::Acked(Lsn(13))), [Output::Serving, sealed]);
    let mut expected = entries(14, vec![], 13);
    expected.push(order(1, RED, 2));
    expected.push(Output::Parent(ToParent::Tails { round: 1, colors: vec![BLUE] }));
    assert_eq!(rig.flush(), expected);
    assert_eq!(rig.ignored(), 0);
}

#[test]
fn a_leader_that_cannot_lead_stops_with_a_reason() {
    let mut rig = Rig::sealing();
    rig.receive(A, ToLeader::Sealed(Box::new(report(&[], &[]))));
    rig.receive(B, ToLeader::Sealed(Box::new(report(&[], &[]))));
    let later = View { number: ViewNumber(9), members: vec![A] };
    let ahead = SealReport { view: Some(later), ..report(&[], &[]) };
    let reason = StopReason::OldView { log: ViewNumber(9) };
    assert_eq!(rig.receive(C, ToLeader::Sealed(Box::new(ahead))), [Output::Stopped(reason)]);
    assert_eq!((rig.ack_all(11), rig.flush(), rig.leader.next_deadline()), (vec![], vec![], None));
    assert_eq!(rig.leader.status().phase, LeaderPhase::Stopped);

    for members in [0, MAX_MEMBERS as u32 + 1] {
        let members: Vec<_> = (0..members).map(ReplicaId).collect();
        let reason = StopReason::ViewSize(members.len());
        let mut out = Vec::new();
        ShardLeader::new(me(), ShardId(4), View { number: ViewNumber(1), members }).start(START, &mut out);
        assert_eq!(out, [Output::Stopped(reason)]);
    }
}

#[test]
fn other_incarnations_and_unknown_replicas_are_ignored() {
    let mut rig = Rig::serving();
    let message = ToLeader::Persisted(vec![staged(RED, 1, 1)]);
    for leader in [Incarnation { epoch: Epoch(2), ..me() }, Incarnation { uuid: Uuid::from_u128(4), ..me() }] {
        for from in [A, B, C] {
            assert_eq!(
                rig.input(Input::Member { from, message: LeaderEnvelope { leader, message: message.clone() } }),
                []
            );
        }
    }
    assert_eq!(rig.receive(ReplicaId(99), message), []);
    let again = SealReport { last: (Epoch(3), Lsn(11)), ..report(&[], &[]) };
    assert_eq!(rig.receive(A, ToLeader::Sealed(Box::new(again))), [], "a second report");
    assert_eq!((rig.flush(), rig.ignored(), rig.leader.status().pending), (vec![], 7, 0));
}

#[test]
fn a_second_report_during_sealing_replaces_lost_reports_of_appends() {
    let mut rig = Rig::sealing();
    let appends = [staged(RED, 1, 1), staged(RED, 2, 2), staged(RED, 3, 4)];
    let sealed = |staged: &[Staged]| ToLeader::Sealed(Box::new(report(&[], staged)));
    rig.receive(A, sealed(&[]));
    rig.receive(A, ToLeader::Persisted(vec![appends[0]]));
    // Its report of the second append is lost, and it reconnects.
    rig.receive(A, sealed(&appends[..2]));
    rig.receive(A, ToLeader::Persisted(vec![appends[2]]));
    rig.receive(B, sealed(&appends));
    rig.receive(C, sealed(&appends));
    rig.flush();
    rig.ack_all(11);
    rig.seal(me().epoch.0);
    assert!(rig.flush().contains(&order(1, RED, 7)));
}

#[test]
fn numbers_are_requested_when_all_members_have_the_record() {
    let mut rig = Rig::serving();
    rig.receive(A, ToLeader::Persisted(vec![staged(RED, 1, 2), staged(BLUE, 2, 1), staged(RED, 3, 5)]));
    rig.receive(B, ToLeader::Persisted(vec![staged(RED, 3, 5), staged(RED, 1, 2), staged(BLUE, 2, 1)]));
    assert_eq!(rig.flush(), []);
    rig.receive(C, ToLeader::Persisted(vec![staged(RED, 1, 2), staged(BLUE, 2, 1)]));
    rig.receive(C, ToLeader::Persisted(vec![staged(RED, 3, 5)]));
    assert_eq!(rig.flush(), [order(1, RED, 7), order(2, BLUE, 1)], "one request for each color");
    assert_eq!(rig.flush(), []);
    rig.stage_on_all(&[staged(RED, 4, 1)]);
    assert_eq!(rig.flush(), [order(3, RED, 1)], "several requests may be in flight");
}

#[test]
fn grants_of_one_batch_share_an_entry_and_settle_when_all_have_it() {
    let mut rig = Rig::serving();
    rig.stage_on_all(&[staged(RED, 1, 2), staged(RED, 2, 2), staged(BLUE, 3, 1), staged(RED, 5, 2)]);
    rig.flush();
    assert_eq!(rig.input(grant(1, RED, n(3, 0), 6, None)), []);
    assert_eq!(rig.input(grant(2, BLUE, n(3, 0), 1, None)), []);
    let runs = vec![
        Assign { token: token(1), tokens: 2, records: 2, color: RED, first: n(3, 0) },
        Assign::one(token(5), RED, n(3, 4), 2),
        Assign::one(token(3), BLUE, n(3, 0), 1),
    ];
    assert_eq!(rig.flush(), entries(12, vec![Body::Assign(runs)], 11));
    rig.receive(A, ToLeader::Acked(Lsn(12)));
    rig.receive(B, ToLeader::Acked(Lsn(12)));
    rig.receive(C, ToLeader::Persisted(vec![staged(RED, 1, 2)]));
    assert_eq!((rig.flush(), rig.leader.status().pending), (vec![], 4), "a repeated report changes nothing");
    rig.receive(C, ToLeader::Acked(Lsn(12)));
    assert_eq!(rig.leader.status().pending, 0);
    assert_eq!(rig.flush(), entries(13, vec![], 12));
    assert_eq!(rig.flush(), []);
}

#[test]
fn the_commit_is_piggybacked_on_the_next_entries() {
    let mut rig = Rig::serving();
    rig.stage_on_all(&[staged(RED, 1, 1)]);
    rig.flush();
    rig.input(grant(1, RED, n(3, 0), 1, None));
    rig.flush();
    rig.ack_all(12);
    rig.receive(A, ToLeader::Trim { color: RED, upto: n(3, 0) });
    let trim = Body::Trim { color: RED, upto: n(3, 0) };
    assert_eq!(rig.flush()[..3], entries(13, vec![trim], 12));
}

#[test]
fn acknowledgements_out_of_turn_are_ignored() {
    let mut rig = Rig::serving();
    rig.receive(A, ToLeader::OpenSession { nonce: Uuid::from_u128(1) });
    assert_eq!(rig.ack_all(12), [], "not sent yet");
    assert_eq!(rig.ignored(), 3);
    rig.flush();
    rig.ack_all(13);
    rig.ack_all(10);
    assert_eq!((rig.ignored(), rig.leader.status().commit), (9, Lsn(11)));
}

#[test]
fn grants_out_of_turn_are_ignored() {
    let mut rig = Rig::serving();
    rig.stage_on_all(&[staged(RED, 1, 1)]);
    rig.flush();
    rig.stage_on_all(&[staged(RED, 2, 1)]);
    rig.flush();
    for input in [
        grant(2, RED, n(3, 0), 1, None),
        grant(1, BLUE, n(3, 0), 1, None),
        grant(1, RED, n(3, 0), 2, None),
        grant(1, RED, n(3, u32::MAX), 1, None),
    ] {
        rig.input(input);
    }
    assert_eq!((rig.ignored(), rig.flush()), (4, vec![]));
    rig.input(grant(1, RED, n(3, 0), 1, None));
    rig.input(grant(1, RED, n(3, 1), 1, None));
    let one = Body::Assign(vec![Assign::one(token(1), RED, n(3, 0), 1)]);
    assert_eq!((rig.ignored(), rig.flush()), (5, entries(12, vec![one], 11)));
}

#[test]
fn an_earlier_epochs_end_is_written_once_before_the_numbers() {
    let mut rig = Rig::serving();
    rig.stage_on_all(&[staged(RED, 1, 1)]);
    rig.flush();
    rig.stage_on_all(&[staged(RED, 2, 1)]);
    rig.flush();
    rig.input(grant(1, RED, n(3, 0), 1, Some(n(2, 8))));
    rig.input(grant(2, RED, n(3, 1), 1, Some(n(2, 8))));
    let end = Body::EpochEnd { color: RED, end: n(2, 8), next: Epoch(3) };
    let runs = Body::Assign(vec![Assign { token: token(1), tokens: 2, records: 1, color: RED, first: n(3, 0) }]);
    assert_eq!(rig.flush(), entries(12, vec![lost(0, 8), end, runs], 11));
    rig.ack_all(12);
    assert_eq!(rig.flush(), entries(15, vec![], 12));
}

#[test]
fn numbers_lost_with_a_leader_become_holes_before_the_epoch_end() {
    let known = |end, closed| SealReport { colors: vec![ColorEnd::narrow(RED, end, closed)], ..report(&[], &[]) };
    let end = |end, next| Body::EpochEnd { color: RED, end, next: Epoch(next) };
    let cases = [
        (n(2, 8), false, vec![end(n(2, 8), 3)]),
        (n(2, 5), false, vec![lost(5, 3), end(n(2, 8), 3)]),
        (n(1, 5), false, vec![end(n(1, 5), 2), lost(0, 8), end(n(2, 8), 3)]),
        (n(1, 5), true, vec![lost(0, 8), end(n(2, 8), 3)]),
    ];
    for (last, closed, bodies) in cases {
        let mut rig = Rig::serving_after(&known(last, closed));
        rig.stage_on_all(&[staged(RED, 1, 1)]);
        rig.flush();
        rig.input(grant(1, RED, n(3, 0), 1, Some(n(2, 8))));
        let run = Body::Assign(vec![Assign::one(token(1), RED, n(3, 0), 1)]);
        assert_eq!(rig.flush(), entries(12, [bodies, vec![run]].concat(), 11));
    }
}

#[test]
fn a_session_outlasts_the_wait_for_its_numbers() {
    let mut rig = Rig::serving();
    rig.stage_on_all(&[staged(RED, 1, 2)]);
    assert_eq!(rig.flush(), [order(1, RED, 2)]);
    rig.now = START.after(SESSION_IDLE_MICROS);
    assert_eq!(rig.leader.next_deadline(), Some(rig.now));
    assert_eq!((rig.input(Input::Tick), rig.flush()), (vec![], vec![]));
    rig.input(grant(1, RED, n(3, 0), 2, None));
    assert_eq!(rig.flush(), entries(12, vec![Body::Assign(vec![Assign::one(token(1), RED, n(3, 0), 2)])], 11));
    rig.ack_all(12);
    rig.now = rig.now.after(SESSION_IDLE_MICROS);
    assert_eq!(rig.input(Input::Tick), []);
    assert_eq!(rig.flush(), entries(13, vec![Body::CloseSession(SESSION)], 12));
    assert_eq!((rig.leader.status().sessions, rig.leader.status().pending), (0, 0));
    // Later reports for that session are ignored.
    rig.stage_on_all(&[staged(RED, 2, 1)]);
    assert_eq!((rig.flush(), rig.ignored()), (vec![], 3));
}

#[test]
fn a_client_closes_its_session_once_its_numbers_are_committed() {
    let mut rig = Rig::serving();
    let close = || ToLeader::CloseSession { session: SESSION };
    rig.stage_on_all(&[staged(RED, 1, 1)]);
    rig.receive(A, close());
    assert_eq!(rig.flush(), [order(1, RED, 1)]);
    rig.receive(B, close());
    rig.input(grant(1, RED, n(3, 0), 1, None));
    rig.receive(A, close());
    assert_eq!(rig.flush(), entries(12, vec![Body::Assign(vec![Assign::one(token(1), RED, n(3, 0), 1)])], 11));
    rig.ack_all(12);
    rig.receive(A, close());
    rig.receive(C, close());
    assert_eq!(rig.flush(), entries(13, vec![Body::CloseSession(SESSION)], 12), "once");
    assert_eq!(rig.leader.status().sessions, 0);
    rig.stage_on_all(&[staged(RED, 2, 1)]);
    assert_eq!((rig.flush(), rig.ignored()), (vec![], 3));
}

#[test]
fn clients_that_vanish_leave_a_level_number_of_sessions() {
    let mut rig = Rig::serving();
    let mut nonces = (1..).map(Uuid::from_u128);
    let mut most = 0;
    // 500 a second, for three times as long as an idle session lasts.
    for _ in 0..3 * SESSION_SPARE_MICROS / 100_000 {
        rig.now = rig.now.after(100_000);
        rig.input(Input::Tick);
        nonces.by_ref().take(50).for_each(|nonce| _ = rig.receive(A, ToLeader::OpenSession { nonce }));
        assert_eq!(rig.flush().len(), 3, "entries for each member, and no refusal");
        rig.ack_all(rig.leader.status().last.0);
        most = most.max(rig.leader.status().sessions);
    }
    assert_eq!((most, rig.leader.status().sessions), (30_000, 30_000));
}

#[test]
fn a_member_with_a_different_append_gets_a_conflict() {
    let mut rig = Rig::serving();
    rig.receive(A, ToLeader::Persisted(vec![staged(RED, 1, 1)]));
    let other = Staged { digest: 99, ..staged(RED, 1, 1) };
    assert_eq!(rig.receive(B, ToLeader::Persisted(vec![other])), [to(B, ToMember::Conflict { token: token(1) })]);
    assert_eq!(rig.receive(C, ToLeader::Persisted(vec![staged(RED, 1, 1)])), []);
    assert_eq!(rig.flush(), entries(12, vec![Body::CloseSession(SESSION)], 11));
}

#[test]
fn late_tokens_are_completed_from_a_member_that_has_them() {
    let mut rig = Rig::serving();
    rig.receive(B, ToLeader::Persisted(vec![staged(RED, 1, 1)]));
    rig.flush();
    let due = START.after(COMPLETION_DELAY_MICROS);
    assert_eq!(rig.leader.next_deadline(), Some(due));
    rig.now = due;
    let pull = ToMember::Complete { token: token(1), from: B };
    assert_eq!(rig.input(Input::Tick), [to(A, pull.clone()), to(C, pull)]);
    rig.receive(A, ToLeader::Persisted(vec![staged(RED, 1, 1)]));
    rig.receive(C, ToLeader::Persisted(vec![staged(RED, 1, 1)]));
    assert_eq!(rig.flush(), [order(1, RED, 1)]);
    assert_eq!(rig.leader.next_deadline(), Some(START.after(SESSION_IDLE_MICROS)), "nothing is late");
}

#[test]
fn a_nonce_names_one_session_and_sessions_are_bounded() {
    let mut rig = Rig::serving();
    let nonce = Uuid::from_u128;
    rig.receive(A, ToLeader::OpenSession { nonce: nonce(1) });
    rig.receive(B, ToLeader::OpenSession { nonce: nonce(1) });
    let open = Body::OpenSession { nonce: nonce(1) };
    assert_eq!(rig.flush(), entries(12, vec![open.clone(), open.clone()], 11));
    assert_eq!(rig.leader.status().sessions, 2);
    for i in 3..=MAX_SESSIONS as u128 {
        assert_eq!(rig.receive(A, ToLeader::OpenSession { nonce: nonce(i) }), []);
    }
    while rig.leader.status().sessions < MAX_SESSIONS {
        assert_eq!(rig.flush().len(), 3, "a burst waits for space in the log");
        let last = rig.leader.status().last.0;
        rig.ack_all(last);
    }
    rig.receive(C, ToLeader::OpenSession { nonce: nonce(0) });
    assert_eq!(rig.flush()[0], to(C, ToMember::SessionRefused { nonce: nonce(0) }));
    assert_eq!(rig.receive(C, ToLeader::OpenSession { nonce: nonce(1) }), [], "this nonce's session is already open");
    assert_eq!(rig.flush()[0], entries(rig.leader.status().last.0, vec![open], rig.leader.status().commit.0)[0]);
}

#[test]
fn trims_are_written_once_and_only_forward() {
    let mut rig = Rig::serving();
    let trim = |counter| ToLeader::Trim { color: RED, upto: n(2, counter) };
    rig.receive(A, trim(5));
    rig.receive(B, trim(7));
    rig.receive(C, trim(6));
    assert_eq!(rig.flush(), entries(12, vec![Body::Trim { color: RED, upto: n(2, 7) }], 11));
    rig.receive(A, trim(7));
    rig.receive(B, trim(3));
    assert_eq!(rig.flush(), []);
    rig.receive(B, trim(8));
    assert_eq!(rig.flush(), entries(13, vec![Body::Trim { color: RED, upto: n(2, 8) }], 11));
}

#[test]
fn concurrent_requests_for_a_note_share_one_entry() {
    let mut rig = Rig::serving();
    let decision = Token { shard: ShardId(4), session: SESSION, seq: 9 };
    let note = Note::Decide { decision, commit: true };
    rig.receive(A, ToLeader::Note(note.clone()));
    rig.receive(B, ToLeader::Note(note.clone()));
    assert_eq!(rig.flush(), entries(12, vec![Body::Note(note.clone())], 11), "concurrent requests share one entry");
    rig.receive(A, ToLeader::Note(note.clone()));
    assert_eq!(rig.flush(), entries(13, vec![Body::Note(note)], 11), "a later request gets a new entry");
}

#[test]
fn a_tail_needs_the_owner_and_then_every_member() {
    let mut rig = Rig::serving();
    rig.receive(A, ToLeader::TailAsk { ask: 7, color: RED });
    rig.receive(B, ToLeader::TailAsk { ask: 8, color: BLUE });
    let asked = |round, colors| Output::Parent(ToParent::Tails { round, colors });
    assert_eq!(rig.flush(), [asked(1, vec![RED, BLUE])]);
    rig.receive(C, ToLeader::TailAsk { ask: 9, color: RED });
    for member in [A, B, C] {
        assert_eq!(rig.receive(member, ToLeader::Confirmed { round: 1 }), [], "before the owner's answer");
    }
    let tails = vec![(RED, n(3, 0), Some(n(2, 4))), (BLUE, n(3, 6), None)];
    let answer = FromParent::Tails { round: 1, tails };
    assert_eq!(rig.input(Input::Parent(answer.clone())), to_all(&ToMember::Confirm { round: 1 }));
    assert_eq!((rig.input(Input::Parent(answer)), rig.ignored()), (vec![], 1));
    let end = Body::EpochEnd { color: RED, end: n(2, 4), next: Epoch(3) };
    // The grants of `BLUE` never arrived, so they are lost and no reader may wait for them.
    let hole = Body::Hole { color: BLUE, first: n(3, 0), count: 6 };
    assert_eq!(rig.flush(), entries(12, vec![lost(0, 4), end, hole], 11), "one round at a time");
    assert_eq!(rig.receive(A, ToLeader::Confirmed { round: 1 }), []);
    assert_eq!(rig.receive(C, ToLeader::Confirmed { round: 1 }), []);
    let tail = |ask, tail, after| ToMember::Tail { ask, tail, after: Lsn(after) };
    let answers = [to(A, tail(7, n(3, 0), 13)), to(B, tail(8, n(3, 6), 14))];
    assert_eq!(rig.receive(B, ToLeader::Confirmed { round: 1 }), answers);
    assert_eq!(rig.flush(), [asked(2, vec![RED])]);
    let tails = vec![(RED, n(3, 0), Some(n(2, 4)))];
    rig.input(Input::Parent(FromParent::Tails { round: 2, tails }));
    assert_eq!(rig.flush(), [], "the end is written already");
    let answers = [A, B, C].map(|member| rig.receive(member, ToLeader::Confirmed { round: 2 })).concat();
    assert_eq!(answers, [to(C, tail(9, n(3, 0), 13))]);
}

#[test]
fn requests_wait_while_too_many_entries_are_uncommitted() {
    let mut rig = Rig::serving();
    for i in 0..MAX_UNCOMMITTED_ENTRIES as u32 {
        rig.receive(A, ToLeader::Trim { color: RED, upto: n(2, i) });
        rig.flush();
    }
    rig.stage_on_all(&[staged(RED, 1, 1)]);
    rig.receive(A, ToLeader::Trim { color: RED, upto: n(2, 5000) });
    assert_eq!(rig.flush(), []);
    let nonce = Uuid::from_u128(1);
    assert_eq!(rig.receive(A, ToLeader::OpenSession { nonce }), []);
    assert_eq!(rig.flush(), []);
    rig.ack_all(14);
    let last = rig.leader.status().last.0;
    let mut expected =
        entries(last + 1, vec![Body::OpenSession { nonce }, Body::Trim { color: RED, upto: n(2, 5000) }], 14);
    expected.push(order(1, RED, 1));
    assert_eq!(rig.flush(), expected);
}

#[test]
fn the_answer_to_a_seal_includes_all_grants() {
    let mut rig = Rig::serving();
    rig.stage_on_all(&[staged(RED, 1, 2), staged(BLUE, 2, 1)]);
    rig.flush();
    rig.input(grant(1, RED, n(3, 0), 2, Some(n(2, 8))));
    let sealed = |by, colors| [Output::Parent(ToParent::Sealed { by, nth: 0, colors, missing: [].into() })];
    assert_eq!(
        rig.seal(9),
        sealed(by(9), vec![ColorEnd::narrow(RED, n(3, 2), false)]),
        "the report includes unsent entries"
    );
    rig.input(grant(2, BLUE, n(3, 0), 1, None));
    let both = vec![ColorEnd::narrow(RED, n(3, 2), false), ColorEnd::narrow(BLUE, n(3, 1), false)];
    assert_eq!(rig.seal(10), sealed(by(10), both));
}

#[test]
fn numbers_lost_in_flight_become_a_hole() {
    let mut rig = Rig::serving();
    rig.stage_on_all(&[staged(RED, 1, 2)]);
    rig.flush();
    rig.input(grant(1, RED, n(3, 4), 2, Some(n(2, 8))));
    let end = Body::EpochEnd { color: RED, end: n(2, 8), next: Epoch(3) };
    let hole = |counter, count| Body::Hole { color: RED, first: n(3, counter), count };
    let run = |seq, counter| Body::Assign(vec![Assign::one(token(seq), RED, n(3, counter), 2)]);
    assert_eq!(rig.flush(), entries(12, vec![lost(0, 8), end, hole(0, 4), run(1, 4)], 11));
    rig.stage_on_all(&[staged(RED, 2, 2)]);
    rig.flush();
    rig.input(grant(2, RED, n(3, 9), 2, Some(n(2, 8))));
    assert_eq!(rig.flush(), entries(16, vec![hole(6, 3), run(2, 9)], 11));
}

#[test]
fn numbers_of_a_wide_color_are_settled_here_and_stable_everywhere() {
    let mut rig = Rig::serving();
    rig.stage_on_all(&[staged(WIDE, 1, 2), staged(WIDE, 2, 1)]);
    assert_eq!(rig.flush(), [order(1, WIDE, 3)]);
    rig.input(grant(1, WIDE, n(3, 4), 3, None));
    let run = Assign::one(token(1), WIDE, n(3, 4), 2);
    let runs = vec![run, Assign::one(token(2), WIDE, n(3, 6), 1)];
    assert_eq!(rig.flush(), entries(12, vec![Body::Assign(runs)], 11), "a gap is another shard's");
    let own = vec![Range { first: n(3, 4), count: 3 }];
    let end = ColorEnd { own, ..ColorEnd::narrow(WIDE, n(3, 7), false) };
    let sealed = |colors| Output::Parent(ToParent::Sealed { by: by(9), nth: 0, colors, missing: [].into() });
    assert_eq!(rig.seal(9), [sealed(vec![end.clone()])], "not committed, so not settled");

    rig.ack_all(12);
    let settle = Output::Parent(ToParent::Settle(vec![(WIDE, n(3, 7))]));
    let mut expected = entries(13, vec![], 12);
    expected.push(settle.clone());
    assert_eq!(rig.flush(), expected);
    assert_eq!(rig.seal(9), [sealed(vec![end.clone()]), settle.clone()]);
    rig.input(Input::Parent(FromParent::Stable(vec![(RED, n(3, 1)), (WIDE, n(3, 5))])));
    assert_eq!(rig.flush(), to_all(&ToMember::Stable { upto: vec![(WIDE, n(3, 5))], commit: Lsn(12) }));
    let end = ColorEnd { stable: n(3, 5), ..end };
    assert_eq!(rig.seal(9), [sealed(vec![end.clone()]), settle.clone()]);
    rig.input(Input::Parent(FromParent::Stable(vec![(WIDE, n(3, 9))])));
    rig.flush();
    assert_eq!(rig.seal(9), [sealed(vec![ColorEnd { stable: n(3, 9), own: vec![], ..end }]), settle]);
}

#[test]
fn a_tail_query_makes_the_leader_follow_a_wide_color() {
    let mut rig = Rig::serving();
    rig.receive(A, ToLeader::TailAsk { ask: 1, color: RED });
    rig.receive(A, ToLeader::TailAsk { ask: 2, color: WIDE });
    let followed = vec![ColorEnd::narrow(WIDE, SeqNum::MIN, false)];
    assert_eq!(
        rig.seal(9),
        [Output::Parent(ToParent::Sealed { by: by(9), nth: 0, colors: followed, missing: [].into() })]
    );
}

#[test]
fn a_new_leader_merges_the_members_reports_on_a_wide_color() {
    let mut rig = Rig::sealing();
    let end = |stable, own: &[(u32, u32)]| ColorEnd {
        stable,
        own: own.iter().map(|(first, count)| Range { first: n(2, *first), count: *count }).collect(),
        ..ColorEnd::narrow(WIDE, n(2, 9), false)
    };
    let log = [entry(11, 2, Body::Assign(vec![Assign::one(token(1), WIDE, n(2, 9), 2)]))];
    let sealed = |report, end| ToLeader::Sealed(Box::new(SealReport { colors: vec![end], ..report }));
    rig.receive(A, sealed(report(&log, &[]), end(n(2, 3), &[(3, 2), (7, 2)])));
    rig.receive(B, sealed(report(&[], &[]), end(n(2, 6), &[(7, 2)])));
    rig.receive(C, sealed(report(&[], &[]), end(n(2, 1), &[(1, 4), (7, 2)])));
    rig.flush();
    rig.ack_all(12);
    let expected = ColorEnd { end: n(2, 11), ..end(n(2, 6), &[(7, 4)]) };
    let settle = Output::Parent(ToParent::Settle(vec![(WIDE, n(2, 11))]));
    assert_eq!(
        rig.seal(9),
        [Output::Parent(ToParent::Sealed { by: by(9), nth: 0, colors: vec![expected], missing: [].into() }), settle]
    );
}

/// Metadata that was rolled back reuses epochs.
#[test]
fn a_leader_that_is_not_above_all_epochs_has_its_position_claimed_again() {
    for newest in [3, 4] {
        let mut rig = Rig::sealing();
        assert_eq!(rig.receive(A, ToLeader::Sealed(Box::new(report(&[], &[])))), []);
        // The report of a member that follows a newer leader, or has entries from one.
        let newer = SealReport { last: (Epoch(newest), Lsn(10)), ..report(&[], &[]) };
        assert_eq!(rig.receive(B, ToLeader::Sealed(Box::new(newer.clone()))), [Output::ClaimAgain]);
        assert_eq!(rig.receive(C, ToLeader::Sealed(Box::new(newer))), [], "once");
    }
}

/// A serving leader with a request in flight.
pub(super) fn serving_with_a_request() -> ShardLeader {
    let mut rig = Rig::serving();
    rig.stage_on_all(&[staged(RED, 1, 1)]);
    assert_eq!((rig.flush(), rig.leader.validate()), (vec![order(1, RED, 1)], Ok(())));
    rig.leader
}

/// Asserts that the leader breaks the invariant whose description contains `words`.
pub(super) fn assert_caught(leader: ShardLeader, words: &str) {
    assert!(leader.validate().is_err_and(|broken| broken.contains(words)), "{:?}", leader.validate());
}

#[test]
fn a_wrong_state_is_caught() {
    let planted = |mut leader: ShardLeader, plant: &dyn Fn(&mut ShardLeader)| {
        plant(&mut leader);
        leader
    };
    let serving = |plant: &dyn Fn(&mut ShardLeader)| planted(serving_with_a_request(), plant);
    let sealing = |plant: &dyn Fn(&mut ShardLeader)| planted(Rig::sealing().leader, plant);
    let next = |number, members: &[ReplicaId]| View { number: ViewNumber(number), members: members.to_vec() };
    let add_learner = |leader: &mut ShardLeader| {
        leader.cx.views.mark_reachable(START, ReplicaId(14));
        leader.cx.views.start_learner(START, MemberSet::default());
    };
    assert_caught(serving(&|leader| leader.deferred.push_back(Input::Tick)), "inputs wait only");
    assert_caught(serving(&|leader| leader.cx.pending_seals.push((me(), 0))), "answered all seals");
    assert_caught(serving(&|leader| leader.cx.views.propose(next(3, &[A, B, C]))), "follows the current one");
    assert_caught(sealing(&|leader| leader.cx.views.propose(next(2, &[A]))), "below min_view");
    assert_caught(
        serving(&|leader| _ = leader.cx.views.start_learner(START, [0].into_iter().collect())),
        "not a member",
    );
    let joins_early = |leader: &mut ShardLeader| {
        add_learner(leader);
        leader.cx.views.propose(next(2, &[A, B, C, ReplicaId(14)]));
    };
    assert_caught(serving(&joins_early), "while a learner joins");
    let pauses = |leader: &mut ShardLeader| {
        add_learner(leader);
        leader.cx.views.set_step(views::LearnerStep::CatchingUp(START));
    };
    assert_caught(sealing(&pauses), "not paused before the first");
}

#[test]
#[cfg(debug_assertions)]
#[should_panic(expected = "answered all seals")]
fn a_step_checks_the_invariants() {
    let mut rig = Rig::serving();
    rig.leader.cx.pending_seals.push((me(), 0));
    rig.input(Input::Tick);
}

#[test]
fn ignored_messages_are_counted_by_cause() {
    let mut rig = Rig::serving();
    rig.receive(ReplicaId(99), ToLeader::Acked(Lsn(11)));
    rig.receive(A, ToLeader::Persisted(vec![staged(RED, 1, 0), staged(RED, 2, 0)]));
    rig.ack_all(12);
    assert_eq!((rig.leader.cx.ignored, rig.ignored()), (Ignored { stale: 1, malformed: 2, out_of_turn: 3 }, 6));
}
