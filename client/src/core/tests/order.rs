//! The order of appends to one color, and the appends that follow a failed one.

use super::*;

const BLUE: Color = Color(7);

impl Bench {
    fn submit_to(&mut self, color: Color, waiter: u32) {
        let deadline = self.now.after(30_000_000);
        self.core.submit(SHARD, Job { color, records: vec![record("r")], condition: None, deadline, waiter });
    }

    fn seqs(&mut self) -> Vec<u64> {
        let sent = self.appends();
        sent.iter().flat_map(|request| request.appends.iter().map(|append| append.token().seq)).collect()
    }

    fn stopped(&mut self) -> Vec<Color> {
        let mut stopped = Vec::new();
        self.core.take_stopped(&mut stopped);
        stopped
    }
}

#[test]
fn appends_after_a_failure_fail_once_no_member_has_them() {
    let mut bench = Bench::with_appends(3);
    bench.submit_to(BLUE, 4);
    // Not sent: it fails at once.
    bench.submit(5);
    bench.refuse(&[1, 2, 3], 1, Full);
    assert_eq!(bench.done(), [(1, Err(AppendFailure::Full)), (5, Err(AppendFailure::Full))]);
    assert_eq!((bench.stopped(), bench.stopped()), (vec![Color(6)], vec![]));
    bench.refuse(&[1, 2, 3], 2, Busy);
    assert_eq!(bench.done(), [(2, Err(AppendFailure::Full))]);
    // Members have the third after all.
    bench.refuse(&[1], 3, Busy);
    bench.say(&[1, 2, 3], 1, false, 3, 1, 50);
    assert_eq!((bench.done(), bench.stopped()), (vec![(3, Ok(number(50)))], vec![]));
    assert_eq!(bench.seqs(), [4], "another color goes on");
    // And so does the next one.
    bench.submit(6);
    assert_eq!(bench.seqs(), [5]);
}

#[test]
fn nothing_after_a_failure_is_resent() {
    let mut bench = Bench::with_appends(3);
    bench.refuse(&[1, 2, 3], 1, Full);
    bench.refuse(&[1], 2, Busy);
    bench.pass(1_000_000);
    assert_eq!(bench.seqs(), []);
    assert_eq!(bench.done(), [(1, Err(AppendFailure::Full))]);
    bench.core.disconnected(HOME);
    let unknown = |waiter| (waiter, Err(AppendFailure::Deadline));
    assert_eq!(bench.done(), [unknown(2), unknown(3)], "nobody will say what became of them");
    bench.core.connected(HOME);
    assert_eq!(bench.seqs(), []);
}

#[test]
fn a_stopped_append_that_a_member_never_answers_ends_before_its_deadline() {
    let mut bench = Bench::with_appends(2);
    bench.refuse(&[1, 2, 3], 1, Full);
    bench.refuse(&[1, 2], 2, TooOld);
    assert_eq!(bench.done(), [(1, Err(AppendFailure::Full))]);
    for expected in [vec![], vec![(2, Err(AppendFailure::Deadline))]] {
        for _ in 0..6 {
            bench.pass(500_000);
            for request in bench.send() {
                let Request::Ping { id } = request else { panic!("{request:?} was sent") };
                bench.core.answer(bench.now, HOME, Answer::Pong { id, holder: false });
            }
        }
        assert_eq!(bench.done(), expected);
    }
}

#[test]
fn a_stopped_append_of_an_expired_session_ends_before_its_deadline() {
    let mut bench = Bench::with_appends(2);
    bench.refuse(&[1, 2, 3], 1, Full);
    bench.refuse(&[1], 2, SessionExpired);
    assert_eq!(bench.done(), [(1, Err(AppendFailure::Full))]);
    bench.pass(5_000_000);
    assert_eq!(bench.done(), [(2, Err(AppendFailure::SessionExpired))]);
}

#[test]
fn an_overtaken_append_of_an_expired_session_is_not_sent_again() {
    let mut bench = Bench::with_appends(2);
    bench.say(&[1, 2, 3], 1, false, 2, 1, 50);
    bench.refuse(&[1, 2, 3], 1, SessionExpired);
    assert_eq!(bench.done(), [(2, Ok(number(50))), (1, Err(AppendFailure::Refused(Conflict)))]);
}

#[test]
fn an_append_refused_for_its_content_fails_alone() {
    for why in [Conflict, Unsupported, AppendRefusal::TagsFull, AppendRefusal::HolesFull] {
        let mut bench = Bench::with_appends(2);
        bench.submit(3);
        bench.refuse(&[1, 2, 3], 1, why);
        assert_eq!((bench.done(), bench.stopped()), (vec![(1, Err(AppendFailure::Refused(why)))], vec![]));
        assert_eq!(bench.seqs(), [3]);
        bench.say(&[1, 2, 3], 1, false, 2, 2, 50);
        assert_eq!(bench.done(), [(2, Ok(number(50))), (3, Ok(number(51)))]);
    }
}

#[test]
fn at_the_deadline_of_the_first_the_others_end_too() {
    let mut bench = Bench::new();
    bench.submit(1);
    bench.pass(1_000);
    bench.submit(2);
    bench.submit_to(BLUE, 3);
    bench.pass(29_999_000);
    let not_sent = |waiter| (waiter, Err(AppendFailure::NotSent));
    assert_eq!(bench.done(), [not_sent(1), not_sent(2)]);
    bench.pass(1_000);
    assert_eq!(bench.done(), [not_sent(3)]);
}

#[test]
fn a_color_on_several_shards_has_no_order_to_keep() {
    let wide = Color(1 << 63 | 6);
    let mut bench = Bench::new();
    bench.submit_to(wide, 1);
    bench.submit_to(wide, 2);
    bench.open();
    assert_eq!(bench.seqs(), [1, 2]);
    bench.submit_to(wide, 3);
    bench.refuse(&[1, 2, 3], 1, Full);
    assert_eq!((bench.done(), bench.seqs()), (vec![(1, Err(AppendFailure::Full))], vec![3]));
}

#[test]
fn refused_appends_are_resent_in_batches() {
    let mut bench = Bench::new();
    let records = || vec![Record::new(vec![0; 1 << 20]).unwrap(); 3];
    for waiter in 1..=8 {
        let deadline = bench.now.after(30_000_000);
        bench.core.submit(SHARD, Job { color: Color(6), records: records(), condition: None, deadline, waiter });
    }
    bench.open();
    assert_eq!(bench.seqs().len(), 8);
    (2..=8).for_each(|seq| bench.refuse(&[3], seq, Busy));
    bench.pass(1_000);
    assert_eq!(bench.seqs(), [2, 3]);
    // The first is numbered, so members may have capacity again.
    let at = bench.core.next_deadline().unwrap();
    let run = Assign { tokens: 1, ..Assign::one(bench.token(1), Color(6), number(1), 3) };
    let view = shard_info(&[""; 3]).view;
    let appended = Appended { members: view.members.clone(), view, settled: true, runs: vec![run], voids: Vec::new() };
    bench.core.answer(bench.now, HOME, Answer::Appended(appended));
    assert!(bench.core.next_deadline().unwrap() <= at.min(bench.now.after(1_000)));
    bench.pass(1_000);
    assert_eq!(bench.seqs(), [4, 5]);
}

#[test]
fn silent_members_are_probed_with_the_first_append() {
    let mut bench = Bench::with_appends(3);
    let mut asked = Vec::new();
    while asked.is_empty() {
        bench.pass(500_000);
        for request in bench.send() {
            match request {
                // The node itself is reachable.
                Request::Ping { id } => bench.core.answer(bench.now, HOME, Answer::Pong { id, holder: false }),
                Request::Append(request) => asked.extend(request.appends.iter().map(|append| append.token().seq)),
                other => panic!("{other:?}"),
            }
        }
    }
    assert_eq!((asked.as_slice(), bench.now), ([1].as_slice(), Time(5_000_000)));
    // It may be on some disk all the same, and so may the others.
    bench.refuse(&[1, 2, 3], 1, StorageFailed);
    let unknown = |waiter| (waiter, Err(AppendFailure::RefusedLater(StorageFailed)));
    assert_eq!(bench.done(), [unknown(1), unknown(2), unknown(3)]);
    assert_eq!(bench.core.refusing(SHARD).len(), 3);
}

#[test]
fn refusals_of_later_appends_do_not_postpone_the_probe() {
    let mut bench = Bench::with_appends(2);
    let is_probe = |request: &Request| matches!(request, Request::Append(it) if it.appends[0].token().seq == 1);
    let probed_after = (1..=20).find(|_| {
        bench.refuse(&[1, 2, 3], 2, Busy);
        bench.pass(500_000);
        bench.send().iter().any(is_probe)
    });
    assert_eq!(probed_after, Some(10));
}

#[test]
fn an_expired_session_resends_all_of_its_refused_appends() {
    let mut bench = Bench::new();
    for waiter in 1..=4 {
        let records = vec![Record::new(vec![0; 1 << 20]).unwrap(); 3];
        bench.core.submit(SHARD, Job { color: BLUE, records, condition: None, deadline: Time(30_000_000), waiter });
    }
    bench.open();
    bench.appends();
    for seq in 1..=4 {
        bench.refuse(&[2], seq, Busy);
    }
    bench.refuse(&[1], 1, SessionExpired);
    let mut resent = Vec::new();
    for _ in 0..2 {
        bench.pass(200_000);
        for request in bench.appends() {
            resent.extend(request.appends.iter().map(|append| append.token().seq));
        }
    }
    assert_eq!(resent, [1, 2, 3, 4]);
}
