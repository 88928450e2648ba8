//! While rights are on, metrics need a token with a role, and health needs none.

use flexlog_client::Client;
use flexlog_testkit::{On, folder};

use super::scrape::{Scrape, start, until};

#[tokio::test]
async fn metrics_need_a_role_and_count_what_is_refused_for_rights() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let (server, port) = start(folder.path(), &["--replicas", "1", "--access", "rights"]);
    let key = folder.path().join("node.key");
    let admin = |words: &[&str]| server.run(&[words, &["--token-file", key.to_str().unwrap()]].concat());
    let token = admin(&["token", "create", "watcher"]).trim().to_owned();
    let ask =
        |path: &str, token: &str| port.ask("GET", path, &format!("authorization: Bearer {token}\r\n"), "").unwrap();
    for path in ["/health", "/ready"] {
        assert_eq!((port.get(path).unwrap().0, ask(path, "wrong").0), (200, 200));
    }
    for path in ["/metrics", "/metrics/recent", "/metrics/kafka"] {
        let (status, body) = port.get(path).unwrap();
        assert!(status == 401 && body.contains("give a token"), "{status} {body}");
        assert_eq!((ask(path, "wrong").0, ask(path, &token).0), (401, 403));
    }

    admin(&["role", "grant", "watcher", "append", "own/"]);
    admin(&["role", "grant", "watcher", "read", "other/"]);
    admin(&["color", "create", "other/a"]);
    let client = Client::builder().token(&token).connect(&server.address).await.unwrap();
    client.color("other/a").await.unwrap().append("x").await.unwrap_err();
    client.color("secret").await.unwrap_err();
    let scrape = Scrape::parse(ask("/metrics", &token).1);
    assert_eq!(scrape.sum("flexlog_append_refusals_total{reason=denied}"), 1.0);
    assert_eq!(scrape.sum("flexlog_append_refusals_total{reason=no_such_color}"), 0.0);
    assert_eq!(scrape.sum("flexlog_request_failures_total{reason=denied}"), 1.0);

    admin(&["token", "revoke", "--principal", "watcher"]);
    until("the refusal", || match ask("/metrics", &token) {
        (401, _) => Ok(()),
        (_, body) => Err(body),
    });
}
