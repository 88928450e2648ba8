//! Version 1 of the handler protocol.

use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use flexlog_functions::{Ctx, Error, Fun, Keyed};
use flexlog_testkit::process::{Process, Signal};
use flexlog_testkit::{require, until};
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::mock::{self, Port, counted, in_turn, listed, result, version_1, version_1_routes};
use super::{begin, command, request, serve};
use crate::served::{ADD, add, assert_has, start};

const RUN: Fun<Value, Value> = Fun::new("run");

#[tokio::test(flavor = "multi_thread")]
async fn a_change_in_one_argument_of_many_steps_is_noticed_after_a_pause() {
    let is_new = AtomicBool::new(false);
    let url = version_1(move |request| {
        is_new.fetch_or(request["answers"].as_array().unwrap().len() == 41, Relaxed);
        let value = |step| u8::from(step == 13 && is_new.load(Relaxed));
        let write = |step| json!({ "write": { "table": "t", "key": "a", "value": value(step) } });
        in_turn(&request, &(0..40).map(write).chain([json!({ "sleep": 0.6 }), write(41)]).collect::<Vec<_>>())
    });
    let url = url.await;
    let served = start(|worker| worker.on_http(RUN, &url)).await;
    served.refuses("POST /run", &[], "", 500, &["its code has changed", "after 13 answers"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn code_that_changes_while_its_worker_is_down_is_compared_with_the_journal() {
    let is_new = Arc::new(AtomicBool::new(false));
    let new = Arc::clone(&is_new);
    let url = version_1(move |request| {
        let write = json!({ "write": { "table": "t", "key": "a", "value": new.load(Relaxed) } });
        in_turn(&request, &[write, json!({ "sleep": "1d" })])
    });
    let (folder, function) = (tempfile::tempdir().unwrap(), format!("run={}", url.await));
    let mut worker = serve(folder.path(), &["--function", &function]);
    let call = begin(&worker, "run", "");
    until("it sleeps", || command(&worker, &["ls"]).unwrap().contains("sleep"));
    worker.end(Signal::KILL);
    is_new.store(true, Relaxed);
    let (status, said) = request(&serve(folder.path(), &["--function", &function]), &call, "");
    assert_eq!(status, 500, "{said}");
    assert_has(&said.to_string(), &["its code does not match its journal"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cancellation_does_not_end_the_refund_of_the_example() {
    let Some(python) = require("python3", "python3") else { return };
    let mut example = Command::new(python);
    example.args(["-B", concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/transfer.py"), "0"]);
    let example = Process::start(example);
    let gated_add = async |ctx: Ctx, amount: i64| {
        if ctx.key() == "closed" {
            ctx.promise::<()>().1.await?;
            return Err(Error::failed("the account is closed"));
        }
        add(ctx, amount).await
    };
    let served = start(|worker| {
        let worker = worker.on(ADD, gated_add).on_http(Fun::<Value, Value>::new("transfer"), example.address());
        worker.on(Keyed::<(), ()>::new("account.hold"), async |ctx, ()| ctx.promise().1.await)
    })
    .await;
    let ids_at = |key: &str| -> Vec<String> {
        let calls = served.ask("GET /_/calls", &[], "").1;
        let at_key = calls.as_array().unwrap().iter().filter(|call| call["key"] == key);
        at_key.map(|call| call["id"].as_str().unwrap().to_owned()).collect()
    };
    let release = |id: &str| {
        listed(&served, &format!("promise {id}-0"));
        served.ask(&format!("POST /promises/{id}-0"), &[], r#"{"done": null}"#);
    };
    served.ask("POST /account.add/ann", &[], "100");
    let transfer = mock::begin(&served, "transfer", &json!({ "from": "ann", "to": "closed", "amount": 30 }));
    let credit = until("the credit waits", || ids_at("closed").pop());
    let holder = mock::begin(&served, "account.hold/ann", &Value::Null);
    release(&credit);
    until("the refund waits for the key", || ids_at("ann").len() == 2);
    served.functions.cancel(transfer.parse().unwrap()).await.unwrap();
    release(&holder);
    assert_has(&result(&served, &transfer).1.to_string(), &["the account is closed"]);
    assert_eq!(served.ask("POST /account.add/ann", &[], "0"), (200, json!(100)));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_outage_shortens_no_sleep_and_uses_up_no_try() {
    let (port, times) = (Port::new(), Arc::new(Mutex::new(Vec::new())));
    let (closing, asked, has_closed) = (port.clone(), Arc::clone(&times), AtomicBool::new(false));
    let routes = version_1_routes(move |request| {
        if request.get("run").is_some() {
            return r#"{"done": "paid"}"#.to_owned();
        }
        let has_slept = request["answers"] != json!([]);
        let follows_sleep = matches!(asked.lock().last(), Some((true, _)));
        asked.lock().push((has_slept, Instant::now()));
        // After the sleep the first request is repeated to test the code, and the effect follows that. Their number
        // is not fixed, since a replay adds requests.
        if follows_sleep && !has_slept && !has_closed.swap(true, Relaxed) {
            closing.close();
        }
        in_turn(&request, &[json!({ "sleep": 0.5 }), json!({ "run": { "name": "pay", "tries": 1 } })])
    });
    let served = start(|worker| worker.on_http(RUN, &port.url())).await;
    let id = mock::begin(&served, "run", &Value::Null);
    assert_has(&counted(&served, "which has failed ", 4), &["refused"]);
    port.open(routes.clone()).await;
    assert_has(&counted(&served, "failure ", 3), &["refused"]);
    port.open(routes).await;
    assert_eq!(result(&served, &id), (200, json!("paid")));
    let times = times.lock();
    let (_, woken) = times.iter().find(|(has_slept, _)| *has_slept).unwrap();
    assert!(*woken - times[0].1 >= Duration::from_millis(490), "{times:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_repeats_no_single_try_and_accepts_reordered_members() {
    let (tries, is_reversed) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicBool::new(false)));
    let (finish, finished) = std::sync::mpsc::channel::<()>();
    let (counted, reversed, finished) = (Arc::clone(&tries), Arc::clone(&is_reversed), Mutex::new(finished));
    let url = version_1(move |request| {
        if request.get("run").is_some() {
            counted.fetch_add(1, Relaxed);
            _ = tokio::task::block_in_place(|| finished.lock().recv());
            return r#"{"done": "paid"}"#.to_owned();
        }
        let write = json!({ "write": { "table": "t", "key": "a", "value": "MAP" } });
        let reply = in_turn(&request, &[write, json!({ "run": { "name": "pay", "tries": 1 } })]);
        reply.replace("\"MAP\"", if reversed.load(Relaxed) { r#"{"b":1,"a":1}"# } else { r#"{"a":1,"b":1}"# })
    });
    let (folder, function) = (tempfile::tempdir().unwrap(), format!("pay={}", url.await));
    let mut worker = serve(folder.path(), &["--function", &function]);
    let call = begin(&worker, "pay", "");
    until("the try has begun", || tries.load(Relaxed) == 1);
    worker.end(Signal::KILL);
    drop(finish);
    is_reversed.store(true, Relaxed);
    let (status, said) = request(&serve(folder.path(), &["--function", &function]), &call, "");
    assert_eq!((status, tries.load(Relaxed)), (422, 1), "{said}");
    assert_has(&said.to_string(), &["outcome is unknown"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn one_worker_serves_two_versions() {
    let old = version_1(|request| in_turn(&request, &[json!({ "sleep": "1d" })])).await;
    let new = version_1(|_| r#"{"done": "new"}"#).await;
    let folder = tempfile::tempdir().unwrap();
    let mut worker = serve(folder.path(), &["--function", &format!("nap@2={old}")]);
    let call = begin(&worker, "nap@2", "");
    worker.end(Signal::TERM);
    let functions = [format!("--function=nap@2=2@{new}"), format!("--function=nap@2={old}")];
    let worker = serve(folder.path(), &[&functions[0], &functions[1]]);
    assert_eq!(request(&worker, "POST /nap@2", ""), (200, json!("new")));
    until("the old call sleeps", || command(&worker, &["ls"]).unwrap().contains("nap@2 v1  waits for sleep"));
    command(&worker, &["cancel", call.rsplit('/').next().unwrap()]).unwrap();
    assert_eq!(request(&worker, &call, "").0, 409);
}
