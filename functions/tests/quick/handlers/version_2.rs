//! Version 2 of the handler protocol.

use std::sync::atomic::Ordering;

use axum::http::StatusCode;
use flexlog_functions::{Consumer, Ctx, Error, Fun, Outgoing};
use flexlog_testkit::until;
use serde_json::{Value, json};

use super::mock::{KEY, Mock, begin, listed, result};
use crate::served::{ADD, Served, add, assert_has, start};

fn run(served: &Served, stages: &Value) -> Value {
    let (status, result) = served.ask("POST /run", &[], &stages.to_string());
    assert_eq!(status, 200, "{result}");
    result[1].clone()
}

fn effect(report: &Value, retry: &Value) -> Value {
    json!({ "effect": { "name": report.to_string(), "retry": retry } })
}

fn failed(message: &str) -> Value {
    json!({ "kind": "failed", "message": message })
}

#[tokio::test(flavor = "multi_thread")]
async fn every_operation_works_in_both_modes_with_signatures() {
    for is_streaming in [true, false] {
        let mock = Mock::start(is_streaming).await;
        mock.state.lock().key = Some(KEY);
        let served = start(|worker| worker.on(ADD, add).deployment(&mock.url()).signing_key(KEY)).await;
        assert_eq!(served.functions.deployments().await.unwrap()[0].streaming, is_streaming);
        let write = |key: &str| json!({ "write": { "table": "t", "key": key, "value": { "n": [1.5, "\n"] } } });
        let read = |key: &str| json!({ "read": { "table": "t", "key": key } });
        let add = |amount: i64| json!({ "function": "account.add", "key": "ann", "input": amount });
        let stages = json!([
            [write("a"), write("b"), { "send": add(0) }, { "sleep": { "seconds": 1000, "dropped": true } }],
            [{ "delete": { "table": "t", "key": "b" } }],
            [{ "sync": {} }],
            [
                read("a"), read("b"), { "scan": { "table": "t" } }, { "call": add(5) }, { "call": add(-9) },
                { "sleep": { "seconds": -1 } }, { "sleep": { "until": 5 } }, { "effect": { "name": "mail" } },
                effect(&json!({ "fail": "busy" }), &json!({ "attempts": 2, "first": 0 })),
                effect(&json!({ "fail": "declined", "final": true }), &Value::Null),
                { "append": { "color": "out", "records": [{ "text": "a", "tags": ["t"] }, { "base64": "/w==" }] } },
            ],
        ]);
        let value = json!({ "n": [1.5, "\n"] });
        let expected = json!([
            value, null, { "entries": [["a", value]], "next": null }, 5, failed("too little money"),
            null, null, 1, failed("busy"), failed("declined"), null,
        ]);
        // Line breaks in the input must not end a line of the request.
        assert_eq!(served.ask("POST /run", &[], &format!("{stages:#}")), (200, json!(["mock", expected])));
        assert_eq!(mock.state.lock().attempts.len(), 4);

        let invalid = json!([[{ "scan": { "table": "t", "limit": 0 } }, { "cancel": { "id": "x" } }]]);
        assert_has(&run(&served, &invalid).to_string(), &["invalid limit 0", "32 hexadecimal digits"]);
        let parent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
        served.ask("POST /run", &[&format!("traceparent: {parent}")], "[]");
        let state = mock.state.lock();
        assert!(state.traceparent.as_ref().unwrap().starts_with(&parent[..36]));
        assert_eq!(state.received.last().unwrap()["start"]["traceparent"], json!(state.traceparent));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_stream_starts_effects_eagerly_and_its_connection_is_reused() {
    let steps = json!(vec![json!([{ "effect": { "name": "step" } }]); 3]);
    for (is_streaming, attempt_messages) in [(true, 0), (false, 60)] {
        let mock = Mock::start(is_streaming).await;
        let served = start(|worker| worker.deployment(&mock.url())).await;
        (0..20).for_each(|_| assert_eq!(run(&served, &steps), json!([1])));
        let state = mock.state.lock();
        // On a busy machine a stream may be suspended, and the turn that reopens it is not eager.
        assert!((attempt_messages..attempt_messages + 5).contains(&state.count("attempt")), "{:?}", state.received);
        assert_eq!(state.attempts.len(), 60);
        assert!(mock.port.connections.load(Ordering::Relaxed) < state.requests / 2, "{is_streaming}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_bytes_of_a_stream_are_linear_in_steps_and_children() {
    let mock = Mock::start(true).await;
    let served = start(|worker| worker.deployment(&mock.url())).await;
    let step = json!([effect(&json!({ "done": "x".repeat(4000) }), &Value::Null)]);
    run(&served, &json!(vec![step; 200]));
    // The value is in the input, the operation, the report and the answer. One replay is tolerated.
    let bytes = std::mem::take(&mut mock.state.lock().bytes);
    assert!(bytes < 2 * 200 * 4 * 4200, "{bytes}");

    let child = json!({ "call": { "function": "run", "input": [] } });
    assert_eq!(run(&served, &json!([vec![child; 1000]])), json!(vec![json!(["mock", []]); 1000]));
    let bytes = mock.state.lock().bytes;
    assert!(bytes < 1000 * 800, "{bytes}");
}

#[tokio::test(flavor = "multi_thread")]
async fn ready_answers_share_a_request_without_streaming() {
    let mock = Mock::start(false).await;
    let served = start(|worker| worker.deployment(&mock.url())).await;
    let stages = json!([vec![json!({ "sleep": { "seconds": 0 } }); 400], [{ "sync": {} }]]);
    assert_eq!(run(&served, &stages), json!([null]));
    let requests = mock.state.lock().requests;
    assert!(requests < 40, "{requests}");
}

#[tokio::test(flavor = "multi_thread")]
async fn parents_give_their_connections_to_their_children() {
    let mock = Mock::start(true).await;
    let served = start(|worker| worker.deployment(&mock.url()).handler_connections(2)).await;
    let mut stages = json!([[{ "effect": { "name": "leaf" } }]]);
    for _ in 0..3 {
        stages = json!([vec![json!({ "call": { "function": "run", "input": stages } }); 3]]);
    }
    run(&served, &stages);
    let state = mock.state.lock();
    assert_eq!(state.attempts.len(), 27);
    // The mock counts a request until its body has ended, which may be after its response.
    assert!(state.most_open_requests < 10, "{}", state.most_open_requests);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_long_call_keeps_its_connection_between_steps_but_not_while_it_waits() {
    let mock = Mock::start(true).await;
    let served = start(|worker| worker.deployment(&mock.url()).handler_connections(1)).await;
    let mut stages = vec![json!([effect(&json!({ "done": "x".repeat(4000) }), &Value::Null)]); 40];
    stages.push(json!([{ "call": { "function": "run", "input": [] } }]));
    for id in [(); 3].map(|()| begin(&served, "run", &json!(stages))) {
        assert_eq!(result(&served, &id), (200, json!(["mock", [["mock", []]]])));
    }
    // Each call needs two requests, and its child one. A request for each step would make 120.
    let starts = mock.state.lock().count("start");
    assert!(starts < 30, "{starts}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cancellation_is_observed_and_spares_shielded_operations() {
    let mock = Mock::start(true).await;
    let served = start(|worker| worker.deployment(&mock.url())).await;
    let exposed = begin(&served, "run", &json!([[{ "promise": {} }], [{ "effect": { "name": "undo" } }]]));
    let shielded = begin(&served, "run", &json!([[{ "promise": { "shield": true } }, { "promise": {} }]]));
    for id in [&exposed, &shielded] {
        listed(&served, &format!("promise {id}-0"));
        served.functions.cancel(id.parse().unwrap()).await.unwrap();
    }
    assert_eq!(result(&served, &exposed), (200, json!(["mock", [1]])));
    served.ask(&format!("POST /promises/{shielded}-0"), &[], r#"{"done": 7}"#);
    assert_eq!(result(&served, &shielded).1[1], json!([7, { "kind": "cancelled", "message": "it was cancelled" }]));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_attempt_counts_unless_the_response_shows_that_it_was_not_made() {
    let mock = Mock::start(false).await;
    let served = start(|worker| worker.deployment(&mock.url())).await;
    let pays = json!([[{ "effect": { "name": "pay", "retry": { "attempts": 1, "first": 0.01 } } }]]);
    for (status, body) in [(503, r#"{"message": "no upstream"}"#), (404, ""), (429, ""), (200, "<html>")] {
        mock.state.lock().gateway = Some((StatusCode::from_u16(status).unwrap(), body));
        assert_eq!(run(&served, &pays)[0]["kind"], "failed", "{status}");
    }
    for (status, body) in [(503, r#"{"error": "shutting down"}"#), (413, ""), (307, "")] {
        mock.state.lock().gateway = Some((StatusCode::from_u16(status).unwrap(), body));
        let id = begin(&served, "run", &pays);
        listed(&served, &format!("it answered {status}"));
        mock.state.lock().gateway = None;
        assert_eq!(result(&served, &id), (200, json!(["mock", [1]])), "{status}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_attempt_that_times_out_is_aborted() {
    let mock = Mock::start(true).await;
    let served = start(|worker| worker.deployment(&mock.url())).await;
    let hangs = json!({ "effect": { "name": "hang", "retry": { "timeout": 0.05, "first": 0 } } });
    let id = begin(&served, "run", &json!([[hangs]]));
    until("two attempts are aborted", || mock.state.lock().count("abort") >= 2);
    served.functions.kill(id.parse().unwrap()).await.unwrap();
    until("the request ends", || mock.state.lock().open_requests == 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unreadable_reply_makes_the_call_stuck_at_once() {
    let mock = Mock::start(true).await;
    let served = start(|worker| worker.deployment(&mock.url())).await;
    for (garbage, why) in [
        (&b"{\"raed\":{}}\n"[..], "unknown variant `raed`"),
        (b"{\"end\":{\"done\":NaN}}\n", "NaN"),
        (b"{\"end\":{\"done\":\"\xe4\"}}\n", "not UTF-8"),
        (b"{\"sync\":{\"op\":1}}\n{\"idle\":{}}\n", "operation 0 the number 1"),
        (b"{\"drop\":{\"op\":0}}\n{\"idle\":{}}\n", "unknown operation 0"),
        (b"{\"stuck\":{\"message\":\"TypeError\"}}\n", "TypeError"),
        (&vec![b' '; 9 << 20], "more than 8388608 bytes"),
    ] {
        mock.state.lock().garbage = Some(garbage.to_vec());
        let starts = mock.state.lock().count("start");
        served.refuses("POST /run", &[], "[]", 500, &["stuck", why]);
        assert_eq!(mock.state.lock().count("start"), starts + 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_fingerprints_that_change_places_stop_a_call() {
    let mock = Mock::start(false).await;
    let served = start(|worker| worker.deployment(&mock.url())).await;
    let fetch = |hashes: [u32; 2]| {
        let effect = |hash: u32| json!({ "effect": { "name": "fetch", "arguments": (hash > 0).then_some(hash) } });
        Some(json!(hashes.map(effect)))
    };
    for (before, after, status, has_warning) in [
        ([0, 0], [1, 2], 200, false),
        ([1, 2], [0, 0], 200, false),
        ([1, 1], [3, 3], 200, true),
        ([1, 2], [2, 1], 500, true),
    ] {
        mock.state.lock().prelude = fetch(before);
        let id = begin(&served, "run", &json!([[{ "promise": {} }]]));
        listed(&served, &format!("promise {id}-2"));
        mock.state.lock().prelude = fetch(after);
        served.ask(&format!("POST /promises/{id}-2"), &[], r#"{"done": 7}"#);
        let (found, body) = result(&served, &id);
        assert_eq!(found, status, "{before:?} {after:?}");
        if status == 200 {
            assert_eq!(shown(&served, &id).contains("has other arguments"), has_warning, "{before:?} {after:?}");
        } else {
            assert_has(&body.to_string(), &["in another order"]);
        }
    }
}

fn shown(served: &Served, id: &str) -> String {
    served.ask(&format!("GET /_/calls/{id}"), &[], "").1.to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_shows_its_handlers_warnings_and_stacks() {
    let mock = Mock::start(false).await;
    let served = start(|worker| worker.deployment(&mock.url())).await;
    let fails = effect(&json!({ "fail": "declined", "final": true, "stack": "at charge" }), &Value::Null);
    let id = begin(&served, "run", &json!([[fails]]));
    assert_eq!(result(&served, &id).0, 200);
    let journal = served.ask(&format!("GET /_/calls/{id}"), &[], "").1;
    assert_eq!(journal["operations"][0]["stack"], "at charge", "{journal}");

    let warning = "{\"warning\":{\"message\":\"a doubt\"}}\n";
    mock.state.lock().garbage = Some(format!("{warning}{warning}{{\"end\":{{\"done\":1}}}}\n").into());
    let id = begin(&served, "run", &json!([]));
    assert_eq!(result(&served, &id), (200, json!(1)));
    assert_eq!(shown(&served, &id).matches("a doubt").count(), 1);

    let stuck = json!({ "stuck": { "message": "TypeError", "stack": "at order" } });
    mock.state.lock().garbage = Some(format!("{warning}{stuck}\n").into());
    let id = begin(&served, "run", &json!([]));
    let (status, body) = result(&served, &id);
    assert_eq!((status, body.to_string().contains("at order")), (500, false));
    assert_has(&shown(&served, &id), &["at order", "a doubt"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_crash_at_a_handler_makes_a_dead_letter() {
    let mock = Mock::start(true).await;
    let served = start(|worker| worker.deployment(&mock.url()).on(APPEND, append)).await;
    let consumer = Consumer::named("orders", "run").dead_letter("dead");
    served.functions.set_consumer("orders", consumer).await.unwrap();
    let mut expected = (0, 0);
    for (stuck, is_dead_letter) in [
        (json!({ "message": "no such version", "crashed": false }), false),
        (json!({ "message": "TypeError", "crashed": true }), true),
        (json!({ "message": "TypeError" }), true),
    ] {
        mock.state.lock().garbage = Some(format!("{}\n", json!({ "stuck": stuck })).into());
        served.functions.call(APPEND, &()).await.unwrap();
        expected = if is_dead_letter { (expected.0, expected.1 + 1) } else { (expected.0 + 1, expected.1) };
        until("the call is stuck, or has a dead letter", || {
            let stuck = served.ask("GET /_/calls?stuck=true", &[], "").1;
            let letters = served.ask("GET /_/ended?function=flexlog.dead-letter", &[], "").1;
            (stuck.as_array().unwrap().len(), letters["calls"].as_array().unwrap().len()) == expected
        });
    }
}

const APPEND: Fun<(), ()> = Fun::new("append");

async fn append(ctx: Ctx, (): ()) -> Result<(), Error> {
    ctx.append("orders", [Outgoing::new("an order")]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_response_to_an_ignored_answer_says_so() {
    let mock = Mock::start(true).await;
    let served = start(|worker| worker.deployment(&mock.url())).await;
    let id = begin(&served, "run", &json!([[{ "promise": {} }], [{ "promise": {} }]]));
    listed(&served, &format!("promise {id}-0"));
    let request = format!("POST /promises/{id}-0");
    for (body, is_ignored) in [(r#"{"done": true}"#, false), (r#"{"done": false}"#, true)] {
        let response = flexlog_testkit::http::request(&served.address, &request, "", body.as_bytes()).unwrap();
        assert_eq!((response.status, response.head.contains("flexlog-ignored")), (204, is_ignored));
    }
    served.refuses(&format!("{request}?strict=yes"), &[], r#"{"done": false}"#, 409, &["another answer"]);
}
