//! Tokens, rights by prefix, refusals, and TLS.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, SystemTime};

use flexlog_cache::site::{Gate, Jwt, KeyError, Rights};
use flexlog_cache::{Cache, Event, Refusal, Site, SiteConfig, Stop, json};
use flexlog_testkit::proxy::Wire;
use jsonwebtoken::{Algorithm, EncodingKey, Header};

use crate::rig::{Rig, SECRET, event, problem, read, rights, status, token, wait_for_counter, with_timeout, write};

#[tokio::test]
async fn a_right_to_a_name_does_not_cover_longer_names() {
    let rig = Rig::new(1).await;
    let scopes = ["user/1", "user/1/"];
    let cache = rig.builder(&[0]).fixed_token(token("one", &scopes, &scopes)).open().await.unwrap();
    write(&cache, |tx| tx.set("user/1").add(1).and(tx.set("user/1/x").add(1))).await;
    for name in ["user/17", "user/", "/"] {
        assert_eq!(cache.hold(name).await.unwrap_err(), Stop::Denied(name.into()));
    }
    assert_eq!(cache.transact(|tx| tx.counter("user/17").add(1)).await.unwrap_err(), Stop::Denied("user/17".into()));
}

#[tokio::test]
async fn a_write_without_its_right_is_rolled_back_with_its_dependents() {
    let rig = Rig::new(1).await;
    let (cache, current) = rig.cache_with(token("ann", &["/"], &["/"])).await;
    let _holds = (cache.hold("a/").await.unwrap(), cache.hold("b/").await.unwrap());
    write(&cache, |tx| tx.counter("b/old").add(1)).await;
    rig.sites[0].site_proxy.set(Wire::Closed);
    status(&cache, |status| status.is_offline).await;
    let first = cache.transact(|tx| tx.set("a/s").add("x").and(tx.counter("b/n").add(1))).await.unwrap().1;
    let second = cache.transact(|tx| tx.set("a/s").remove("x").and(tx.counter("a/n").add(1))).await.unwrap().1;
    let third = cache.transact(|tx| tx.counter("a/n").add(10)).await.unwrap().1;

    let mut events = cache.events();
    *current.lock() = token("ann", &["a/"], &["a/"]);
    rig.sites[0].site_proxy.set(Wire::Open);
    let why = Refusal::Denied("b/n".into());
    assert_eq!(with_timeout("refused", first.durable()).await, Err(Stop::Refused(why.clone())));
    assert_eq!(second.durable().await, Err(Stop::Refused(Refusal::Dependent)));
    assert_eq!(with_timeout("durable", third.durable()).await, Ok(()));
    let refused = event(&mut events, |event| matches!(event, Event::Refused { .. })).await;
    assert_eq!(refused, Event::Refused { names: vec!["a/s".into(), "b/n".into()], why });
    assert_eq!(cache.transact(|tx| tx.counter("b/old").get()).await.unwrap_err(), Stop::Denied("b/old".into()));
    for cache in [cache, rig.cache(&[0]).await] {
        assert_eq!(read(&cache, |tx| Ok((tx.counter("a/n").get()?, tx.set("a/s").get()?))).await, (10, Vec::new()));
    }
}

#[tokio::test]
async fn an_expiring_token_is_renewed_and_a_bad_one_is_explained() {
    let rig = Rig::new(1).await;
    let asked = Arc::new(AtomicUsize::new(0));
    let count = asked.clone();
    let short = move || {
        count.fetch_add(1, Ordering::Relaxed);
        std::future::ready(Jwt::sign(
            SECRET,
            &Rights { until: SystemTime::now() + Duration::from_secs(3), ..rights("ann", &["/"], &["/"]) },
        ))
    };
    let (cache, mut written) = (rig.builder(&[0]).token(short).open().await.unwrap(), 0);
    while asked.load(Ordering::Relaxed) < 2 || written < 2 {
        write(&cache, |tx| tx.counter("n").add(1)).await;
        written += 1;
    }
    wait_for_counter(&rig.cache(&[0]).await, "n", written).await;

    let other = Jwt::sign(b"another secret, which is long enough too", &rights("ann", &["/"], &[])).unwrap();
    for (token, expected) in [
        (String::new(), "no signed JWT"),
        (other, "not signed with a key of this site"),
        (token("ann", &["/x"], &[]), "'/x'"),
    ] {
        let cache = rig.builder(&[0]).fixed_token(token).open().await.unwrap();
        status(&cache, |status| status.is_offline).await;
        problem(&cache, expected).await;
    }
}

#[test]
fn a_key_verifies_only_what_it_has_signed() {
    let claims = json!({ "sub": "ann", "exp": 4_000_000_000u64, "read": ["a/"] });
    let sign = |algorithm, claims: &flexlog_cache::Value, key: &EncodingKey| {
        jsonwebtoken::encode(&Header::new(algorithm), claims, key).unwrap()
    };
    for (kind, algorithm) in
        [(&rcgen::PKCS_ED25519, Algorithm::EdDSA), (&rcgen::PKCS_ECDSA_P256_SHA256, Algorithm::ES256)]
    {
        let pair = rcgen::KeyPair::generate_for(kind).unwrap();
        let (private, public) = (pair.serialize_pem().into_bytes(), pair.public_key_pem().into_bytes());
        let key = EncodingKey::from_ed_pem(&private).or_else(|_| EncodingKey::from_ec_pem(&private)).unwrap();
        let gate = Jwt::new(SECRET).unwrap().key(&public).unwrap();
        assert_eq!(gate.enter(&sign(algorithm, &claims, &key)).unwrap().read, ["a/"]);
        for secret in [&public[..], public.trim_ascii()] {
            let confused = sign(Algorithm::HS256, &claims, &EncodingKey::from_secret(secret).unwrap());
            assert!(gate.enter(&confused).is_err(), "a public key must not work as a secret");
        }
        let utf16: Vec<u8> = public.iter().flat_map(|byte| [*byte, 0]).collect();
        let saved_by_windows = Jwt::new(&[b"\xff\xfe", &utf16[..]].concat()).unwrap();
        assert_eq!(saved_by_windows.enter(&sign(algorithm, &claims, &key)).unwrap().read, ["a/"]);
        for other in [
            &utf16[..],
            &rcgen::PublicKeyData::subject_public_key_info(&pair),
            br#"{"kty":"OKP","crv":"Ed25519","x":"AAAAAAAA"}"#,
        ] {
            assert_eq!(Jwt::new(other).unwrap_err(), KeyError::Unknown);
        }
        assert_eq!(Jwt::new(&private).unwrap_err(), KeyError::NotPublic);
    }
    assert_eq!(Jwt::new(b"short\n").unwrap_err(), KeyError::Short(5));

    let (gate, key) =
        (Jwt::new(&[b"\xef\xbb\xbf", SECRET, b"\r\n"].concat()).unwrap(), EncodingKey::from_secret(SECRET).unwrap());
    // {"alg":"none"}, and the claims of a good token.
    let good = sign(Algorithm::HS256, &claims, &key);
    assert!(gate.enter(&format!("eyJhbGciOiJub25lIn0.{}.", good.split('.').nth(1).unwrap())).is_err());
    for (claims, expected) in [
        (json!({ "sub": "ann", "exp": 1 }), "has expired"),
        (json!({ "sub": "ann" }), "lacks a claim"),
        (json!({ "sub": "ann", "exp": 4_000_000_000u64, "read": "a/" }), "lacks a claim"),
        (json!({ "sub": "ann", "exp": 4_000_000_000u64, "aud": "mail" }), "another audience"),
    ] {
        let denied = gate.enter(&sign(Algorithm::HS256, &claims, &key)).unwrap_err();
        assert!(denied.0.contains(expected), "{denied}");
    }
    let gate = gate.audience("cache");
    assert!(gate.enter(&good).is_err());
    assert!(
        gate.enter(&sign(Algorithm::HS256, &json!({ "sub": "a", "exp": u64::MAX, "aud": ["cache"] }), &key)).is_ok()
    );
}

#[tokio::test]
async fn a_site_speaks_tls_to_caches_that_trust_it() {
    let mut rig = Rig::new(1).await;
    rig.sites[0].site.take().unwrap().stop().await.unwrap();
    let certified = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let key = certified.signing_key.serialize_der().try_into().unwrap();
    let server = rustls::ServerConfig::builder_with_provider(flexlog_service::http::crypto_provider().into())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![certified.cert.der().clone()], key)
        .unwrap();
    let config = SiteConfig::new(rig.sites[0].client.clone()).listen("127.0.0.1:0").tls(Arc::new(server));
    let site = Site::start(config, |_: &str| Ok(rights("ann", &["/"], &["/"]))).await.unwrap();
    assert!(site.serving().await && site.url().starts_with("wss://"));

    let mut roots = rustls::RootCertStore::empty();
    roots.add(certified.cert.der().clone()).unwrap();
    let trusting = Arc::new(
        rustls::ClientConfig::builder_with_provider(flexlog_service::http::crypto_provider().into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth(),
    );
    write(&Cache::builder().site(site.url()).tls(trusting).open().await.unwrap(), |tx| tx.counter("n").add(1)).await;
    let untrusting = Cache::builder().site(site.url()).open().await.unwrap();
    status(&untrusting, |status| status.is_offline).await;
    problem(&untrusting, "certificate").await;
}

#[tokio::test]
async fn a_name_is_still_followed_when_the_right_to_its_prefix_ends() {
    let rig = Rig::new(1).await;
    let (cache, current) = rig.cache_with(token("bob", &["a/"], &[])).await;
    let _holds = (cache.hold("a/").await.unwrap(), cache.hold("a/n").await.unwrap());
    *current.lock() = token("bob", &["a/n"], &[]);
    cache.reconnect();
    status(&cache, |status| status.site.is_some()).await;
    let mut events = cache.events();
    write(&rig.cache(&[0]).await, |tx| tx.counter("a/n").add(1).and(tx.counter("a/other").add(1))).await;
    assert_eq!(event(&mut events, |_| true).await, Event::Changed { names: vec!["a/n".into()] });
}
