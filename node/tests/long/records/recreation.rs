//! A deletion succeeds, and its name is reused, only once the shard has stopped serving the color.

use std::time::Duration;

use flexlog_client::ColorSpec;
use flexlog_testkit::fleet::{Fleet, Metadata, Plan, REPLICAS};
use flexlog_testkit::wait::eventually;
use flexlog_testkit::{outcome, turn};

use super::PATIENCE;

#[test]
fn a_shard_without_the_metadata_holds_back_the_name_of_its_deleted_color() {
    in_namespaces(recreate);
}

#[test]
fn a_replica_that_joins_without_the_metadata_takes_no_record_of_a_deleted_color() {
    in_namespaces(join_unaware);
}

fn in_namespaces(test: impl AsyncFnOnce(&Fleet) + Send + 'static) {
    let _turn = turn();
    let plan = Plan { is_quic: false, metadata: Metadata::InRoot, is_changed: false, has_small_areas: false };
    // A thread of its own: it stays in the client's namespace.
    let test = std::thread::spawn(move || {
        let Some(fleet) = Fleet::start(plan) else { return };
        let Some(net) = &fleet.net else { return };
        net.enter_client();
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(test(&fleet));
    });
    test.join().unwrap();
}

async fn recreate(fleet: &Fleet) {
    let spec = || ColorSpec::new("c").owner("leaf-1");
    let writer = fleet.client(0, PATIENCE).await;
    let old = writer.log(&writer.ensure_color(spec()).await.unwrap()).unwrap();
    old.append("before").await.unwrap();
    // These ask a replica of the other shard.
    let operator = fleet.client(REPLICAS, PATIENCE).await;
    let deleter = fleet.client(REPLICAS, Duration::from_secs(4)).await;
    let hasty = fleet.client(REPLICAS, Duration::from_secs(2)).await;

    writer
        .log(&writer.ensure_color(ColorSpec::new("d").owner("leaf-1")).await.unwrap())
        .unwrap()
        .append("x")
        .await
        .unwrap();

    let block = |is_blocked| {
        fleet.replicas_of(0).into_iter().for_each(|at| fleet.block(fleet.slot("root"), at, is_blocked));
    };
    block(true);
    let error = deleter.delete_color("c").await.unwrap_err().to_string();
    assert!(error.contains("still serves"), "{error}");
    // Neither may take the name for missing.
    deleter.delete_color("c").await.unwrap_err();
    // The shard's own replicas may still answer with the old color.
    if let Ok(found) = hasty.ensure_color(spec()).await {
        assert_eq!(found.color, old.color());
    }
    operator.ensure_color(ColorSpec::new("other").owner("leaf-2")).await.unwrap();
    let last = old.append("after the deletion").await.unwrap();
    // The command reports no success while the shard serves the color.
    let words = ["color", "delete", "d", "--yes", "--cluster", &operator.address()];
    let error = outcome(fleet.net.as_ref().unwrap().flexlog("client", &words), "").unwrap_err();
    assert!(error.contains("still serves"), "{error}");

    block(false);
    operator.delete_color("d").await.unwrap();
    let new = operator.log(&operator.ensure_color(spec()).await.unwrap()).unwrap();
    assert!(new.append("first").await.unwrap() > last);

    // One member is enough: the others would pull an append that it accepts.
    fleet.block(fleet.slot("root"), fleet.replicas_of(0)[REPLICAS - 1], true);
    let error = fleet.client(REPLICAS, Duration::from_secs(10)).await.delete_color("c").await.unwrap_err().to_string();
    assert!(error.contains("still serves"), "{error}");
}

async fn join_unaware(fleet: &Fleet) {
    let writer = fleet.client(0, Duration::from_secs(10)).await;
    let mut logs = Vec::new();
    for name in ["deleted", "kept"] {
        let log = writer.log(&writer.ensure_color(ColorSpec::new(name).owner("leaf-1")).await.unwrap()).unwrap();
        log.append("before").await.unwrap();
        logs.push(log);
    }
    let has_members = async |count| {
        let status = fleet.status().await.ok()?;
        (status["shards"][0]["members"].as_array()?.len() == count).then_some(())
    };
    let unaware = fleet.replicas_of(0)[REPLICAS - 1];
    fleet.block(fleet.slot("root"), unaware, true);
    fleet.block(fleet.slot("leaf-1"), unaware, true);
    eventually("the replica is dropped", async || has_members(REPLICAS - 1).await).await;
    fleet.client(REPLICAS, PATIENCE).await.delete_color("deleted").await.unwrap();
    fleet.block(fleet.slot("leaf-1"), unaware, false);
    eventually("the replica joins", async || has_members(REPLICAS).await).await;

    // This also tells the writer of the new member.
    for _ in 0..3 {
        logs[1].append("after").await.unwrap();
    }
    logs[0].append("after").await.unwrap_err();
    logs[1].append("last").await.unwrap();
}
