//! Colors by the thousand: bursts of creations and deletions, starts, and followers.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::num::NonZeroU64;

use flexlog_client::{AppendError, AppendRefusal, Client, ColorSpec, Log, NextOutcome};
use flexlog_protocol::api::{BoundChange, Retention, RetentionChange};
use flexlog_testkit::nodes::{Nodes, Plan};
use flexlog_testkit::turn;
use flexlog_testkit::wait::{PATIENCE, eventually};
use futures::future::{join_all, try_join_all};
use tokio::runtime::Runtime;

async fn create(client: &Client, count: usize) -> Vec<Log> {
    try_join_all((0..count).map(async |nth| client.color(&format!("c{nth}")).await)).await.unwrap()
}

/// The index of the last entry in the voters' journals.
pub(super) fn last_entry(nodes: &Nodes) -> u64 {
    let journal = |node| std::fs::read_to_string(nodes.dir(node).join("metadata/journal")).unwrap();
    let index = |text: String| {
        let last_index = text.rsplit("\"index\":").next().unwrap();
        last_index[..last_index.find(|c: char| !c.is_ascii_digit()).unwrap()].parse().unwrap()
    };
    nodes.all().map(journal).map(index).max().unwrap()
}

#[test]
fn bursts_share_transactions_and_no_deleted_color_takes_a_record() {
    const COLORS: usize = 1500;
    let _turn = turn();
    let nodes = Plan::new(3).start(&["--shards", "3"]);
    let runtime = Runtime::new().unwrap();
    let before = last_entry(&nodes);
    runtime.block_on(async {
        let mut clients = Vec::new();
        for node in nodes.all() {
            let builder = Client::builder().append_timeout(PATIENCE).request_timeout(PATIENCE);
            clients.push(builder.connect(nodes.address(node)).await.unwrap());
        }
        // All nodes create the same names at once.
        let all = join_all(clients.iter().map(|client| create(client, COLORS))).await;
        let ids = |logs: &Vec<Log>| Vec::from_iter(logs.iter().map(Log::color));
        assert!(all.iter().all(|logs| ids(logs) == ids(&all[0])));
        assert_eq!(BTreeSet::from_iter(ids(&all[0])).len(), COLORS);
        let transactions = last_entry(&nodes) - before;
        assert!(transactions < COLORS as u64 / 4, "{transactions}");

        // Some colors are new to their replicas when they are deleted.
        let numbers = try_join_all(all[0].iter().step_by(2).map(|log| log.append("old"))).await.unwrap();
        let delete = async |log: &Log| {
            assert!(clients[1].delete_color(log.name()).await.unwrap());
            let refused = log.append("late").await.unwrap_err();
            let (AppendError::Refused { why, .. } | AppendError::RefusedLater { why, .. }) = refused else {
                panic!("{refused}")
            };
            assert_eq!(why, AppendRefusal::NoSuchColor);
        };
        for logs in all[0].chunks(200) {
            join_all(logs.iter().map(delete)).await;
        }
        assert_eq!(clients[2].colors().await.unwrap(), []);

        let again = create(&clients[2], COLORS).await;
        let later = try_join_all(again.iter().step_by(2).map(|log| log.append("new"))).await.unwrap();
        assert!(numbers.iter().zip(later).all(|(old, new)| *old < new));
    });
}

#[test]
fn colors_with_a_retention_share_transactions_and_are_trimmed() {
    let _turn = turn();
    let nodes = Plan::new(3).start(&["--shards", "3"]);
    let before = last_entry(&nodes);
    Runtime::new().unwrap().block_on(async {
        let client = nodes.client(PATIENCE).await;
        let retention = RetentionChange { max_age_secs: BoundChange::Set(NonZeroU64::MIN), ..Default::default() };
        let create = |nth| client.ensure_color(ColorSpec::new(format!("c{nth}")).retention(retention));
        let colors = try_join_all((0..400).map(create)).await.unwrap();
        assert!(colors.iter().all(|color| color.retention == retention.apply(Retention::default())));
        let transactions = last_entry(&nodes) - before;
        assert!(transactions < 100, "{transactions}");

        let log = client.log(&colors[399]).unwrap();
        let number = log.append("x").await.unwrap();
        let is_trimmed = async || matches!(log.read_next(number).await, Ok(NextOutcome::Trimmed { .. })).then_some(());
        eventually("the record expires", is_trimmed).await;
    });
}

#[test]
fn failovers_and_starts_complete_while_colors_are_created_without_pause() {
    let _turn = turn();
    let nodes = Plan::new(3).start(&["--shards", "3"]);
    let runtime = Runtime::new().unwrap();
    let client = runtime.block_on(nodes.client(PATIENCE));
    // More than one page, so that a start takes its copy from its own voter.
    let logs = runtime.block_on(create(&client, 5000));
    let created = Cell::new(0);
    std::thread::scope(|scope| {
        let operator = scope.spawn(|| {
            for node in nodes.all() {
                nodes.kill(node);
                runtime.block_on(try_join_all(logs[..30].iter().map(|log| log.append("x")))).unwrap();
                nodes.restart(node);
                nodes.wait_until_settled();
            }
        });
        let work = async |_| {
            while !operator.is_finished() {
                let name = format!("new-{}", created.replace(created.get() + 1));
                // A node may die before it answers.
                if client.color(&name).await.is_err() {
                    client.color(&name).await.unwrap();
                }
            }
        };
        runtime.block_on(join_all((0..64).map(work)));
    });
    for node in nodes.all() {
        let listed = runtime.block_on(async { Client::connect(nodes.address(node)).await.unwrap().colors().await });
        assert_eq!(listed.unwrap().len(), logs.len() + created.get());
    }
}

#[test]
fn one_caller_has_more_followers_than_a_connection_has_subscriptions() {
    let _turn = turn();
    let nodes = Plan::new(3).start(&["--shards", "1"]);
    let runtime = Runtime::new().unwrap();
    let logs = runtime.block_on(async { create(&nodes.client(PATIENCE).await, 600).await });
    let follow = |log: &Log| {
        let mut stream = TcpStream::connect(nodes.http(0)).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        write!(stream, "GET /v1/colors/{}/follow HTTP/1.1\r\n\r\n", log.name()).unwrap();
        let mut lines = BufReader::new(stream).lines().map(Result::unwrap);
        assert_eq!(lines.next().unwrap(), "HTTP/1.1 200 OK", "{}", log.name());
        lines
    };
    let followers = Vec::from_iter(logs.iter().map(follow));
    runtime.block_on(try_join_all(logs.iter().map(|log| log.append(format!("for {}", log.name()))))).unwrap();
    for (log, mut lines) in logs.iter().zip(followers) {
        let record = lines.find(|line| line.contains("\"number\"") || line.contains("problem")).unwrap();
        assert!(record.contains(&format!("\"for {}\"", log.name())), "{record}");
    }
}
