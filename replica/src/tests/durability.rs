//! A client that queries its appends gets a report once they are staged.

use flexlog_protocol::api::{StagedQuery, StagedReport};

use super::*;

impl Harness {
    fn ask_staged(&mut self, session: SessionId, seqs: &[u64]) -> Vec<Output> {
        self.ask(StagedQuery { shard: SHARD, session, seqs: seqs.to_vec() }.to_request(COLOR))
    }

    fn reports_after_sync(&mut self) -> Vec<Output> {
        self.sync().into_iter().filter(|output| matches!(output, Output::Staged { .. })).collect()
    }
}

fn report(session: SessionId, seqs: &[u64], number: u32) -> Output {
    let report = StagedReport { shard: SHARD, session, seqs: seqs.to_vec(), members: vec![ME], view: view(number) };
    Output::Staged { to: CLIENT, report }
}

#[test]
fn only_queried_appends_are_reported_and_only_once_durable() {
    let (mut harness, session) = Harness::serving();
    (1..=2).for_each(|seq| _ = harness.append(session, seq, "a"));
    assert_eq!(harness.ask_staged(session, &[2, 3, TOKEN_WINDOW + 1]), []);
    assert_eq!(harness.reports_after_sync(), [report(session, &[2], 1)]);
    assert_eq!(harness.ask_staged(session, &[1]), [report(session, &[1], 1)], "queried after staging");
    harness.append(session, 3, "a");
    assert_eq!(harness.reports_after_sync(), [report(session, &[3], 1)], "queried before staging");
}

#[test]
fn nothing_is_reported_in_a_session_that_the_leader_may_be_closing() {
    let (mut harness, session) = Harness::serving();
    harness.append(session, 1, "a");
    harness.sync();
    harness.now = harness.now.after(30_000_000);
    assert_eq!(harness.ask_staged(session, &[1]), []);
    // The leader may have heard of it long before it was numbered.
    harness.commit(assign(session, 1, n(1, 0)));
    harness.append(session, 2, "b");
    harness.ask_staged(session, &[2]);
    assert_eq!(harness.reports_after_sync(), []);
    harness.commit(assign(session, 2, n(1, 1)));
    harness.append(session, 3, "c");
    harness.ask_staged(session, &[3]);
    assert_eq!(harness.reports_after_sync(), [report(session, &[3], 1)]);
}

#[test]
fn nothing_is_reported_while_the_view_or_the_leader_changes() {
    let (mut harness, session) = Harness::serving();
    harness.append(session, 1, "a");
    harness.ask_staged(session, &[1]);
    harness.write(Body::NewView(view(2)));
    assert_eq!(harness.reports_after_sync(), []);
    harness.commit_all();
    assert_eq!(harness.ask_staged(session, &[1]), [report(session, &[1], 2)]);
    harness.seal(harness.epoch + 1);
    assert_eq!(harness.ask_staged(session, &[1]), []);
}
