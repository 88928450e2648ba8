//! Signing keys that change, and issuers that fail.

use std::fs;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flexlog_cache::site::{Gate, Jwks, Jwt};
use flexlog_cache::{Cache, Stop, json};
use flexlog_testkit::wait::eventually;
use futures::future::join_all;
use hyper::StatusCode;

use crate::issuer::{Issuer, Signer, key_set, now};
use crate::process::{SITE, Server, fails, succeeds};
use crate::rig::{status, write};

async fn wait_until_accepted(gate: &Jwt, signer: &Signer) {
    eventually("a token is accepted", async || gate.admit(&signer.token(json!({}))).await).await;
}

async fn wait_until_rejected(gate: &Jwt, signer: &Signer) {
    eventually("a token is rejected", async || gate.enter(&signer.token(json!({}))).is_err()).await;
}

#[tokio::test]
async fn unknown_keys_share_one_rate_limited_fetch() {
    let [old, new, unknown] = ["old", "new", "unknown"].map(Signer::new);
    let issuer = Issuer::start(None).await;
    issuer.publish(&[&old]);
    let started = Instant::now();
    let gate = Jwt::default().jwks(Jwks::new(&issuer.url).refresh(Duration::from_secs(3600))).unwrap();
    wait_until_accepted(&gate, &old).await;

    issuer.publish(&[&new]);
    join_all((0..10).map(|_| wait_until_accepted(&gate, &new))).await;
    assert!(gate.enter(&old.token(json!({}))).is_err());
    let token = unknown.token(json!({}));
    for _ in 0..50 {
        assert!(gate.admit(&token).await.is_err());
    }
    let allowed = 2 + 2 * (started.elapsed().as_secs() / 5) as usize;
    assert!(issuer.requests() <= allowed, "{} fetches", issuer.requests());
}

#[tokio::test]
async fn the_last_good_set_outlasts_a_failing_issuer_and_a_removed_key_does_not() {
    let [kept, removed, hidden] = ["kept", "removed", "hidden"].map(Signer::new);
    let issuer = Issuer::start(None).await;
    issuer.publish(&[&kept, &removed]);
    let gate = Jwt::default().jwks(Jwks::new(&issuer.url).refresh(Duration::from_secs(1))).unwrap();
    wait_until_accepted(&gate, &removed).await;
    issuer.publish(&[&kept]);
    wait_until_rejected(&gate, &removed).await;

    for (status, body) in [
        (StatusCode::INTERNAL_SERVER_ERROR, key_set(&[&hidden])),
        (StatusCode::OK, "<html>".to_owned()),
        (StatusCode::OK, r#"{"keys":{}}"#.to_owned()),
        (StatusCode::OK, key_set(&[&hidden]) + &" ".repeat(1 << 20)),
    ] {
        issuer.respond(status, body);
        // Fetches do not overlap, so the second one shows that the first has been processed.
        let before = issuer.requests();
        eventually("two fetches", async || issuer.requests() >= before + 2).await;
        assert!(gate.enter(&kept.token(json!({}))).is_ok());
        let denied = gate.enter(&hidden.token(json!({}))).unwrap_err();
        assert!(denied.0.contains("will try again"), "{denied}");
    }

    issuer.hang();
    let before = issuer.requests();
    eventually("a fetch hangs", async || issuer.requests() > before).await;
    let token = kept.token(json!({}));
    assert!(futures::FutureExt::now_or_never(gate.admit(&token)).unwrap().is_ok(), "a known key does not wait");
    issuer.publish(&[]);
    wait_until_rejected(&gate, &kept).await;
}

#[tokio::test]
async fn key_files_are_reloaded_unless_they_are_unusable() {
    let [old, new] = ["old", "new"].map(Signer::new);
    let folder = tempfile::tempdir().unwrap();
    let [pem, set] = ["keys.pem", "keys.json"].map(|name| folder.path().join(name));
    let publish = |signer: &Signer| {
        fs::write(&pem, signer.pem()).unwrap();
        fs::write(&set, key_set(&[signer])).unwrap();
    };
    publish(&old);
    let gates = [Jwt::default().key_files([&pem]).unwrap(), Jwt::default().jwks_file(&set).unwrap()];
    publish(&new);
    for gate in &gates {
        wait_until_accepted(gate, &new).await;
        assert!(gate.enter(&old.token(json!({}))).is_err());
    }
    fs::write(&pem, "-----BEGIN PUBLIC KEY-----\n").unwrap();
    fs::remove_file(&set).unwrap();
    for gate in &gates {
        eventually("a reload fails", async || !format!("{:?}", gate.stats()).contains("failures: 0")).await;
        assert!(gate.enter(&new.token(json!({}))).is_ok());
    }
}

#[tokio::test]
async fn a_site_starts_before_its_issuer_answers_and_tells_waiting_caches_why() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path();
    let certified = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    fs::write(dir.join("ca.pem"), certified.cert.pem()).unwrap();
    let private = certified.signing_key.serialize_der().try_into().unwrap();
    let tls = rustls::ServerConfig::builder_with_provider(flexlog_service::http::crypto_provider().into())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth();
    let tls = tls.with_single_cert(vec![certified.cert.der().clone()], private).unwrap();
    let issuer = Issuer::start(Some(Arc::new(tls))).await;
    let log = Server::log(dir, "log").await;
    succeeds(SITE, dir, &format!("init --cluster {}", log.address)).await;
    let up = format!("up --cluster {} --listen 127.0.0.1:0", log.address);
    fails(dir, &up, "--key").await;
    fails(dir, &format!("{up} --jwks ca.pem"), "ca.pem: it is not JSON").await;
    let options = "--jwks-ca ca.pem --issuer me --audience a --audience b --user-claim oid --read-claim scp \
                   --grant-read users/{user}/ --grant-write users/{user}/ --metrics 127.0.0.1:0";
    let site = Server::start(SITE, dir, &format!("{up} --jwks {} {options}", issuer.url)).await;

    let signer = Signer::new("one");
    let claims = json!({ "iss": "me", "aud": "b", "oid": "7", "scp": "openid news/", "nbf": now() + 30.0 });
    let cache = Cache::builder().site(site.url()).fixed_token(signer.token(claims)).open().await.unwrap();
    status(&cache, |status| status.problem.as_ref().is_some_and(|why| why.contains("slow or unreachable"))).await;
    issuer.publish(&[&signer]);
    write(&cache, |tx| tx.counter("news/n").get().and(tx.counter("users/7/n").add(1))).await;
    let denied = cache.transact(|tx| tx.counter("users/8/n").add(1)).await.unwrap_err();
    assert_eq!(denied, Stop::Denied("users/8/n".into()));

    assert!(site.metric("tokens_rejected_total{reason=\"keys_unavailable\"}").await >= 1.0);
    assert!(site.metric("tokens_accepted_total").await >= 1.0);
    assert_eq!(site.metric(&format!("signing_keys{{source=\"{}\"}}", issuer.url)).await, 1.0);
}
