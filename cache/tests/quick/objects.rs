//! Transactions, data types, holds and calls through the public API.

use flexlog_cache::{Cache, Event, OpenError, Stop, Value, json};
use flexlog_testkit::proxy::Wire;

use crate::rig::{Rig, event, read, status, token, wait_for_counter, with_timeout, write};

#[tokio::test]
async fn concurrent_offline_writes_merge_by_type() {
    let rig = Rig::new(2).await;
    let (ann, bob) = (rig.cache(&[0]).await, rig.cache(&[1]).await);
    let _holds = (ann.hold("list/").await.unwrap(), bob.hold("list/").await.unwrap());
    write(&ann, |tx| {
        ["milk", "eggs"].into_iter().try_for_each(|item| tx.set("list/x").add(item))?;
        ["a", "b"].into_iter().try_for_each(|key| tx.map("list/x").put(key, 1))?;
        tx.counter("list/x").add(1)
    })
    .await;
    wait_for_counter(&bob, "list/x", 1).await;

    rig.sites[1].site_proxy.set(Wire::Closed);
    status(&bob, |status| status.is_offline).await;
    let offline = bob.transact(|tx| {
        tx.set("list/x").add("milk")?;
        assert!(tx.set("list/x").remove("eggs")?);
        tx.map("list/x").put("a", json!({ "y": 1.0, "x": [null] }))?;
        tx.max("list/x").raise(7)?;
        tx.register("list/y").put("bob")?;
        tx.counter("list/x").add(10)
    });
    let (_, commit) = offline.await.unwrap();
    assert_eq!(bob.transact(|tx| tx.counter("other").get()).await.unwrap_err(), Stop::Offline("other".into()));
    assert_eq!(bob.call("ticket", ()).await, Err(Stop::Offline("ticket".into())));
    assert_eq!((read(&bob, |tx| tx.counter("list/x").get()).await, bob.status().unsent), (11, 1));
    write(&ann, |tx| {
        tx.set("list/x").remove("milk")?;
        ["a", "b"].into_iter().try_for_each(|key| tx.map("list/x").remove(key).map(drop))?;
        tx.max("list/x").raise(-3)?;
        tx.counter("list/x").add(100)
    })
    .await;

    rig.sites[1].site_proxy.set(Wire::Open);
    with_timeout("it is durable", commit.durable()).await.unwrap();
    for cache in [&ann, &bob] {
        wait_for_counter(cache, "list/x", 111).await;
        let all = read(cache, |tx| {
            Ok(json!([
                tx.set("list/x").get()?,
                tx.map("list/x").entries()?,
                tx.max("list/x").get()?,
                tx.register("list/y").get()?,
                tx.names("list/")?
            ]))
        });
        assert_eq!(all.await, json!([["milk"], { "a": { "x": [null], "y": 1 } }, 7, "bob", ["list/x", "list/y"]]));
    }
}

#[tokio::test]
async fn a_transaction_above_the_capacity_still_reads_a_snapshot() {
    let rig = Rig::new(1).await;
    let (writer, reader) = (rig.cache(&[0]).await, rig.builder(&[0]).capacity(4).open().await.unwrap());
    let names: Vec<String> = (0..20).map(|index| format!("n/{index}")).collect();
    let writing = async {
        for _ in 0..30 {
            write(&writer, |tx| names.iter().try_for_each(|name| tx.counter(name).add(1))).await;
        }
    };
    let reading = async {
        loop {
            let all =
                read(&reader, |tx| names.iter().map(|name| tx.counter(name).get()).collect::<Result<Vec<_>, _>>())
                    .await;
            assert!(all.iter().all(|count| *count == all[0]), "{all:?}");
            if all[0] == 30 {
                return;
            }
        }
    };
    tokio::join!(writing, reading);

    let mut runs = 0;
    let fresh = rig.cache(&[0]).await;
    read(&fresh, |tx| {
        runs += 1;
        tx.need(&names)
    })
    .await;
    assert_eq!(runs, 2, "all needed objects arrive in one round trip");
}

#[tokio::test]
async fn held_objects_are_followed_and_their_changes_reported() {
    let rig = Rig::new(1).await;
    let (ann, bob) = (rig.cache(&[0]).await, rig.builder(&[0]).capacity(0).open().await.unwrap());
    let (mut events, _hold) = (bob.events(), bob.hold("a/").await.unwrap());
    write(&ann, |tx| ["a/1", "ab", "a/2/x"].into_iter().try_for_each(|name| tx.counter(name).add(1))).await;
    let changed = event(&mut events, |event| matches!(event, Event::Changed { .. })).await;
    assert_eq!(changed, Event::Changed { names: vec!["a/1".into(), "a/2/x".into()] });
    assert_eq!(read(&bob, |tx| tx.counter("ab").get()).await, 1);

    rig.sites[0].site_proxy.set(Wire::Closed);
    status(&bob, |status| status.is_offline).await;
    assert_eq!(read(&bob, |tx| tx.counter("a/1").get()).await, 1);
    assert!(matches!(bob.hold("ab").await, Err(Stop::Offline(_))), "it was above the capacity");
    let other = bob.clone();
    bob.close().await;
    assert_eq!(other.transact(|_| Ok(())).await.unwrap_err(), Stop::Closed);
    while with_timeout("the events end", events.next()).await.is_some() {}
}

#[tokio::test]
async fn an_invalid_or_oversized_transaction_writes_nothing() {
    let rig = Rig::new(1).await;
    let cache = rig.cache(&[0]).await;
    let deep = (0..200).fold(Value::Null, |inner, _| json!([inner]));
    for (name, value, expected) in [
        ("x/", json!(1), "is no name"),
        ("", json!(1), "is no name"),
        ("x", json!(u64::MAX), "write it as a string"),
        ("x", deep, "flatten it"),
        ("x", json!("x".repeat(1_000_000)), "too large: split it"),
    ] {
        let stop = cache
            .transact(|tx| tx.counter("n").add(1).and_then(|()| tx.register(name).put(value.clone())))
            .await
            .unwrap_err();
        assert!(stop.to_string().contains(expected), "{stop}");
    }
    let own = cache.transact(|tx| tx.counter("n").add(1).and(Err::<(), _>(Stop::Own("no".into())))).await;
    assert_eq!(own.unwrap_err(), Stop::Own("no".into()));

    let values = [
        json!(1e21),
        json!(2f64.powi(60)),
        json!(-0.1),
        json!(5e-324),
        json!("\u{0}<b>\u{1f600}"),
        json!("x".repeat(999_000)),
    ];
    for value in values {
        write(&cache, |tx| tx.register("x").put(value.clone())).await;
        let stored = read(&rig.cache(&[0]).await, |tx| tx.register("x").get()).await.unwrap();
        assert_eq!(stored, value);
        write(&cache, |tx| tx.register("x").put(stored.clone())).await;
    }
    assert_eq!(read(&cache, |tx| tx.counter("n").get()).await, 0);
    assert_eq!(Cache::builder().open().await.unwrap_err(), OpenError::NoSite);
    assert_eq!(Cache::builder().site("http://x/").open().await.unwrap_err(), OpenError::BadSite("http://x/".into()));
}

#[tokio::test]
async fn calls_are_serializable_and_only_they_write_strict_names() {
    let rig = Rig::new(2).await;
    let caches = [rig.cache(&[0]).await, rig.cache(&[1]).await];
    let calls = (0..20).map(|index| caches[index % 2].call("ticket", ()));
    let mut numbers: Vec<i64> = with_timeout("calls", futures::future::join_all(calls))
        .await
        .iter()
        .map(|n| n.clone().unwrap().as_i64().unwrap())
        .collect();
    numbers.sort_unstable();
    assert_eq!(numbers, (1..=20).collect::<Vec<_>>());

    let cache = &caches[1];
    assert_eq!(cache.call("ticket", "fail").await, Err(Stop::Own("sold out".into())));
    assert!(cache.call("ticket", "panic").await.unwrap_err().to_string().contains("has panicked"));
    assert!(cache.call("other", ()).await.unwrap_err().to_string().contains("no procedure 'other'"));
    let seen = read(cache, |tx| Ok((tx.counter("strict/tickets").get()?, tx.register("strict/last").get()?))).await;
    assert_eq!(seen, (20, Some(json!("ann"))));
    let direct = cache.transact(|tx| tx.counter("strict/tickets").add(1)).await;
    assert_eq!(direct.unwrap_err(), Stop::Denied("strict/tickets".into()));
}

#[tokio::test]
async fn a_cache_with_more_scopes_than_a_resume_holds_reconnects() {
    let rig = Rig::new(1).await;
    let (writer, cache) = (rig.cache(&[0]).await, rig.builder(&[0]).capacity(10_000).open().await.unwrap());
    let names: Vec<String> = (0..9000).map(|index| format!("{index:0500}")).collect();
    let (first, last) = (&names[0], &names[8999]);
    write(&writer, |tx| tx.counter(first).add(1).and(tx.counter(last).add(1))).await;
    read(&cache, |tx| tx.need(&names)).await;
    rig.sites[0].site_proxy.set(Wire::Closed);
    status(&cache, |status| status.is_offline).await;
    rig.sites[0].site_proxy.set(Wire::Open);
    write(&writer, |tx| tx.counter(first).add(1).and(tx.counter(last).add(1))).await;
    wait_for_counter(&cache, first, 2).await;
    assert_eq!(read(&cache, |tx| tx.counter(last).get()).await, 2);
}

#[tokio::test]
async fn a_token_of_60_kb_is_accepted() {
    let rig = Rig::new(1).await;
    let prefixes: Vec<String> = (0..500).map(|index| format!("list/{index:036}/")).collect();
    let prefixes: Vec<&str> = prefixes.iter().map(String::as_str).collect();
    let token = token("ann", &prefixes, &prefixes);
    assert!(token.len() > 60_000, "{}", token.len());
    let cache = rig.builder(&[0]).fixed_token(token).open().await.unwrap();
    let name = format!("{}count", prefixes[499]);
    write(&cache, |tx| tx.counter(&name).add(1)).await;
    wait_for_counter(&cache, &name, 1).await;
}
