//! No append to a forgotten color stays staged: the next leader would number it.

use super::learning::{OTHER, copy, peer};
use super::*;

fn forget(bench: &mut Bench, color: Color) -> Vec<Output> {
    bench.commit(Body::Command(Command::Enter(PhaseChange { color, attempt: 1, phase: Phase::Dropped })));
    let outputs = bench.commit(Body::Command(Command::Enter(PhaseChange::forget(color))));
    bench.fence();
    outputs
}

fn with_staged_append() -> (Bench, Token) {
    let (mut bench, session) = Bench::serving();
    bench.append(session, 1, "a");
    bench.fence();
    (bench, Token { shard: SHARD, session, seq: 1 })
}

#[test]
fn staged_appends_are_dropped_and_late_ones_refused_also_after_a_restart() {
    let (mut bench, token) = with_staged_append();
    forget(&mut bench, Color(2));
    assert_eq!(bench.replica.summary().staged, 1);
    assert!(forget(&mut bench, COLOR).contains(&Output::DropStaged(vec![token])));
    for epoch in [2, 3] {
        assert_eq!(bench.append(token.session, 2, "b"), [refused(token.session, 2, AppendRefusal::NoSuchColor)]);
        assert_eq!(bench.seal(epoch).staged, []);
        bench = bench.restart();
    }
}

#[test]
fn a_replica_that_missed_the_entry_drops_them_when_it_catches_up() {
    let (mut member, _) = Bench::serving();
    let (mut learner, token) = with_staged_append();
    forget(&mut member, COLOR);
    let requests = learner.leader(ToMember::Learn { from: OTHER, behind: Lsn(member.lsn) });
    assert!(copy(&mut learner, &mut member, requests).contains(&Output::DropStaged(vec![token])));
    assert_eq!(learner.replica.summary().staged, 0);
}

#[test]
fn a_late_answer_to_a_pull_is_not_staged() {
    let (mut bench, session) = Bench::serving();
    let append = Arc::new(make(session, 1, &["a"]));
    bench.leader(ToMember::Complete { token: append.token(), from: OTHER });
    forget(&mut bench, COLOR);
    for _ in 0..2 {
        bench.step(peer(PeerMessage::Pulled(Arc::clone(&append))));
        assert_eq!(bench.written, []);
    }
}
