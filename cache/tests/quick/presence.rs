//! Presence between caches.

use flexlog_cache::{Presence, Stop, Value, json};
use flexlog_client::{PrevOutcome, SeqNum};
use flexlog_testkit::proxy::Wire;

use crate::rig::{Rig, token, with_timeout};

async fn wait_for_peers(presence: &mut Presence, expected: Value) {
    let show = |peers: Vec<flexlog_cache::Peer>| peers.into_iter().map(|peer| json!([peer.who, peer.state]));
    let mut peers = presence.peers().unwrap();
    while show(peers).collect::<Value>() != expected {
        peers = with_timeout("the peers change", presence.changed()).await.unwrap();
    }
}

#[tokio::test]
async fn a_state_reaches_the_others_ends_with_its_connection_and_is_restored() {
    let rig = Rig::new(1).await;
    let direct = crate::rig::site_url(rig.site(0).address());
    let bob = flexlog_cache::Cache::builder().site(direct).fixed_token(token("bob", &["room"], &[]));
    let (ann, bob) = (rig.cache(&[0]).await, bob.open().await.unwrap());
    let (first, mut second) = (ann.presence("room").unwrap(), ann.presence("room").unwrap());
    let mut watcher = bob.presence("room").unwrap();
    first.set(1).unwrap();
    watcher.set(2).unwrap();
    wait_for_peers(&mut second, json!([["ann", 1], ["bob", 2]])).await;
    wait_for_peers(&mut watcher, json!([["ann", 1]])).await;

    rig.sites[0].site_proxy.set(Wire::Closed);
    wait_for_peers(&mut watcher, json!([])).await;
    wait_for_peers(&mut second, json!([["ann", 1]])).await;
    rig.sites[0].site_proxy.set(Wire::Open);
    wait_for_peers(&mut watcher, json!([["ann", 1]])).await;
    drop(first);
    wait_for_peers(&mut watcher, json!([])).await;

    assert!(matches!(watcher.set("x".repeat(9000)), Err(Stop::TooLarge(_))));
    let denied = async { bob.presence("other")?.changed().await };
    assert_eq!(with_timeout("a refusal", denied).await, Err(Stop::Denied("other".into())));
}

#[tokio::test]
async fn caches_at_different_sites_see_each_other_and_a_presence_moves_with_its_cache() {
    let rig = Rig::new(2).await;
    let (mover, other) = (rig.cache(&[0, 1]).await, rig.cache(&[1]).await);
    let (mut moving, mut watcher) = (mover.presence("room").unwrap(), other.presence("room").unwrap());
    moving.set(1).unwrap();
    watcher.set(2).unwrap();
    wait_for_peers(&mut watcher, json!([["ann", 1]])).await;
    wait_for_peers(&mut moving, json!([["ann", 2]])).await;
    let id = watcher.peers().unwrap()[0].id;

    rig.sites[0].site_proxy.set(Wire::Closed);
    moving.set(3).unwrap();
    wait_for_peers(&mut watcher, json!([["ann", 3]])).await;
    assert_eq!(watcher.peers().unwrap()[0].id, id);
    drop(moving);
    wait_for_peers(&mut watcher, json!([])).await;
}

#[tokio::test]
async fn an_applications_color_with_the_relays_name_is_left_alone() {
    let mut rig = Rig::new(1).await;
    let log = rig.sites[0].client.color("cache.presence").await.unwrap();
    let foreign = log.append("ann is online").await.unwrap();
    rig.add(0).await;
    let (here, there) = (rig.cache(&[0]).await, rig.cache(&[1]).await);
    let (mut watcher, other) = (here.presence("room").unwrap(), there.presence("room").unwrap());
    watcher.set(1).unwrap();
    other.set(2).unwrap();
    wait_for_peers(&mut watcher, json!([["ann", 2]])).await;
    let last = log.read_prev(SeqNum::MAX).await.unwrap();
    assert!(matches!(last, PrevOutcome::Record { number, .. } if number == foreign), "{last:?}");
}
