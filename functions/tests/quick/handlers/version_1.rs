//! Version 1 of the handler protocol.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use axum::Router;
use axum::http::{HeaderMap, StatusCode};
use axum::routing::post;
use flexlog_functions::{Fun, Keyed, Worker};
use flexlog_testkit::until;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::mock::{KEY, begin, counted, in_turn, listed, mac, result, version_1};
use crate::served::{ADD, Served, add, assert_has, serve, start};

const RUN: Fun<Value, Value> = Fun::new("run");

async fn start_with(url: &str) -> Served {
    start(|worker| worker.on_http(RUN, url)).await
}

fn run(name: &str) -> Value {
    json!({ "run": { "name": name } })
}

fn answers(request: &Value) -> &[Value] {
    request["answers"].as_array().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_operations_of_a_reply_run_together() {
    let tries = AtomicUsize::new(0);
    let url = version_1(move |request| {
        if let Some(run) = request.get("run") {
            assert!(run["once"].as_str().unwrap().starts_with(request["id"].as_str().unwrap()), "{run}");
            return match tries.fetch_add(1, Relaxed) {
                0 => json!({ "fail": "not yet" }).to_string(),
                nth => json!({ "done": [run["op"], run["name"], nth] }).to_string(),
            };
        }
        let place = json!({ "table": "notes", "key": request["key"] });
        let write = json!({ "table": "notes", "key": request["key"], "value": { "n": 1.5 } });
        let add = |key: &str, amount: i64| json!({ "function": "account.add", "key": key, "input": amount });
        let stages = [
            vec![json!({ "write": write }), run("mail")],
            vec![json!({ "read": place }), json!({ "call": add("ann", 5) }), json!({ "call": add("bob", -5) })],
            vec![json!({ "sleep": 0.01 }), json!("sync"), json!({ "send": add("ann", 5) }), json!({ "delete": place })],
            vec![json!({ "read": place }), json!({ "call": { "function": "account.add", "input": 1 } })],
        ];
        let answer = |op: u64| answers(&request).iter().find(|answer| answer["op"] == op);
        let mut ops = 0..;
        for stage in stages {
            let open = stage.into_iter().zip(&mut ops).filter(|(_, op)| answer(*op).is_none());
            let open: Vec<_> = open.map(|(operation, _)| operation).collect();
            if !open.is_empty() {
                return json!({ "do": open }).to_string();
            }
        }
        let all = (0..ops.start).flat_map(answer).map(|one| one.get("done").unwrap_or(&one["fail"]));
        json!({ "done": all.collect::<Vec<_>>() }).to_string()
    });
    let url = url.await;
    let served = start(|worker| worker.on(ADD, add).on_http(Keyed::<Value, Value>::new("all"), &url)).await;
    let (status, ended) = served.ask("POST /all/x", &[], "{}");
    let id = ended[7].as_str().unwrap_or_else(|| panic!("{status} {ended}")).to_owned();
    let no_key = "it runs for a key, and none was given";
    let expected =
        json!([null, [1, "mail", 1], { "n": 1.5 }, 5, "too little money", null, null, id, null, null, no_key]);
    assert_eq!((status, ended), (200, expected));
    assert_eq!(result(&served, &id), (200, json!(10)));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_error_status_is_an_outage_and_an_unreadable_reply_is_not() {
    let requests = AtomicUsize::new(0);
    let url = version_1(move |request| match requests.fetch_add(1, Relaxed) {
        0 => (StatusCode::SERVICE_UNAVAILABLE, String::new()),
        1 => (StatusCode::TEMPORARY_REDIRECT, String::new()),
        _ => (StatusCode::OK, request["input"].as_str().unwrap().to_owned()),
    });
    let (url, greet) = (url.await, Fun::<String, String>::new("greet"));
    let served = start(|worker| worker.on_http(greet, &url)).await;
    for reply in [r#"{"done": "ann"}"#, "\u{feff}{\"do\": null, \"done\": \"ann\", \"fail\": null}"] {
        assert_eq!(served.ask("POST /greet", &[], &json!(reply).to_string()), (200, json!("ann")));
    }
    for (reply, why) in [
        (r#"{"done": 5}"#, "does not have the function's type"),
        ("{}", r#"{"done": null}"#),
        ("<html>", "<html>"),
        (r#"{"do": []}"#, "neither makes an operation nor ends"),
        (r#"{"do": ["sync"], "done": "ann"}"#, "one of the members"),
    ] {
        served.refuses("POST /greet", &[], &json!(reply).to_string(), 500, &["stuck", &url, why]);
    }

    for url in ["127.0.0.1:9000", "ftp://x/", "http://", "http://ann:secret@x/", "http://a b/"] {
        let folder = tempfile::tempdir().unwrap();
        let refused = Worker::local(folder.path()).on_http(greet, url).start().await.err().unwrap();
        assert_has(&refused.to_string(), &["greet", &url.replace("http://ann:secret", "…")]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_message_has_the_query_of_a_url() {
    let url = version_1(|request| match (request.get("run"), request["input"].as_str()) {
        (None, Some("unreadable")) => (StatusCode::OK, String::new()),
        (None, Some("effect")) => (StatusCode::OK, in_turn(&request, &[json!({ "run": { "name": "a", "tries": 1 } })])),
        _ => (StatusCode::BAD_GATEWAY, String::new()),
    });
    let url = url.await;
    let served =
        start(|worker| worker.on_http(RUN, &format!("{url}?code=secret")).blocked_timeout(Duration::ZERO)).await;
    for input in ["unreadable", "effect", "outage"] {
        let said = served.ask("POST /run", &[], &json!(input).to_string()).1.to_string();
        assert!(said.contains(&format!("{url}?…")) && !said.contains("secret"), "{said}");
    }
    let deploy = served.functions.deploy(&format!("{url}absent?code=secret")).await.unwrap_err().to_string();
    assert!(deploy.contains("absent?…") && !deploy.contains("secret"), "{deploy}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_outage_behind_a_proxy_is_explained_and_uses_up_one_try() {
    let (is_down, tries) = (Arc::new(AtomicBool::new(false)), AtomicUsize::new(0));
    let down = Arc::clone(&is_down);
    let url = version_1(move |request| {
        let is_try = request.get("run").is_some();
        down.fetch_or(is_try && tries.fetch_add(1, Relaxed) == 0, Relaxed);
        match (down.load(Relaxed), is_try) {
            (true, _) => (StatusCode::BAD_GATEWAY, String::new()),
            (false, true) => (StatusCode::OK, r#"{"done": "paid"}"#.to_owned()),
            (false, false) => (StatusCode::OK, in_turn(&request, &[json!({ "run": { "name": "pay", "tries": 2 } })])),
        }
    });
    let url = url.await;
    let served = start(|worker| worker.on_http(RUN, &url).blocked_timeout(Duration::ZERO)).await;
    let id = begin(&served, "run", &Value::Null);
    served.refuses(&format!("GET /calls/{id}"), &[], "", 503, &["502", "repair the handler"]);
    counted(&served, "failure ", 3);
    is_down.store(false, Relaxed);
    assert_eq!(until("it ends", || Some(result(&served, &id)).filter(|(status, _)| *status != 503)).1, "paid");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_effect_is_not_retried_on_code_that_has_another_in_its_place_and_keeps_its_try() {
    let (is_new, tries) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
    let (new, counted) = (Arc::clone(&is_new), Arc::clone(&tries));
    let url = version_1(move |request| {
        if request.get("run").is_none() {
            let name = if new.load(Relaxed) { "check" } else { "charge" };
            return in_turn(&request, &[json!({ "run": { "name": name, "tries": 2 } })]);
        }
        let is_first = counted.fetch_add(1, Relaxed) == 0;
        new.store(is_first, Relaxed);
        if is_first { r#"{"fail": "busy"}"# } else { r#"{"done": "paid"}"# }.to_owned()
    });
    let served = start_with(&url.await).await;
    let id = begin(&served, "run", &Value::Null);
    served.refuses(&format!("GET /calls/{id}"), &[], "", 500, &["its code has changed", "charge", "check"]);
    assert_eq!(tries.load(Relaxed), 1);
    is_new.store(false, Relaxed);
    served.functions.retry(id.parse().unwrap(), 1, None).await.unwrap();
    assert_eq!(result(&served, &id), (200, json!("paid")));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_handler_that_writes_the_time_is_not_taken_for_changed_code() {
    let clock = AtomicUsize::new(0);
    let url = version_1(move |request| {
        let write = json!({ "write": { "table": "t", "key": "a", "value": clock.fetch_add(1, Relaxed) } });
        in_turn(&request, &[write.clone(), write])
    });
    assert_eq!(start_with(&url.await).await.ask("POST /run", &[], ""), (200, Value::Null));
}

#[tokio::test(flavor = "multi_thread")]
async fn code_that_changes_during_a_call_repeats_no_effect() {
    let (pause, sync) = (json!({ "sleep": 0 }), json!("sync"));
    let old = vec![run("charge"), pause.clone(), run("ship")];
    for new in [
        vec![run("check"), run("reserve"), run("charge"), pause.clone(), run("ship")],
        // The first replies of the new code have no effect, and agree with each other.
        vec![sync.clone(), sync.clone(), sync.clone(), sync.clone(), run("charge")],
        // The new read would get the answer of the sleep.
        vec![run("charge"), json!({ "read": { "table": "t", "key": "a" } }), pause.clone(), run("ship")],
        vec![run("charge")],
    ] {
        let effects = Arc::new(Mutex::new(Vec::new()));
        let (made, old, is_new) = (Arc::clone(&effects), old.clone(), AtomicBool::new(false));
        let url = version_1(move |request| {
            if let Some(run) = request.get("run") {
                made.lock().push(run["name"].clone());
                return "{}".to_owned();
            }
            is_new.fetch_or(answers(&request).len() == 2, Relaxed);
            in_turn(&request, if is_new.load(Relaxed) { &new } else { &old })
        });
        let served = start_with(&url.await).await;
        let (status, said) = served.ask("POST /run", &[], "");
        assert_eq!(*effects.lock(), ["charge"], "{said}");
        assert_eq!(status, 500, "{said}");
        assert_has(&said.to_string(), &["its code has changed"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retry_asks_the_repaired_code() {
    let is_repaired = Arc::new(AtomicBool::new(false));
    let repaired = Arc::clone(&is_repaired);
    let url = version_1(move |request| {
        let waits = json!({ "await": request["answers"][0]["done"] });
        let reply = match answers(&request).len() {
            0 => json!({ "do": [{ "promise": {} }] }),
            1 => json!({ "do": [{ "sleep": 0 }, waits] }),
            2 if repaired.load(Relaxed) => json!({ "do": [waits] }),
            2 => json!({ "do": [] }),
            _ => json!({ "done": "ok" }),
        };
        reply.to_string()
    });
    let served = start_with(&url.await).await;
    let id = begin(&served, "run", &Value::Null);
    listed(&served, "contradicts an earlier reply");
    is_repaired.store(true, Relaxed);
    served.functions.retry(id.parse().unwrap(), 1, None).await.unwrap();
    listed(&served, &format!("promise {id}-1"));
    assert_eq!(served.ask(&format!("POST /promises/{id}-1"), &[], r#"{"done": null}"#).0, 204);
    assert_eq!(result(&served, &id), (200, json!("ok")));
}

#[tokio::test(flavor = "multi_thread")]
async fn operations_are_compared_as_values() {
    let url = version_1(|request| match answers(&request).len() {
        0 => r#"{"do": [{"sleep": 0}, {"call": {"function": "none", "input": {"a": 1, "b": "ä"}}}]}"#,
        _ => r#"{"do":[{"call":{"input":{"b":"\u00e4","a":1.0},"function":"none"}},{"sleep":"1d"}]}"#,
    });
    let served = start_with(&url.await).await;
    begin(&served, "run", &Value::Null);
    listed(&served, "call none, sleep 86400s");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_effect_is_never_repeated_for_its_reply() {
    let huge = format!("{{\"done\": \"{}\"}}", "x".repeat(17 << 20));
    let cases: Vec<(u16, Vec<u8>, u16, &str)> = vec![
        (200, b"{}".into(), 200, "null"),
        (204, b"".into(), 200, "null"),
        (201, br#"{"done": 5}"#.into(), 200, "5"),
        (200, br#"{"fail": "declined", "final": true}"#.into(), 422, "declined"),
        (200, br#"{"done": 5, "fail": false}"#.into(), 200, "5"),
        (200, br#"{"done": 5, "fail": ""}"#.into(), 500, "both 'done' and 'fail'"),
        (200, b"OK".into(), 500, "'OK' is unreadable"),
        (200, br#"{"done": NaN}"#.into(), 500, "NaN"),
        (200, br#"{"result": 5}"#.into(), 500, "'done' or 'fail'"),
        (200, b"{\"done\": \"\xe4\"}".into(), 500, "not UTF-8"),
        (200, huge.into(), 500, "more than 16777216 bytes"),
    ];
    let (tries, replies) = (Arc::new(AtomicUsize::new(0)), cases.clone());
    let counted = Arc::clone(&tries);
    let url = version_1(move |request| {
        if request.get("run").is_none() {
            return (StatusCode::OK, in_turn(&request, &[run("mail")]).into_bytes());
        }
        let (status, body, ..) = replies[counted.fetch_add(1, Relaxed)].clone();
        (StatusCode::from_u16(status).unwrap(), body)
    });
    let served = start_with(&url.await).await;
    for (nth, (_, _, status, says)) in cases.into_iter().enumerate() {
        let (was, said) = served.ask("POST /run", &[], "");
        assert_eq!((was, tries.load(Relaxed)), (status, nth + 1), "{said}");
        assert_has(&said.to_string(), &[says]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_effect_whose_status_is_never_a_report_is_made_three_times() {
    let tries = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&tries);
    let url = version_1(move |request| {
        if request.get("run").is_none() {
            return (StatusCode::OK, in_turn(&request, &[run("mail")]));
        }
        counted.fetch_add(1, Relaxed);
        (StatusCode::SEE_OTHER, String::new())
    });
    start_with(&url.await).await.refuses("POST /run", &[], "", 500, &["stuck", "303", "3 times"]);
    assert_eq!(tries.load(Relaxed), 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn clear_operations_are_accepted_and_others_make_the_call_stuck() {
    let url = version_1(|request| match request["run"].is_null() {
        true => in_turn(&request, request["input"].as_array().unwrap()),
        false => json!({ "fail": "busy", "after": "1ms" }).to_string(),
    });
    let served = start_with(&url.await).await;
    let operations = json!([
        { "sleep": -0.25 }, { "sleep": "0s" }, { "sleep": "5ms" }, { "sync": null },
        { "append": { "color": "out", "records": [{ "text": "a" }] } },
        { "write": { "table": "t", "key": "a", "value": 1 } }, { "scan": { "table": "t" } },
    ]);
    let page = json!({ "entries": [["a", 1]], "next": null });
    assert_eq!(served.ask("POST /run", &[], &operations.to_string()), (200, page));
    served.refuses("POST /run", &[], r#"[{"run": {"name": "a", "tries": 3, "first": "1h"}}]"#, 422, &["busy"]);
    served.refuses("POST /run", &[], r#"[{"await": "x"}]"#, 422, &["cannot await 'x'"]);
    for (operation, why) in [
        (json!({ "raed": {} }), "expected read, write"),
        (json!({ "sleep": "soon" }), "invalid duration"),
        (json!({ "write": { "table": "t", "key": "a" } }), "missing field `value`"),
        (json!({ "run": { "name": "a", "timeout": -1 } }), "timeout must be above 0"),
        (json!({ "sleep": 1, "sync": null }), "one member"),
    ] {
        served.refuses("POST /run", &[], &json!([operation]).to_string(), 500, &["stuck", why]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shielded_promise_outlasts_a_cancellation() {
    let url = version_1(|request| {
        let id = answers(&request).first().map(|answer| answer["done"].clone());
        in_turn(&request, &[json!({ "promise": {}, "shield": true }), json!({ "await": id })])
    });
    let served = start_with(&url.await).await;
    let id = begin(&served, "run", &Value::Null);
    listed(&served, &format!("promise {id}-1"));
    served.functions.cancel(id.parse().unwrap()).await.unwrap();
    assert_eq!(served.ask(&format!("POST /promises/{id}-1"), &[], r#"{"done": 7}"#).0, 204);
    assert_eq!(result(&served, &id), (200, json!(7)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cancellation_stays_pending_unless_the_function_depends_on_its_error() {
    // The input says whether the function waits for the first promise, or has left it behind in a race.
    let url = version_1(|request| {
        let answer = |op: u64| answers(&request).iter().find(|answer| answer["op"] == op);
        let (Some(exposed), Some(shielded)) = (answer(0), answer(1)) else {
            return json!({ "do": ["promise", { "promise": {}, "shield": true }] }).to_string();
        };
        if request.get("run").is_some() {
            return json!({ "done": "ran" }).to_string();
        }
        if let Some(last) = answer(4) {
            return json!({ "done": last.get("done").unwrap_or(&last["fail"]) }).to_string();
        }
        let open = [(2, exposed), (3, shielded)].into_iter().filter(|(op, _)| answer(*op).is_none());
        let mut open: Vec<_> = open.map(|(_, promise)| json!({ "await": promise["done"] })).collect();
        if answer(3).is_some() && (answer(2).is_some() || request["input"] == "race") {
            open.push(run("next"));
        }
        json!({ "do": open }).to_string()
    });
    let served = start_with(&url.await).await;
    for (input, expected) in [("race", "it was cancelled"), ("join", "ran")] {
        let id = begin(&served, "run", &json!(input));
        listed(&served, &format!("promise {id}-2"));
        served.functions.cancel(id.parse().unwrap()).await.unwrap();
        assert_eq!(served.ask(&format!("POST /promises/{id}-2"), &[], r#"{"done": 7}"#).0, 204);
        assert_eq!(result(&served, &id), (200, json!(expected)));
    }
}

/// The positions in the journal of a call that waits for `count` timers, and makes a `sync` after `trigger` answers.
/// Also the number of requests.
async fn fan_out(count: usize, trigger: usize) -> (Vec<u64>, usize) {
    let requests = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&requests);
    let url = version_1(move |request| {
        counted.fetch_add(1, Relaxed);
        let answers = answers(&request);
        let has_synced = answers.iter().any(|answer| answer["what"] == "sync");
        let timers = answers.len() - usize::from(has_synced);
        let mut open = vec![json!({ "sleep": 0 }); count - timers];
        open.extend((timers >= trigger && !has_synced).then(|| json!("sync")));
        open.extend(open.is_empty().then(|| json!({ "call": { "function": "none" } })));
        json!({ "do": open }).to_string()
    });
    let served = start_with(&url.await).await;
    let id = begin(&served, "run", &Value::Null);
    listed(&served, "call none");
    let journal = served.functions.journal(id.parse().unwrap()).await.unwrap();
    let later = journal.operations.iter().filter(|operation| !["sleep", "ask"].contains(&&*operation.what));
    (later.map(|operation| operation.position.into()).collect(), requests.load(Relaxed))
}

#[tokio::test(flavor = "multi_thread")]
async fn ready_answers_share_a_request_and_keep_their_positions() {
    for trigger in [400, 150] {
        let (positions, requests) = fan_out(400, trigger).await;
        // The first request, the timers, and a request for each answer precede the operation.
        assert_eq!(positions, [1 + 400 + trigger as u64, 1 + 400 + 401 + 1]);
        assert!(requests < 100, "{requests}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_are_signed_and_say_what_each_answer_answers() {
    let requests = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&requests);
    let answer = async move |headers: HeaderMap, body: String| {
        let (time, signature) = headers["flexlog-signature"].to_str().unwrap().split_once(",v1=").unwrap();
        assert_eq!(signature, mac(KEY, &format!("v1.{}.{body}", &time[2..])));
        let request = serde_json::from_str(&body).unwrap();
        let reply = in_turn(&request, &[json!({ "delete": { "table": "t", "key": "a" } })]);
        seen.lock().push(request);
        reply
    };
    let url = format!("http://{}/", serve(Router::new().route("/", post(answer))).await);
    let served = start(|worker| worker.on_http(RUN, &url).signing_key(KEY)).await;
    assert_eq!(served.ask("POST /run", &[], "").0, 200);
    let [first, second, repeated] = &requests.lock().clone()[..] else { panic!("{requests:?}") };
    assert_eq!((first, &first["now"]), (repeated, &second["began"]));
    assert_eq!(second["answers"], json!([{ "op": 0, "done": null, "what": "delete t", "now": second["now"] }]));
}
