//! The command, HTTP and the client read committed records, unless they have the option `uncommitted`.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;

use async_trait::async_trait;
use flexlog_client::transport::{Answer, Connection, NetError, Receiver, Request, Sender};
use flexlog_client::{Client, ClientConnection, Connect, ConnectError, Hello, ReadOutcome, SeqNum, Tag};
use flexlog_net::tcp;
use flexlog_testkit::process::Process;
use flexlog_testkit::wait::PATIENCE;
use flexlog_testkit::{http, json_lines, text, until};
use serde_json::{Value, json};

use super::*;

const COMMITTED: &str = "before\nc1\nc2\n";

/// A node whose topic `t` has these records, of which the first and the last have the tag `x`:
///
/// ```text
/// 1.0     1.1 1.2    1.3 1.4  1.5     1.6 1.7  1.8
/// before  c1  c2     a1  a2   marker  o1  o2   after
///         committed  aborted          open
/// ```
struct Topic {
    up: Up,
    http: String,
    open: Transactional<'static>,
}

fn begin(up: &Up, id: &'static str, values: [&str; 2]) -> Transactional<'static> {
    let mut kafka = up.with_topic();
    let producer = kafka.call(4, &init_request(id, 3_600_000));
    let own = (id, producer.producer_id.0, producer.producer_epoch);
    kafka.call(3, &add_partitions_request(own, "t", &[0]));
    let records = values.map(|value| (value.to_owned(), Some(value.to_owned())));
    let request = produce_request("t", transactional_batch((own.1, own.2, 0), &records));
    kafka.send(9, &request.with_transactional_id(Some(s(id))));
    kafka.produced().unwrap();
    own
}

fn end(up: &Up, own: Transactional<'_>, is_committed: bool) {
    let mut kafka = up.connect();
    // A new connection is first told to retry.
    until("the transaction ends", || or_code(kafka.call(3, &end_request(own, is_committed)).error_code, ()));
    until("the transaction is finished", || {
        let stable = kafka.call(7, &list_offsets_request("t", LATEST).with_isolation_level(1));
        stable.topics[0].partitions[0].offset == kafka.offset("t", LATEST)
    });
}

impl Topic {
    fn start() -> Self {
        let folder = memory_folder();
        let [address, http] = free_addresses(2).try_into().unwrap();
        let options = ["--kafka", &address, "--http", &http, "--segment", "8MiB", "--area-limit", "64MiB"];
        let up = Up { server: Server::start_at(&folder.path().join("data"), "127.0.0.1:0", &options), address, folder };
        up.server.run_with(&["append", "t", "--tag", "x"], b"before\n");
        end(&up, begin(&up, "commits", ["c1", "c2"]), true);
        end(&up, begin(&up, "aborts", ["a1", "a2"]), false);
        let open = begin(&up, "stays open", ["o1", "o2"]);
        up.server.run_with(&["append", "t", "--tag", "x"], b"after\n");
        Self { up, http, open }
    }

    fn launch(&self, line: &str) -> Process {
        Process::launch(self.up.server.command(&Vec::from_iter(line.split(' '))))
    }

    /// The output of a command, which must end by itself. It may only name the open transaction.
    #[track_caller]
    fn run(&self, line: &str) -> String {
        let mut process = self.launch(line);
        process.exit_within(PATIENCE).unwrap();
        let (status, errors) = process.wait();
        let is_expected = errors.lines().all(|remark| remark.contains("t has an open Kafka transaction from 1.6 on"));
        assert!(status.success() && is_expected, "{line}: {status} {errors}");
        // Its output may still be in the pipe.
        process.prints(|_| false);
        process.output()
    }

    fn get(&self, route: &str) -> Value {
        let response = http::request(&self.http, &format!("GET /v1/colors/t/{route}"), "", b"").unwrap();
        assert!(response.head.contains("cache-control: no-store"), "an abort would not reach caches");
        json_lines(&text(&response.body)).remove(0)
    }

    /// The payloads of a page of committed records, and its `next`.
    fn page(&self, query: &str) -> Value {
        let page = self.get(&format!("records?{query}"));
        let records = page["records"].as_array().unwrap_or_else(|| panic!("{page}"));
        json!([Vec::from_iter(records.iter().map(|record| &record["data"])), page["next"]])
    }

    /// The payloads that a follower gets, with `caught-up` in its place.
    fn follow(&self, query: &str, headers: &str) -> impl Iterator<Item = String> + use<> {
        let mut stream = TcpStream::connect(&self.http).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        // HTTP/1.0 has no chunks.
        let line = format!("GET /v1/colors/t/follow?{query} HTTP/1.0");
        write!(stream, "{line}\r\nhost: {}\r\n{headers}\r\n", self.http).unwrap();
        BufReader::new(stream).lines().filter_map(|line| {
            let event: Value = serde_json::from_str(line.unwrap().strip_prefix("data: ")?).unwrap();
            Some(if event["next"].is_string() { "caught-up" } else { event["data"].as_str().unwrap() }.to_owned())
        })
    }
}

#[test]
fn the_command_reads_only_committed_records() {
    let topic = Topic::start();
    let server = &topic.up.server;
    assert_eq!(server.run(&["read", "t", "--uncommitted"]), "before\nc1\nc2\no1\no2\nafter\n");
    for (line, expected) in [
        ("read t", COMMITTED),
        ("read t 1.1", "c1\n"),
        ("read t --from 1.2 --to 1.7", "c2\n"),
        ("read t --to 1.4", COMMITTED),
        ("read t --from 1.3", ""),
        ("read t --from 1.7", ""),
        ("read t --tag x", "before\n"),
        ("tail t", COMMITTED),
        ("tail t -n 2", "c1\nc2\n"),
        ("tail t --tag x", "before\n"),
        ("tail t --cursor c", COMMITTED),
        ("tail t --cursor c", ""),
    ] {
        assert_eq!(topic.run(line), expected, "{line}");
    }
    assert_eq!(server.run(&["tail", "t", "--since", "1h", "--committed"]), COMMITTED);
    server.run_with(&["append", "plain"], b"p\n");
    assert_eq!(topic.run("tail t plain -n 1"), "t\tc2\nplain\tp\n");
    for (number, words) in [
        ("1.3", "aborted"),
        ("1.5", "aborted"),
        ("1.6", "open since 1.6: try again"),
        ("1.8", "open since 1.6: try again"),
        ("1.9", "its next number is 1.9"),
    ] {
        let errors = server.fails(&["read", "t", number], b"", 1);
        assert!(errors.contains(words), "{number}: {errors}");
    }
    server.run(&["color", "set", "t", "--compact", "--min-lag", "1h"]);
    assert_eq!(topic.run("read t"), COMMITTED);

    let follower = topic.launch("tail t --follow");
    assert!(follower.prints(|line| line.starts_with("c2")));
    end(&topic.up, topic.open, false);
    assert!(follower.prints(|line| line.starts_with("after")));
    assert_eq!(follower.output(), format!("{COMMITTED}after\n"));
    assert_eq!(topic.run("tail t --cursor c"), "after\n");
}

#[test]
fn http_reads_only_committed_records() {
    let topic = Topic::start();
    for (query, tail) in [("", "1.6"), ("committed=true", "1.6"), ("uncommitted=true", "1.9")] {
        assert_eq!(topic.get(&format!("tail?{query}")), json!({ "tail": tail }));
    }
    for query in ["uncommitted=yes", "uncommitted=true&committed=true"] {
        assert_eq!(topic.get(&format!("tail?{query}"))["code"], "bad_request");
    }
    assert_eq!(topic.page("from=1.3&uncommitted=true"), json!([["o1", "o2", "after"], "1.9"]));
    assert_eq!(topic.get("records/1.5?uncommitted=true")["code"], "hole", "a marker is never a record");
    assert_eq!(topic.page(""), json!([["before", "c1", "c2"], "1.3"]));
    assert_eq!(topic.page("from=1.3"), json!([[], "1.3"]));
    assert_eq!(topic.page("from=1.7"), json!([[], "1.7"]));
    assert_eq!(topic.page("last=2"), json!([["c1", "c2"], "1.3"]));
    assert_eq!(topic.page("tag=x"), json!([["before"], "1.1"]));

    let read = |number| topic.get(&format!("records/{number}?format=json"));
    assert_eq!(read("1.1")["data"], "c1");
    assert_eq!(topic.get("records/1.6?format=json&committed=false")["data"], "o1");
    for (number, code) in [("1.3", "hole"), ("1.5", "hole"), ("1.6", "not_yet"), ("1.9", "not_yet")] {
        let problem = read(number);
        assert_eq!(problem["code"], code, "{problem}");
        assert_eq!(problem["detail"].as_str().unwrap().contains("still open"), number == "1.6", "{problem}");
    }

    // A retry finds its first attempt behind the open transaction.
    let keyed = || {
        let response = http::request(&topic.http, "POST /v1/colors/t/records", "idempotency-key: k\r\n", b"keyed");
        json_lines(&text(&response.unwrap().body)).remove(0)
    };
    assert_eq!([keyed(), keyed()], [json!({ "number": "1.9" }), json!({ "number": "1.9" })]);

    let mut follower = topic.follow("last=2", "");
    assert_eq!(Vec::from_iter(follower.by_ref().take(3)), ["c1", "c2", "caught-up"]);
    let mut resumed = topic.follow("", "last-event-id: 1.6\r\n");
    assert_eq!(resumed.next().unwrap(), "caught-up");
    end(&topic.up, topic.open, true);
    assert_eq!(Vec::from_iter(follower.take(3)), ["o1", "o2", "after"]);
    assert_eq!(Vec::from_iter(resumed.take(2)), ["o2", "after"]);
    assert_eq!(topic.page("from=1.3"), json!([["o1", "o2", "after", "keyed"], "1.10"]));
}

/// A program's own transport, which has only the required methods, and passes all messages on.
struct Custom<T>(T);

#[async_trait]
impl Connect for Custom<String> {
    async fn connect(&self, hello: &Hello) -> Result<ClientConnection, ConnectError> {
        let Connection { sender, receiver, hello, peer } = tcp::connect(&self.0, hello, PATIENCE).await?;
        Ok(Connection { sender: Box::new(Custom(sender)), receiver: Box::new(Custom(receiver)), hello, peer })
    }

    fn address(&self) -> String {
        self.0.clone()
    }
}

#[async_trait]
impl Sender<Request> for Custom<Box<dyn Sender<Request>>> {
    async fn send(&mut self, batch: &mut Vec<Request>) -> Result<(), NetError> {
        self.0.send(batch).await
    }

    async fn finish(&mut self) -> Result<(), NetError> {
        self.0.finish().await
    }
}

#[async_trait]
impl Receiver<Answer> for Custom<Box<dyn Receiver<Answer>>> {
    async fn recv(&mut self, into: &mut Vec<Answer>) -> Result<bool, NetError> {
        self.0.recv(into).await
    }

    async fn discard(&mut self) {
        self.0.discard().await;
    }
}

#[tokio::test]
async fn a_custom_transport_reads_no_open_transaction() {
    let topic = Topic::start();
    let client = Client::builder().connect_with(Custom(topic.up.server.address.clone())).await.unwrap();
    let log = client.existing_color("t").await.unwrap();
    let open = log.read("1.6".parse().unwrap()).await.unwrap();
    assert!(matches!(open, ReadOutcome::NotYet { .. }), "{open:?}");
    let tagged = log.tag(Tag::new("x").unwrap()).read_all(SeqNum::MIN).await.unwrap();
    assert_eq!(Vec::from_iter(tagged.records.iter().map(|(_, record)| text(record.payload()))), ["before"]);
}
