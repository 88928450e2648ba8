//! An append that is part of a sampled trace becomes a span, in the log and at a collector.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::path::Path;
use std::sync::mpsc;

use flexlog_client::{Client, Condition, Record, SeqNum};
use flexlog_testkit::{On, Server, folder, json_lines};
use serde_json::{Value, json};

use super::scrape::{PATIENCE, Port, up};

const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
const PARENT: &str = "00f067aa0ba902b7";

fn traced(flags: &str) -> Record {
    Record::new("abc").unwrap().with_trace_context(format!("00-{TRACE}-{PARENT}-{flags}").parse().unwrap())
}

fn start(folder: &Path, collector: &TcpListener) -> (Server, Port) {
    let port = Port::free();
    let mut command = up(folder, &port, &["--log-level", "flexlog_node::telemetry=debug", "--log-format", "json"]);
    command.env("OTEL_EXPORTER_OTLP_ENDPOINT", format!("http://{}", collector.local_addr().unwrap()));
    command.env("OTEL_EXPORTER_OTLP_HEADERS", "x-team=a%20b");
    (Server::spawn(command).unwrap(), port)
}

/// Answers every request with `status`, and hands on its head and its body.
fn collect(collector: TcpListener, status: &'static str) -> mpsc::Receiver<(String, Value)> {
    let (found, requests) = mpsc::channel();
    std::thread::spawn(move || {
        for stream in collector.incoming() {
            let (mut stream, mut head) = (BufReader::new(stream.unwrap()), String::new());
            while stream.read_line(&mut head).unwrap_or(0) > 2 {}
            let Some(length) = head.lines().find_map(|line| line.strip_prefix("content-length: ")) else { continue };
            let Ok(body) = serde_json::from_reader((&mut stream).take(length.parse().unwrap())) else { continue };
            let _ = found.send((head, body));
            let _ = write!(stream.get_mut(), "HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: 2\r\n\r\n{{}}");
        }
    });
    requests
}

#[tokio::test]
async fn a_sampled_append_is_a_child_of_its_context_and_others_leave_no_span() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let collector = TcpListener::bind("127.0.0.1:0").unwrap();
    let (server, port) = start(folder.path(), &collector);
    let requests = collect(collector, "200 OK");
    let log = Client::connect(server.address.clone()).await.unwrap().color("a").await.unwrap();
    log.append("no trace").await.unwrap();
    log.append_record(traced("00")).await.unwrap();
    let header = format!("traceparent: 00-{TRACE}-{PARENT}-01\r\n");
    let (_, answer) = port.ask("POST", "/v1/colors/a/records", &header, "abc").unwrap();
    let number = &serde_json::from_str::<Value>(&answer).unwrap()["number"];

    let spans = |body: &Value| body["resourceSpans"][0]["scopeSpans"][0]["spans"].as_array().unwrap().clone();
    let (head, body) = requests.recv_timeout(PATIENCE).unwrap();
    assert!(head.starts_with("POST /v1/traces ") && head.contains("x-team: a b\r\n"), "{head}");
    let [span] = &spans(&body)[..] else { panic!("{body}") };
    assert!(span["traceId"] == TRACE && span["parentSpanId"] == PARENT && span["spanId"] != PARENT, "{span}");
    let attribute = json!({"key": "flexlog.number", "value": {"stringValue": number}});
    assert!(span["attributes"].as_array().unwrap().contains(&attribute), "{span}");
    let nanos = |name: &str| span[name].as_str().unwrap().parse::<u64>().unwrap();
    assert!(nanos("startTimeUnixNano") < nanos("endTimeUnixNano"));
    port.until_metrics("the count", |scrape| scrape.sum("flexlog_spans_exported_total") == 1.0);

    log.append_if(traced("01"), Condition::Tail(SeqNum::MIN)).await.unwrap_err();
    let lines = json_lines(&server.terminate().1);
    let (_, body) = requests.recv_timeout(PATIENCE).unwrap();
    assert_eq!(spans(&body)[0]["status"], json!({"code": 2, "message": "condition"}), "sent before the process ends");
    let logged: Vec<&Value> = lines.iter().filter(|line| line["trace_id"] == TRACE).collect();
    assert!(logged.len() == 2 && logged[0]["span_id"] == span["spanId"] && logged[0]["number"] == *number, "{lines:?}");
}

#[tokio::test]
async fn a_collector_that_hangs_or_refuses_holds_no_append_up_and_every_span_is_accounted_for() {
    /// Fewer than a connection may have open, so that it is the queue that overflows.
    const APPENDS: usize = 200;
    let Some(folder) = folder(On::Tmpfs) else { return };
    let collector = TcpListener::bind("127.0.0.1:0").unwrap();
    let (server, port) = start(folder.path(), &collector);
    let log = Client::connect(server.address.clone()).await.unwrap().color("a").await.unwrap();
    let mut appended = 0;
    while port.scrape().sum("flexlog_spans_dropped_total{reason=overflow}") == 0.0 {
        let mut pending = Vec::new();
        for _ in 0..APPENDS {
            pending.push(log.submit(traced("01")).await.unwrap());
        }
        for pending in pending {
            pending.await.unwrap();
        }
        appended += APPENDS;
    }
    let _requests = collect(collector, "503 Service Unavailable");
    let scrape = port.until_metrics("all spans", |scrape| scrape.sum("flexlog_spans_dropped_total") >= appended as f64);
    assert_eq!(scrape.sum("flexlog_spans_exported_total"), 0.0);
    assert!(server.terminate().1.contains("it answered 503"));
}
