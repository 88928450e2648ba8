//! New clients of existing colors, at nodes that have no metadata leader.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;

use flexlog_client::{Client, Event, PrevOutcome, SeqNum};
use flexlog_testkit::nodes::{Nodes, Plan};
use flexlog_testkit::wait::PATIENCE;
use flexlog_testkit::{free_addresses, http, outcome, text, turn};

use crate::kafka::client::*;

/// One node, as the holder of a token uses it.
struct Entrance<'a> {
    nodes: &'a Nodes,
    node: usize,
    kafka: &'a str,
    token: &'a str,
}

impl Entrance<'_> {
    fn run(&self, words: &str, input: &str) -> Result<String, String> {
        let mut command = self.nodes.command_at(&self.nodes.address(self.node), &Vec::from_iter(words.split(' ')));
        command.env("FLEXLOG_TOKEN", self.token);
        outcome(command, input)
    }

    fn use_command(&self) {
        self.run("append shop/command --header k=v", "tea\n").unwrap();
        assert_eq!(self.run("read shop/command", "").unwrap(), "tea\n");
        let denied = self.run("append salaries", "1\n").unwrap_err();
        assert!(denied.contains("permission denied"), "{denied}");
    }

    async fn use_library(&self) {
        let client = Client::builder().token(self.token).connect(self.nodes.address(self.node)).await.unwrap();
        let missing = client.existing_color("shop/missing").await.unwrap_err();
        assert!(!missing.is_no_such_color(), "{missing}");
        let log = client.color("shop/library").await.unwrap();
        let mut events = log.subscribe(SeqNum::MIN);
        let appended = log.append("tea").await.unwrap();
        loop {
            if let Event::Record { number, .. } = events.next().await.unwrap().unwrap() {
                assert_eq!(number, appended);
                break;
            }
        }
    }

    fn use_http(&self) {
        let address = self.nodes.http(self.node);
        let login = format!("authorization: Bearer {}\r\n", self.token);
        let path = "/v1/colors/shop%2Fhttp";
        let keyed = format!("{login}idempotency-key: 1\r\n");
        let appended = http::request(&address, &format!("POST {path}/records"), &keyed, b"oolong").unwrap();
        assert_eq!(appended.status / 100, 2, "{}", text(&appended.body));
        let page = text(&http::request(&address, &format!("GET {path}/records"), &login, b"").unwrap().body);
        assert!(page.contains("oolong"), "{page}");

        let mut stream = TcpStream::connect(&address).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        write!(stream, "GET {path}/follow?from=0.0 HTTP/1.1\r\nhost: {address}\r\n{login}\r\n").unwrap();
        let mut lines = BufReader::new(stream).lines().map(Result::unwrap);
        assert_eq!(lines.next().unwrap(), "HTTP/1.1 200 OK");
        assert!(lines.take(50).any(|line| line.contains("oolong")));
    }

    fn log_in(&self) -> Kafka {
        let mut kafka = Kafka::connect(self.kafka);
        assert_eq!(kafka.call(1, &SaslHandshakeRequest::default().with_mechanism(s("PLAIN"))).error_code, 0);
        let login = SaslAuthenticateRequest::default().with_auth_bytes(format!("\0shop\0{}", self.token).into());
        assert_eq!(kafka.call(1, &login).error_code, 0);
        kafka
    }

    fn use_kafka(&self) {
        let mut kafka = self.log_in();
        assert_eq!(kafka.call(9, &MetadataRequest::default().with_topics(None)).topics.len(), 4);
        assert_eq!(kafka.call(9, &metadata_request("shop/kafka")).topics[0].error_code, 0);
        assert_eq!(kafka.produce("shop/kafka", batch((9, 0, 0), ["cake"])), Ok(1));
        assert_eq!(kafka.read_all("shop/kafka"), dense(0, ["tea", "cake"]));
    }

    async fn check_unsaved_offsets_hold_no_slot(&self) {
        let client = Client::builder().token(self.token).connect(self.nodes.address(self.node)).await.unwrap();
        let rows = client.existing_color("kafka.unsaved-offsets").await.unwrap();
        let PrevOutcome::Record { record, .. } = rows.read_prev(SeqNum::MAX).await.unwrap() else {
            panic!("no row was stored");
        };
        assert_eq!(rows.has_tag_slot(record.tags()[0].clone()).await, Some(false));
    }
}

#[test]
fn every_port_of_a_node_without_a_vote_serves_existing_colors_without_a_leader() {
    let _turn = turn();
    // Five nodes vote, and at least three of them have no replica.
    let nodes = Plan::new(6).prepare();
    let kafka = free_addresses(6);
    for node in nodes.all() {
        nodes.add_options(node, &["--kafka", &kafka[node], "--secret-file", nodes.secret_file().to_str().unwrap()]);
        nodes.restart(node);
        nodes.wait_until_listening(node);
    }
    let secret = std::fs::read_to_string(nodes.secret_file()).unwrap();
    let admin = Entrance { nodes: &nodes, node: 0, kafka: &kafka[0], token: secret.trim() };
    admin.run("cluster init --shards 1 --replicas 2 --timeout 5m", "").unwrap();
    let list = nodes.wait_until("the cluster has settled", || nodes.list().ok().filter(|list| list["settled"] == true));
    let listed = &list["nodes"];
    let is_idle_voter = |node: &usize| listed[*node]["voter"] == true && listed[*node]["replicas"] == 0;
    let frozen: Vec<usize> = nodes.all().filter(is_idle_voter).take(3).collect();
    assert_eq!(frozen.len(), 3, "{list}");

    // Most colors stay empty, so that no replica knows them.
    let admin = Entrance { node: frozen[0], ..admin };
    for color in ["shop/command", "shop/library", "shop/http", "salaries"] {
        nodes.wait_until("the color exists", || admin.run(&format!("color create {color}"), ""));
    }
    let first = admin.run("append shop/kafka", "tea\n").unwrap();
    nodes.wait_until("the Kafka ports have started", || admin.run("read kafka.unsaved-offsets", ""));
    admin.run("rights enable", "").unwrap();
    admin.run("role grant shop read,append shop/", "").unwrap();
    let token = admin.run("token create shop", "").unwrap();
    let entrance = |node: usize| Entrance { nodes: &nodes, node, kafka: &kafka[node], token: token.trim() };
    for node in &frozen {
        nodes.freeze(*node);
    }

    let shop = entrance(nodes.all().find(|node| listed[*node]["voter"] == false).unwrap());
    shop.use_command();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(shop.use_library());
    shop.use_http();
    shop.use_kafka();

    // The offsets survive a trim, and the only node that has used them.
    Entrance { node: shop.node, ..admin }.run(&format!("trim shop/kafka {}", first.trim()), "").unwrap();
    nodes.kill(shop.node);
    nodes.restart(shop.node);
    for node in &frozen {
        nodes.thaw(*node);
    }
    assert_eq!(entrance(admin.node).log_in().read_all("shop/kafka"), dense(1, ["cake"]));
    runtime.block_on(admin.check_unsaved_offsets_hold_no_slot());
}

#[test]
fn a_stale_copy_gives_no_record_to_a_deleted_or_moved_color() {
    let _turn = turn();
    let nodes = Plan::new(3).partitionable().start(&["--shards", "2"]);
    if nodes.net.is_none() {
        return;
    }
    let run = |at: &[usize], words: &str, input: &str| {
        let addresses = Vec::from_iter(at.iter().map(|node| nodes.address(*node))).join(",");
        outcome(nodes.command_at(&addresses, &Vec::from_iter(words.split(' '))), input)
    };
    for color in ["deleted", "moved", "recreated"] {
        run(&[0], &format!("append {color}"), "old\n").unwrap();
    }
    run(&[0], "color move moved --shard 1", "").unwrap();

    // Clients still reach the first node.
    for other in [1, 2] {
        nodes.block(0, other, true);
        nodes.block(other, 0, true);
    }
    for change in [
        "color delete deleted --yes",
        "color delete recreated --yes",
        "color create recreated",
        "color move moved --shard 2",
    ] {
        nodes.wait_until(change, || run(&[1, 2], change, ""));
    }

    run(&[0], "append deleted", "new\n").unwrap_err();
    run(&[0], "append moved", "new\n").unwrap();
    assert_eq!(run(&[1], "read moved", "").unwrap(), "old\nnew\n");
    // A client that knows another node gets that one's answer.
    run(&[0, 1], "append recreated", "new\n").unwrap();
    assert_eq!(run(&[1], "read recreated", "").unwrap(), "new\n");
}
