//! Listings, expiring keys, alarms, the whole request and retries, through a module that is built with `edge_fn`.
//! They share one test, since compiling the module takes most of its time.

use serde_json::json;

use crate::board_client::{json, module, send, texts};
use crate::fixture::{Fixture, deploy, edge, run, until};

#[test]
fn the_board_works_at_two_edges() {
    let fixture = Fixture::new();
    let primary = fixture.primary(&[]);
    deploy(primary.address(), "board", module(), &[]).unwrap();
    let edges = [(); 2].map(|()| edge(primary.address(), &[]));
    let [one, two] = [edges[0].address(), edges[1].address()];
    lists_in_pages(one, two);
    expires_keys(one, primary.address());
    fires_alarms(one, two, primary.address());
    shows_the_request(one);
    edges[1].warm("/board/notes/a").assert_matches(200, "");
    crate::retries::check(one, two);
    assert_eq!(primary.metric("differs"), 0.0);
}

fn lists_in_pages(one: &str, two: &str) {
    for note in ["a/1", "a/2", "a/3", "b/1"] {
        send(two, &format!("POST pin/{note}"), "", note).assert_matches(200, "");
    }
    let validated = |line| {
        until("the edge's listing is valid", || Some(send(one, line, "", "")).filter(|page| page.is_speculative()))
    };
    let first = validated("GET notes/a?limit=2");
    assert_eq!(texts(&first), ["a/1", "a/2"]);
    assert_eq!(json(&first)["next"], "note/a/2");
    let last = validated("GET notes/a?limit=2&after=note/a/2");
    assert_eq!(json(&last), json!({ "notes": [["note/a/3", "a/3"]], "next": null }));
    // Each write at the other edge shows in the very next listing.
    send(two, "POST pin/a/0", "", "a/0").assert_matches(200, "");
    assert_eq!(texts(&send(one, "GET notes/a?limit=2", "", "")), ["a/0", "a/1"]);
    send(two, "DELETE pin/a/3", "", "").assert_matches(200, "");
    assert_eq!(texts(&send(one, "GET notes/a?newest", "", "")), ["a/2", "a/1", "a/0"]);
}

fn expires_keys(edge: &str, primary: &str) {
    let pin = |note, query| send(edge, &format!("POST pin/t/{note}{query}"), "", note).assert_matches(200, "");
    pin("long", "?for_ms=3600000");
    pin("renewed", "?for_ms=300");
    pin("renewed", "");
    pin("short", "?for_ms=300");
    pin("zero", "?for_ms=0");
    assert!(!texts(&send(edge, "GET notes/t", "", "")).contains(&"zero".to_owned()));
    until("the key expires", || (texts(&send(edge, "GET notes/t", "", "")) == ["long", "renewed"]).then_some(()));
    assert!(run(&["get", "board", "note/t/short", "--primary", primary]).unwrap_err().contains("has no value"));
}

fn fires_alarms(one: &str, two: &str, primary: &str) {
    let in_an_hour =
        |note| send(one, &format!("POST schedule/s/{note}?in_ms=3600000"), "", "late").assert_matches(200, "late");
    ["cancelled", "pending", "replaced"].into_iter().for_each(in_an_hour);
    send(two, "DELETE schedule/s/cancelled", "", "").assert_matches(200, "null");
    send(two, "POST schedule/s/replaced?in_ms=50", "", "soon").assert_matches(200, "soon");
    until("the alarm fires", || (texts(&send(one, "GET notes/s", "", "")) == ["soon"]).then_some(()));
    send(one, "GET schedule/s/replaced", "", "").assert_matches(200, "null");
    send(two, "GET schedule/s/pending", "", "").assert_matches(200, "late");
    send(one, "POST publish", "", "").assert_matches(404, "no function 'publish'");

    // The function panics until the note is repaired.
    let put = |value| run(&["put", "board", "note/f/1", value, "--primary", primary]).unwrap();
    put("not JSON");
    // The reply to a request does not reveal the panic's message.
    send(one, "GET notes/f", "", "").assert_matches(500, "panicked: the node's log says why");
    send(one, "POST schedule/f/1", "", "b").assert_matches(200, "");
    let failed = until("an attempt fails", || {
        Some(json(&send(two, "GET schedule/f/1", "", ""))).filter(|alarm| alarm["failures"] != 0)
    });
    let error = failed["error"].as_str().unwrap();
    assert!(error.contains("panicked") && error.contains("the value of note/f/1 is not what"), "{failed}");
    put(r#""a""#);
    until("the retry succeeds", || (texts(&send(one, "GET notes/f", "", "")) == ["ab"]).then_some(()));
}

fn shows_the_request(edge: &str) {
    let query = "tag=a+b&tag=%2B&utm=caf%E9&flag";
    let shown = json(&send(edge, &format!("GET inspect/a%2Fb?{query}"), "Cookie: a=1\r\ncookie: b=2\r\n", ""));
    let expected = json!({
        "path": "/board/inspect/a%2Fb",
        "query": query,
        "parameters": [["tag", "a b"], ["tag", "+"], ["utm", "caf\u{fffd}"], ["flag", ""]],
        "tags": ["a b", "+"],
        "cookies": ["a=1", "b=2"],
        "headers": ["host", "connection", "content-length", "cookie", "cookie"],
        "host": "localhost",
        "client": "127.0.0.1",
    });
    assert_eq!(shown, expected);
}
