//! Deleting everything under a name.

use flexlog_cache::{Stop, Txn, Value, json};
use flexlog_testkit::proxy::Wire;

use crate::rig::{Rig, eventually, read, status, wait_for_counter, write};

fn everything(tx: &mut Txn<'_, '_>) -> Result<Value, Stop> {
    let scalars = json!([tx.counter("d/x").get()?, tx.max("d/x").get()?, tx.register("d/x").get()?]);
    Ok(json!([scalars, tx.set("d/x").get()?, tx.map("d/x").entries()?, tx.list("d/x").length()?, tx.names("d/")?]))
}

#[tokio::test]
async fn two_deletions_remove_what_they_saw_once_and_later_writes_count() {
    let rig = Rig::new(2).await;
    let (ann, bob) = (rig.cache(&[0]).await, rig.cache(&[1]).await);
    let _holds = (ann.hold("d/").await.unwrap(), bob.hold("d/").await.unwrap());
    write(&ann, |tx| {
        tx.max("d/x").raise(10)?;
        tx.register("d/x").put("old")?;
        tx.set("d/x").add("old")?;
        tx.map("d/x").put("old", 1)?;
        tx.list("d/x").push("old")?;
        tx.counter("d/x").add(5)
    })
    .await;
    wait_for_counter(&bob, "d/x", 5).await;

    rig.sites[1].site_proxy.set(Wire::Closed);
    status(&bob, |status| status.is_offline).await;
    read(&bob, |tx| tx.delete("d/x").and_then(|()| tx.counter("step").add(1))).await;
    write(&ann, |tx| tx.delete("d/x")).await;
    rig.sites[1].site_proxy.set(Wire::Open);
    wait_for_counter(&ann, "step", 1).await;
    for cache in [&ann, &bob] {
        assert_eq!(read(cache, everything).await, json!([[0, null, null], [], {}, 0, []]));
    }

    // This cache has not fetched the object, so it does not know of the deletion.
    let blind = rig.cache(&[0]).await;
    status(&blind, |status| status.site.is_some()).await;
    write(&blind, |tx| {
        tx.max("d/x").raise(3)?;
        tx.register("d/x").put("new")?;
        tx.counter("d/x").add(1)
    })
    .await;
    let expected = json!([[1, 3, "new"], [], {}, 0, ["d/x"]]);
    eventually("the new values", async || (read(&ann, everything).await == expected).then_some(())).await;
}

#[tokio::test]
async fn a_map_that_is_larger_than_a_transaction_is_deleted_in_one_and_leaves_nothing() {
    let rig = Rig::new(1).await;
    let cache = rig.cache(&[0]).await;
    for part in 0..4 {
        write(&cache, |tx| (0..4).try_for_each(|at| tx.map("m").put(&format!("{part}{at}").repeat(50_000), 1))).await;
    }
    write(&cache, |tx| tx.delete("m")).await;
    assert_eq!(read(&rig.cache(&[0]).await, |tx| tx.names("/")).await, Vec::<String>::new());
}
