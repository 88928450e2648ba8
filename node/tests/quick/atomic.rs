//! Appends on conditions and to several colors, from the client to the replicas of an embedded cluster and back.

use flexlog_client::{AppendError, Client, Condition, Event, Log, ReadOutcome, Record, SeqNum, Subscription, Tag};
use flexlog_protocol::{SessionId, Token};
use flexlog_server::embedded::Embedded;

struct Cluster {
    cluster: Embedded,
    _folder: tempfile::TempDir,
}

impl Cluster {
    fn start() -> Self {
        let folder = tempfile::Builder::new().prefix("flexlog-test-").tempdir_in("/dev/shm").unwrap();
        Self { cluster: Embedded::builder(folder.path()).start().unwrap(), _folder: folder }
    }

    async fn client(&self) -> Client {
        Client::builder().connect_with(self.cluster.ready().connector.clone()).await.unwrap()
    }
}

fn record(text: &str) -> Record {
    Record::new(text.to_owned()).unwrap()
}

async fn next(events: &mut Subscription) -> Record {
    loop {
        if let Event::Record { record, .. } = events.next().await.unwrap().unwrap() {
            return record;
        }
    }
}

/// Takes one from `a` and puts it into `b`, a hundred times.
async fn move_some(client: &Client, a: &Log, b: &Log) {
    for i in 0..100 {
        let parts = [(a, vec![record(&format!("-{i}"))]), (b, vec![record(&format!("+{i}"))])];
        let numbers = client.append_atomic(parts).await.unwrap();
        assert_eq!(b.read(numbers[1].start).await, Ok(ReadOutcome::Record(record(&format!("+{i}")))));
    }
}

#[tokio::test]
async fn several_colors_have_it_all() {
    let cluster = Cluster::start();
    let client = cluster.client().await;
    let (a, b) = (client.color("a").await.unwrap(), client.color("b").await.unwrap());
    let (mut from_a, mut from_b) = (a.subscribe(SeqNum::MIN), b.subscribe(SeqNum::MIN));
    move_some(&client, &a, &b).await;
    for i in 0..100 {
        assert_eq!(next(&mut from_a).await, record(&format!("-{i}")));
        assert_eq!(next(&mut from_b).await, record(&format!("+{i}")));
    }
}

#[tokio::test]
async fn readers_go_on_where_a_client_has_left_before_it_decided() {
    let cluster = Cluster::start();
    let (gone, client) = (cluster.client().await, cluster.client().await);
    let (theirs, log) = (gone.color("a").await.unwrap(), client.color("a").await.unwrap());
    let mut events = log.subscribe(SeqNum::MIN);
    let shard = client.color_info("a").await.unwrap().shards[0].shard;
    let left = Condition::Decided(Token { shard, session: SessionId::default(), seq: 1 });
    let n = theirs.append_if(record("left"), left).await.unwrap();
    gone.close().await;
    log.append("behind").await.unwrap();
    assert_eq!(log.read(n).await, Ok(ReadOutcome::Hole));
    assert_eq!(next(&mut events).await, record("behind"));
}

#[tokio::test]
async fn of_many_writers_one_is_next() {
    let cluster = Cluster::start();
    let client = cluster.client().await;
    let turn = client.color("a").await.unwrap().tag(Tag::new("turn").unwrap());
    let mut last = None;
    for round in 0..50 {
        let mut open = Vec::new();
        for _ in 0..8 {
            let condition = Condition::Tag { tag: turn.tag().clone(), last };
            open.push(turn.log().submit_if(vec![turn.record(round.to_string()).unwrap()], condition).await.unwrap());
        }
        let (mut won, mut met) = (Vec::new(), Vec::new());
        for one in open {
            match one.await {
                Ok(number) => won.push(number),
                Err(AppendError::ConditionFailed { last, .. }) => met.extend(last),
                Err(error) => panic!("{error}"),
            }
        }
        assert!(won.len() == 1 && met == [won[0]; 7], "round {round}: {won:?}, the others met {met:?}");
        last = won.pop();
    }
}
