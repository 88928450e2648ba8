//! A replica joins while appends, false conditions and trims go on.

use super::learning::{OTHER, copy, peer};
use super::*;

fn donor_with_pin() -> (Harness, SessionId) {
    let (mut donor, session) = Harness::serving();
    donor.step(peer(PeerMessage::CopyFrom { copy: 1, behind: Lsn(0), runs: vec![] }));
    (donor, session)
}

#[test]
fn a_joining_replica_drops_its_staged_appends_and_takes_them_again_in_order() {
    let (mut harness, session) = Harness::serving();
    harness.append(session, 1, "synced");
    harness.sync();
    harness.append(session, 2, "in flight");
    let upto = Lsn(harness.lsn);
    let dropped = Output::DropStaged([1, 2].map(|seq| conditions::token(session, seq)).into());
    let outputs = harness.leader(ToMember::Learn { from: OTHER, behind: upto });
    let closing = answer(Answer::Closing { reason: "replica 2 rejoins its shard: connect again".into() });
    assert_eq!(outputs, [dropped, closing, to_leader(1, ToLeader::Learned { upto })]);
    assert_eq!(harness.sync(), []);
    assert_eq!(harness.append(session, 3, "outside"), [refused(session, 3, AppendRefusal::NotReady)]);

    harness.commit(Body::NewView(view(2)));
    assert_eq!(harness.append(session, 2, "in flight"), [refused(session, 2, AppendRefusal::NotReady)]);
    assert_eq!(harness.append(session, 1, "synced"), []);
    assert_eq!(harness.append(session, 2, "in flight"), []);
}

#[test]
fn a_new_member_takes_appends_only_from_peers_until_its_server_knows_its_view() {
    let (mut harness, session) = Harness::serving();
    let rejoin = |harness: &mut Harness, number| {
        harness.leader(ToMember::Learn { from: OTHER, behind: Lsn(harness.lsn) });
        harness.commit(Body::NewView(view(number)));
    };
    let report = |harness: &mut Harness, number| {
        let input = Input::ViewKnown(view(number).number);
        harness.replica.handle(harness.now, input, &mut Vec::new());
    };
    report(&mut harness, 1);
    rejoin(&mut harness, 3);
    report(&mut harness, 2);
    assert_eq!(harness.append(session, 1, "a"), [refused(session, 1, AppendRefusal::NotReady)]);

    let append = Arc::new(new_append(session, 1, &["a"]));
    harness.leader(ToMember::Complete { token: append.token(), from: OTHER });
    harness.step(peer(PeerMessage::Pulled(append)));
    assert_eq!(harness.replica.summary().staged, 1);
    assert_eq!(harness.append(session, 1, "a"), []);
    assert_eq!(harness.append(session, 2, "b"), [refused(session, 2, AppendRefusal::NotReady)]);

    // The metadata may also be the first to know.
    report(&mut harness, 5);
    assert_eq!(harness.append(session, 2, "b"), []);
    rejoin(&mut harness, 5);
    assert!(!harness.replica.awaits_metadata());
}

#[test]
fn a_learner_replays_appends_that_are_void_removed_or_trimmed_at_its_donor() {
    let (mut donor, session) = Harness::serving();
    let mut learner = Harness::fresh();
    learner.seal(1);
    let sent = learner.leader(ToMember::Learn { from: OTHER, behind: Lsn(donor.lsn) });
    copy(&mut learner, &mut donor, sent);
    learner.sync();

    let copied = donor.entries.len();
    donor.settle(session, 1, "trimmed", n(1, 0));
    donor.settle(session, 2, "removed", n(1, 1));
    let records = vec![Record::new("void").unwrap()];
    let void = Append::new(conditions::token(session, 3), COLOR, Some(Condition::Tail(n(1, 9))), records).unwrap();
    conditions::send(&mut donor, &void);
    donor.sync();
    donor.commit(assign(session, 3, n(1, 2)));
    donor.commit(Body::Hole { color: COLOR, first: n(1, 1), count: 1 });
    assert_eq!(donor.commit(Body::Trim { color: COLOR, upto: n(1, 0) }), []);
    donor.append_with(session, 4, 4, &["makes the donor forget the tokens"]);

    let sent = learner.leader(ToMember::Entries { entries: donor.entries[copied..].to_vec(), commit: Lsn(donor.lsn) });
    assert_eq!(copy(&mut learner, &mut donor, sent), []);
    learner.sync();
    learner.sync();
    assert_eq!(learner.replica.commit(), Lsn(donor.lsn));
    assert!(learner.replica.is_hole(COLOR, n(1, 2)));
}

#[test]
fn a_pin_ends_when_the_learner_joins_or_is_silent_and_yields_to_a_full_store() {
    let trim = Output::Trim { color: COLOR, upto: n(1, 0) };
    let pinned = || {
        let (mut donor, session) = donor_with_pin();
        donor.settle(session, 1, "a", n(1, 0));
        assert_eq!(donor.commit(Body::Trim { color: COLOR, upto: n(1, 0) }), []);
        donor
    };
    assert!(pinned().commit(Body::NewView(view(2))).contains(&trim));

    let mut donor = pinned();
    donor.now = donor.replica.next_deadline().unwrap();
    assert!(donor.step(Input::Tick).contains(&trim));

    let mut donor = pinned();
    let mut outputs = Vec::new();
    assert!(donor.replica.has_pinned_space());
    donor.replica.free_pinned_space(&mut outputs);
    assert_eq!((outputs, donor.replica.has_pinned_space()), (vec![trim], false));
}

#[test]
fn a_learner_pulls_a_long_backlog_in_parts() {
    let (mut harness, session) = Harness::serving();
    let entry = |nth: u32| {
        let seq = u64::from(nth) + 1;
        Arc::new(Entry { lsn: Lsn(harness.lsn + seq), epoch: Epoch(1), body: assign(session, seq, n(1, nth)) })
    };
    let message = ToMember::Entries { entries: (0..5000).map(entry).collect(), commit: Lsn(harness.lsn + 5000) };
    assert_eq!(harness.leader(message).len(), 1024);
    let early = PeerMessage::Pulled(Arc::new(new_append(session, 500, &["a"])));
    assert_eq!(harness.step(peer(early)), [], "committed appends may arrive in any order");
    harness.step(peer(PeerMessage::Pulled(Arc::new(new_append(session, 1, &["a"])))));
    let message = PeerMessage::Pull { token: conditions::token(session, 1025) };
    assert_eq!(harness.sync().last(), Some(&Output::ToPeer { to: OTHER, message }));
}

#[test]
fn a_learner_writes_a_long_backlog_without_appends_in_parts() {
    let (mut harness, _) = Harness::serving();
    let start = harness.lsn;
    let entry = |nth| {
        Arc::new(Entry {
            lsn: Lsn(start + nth),
            epoch: Epoch(1),
            body: Body::OpenSession { nonce: Uuid::from_u128(1000 + u128::from(nth)) },
        })
    };
    let message = ToMember::Entries { entries: (1..=2000).map(entry).collect(), commit: Lsn(start + 2000) };
    harness.leader(message);
    assert_eq!(harness.written.len(), 1024);
    harness.sync();
    assert_eq!(harness.written.len(), 2000 - 1024);
}

#[test]
fn a_refusal_outside_the_view_holds_even_beyond_the_window_that_the_replica_knows() {
    let (mut harness, session) = Harness::serving();
    let low = 2 * TOKEN_WINDOW;
    harness.leader(ToMember::Learn { from: OTHER, behind: Lsn(harness.lsn) });
    harness.append_with(session, low, low, &["refused"]);
    harness.commit(Body::NewView(view(2)));
    assert_eq!(
        harness.append_with(session, low + 1, low, &["next"]),
        [refused(session, low + 1, AppendRefusal::NotReady)]
    );
}

#[test]
fn a_replica_may_use_its_reserve_as_soon_as_a_view_with_it_waits_for_an_append() {
    let (mut harness, session) = Harness::serving();
    let token = conditions::token(session, 1);
    harness.commit(Body::NewView(View { members: vec![OTHER], ..view(2) }));
    harness.write(assign(session, 1, n(1, 0)));
    assert!(!harness.replica.is_numbered(token));
    harness.write(Body::NewView(view(3)));
    assert!(harness.replica.is_numbered(token));
}
