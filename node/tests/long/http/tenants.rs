//! Idempotency keys, tag slots and rate limits with several tenants.

use std::mem::discriminant;
use std::thread;

use flexlog_client::{Client, ColorSpec};
use flexlog_net::{ClientConnection, tcp};
use flexlog_protocol::access::AccessRequest;
use flexlog_protocol::api::{Answer, AppendRefusal, AppendRequest, Hello, Request};
use flexlog_protocol::{Append, ClusterId, Condition, Record, SeqNum, Tag, Token};
use flexlog_testkit::json_lines;
use serde_json::{Value, json};

use super::curl::Curl;
use super::{Node, PATIENCE, place, ports, until};

/// The admin of a cluster with rights.
struct Admin<'a> {
    node: &'a Node,
    token: String,
}

impl<'a> Admin<'a> {
    fn enable(node: &'a Node) -> Self {
        Self { node, token: node.run(&["rights", "enable"]).trim().to_owned() }
    }

    fn run(&self, words: &str) -> String {
        self.node.run(&words.split(' ').chain(["--token", &self.token]).collect::<Vec<_>>())
    }

    fn json(&self, words: &str) -> Value {
        json_lines(&self.run(&format!("{words} --json"))).remove(0)
    }

    fn curl(&self) -> Curl {
        self.node.header(&format!("Authorization: Bearer {}", self.token))
    }

    /// The authorization header of a new principal that may only append.
    fn producer(&self, name: &str) -> String {
        self.producer_of(name, &["*"])
    }

    fn producer_of(&self, name: &str, prefixes: &[&str]) -> String {
        prefixes.iter().for_each(|prefix| _ = self.run(&format!("role grant {name} append {prefix}")));
        format!("Authorization: Bearer {}", self.run(&format!("token create {name}")).trim())
    }
}

#[test]
fn a_producer_that_cannot_read_gets_only_its_own_body_acknowledged_at_any_node_and_after_trims() {
    let Some(folder) = place() else { return };
    let nodes = ports::processes(&ports::plan(false).write(folder.path()));
    let admin = Admin::enable(&nodes[0]);
    let producer = admin.producer("shop");
    for (color, tags, body) in [("plain", 0, "c"), ("one", 7, "c"), ("inline", 0, "a\nb\nc"), ("indexed", 7, "a\nb\nc")]
    {
        let query: String = (0..tags).map(|tag| format!("&tag={tag}")).collect();
        let path = format!("/v1/colors/{color}/lines?if_none=0{query}");
        let send = |node: &Node, body: &str| node.header(&producer).header("Idempotency-Key: k").post(&path, body);
        admin.curl().post(&format!("/v1/colors/{color}/lines"), "theirs\ntheirs").ok();
        let first = send(&nodes[1], body).ok();
        for (trimmed, node) in (1..=body.lines().count()).zip(&nodes) {
            admin.curl().post(&format!("/v1/colors/{color}/trim?upto=1.{trimmed}"), "").ok();
            assert_eq!(send(node, body).ok(), first, "{color}, trimmed up to {trimmed}");
            for other in ["x", "c", "b\nc", "x\nb\nc", "theirs\na\nb\nc"].into_iter().filter(|other| *other != body) {
                send(node, other).problem("key_reused");
            }
        }
        // The command does not free keys, so the shard does.
        admin.run(&format!("trim {color} {}", first["last"].as_str().unwrap()));
        until(|| admin.json(&format!("info {color}"))["tags"] == tags);
    }
}

#[test]
fn a_key_refuses_another_time_or_another_spelling_of_a_tag() {
    let Some(folder) = place() else { return };
    let node = Node::up(folder.path(), &[]);
    let send = |tag: &str, year: u32| {
        let record = |tag, year| format!(r#"{{"data":"x","tags":["{tag}"],"time":"{year}-01-01T00:00:00Z"}}"#);
        let body = format!(r#"{{"records":[{},{}]}}"#, record(tag, year), record("last", 2020));
        node.header("Idempotency-Key: k").post("/v1/colors/a/batch?keep_time=true", &body)
    };
    send("\u{fc}", 2020).ok();
    assert!(send("\u{fc}", 2020).is_replay());
    send("\u{fc}", 2021).problem("key_reused");
    send("u\u{308}", 2020).problem("key_reused");
}

#[test]
fn a_key_holds_after_a_move_and_ends_with_its_records() {
    let Some(folder) = place() else { return };
    let node = Node::up(folder.path(), &["--shards", "2"]);
    let admin = Admin::enable(&node);
    let producer = node.header(&admin.producer("shop")).header("Idempotency-Key: k");
    let send = |body: &str| producer.post("/v1/colors/a/lines", body);
    let first = send("one\ntwo").ok();
    let trim = |end: &str| admin.run(&format!("trim a {}", first[end].as_str().unwrap()));
    trim("first");
    admin.run("color move a --shard 2");
    assert_eq!(send("one\ntwo").ok(), first);
    send("1\ntwo").problem("key_reused");
    trim("last");
    assert!(!send("new").is_replay());
    assert_eq!(admin.curl().get("/v1/colors/a/records").ok()["records"][0]["data"], "new");
}

#[test]
fn every_port_refuses_at_once_what_a_limit_would_delay_and_says_for_how_long() {
    let Some(folder) = place() else { return };
    let nodes = ports::processes(&ports::plan(false).write(folder.path()));
    let admin = Admin::enable(&nodes[0]);
    let producer = admin.producer("shop");
    nodes.iter().for_each(|node| _ = node.header(&producer).post("/v1/colors/logs/records", "x").ok());
    admin.run("limit set --prefix logs --rate 4");
    let send = || nodes[0].header(&producer).post("/v1/colors/logs/lines", "x\n".repeat(4000)).status;
    let mut statuses = thread::scope(|scope| [(); 4].map(|()| scope.spawn(send)).map(|it| it.join().unwrap()));
    statuses.sort_unstable();
    assert_eq!(statuses, [200, 429, 429, 429]);
    for node in &nodes {
        let refused = node.header(&producer).post("/v1/colors/logs/records", "x");
        assert_eq!(refused.problem("over_limit")["outcome_unknown"], false);
        assert!((800..=1000).contains(&refused.headers["retry-after"].parse::<u32>().unwrap()), "{refused:?}");
        node.header(&producer).post("/v1/colors/pay/records", "x").ok();
    }
}

/// Sends a request, and returns its first answer that is not a keep-alive or a report.
async fn ask(connection: &mut ClientConnection, request: Request) -> Answer {
    connection.sender.send(&mut vec![request]).await.unwrap();
    loop {
        let mut answers = Vec::new();
        assert!(connection.receiver.recv(&mut answers).await.unwrap());
        if let Some(answer) = answers
            .into_iter()
            .find(|it| !matches!(it, Answer::Pong { .. } | Answer::Aux { .. } | Answer::AppendNotice(_)))
        {
            return answer;
        }
    }
}

/// A connection with a session, and an append for it. Its condition is false, so its tag stays new, like that of an
/// append that is not numbered yet.
async fn void_append(node: &Node, secret: &str) -> (ClientConnection, Request) {
    let client = Client::builder().token(secret).connect(&node.address).await.unwrap();
    let info = client.ensure_color(ColorSpec::new("another")).await.unwrap();
    let shard = info.shards[0].shard;
    let mut connection: ClientConnection =
        tcp::connect(&node.address, &Hello::client(ClusterId::default()), PATIENCE).await.unwrap();
    let authenticate = Request::Access { id: 1, request: AccessRequest::Authenticate(secret.to_owned().into()) };
    connection.sender.send(&mut vec![authenticate]).await.unwrap();
    let opened =
        ask(&mut connection, Request::OpenSession { id: 2, shard, nonce: uuid::Uuid::from_u128(1), early: false })
            .await;
    let Answer::SessionOpened { session, .. } = opened else { panic!("{opened:?}") };
    let records = vec![Record::with_tags("x", vec![Tag::new("resent").unwrap()]).unwrap()];
    let append = Append::new(Token { shard, session, seq: 1 }, info.color, Some(Condition::Tail(SeqNum::MIN)), records);
    let members = info.shards[0].view.members.to_vec();
    let request = AppendRequest { shard, session, low: 1, members, appends: vec![append.unwrap().into()] };
    (connection, Request::Append(request.into()))
}

#[tokio::test]
async fn a_tenant_that_uses_up_its_tags_leaves_slots_for_others_and_is_named() {
    let Some(folder) = place() else { return };
    let node = Node::up(folder.path(), &["--tag-memory", "128MiB"]);
    let admin = Admin::enable(&node);
    let headers = [admin.producer_of("greedy", &["hoard", "another"]), admin.producer_of("modest", &["pay"])];
    let [greedy, modest] = headers.each_ref().map(|header| node.header(header));
    let (mut connection, append) = void_append(&node, admin.run("token create greedy").trim()).await;
    let first_answer = ask(&mut connection, append.clone()).await;
    let batch = |nth: u32| {
        let record = |n| json!({ "data": "", "tags": (0..8).map(|it| format!("{nth}.{n}.{it}")).collect::<Vec<_>>() });
        json!({ "records": (0..4096).map(record).collect::<Vec<_>>() }).to_string()
    };
    // The last batch fits once the void append's tag has stopped counting.
    (0..24).for_each(|nth| until(|| greedy.post("/v1/colors/hoard/batch", batch(nth)).status == 200));
    let resent = ask(&mut connection, append).await;
    assert_eq!(discriminant(&resent), discriminant(&first_answer), "{resent:?}");
    assert!(!matches!(resent, Answer::AppendRefused { why: AppendRefusal::TagsFull, .. }));
    greedy.post("/v1/colors/another/records?tag=new", "x").problem("full");
    greedy.post("/v1/colors/hoard/records?tag=0.0.0", "x").ok();
    modest.header("Idempotency-Key: k").post("/v1/colors/pay/records?tag=new", "x").ok();
    assert_eq!(admin.json("info hoard")["tags"], 786_432);
    assert!(admin.run("status --check").contains("color 'hoard' has 786432"));

    drop((connection, node));
    let node = Node::up(folder.path(), &["--tag-memory", "128MiB"]);
    let [greedy, modest] = headers.map(|header| node.header(&header));
    greedy.post("/v1/colors/another/records?tag=new", "x").problem("full");
    modest.post("/v1/colors/pay/batch", batch(0)).ok();
}

#[test]
fn the_audit_log_has_the_address_of_each_caller() {
    let Some(folder) = place() else { return };
    let node = Node::up(folder.path(), &[]);
    let admin = Admin::enable(&node);
    let shop = node.header(&admin.producer("shop"));
    shop.with(&["--interface", "127.0.0.2"]).post("/v1/colors/a%2Fb/records", "x").ok();
    shop.with(&["--interface", "127.0.0.3"]).get("/v1/colors/a%2Fb/records").problem("denied");
    let entries = json_lines(&admin.run("audit --principal shop --json"));
    for expected in [["127.0.0.2", "http-post", "a/b", "allowed"], ["127.0.0.3", "http-get", "a/b", "denied"]] {
        let matches = |entry: &Value| ["from", "action", "color", "outcome"].map(|it| entry[it].clone()) == expected;
        assert!(entries.iter().any(matches), "{expected:?}: {entries:?}");
    }
}
