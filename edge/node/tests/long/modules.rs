//! Invalid modules, and functions that fail.

use std::collections::VecDeque;
use std::io::Write;
use std::net::TcpStream;

use crate::fixture::{Fixture, deploy, edge, hotel, request, run, until};

/// A module whose function `hello` replies with `word`, and whose others each write the key `k` before they fail.
fn failing_module(word: &str, padding: usize) -> Vec<u8> {
    let failures = [
        ("spin", "(loop (br 0))"),
        (
            "fill",
            "(drop (memory.grow (i32.const 900)))
             (loop (memory.fill (i32.const 0) (i32.const 1) (i32.const 50000000)) (br 0))",
        ),
        ("grow", "(loop (drop (memory.grow (i32.const 1))) (br 0))"),
        ("panic", "(call $log (i32.const 200) (i32.const 7)) unreachable"),
        ("divide", "(drop (i32.div_u (i32.const 1) (i32.const 0)))"),
        ("recurse", "(call $deep)"),
        ("no_reply", ""),
        ("outside", "(call $reply (i32.const -8) (i32.const 100))"),
        ("large", "(call $put (i32.const 0) (i32.const 1) (i32.const 0) (i32.const 262145))"),
        ("system", "(drop (call $get (i32.const 1) (i32.const 5)))"),
        ("late", "(call $will_write (i32.const 300) (i32.const 4)) (drop (call $get (i32.const 2) (i32.const 4)))"),
        ("status", "(call $reply (i32.const 300) (i32.const 12))"),
    ];
    let put = "(call $put (i32.const 0) (i32.const 1) (i32.const 0) (i32.const 1))";
    let failures =
        failures.map(|(name, failure)| format!(r#"(func (export "edge1:{name}") {put} {failure})"#)).concat();
    let text = format!(
        r#"(module
            (import "edge1" "get" (func $get (param i32 i32) (result i32)))
            (import "edge1" "put" (func $put (param i32 i32 i32 i32)))
            (import "edge1" "will_write" (func $will_write (param i32 i32)))
            (import "edge1" "reply" (func $reply (param i32 i32)))
            (import "edge1" "log" (func $log (param i32 i32)))
            (memory (export "memory") 16)
            (data (i32.const 0) "k~code")
            (data (i32.const 100) "\c8\00\00\00\00\00\00\00\03\00\00\00{word}")
            (data (i32.const 200) "why\0anot")
            (data (i32.const 1000) "{}")
            (func $deep (call $deep))
            (func (export "edge1:hello") (call $reply (i32.const 100) (i32.const 15)))
            {failures})"#,
        "x".repeat(padding)
    );
    wat::parse_str(text).unwrap()
}

#[test]
fn a_failing_function_writes_nothing_and_affects_no_other() {
    let fixture = Fixture::new();
    let primary = fixture.primary(&[]);
    let at = primary.address();
    let edge = edge(at, &[]);
    deploy(at, "d", fixture.file("d.wasm", &failing_module("one", 0)), &["--fuel", "100000000"]).unwrap();
    edge.warm("/d/hello").assert_matches(200, "one");
    for (function, why) in [
        ("spin", "ran out of fuel"),
        ("fill", "ran out of fuel"),
        ("grow", "more than 64 MiB"),
        ("panic", "panicked"),
        ("divide", "divide by zero"),
        ("recurse", "ran out of stack"),
        ("no_reply", "without a reply"),
        ("outside", "outside its memory"),
        ("large", "into one value"),
        ("system", "begins with ~"),
        ("late", "after will_write"),
        ("status", "HTTP does not have"),
    ] {
        edge.post(&format!("/d/{function}")).assert_matches(500, why);
        edge.post("/d/hello").assert_matches(200, "one");
    }
    assert!(run(&["get", "d", "k", "--primary", at]).unwrap_err().contains("has no value"));
    assert_eq!(primary.metric("intent_finished"), 1.0);
    edge.await_log(r#"function="panic" line="why\nnot""#);

    // A deployment is a write: the next call sees it. This module has three parts, which go with its history.
    deploy(at, "d", fixture.file("d.wasm", &failing_module("two", 600_000)), &[]).unwrap();
    edge.post("/d/hello").assert_matches(200, "two");
    edge.warm("/d/hello").assert_matches(200, "two");
    for word in ["a", "b", "c", "d"] {
        fixture.deploy_greeter(at, "d", word);
        assert_eq!(edge.post("/d/hello").body, word);
    }
    until("the parts are gone", || (primary.metric("data_bytes") < 10_000.0).then_some(()));
}

#[test]
fn an_invalid_or_nondeterministic_module_is_refused_before_anything_is_sent() {
    let fixture = Fixture::new();
    let module = |inner: &str| wat::parse_str(format!(r#"(module {inner} (func (export "edge1:f")))"#)).unwrap();
    let memory = r#"(memory (export "memory") 1)"#;
    let relaxed = "(func (param v128) (result v128) (i32x4.relaxed_trunc_f32x4_s (local.get 0)))";
    for (bytes, why) in [
        (Vec::new(), "is not a core WebAssembly module"),
        (b"fn main() {}".to_vec(), "is not a core WebAssembly module"),
        (std::fs::read(hotel()).unwrap()[..999].to_vec(), "is damaged"),
        (vec![0; 4_000_001], "more than 4000000 bytes"),
        (module(""), "no memory"),
        (module(&format!(r#"(import "wasi_snapshot_preview1" "random_get" (func)) {memory}"#)), "random_get"),
        (module(&format!(r#"(import "edge1_bench" "pause" (func (param i32))) {memory}"#)), "must be deterministic"),
        (module(&format!("{memory} {relaxed}")), "not deterministic"),
        (module(r#"(memory (export "memory") 1 1 shared)"#), "not deterministic"),
        (module(r#"(memory (export "memory") 1025)"#), "too large"),
    ] {
        let error = deploy(&fixture.address, "d", fixture.file("d.wasm", &bytes), &[]).unwrap_err();
        assert!(error.contains("d.wasm") && error.contains(why), "not '{why}': {error}");
    }
    let error = deploy(&fixture.address, "d", fixture.file("d.wasm", &module(memory)), &[]).unwrap_err();
    assert!(error.contains("no connection to a primary"), "{error}");
}

#[test]
fn dev_reports_a_function_whose_runs_differ() {
    let fixture = Fixture::new();
    let module = wat::parse_str(
        r#"(module
            (import "edge1_bench" "chance" (func $chance (result i64)))
            (import "edge1" "reply" (func $reply (param i32 i32)))
            (memory (export "memory") 1)
            (data (i32.const 0) "\c8\00\00\00\00\00\00\00\08\00\00\00")
            (func (export "edge1:roll") (i64.store (i32.const 12) (call $chance))
                (call $reply (i32.const 0) (i32.const 20))))"#,
    );
    let dev = fixture.dev(&fixture.file("random.wasm", &module.unwrap()), &["--allow-pause"]);
    dev.post("/random/roll").assert_matches(200, "");
    let is_report = |line: &str| line.contains("different results") && line.contains(r#"function="roll""#);
    until("the difference is logged", || dev.log().lines().any(is_report).then_some(()));
}

#[test]
fn a_runaway_function_does_not_block_a_deployment() {
    let fixture = Fixture::new();
    let primary = fixture.primary(&["--runs", "1"]);
    let at = primary.address();
    let edge = edge(at, &[]);
    deploy(at, "d", fixture.file("d.wasm", &failing_module("one", 0)), &["--fuel", "20000000000"]).unwrap();
    let address = edge.address().to_owned();
    let user = std::thread::spawn(move || request(&address, "POST /d/spin", "", b""));
    until("the call runs", || (primary.metric("waiting_calls") == 1.0).then_some(()));
    deploy(at, "d", fixture.file("d.wasm", &failing_module("two", 0)), &[]).unwrap();
    assert_eq!(primary.metric("runs_total"), 0.0);
    drop(edge);
    assert_eq!(user.join().unwrap(), None);
}

#[test]
fn busy_domains_that_fill_the_pool_do_not_starve_another() {
    // `hold` keeps its slot, and takes no processor time.
    let text = r#"(module
        (import "edge1_bench" "pause" (func $pause (param i32)))
        (memory (export "memory") 1)
        (func (export "edge1:hold") (call $pause (i32.const 3600000))))"#;
    let fixture = Fixture::new();
    // The pool has 12 slots.
    let primary = fixture.primary(&["--allow-pause", "--runs", "8"]);
    // Without the import `pause` the edge passes these calls on.
    let at = primary.address();
    let edge = edge(at, &[]);
    let file = fixture.file("hold.wasm", &wat::parse_str(text).unwrap());
    deploy(at, "d", fixture.file("d.wasm", &failing_module("one", 0)), &[]).unwrap();
    let busy = ["a", "b"];
    for domain in busy {
        deploy(at, domain, &file, &["--allow-pause"]).unwrap();
    }
    // On an overloaded machine some calls get 503, so more are sent until there are enough.
    let mut held = VecDeque::new();
    until("the pool is full", || {
        held.truncate(64);
        for domain in busy {
            let mut stream = TcpStream::connect(edge.address()).unwrap();
            write!(stream, "GET /{domain}/hold HTTP/1.1\r\nhost: localhost\r\n\r\n").unwrap();
            held.push_front(stream);
        }
        busy.iter().all(|domain| primary.metric(&format!(r#"waiting_calls{{domain="{domain}""#)) >= 8.0)
    });
    let answer =
        |path| until("the call is answered", || Some(edge.post(path)).filter(|response| response.status <= 500));
    // The edge has not compiled the module yet, so the primary runs the first call.
    let first = answer("/d/grow");
    first.assert_matches(500, "more than 64 MiB");
    assert!(!first.is_speculative());
    answer("/d/hello").assert_matches(200, "one");
}
