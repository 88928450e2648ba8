//! Headers on records, and labels on colors.

use serde_json::{Value, json};

use super::{Node, place};

#[test]
fn headers_come_back_by_every_route() {
    let Some(folder) = place() else { return };
    let node = Node::up(folder.path(), &[]);
    let own = json!([{ "name": "k", "value": null }, { "name": "", "value": "" }, { "name": "k", "value": "é" }]);
    let shared = json!([{ "name": "k", "value": "a=b" }, { "name": "k", "value": { "base64": "AP8=" } }]);
    let query = "header=k=a=b&header=k%3D%00%FF";
    let records = json!([{ "data": "own", "headers": own, "tags": Vec::from_iter((0..64).map(|it| it.to_string())) }]);
    node.post(&format!("/v1/colors/a/records?{query}"), "one").ok();
    node.post(&format!("/v1/colors/a/lines?{query}"), "two").ok();
    node.post(&format!("/v1/colors/a/batch?{query}"), json!({ "records": records }).to_string()).ok();
    node.post("/v1/atomic", json!({ "parts": [{ "color": "a", "records": records }] }).to_string()).ok();
    node.post("/v1/colors/a/records", "plain").ok();

    let both = Value::from_iter([&own, &shared].into_iter().flat_map(|list| list.as_array().unwrap().clone()));
    let expected = [Some(&shared), Some(&shared), Some(&both), Some(&own), None];
    let page = node.get("/v1/colors/a/records").ok()["records"].as_array().unwrap().clone();
    assert_eq!(Vec::from_iter(page.iter().map(|record| record.get("headers"))), expected);
    let followed = node.follow("/v1/colors/a/follow?from=0.0").take(5).map(|(_, record)| record);
    assert_eq!(Vec::from_iter(followed), page);
    assert_eq!(node.get("/v1/colors/a/records/1.3?format=json").ok(), page[3]);
    assert_eq!(node.get("/v1/colors/a/records?tag=63").ok()["records"], json!(page[2..4]));
}

#[test]
fn invalid_and_oversized_headers_are_refused() {
    let Some(folder) = place() else { return };
    let node = Node::up(folder.path(), &[]);
    for query in ["header=k", "header==v", "header=%FF=v"] {
        node.post(&format!("/v1/colors/a/records?{query}"), "x").problem("bad_request");
    }
    for header in [json!({ "name": "k" }), json!({ "name": "k", "value": 1 }), json!({ "key": "k", "value": "" })] {
        let batch = json!({ "records": [{ "data": "", "headers": [header] }] });
        assert_eq!(node.post("/v1/colors/a/batch", batch.to_string()).problem("bad_request")["record"], 1);
    }
    node.post("/v1/colors/a/records?header=k=v", vec![0; (1 << 20) - 9]).problem("too_large");
    // A small request must not grow without bound.
    let large = format!("/v1/colors/a/lines?header=k={}", "v".repeat(30_000));
    node.post(&large, "\n".repeat(200)).problem("too_large");
    node.post(&format!("{large}&split=true"), "\n".repeat(100_000)).problem("too_large");
    node.get("/v1/colors/a").problem("no_such_color");
    assert_eq!(node.post(&format!("{large}&split=true"), "\n".repeat(200)).ok()["count"], 200);
    assert_eq!(node.get("/v1/colors/a/records").ok()["more"], true, "a page counts headers");
    node.post("/v1/colors/a/records?header=k=v", vec![0; (1 << 20) - 10]).ok();
}

#[test]
fn an_idempotency_key_covers_headers() {
    let Some(folder) = place() else { return };
    let node = Node::up(folder.path(), &[]);
    for (tag_count, lines) in [(0, "one"), (0, "one\ntwo"), (63, "one"), (63, "one\ntwo\nthree")] {
        let keyed = node.header(&format!("Idempotency-Key: {tag_count}-{}", lines.len()));
        let tags: String = (0..tag_count).map(|nth| format!("&tag={nth}")).collect();
        let append = |headers: &str| keyed.post(&format!("/v1/colors/a/lines?{headers}{tags}"), lines);
        let first = append("header=k=1").ok();
        let again = append("header=k=1");
        assert!(again.is_replay() && again.ok() == first);
        for other in ["", "header=k=2", "header=k=1&header=k=1"] {
            append(other).problem("key_reused");
        }
    }
    let page = node.get("/v1/colors/a/records").ok();
    let headers = Vec::from_iter(page["records"].as_array().unwrap().iter().map(|record| &record["headers"]));
    assert_eq!(headers, [&json!([{ "name": "k", "value": "1" }]); 7]);
}

#[test]
fn labels_are_created_listed_and_replaced() {
    let Some(folder) = place() else { return };
    let node = Node::up(folder.path(), &[]);
    let create =
        |name, labels: &Value| node.send("PUT", &format!("/v1/colors/{name}"), json!({ "labels": labels }).to_string());
    let change = |expected: &Value, labels: &Value| json!({ "expected": expected, "labels": labels }).to_string();
    let (none, first, second) = (json!({}), json!({ "team": "x" }), json!({ "team": "y", "empty": "" }));
    node.post("/v1/colors/b/labels", change(&none, &first)).problem("no_such_color");
    assert_eq!(create("a", &none).ok().get("labels"), None);
    assert_eq!(create("b", &first).ok()["labels"], first);
    assert_eq!(create("b", &first).status, 200);
    create("b", &second).problem("color_exists");
    create("c", &json!({ "a=b": "" })).problem("bad_request");
    node.post("/v1/colors/b/labels", change(&first, &json!({ "a": "v".repeat(1024) }))).problem("bad_request");
    node.post("/v1/colors/b/labels", json!({ "labels": second }).to_string()).problem("bad_request");
    node.send("PATCH", "/v1/colors/b", json!({ "labels": second }).to_string()).problem("bad_request");
    assert_eq!(node.post("/v1/colors/b/labels", change(&none, &second)).problem("condition_failed")["labels"], first);
    assert_eq!(node.post("/v1/colors/b/labels", change(&first, &second)).ok()["labels"], second);
    assert_eq!(node.get("/v1/colors/b").ok()["labels"], second);
    assert_eq!(node.send("PATCH", "/v1/colors/b", "{}").ok()["labels"], second);
    assert_eq!(node.get("/v1/colors?after=a&limit=1&stats=true").ok()["colors"][0]["labels"], second);

    // Only POST takes this path for the route.
    assert_eq!(node.send_unchecked("PUT", "/v1/colors/b/labels", "").ok()["name"], "b/labels");
    node.send_unchecked("POST", "/v1/colors/b/labels/labels", change(&none, &first)).ok();
    assert_eq!(node.send_unchecked("GET", "/v1/colors/b/labels", "").ok()["labels"], first);
}
