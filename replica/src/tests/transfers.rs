//! A member's part in moves and backups: the phases of a color, and snapshots.

use flexlog_protocol::api::StagedQuery;
use flexlog_protocol::transfer::{Ask, Command, Image, Phase, PhaseChange, Scope, ShardRequest};

use super::*;

fn enter(phase: Phase) -> Body {
    Body::Command(Command::Enter(PhaseChange { color: COLOR, attempt: 1, phase }))
}

fn ask(bench: &mut Bench, ask: Ask) -> Vec<Output> {
    bench.ask(ShardRequest { shard: SHARD, ask }.to_request(5))
}

/// Returns whether the client is told that it has its snapshot.
fn snapshot(bench: &mut Bench, id: u64, is_held: bool) -> bool {
    let command = Command::Snapshot { id, scope: Scope::All, is_held };
    ask(bench, Ask::Command(command.clone()));
    bench.commit(Body::Command(command)).contains(&answer(Answer::Noted { id: 5, commit: true }))
}

#[test]
fn an_append_is_refused_permanently_only_when_its_color_is_dropped() {
    use AppendRefusal::{Busy, NoSuchColor};
    for (phase, why) in
        [(Phase::Importing, Busy), (Phase::Closing, Busy), (Phase::Closed, Busy), (Phase::Dropped, NoSuchColor)]
    {
        let (mut bench, session) = Bench::serving();
        bench.commit(enter(phase));
        assert_eq!(bench.append(session, 1, "a"), [refused(session, 1, why)], "{phase:?}");
    }
}

#[test]
fn a_staged_append_is_not_called_durable_once_its_color_closes_and_is_refused_with_the_drop() {
    let (mut bench, session) = Bench::serving();
    let query = |seq| StagedQuery { shard: SHARD, session, seqs: vec![seq] }.to_request(COLOR);
    let reports = |outputs: Vec<Output>| outputs.iter().any(|output| matches!(output, Output::Staged { .. }));
    bench.append(session, 1, "a");
    bench.fence();
    assert!(reports(bench.ask(query(1))));
    bench.append(session, 2, "b");
    bench.ask(query(2));
    bench.write(enter(Phase::Closed));
    assert!(!reports(bench.fence()) && !reports(bench.ask(query(1))));
    assert!(bench.commit(enter(Phase::Dropped)).contains(&refused(session, 1, AppendRefusal::NoSuchColor)));
}

#[test]
fn a_read_in_flight_fails_when_its_color_is_dropped() {
    let (mut bench, session) = Bench::serving();
    bench.settle(session, 1, "a", n(1, 0));
    bench.ask(Request::ReadPrev { id: 9, color: COLOR, tag: Tag::new("t").ok(), upto: n(1, 0), wait_micros: 0 });
    bench.commit(enter(Phase::Dropped));
    bench.commit(Body::Trim { color: COLOR, upto: n(1, 0) });
    assert_eq!(bench.fetch(), [answer(Answer::Failed { id: 9, why: Failure::deleted(COLOR) })]);
}

#[test]
fn a_snapshot_is_refused_if_its_hold_was_repeated() {
    let (mut bench, _) = Bench::serving();
    bench.commit(Body::Command(Command::Hold(1)));
    assert!(snapshot(&mut bench, 1, true));
    (0..2).for_each(|_| _ = bench.commit(Body::Command(Command::Hold(2))));
    assert!(!snapshot(&mut bench, 2, true));
}

#[test]
fn a_repeated_snapshot_keeps_its_image() {
    let (mut bench, session) = Bench::serving();
    snapshot(&mut bench, 1, false);
    bench.settle(session, 1, "a", n(1, 0));
    assert!(snapshot(&mut bench, 1, false));
    let empty = answer(Answer::Aux { id: 5, value: Some(Image::default().to_bytes()) });
    assert_eq!(ask(&mut bench, Ask::Image { id: 1, offset: 0 }), [empty]);
}

#[test]
fn a_trim_reaches_the_store_when_the_last_snapshot_is_released() {
    let (mut bench, session) = Bench::serving();
    bench.settle(session, 1, "a", n(1, 0));
    assert!(snapshot(&mut bench, 1, false) && snapshot(&mut bench, 2, false));
    let trim = Output::Trim { color: COLOR, upto: n(1, 0) };
    assert!(!bench.commit(Body::Trim { color: COLOR, upto: n(1, 0) }).contains(&trim));
    assert_eq!(bench.read(n(1, 0)), [answer(Answer::Trimmed { id: 9, point: n(1, 0) })]);
    ask(&mut bench, Ask::Records { id: 1, color: COLOR, from: n(1, 0), upto: n(1, 1) });
    assert!(!ask(&mut bench, Ask::Release(1)).contains(&trim));
    let outputs = bench.fetch();
    assert!(matches!(outputs[..], [Output::Answer { answer: Answer::Failed { .. }, .. }]), "it was released meanwhile");
    assert!(ask(&mut bench, Ask::Release(2)).contains(&trim));
}

#[test]
fn a_read_of_a_snapshot_fails_while_the_archive_is_unavailable() {
    let (mut bench, session) = Bench::serving();
    bench.settle(session, 1, "a", n(1, 0));
    assert!(snapshot(&mut bench, 1, false));
    ask(&mut bench, Ask::Records { id: 1, color: COLOR, from: n(1, 0), upto: n(1, 1) });
    let unavailable = Input::Unavailable { fetch: bench.replica.newest_fetch(), why: "no answer".into() };
    let why = Failure::NotReady("no answer".into());
    assert_eq!(bench.step(unavailable), [answer(Answer::Failed { id: 5, why })]);
}
