//! `flexlog cluster balance`.

use std::collections::BTreeSet;
use std::time::Duration;

use flexlog_client::{Client, Log, Record};
use flexlog_testkit::history::{PATIENCE, join_all};
use flexlog_testkit::{free_port, turn};

use super::rig::{Rig, block_on};

/// Appends to all colors alike until `is_spread`, and checks that they have all their records.
fn load_until(rig: &Rig, colors: &[&str], is_spread: impl AsyncFn(&Client) -> bool) {
    const BATCH: usize = 100;
    block_on(async {
        let client = rig.builder().connect(rig.seeds()).await.unwrap();
        let logs = join_all(colors.iter().map(|color| async { client.color(color).await.unwrap() }).collect()).await;
        let append = async |log: &Log| log.append_batch(vec![Record::new("x").unwrap(); BATCH]).await.unwrap();
        let (mut rounds, mut pace) = (0, tokio::time::interval(Duration::from_millis(50)));
        let spread = async {
            while !is_spread(&client).await {
                pace.tick().await;
                join_all(logs.iter().map(append).collect()).await;
                rounds += 1;
            }
        };
        tokio::time::timeout(2 * PATIENCE, spread).await.unwrap();
        for log in logs {
            assert_eq!(log.stats().await.unwrap().count, (rounds * BATCH) as u64);
        }
    });
}

#[test]
fn busy_colors_spread_over_shards_and_busy_leaders_over_hosts() {
    let _turn = turn();
    let Some(mut rig) = Rig::new(false) else { return };
    rig.sequencers.extend(["leaf-1", "leaf-2"].map(|leaf| (leaf, (Some("root"), 1))));
    rig.shards = [(1, ("leaf-1", vec![1])), (2, ("leaf-2", vec![2]))].into();
    let elsewhere = |leaf| (format!("{leaf}-standby-1"), format!("127.0.0.2:{}", free_port()));
    rig.addresses.extend(["leaf-1", "leaf-2"].map(elsewhere));
    rig.start_all();
    let colors = ["a", "b", "c", "d"];
    colors.iter().for_each(|color| _ = rig.run(&["color", "create", color, "--owner", "leaf-1"]).unwrap());
    assert_eq!(rig.run(&["cluster", "balance"]).unwrap(), "nothing is spread by load\n");

    rig.run(&["cluster", "balance", "all", "--every", "1s"]).unwrap();
    load_until(&rig, &colors, async |client| {
        let moved = client.colors().await.unwrap().iter().filter(|info| info.owner == "leaf-2").count();
        let leaves = client.status().await.unwrap().tree.positions.into_iter().filter(|it| it.parent.is_some());
        let hosts: BTreeSet<_> = leaves.map(|leaf| leaf.holder.split(':').next().unwrap().to_owned()).collect();
        (moved, hosts.len()) == (2, 2)
    });
    assert_eq!(rig.run(&["cluster", "balance", "off"]).unwrap(), "nothing is spread by load\n");
}
