//! Records that are removed from within a color.

use std::ops::Range;

use flexlog_client::{Client, Log, Record, SeqNum, Tag};
use flexlog_testkit::{Server, memory_folder};

const COUNT: u32 = 600;

async fn open(server: &Server) -> Log {
    Client::connect(&server.address).await.unwrap().color("table").await.unwrap()
}

/// Checks that a server has exactly these of the records, whose payloads are their indexes.
async fn assert_has(server: &Server, is_kept: impl Fn(&u32) -> bool) {
    let lines: Vec<_> = (0..COUNT).filter(is_kept).map(|at| format!("{at}\n")).collect();
    assert_eq!(server.run(&["read", "table"]), lines.concat());
    assert_eq!(server.run(&["read", "table", "--tag", "t"]), lines.concat());
    let stats = open(server).await.stats().await.unwrap();
    assert_eq!((stats.count, stats.bytes), (lines.len() as u64, (lines.concat().len() - lines.len()) as u64));
}

#[tokio::test]
async fn removed_records_stay_gone_across_incremental_backups_restarts_and_moves() {
    let folder = memory_folder();
    let start = |name: &str| Server::start_at(&folder.path().join(name), "127.0.0.1:0", &["--shards", "2"]);
    let backups = folder.path().join("backups").display().to_string();
    let server = start("first");
    let log = open(&server).await;
    let record = |at: u32| Record::with_tags(at.to_string(), vec![Tag::new("t").unwrap()]).unwrap();
    let first = log.submit_batch((0..COUNT).map(record).collect::<Vec<_>>()).await.unwrap().await.unwrap();
    let n = |at: u32| first.plus(at).unwrap();
    let every_fifth =
        |from: u32| -> Vec<Range<SeqNum>> { (from..COUNT).step_by(5).map(|at| n(at)..n(at + 1)).collect() };
    server.run(&["backup", &backups]);

    log.remove_records(&[n(0)..n(1), n(COUNT)..n(COUNT + 1)]).await.expect_err("it is beyond the tail");
    log.remove_records(&[n(5)..n(6), n(0)..n(1)]).await.expect_err("they descend");
    assert_has(&server, |_| true).await;
    for from in [0, 4, 0] {
        log.remove_records(&every_fifth(from)).await.unwrap();
    }
    assert_has(&server, |at| (1..4).contains(&(at % 5))).await;
    server.run(&["backup", &backups]);
    assert_eq!(std::fs::read_dir(format!("{backups}/packs")).unwrap().count(), 1, "the records are reused");
    server.terminate();

    for name in ["first", "restored"] {
        let server = start(name);
        if name == "restored" {
            server.run(&["restore", &backups]);
        }
        assert_has(&server, |at| (1..4).contains(&(at % 5))).await;
        server.run(&["color", "move", "table", "--width", "2"]);
        open(&server).await.remove_records(&every_fifth(1)).await.unwrap();
        assert_has(&server, |at| (2..4).contains(&(at % 5))).await;
        assert_eq!(open(&server).await.removed_extents().await.unwrap(), [n(0)..=n(COUNT - 1)], "wide");
        server.run(&["color", "move", "table", "--width", "1"]);
        assert_has(&server, |at| (2..4).contains(&(at % 5))).await;
        assert_eq!(open(&server).await.removed_extents().await.unwrap(), [n(0)..=n(COUNT - 1)], "{name}");
    }
}
