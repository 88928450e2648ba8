//! The leader's rules for the fast path, and for failures that it detects before the timeout.

use flexlog_protocol::fast_path::{Notice, Offer, PROBE_ROUND, Reporting, entry_digest};

use super::*;

const MILLISECOND: u64 = 1_000;

impl Rig {
    /// A serving leader in A's process, all of whose members have an open offer.
    fn fast() -> Self {
        let mut rig = Self::serving(&[A, B, C], 2);
        rig.leader = rig.leader.with_fast_path(Some(A));
        [A, B, C].iter().for_each(|member| _ = rig.receive(*member, ToLeader::Offer(Offer::Open)));
        let quiet = Reporting::Quiet { anchor: A };
        assert_eq!(rig.flush(), [told(A, Reporting::Eager), told(B, quiet), told(C, quiet)]);
        rig
    }

    /// Numbers the first append, which only `members` acknowledge.
    fn number_first(&mut self, members: &[ReplicaId]) {
        self.stage_on(1, &[A]);
        self.flush();
        self.grant(1, 0);
        self.flush();
        members.iter().for_each(|member| _ = self.receive(*member, ToLeader::Acked(Lsn(12))));
        self.flush();
    }

    /// Like [`Rig::wait`], without the messages to members.
    fn decisions(&mut self, micros: u64) -> Vec<Output> {
        self.wait(micros).into_iter().filter(|output| !matches!(output, Output::Member { .. })).collect()
    }
}

fn told(member: ReplicaId, reporting: Reporting) -> Output {
    to(member, ToMember::Notice(Notice::Report(reporting)))
}

fn order(batch: u64) -> Output {
    Output::Parent(ToParent::Order { batch, color: RED, count: 1 })
}

fn drop_c() -> Vec<Output> {
    vec![change(view(1, &[A, B, C]), view(2, &[A, B]))]
}

#[test]
fn the_anchors_report_is_enough_for_a_number_but_not_for_a_commit() {
    let mut rig = Rig::fast();
    rig.stage_on(1, &[A]);
    assert_eq!(rig.flush(), [order(1)]);
    rig.grant(1, 0);
    let digests = Notice::Digests(vec![(Lsn(12), entry_digest([Some(staged(1).digest)].into_iter()).unwrap())]);
    let sent =
        |id| [vec![to(id, ToMember::Notice(digests.clone()))], entries(&[id], 12, vec![assign(1, 0)], 11)].concat();
    assert_eq!(rig.flush(), [A, B, C].map(sent).concat());
    for (member, commit) in [(A, 11), (B, 11), (C, 12)] {
        rig.receive(member, ToLeader::Acked(Lsn(12)));
        assert_eq!(rig.leader.status().commit, Lsn(commit));
    }
}

#[test]
fn a_closed_offer_makes_the_leader_wait_for_every_member() {
    let mut rig = Rig::fast();
    rig.receive(C, ToLeader::Offer(Offer::Closed));
    assert_eq!(rig.flush(), [told(B, Reporting::Eager), told(C, Reporting::Eager)]);
    rig.stage_on(1, &[A, B]);
    assert_eq!(rig.flush(), []);
    rig.stage_on(1, &[C]);
    assert_eq!(rig.flush(), [order(1)]);
}

#[test]
fn a_member_of_an_earlier_release_gets_no_notice_and_is_waited_for() {
    let mut rig = Rig::serving(&[A, B], 2);
    rig.leader = rig.leader.with_fast_path(Some(A));
    rig.receive(A, ToLeader::Offer(Offer::Open));
    rig.stage_on(1, &[A]);
    assert_eq!(rig.flush(), [told(A, Reporting::Eager)]);
    rig.stage_on(1, &[B]);
    assert_eq!(rig.flush(), [order(1)]);
}

#[test]
fn an_append_after_a_gap_at_the_anchor_needs_every_member() {
    let mut rig = Rig::fast();
    rig.stage_on(2, &[A]);
    assert_eq!(rig.flush(), []);
    rig.stage_on(2, &[B, C]);
    assert_eq!(rig.flush(), [order(1)]);
}

#[test]
fn a_late_append_is_pulled_after_those_that_only_the_anchor_has() {
    let mut rig = Rig::fast();
    rig.stage_on(1, &[A]);
    rig.receive(C, ToLeader::Offer(Offer::Closed));
    rig.flush();
    rig.stage_on(2, &[A, B]);
    rig.now = rig.now.after(100 * MILLISECOND);
    let pull = |seq| to(C, ToMember::Complete { token: staged(seq).token, from: A });
    assert_eq!(rig.input(Input::Tick), [pull(1), pull(2)]);
}

#[test]
fn a_leader_gives_way_if_every_member_has_lost_a_numbered_append() {
    let mut rig = Rig::fast();
    rig.number_first(&[]);
    rig.input(Input::Lost(A));
    rig.receive(A, ToLeader::Offer(Offer::Open));
    let restarted = SealReport { last: (Epoch(3), Lsn(11)), ..report(11) };
    assert!(rig.receive(A, ToLeader::Sealed(Box::new(restarted))).contains(&Output::ClaimAgain));
}

#[test]
fn an_unreachable_member_is_dropped_at_once_unless_it_speaks_again() {
    for (speaks, expected) in [(false, drop_c()), (true, vec![])] {
        let mut rig = Rig::fast();
        rig.number_first(&[A, B]);
        rig.leader.suspect(rig.now, C);
        if speaks {
            rig.receive(C, ToLeader::Confirmed { round: PROBE_ROUND });
        }
        assert_eq!((rig.decisions(2 * MILLISECOND), rig.leader.has_failed(C)), (expected, !speaks));
    }
}

#[test]
fn a_silent_member_is_dropped_after_60_ms() {
    let mut rig = Rig::fast();
    rig.number_first(&[A, B]);
    assert_eq!(rig.decisions(59 * MILLISECOND), []);
    assert_eq!((rig.decisions(2 * MILLISECOND), rig.leader.has_failed(C)), (drop_c(), true));
}

#[test]
fn a_member_that_answers_probes_gets_five_times_as_long() {
    let mut rig = Rig::fast();
    rig.number_first(&[A, B]);
    let mut decisions_within = |millis: u64| {
        let mut decisions = Vec::new();
        for _ in 0..millis {
            decisions.extend(rig.decisions(MILLISECOND));
            rig.receive(C, ToLeader::Confirmed { round: PROBE_ROUND });
        }
        decisions
    };
    assert_eq!([decisions_within(250), decisions_within(30)], [vec![], drop_c()]);
    assert!(!rig.leader.has_failed(C));
}

#[test]
fn slow_answers_of_the_others_allow_a_longer_silence() {
    let mut rig = Rig::fast();
    rig.number_first(&[]);
    rig.now = rig.now.after(90 * MILLISECOND);
    [A, B].iter().for_each(|member| _ = rig.receive(*member, ToLeader::Acked(Lsn(12))));
    rig.flush();
    assert_eq!([rig.decisions(380 * MILLISECOND), rig.decisions(20 * MILLISECOND)], [vec![], drop_c()]);
}

#[test]
fn a_pause_of_the_leader_makes_no_member_late() {
    let mut rig = Rig::fast();
    rig.number_first(&[A, B]);
    rig.wait(15 * MILLISECOND);
    rig.now = rig.now.after(400 * MILLISECOND);
    assert_eq!(rig.decisions(MILLISECOND), []);
}

#[test]
fn a_raised_timeout_turns_early_detection_off() {
    let mut rig = Rig::fast();
    rig.leader = rig.leader.with_views(2, 5 * REPLICA_TIMEOUT_MICROS);
    rig.number_first(&[A, B]);
    rig.leader.suspect(rig.now, C);
    assert!(!rig.leader.drop_slow(rig.now, C));
    assert_eq!(rig.decisions(4 * REPLICA_TIMEOUT_MICROS), []);
    assert_eq!(rig.decisions(2 * REPLICA_TIMEOUT_MICROS), drop_c());
}

#[test]
fn a_slow_member_is_dropped_only_within_min_view() {
    let mut rig = Rig::fast();
    assert!(rig.leader.drop_slow(rig.now, C));
    assert_eq!(rig.decisions(REPLICA_TIMEOUT_MICROS / 10), drop_c());
    rig.input(Input::View(ViewOutcome::Applied));
    rig.flush();
    [A, B].iter().for_each(|member| _ = rig.receive(*member, ToLeader::Acked(Lsn(12))));
    assert!(!rig.leader.drop_slow(rig.now, B));
}
