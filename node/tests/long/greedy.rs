//! A client that requests much and reads nothing: it costs the node a bounded amount, other clients are served, and it
//! gets everything once it reads on.

use std::collections::BTreeMap;
use std::fs;

use flexlog_client::Client;
use flexlog_net::{Connect, tcp};
use flexlog_protocol::api::{Answer, Hello, Request};
use flexlog_protocol::{ClusterId, Color, SeqNum};
use flexlog_testkit::{On, Server, folder};

/// Each of 512 KiB.
const RECORDS: usize = 16;
const BYTES: usize = 512 << 10;

/// Memory of its own that a process has, in MiB.
fn memory(server: &Server) -> usize {
    let all = fs::read_to_string(format!("/proc/{}/smaps_rollup", server.pid())).unwrap();
    let line = all.lines().find(|line| line.starts_with("Anonymous:")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse::<usize>().unwrap() >> 10
}

/// A client that has asked for this and does not read, beside one that does: what it costs, and what it gets in the end.
async fn ask(server: &Server, color: Color, requests: Vec<Request>) -> (usize, BTreeMap<u64, usize>) {
    let (before, wanted) = (memory(server), requests.len() * RECORDS);
    let connector = tcp::Connector::new(server.address.clone(), std::time::Duration::from_secs(20));
    let mut frozen = connector.connect(&Hello::client(ClusterId::default())).await.unwrap();
    let subscribes = matches!(requests[0], Request::Subscribe { .. });
    frozen.sender.send(&mut requests.clone()).await.unwrap();
    let other = Client::connect(server.address.clone()).await.unwrap().existing_color("large").await.unwrap();
    assert_eq!(other.color(), color);
    let mut most = 0;
    for _ in 0..RECORDS {
        other.read_prev(SeqNum::MAX).await.unwrap();
        most = most.max(memory(server));
    }
    let (mut got, mut answers) = (BTreeMap::new(), Vec::new());
    let wanted = if subscribes { wanted } else { requests.len() };
    while got.values().sum::<usize>() < wanted {
        assert!(frozen.receiver.recv(&mut answers).await.unwrap());
        for answer in answers.drain(..) {
            match answer {
                Answer::Delivered { id, records, .. } => *got.entry(id).or_default() += records.len(),
                Answer::Record { id, .. } => *got.entry(id).or_default() += 1,
                Answer::Pong { .. } => {}
                other => panic!("{other:?}"),
            }
        }
        // What was taken may come again.
        if subscribes {
            let more = |id: &u64| Request::Credit { id: *id, bytes: 1 << 20 };
            frozen.sender.send(&mut got.keys().map(more).collect()).await.unwrap();
        }
    }
    (most.saturating_sub(before), got)
}

#[tokio::test]
async fn a_client_that_takes_nothing_costs_its_bound() {
    costs_its_bound("1", "root").await;
}

#[tokio::test]
async fn so_does_one_whose_requests_go_to_another_thread() {
    costs_its_bound("2", "shard-2").await;
}

async fn costs_its_bound(shards: &str, owner: &str) {
    let Some(folder) = folder(On::Disk) else { return };
    let options = ["--area-limit", "128MiB", "--replicas", "1", "--shards", shards];
    let server = Server::start_at(folder.path(), "127.0.0.1:0", &options);
    server.run(&["color", "create", "large", "--owner", owner]);
    let log = Client::connect(server.address.clone()).await.unwrap().color("large").await.unwrap();
    let mut numbers = Vec::new();
    for _ in 0..RECORDS {
        numbers.push(log.append(vec![7; BYTES]).await.unwrap());
    }
    let color = log.color();
    let follow = |id| Request::Subscribe { id, color, tag: None, from: SeqNum::MIN, credit: 2 << 20 };
    let (cost, got) = ask(&server, color, (1..=40).map(follow).collect()).await;
    assert!(cost < 40, "{cost} MiB for 40 subscriptions");
    assert!(got.values().all(|records| *records == RECORDS), "{got:?}");

    let read = |id: u64| Request::Read { id, color, number: numbers[id as usize % RECORDS], wait_micros: 0 };
    let (cost, got) = ask(&server, color, (1..=400).map(read).collect()).await;
    assert!(cost < 40, "{cost} MiB for 400 reads");
    assert!(got.values().all(|answers| *answers == 1), "{got:?}");
}
