//! The command `flexlog-cache-site`.

use std::fs;

use flexlog_cache::{Cache, Event, Value, json};
use flexlog_testkit::process::Signal;
use flexlog_testkit::proxy::{Proxy, Wire};

use crate::editing::{insert, wait_for_text};
use crate::process::{FLEXLOG, SITE, Server, fails, get, succeeds};
use crate::rig::{SECRET, event, eventually, site_url, wait_for_counter, with_timeout, write};

#[tokio::test]
async fn an_operator_creates_runs_and_removes_sites() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path();
    fs::write(dir.join("key"), [SECRET, b"\n"].concat()).unwrap();
    fs::write(dir.join("short"), "short").unwrap();
    let logs = (Server::log(dir, "a").await, Server::log(dir, "b").await);
    let (a, b) = (logs.0.address, logs.1.address);
    let up = |log| format!("up --cluster {log} --listen 127.0.0.1:0 --key key");
    fails(dir, &up(a), "make the first with `flexlog-cache-site init`").await;
    fails(dir, &format!("up --cluster {a} --key short"), "short: the secret has 5 bytes").await;
    let first = succeeds(SITE, dir, &format!("init --cluster {a}")).await;
    fails(dir, &format!("init --cluster {a}"), &format!("has site {first} in color 'cache' already")).await;
    fails(dir, &format!("status --cluster {a}"), "no process of this site is running").await;
    let one = Server::start(SITE, dir, &up(a)).await;
    fails(dir, &format!("up --cluster {a} --listen {} --key key", one.address), "name another address").await;

    // With a wrong address first, which is then corrected.
    let second = succeeds(SITE, dir, &format!("add --cluster {b} --from {a} --address {a}")).await;
    let other = Server::start(SITE, dir, &up(b)).await;
    assert_eq!(succeeds(SITE, dir, &format!("add --cluster {b} --from {a}")).await, second);
    eventually("it is healthy", async || (get(other.address, "/health").await.0 == 200).then_some(())).await;
    assert_eq!(get(other.address, "/cache").await.0, 400);
    let token = succeeds(SITE, dir, "token --key key --who ann --read a/ --write a/").await;
    let cache = Cache::builder().site(one.url()).site(other.url()).fixed_token(&token).open().await.unwrap();
    let mut text = cache.text("a/text").await.unwrap();
    for _ in 0..100 {
        with_timeout("durable", insert(&mut text, 0, "x").durable()).await.unwrap();
    }
    let status: Value =
        serde_json::from_str(&succeeds(SITE, dir, &format!("status --cluster {b} --json")).await).unwrap();
    assert_eq!(
        (&status["site"], &status["sites"][0]["site"], &status["problems"]),
        (&json!(second), &json!(first), &json!([]))
    );

    fails(dir, &format!("remove 00ff --cluster {a}"), "knows no site").await;
    assert_eq!(succeeds(SITE, dir, &format!("remove {first} --cluster {a}")).await, format!("site {first} is removed"));
    let (exit, removed_log) = one.wait().await;
    assert_eq!(exit.code(), Some(1), "{removed_log}");
    fails(dir, &up(a), "this site was removed").await;
    with_timeout("durable", insert(&mut text, 0, "y").durable()).await.unwrap();
    let reader = Cache::builder().site(other.url()).fixed_token(token).open().await.unwrap();
    wait_for_text(&mut reader.text("a/text").await.unwrap(), &format!("y{}", "x".repeat(100))).await;
    let (exit, other_log) = other.end(Signal::TERM).await;
    assert_eq!(exit.code(), Some(0), "{other_log}");
    for log in [removed_log, other_log] {
        assert!(!log.contains("cannot be merged"), "{log}");
    }
}

#[tokio::test]
async fn a_writer_that_learns_of_its_successor_from_another_site_becomes_a_standby() {
    let (folder, wire) = (tempfile::tempdir().unwrap(), Proxy::new().await);
    let dir = folder.path();
    fs::write(dir.join("key"), SECRET).unwrap();
    let logs = (Server::log(dir, "a").await, Server::log(dir, "b").await);
    let (a, b) = (logs.0.address, logs.1.address);
    let up = async |log| Server::start(SITE, dir, &format!("up --cluster {log} --listen 127.0.0.1:0 --key key")).await;
    let reports = async |server: &Server, what: &str| {
        let has = async || str::from_utf8(&get(server.address, "/health").await.1).unwrap().contains(what);
        eventually(what, async || has().await.then_some(())).await;
    };
    let count = async |server: &Server| {
        let cache = Cache::builder().site(server.url()).fixed_token(crate::rig::token("ann", &["/"], &["/"]));
        let cache = cache.open().await.unwrap();
        write(&cache, |tx| tx.counter("n").add(1)).await;
        cache
    };
    succeeds(SITE, dir, &format!("init --cluster {a}")).await;
    wire.point_at(a);
    let first = up(wire.address).await;
    succeeds(SITE, dir, &format!("add --cluster {b} --from {a}")).await;
    let _other = up(b).await;
    count(&first).await;

    wire.set(Wire::Silent);
    let second = up(a).await;
    count(&second).await;
    reports(&first, "reads its log again").await;
    wire.set(Wire::Open);
    reports(&first, "it is a standby").await;
    second.end(Signal::KILL).await;
    wait_for_counter(&count(&first).await, "n", 3).await;
}

#[tokio::test]
async fn a_restored_history_serves_only_as_a_new_site() {
    let (folder, site_proxy) = (tempfile::tempdir().unwrap(), Proxy::new().await);
    let dir = folder.path();
    fs::write(dir.join("key"), SECRET).unwrap();
    let up = |log: &Server| format!("up --cluster {} --listen 127.0.0.1:0 --key key", log.address);
    let recover = |log: &Server| format!("recover --cluster {} --give-up-other-sites", log.address);
    let log = Server::log(dir, "old").await;
    succeeds(SITE, dir, &format!("init --cluster {}", log.address)).await;
    let site = Server::start(SITE, dir, &up(&log)).await;
    site_proxy.point_at(site.address);
    let cache = Cache::builder()
        .site(site_url(site_proxy.address))
        .fixed_token(crate::rig::token("ann", &["/"], &["/"]))
        .open()
        .await
        .unwrap();
    write(&cache, |tx| tx.counter("n").get().and(tx.counter("n").add(1))).await;
    fails(dir, &recover(&log), "needs no recovery").await;
    succeeds(FLEXLOG, dir, &format!("backup backups --cluster {}", log.address)).await;
    // A site that the backup does not know, and a write of it that the cache sees.
    let later_log = Server::log(dir, "later").await;
    let later = succeeds(SITE, dir, &format!("add --cluster {} --from {}", later_log.address, log.address)).await;
    let later_site = Server::start(SITE, dir, &up(&later_log)).await;
    let there = Cache::builder()
        .site(later_site.url())
        .fixed_token(crate::rig::token("bob", &[], &["/"]))
        .open()
        .await
        .unwrap();
    write(&there, |tx| tx.counter("n").add(10)).await;
    wait_for_counter(&cache, "n", 11).await;
    later_site.end(Signal::KILL).await;
    let mut events = cache.events();
    site.end(Signal::KILL).await;
    log.end(Signal::KILL).await;

    let log = Server::log(dir, "new").await;
    succeeds(FLEXLOG, dir, &format!("restore backups --cluster {}", log.address)).await;
    fails(dir, &up(&log), "the history is a restored or older copy").await;
    succeeds(SITE, dir, &recover(&log)).await;
    let site = Server::start(SITE, dir, &up(&log)).await;
    site_proxy.point_at(site.address);
    let client = flexlog_client::Client::connect(log.address.to_string()).await.unwrap();
    let problems = async || flexlog_cache::site::admin::status(&client, "cache").await.unwrap().problems;
    eventually("it names that site", async || {
        problems().await.iter().any(|problem| problem.contains(&later)).then_some(())
    })
    .await;
    succeeds(SITE, dir, &format!("remove {later} --unknown --cluster {}", log.address)).await;
    event(&mut events, |event| *event == Event::Rewound).await;
    write(&cache, |tx| tx.counter("n").add(100)).await;
    wait_for_counter(&cache, "n", 101).await;
}

#[tokio::test]
async fn a_site_survives_a_move_of_its_history_but_not_a_restore_into_the_same_cluster() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path();
    fs::write(dir.join("key"), SECRET).unwrap();
    let log = Server::start(FLEXLOG, dir, "up --dir log --listen 127.0.0.1:0 --shards 2 --segment 8MiB").await;
    let at_log = |words: &str| format!("{words} --cluster {}", log.address);
    let up = at_log("up --listen 127.0.0.1:0 --key key");
    succeeds(FLEXLOG, dir, &at_log("color create cache --owner root")).await;
    succeeds(SITE, dir, &at_log("init")).await;
    succeeds(FLEXLOG, dir, &at_log("color move cache --owner shard-2")).await;
    Server::start(SITE, dir, &up).await.end(Signal::TERM).await;
    for words in ["backup backups", "color delete cache --yes", "color delete cache.snap --yes", "restore backups"] {
        succeeds(FLEXLOG, dir, &at_log(words)).await;
    }
    for words in [&up, &at_log("status")] {
        fails(dir, words, "the history is a restored or older copy").await;
    }
    succeeds(SITE, dir, &at_log("recover --give-up-other-sites")).await;
    assert_eq!(Server::start(SITE, dir, &up).await.end(Signal::TERM).await.0.code(), Some(0));
}

#[tokio::test]
async fn sites_work_on_logs_with_rights_and_speak_tls() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path();
    let certified = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    for (file, bytes) in [
        ("key", SECRET),
        ("cert.pem", certified.cert.pem().as_bytes()),
        ("private.pem", certified.signing_key.serialize_pem().as_bytes()),
    ] {
        fs::write(dir.join(file), bytes).unwrap();
    }
    let logs = [Server::log(dir, "a").await, Server::log(dir, "b").await];
    for (log, name) in logs.iter().zip(["a", "b"]) {
        succeeds(FLEXLOG, dir, &format!("rights enable --out {name}.admin --cluster {}", log.address)).await;
        let (own, peer) =
            (format!("token create own --out {name}.own"), format!("token create peer --out {name}.peer"));
        for command in ["role grant own read,append,trim cache", "role grant peer read cache", &own, &peer] {
            succeeds(FLEXLOG, dir, &format!("{command} --token-file {name}.admin --cluster {}", log.address)).await;
        }
    }
    let [a, b] = [logs[0].address, logs[1].address];
    let at_a = format!("--cluster {a} --token-file a.own --token-file {b}=b.peer");
    let at_b = format!("--cluster {b} --token-file b.own --token-file {a}=a.peer");
    fails(dir, &format!("init --cluster {a}"), "token").await;
    succeeds(SITE, dir, &format!("init {at_a}")).await;
    let up = "up --listen 127.0.0.1:0 --key key --tls-cert cert.pem --tls-key";
    fails(dir, &format!("{up} cert.pem {at_a}"), "give a certificate and its private key in PEM").await;
    let one = Server::start(SITE, dir, &format!("{up} private.pem {at_a}")).await;
    succeeds(SITE, dir, &format!("add --cluster {b} --from {a} --token-file b.own --token-file {a}=a.own")).await;
    let other = Server::start(SITE, dir, &format!("{up} private.pem {at_b}")).await;

    let mut roots = rustls::RootCertStore::empty();
    roots.add(certified.cert.der().clone()).unwrap();
    let tls = std::sync::Arc::new(
        rustls::ClientConfig::builder_with_provider(flexlog_service::http::crypto_provider().into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth(),
    );
    let open = |site: &Server| {
        let builder = Cache::builder().site(format!("wss://{}/cache", site.address)).tls(tls.clone());
        builder.fixed_token(crate::rig::token("ann", &["/"], &["/"])).open()
    };
    write(&open(&other).await.unwrap(), |tx| tx.counter("n").add(1)).await;
    wait_for_counter(&open(&one).await.unwrap(), "n", 1).await;
}
