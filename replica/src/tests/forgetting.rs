//! No append to a forgotten color stays staged: the next leader would number it.

use super::learning::{OTHER, copy, peer};
use super::*;

fn forget(harness: &mut Harness, color: Color) -> Vec<Output> {
    let mut outputs =
        harness.commit(Body::Command(Command::Enter(PhaseChange { color, attempt: 1, phase: Phase::Dropped })));
    outputs.extend(harness.commit(Body::Command(Command::Enter(PhaseChange::forget(color)))));
    harness.sync();
    outputs
}

fn with_staged_append() -> (Harness, Token) {
    let (mut harness, session) = Harness::serving();
    harness.append(session, 1, "a");
    harness.sync();
    (harness, Token { shard: SHARD, session, seq: 1 })
}

#[test]
fn staged_appends_are_dropped_and_late_ones_refused_also_after_a_restart() {
    let (mut harness, token) = with_staged_append();
    forget(&mut harness, Color(2));
    assert_eq!(harness.replica.summary().staged, 1);
    assert!(forget(&mut harness, COLOR).contains(&Output::DropStaged(vec![token])));
    for epoch in [2, 3] {
        assert_eq!(harness.append(token.session, 2, "b"), [refused(token.session, 2, AppendRefusal::NoSuchColor)]);
        assert_eq!(harness.seal(epoch).staged, []);
        harness = harness.restart();
    }
}

#[test]
fn a_replica_that_missed_the_entry_drops_staged_appends_when_it_catches_up() {
    let (mut member, _) = Harness::serving();
    let (mut learner, token) = with_staged_append();
    forget(&mut member, COLOR);
    let requests = learner.leader(ToMember::Learn { from: OTHER, behind: Lsn(member.lsn) });
    assert!(copy(&mut learner, &mut member, requests).contains(&Output::DropStaged(vec![token])));
    assert_eq!(learner.replica.summary().staged, 0);
    assert_eq!([member.replica.forgettings(), learner.replica.forgettings()], [1, 1]);
}

#[test]
fn a_late_answer_to_a_pull_is_not_staged() {
    let (mut harness, session) = Harness::serving();
    let append = Arc::new(new_append(session, 1, &["a"]));
    harness.leader(ToMember::Complete { token: append.token(), from: OTHER });
    forget(&mut harness, COLOR);
    for _ in 0..2 {
        harness.step(peer(PeerMessage::Pulled(Arc::clone(&append))));
        assert_eq!(harness.written, []);
    }
}
