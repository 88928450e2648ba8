//! When an append is durable, and what the client must guarantee from then on.

use flexlog_protocol::Condition;
use flexlog_protocol::api::{StagedQuery, StagedReport};

use super::*;

impl Bench {
    fn want_last(&mut self) -> Option<u32> {
        self.core.want_durable(self.core.last_ticket(SHARD).unwrap()).copied()
    }

    /// The seqs that are asked about now.
    fn queries(&mut self) -> Vec<u64> {
        self.send().iter().filter_map(StagedQuery::of).flat_map(|query| query.seqs).collect()
    }

    /// Members report an append; returns the waiters that are told.
    fn report(&mut self, members: &[u32], view: u32, seq: u64) -> Vec<u32> {
        let view = View { number: ViewNumber(view), ..shard_info(&[""; 3]).view };
        let members = members.iter().copied().map(ReplicaId).collect();
        let report = StagedReport { shard: SHARD, session: self.session, seqs: vec![seq], members, view };
        self.core.answer(self.now, HOME, report.to_answer());
        let mut told = Vec::new();
        self.core.take_durable(|waiter| told.push(*waiter));
        told
    }

    fn with_durable_append() -> Self {
        let mut bench = Self::with_appends(1);
        bench.want_last();
        assert_eq!((bench.queries(), bench.report(&[1, 2, 3], 1, 1)), (vec![1], vec![1]));
        bench
    }
}

#[test]
fn durability_needs_all_members_of_one_view() {
    let mut bench = Bench::with_appends(1);
    bench.submit(2);
    assert_eq!((bench.want_last(), bench.queries()), (Some(2), vec![2]));
    bench.core.disconnected(HOME);
    bench.core.connected(HOME);
    assert_eq!(bench.queries(), [2], "asked again");
    assert_eq!(bench.report(&[1, 2, 3], 1, 1), [], "nobody waits for this one");
    for (members, view) in [(&[1, 2][..], 1), (&[3], 2), (&[1, 2], 1), (&[2], 2)] {
        assert_eq!(bench.report(members, view, 2), []);
    }
    assert_eq!(bench.report(&[1], 2, 2), [2]);
    assert_eq!((bench.report(&[1], 2, 2), bench.done()), (vec![], vec![]));
}

#[test]
fn a_conditional_append_waits_for_its_outcome() {
    let mut bench = Bench::with_appends(1);
    let condition = Some(Condition::Tail(number(1)));
    bench
        .core
        .submit(SHARD, Job { color: Color(6), records: vec![record("r")], condition, deadline: NEVER, waiter: 2 });
    assert_eq!((bench.want_last(), bench.queries(), bench.want_last()), (None, vec![], None));
}

#[test]
fn reports_do_not_count_in_a_session_that_the_leader_may_be_closing() {
    let mut bench = Bench::with_appends(1);
    bench.now = bench.now.after(30_000_000);
    // Its leader may have heard of it long before it was answered.
    bench.say(&[1], 1, true, 1, 1, 0);
    for (seq, told) in [(2, vec![]), (3, vec![3])] {
        bench.submit(seq);
        bench.want_last();
        assert_eq!((bench.queries(), bench.report(&[1, 2, 3], 1, seq.into())), (vec![seq.into()], told));
        bench.say(&[1], 1, true, seq.into(), 1, seq);
    }
}

#[test]
fn the_low_mark_waits_for_the_number_of_a_durable_append_that_is_out_of_time() {
    let mut bench = Bench::with_durable_append();
    bench.pass(30_000_000);
    assert_eq!((bench.done(), bench.core.open_appends()), (vec![(1, Err(AppendFailure::Deadline))], 0));
    let mut closing = Vec::new();
    bench.core.close_sessions(HOME, &mut closing);
    assert_eq!(closing, []);
    for (waiter, low) in [(2, 1), (3, 2)] {
        bench.submit(waiter);
        let low_of = |request| if let Request::Append(append) = request { Some(append.low) } else { None };
        assert_eq!(bench.send().into_iter().filter_map(low_of).max(), Some(low));
        bench.say(&[1], 1, true, 1, 1, 0);
    }
    assert_eq!((bench.done(), bench.core.open_appends()), (vec![], 2));
}

#[test]
fn the_low_mark_waits_for_a_durable_append_in_a_session_reported_as_expired() {
    let mut bench = Bench::with_durable_append();
    bench.core.disconnected(HOME);
    bench.core.connected(HOME);
    bench.core.submit(
        SHARD,
        Job { color: Color(8), records: vec![record("r")], condition: None, deadline: NEVER, waiter: 2 },
    );
    bench.send();
    bench.refuse(&[1], 2, Busy);
    bench.refuse(&[3], 2, SessionExpired);
    assert_eq!(bench.done(), [(1, Err(AppendFailure::SessionExpired))]);
    bench.pass(1_000_000);
    assert_eq!(bench.appends().iter().map(|retry| retry.low).collect::<Vec<_>>(), [1]);
}
