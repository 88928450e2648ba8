//! Ended calls in the routes, the command and the pages.

use flexlog_functions::{Ctx, Fun};
use serde_json::{Value, json};

use crate::served::{ADD, add, assert_has, start};
use crate::support::ask;

#[tokio::test(flavor = "multi_thread")]
async fn ended_calls_are_searched_and_shown() {
    let pays = async |ctx: Ctx, key: String| ctx.call(ADD.key(&key), &5).await;
    let served = start(|worker| worker.on(ADD, add).on(Fun::new("pays"), pays)).await;
    assert_eq!(served.ask("POST /account.add/ann", &[], "1").0, 200);
    assert_eq!(served.ask("POST /account.add/bob", &[], "-1").0, 422);
    assert_eq!(served.ask("POST /pays", &[], r#""\"><img src=x>""#).0, 200);
    let search = |query: &str| {
        let (status, page) = served.ask(&format!("GET /_/ended?{query}"), &[], "");
        assert_eq!(status, 200, "{page}");
        page
    };
    let keys =
        |page: &Value| page["calls"].as_array().unwrap().iter().map(|call| call["key"].clone()).collect::<Value>();
    let markup = "\"><img src=x>";
    let all = search("");
    assert_eq!((keys(&all), &all["next"]), (json!([null, markup, "bob", "ann"]), &Value::Null));
    let [caller, callee] = [0, 1].map(|nth| all["calls"][nth]["id"].as_str().unwrap());
    assert_eq!(all["calls"][1]["caller"], caller);
    for (query, expected) in [
        ("function=account.add&outcome=done", json!([markup, "ann"])),
        ("outcome=failed&key=&since=1h", json!(["bob"])),
        ("key=ann&since=2020-01-31T12:00:00Z", json!(["ann"])),
        ("until=1h", json!([])),
        (&format!("id={callee}"), json!([markup])),
        (&format!("id={}", "0".repeat(32)), json!([])),
        (&format!("cursor={}", search("limit=3")["next"].as_str().unwrap()), json!(["ann"])),
    ] {
        assert_eq!(keys(&search(query)), expected, "{query}");
    }
    for (query, part) in [
        ("outcome=good", "expected done, failed or cancelled"),
        ("since=1700000000", "milliseconds since 1970"),
        ("limit=1001", "from 1 to 1000"),
        ("cursor=x", "previous page"),
        ("funktion=a", "did you mean function?"),
    ] {
        served.refuses(&format!("GET /_/ended?{query}"), &[], "", 400, &[part]);
    }

    let failed = served.command(&["history", "--outcome", "failed", "--since", "1h"], 0);
    assert_eq!(failed.lines().count(), 1, "{failed}");
    assert_has(&failed, &["account.add/bob v1  failed: too little money"]);
    let listed: Value = serde_json::from_str(&served.command(&["history", "--limit", "2", "--json"], 0)).unwrap();
    assert_eq!(listed, json!([all["calls"][0], all["calls"][1]]));
    assert_has(
        &served.command(&["show", caller, "--times"], 0),
        &[&format!("{callee}: 5"), "+", " ended  ", "result  5"],
    );

    let page = |path: &str| ask(&served.address, &format!("GET /_/{path}"), &[], b"").unwrap().1;
    let escaped = "&quot;&gt;&lt;img src=x&gt;";
    let link = format!("href=\"call?id={callee}\"");
    let history = page("history?key=%22%3E%3Cimg+src%3Dx%3E&limit=1");
    assert_has(&history, &[&format!("value=\"{escaped}\""), &format!("<td>{escaped}<td"), &link, "Search older calls"]);
    let timeline = page(&format!("call?id={caller}"));
    assert_has(&timeline, &["pays, version 1", &link, "<pre>5</pre>"]);
    assert!(![history, timeline, page("call?id=%3Cimg")].concat().contains("<img"));
}
