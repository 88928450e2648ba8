//! Backups while archived files are missing.

use flexlog_testkit::{On, Server, folder};
use serde_json::json;

use super::super::{replicas, wait_for};
use super::{connect, incompressible, path, said};

#[tokio::test]
async fn a_color_is_left_out_only_if_no_replica_has_its_archived_file() {
    let Some(root) = folder(On::Tmpfs) else { return };
    let archive = path(root.path(), "archive");
    let options =
        ["--shards=1", "--segment=8MiB", "--high-mark=1", "--area-limit=64MiB", "--ssd-limit=0", "--archive", &archive];
    let up = || Server::start_at(&root.path().join("data"), "127.0.0.1:0", &options);
    let mut server = up();
    let client = connect(&server.address).await;
    let log = client.color("archived").await.unwrap();
    for nth in 0..30 {
        log.append(incompressible(nth, 300_000)).await.unwrap();
    }
    wait_for(&client, "archived files", |status| replicas(status).all(|it| it.ssd_files > 0 && it.ssd_bytes < 1 << 20))
        .await;
    server.run_with(&["append", "local"], b"one\n");

    let cluster = std::fs::read_dir(&archive).unwrap().next().unwrap().unwrap().path();
    for (replica, expected) in [(1, json!([31, null])), (2, json!([31, null])), (3, json!([1, ["archived"]]))] {
        server.terminate();
        std::fs::remove_dir_all(cluster.join(format!("replica-{replica}"))).unwrap();
        server = up();
        // Connections begin at different replicas.
        for nth in 0..if replica == 2 { 3 } else { 1 } {
            let backups = path(root.path(), &format!("backups-{replica}-{nth}"));
            let taken = said(&server, &["backup", &backups, "--allow-partial", "--wait", "10s"]);
            assert_eq!(json!([taken["new_records"], taken["omitted"]]), expected);
        }
    }
}
