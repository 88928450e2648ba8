//! Readers that a decision has blocked for too long, and the sessions that issue decision tokens.

use flexlog_protocol::Note;
use flexlog_protocol::api::{ReplicaInfo, ShardPlace, Status};

use super::*;

const COLOR: Color = Color(6);

fn decision(shard: u32) -> Token {
    Token { shard: ShardId(shard), session: SessionId { epoch: Epoch(2), lsn: Lsn(7) }, seq: 5 }
}

fn read(bench: &mut Bench, waiter: u32) -> RequestId {
    let until = bench.now.after(10_000_000);
    let question = |id| Request::Read { id, color: COLOR, number: number(3), wait_micros: 0 };
    bench.core.call(until, AT_SHARD, waiter, question);
    let sent = bench.send();
    let [Request::Read { id, .. }] = sent.as_slice() else { panic!("{sent:?}") };
    *id
}

fn say(bench: &mut Bench, answer: Answer) {
    bench.core.answer(bench.now, HOME, answer);
}

fn pending(id: RequestId, shard: u32) -> Answer {
    Answer::Pending { id, number: number(3), decision: decision(shard) }
}

/// Asserts that only this note is sent, and returns the request's id.
#[track_caller]
fn noting(bench: &mut Bench, at: ShardId, wanted: &Note) -> RequestId {
    let sent = bench.send();
    let [Request::Note { id, shard, note }] = sent.as_slice() else { panic!("{sent:?}") };
    assert_eq!((*shard, note), (at, wanted));
    *id
}

fn decide(shard: u32) -> Note {
    Note::Decide { decision: decision(shard), commit: false }
}

fn resolve(shard: u32, commit: bool) -> Note {
    Note::Resolve { color: COLOR, decision: decision(shard), commit }
}

#[test]
fn a_blocking_decision_is_resolved_once_and_the_read_retried() {
    for commit in [true, false] {
        let mut bench = Bench::new();
        let (one, two) = (read(&mut bench, 1), read(&mut bench, 2));
        say(&mut bench, pending(one, SHARD.0));
        say(&mut bench, pending(two, SHARD.0));
        let id = noting(&mut bench, SHARD, &decide(SHARD.0));
        // It is asked for again meanwhile, and nothing has changed.
        bench.pass(1_000_000);
        assert_eq!(bench.send().len(), 2);
        say(&mut bench, pending(one, SHARD.0));
        assert_eq!(bench.send(), []);
        say(&mut bench, Answer::Noted { id, commit });
        let id = noting(&mut bench, SHARD, &resolve(SHARD.0, commit));
        say(&mut bench, Answer::Noted { id, commit: true });
        bench.pass(0);
        let sent = bench.send();
        assert!(matches!(sent.as_slice(), [Request::Read { id, .. }] if *id == one), "{sent:?}");
        say(&mut bench, Answer::Hole { id: one });
        say(&mut bench, Answer::Hole { id: two });
        assert_eq!(bench.outcomes().calls.len(), 2);
    }
}

#[test]
fn a_shard_that_no_color_led_to_is_looked_for_in_a_nodes_status() {
    let mut bench = Bench::new();
    let one = read(&mut bench, 1);
    say(&mut bench, pending(one, 9));
    let sent = bench.send();
    let [Request::Status { id }] = sent.as_slice() else { panic!("{sent:?}") };
    let replica = |id: u32, address: &str| ReplicaInfo { replica: ReplicaId(id), address: address.into() };
    let mut status = Status::default();
    status.tree.shards = [8, 9]
        .map(ShardId)
        .map(|shard| ShardPlace {
            shard,
            leaf: flexlog_protocol::Position(1),
            view: View { number: ViewNumber(1), members: vec![ReplicaId(4)] },
            min_view: 1,
            replicas: vec![replica(3, "other"), replica(4, "far")],
        })
        .into();
    say(&mut bench, Answer::Status { id: *id, status: Box::new(status) });
    assert!(bench.core.routing.location(ShardId(8)).is_none(), "nobody asked for that");
    let (far, address) = bench.core.wanted_nodes().last().unwrap();
    assert_eq!(address, "far");
    bench.core.connected(far);
    let mut sent = Vec::new();
    bench.core.take_requests(bench.now, far, &mut sent);
    assert!(
        matches!(sent.as_slice(), [Request::Note { shard: ShardId(9), note, .. }] if *note == decide(9)),
        "{sent:?}"
    );
    // Where it has moved to is asked in the same way.
    bench.core.disconnected(far);
    bench.pass(0);
    assert!(matches!(bench.send().as_slice(), [Request::Status { .. }]));
}

#[test]
fn a_blocked_subscription_restarts_only_if_the_resolution_fails() {
    let mut bench = Bench::new();
    let id = bench.core.subscribe(&Wanted::all(COLOR, number(0)), &[SHARD], 4 << 20, 1);
    assert_eq!(bench.send().len(), 1);
    say(&mut bench, pending(id, SHARD.0));
    let note = noting(&mut bench, SHARD, &decide(SHARD.0));
    say(&mut bench, Answer::failed(note, Failure::TooMany("decisions".into())));
    let sent = bench.send();
    assert!(matches!(sent.as_slice(), [Request::Unsubscribe { .. }]), "{sent:?}");
    bench.pass(5_000);
    let sent = bench.send();
    let [Request::Subscribe { id, .. }] = sent[..] else { panic!("{sent:?}") };
    say(&mut bench, pending(id, SHARD.0));
    let note = noting(&mut bench, SHARD, &decide(SHARD.0));
    say(&mut bench, Answer::Noted { id: note, commit: false });
    let note = noting(&mut bench, SHARD, &resolve(SHARD.0, false));
    say(&mut bench, Answer::Noted { id: note, commit: true });
    bench.pass(1_000_000);
    assert_eq!(bench.send(), [], "the node goes on");
    say(&mut bench, delivered(id, 4..5, 1));
    assert_eq!(bench.outcomes().deliveries.len(), 1);
}

#[test]
fn a_decision_is_named_by_an_open_session() {
    let mut bench = Bench::new();
    assert_eq!(bench.core.decision(SHARD), None);
    let until = bench.now.after(1_000);
    bench.core.open_session(SHARD, until, 7);
    bench.open();
    assert!(matches!(bench.done().as_slice(), [(7, Ok(_))]));
    assert_eq!(bench.core.decision(SHARD), Some(bench.token(1)));
    assert_eq!(bench.core.decision(SHARD), Some(bench.token(2)), "each has a name of its own");
    assert_eq!(bench.send(), [], "nothing is appended");

    let mut bench = Bench::new();
    bench.core.open_session(SHARD, until, 7);
    bench.pass(1_000);
    assert_eq!(bench.done(), [(7, Err(AppendFailure::NotSent))]);
}
