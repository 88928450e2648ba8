//! What the routes do.

use flexlog_testkit::json_lines;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use serde_json::{Value, json};

use super::curl::Curl;
use super::{Node, place};

const TRACE: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

fn encoded(bytes: impl AsRef<[u8]>) -> String {
    percent_encode(bytes.as_ref(), NON_ALPHANUMERIC).to_string()
}

/// One field of each record of a page.
pub fn column(page: &Value, field: &str) -> Vec<Value> {
    page["records"].as_array().unwrap().iter().map(|record| record[field].clone()).collect()
}

#[test]
fn any_bytes_come_back_under_any_name_and_tag() {
    let Some(folder) = place() else { return };
    let node = Node::up(folder.path(), &[]);
    let largest: Vec<u8> = (0..=255).cycle().take(1 << 20).collect();
    for (name, payload) in [
        ("a/b ?#%+&=ü", &b"<script>alert(1)</script>\n"[..]),
        ("<b>\"'", &b""[..]),
        (".. ", &b"\0\xff\r\n"[..]),
        ("largest", &largest),
    ] {
        let records = format!("/v1/colors/{}/records", encoded(name));
        let sender = node.header("Content-Type: text/html").header(&format!("traceparent: {TRACE}"));
        assert_eq!(sender.post(&format!("{records}?tag=a+b%2B&tag=%00%FF"), payload).body, b"{\"number\":\"1.0\"}\n");
        let answer = node.get(&format!("{records}/1.0"));
        assert!(answer.body == payload, "{name}");
        let header = |name: &str| answer.headers[name].as_str();
        assert_eq!(
            ["content-type", "x-content-type-options", "content-disposition", "traceparent"].map(header),
            ["application/octet-stream", "nosniff", "attachment", TRACE]
        );
        let record = node.get(&format!("{records}/1.0?format=json")).ok();
        assert_eq!(
            (&record["tags"], &record["time"]),
            (&json!(["a b+", { "base64": "AP8=" }]), &header("flexlog-time").into())
        );
        assert!(node.get(&format!("{records}?tag=%00%FF")).ok()["records"] == json!([record]), "{name}");
        assert!(node.run(&["read", name.trim(), "--json"]).contains("\"AP8=\""), "the command finds it by that name");
    }
}

#[test]
fn lines_and_batches_are_appended_wholly_or_not_at_all() {
    let Some(folder) = place() else { return };
    let node = Node::up(folder.path(), &[]);
    let appended = node.post("/v1/colors/a/lines?tag=all", "\u{feff}{\"n\":1}\r\n\nlast").ok();
    assert_eq!(appended, json!({ "first": "1.0", "last": "1.2", "count": 3 }));
    let batch = json!({ "records": [{ "data": { "base64": "AP8=" }, "tags": ["own", "all"], "traceparent": TRACE }] });
    node.post("/v1/colors/a/batch?tag=all", batch.to_string()).ok();
    let page = node.get("/v1/colors/a/records").ok();
    assert_eq!(column(&page, "data"), [json!("{\"n\":1}"), json!(""), json!("last"), json!({ "base64": "AP8=" })]);
    assert_eq!(page["records"][3]["tags"], json!(["own", "all"]));

    node.post("/v1/colors/copy/batch", json!({ "records": page["records"] }).to_string()).ok();
    let copy = node.get("/v1/colors/copy/records").ok();
    ["data", "tags", "traceparent"].iter().for_each(|field| assert_eq!(column(&copy, field), column(&page, field)));

    let line = "x".repeat(1 << 20) + "\n";
    for (route, body, code) in [
        ("records", line.clone().into_bytes(), "too_large"),
        ("records", vec![0; 9 << 20], "too_large"),
        ("lines", line.repeat(5).into(), "too_large"),
        ("lines", "x\n".repeat(4097).into(), "too_large"),
        ("lines", Vec::new(), "bad_request"),
        ("lines", b"one\rtwo\r".into(), "bad_request"),
        ("lines", b"\xff\xfea\0\n\0".into(), "unsupported_encoding"),
        ("batch", br#"{"records":[{"data":"good"},{"payload":"YQ=="}]}"#.into(), "bad_request"),
        ("batch", br#"{"records":[{"data":{"base64":"!"}}]}"#.into(), "bad_request"),
        ("batch", br#"{"records":[{"data":"a"}],"if_tail":"1.0"}"#.into(), "bad_request"),
        ("records?tag=", Vec::new(), "bad_request"),
        ("records?if_tail=1", Vec::new(), "bad_request"),
        ("records?if_tail=1.0&if_tail=1.1", Vec::new(), "bad_request"),
        ("records?if_last=a=1.0", Vec::new(), "no_such_color"),
    ] {
        node.post(&format!("/v1/colors/refused/{route}"), body).problem(code);
    }
    let unannounced = node.header("Transfer-Encoding: chunked").header("Expect:");
    unannounced.post("/v1/colors/refused/records", vec![0; 9 << 20]).problem("too_large");
    node.header("Content-Encoding: gzip").post("/v1/colors/refused/lines", "x").problem("unsupported_encoding");
    ["%FF", "a%0Ab"]
        .iter()
        .for_each(|name| _ = node.post(&format!("/v1/colors/{name}/records"), "").problem("bad_request"));
    node.get("/v1/colors/refused").problem("no_such_color");
}

#[test]
fn conditions_say_what_they_met_and_numbers_what_they_name() {
    let Some(folder) = place() else { return };
    let node = Node::up(folder.path(), &[]);
    let append = |query: &str| node.post(&format!("/v1/colors/a/records?tag=k%3Dv&{query}"), "x");
    assert_eq!(append("if_none=k%3Dv&if_tail=1.0").number(), "1.0");
    assert_eq!(append("if_none=k%3Dv").problem("condition_failed")["met"], "1.0");
    assert_eq!(append("if_last=k%3Dv=1.0&if_none=other").number(), "1.2");
    assert_eq!(append("if_tail=1.0").problem("condition_failed")["met"], "1.4");
    assert_eq!(node.get("/v1/colors/a/tail").ok()["tail"], "1.4");

    let read = |number: &str| node.get(&format!("/v1/colors/a/records/{number}"));
    read("1.1").problem("hole");
    read("one").problem("bad_request");
    assert!(!read("9.0").problem("not_yet")["next_step"].to_string().contains("from="), "that follow is refused");
    assert_eq!(read("1.4").problem("not_yet")["tail"], "1.4");
    assert_eq!(node.post("/v1/colors/a/trim?upto=1.4", "").problem("beyond_tail")["tail"], "1.4");
    assert_eq!(node.post("/v1/colors/a/trim?upto=1.0", "").ok()["trimmed"], "1.0");
    assert_eq!(read("1.0").problem("trimmed")["trimmed"], "1.0");
    node.post("/v1/colors/a/trim?upto=1.2&tag=k%3Dv", "").ok();
    read("1.2").problem("hole");
}

#[test]
fn a_false_precondition_stops_the_request() {
    let Some(folder) = place() else { return };
    let node = Node::up(folder.path(), &[]);
    let records = "/v1/colors/a/records";
    node.header("If-Match: *").post(records, "no").problem("condition_failed");
    assert_eq!(node.header("If-None-Match: *").send("PUT", "/v1/colors/a", "").status, 201);
    node.header("If-Match: *").post(records, "yes").ok();
    for header in ["If-Match: \"1.0\"", "If-None-Match: *"] {
        for (method, path) in [("POST", records), ("POST", "/v1/colors/a/trim?upto=1.0"), ("DELETE", "/v1/colors/a")] {
            node.header(header).send(method, path, "").problem("condition_failed");
        }
    }
    assert_eq!(column(&node.get(records).ok(), "data"), ["yes"]);
}

#[test]
fn a_name_may_have_literal_slashes() {
    let Some(folder) = place() else { return };
    let node = Node::up(folder.path(), &[]);
    let send = |method, path: &str| node.send_unchecked(method, &format!("/v1/colors/{path}"), "x");
    for name in ["a/b/c", "a/records", "a/tail"] {
        assert_eq!(send("POST", &format!("{name}/records?tag=t")).number(), "1.0");
        assert_eq!(send("GET", &format!("{name}/records/1.0")).body, b"x");
        assert_eq!(send("GET", &encoded(name)).ok()["name"], name);
    }
    send("POST", "a/recrods").problem("no_route");
    send("POST", "a//records").problem("no_route");
    send("DELETE", "a/tail").problem("method_not_allowed");
    assert_eq!(send("DELETE", "a/b/c").status, 204);
}

#[test]
fn a_full_store_says_so_and_takes_appends_again_after_a_trim() {
    let Some(folder) = place() else { return };
    let node = Node::up(folder.path(), &["--area-limit", "40MiB", "--segment", "8MiB", "--ssd", "none"]);
    let append = || node.post("/v1/colors/a/records", vec![b'x'; 1 << 20]);
    let (mut last, mut answer) = (String::new(), append());
    while answer.status == 200 {
        (last, answer) = (answer.number(), append());
    }
    assert_eq!(answer.problem("full")["outcome_unknown"], false);
    node.post(&format!("/v1/colors/a/trim?upto={last}"), "").ok();
    super::until(|| append().status == 200);
}

/// The data of all records, read in pages one way or the other.
fn paged(curl: &Curl, path: &str, size: &str) -> Vec<Value> {
    let (mut all, mut place) = (Vec::new(), String::new());
    loop {
        let page = curl.get(&format!("{path}&{size}{place}")).ok();
        let data = column(&page, "data");
        (all, place) = match page["previous"].as_str() {
            _ if size.starts_with("limit") => {
                ([all, data].concat(), format!("&from={}", page["next"].as_str().unwrap()))
            }
            previous => ([data, all].concat(), format!("&to={}", previous.unwrap_or_default())),
        };
        if page["more"] == false {
            return all;
        }
    }
}

#[test]
fn pages_have_every_record_once_across_holes_epochs_trims_and_shards() {
    let Some(folder) = place() else { return };
    let mut node = Node::up(folder.path(), &["--shards", "2"]);
    node.send("PUT", "/v1/colors/wide", r#"{"width":2}"#).ok();
    let mut fortieth = Value::Null;
    for run in 0..6 {
        let record = |n: usize| json!({ "data": n.to_string(), "tags": [if n % 7 < 2 { "few" } else { "many" }] });
        let batch = json!({ "records": Vec::from_iter((run * 20..run * 20 + 20).map(record)) }).to_string();
        for color in ["narrow", "wide"] {
            let appended = node.post(&format!("/v1/colors/{color}/batch"), &batch).ok();
            node.post(&format!("/v1/colors/{color}/lines?if_tail=0.0"), "void\nvoid").problem("condition_failed");
            if run == 1 {
                fortieth[color] = appended["last"].clone();
            }
        }
        if run == 3 {
            node.stop();
            node = Node::up(folder.path(), &["--shards", "2"]);
        }
    }
    for color in ["narrow", "wide"] {
        let (point, path) = (fortieth[color].as_str().unwrap(), format!("/v1/colors/{color}/records"));
        let texts = |numbers: &[usize]| Vec::from_iter(numbers.iter().map(|n| json!(n.to_string())));
        let range = node.get(&format!("{path}?from={point}&to={point}")).ok();
        assert_eq!((column(&range, "data"), &range["more"]), (texts(&[39]), &json!(false)));
        for first in [0, 40] {
            let all = Vec::from_iter(first..120);
            let few = Vec::from_iter(all.iter().copied().filter(|n| n % 7 < 2));
            for size in ["limit=33", "last=33"] {
                assert_eq!(paged(&node, &format!("{path}?"), size), texts(&all), "{color} {size}");
                assert_eq!(paged(&node, &format!("{path}?tag=few"), size), texts(&few), "{color} {size}");
            }
            node.post(&format!("/v1/colors/{color}/trim?upto={point}"), "").ok();
        }
        for query in ["limit=1", "last=1000", "since=2001-01-01T00:00:00Z"] {
            assert_eq!(node.get(&format!("{path}?{query}")).ok()["records"][0]["data"], "40", "{color} {query}");
        }
        assert_eq!(node.get(&path).ok()["trimmed"], point);
    }
    node.post("/v1/colors/large/lines", ("x".repeat(600_000) + "\n").repeat(3)).ok();
    let page = node.get("/v1/colors/large/records").ok();
    assert_eq!((column(&page, "number").len(), &page["more"]), (2, &json!(true)), "a page ends behind 1 MiB");
    for query in ["limit=0", "limit=1001", "limit=1&last=1", "since=yesterday"] {
        node.get(&format!("/v1/colors/large/records?{query}")).problem("bad_request");
    }
}

#[test]
fn streamed_pages_keep_their_bounds_and_hide_what_single_reads_hide() {
    let Some(folder) = place() else { return };
    let node = Node::up(folder.path(), &[]);
    for (tag, first) in [("kept", 0), ("gone", 50), ("kept", 100)] {
        let lines = Vec::from_iter((first..first + 50).map(|n: u32| n.to_string())).join("\n");
        node.post(&format!("/v1/colors/a/lines?tag={tag}"), &lines).ok();
    }
    node.post("/v1/colors/a/lines?if_tail=0.0", "void\nvoid").problem("condition_failed");
    node.post("/v1/colors/a/trim?upto=1.99&tag=gone", "").ok();
    node.post("/v1/colors/a/trim?upto=1.4", "").ok();
    for (range, count) in [("from=1.0", 95), ("from=1.5", 95), ("from=1.5&to=1.110", 56), ("from=1.50&to=1.99", 0)] {
        let page = |size: &str| node.get(&format!("/v1/colors/a/records?{range}&{size}=1000")).ok();
        let (streamed, single) = (page("limit"), page("last"));
        assert_eq!((column(&streamed, "data").len(), &streamed["more"]), (count, &json!(false)), "{range}");
        assert_eq!((&streamed["records"], &streamed["trimmed"]), (&single["records"], &single["trimmed"]), "{range}");
    }
    node.post("/v1/colors/large/lines", ("x".repeat(30_000) + "\n").repeat(40)).ok();
    for (limit, count) in [(32, 32), (1000, 35)] {
        let page = node.get(&format!("/v1/colors/large/records?limit={limit}")).ok();
        assert_eq!((column(&page, "number").len(), &page["more"]), (count, &json!(true)));
        assert_eq!(page["next"], format!("1.{count}"));
    }
}

#[test]
fn a_follower_misses_nothing_across_reconnections_and_a_restart() {
    let Some(folder) = place() else { return };
    let node = Node::up(folder.path(), &[]);
    node.get("/v1/colors/a/follow").problem("no_such_color");
    node.post("/v1/colors/a/lines?tag=t", "one\ntwo\nthree").ok();
    let (mut now, mut last) = (node.follow("/v1/colors/a/follow"), node.follow("/v1/colors/a/follow?last=2&tag=t"));
    assert_eq!(now.next_ones(1), ["caught-up"]);
    assert_eq!(last.next_ones(3), ["two", "three", "caught-up"]);
    let before_any_record = format!("Last-Event-ID: {}", now.last_id);
    let forged = "x\n\nevent: problem\ndata: {}\n\n";
    node.post("/v1/colors/a/records", forged).ok();
    node.post("/v1/colors/a/records?tag=t", "four").ok();
    assert_eq!(last.next_ones(1), ["four"]);
    assert_eq!(now.next_ones(2), [forged, "four"]);
    node.stop();
    assert_eq!(last.next(), None);

    let node = Node::up(folder.path(), &[]);
    node.post("/v1/colors/a/records?tag=t", "five").ok();
    let again = |header: &str, query: &str| node.header(header).follow(&format!("/v1/colors/a/follow{query}"));
    assert_eq!(again(&before_any_record, "").next_ones(4), [forged, "four", "five", "caught-up"]);
    assert_eq!(again(&format!("Last-Event-ID: {}", last.last_id), "?last=2&tag=t").next_ones(2), ["five", "caught-up"]);
    node.post("/v1/colors/a/trim?upto=1.3", "").ok();
    let mut behind = node.follow("/v1/colors/a/follow?from=1.0");
    assert_eq!(behind.next_ones(4), ["trimmed", "four", "five", "caught-up"]);
    assert_eq!(node.send("DELETE", "/v1/colors/a", "").status, 204);
    let (name, problem) = behind.next().unwrap();
    assert_eq!((name.as_str(), &problem["code"], behind.next()), ("problem", &json!("no_such_color"), None));
}

#[test]
fn colors_are_created_listed_changed_and_deleted() {
    let Some(folder) = place() else { return };
    let node = Node::up(folder.path(), &[]);
    let create = |body: &str| node.send("PUT", "/v1/colors/b", body);
    assert_eq!(
        [r#"{"max_age_secs":600}"#, r#"{"max_age_secs":600}"#, ""].map(|body| create(body).status),
        [201, 200, 200]
    );
    create(r#"{"max_age_secs":1}"#).problem("color_exists");
    node.send("PUT", "/v1/colors/c", r#"{"width":9}"#).problem("unsupported");
    let change = |body: &str| node.send("PATCH", "/v1/colors/b", body);
    assert_eq!(change(r#"{"max_bytes":1000}"#).ok()["max_age_secs"], 600);
    let changed = change(r#"{"max_age_secs":null}"#).ok();
    assert_eq!((&changed["max_age_secs"], &changed["max_bytes"]), (&Value::Null, &json!(1000)));
    [r#"{"max_bytes":0}"#, r#"{"width":1}"#, r#"{"max_age":1}"#]
        .iter()
        .for_each(|body| _ = change(body).problem("bad_request"));

    node.post("/v1/colors/a/lines", "one\nthree").ok();
    let stats = node.get("/v1/colors/a").ok()["stats"].take();
    let time = node.get("/v1/colors/a/records/1.0?format=json").ok()["time"].take();
    let expected = json!({
        "tail": "1.2", "count": 2, "bytes": 8, "first": "1.0", "last": "1.1", "first_time": time, "last_time": time,
    });
    assert_eq!(stats, expected);
    let first = node.get("/v1/colors?limit=1&stats=true").ok();
    assert_eq!((&first["colors"][0]["stats"], &first["next"]), (&stats, &json!("a")));
    let second = node.get("/v1/colors?limit=1&after=a").ok();
    assert_eq!(second, json!({ "colors": [changed], "next": null }));

    // The port remembers the color, and does not hear of its deletion.
    node.run(&["color", "delete", "a", "--yes"]);
    node.get("/v1/colors/a/records/1.0").problem("no_such_color");
    node.send("DELETE", "/v1/colors/a", "").problem("no_such_color");
    node.post("/v1/colors/a/records", "anew").ok();
    assert_eq!(column(&node.get("/v1/colors/a/records").ok(), "data"), ["anew"]);

    let (served, printed) = (node.get("/v1/status").ok(), json_lines(&node.run(&["status", "--json"])).remove(0));
    assert!(served.as_object().unwrap().keys().eq(printed.as_object().unwrap().keys()));
    for field in ["/cluster", "/healthy", "/appends", "/processes/0/address"] {
        assert_eq!(served.pointer(field), printed.pointer(field), "{field}");
    }
}

#[test]
fn a_page_of_another_origin_can_neither_append_nor_read() {
    let Some(folder) = place() else { return };
    let node = Node::up(folder.path(), &["--http-host", "log.example"]);
    let (own, path) = (format!("Origin: {}", node.base), "/v1/colors/a/records");
    for header in [&own, "Sec-Fetch-Site: same-origin", "Host: localhost:1", "Host: [::1]:1", "Host: LOG.example"] {
        node.header(header).post(path, "mine").ok();
    }
    for (header, code) in [
        ("Origin: http://other.example", "cross_origin"),
        ("Origin: http://127.0.0.1:1", "cross_origin"),
        ("Origin: null", "cross_origin"),
        ("Sec-Fetch-Site: cross-site", "cross_origin"),
        ("Sec-Fetch-Site: same-site", "cross_origin"),
        ("Host: other.example", "unknown_host"),
        ("Host: localhost.other.example:8480", "unknown_host"),
    ] {
        let other = node.header(header);
        for answer in [other.post(path, "theirs"), other.get(path), other.get("/metrics")] {
            answer.problem(code);
        }
    }
    for probe in ["/health", "/ready"] {
        assert_eq!(node.header("Host: other.example").get(probe).ok().to_string(), r#"{"ok":true}"#);
    }
    let link = node.header("Sec-Fetch-Site: cross-site").header("Sec-Fetch-Dest: document");
    assert_eq!([link.get("/").status, link.get(path).status], [200, 403]);
    assert_eq!(column(&node.get(path).ok(), "data"), ["mine"; 5]);
}
