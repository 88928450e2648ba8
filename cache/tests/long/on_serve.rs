//! One of two sites runs on a cluster of `flexlog serve` nodes, while each node and the site's process are killed. In
//! the end both sites agree, and each counter equals what was committed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use flexlog_cache::Cache;
use flexlog_testkit::nodes::Nodes;
use flexlog_testkit::process::Process;
use flexlog_testkit::{exclusive_turn, free_port};
use futures::future::join_all;

use crate::chaos::{CACHES, final_state, user};
use crate::process::{SITE, Server, command, succeeds};
use crate::rig::{SECRET, token, wait_for_counter, write};

async fn open(url: &str) -> Cache {
    Cache::builder().site(url).fixed_token(token("checker", &["/"], &["/"])).open().await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sites_converge_and_lose_no_write_while_nodes_are_killed() {
    let _turn = exclusive_turn();
    let nodes = Arc::new(Nodes::start(3));
    let (folder, cluster) = (nodes.scratch(), nodes.addresses());
    std::fs::write(folder.join("key"), SECRET).unwrap();
    let up = |log: &str| format!("up --cluster {log} --listen 127.0.0.1:{} --key key --snapshot-every 32", free_port());
    succeeds(SITE, folder, &format!("init --cluster {cluster}")).await;
    let arguments = up(&cluster);
    let mut site = Server::start(SITE, folder, &arguments).await;
    let other_log = Server::log(folder, "other").await;
    succeeds(SITE, folder, &format!("add --cluster {} --from {cluster}", other_log.address)).await;
    let other_site = Server::start(SITE, folder, &up(&other_log.address.to_string())).await;
    let urls = [site.url(), other_site.url()];

    let durable = Arc::new(AtomicU64::new(0));
    let faults = tokio::task::spawn_blocking({
        let (nodes, durable) = (Arc::clone(&nodes), Arc::clone(&durable));
        move || {
            nodes.kill_in_turn(&durable, || {
                assert!(site.process.is_running(), "the site's process has exited");
                site.process.kill();
                site.process = Process::start(command(SITE, nodes.scratch(), &arguments));
            });
            site
        }
    });
    let should_stop = AtomicBool::new(false);
    // Each site has one user, which knows no other site and so cannot evade the faults.
    let users = urls
        .chunks(1)
        .enumerate()
        .map(|(index, own)| user(index, own, folder.join(format!("cache-{index}")), index as u64, &should_stop));
    // The users also commit while they are offline. Only a durable write shows that the sites make progress.
    let durable_writes = async {
        let cache = open(&urls[0]).await;
        while !faults.is_finished() {
            write(&cache, |tx| tx.counter("durable").add(1)).await;
            durable.fetch_add(1, Ordering::Relaxed);
        }
        should_stop.store(true, Ordering::Relaxed);
        faults.await.unwrap()
    };
    let (users, _site) = tokio::join!(join_all(users), durable_writes);

    let mut committed: Vec<i64> = users.into_iter().map(|(committed, _)| committed).collect();
    println!("{committed:?} committed, {durable:?} awaited until durable");
    committed.resize(CACHES, 0);
    let mut states = Vec::new();
    for url in &urls {
        let cache = open(url).await;
        wait_for_counter(&cache, "durable", durable.load(Ordering::Relaxed) as i64).await;
        states.push(final_state(&cache, &committed).await);
    }
    assert_eq!(states[0], states[1]);
}
