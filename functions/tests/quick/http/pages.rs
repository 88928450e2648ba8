//! Finding and repairing calls: by the pages, and by the routes and commands that show the same.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use flexlog_functions::{ConsumedRecord, Consumer, Ctx, EffectError, Fun, Keyed, Order, Outgoing, Schedule, Tick};
use flexlog_testkit::{http, until};
use serde_json::{Value, json};

use crate::handlers::mock::{Mock, begin, result};
use crate::served::{ADD, Served, add, assert_has, start, three_calls};

const OWN_PAGE: &str = "Sec-Fetch-Site: same-origin\r\n";
const HOUR: Duration = Duration::from_secs(3600);

fn request(served: &Served, method: &str, path: &str, headers: &str) -> (u16, String) {
    let response = http::request(&served.address, &format!("{method} /_/{path}"), headers, b"").unwrap();
    (response.status, response.head + "\r\n" + &String::from_utf8(response.body).unwrap())
}

/// The page's head and body, once they have `part`.
fn page_with(served: &Served, path: &str, part: &str) -> String {
    until(part, || {
        let (_, page) = request(served, "GET", path, "");
        if page.contains(part) { Ok(page) } else { Err(page) }
    })
}

fn listed(served: &Served, query: &str) -> Vec<Value> {
    let (status, calls) = served.ask(&format!("GET /_/calls?{query}"), &[], "");
    assert_eq!(status, 200, "{calls}");
    calls.as_array().unwrap().clone()
}

fn ids(served: &Served, query: &str) -> Vec<String> {
    listed(served, query).iter().map(|call| call["id"].as_str().unwrap().to_owned()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_with_problems_come_first_and_all_can_be_filtered() {
    let ships =
        async |ctx: Ctx, ()| ctx.effect::<(), _>("ship", async |_| Err(EffectError::retry_after("<b>", HOUR))).await;
    let waits = async |ctx: Ctx, panics: bool| {
        assert!(!panics, "a planted panic");
        ctx.signal::<()>("go").await
    };
    let served = start(|worker| worker.on(Fun::new("ships"), ships).on(Keyed::new("waits"), waits).on(ADD, add)).await;
    let began = SystemTime::now();
    let all = [
        ("/waits/ann", "false"),
        ("/waits/ann", "false"),
        ("/account.add/ann?after=1d", "1"),
        ("/ships", ""),
        ("/waits/bob", "true"),
        ("/waits/bob", "false"),
    ];
    let all = all.map(|(path, body)| served.begin(path, &[], body));
    let [running, queued, delayed, failing, stuck, blocked] = all.each_ref().map(String::as_str);
    until("the order", || ids(&served, "") == [stuck, failing, running, queued, delayed, blocked]);
    for (query, expected) in [
        ("state=stuck", &[stuck][..]),
        ("stuck=true", &[stuck]),
        ("state=failing", &[failing]),
        ("state=blocked", &[blocked]),
        ("state=queued", &[queued]),
        ("state=delayed", &[delayed]),
        ("state=running", &[running]),
        ("key=ann", &[running, queued, delayed]),
        ("key=ann&function=waits&state=queued", &[queued]),
        ("key=an", &[]),
        ("offset=1&limit=2", &[failing, running]),
        ("offset=18446744073709551615&limit=2", &[]),
    ] {
        assert_eq!(ids(&served, query), expected, "{query}");
    }
    served.refuses("GET /_/calls?state=late", &[], "", 400, &["`late`", "`failing`"]);
    served.refuses("GET /_/calls?state=failing&stuck=true", &[], "", 400, &["remove one"]);

    let call = listed(&served, "state=failing").remove(0);
    let next_attempt = call["failure"]["next_attempt"].as_u64().unwrap();
    let failure =
        json!({ "position": 0, "operation": "run ship", "error": "<b>", "attempts": 1, "next_attempt": next_attempt });
    assert_eq!((&call["failure"], &call["state"], &call["stuck"]), (&failure, &json!("failing"), &Value::Null));
    let failed_at = UNIX_EPOCH + Duration::from_millis(next_attempt) - HOUR;
    assert!((began - Duration::from_secs(1)..SystemTime::now() + Duration::from_secs(1)).contains(&failed_at));

    assert_has(&served.command(&["ls", "--state", "failing"], 0), &["(failure 1: <b>); FAILING, next attempt in "]);
    let printed = served.command(&["ls", "--key", "ann", "--limit", "2", "--json"], 0);
    let printed: Value = serde_json::from_str(&printed).unwrap();
    assert_eq!([&printed[0]["id"], &printed[1]["id"], &printed[2]], [&json!(running), &json!(queued), &Value::Null]);

    let page = page_with(&served, "", "<b>6</b> all");
    assert_has(&page, &["<b>1</b> failing", "<div class=error>&lt;b&gt;</div>", "ship</code> has failed once"]);
    assert!([stuck, failing, running].map(|id| page.find(id).unwrap()).is_sorted());
    let page = page_with(&served, "?state=queued&function=&key=ann&refresh=yes", "<b>3</b> all");
    assert_has(&page, &[queued, "<b>0</b> failing", "refresh: 10"]);
    assert!(!page.contains(delayed));
    page_with(&served, "?offset=18446744073709551615", "None of 6 calls");
    assert_eq!(request(&served, "GET", "?state=late", "").0, 400);
}

#[tokio::test(flavor = "multi_thread")]
async fn stacks_and_warnings_are_shown_and_a_cancelled_effect_keeps_its_error() {
    let mock = Mock::start(true).await;
    let served = start(|worker| worker.deployment(&mock.url())).await;
    let report = json!({ "fail": "no street", "stack": "Error\n  at <label>", "after": 3600 }).to_string();
    let failing = begin(&served, "run", &json!([[{ "effect": { "name": report } }]]));
    let stack = "<pre>Error\n  at &lt;label&gt;</pre>";
    assert_has(&page_with(&served, "", stack), &["<div class=error>no street</div>", "Next attempt: "]);
    page_with(&served, &format!("call?id={failing}"), stack);
    served.command(&["cancel", &failing], 0);
    result(&served, &failing);
    assert_has(&page_with(&served, &format!("call?id={failing}"), "Last error: no street"), &[stack]);
    assert_has(&served.command(&["show", &failing], 0), &[" error  no street\n stack  Error\n          at <label>\n"]);

    let crash = json!({ "stuck": { "message": "it threw", "stack": "at <order>", "crashed": true } });
    mock.state.lock().garbage = Some(format!("{crash}\n").into());
    let stuck = begin(&served, "run", &json!([]));
    page_with(&served, "", "<pre>at &lt;order&gt;</pre>");
    page_with(&served, &format!("call?id={stuck}"), "<pre>at &lt;order&gt;</pre>");
    assert_has(&served.command(&["show", &stuck], 0), &[" stack  at <order>\n"]);

    let warning = json!({ "warning": { "message": "a <late> clock" } });
    mock.state.lock().garbage = Some(format!("{warning}\n{}\n", json!({ "end": { "done": 1 } })).into());
    let warned = begin(&served, "run", &json!([]));
    assert_eq!(result(&served, &warned), (200, json!(1)));
    page_with(&served, &format!("call?id={warned}"), "Warning:</strong> a &lt;late&gt; clock");
    assert_eq!(served.command(&["show", &warned], 0).matches("  warn  a <late> clock\n").count(), 1);

    assert_has(&page_with(&served, "versions", &mock.url()), &["current", "mock/1, streaming", "<td class=short>1<td"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_workers_own_page_can_confirm_an_action() {
    let (served, [stuck, waiting, _]) = three_calls().await;
    let cancel = format!("confirm?id={waiting}&do=cancel");
    assert_has(&page_with(&served, &cancel, "Cancel this call?"), &["frame-ancestors 'none'"]);
    let own_origin = format!("Origin: http://{}\r\n", served.address);
    for headers in [
        "",
        "Origin: null\r\n",
        "Origin: http://127.0.0.1:1\r\n",
        "Sec-Fetch-Site: cross-site\r\n",
        "Sec-Fetch-Site: cross-site\r\nContent-Type: application/json\r\n",
        &format!("Sec-Fetch-Site: same-site\r\n{own_origin}"),
    ] {
        assert_eq!(request(&served, "POST", &cancel, headers).0, 403, "{headers}");
    }
    assert_eq!(request(&served, "POST", &format!("confirm?id={waiting}&do=stop"), OWN_PAGE).0, 400);
    let (status, page) = request(&served, "POST", &format!("confirm?id={waiting}&do=rerun"), OWN_PAGE);
    assert_eq!(status, 409);
    assert_has(&page, &["Rerun failed", "it is unfinished"]);

    let (status, page) = request(&served, "POST", &cancel, &own_origin);
    assert_eq!(status, 303);
    assert_has(&page, &[&format!("location: call?id={waiting}&done=cancel")]);
    assert_eq!(result(&served, &waiting.to_string()).1["kind"], "cancelled");
    assert_eq!(request(&served, "POST", &format!("confirm?id={stuck}&do=retry&version=1"), OWN_PAGE).0, 303);
    assert_eq!(listed(&served, "function=breaks")[0]["version"], 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_consumer_names_the_key_that_holds_it_up() {
    const APPLY: Keyed<ConsumedRecord, ()> = Keyed::new("apply");
    const TICK: Fun<Tick, ()> = Fun::new("tick");
    let publish = async |ctx: Ctx, keys: Vec<String>| {
        ctx.append("orders", keys.into_iter().map(|key| Outgoing::new("1").tag(key))).await
    };
    let served = start(|worker| {
        let worker = worker.on(Fun::new("publish"), publish).on(APPLY, async |ctx, _| ctx.signal("go").await);
        let worker = worker.on(TICK, async |_, _| Ok(())).schedule("nightly", Schedule::new("0 3 * * *", TICK));
        worker.consumer("orders", Consumer::new("orders", APPLY).order(Order::Tag).max_in_flight(4))
    })
    .await;
    let consumer = || served.ask("GET /_/consumers", &[], "").1[0].clone();
    assert_eq!(served.ask("POST /publish", &[], r#"["ann", "<b>", "<b>", "<b>", "cy"]"#).0, 200);
    let held_by = until("the holdup", || {
        let held_by = consumer()["held_by"].clone();
        held_by["waits_for"].as_str().is_some_and(|what| what.contains("signal")).then_some(held_by)
    });
    let holder = ids(&served, "key=%3Cb%3E").remove(0);
    assert_eq!([&held_by["key"], &held_by["calls"], &held_by["id"]], [&json!("<b>"), &json!(3), &json!(holder)]);
    let line = format!("HELD UP by key '<b>' with 3 calls: {holder} waits for signal");
    assert_has(&served.command(&["consumer", "ls"], 0), &[&line]);
    let page = page_with(&served, "triggers", "1 record<");
    assert_has(&page, &["held up", "href=\"./?key=%3Cb%3E\"><b>&lt;b&gt;</b>", &holder, "4 of 4", "0 3 * * *"]);

    for id in ids(&served, "key=%3Cb%3E") {
        served.command(&["signal", &id, "go"], 0);
    }
    until("the consumer continues", || {
        let consumer = consumer();
        consumer["calls"] == 5 && consumer["held_by"].is_null()
    });
}
