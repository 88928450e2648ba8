//! The order in which tokens are released and pulled, and the lifetime of sessions.

use super::*;
use flexlog_protocol::limits::SESSION_IDLE_MICROS;
use flexlog_protocol::{Epoch, Lsn, SeqNum};

const START: Time = Time(1_000);
const SESSION: SessionId = SessionId { epoch: Epoch(1), lsn: Lsn(2) };

fn staged(seq: u64) -> Staged {
    let token = Token { shard: ShardId(4), session: SESSION, seq };
    Staged { token, color: Color(1), records: 2, digest: 77 }
}

fn tokens() -> Tokens {
    let mut tokens = Tokens::new(ShardId(4), MemberSet::first(3));
    tokens.open(START, SESSION, Some(Uuid::from_u128(5)));
    tokens
}

/// Returns the released tokens, the conflicts and the number of ignored reports.
fn report(tokens: &mut Tokens, now: Time, member: usize, list: &[Staged]) -> (Vec<Staged>, Vec<Token>, u64) {
    let mut ignored = Ignored::default();
    let (complete, conflicts) = tokens.report(now, member, list, &mut ignored);
    (complete, conflicts, ignored.total())
}

#[test]
fn a_token_is_complete_once_when_all_have_it() {
    let mut t = tokens();
    assert_eq!(report(&mut t, START, 0, &[staged(1), staged(2)]), (vec![], vec![], 0));
    assert_eq!(report(&mut t, START, 0, &[staged(1)]), (vec![], vec![], 0), "the same member again");
    assert_eq!(report(&mut t, START, 2, &[staged(1)]), (vec![], vec![], 0));
    assert_eq!(report(&mut t, START, 1, &[staged(2), staged(1)]), (vec![staged(1)], vec![], 0));
    assert_eq!(report(&mut t, START, 2, &[staged(1)]), (vec![], vec![], 0), "complete already");
    assert_eq!(t.pending(), 2);
    t.forget(&Assign::one(staged(1).token, Color(1), SeqNum::MIN, 2));
    assert_eq!(t.pending(), 1);
}

#[test]
fn a_session_is_not_idle_while_a_number_is_awaited() {
    let mut t = tokens();
    (0..3).for_each(|member| _ = report(&mut t, START, member, &[staged(1)]));
    t.requeue(staged(1).token);
    assert_eq!(t.set_needed(START, MemberSet::first(3)), [staged(1)]);
    assert_eq!(t.close_idle(START.after(SESSION_IDLE_MICROS), 9), []);
    t.forget(&Assign::one(staged(1).token, Color(1), SeqNum::MIN, 2));
    assert_eq!(t.close_idle(START.after(2 * SESSION_IDLE_MICROS), 9), [SESSION]);
    t.requeue(staged(1).token);
    assert_eq!(t.set_needed(START, MemberSet::first(3)), []);
}

#[test]
fn a_conflict_is_reported_once_and_never_completes() {
    let others = [
        Staged { digest: 78, ..staged(1) },
        Staged { records: 3, ..staged(1) },
        Staged { color: Color(2), ..staged(1) },
    ];
    for other in others {
        let mut t = tokens();
        report(&mut t, START, 0, &[staged(1)]);
        assert_eq!(report(&mut t, START, 1, &[other]), (vec![], vec![other.token], 0));
        assert_eq!(report(&mut t, START, 1, &[other]), (vec![], vec![], 0));
        assert_eq!(report(&mut t, START, 2, &[staged(1)]), (vec![], vec![], 0));
        t.prune_incomplete();
        assert!(!t.has_incomplete(), "no member is asked to pull it");
    }
}

#[test]
fn invalid_reports_are_ignored() {
    let mut t = tokens();
    let mut elsewhere = staged(1);
    elsewhere.token.shard = ShardId(5);
    let mut unknown = staged(1);
    unknown.token.session.lsn = Lsn(3);
    let empty = Staged { records: 0, ..staged(1) };
    assert_eq!(report(&mut t, START, 0, &[elsewhere, unknown, empty, staged(1)]), (vec![], vec![], 3));
    assert_eq!(t.pending(), 1);
}

#[test]
fn a_late_token_is_retried_until_it_is_complete() {
    let mut t = tokens();
    report(&mut t, START, 0, &[staged(1), staged(2), staged(3)]);
    report(&mut t, START, 1, &[staged(1), staged(2)]);
    report(&mut t, START, 2, &[staged(1)]);
    t.prune_incomplete();
    let due = START.after(COMPLETION_DELAY_MICROS);
    assert_eq!(t.next_deadline(), Some(due));
    assert_eq!(t.take_late(Time(due.0 - 1), MemberSet::default()), []);
    let expected = |holders: usize, lacking: &[usize], seq| {
        let mut set = MemberSet::default();
        lacking.iter().for_each(|member| assert!(set.insert(*member)));
        LateToken { token: staged(seq).token, holders: MemberSet::first(holders), lacking: set }
    };
    assert_eq!(t.take_late(due, MemberSet::default()), [expected(2, &[2], 2), expected(1, &[1, 2], 3)]);
    assert_eq!(t.take_late(due, MemberSet::default()), []);
    report(&mut t, due, 2, &[staged(2)]);
    report(&mut t, due, 1, &[staged(3)]);
    assert_eq!(t.take_late(due.after(COMPLETION_DELAY_MICROS), MemberSet::default()), [expected(2, &[2], 3)]);
}

#[test]
fn many_late_tokens_are_retried_less_often() {
    let mut t = tokens();
    report(&mut t, START, 0, &(1..=1000).map(staged).collect::<Vec<_>>());
    let late: Vec<_> = (1..=11)
        .map(|nth| t.take_late(START.after(nth * COMPLETION_DELAY_MICROS), MemberSet::default()).len())
        .collect();
    assert_eq!(late, [1000, 0, 0, 0, 0, 0, 0, 0, 0, 1000, 0]);
}

#[test]
fn many_tokens_that_nobody_can_pull_do_not_hide_a_lagging_member() {
    let mut t = tokens();
    report(&mut t, START, 0, &(1..=1001).map(staged).collect::<Vec<_>>());
    report(&mut t, START, 1, &[staged(1001)]);
    assert_eq!(t.lacking(MemberSet::first(1)), MemberSet::from_iter([2]));
}

#[test]
fn a_token_that_stays_late_is_retried_less_often() {
    let mut t = tokens();
    report(&mut t, START, 0, &[staged(1)]);
    let is_retried =
        |nth: &u64| !t.take_late(START.after(nth * COMPLETION_DELAY_MICROS), MemberSet::default()).is_empty();
    assert_eq!(Vec::from_iter((1..=30).filter(is_retried)), [1, 2, 3, 5, 10, 20, 30]);
}

#[test]
fn a_touched_session_is_not_idle() {
    let mut t = tokens();
    t.touch(START.after(1), SESSION);
    assert_eq!(t.close_idle(START.after(SESSION_IDLE_MICROS), 9), []);
    assert_eq!(t.close_idle(START.after(SESSION_IDLE_MICROS).after(1), 9), [SESSION]);
}

#[test]
fn idle_sessions_are_closed() {
    let mut t = tokens();
    assert!(t.knows(Uuid::from_u128(5)));
    let used = START.after(500);
    (0..3).for_each(|member| _ = report(&mut t, used, member, &[staged(1)]));
    assert_eq!(t.take_late(used.after(COMPLETION_DELAY_MICROS), MemberSet::default()), []);
    t.forget(&Assign::one(staged(1).token, Color(1), SeqNum::MIN, 2));
    assert_eq!(t.close_idle(START.after(SESSION_IDLE_MICROS), 9), [], "it was used since");
    let idle = used.after(SESSION_IDLE_MICROS);
    assert_eq!(t.next_deadline(), Some(idle));
    assert_eq!(t.close_idle(idle, 9), [SESSION]);
    assert_eq!((t.sessions(), t.pending(), t.next_deadline()), (0, 0, None));
    assert!(!t.is_open(SESSION) && !t.knows(Uuid::from_u128(5)));
}

#[test]
fn a_session_closes_once_its_known_tokens_have_committed() {
    let mut t = tokens();
    report(&mut t, START, 0, &[staged(1)]);
    t.close(SessionId { lsn: Lsn(3), ..SESSION }, None);
    t.close(SESSION, None);
    assert_eq!(t.take_closed(9), [], "members are awaited");
    let released: Vec<_> = (0..3).flat_map(|member| report(&mut t, START, member, &[staged(1), staged(2)]).0).collect();
    assert_eq!((released, t.take_closed(9)), (vec![staged(1)], vec![]));
    t.forget(&Assign::one(staged(1).token, Color(1), SeqNum::MIN, 2));
    assert_eq!((t.take_closed(9), t.knows(Uuid::from_u128(5))), (vec![SESSION], false));
}

#[test]
fn a_closing_is_deferred_until_somebody_waits_for_it() {
    let until = START.after(10);
    let ends: [&dyn Fn(&mut Tokens); 3] =
        [&|t| t.close(SESSION, Some(until)), &|t| _ = report(t, START, 0, &[staged(1)]), &|t| {
            _ = t.close_idle(until, 9)
        }];
    for end in ends {
        let mut t = tokens();
        t.close(SESSION, Some(until));
        assert_eq!((t.defers_closing(), t.next_deadline()), (true, Some(until)));
        end(&mut t);
        assert!(!t.defers_closing());
    }
}

#[test]
fn no_token_after_a_conflict_is_released() {
    let mut t = tokens();
    (0..2).for_each(|member| _ = report(&mut t, START, member, &[staged(1), staged(2), staged(3)]));
    let other = Staged { digest: 1, ..staged(2) };
    assert_eq!(report(&mut t, START, 2, &[staged(1), other, staged(3)]), (vec![staged(1)], vec![other.token], 0));
    assert_eq!((t.set_needed(START, MemberSet::first(2)), t.pending()), (vec![], 1));
}

#[test]
fn a_nonce_counts_again_once_the_session_that_it_may_name_is_closed() {
    let (known, other) = (Uuid::from_u128(5), SessionId { epoch: Epoch(1), lsn: Lsn(3) });
    for (nonce, still_known) in [(None, false), (Some(Uuid::from_u128(6)), true)] {
        let mut t = Tokens::new(ShardId(4), MemberSet::first(3));
        t.open(START, other, nonce);
        t.open(START.after(1), SESSION, Some(known));
        assert_eq!(t.close_idle(START.after(SESSION_IDLE_MICROS), 9), [other]);
        assert_eq!(t.knows(known), still_known);
    }
}

#[test]
fn a_session_is_not_idle_while_a_member_is_awaited() {
    let mut t = tokens();
    report(&mut t, START, 0, &[staged(1)]);
    assert_eq!(t.close_idle(START.after(SESSION_IDLE_MICROS), 9), []);
    (1..3).for_each(|member| _ = report(&mut t, START, member, &[Staged { digest: 1, ..staged(1) }]));
    assert_eq!(t.close_idle(START.after(3 * SESSION_IDLE_MICROS), 9), [SESSION], "a conflict is not waited for");
}

#[test]
fn a_token_numbered_by_an_earlier_incarnation_is_not_pending() {
    let mut tokens = tokens();
    let run = Assign::one(staged(1).token, Color(1), SeqNum::new(Epoch(1), 0), 2);
    tokens.mark_numbered(&run);
    let late = report(&mut tokens, START, 0, &[staged(1), staged(2)]);
    assert_eq!((late, tokens.pending()), ((vec![], vec![], 0), 1), "only token 2 is pending");
    tokens.forget(&run);
    report(&mut tokens, START, 0, &[staged(1)]);
    assert_eq!(tokens.pending(), 1, "token 1 is also ignored after its commit");
}

#[test]
fn tokens_of_one_session_and_color_are_released_in_order() {
    let mut t = tokens();
    let blue = Staged { color: Color(2), ..staged(3) };
    report(&mut t, START, 0, &[staged(1), staged(2), blue, staged(4)]);
    report(&mut t, START, 1, &[staged(1), staged(2), blue, staged(4)]);
    let others = [staged(2), blue, staged(4)];
    assert_eq!(report(&mut t, START, 2, &others), (vec![blue], vec![], 0), "another color does not wait");
    let all = vec![staged(1), staged(2), staged(4)];
    assert_eq!(report(&mut t, START, 2, &[staged(1)]), (all, vec![], 0));
}

#[test]
fn a_token_that_comes_too_late_is_never_released() {
    let mut t = tokens();
    (0..3).for_each(|member| _ = report(&mut t, START, member, &[staged(2)]));
    (0..3).for_each(|member| assert_eq!(report(&mut t, START, member, &[staged(1)]), (vec![], vec![], 0)));
    assert_eq!(t.pending(), 1);
    let blue = |member| report(&mut t, START, member, &[Staged { color: Color(2), ..staged(1) }]).0.len();
    assert_eq!((0..3).map(blue).sum::<usize>(), 1, "another color has an order of its own");
}

#[test]
fn a_token_that_cannot_complete_is_not_waited_for() {
    // Only the member that is dropped has token 2.
    let mut t = tokens();
    report(&mut t, START, 0, &[staged(2), staged(3)]);
    report(&mut t, START, 1, &[staged(3)]);
    assert_eq!(report(&mut t, START, 2, &[staged(3)]), (vec![], vec![], 0));
    let others = MemberSet::from_iter([1, 2]);
    assert_eq!(t.set_needed(START, others), [staged(3)]);
}

#[test]
fn a_requeued_token_keeps_its_order() {
    let mut t = tokens();
    (0..3).for_each(|member| _ = report(&mut t, START, member, &[staged(1), staged(2), staged(3)]));
    // The new member has the last one only.
    report(&mut t, START, 3, &[staged(3)]);
    (2..=3).for_each(|seq| t.requeue(staged(seq).token));
    assert_eq!(t.set_needed(START, MemberSet::first(4)), []);
    let pulled: Vec<_> = t.take_late(START, MemberSet::default()).iter().map(|late| late.token.seq).collect();
    assert_eq!(pulled, [1, 2], "token 1 still waits for its number, so token 2 must not overtake it");
    assert_eq!(report(&mut t, START, 3, &[staged(2)]).0, [staged(2), staged(3)]);
}

#[test]
fn an_unreleased_token_needs_a_new_member_too() {
    let mut t = tokens();
    (0..2).for_each(|member| _ = report(&mut t, START, member, &[staged(1), staged(2)]));
    assert_eq!(report(&mut t, START, 2, &[staged(2)]).0, []);
    assert_eq!(t.set_needed(START, MemberSet::first(4)), []);
    assert_eq!(report(&mut t, START, 3, &[staged(1)]).0, []);
    assert_eq!(report(&mut t, START, 2, &[staged(1)]).0, [staged(1)]);
    assert_eq!(t.take_late(START, MemberSet::default()).len(), 1, "the new member must pull token 2 at once");
    assert_eq!(report(&mut t, START, 3, &[staged(2)]).0, [staged(2)]);
}

#[test]
fn a_token_that_its_only_holder_lost_is_not_waited_for() {
    let mut t = tokens();
    // Only member 0 has token 1, and its next report lacks it.
    report(&mut t, START, 0, &[staged(1), staged(2)]);
    (1..3).for_each(|member| _ = report(&mut t, START, member, &[staged(2), staged(3)]));
    assert_eq!(t.resync(START, 0, &[staged(2)]), [staged(2)]);
    // Member 1 has token 3, and loses it.
    assert_eq!(t.resync(START, 1, &[]), []);
    assert_eq!(report(&mut t, START, 0, &[staged(3)]).0, []);
    assert_eq!(report(&mut t, START, 1, &[staged(3)]).0, [staged(3)]);
}

#[test]
fn a_member_that_has_lost_a_released_token_is_no_source_after_a_view_change() {
    let mut t = tokens();
    (0..3).for_each(|member| _ = report(&mut t, START, member, &[staged(1)]));
    t.prune_incomplete();
    t.resync(START, 0, &[]);
    t.requeue(staged(1).token);
    t.set_needed(START, MemberSet::first(4));
    let late = t.take_late(START.after(COMPLETION_DELAY_MICROS), MemberSet::default());
    let pulls: Vec<_> = late.iter().map(|late| (late.holders, late.lacking)).collect();
    assert_eq!(pulls, [(MemberSet::from_iter([1, 2]), MemberSet::from_iter([0, 3]))]);
}

#[test]
fn a_session_remembers_few_colors() {
    let mut t = tokens();
    for seq in 1..=4 * TOKEN_WINDOW {
        let one = Staged { color: Color(seq), ..staged(seq) };
        (0..3).for_each(|member| _ = report(&mut t, START, member, &[one]));
        t.forget(&Assign::one(one.token, one.color, SeqNum::MIN, 2));
    }
    assert!(t.sessions[&SESSION].queues.by_color.len() as u64 <= 2 * TOKEN_WINDOW + 1);
    (0..3).for_each(|member| assert_eq!(report(&mut t, START, member, &[staged(1)]).0, []));
}
