//! Starting before the log, stopping with calls in flight, panics, and crashes during commands.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use flexlog_client::{Client, Tag};
use flexlog_edge::record::{self, Home};
use flexlog_testkit::free_port;
use rustix::process::Signal;

use crate::fixture::{ANY, Fixture, Process, Response, deploy, edge, greeter, request, run, status, until};

const PAUSE: [&str; 1] = ["--allow-pause"];

/// A module whose function `slow` declares that it writes the key `k`, pauses, and writes it.
fn slow_module(fixture: &Fixture, millis: u32) -> PathBuf {
    let text = format!(
        r#"(module
            (import "edge1" "put" (func $put (param i32 i32 i32 i32)))
            (import "edge1" "will_write" (func $will_write (param i32 i32)))
            (import "edge1" "reply" (func $reply (param i32 i32)))
            (import "edge1_bench" "pause" (func $pause (param i32)))
            (memory (export "memory") 1)
            (data (i32.const 0) "\01\00\00\00\01\00\00\00k")
            (data (i32.const 100) "\c8\00\00\00\00\00\00\00\02\00\00\00ok")
            (func $ok (export "edge1:quick") (call $reply (i32.const 100) (i32.const 14)))
            (func (export "edge1:slow")
                (call $will_write (i32.const 0) (i32.const 9))
                (call $pause (i32.const {millis}))
                (call $put (i32.const 8) (i32.const 1) (i32.const 8) (i32.const 1))
                (call $ok)))"#
    );
    fixture.file("d.wasm", &wat::parse_str(text).unwrap())
}

fn calls_at(primary: &Process) -> f64 {
    primary.metric("waiting_calls") + primary.metric("edge_intents")
}

/// Calls `slow`, and returns once the primary has the call.
fn start_slow_call(edge: &Process, primary: &Process) -> JoinHandle<Option<Response>> {
    let address = edge.address().to_owned();
    until("earlier calls are over", || calls_at(primary) == 0.0);
    let call = thread::spawn(move || request(&address, "POST /d/slow", "", b""));
    until("the call is in flight", || calls_at(primary) > 0.0 || call.is_finished());
    call
}

#[test]
fn a_stopping_edge_answers_its_calls_and_delivers_their_writes() {
    let fixture = Fixture::new();
    let primary = fixture.primary(&PAUSE);
    // Longer than the other servers wait for open requests.
    deploy(primary.address(), "d", slow_module(&fixture, 3000), &PAUSE).unwrap();
    // On an overloaded machine the primary may finish the intent first.
    let is_delivered = (0..3).any(|_| {
        let mut edge = edge(primary.address(), &["--allow-pause", "--rtt", "200ms"]);
        edge.warm("/d/quick");
        let call = start_slow_call(&edge, &primary);
        edge.signal(Signal::TERM);
        until("the edge refuses connections", || TcpStream::connect(edge.address()).is_err());
        call.join().unwrap().unwrap().assert_matches(200, "ok");
        edge.assert_exits_cleanly();
        assert_eq!(run(&["get", "d", "k", "--primary", primary.address()]).unwrap(), "k");
        primary.events("intent_done") > 0.0
    });
    assert!(is_delivered);
}

#[test]
fn a_call_that_has_waited_in_a_frozen_edge_is_not_executed() {
    let fixture = Fixture::new();
    let primary = fixture.primary(&PAUSE);
    deploy(primary.address(), "d", slow_module(&fixture, 0), &PAUSE).unwrap();
    let edge = edge(primary.address(), &PAUSE);
    edge.warm("/d/quick");

    edge.signal(Signal::STOP);
    let mut user = TcpStream::connect(edge.address()).unwrap();
    user.write_all(b"POST /d/slow HTTP/1.1\r\nhost: localhost\r\ncontent-length: 0\r\n\r\n").unwrap();
    // The length of the freeze.
    thread::sleep(Duration::from_secs(2));
    edge.signal(Signal::CONT);
    let mut response = String::new();
    user.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.1 503") && response.contains("nothing was written"), "{response}");
    assert!(run(&["get", "d", "k", "--primary", primary.address()]).is_err());
    until("the edge serves again", || edge.post("/d/slow").status == 200);
}

#[test]
fn an_edge_is_unready_during_its_stop_delay_and_a_second_signal_ends_it() {
    let mut edge = edge("127.0.0.1:1", &["--stop-delay-seconds", "1000"]);
    edge.signal(Signal::TERM);
    until("the edge is not ready", || edge.post("/~ready").body.contains("it is stopping"));
    assert_eq!(request(edge.printed_value("metrics"), "GET /ready", "", b"").unwrap().status, 503);
    assert_eq!(edge.end(Signal::INT).0.code(), Some(1));
}

#[test]
fn dev_answers_its_calls_when_it_stops() {
    let fixture = Fixture::new();
    let mut dev = fixture.dev(&slow_module(&fixture, 3000), &PAUSE);
    dev.warm("/d/quick");
    let call = start_slow_call(&dev, &dev);
    dev.signal(Signal::INT);
    call.join().unwrap().unwrap().assert_matches(200, "ok");
    dev.assert_exits_cleanly();
}

#[test]
fn a_stopping_primary_hands_over_or_else_finishes_its_calls() {
    let fixture = Fixture::new();
    let first = fixture.primary(&PAUSE);
    deploy(first.address(), "d", slow_module(&fixture, 2000), &PAUSE).unwrap();
    let second = fixture.primary(&PAUSE);
    // Without the import `pause` the edge cannot compile the module, so all calls run at a primary.
    let edge = edge(&[first.address(), second.address()].join(","), &[]);
    let mut primaries = vec![first, second];
    while !primaries.is_empty() {
        until("the domain serves calls", || edge.post("/d/quick").status == 200);
        let leader = until("a primary leads", || primaries.iter().position(|primary| primary.metric("leading") == 1.0));
        let mut leader = primaries.remove(leader);
        let call = start_slow_call(&edge, &leader);
        leader.signal(Signal::TERM);
        call.join().unwrap().unwrap().assert_matches(200, "ok");
        leader.assert_exits_cleanly();
    }
}

#[test]
fn a_primary_waits_for_its_log() {
    let mut fixture = Fixture::new();
    fixture.log.take().unwrap().stop();
    let metrics = format!("127.0.0.1:{}", free_port());
    let args = ["primary", "--cluster", &fixture.address, "--listen", ANY];
    let mut stopped = Process::launch(&args);
    let mut primary = Process::launch(&[&args[..], &["--metrics", &metrics]].concat());
    stopped.await_log("waiting for the log");
    stopped.signal(Signal::TERM);
    stopped.assert_exits_cleanly();
    primary.await_log("waiting for the log");
    assert_eq!(request(&metrics, "GET /ready", "", b"").unwrap().status, 503);
    assert_eq!(request(&metrics, "GET /health", "", b"").unwrap().status, 200);
    fixture.start_log();
    primary.wait_until_ready();
    assert_eq!(request(&metrics, "GET /ready", "", b"").unwrap().status, 200);
    fixture.deploy_greeter(primary.address(), "d", "hi");
}

#[test]
#[cfg(debug_assertions)]
fn a_domain_recovers_from_a_panic_in_each_of_its_tasks() {
    let fixture = Fixture::new();
    let start = |args: &[&str]| {
        let mut command = crate::fixture::command(&[args, &["--listen", ANY, "--metrics", ANY]].concat());
        command.env("FLEXLOG_EDGE_TEST_PANICS", "1");
        Process::of(command)
    };
    let primary = start(&["primary", "--cluster", &fixture.address]);
    let edge = start(&["edge", "--primary", primary.address()]);
    fixture.deploy_greeter(primary.address(), "d", "hi");
    fixture.deploy_greeter(primary.address(), "e", "other");
    edge.warm("/d/hello");
    for (place, at_edge, at_primary) in
        [("run", 1.0, 1.0), ("connection", 1.0, 2.0), ("leader", 1.0, 3.0), ("link", 2.0, 3.0)]
    {
        // The module has no such function, so a call that survives the panic gets 404.
        let expected = if place == "link" { 504 } else { 404 };
        assert_eq!(edge.post(&format!("/d/panic-{place}")).status, expected, "{place}");
        assert_eq!((edge.events("panic"), primary.events("panic")), (at_edge, at_primary), "{place}");
        edge.post("/e/hello").assert_matches(200, "other");
        edge.warm("/d/hello").assert_matches(200, "hi");
    }
    primary.await_log(r#"domain="d" cause="injected at leader""#);
}

#[test]
fn a_deletion_that_a_crash_interrupted_is_completed() {
    let fixture = Fixture::new();
    let primary = fixture.primary(&[]);
    fixture.deploy_greeter(primary.address(), "d", "hi");
    let home = Home { color: status(primary.address())["color"].as_str().unwrap().to_owned(), site: String::new() };
    drop(primary);
    // The state that a primary leaves if it is killed after deleting the first color.
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let client = runtime.block_on(Client::connect(&fixture.address)).unwrap();
    runtime.block_on(async {
        let registry = client.existing_color("edge.domains").await.unwrap();
        registry.tag(Tag::new("d").unwrap()).append(record::encode(&("d", &home))).await.unwrap();
        assert!(client.delete_color(&home.color).await.unwrap());
    });
    let primary = fixture.primary(&[]);
    assert_eq!(run(&["status", "--primary", primary.address()]).unwrap(), "");
    until("the other color is deleted", || {
        runtime.block_on(client.existing_color(&home.state_color())).is_err_and(|error| error.is_no_such_color())
    });
    fixture.deploy_greeter(primary.address(), "d", "again");
}

#[test]
fn an_unfinished_import_takes_no_calls_and_is_resumed() {
    let fixture = Fixture::new();
    let file = fixture.folder.path().join("export").to_str().unwrap().to_owned();
    let primary = fixture.primary(&[]);
    // A custom section of 2^20 bytes, with an empty name.
    let module = [greeter("hi", 0), vec![0, 0x80, 0x80, 0x40], vec![0; 1 << 20]].concat();
    deploy(primary.address(), "d", fixture.file("d.wasm", &module), &[]).unwrap();
    run(&["put", "d", "key", "value", "--primary", primary.address()]).unwrap();
    run(&["export", "d", &file, "--primary", primary.address()]).unwrap();

    // The module alone fills this domain, so the import stops at the first key.
    let other = Fixture::new();
    let failing = other.primary(&["--domain-mib", "1"]);
    let at = failing.address();
    let error = run(&["import", "d", &file, "--primary", at]).unwrap_err();
    assert!(error.contains("until the same import is run again"), "{error}");
    edge(at, &[]).post("/d/hello").assert_matches(503, "being imported");
    assert!(run(&["status", "--primary", at]).unwrap_err().contains("'d' has a problem"));
    assert!(run(&["export", "d", "--primary", at]).unwrap_err().contains("being imported"));
    drop(failing);

    let restarted = other.primary(&[]);
    let at = restarted.address();
    until("the import succeeds", || run(&["import", "d", &file, "--primary", at]));
    edge(at, &[]).post("/d/hello").assert_matches(200, "hi");
    assert_eq!(run(&["list", "d", "--primary", at]).unwrap(), "key\n");
}
