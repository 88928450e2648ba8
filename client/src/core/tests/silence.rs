//! Nodes that are silent while a request waits for them.

use flexlog_protocol::limits::MAX_SUBSCRIPTIONS_PER_CONNECTION;

use super::spread::spread;
use super::*;

const SECOND: u64 = 1_000_000;

fn subscribe(bench: &mut Bench) {
    bench.core.subscribe(&Wanted::all(Color(6), number(0)), &[SHARD], 1 << 20, 5);
}

/// Advances time as the shell does. Returns when the node is pinged, and when it is suspected.
fn listen(bench: &mut Bench, node: NodeId, seconds: u64) -> (Vec<u64>, Vec<u64>) {
    let (mut asked, mut given_up) = (Vec::new(), Vec::new());
    for _ in 0..seconds {
        bench.pass(SECOND);
        let sent = bench.sent_to(node);
        if sent.iter().any(|request| matches!(request, Request::Ping { .. })) {
            asked.push(bench.now.0 / SECOND);
        }
        if bench.core.take_silent().contains(&node) {
            given_up.push(bench.now.0 / SECOND);
        }
    }
    (asked, given_up)
}

/// The subscription's node, request id and first number.
fn subscribed(bench: &mut Bench, nodes: [NodeId; 3]) -> Option<(NodeId, RequestId, SeqNum)> {
    nodes.into_iter().find_map(|node| {
        let sent = bench.sent_to(node);
        sent.iter().find_map(|request| match request {
            Request::Subscribe { id, from, .. } => Some((node, *id, *from)),
            _ => None,
        })
    })
}

#[test]
fn a_subscription_resumes_elsewhere_when_its_node_is_silent() {
    let (mut bench, nodes) = spread();
    bench.core.take_silent();
    subscribe(&mut bench);
    let (first, id, from) = subscribed(&mut bench, nodes).unwrap();
    assert_eq!(from, number(0));
    let answer = Answer::Delivered {
        id,
        records: [(number(3), record("r"))].into_iter().collect(),
        upto: number(4),
        is_committed: true,
    };
    bench.core.answer(bench.now, first, answer);
    // A moment longer: it has the opening of a session to answer, too.
    assert_eq!(listen(&mut bench, first, 6), (vec![1], vec![6]));
    bench.core.disconnected(first);
    let (second, _, from) = subscribed(&mut bench, nodes).unwrap();
    assert!(second != first && from == number(4));
}

/// For example a member that is cut off from its leader, and does not know that it is stale.
#[test]
fn a_subscription_leaves_a_member_that_answers_but_delivers_nothing() {
    let (mut bench, nodes) = spread();
    let (at, id, _) = bench.opening(nodes);
    bench.core.answer(bench.now, at, Answer::SessionOpened { id, session: bench.session });
    subscribe(&mut bench);
    let (first, ..) = subscribed(&mut bench, nodes).unwrap();
    let mut asked = Vec::new();
    while bench.now < Time(30 * SECOND) {
        bench.pass(SECOND);
        for node in nodes {
            for request in bench.sent_to(node) {
                let answer = match request {
                    Request::Ping { id } => Answer::Pong { id, holder: false },
                    Request::Tail { id, .. } if node == first => {
                        asked.push(node);
                        Answer::failed(id, Failure::NotReady("the shard did not answer in time".into()))
                    }
                    Request::Tail { id, .. } => {
                        asked.push(node);
                        Answer::Tail { id, tail: number(7), is_committed: true }
                    }
                    Request::Unsubscribe { .. } => {
                        assert_eq!(node, first);
                        continue;
                    }
                    Request::Subscribe { from, .. } => {
                        assert_eq!((asked.as_slice(), from), ([first, node].as_slice(), number(0)));
                        return;
                    }
                    _ => continue,
                };
                bench.core.answer(bench.now, node, answer);
            }
        }
    }
    panic!("it stays where it is");
}

#[test]
fn a_node_that_answers_is_asked_again_and_kept() {
    let mut bench = Bench::new();
    subscribe(&mut bench);
    bench.send();
    for _ in 0..10 {
        assert_eq!(listen(&mut bench, HOME, 2).0.len(), 1);
        bench.core.answer(bench.now, HOME, Answer::Pong { id: PING, holder: false });
        assert!(bench.core.take_silent().is_empty() && bench.outcomes().is_empty());
    }
}

#[test]
fn no_node_is_pinged_while_no_request_waits() {
    let mut bench = Bench::new();
    bench.core.call(Time(SECOND), To::Home, 7, |id| Request::Status { id });
    let sent = bench.send();
    let [Request::Status { id }] = sent.as_slice() else { panic!("{sent:?}") };
    bench.core.answer(bench.now, HOME, Answer::Hole { id: *id });
    assert_eq!(listen(&mut bench, HOME, 10), (vec![], vec![]));
    assert_eq!(bench.core.next_deadline(), Some(Time::default()), "the outcome is still to be taken");
    assert_eq!(bench.outcomes().calls.len(), 1);
    assert_eq!(bench.core.next_deadline(), None);
    // After a long idle time, the node still gets the full timeout.
    subscribe(&mut bench);
    bench.send();
    assert_eq!(listen(&mut bench, HOME, 5), (vec![12], vec![15]));
}

#[test]
fn a_partial_answer_proves_liveness() {
    let mut bench = Bench::new();
    subscribe(&mut bench);
    bench.send();
    assert_eq!(listen(&mut bench, HOME, 4), (vec![2], vec![]));
    bench.core.heard(bench.now, HOME);
    assert_eq!(listen(&mut bench, HOME, 5), (vec![6], vec![9]));
}

#[test]
fn bytes_in_flight_extend_the_timeout() {
    let mut bench = Bench::new();
    let (records, deadline) = (vec![Record::new(vec![0; 1 << 20]).unwrap()], Time(100 * SECOND));
    bench.core.submit(SHARD, Job { color: Color(6), records, condition: None, deadline, waiter: 1 });
    bench.open();
    assert_eq!(bench.appends().len(), 1);
    // A little more than 1 MiB, at 128 KiB a second.
    assert_eq!(listen(&mut bench, HOME, 14), (vec![2], vec![14]));
}

/// Delivers a record, and returns the number of deliveries that reach the subscriber.
fn deliver(bench: &mut Bench, node: NodeId, id: RequestId, counter: u32) -> usize {
    let records = vec![(number(counter), record("r"))];
    bench.core.answer(
        bench.now,
        node,
        Answer::Delivered { id, records: records.into_iter().collect(), upto: number(counter + 1), is_committed: true },
    );
    std::mem::take(&mut bench.core.outcomes.deliveries).len()
}

/// A live subscription whose client has just found the anchor. Returns its node, the anchor, and its request id.
fn with_anchor() -> (Bench, NodeId, NodeId, RequestId) {
    let mut bench = Bench::new();
    bench.core.learn(HOME, &color_info(&["a/r1", "b/r2", "c/r3"]));
    let nodes = [1, 2, 3].map(NodeId);
    for node in nodes {
        bench.core.connected(node);
    }
    subscribe(&mut bench);
    let (first, old_id, _) = subscribed(&mut bench, nodes).unwrap();
    for counter in 0..8 {
        assert!(nodes.iter().all(|node| bench.sent_to(*node).is_empty()));
        deliver(&mut bench, first, old_id, counter);
    }
    // The route continues from the anchor to `first`.
    let anchor = nodes[(first.0 as usize + 1) % 3];
    for node in nodes {
        assert_eq!(bench.sent_to(node), [Request::Ping { id: PING }]);
        bench.core.answer(bench.now, node, Answer::Pong { id: PING, holder: node == anchor });
    }
    (bench, first, anchor, old_id)
}

#[test]
fn a_live_subscription_moves_to_the_anchor_and_misses_nothing_when_it_returns() {
    let (mut bench, first, anchor, old_id) = with_anchor();
    let nodes = [1, 2, 3].map(NodeId);
    assert_eq!(deliver(&mut bench, first, old_id, 8), 1);
    assert_eq!(bench.sent_to(first), [Request::Unsubscribe { id: old_id }]);
    let (node, id, from) = subscribed(&mut bench, nodes).unwrap();
    assert_eq!((node, from), (anchor, number(9)));
    assert_eq!(deliver(&mut bench, first, old_id, 9), 0);

    bench.core.disconnected(anchor);
    assert_eq!(subscribed(&mut bench, nodes), Some((first, id, number(9))));
    assert_eq!(deliver(&mut bench, first, old_id, 10), 0, "it would skip a record");
    assert_eq!(deliver(&mut bench, first, id, 9), 1);
    assert_eq!(subscribed(&mut bench, nodes), None, "it stays while the anchor is unreachable");
}

#[test]
fn an_idle_subscription_misses_nothing_when_it_returns() {
    let mut bench = Bench::new();
    bench.core.learn(HOME, &color_info(&["a/r1", "b/r2"]));
    let nodes = [1, 2, 3].map(NodeId);
    bench.core.connected(nodes[0]);
    bench.core.connected(nodes[1]);
    subscribe(&mut bench);
    let (first, old_id, _) = subscribed(&mut bench, nodes).unwrap();
    bench.core.routing.move_on(To::Shard(SHARD), first);
    bench.core.subscriptions.streams.move_idle(bench.now.after(60 * SECOND), SHARD, &mut bench.core.routing);
    assert_eq!(bench.sent_to(first), [Request::Unsubscribe { id: old_id }]);
    let (second, id, from) = subscribed(&mut bench, nodes).unwrap();
    assert_eq!(deliver(&mut bench, first, old_id, 0), 0);

    bench.core.disconnected(second);
    assert_eq!(subscribed(&mut bench, nodes), Some((first, id, from)));
    assert_eq!(deliver(&mut bench, first, old_id, 1), 0, "it would skip a record");
    assert_eq!(deliver(&mut bench, first, id, 0), 1);
}

#[test]
fn a_subscription_moves_to_a_local_member_and_looks_for_no_anchor() {
    let mut bench = Bench::new();
    bench.core.routing.local_addresses = vec!["c".to_owned()];
    bench.core.learn(HOME, &color_info(&["a/r1", "b/r2"]));
    let nodes = [1, 2, 3].map(NodeId);
    bench.core.connected(nodes[0]);
    bench.core.connected(nodes[1]);
    subscribe(&mut bench);
    let (first, old_id, _) = subscribed(&mut bench, nodes).unwrap();
    bench.core.learn(HOME, &color_info(&["a/r1", "b/r2", "c/r3"]));
    bench.core.connected(nodes[2]);
    assert_eq!(deliver(&mut bench, first, old_id, 0), 1);
    assert_eq!(bench.sent_to(first), [Request::Unsubscribe { id: old_id }]);
    let (node, id, from) = subscribed(&mut bench, nodes).unwrap();
    assert_eq!((node, from), (nodes[2], number(1)));
    for counter in 1..20 {
        assert_eq!(deliver(&mut bench, node, id, counter), 1);
        assert!(nodes.iter().all(|node| bench.sent_to(*node).is_empty()));
    }
}

#[test]
fn no_subscription_moves_to_a_member_that_is_at_its_limit() {
    let (mut bench, first, anchor, id) = with_anchor();
    for _ in 0..MAX_SUBSCRIPTIONS_PER_CONNECTION {
        subscribe(&mut bench);
    }
    assert_eq!(deliver(&mut bench, first, id, 8), 1);
    // It is live at first, and then idle.
    let (mut subscriptions, mut probes) = (0, 0);
    for _ in 0..15 {
        for node in [first, anchor] {
            for request in bench.sent_to(node) {
                match request {
                    Request::Subscribe { .. } if node == anchor => subscriptions += 1,
                    Request::Ping { id } => bench.core.answer(bench.now, node, Answer::Pong { id, holder: false }),
                    Request::Tail { id, .. } => {
                        probes += 1;
                        bench.core.answer(bench.now, node, Answer::Tail { id, tail: number(9), is_committed: true });
                    }
                    _ => {}
                }
            }
        }
        bench.pass(SECOND);
    }
    assert!(probes > 0);
    assert_eq!(subscriptions, MAX_SUBSCRIPTIONS_PER_CONNECTION);
}
