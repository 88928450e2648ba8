//! What an early release has stored supports later features. `ci/released` checks that all fixtures open whole.

use std::fs;
use std::process::Command;

use flexlog_client::Client;
use flexlog_testkit::release::{fixture, unpack};
use flexlog_testkit::{On, Server, folder, outcome, turn};

/// Compares each color of the fixtures `up` and `up-killed` with the checksum of what `read --json` printed.
pub fn assert_whole(run: impl Fn(&[&str]) -> String) {
    for line in fs::read_to_string(fixture("ae97ad9/up.expected.tsv")).unwrap().lines() {
        let [color, records, sum] = line.split('\t').collect::<Vec<_>>().try_into().unwrap();
        let read = run(&["read", color, "--json"]);
        assert_eq!(read.lines().count().to_string(), records, "{color}");
        let summed = outcome(Command::new("sha256sum"), &read).unwrap();
        assert_eq!(summed.split(' ').next(), Some(sum), "{color}");
    }
}

#[test]
fn a_folder_grows_by_a_shard() {
    let _turn = turn();
    let Some(folder) = folder(On::Disk) else { return };
    if !unpack("ae97ad9/up-killed.tar.zst", folder.path()) {
        return;
    }
    let server = Server::start_at(&folder.path().join("data"), "127.0.0.1:0", &["--shards", "2"]);
    assert_whole(|words| server.run(words));
    assert!(server.run(&["color", "create", "new", "--owner", "shard-2"]).contains("shard 2"));
    for color in ["orders", "new"] {
        server.run_with(&["append", color], b"one more");
        assert_eq!(server.run(&["tail", color, "--last", "1"]), "one more\n");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn records_without_times_are_counted_and_their_color_can_be_deleted() {
    let _turn = turn();
    let Some(folder) = folder(On::Disk) else { return };
    if !unpack("ae97ad9/up.tar.zst", folder.path()) {
        return;
    }
    let data = folder.path().join("data");
    let server = Server::start(&data);
    let client = Client::connect(&server.address).await.unwrap();
    for (color, records) in [("orders", 511), ("trimmed", 60), ("bulk", 70)] {
        let stats = client.existing_color(color).await.unwrap().stats().await.unwrap();
        assert_eq!((stats.count, stats.last_time), (records, None), "{color}");
    }
    assert_eq!(client.delete_color("orders").await, Ok(true));
    server.kill();

    let server = Server::start(&data);
    assert!(!server.run(&["colors"]).contains("orders"));
    server.run_with(&["append", "orders"], b"anew\n");
    assert_eq!(server.run(&["read", "orders"]), "anew\n");
}
