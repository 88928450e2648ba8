//! A member's part in moves and backups: the phases of a color, and snapshots.

use flexlog_protocol::transfer::{Ask, Command, Image, Phase, PhaseChange, SNAPSHOT_IDLE_MICROS, Scope, ShardRequest};

use super::*;

fn enter(phase: Phase) -> Body {
    Body::Command(Command::Enter(PhaseChange { color: COLOR, attempt: 1, phase }))
}

pub fn ask(harness: &mut Harness, ask: Ask) -> Vec<Output> {
    harness.ask(Request::Shard { id: 5, request: Box::new(ShardRequest { shard: SHARD, ask }) })
}

/// Requests a snapshot, and returns whether the client gets a confirmation.
pub fn snapshot(harness: &mut Harness, id: u64, is_held: bool) -> bool {
    let command = Command::Snapshot { id, scope: Scope::All, is_held };
    ask(harness, Ask::Command(command.clone()));
    harness.commit(Body::Command(command)).contains(&answer(Answer::Noted { id: 5, commit: true }))
}

#[test]
fn an_append_is_refused_permanently_only_when_its_color_is_dropped() {
    use AppendRefusal::{Busy, NoSuchColor};
    for (phase, why) in
        [(Phase::Importing, Busy), (Phase::Closing, Busy), (Phase::Closed, Busy), (Phase::Dropped, NoSuchColor)]
    {
        let (mut harness, session) = Harness::serving();
        harness.commit(enter(phase));
        assert_eq!(harness.append(session, 1, "a"), [refused(session, 1, why)], "{phase:?}");
    }
}

#[test]
fn a_staged_append_is_refused_once_its_color_is_dropped() {
    let (mut harness, session) = Harness::serving();
    harness.append(session, 1, "a");
    harness.sync();
    assert!(harness.commit(enter(Phase::Dropped)).contains(&refused(session, 1, AppendRefusal::NoSuchColor)));
    assert_eq!(harness.replica.summary().staged, 0, "it would count against the limit until its session ends");
}

#[test]
fn a_read_in_flight_fails_when_its_color_is_dropped() {
    let (mut harness, session) = Harness::serving();
    subscriptions::number_tagged(&mut harness, session, 0, "t");
    harness.commit_all();
    harness.ask(Request::ReadPrev { id: 9, color: COLOR, tag: Tag::new("t").ok(), upto: n(1, 0), wait_micros: 0 });
    harness.commit(enter(Phase::Dropped));
    harness.commit(Body::Trim { color: COLOR, upto: n(1, 0) });
    assert_eq!(harness.fetch(), [answer(Answer::failed(9, Failure::deleted(COLOR)))]);
}

#[test]
fn a_snapshot_is_refused_if_its_hold_was_repeated() {
    let (mut harness, _) = Harness::serving();
    let mut is_confirmed = |id, requests, duplicates| {
        for nth in 0..requests + duplicates {
            if nth < requests {
                ask(&mut harness, Ask::Command(Command::Hold(id)));
            }
            harness.commit(Body::Command(Command::Hold(id)));
        }
        snapshot(&mut harness, id, true)
    };
    assert!(is_confirmed(1, 1, 0));
    assert!(!is_confirmed(2, 2, 0));
    assert!(!is_confirmed(3, 1, 1));
    assert!(!is_confirmed(4, 0, 1), "the first hold may have preceded a restart");
}

#[test]
fn a_repeated_snapshot_keeps_its_image() {
    let (mut harness, session) = Harness::serving();
    snapshot(&mut harness, 1, false);
    harness.settle(session, 1, "a", n(1, 0));
    assert!(snapshot(&mut harness, 1, false));
    let empty = answer(Answer::Aux { id: 5, value: Some(Image::default().to_bytes()) });
    assert_eq!(ask(&mut harness, Ask::Image { id: 1, offset: 0 }), [empty]);
}

#[test]
fn a_trim_reaches_the_store_when_the_last_snapshot_is_released() {
    let (mut harness, session) = Harness::serving();
    harness.settle(session, 1, "a", n(1, 0));
    assert!(snapshot(&mut harness, 1, false) && snapshot(&mut harness, 2, false));
    let trim = Output::Trim { color: COLOR, upto: n(1, 0) };
    assert!(!harness.commit(Body::Trim { color: COLOR, upto: n(1, 0) }).contains(&trim));
    assert_eq!(harness.read(n(1, 0)), [answer(Answer::Trimmed { id: 9, point: n(1, 0) })]);
    ask(&mut harness, Ask::Records { id: 1, color: COLOR, from: n(1, 0), upto: n(1, 1) });
    assert!(!ask(&mut harness, Ask::Release(1)).contains(&trim));
    let outputs = harness.fetch();
    assert!(matches!(outputs[..], [Output::Answer { answer: Answer::Failed { .. }, .. }]), "the snapshot was released");
    assert!(ask(&mut harness, Ask::Release(2)).contains(&trim));
}

#[test]
fn a_snapshot_ends_with_its_connection_or_when_nobody_reads_it() {
    for (input, micros) in [(Input::Disconnected(CLIENT), 0), (Input::Tick, SNAPSHOT_IDLE_MICROS)] {
        let (mut harness, session) = Harness::serving();
        harness.settle(session, 1, "a", n(1, 0));
        let slots = (1..).take_while(|id| snapshot(&mut harness, *id, false)).count() as u64;
        let trim = Output::Trim { color: COLOR, upto: n(1, 0) };
        assert!(!harness.commit(Body::Trim { color: COLOR, upto: n(1, 0) }).contains(&trim));
        harness.now = harness.now.after(micros);
        assert!(harness.step(input).contains(&trim));
        assert!((0..slots).all(|id| snapshot(&mut harness, 100 + id, false)));
    }
}

#[test]
fn a_snapshot_skips_only_the_damaged_records_that_were_removed_before_it() {
    let (mut harness, session) = Harness::serving();
    harness.keeps_removed = true;
    for counter in 0..4 {
        harness.settle(session, u64::from(counter) + 1, "a", n(1, counter));
        harness.damaged.insert((COLOR, n(1, counter)));
    }
    let remove = |counter| Body::Hole { color: COLOR, first: n(1, counter), count: 1 };
    harness.commit(remove(0));
    harness.commit(remove(3));
    assert!(snapshot(&mut harness, 1, false));
    harness.commit(remove(1));

    let skipped = |upto| Answer::Delivered { id: 5, records: Default::default(), upto, is_committed: false };
    let mut read = |counter| {
        ask(&mut harness, Ask::Records { id: 1, color: COLOR, from: n(1, counter), upto: n(1, 4) });
        harness.fetch()
    };
    assert_eq!(read(0), [answer(skipped(n(1, 1)))]);
    assert!(matches!(read(1)[..], [Output::Answer { answer: Answer::Failed { why: Failure::Unreadable(_), .. }, .. }]));
    assert!(matches!(read(2)[..], [Output::Damaged(_), Output::ToPeer { .. }]));
    assert_eq!(read(3), [answer(skipped(n(1, 4)))]);
}

#[test]
fn a_read_of_a_snapshot_fails_while_the_archive_is_unavailable() {
    let (mut harness, session) = Harness::serving();
    harness.settle(session, 1, "a", n(1, 0));
    assert!(snapshot(&mut harness, 1, false));
    ask(&mut harness, Ask::Records { id: 1, color: COLOR, from: n(1, 0), upto: n(1, 1) });
    let unavailable = Input::Unavailable { fetch: harness.replica.newest_fetch(), why: "no answer".into() };
    let why = Failure::NotReady("no answer".into());
    assert_eq!(harness.step(unavailable), [answer(Answer::failed(5, why))]);
}

#[test]
fn waiting_requests_end_with_their_connection() {
    use flexlog_protocol::Note;

    let hold = ShardRequest { shard: SHARD, ask: Ask::Command(Command::Hold(1)) };
    for request in [
        Request::Note { id: 5, shard: SHARD, note: Note::Forget { decision: Token::default() } },
        Request::ReleaseTags { id: 5, color: COLOR, tags: Vec::new(), upto: n(1, 0) },
        Request::Remove { id: 5, color: COLOR, ranges: vec![n(1, 0)..n(1, 1), n(1, 2)..n(1, 3)] },
        Request::Shard { id: 5, request: Box::new(hold) },
    ] {
        let (mut harness, _) = Harness::serving();
        let input = Input::Request { from: CLIENT, request };
        harness.replica.handle(harness.now, input, &mut Vec::new());
        assert!(harness.replica.next_deadline().is_some());
        harness.step(Input::Disconnected(CLIENT));
        assert_eq!(harness.replica.next_deadline(), None);
    }

    let (mut harness, _) = Harness::serving();
    let nonce = Uuid::from_u128(99);
    harness.ask(Request::OpenSession { id: 5, shard: SHARD, nonce, early: false });
    harness.step(Input::Disconnected(CLIENT));
    assert!(!harness.commit(Body::OpenSession { nonce }).iter().any(|it| matches!(it, Output::Answer { .. })));
}
