//! Servers finish the atomic appends whose clients have vanished after the commit.

use std::ops::Range;

use flexlog_client::{AtomicAppendError, Client, ColorInfo, Condition, Log, ReadOutcome, Record, SeqNum};
use flexlog_net::tcp;
use flexlog_protocol::api::{Answer, Hello, Request};
use flexlog_protocol::limits::MAX_DECISIONS;
use flexlog_protocol::{ClusterId, Note, Token};
use flexlog_testkit::nodes::{Nodes, Plan};
use flexlog_testkit::wait::{PATIENCE, eventually};
use flexlog_testkit::{On, Server, folder, turn};
use futures::future::try_join_all;
use uuid::Uuid;

const SLOTS: u64 = MAX_DECISIONS as u64;

/// Colors on different shards, in the order of the shards.
async fn colors<const N: usize>(client: &Client) -> [ColorInfo; N] {
    let mut colors = Vec::new();
    for index in 0..8 * N {
        let name = format!("c{index}");
        client.color(&name).await.unwrap();
        colors.push(client.color_info(&name).await.unwrap());
    }
    colors.sort_by_key(|color| color.shards[0].shard);
    colors.dedup_by_key(|color| color.shards[0].shard);
    colors.try_into().unwrap()
}

fn record() -> Record {
    Record::new("part").unwrap()
}

/// A committed atomic append whose part on another shard is still pending. Its session stays open.
struct Abandoned {
    client: Client,
    decision: Token,
    logs: [Log; 2],
    pending: SeqNum,
}

impl Abandoned {
    /// `address` is that of a member of the first color's shard.
    async fn new(client: &Client, address: &str, colors: [&ColorInfo; 2]) -> Self {
        let shard = colors[0].shards[0].shard;
        let mut member = tcp::connect(address, &Hello::client(ClusterId::default()), PATIENCE).await.unwrap();
        member
            .sender
            .send(&mut vec![Request::OpenSession { id: 1, shard, nonce: Uuid::new_v4(), early: false }])
            .await
            .unwrap();
        let mut answers = Vec::new();
        let decision = loop {
            match answers.pop() {
                Some(Answer::SessionOpened { session, .. }) => break Token { shard, session, seq: 0 },
                Some(Answer::Failed { why, .. }) => panic!("{why}"),
                Some(_) => {}
                None => assert!(member.receiver.recv(&mut answers).await.unwrap()),
            }
        };
        let logs = colors.map(|color| client.log(color).unwrap());
        logs[0].append_if(record(), Condition::Decided(decision)).await.unwrap();
        let pending = logs[1].append_if(record(), Condition::Decided(decision)).await.unwrap();
        let abandoned = Self { client: client.clone(), decision, logs, pending };
        abandoned.commit(0..1).await;
        abandoned
    }

    /// Proposes commits in its session. Returns how many were stored before the server closed that.
    async fn commit(&self, seqs: Range<u64>) -> u64 {
        let note = |seq: &u64| Note::Decide { decision: Token { seq: *seq, ..self.decision }, commit: true };
        let mut stored = 0;
        for batch in Vec::from_iter(seqs).chunks(1024) {
            let notes = batch.iter().map(|seq| self.client.note(self.decision.shard, note(seq)));
            stored += try_join_all(notes).await.unwrap().into_iter().map(u64::from).sum::<u64>();
        }
        stored
    }

    async fn append_another(&self) -> Result<(), AtomicAppendError> {
        self.client.append_atomic([(&self.logs[0], vec![record()])]).await.map(drop)
    }

    async fn is_stored(&self) -> bool {
        self.client.note(self.decision.shard, Note::Decide { decision: self.decision, commit: false }).await.unwrap()
    }

    async fn assert_finished(&self) {
        eventually("the commit is forgotten", async || !self.is_stored().await).await;
        assert_eq!(self.logs[1].read(self.pending).await, Ok(ReadOutcome::Record(record())));
        eventually("atomic appends work", async || self.append_another().await).await;
    }
}

fn member_of(color: &ColorInfo) -> &str {
    &color.shards[0].addresses[0]
}

fn wait_for_status(nodes: &Nodes, text: &str) {
    nodes.wait_until(text, || nodes.try_run(&["status"]).unwrap_or_else(|output| output).contains(text));
}

#[tokio::test(flavor = "multi_thread")]
async fn commits_stay_while_a_shard_is_down_and_are_freed_when_it_returns() {
    let _turn = turn();
    let nodes = Plan::new(3).start(&["--shards", "3", "--replicas", "1"]);
    let client = nodes.client(PATIENCE).await;
    let [decider, other, _] = &colors(&client).await;
    let abandoned = Abandoned::new(&client, member_of(decider), [decider, other]).await;
    let down = nodes.all().find(|node| member_of(other).starts_with(&format!("{}/", nodes.address(*node)))).unwrap();
    nodes.kill(down);

    let mut used = 1;
    for (goal, text) in [(SLOTS / 4 * 3, "will soon refuse atomic appends"), (SLOTS, "refuses atomic appends")] {
        while used < goal {
            let filler = Abandoned::new(&client, member_of(decider), [decider; 2]).await;
            used += 1 + filler.commit(1..goal - used).await;
        }
        wait_for_status(&nodes, text);
    }
    let refusal = abandoned.append_another().await.unwrap_err();
    assert!(refusal.is_retryable() && refusal.to_string().contains("`flexlog status`"), "{refusal}");
    let has_tried = |node| nodes.log(node).contains("cannot finish abandoned atomic appends");
    nodes.wait_until("a sweep has failed", || nodes.all().any(has_tried));
    assert!(abandoned.is_stored().await);

    nodes.restart(down);
    eventually("atomic appends work", async || abandoned.append_another().await).await;
    assert_eq!(abandoned.logs[1].read(abandoned.pending).await, Ok(ReadOutcome::Record(record())));
    nodes.wait_until("the cluster is healthy", || nodes.try_run(&["status", "--check"]));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_shards_of_one_process_finish_them_while_rights_are_on() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = Server::start_at(folder.path(), "127.0.0.1:0", &["--shards", "2"]);
    let client = Client::connect(&server.address).await.unwrap();
    let [other, decider] = &colors(&client).await;
    let abandoned = Abandoned::new(&client, &server.address, [decider, other]).await;
    server.run(&["rights", "enable", "--keep-open"]);
    abandoned.commit(1..SLOTS / 2).await;
    abandoned.assert_finished().await;
}
