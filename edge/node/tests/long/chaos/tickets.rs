//! A second domain for the chaos test, with listings, alarms and expiring keys.
//!
//! A call takes the ticket after the last one that it lists, so a listing that misses a key overwrites a ticket. It
//! also writes a key that expires, and sets an alarm that records how often it has fired.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::fixture::{run, until};

pub const DOMAIN: &str = "tickets";

/// Its function `take` gets a name of 8 bytes as its body.
pub fn module() -> Vec<u8> {
    let text = r#"(module
        (import "edge1" "input" (func $input (result i32)))
        (import "edge1" "take" (func $take (param i32)))
        (import "edge1" "get" (func $get (param i32 i32) (result i32)))
        (import "edge1" "put" (func $put (param i32 i32 i32 i32)))
        (import "edge1" "put_for" (func $put_for (param i32 i32 i32 i32 i64)))
        (import "edge1" "list" (func $list (param i32 i32) (result i32)))
        (import "edge1" "set_alarm" (func $set_alarm (param i32 i32)))
        (import "edge1" "reply" (func $reply (param i32 i32)))
        (memory (export "memory") 1)
        (data (i32.const 0) "seq/00000000")
        (data (i32.const 16) "tmp/")
        (data (i32.const 32) "out/")
        (data (i32.const 48) "xx")
        ;; The listing of the last key below seq/.
        (data (i32.const 64) "\04\00\00\00seq/\00\00\00\00\01\00\00\00\01\00\00\00")
        ;; An alarm, with space for its name at 132 and its time at 148.
        (data (i32.const 128) "\08\00\00\00________\04\00\00\00ring")
        (data (i32.const 192) "\c8")
        (func $increment (param $digit i32)
            (if (i32.eq (i32.load8_u (local.get $digit)) (i32.const 0x39))
                (then
                    (i32.store8 (local.get $digit) (i32.const 0x30))
                    (call $increment (i32.sub (local.get $digit) (i32.const 1))))
                (else (i32.store8 (local.get $digit) (i32.add (i32.load8_u (local.get $digit)) (i32.const 1))))))
        (func (export "edge1:take") (local $length i32)
            (local.set $length (call $input))
            (call $take (i32.const 1024))
            (i64.store (i32.const 132) (i64.load offset=1016 (local.get $length)))
            (i64.store (i32.const 20) (i64.load (i32.const 132)))
            (i64.store (i32.const 148) (i64.add (i64.load (i32.const 1024)) (i64.const 500)))
            (drop (call $list (i32.const 64) (i32.const 20)))
            (call $take (i32.const 512))
            (if (i32.load (i32.const 512)) (then (i64.store (i32.const 4) (i64.load (i32.const 524)))))
            (call $increment (i32.const 11))
            (call $put (i32.const 0) (i32.const 12) (i32.const 132) (i32.const 8))
            (call $put_for (i32.const 16) (i32.const 12) (i32.const 48) (i32.const 1) (i64.const 500))
            (call $set_alarm (i32.const 128) (i32.const 32))
            (call $reply (i32.const 192) (i32.const 12)))
        ;; Writes "x" to out/NAME, or "xx" if that key has a value already.
        (func (export "edge1-alarm:ring")
            (drop (call $input))
            (call $take (i32.const 1024))
            (i64.store (i32.const 36) (i64.load (i32.const 1044)))
            (call $put (i32.const 32) (i32.const 12) (i32.const 48)
                (i32.add (i32.const 1) (i32.ge_s (call $get (i32.const 32) (i32.const 12)) (i32.const 0))))))"#;
    wat::parse_str(text).unwrap()
}

/// Checks the domain's final state against the name and the status of each call.
pub fn check(primary: &str, calls: &[(String, Option<u16>)]) {
    let values: BTreeMap<String, String> = until("all alarms have fired, and all keys have expired", || {
        let export = run(&["export", DOMAIN, "--primary", primary]).ok()?;
        let lines: Vec<Value> = export.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        let is_pending = |line: &Value| line["type"] == "alarm" || line["expires_ms"].is_u64();
        let pair = |line: &Value| Some((line["key"].as_str()?.to_owned(), line["value"].as_str()?.to_owned()));
        (!lines.iter().any(is_pending)).then(|| lines.iter().filter_map(pair).collect())
    });
    let tickets: Vec<_> = (1..).map_while(|number| values.get(&format!("seq/{number:08}"))).collect();
    let holders: BTreeSet<_> = tickets.iter().copied().collect();
    assert_eq!(holders.len(), tickets.len(), "a call has taken two tickets");
    for (name, status) in calls {
        match status {
            Some(200) => assert!(holders.contains(name), "the ticket of {name} is lost"),
            Some(503) => assert!(!holders.contains(name), "{name} has a ticket, though nothing was written"),
            Some(504) | None => {}
            Some(other) => panic!("{name} got status {other}"),
        }
    }
    for name in &holders {
        assert_eq!(values.get(&format!("out/{name}")).map(String::as_str), Some("x"), "the alarm of {name}");
    }
    assert_eq!(values.len(), 2 * tickets.len(), "other keys are left: {values:?}");
    println!("{} of {} calls have a ticket", tickets.len(), calls.len());
    assert!(!tickets.is_empty());
}
