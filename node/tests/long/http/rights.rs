//! Tokens, HTTPS, and clusters that ask for certificates.

use super::curl::Curl;
use super::{Node, place};

const RECORDS: &str = "/v1/colors/shop%2Forders/records";

fn bearing(curl: &Curl, token: &str) -> Curl {
    curl.header(&format!("Authorization: Bearer {}", token.trim()))
}

#[test]
fn a_caller_has_the_rights_of_its_token_and_no_others() {
    let Some(folder) = place() else { return };
    let node = Node::up(folder.path(), &[]);
    // The port has clients and knows the color from before there were rights.
    node.post(RECORDS, "open").ok();
    node.get(RECORDS).ok();
    let admin = node.run(&["rights", "enable"]);
    let administer = |words: &[&str]| node.run(&[words, &["--token", admin.trim()]].concat());
    let principal = |name: &str, roles: &str| {
        administer(&["role", "grant", name, roles, "shop/"]);
        bearing(&node, &administer(&["token", "create", name]))
    };
    let (writer, reader) = (principal("writer", "append"), principal("reader", "read"));

    for nobody in [node.clone(), bearing(&node, "wrong"), node.header("Authorization: Basic eDp5")] {
        for answer in [nobody.post(RECORDS, "x"), nobody.get(RECORDS), nobody.get("/v1/status")] {
            answer.problem("unauthenticated");
            assert_eq!(answer.headers["www-authenticate"], "Bearer");
        }
    }
    node.get("/v1/openapi.json").ok();
    let keyed = writer.header("Idempotency-Key: k");
    assert_eq!([(); 2].map(|()| keyed.post(RECORDS, "mine").number()), ["1.1"; 2]);
    assert_eq!(reader.get(&format!("{RECORDS}/1.1")).body, b"mine");
    for answer in [
        writer.get(RECORDS),
        writer.get("/v1/colors/shop%2Forders/follow"),
        writer.post("/v1/colors/salaries/records", "x"),
        writer.post("/v1/colors/shop%2Forders/trim?upto=1.0", ""),
        writer.send("DELETE", "/v1/colors/shop%2Forders", ""),
        reader.post(RECORDS, "x"),
    ] {
        assert_eq!(answer.problem("denied")["outcome_unknown"], false);
    }
    bearing(&node, &admin).post("/v1/colors/salaries/records", "x").ok();
    assert_eq!(reader.get("/v1/colors?stats=true").ok()["colors"].as_array().unwrap().len(), 1);

    let mut follower = reader.follow("/v1/colors/shop%2Forders/follow");
    assert_eq!(follower.next_ones(1), ["caught-up"]);
    administer(&["token", "revoke", "--principal", "reader"]);
    assert_eq!(follower.next().unwrap().1["code"], "unauthenticated");
    reader.get(RECORDS).problem("unauthenticated");

    let advice = writer.post("/v1/colors/salaries/records", "x").problem("denied")["detail"].to_string();
    assert!(advice.contains("role grant writer ROLE"), "{advice}");

    // One that would wait long is refused before it is sent, and holds up neither other colors nor other principals.
    let greedy = principal("greedy", "append");
    administer(&["limit", "set", "--prefix", "shop/slow", "--rate", "2"]);
    greedy.post("/v1/colors/shop%2Fslow/lines", "x\n".repeat(4000)).ok();
    let refused = greedy.post("/v1/colors/shop%2Fslow/records", "x").problem("over_limit");
    assert_eq!((&refused["retryable"], &refused["outcome_unknown"]), (&true.into(), &false.into()));
    greedy.post(RECORDS, "elsewhere").ok();
    assert_eq!(writer.post("/v1/colors/shop%2Fslow/records", "x").number(), "1.4000");

    // The port needs a second connection for a caller's appends.
    let limited = principal("limited", "append");
    administer(&["limit", "set", "--principal", "limited", "--connections", "1"]);
    assert_eq!(limited.post(RECORDS, "x").problem("over_limit")["retryable"], true);
    writer.post(RECORDS, "not limited").ok();
}

#[cfg(feature = "quic")]
#[test]
fn a_cluster_that_asks_for_certificates_is_not_opened_by_its_port() {
    use super::ports;

    let Some(folder) = place() else { return };
    let file = ports::plan(true).write(folder.path());
    let nodes = ports::processes(&file);
    let refused = nodes[1].post(RECORDS, "x").problem("denied");
    assert!(refused["next_step"].as_str().unwrap().contains("rights enable"), "{refused}");
    let admin = file.run("leaf", &["rights", "enable"], "");
    for node in &nodes {
        node.post(RECORDS, "x").problem("unauthenticated");
        bearing(node, &admin).post(RECORDS, "x").ok();
        assert_eq!(bearing(node, &admin).get("/v1/status").ok()["healthy"], true);
    }
}

#[cfg(feature = "quic")]
#[test]
fn https_shows_the_certificate_that_its_files_hold_now() {
    use flexlog_testkit::cluster::make_certificates;

    let Some(folder) = place() else { return };
    let [certs, renewed] = ["certs", "renewed"].map(|name| folder.path().join(name).to_str().unwrap().to_owned());
    for folder in [&certs, &renewed] {
        make_certificates(folder.as_ref(), &["root".to_owned(), "web".to_owned()], &[]);
    }
    let web = folder.path().join("web");
    let install = |from: &str| flexlog_testkit::copy_folder(from.as_ref(), &web);
    install(&certs);
    let certificate = web.join("web.pem");
    let node =
        Node::up(&folder.path().join("data"), &["--certs", &certs, "--http-cert", certificate.to_str().unwrap()]);
    assert!(node.base.starts_with("https://"));
    let trusting = |folder: &str| node.with(&["--cacert", &format!("{folder}/ca.pem")]);
    trusting(&certs).post(RECORDS, "x").problem("denied");

    node.run(&["rights", "enable", "--certs", &certs]);
    let key = std::fs::read_to_string(folder.path().join("data/node.key")).unwrap();
    assert_eq!(bearing(&trusting(&certs), &key).post(RECORDS, "x").number(), "1.0");
    assert!(!trusting(&renewed).is_answered());
    install(&renewed);
    super::until(|| trusting(&renewed).is_answered());
    assert_eq!(bearing(&trusting(&renewed), &key).get(&format!("{RECORDS}/1.0")).body, b"x");

    // A client that was connected while rights were on does not outlast them.
    node.run(&["role", "grant", "anyone", "read", "*", "--certs", &certs, "--token", key.trim()]);
    trusting(&renewed).get(RECORDS).ok();
    node.run(&["rights", "disable", "--certs", &certs, "--token", key.trim()]);
    trusting(&renewed).send("DELETE", "/v1/colors/shop%2Forders", "").problem("timeout");
}
