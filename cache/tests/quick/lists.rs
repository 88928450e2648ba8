//! Lists, names that are created offline, changed keys, and the content of refused writes.

use flexlog_cache::{Cache, Operation, Stop, Txn, Value, json};
use flexlog_testkit::proxy::Wire;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::rig::{Rig, eventually, read, status, token, wait_for_counter, with_timeout, write};

fn values(tx: &mut Txn<'_, '_>) -> Result<Value, Stop> {
    Ok(tx.list("l").items()?.into_iter().map(|item| item.value).collect())
}

async fn go_offline(rig: &Rig, at: usize, cache: &Cache) {
    rig.sites[at].site_proxy.set(Wire::Closed);
    status(cache, |status| status.is_offline).await;
}

#[tokio::test]
async fn concurrent_changes_of_a_list_neither_duplicate_nor_resurrect_nor_interleave() {
    let rig = Rig::new(2).await;
    let (ann, bob) = (rig.cache(&[0]).await, rig.cache(&[1]).await);
    write(&ann, |tx| {
        ["moved", "removed", "last"].into_iter().try_for_each(|value| tx.list("l").push(value).map(drop))?;
        tx.counter("l").add(1)
    })
    .await;
    wait_for_counter(&bob, "l", 1).await;
    let items = read(&bob, |tx| tx.list("l").items()).await;
    let (moved, removed) = (&items[0].id, &items[1].id);

    go_offline(&rig, 1, &bob).await;
    for (cache, letter) in [(&bob, "b"), (&ann, "a")] {
        read(cache, |tx| {
            if letter == "a" {
                assert!(tx.list("l").remove(removed)? && tx.list("l").move_to(moved, 1)?);
            } else {
                assert!(tx.list("l").move_to(moved, 2)? && tx.list("l").move_to(removed, 2)?);
                assert!(tx.list("l").update(moved, "updated")?);
            }
            (0..3).try_for_each(|at| tx.list("l").insert(at, format!("{letter}{at}")).map(drop))?;
            tx.counter("l").add(1)
        })
        .await;
    }
    rig.sites[1].site_proxy.set(Wire::Open);
    wait_for_counter(&ann, "l", 3).await;
    wait_for_counter(&bob, "l", 3).await;
    let merged = read(&ann, values).await;
    assert_eq!(merged, read(&bob, values).await);
    let orders = [["a0", "a1", "a2", "b0", "b1", "b2"], ["b0", "b1", "b2", "a0", "a1", "a2"]];
    assert!(orders.iter().any(|runs| merged == json!([&runs[..], &["last", "updated"]].concat())), "{merged}");
    let rest = read(&ann, |tx| Ok((tx.list("l").index_of(moved)?, tx.list("l").at(8)?, tx.set("l").get()?))).await;
    assert_eq!(rest, (Some(7), None, Vec::new()));
    assert!(matches!(ann.transact(|tx| tx.list("l").insert(9, 0)).await, Err(Stop::Invalid(_))));
}

#[tokio::test]
async fn a_list_that_is_split_too_often_refuses_the_insert_until_its_items_are_moved() {
    let rig = Rig::new(1).await;
    let cache = rig.cache(&[0]).await;
    read(&cache, |tx| {
        // Each insert goes before or after the previous one at random, so no position can stay short.
        let mut rng = StdRng::seed_from_u64(1);
        let mut index = 0;
        let refusal = (0..5000).find_map(|_| {
            let refusal = tx.list("l").insert(index, 0).err();
            index += usize::from(refusal.is_none() && rng.random());
            refusal
        });
        match refusal.unwrap() {
            Stop::Invalid(why) => assert!(why.contains("'l' was split too often"), "{why}"),
            stop => return Err(stop),
        }
        let items = tx.list("l").items()?;
        assert!(items.len() > 200, "{}", items.len());
        for item in &items {
            tx.list("l").move_to(&item.id, items.len() - 1)?;
        }
        assert_eq!(tx.list("l").items()?, items);
        tx.list("l").insert(index, 0)?;
        // All of these positions together are above the limit of a transaction.
        tx.delete("l")
    })
    .await;
}

#[tokio::test]
async fn a_name_that_is_created_offline_survives_a_restart_and_merges_with_what_exists() {
    let rig = Rig::new(1).await;
    write(&rig.cache(&[0]).await, |tx| tx.map("m").put("old", 1)).await;
    rig.sites[0].site_proxy.set(Wire::Closed);
    let open = async || rig.builder(&[0]).disk(rig.folder.path().join("disk")).open().await.unwrap();
    let cache = open().await;
    assert_eq!(cache.transact(|tx| tx.map("m").put("new", 2)).await.unwrap_err(), Stop::Offline("m".into()));
    cache.transact(|tx| tx.create("m").and_then(|()| tx.map("m").put("new", 2))).await.unwrap();
    drop(cache.create_text("t").await.unwrap());
    cache.close().await;

    let cache = open().await;
    let entries = async || json!(cache.transact(|tx| tx.map("m").entries()).await.unwrap().0);
    assert_eq!(entries().await, json!({ "new": 2 }));
    let mut changes = cache.changes();
    rig.sites[0].site_proxy.set(Wire::Open);
    let change = with_timeout("the map arrives", changes.next()).await.unwrap().unwrap().remove(0);
    assert!(change.name == "m" && change.keys.contains("old"), "{change:?}");
    eventually("both entries", async || (entries().await == json!({ "new": 2, "old": 1 })).then_some(())).await;
}

#[tokio::test]
async fn refused_writes_are_handed_back_also_after_a_restart() {
    let rig = Rig::new(1).await;
    rig.sites[0].site_proxy.set(Wire::Closed);
    let builder = || rig.builder(&[0]).disk(rig.folder.path().join("disk")).fixed_token(token("ann", &["/"], &[]));
    let cache = builder().open().await.unwrap();
    let (id, _) = cache.transact(|tx| tx.create("l").and_then(|()| tx.list("l").push("milk"))).await.unwrap();
    cache.close().await;

    let cache = builder().open().await.unwrap();
    let (_, commit) = cache.transact(|tx| tx.map("l").put("key", 1)).await.unwrap();
    rig.sites[0].site_proxy.set(Wire::Open);
    assert!(matches!(with_timeout("a refusal", commit.durable()).await, Err(Stop::Refused(_))));
    let put = Operation::MapPut { key: "key".into(), value: 1.into() };
    assert_eq!(commit.refused().unwrap().writes[0].operation, put);
    for operation in [Operation::ListInsert { id, value: "milk".into() }, put] {
        let write = cache.next_refused().await.unwrap().writes.remove(0);
        assert_eq!((write.name.as_str(), write.operation), ("l", operation));
    }
}
