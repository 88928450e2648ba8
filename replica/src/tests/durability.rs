//! A client that asks is told when its appends are staged.

use flexlog_protocol::api::{StagedQuery, StagedReport};

use super::*;

impl Bench {
    fn ask_staged(&mut self, session: SessionId, seqs: &[u64]) -> Vec<Output> {
        self.ask(StagedQuery { shard: SHARD, session, seqs: seqs.to_vec() }.to_request(COLOR))
    }

    fn reports_at_fence(&mut self) -> Vec<Output> {
        self.fence().into_iter().filter(|output| matches!(output, Output::Staged { .. })).collect()
    }
}

fn report(session: SessionId, seqs: &[u64], number: u32) -> Output {
    let report = StagedReport { shard: SHARD, session, seqs: seqs.to_vec(), members: vec![ME], view: view(number) };
    Output::Staged { to: CLIENT, report }
}

#[test]
fn only_queried_appends_are_reported_and_only_once_durable() {
    let (mut bench, session) = Bench::serving();
    (1..=2).for_each(|seq| _ = bench.append(session, seq, "a"));
    assert_eq!(bench.ask_staged(session, &[2, 3, TOKEN_WINDOW + 1]), []);
    assert_eq!(bench.reports_at_fence(), [report(session, &[2], 1)]);
    assert_eq!(bench.ask_staged(session, &[1]), [report(session, &[1], 1)], "asked late");
    bench.append(session, 3, "a");
    assert_eq!(bench.reports_at_fence(), [report(session, &[3], 1)], "asked early");
}

#[test]
fn nothing_is_reported_while_the_view_or_the_leader_changes() {
    let (mut bench, session) = Bench::serving();
    bench.append(session, 1, "a");
    bench.ask_staged(session, &[1]);
    bench.write(Body::NewView(view(2)));
    assert_eq!(bench.reports_at_fence(), []);
    bench.commit_all();
    assert_eq!(bench.ask_staged(session, &[1]), [report(session, &[1], 2)]);
    bench.seal(bench.epoch + 1);
    assert_eq!(bench.ask_staged(session, &[1]), []);
}
