//! A start raises the metadata of an earlier release, unless an older process still runs.

use std::path::Path;
use std::process::Command;

use bytes::BytesMut;
use flexlog_protocol::api::Welcome;
use flexlog_protocol::{ClusterId, wire};
use flexlog_testkit::process::{Process, Signal};
use flexlog_testkit::{Server, binary, free_addresses, json_lines, memory_folder, until};
use flexlog_tree_config::level::{BASE_LEVEL, LEVEL};
use flexlog_tree_config::nodes::ROOT;
use flexlog_tree_config::record::CLUSTER_FORMAT;
use flexlog_tree_config::{ClusterRecord, Embedded, Key, Metadata, Topology, Transaction, operations};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

const CURRENT: (u32, u32) = (CLUSTER_FORMAT, BASE_LEVEL);

/// Gives the metadata in `folder` a format and a level, as the release that has them stores them.
async fn set_versions(folder: &Path, (format, level): (u32, u32)) {
    let metadata = Embedded::open(folder).unwrap();
    let cluster = operations::cluster(&metadata).await.unwrap().unwrap();
    let mut root = operations::position(&metadata, ROOT).await.unwrap();
    root.more.retain(|name, _| !name.contains("finalized"));
    if level >= 1 {
        root.more.insert("is_finalized".to_owned(), json!(true));
    }
    if level >= 2 {
        root.more.insert("finalized_level".to_owned(), json!(level));
    }
    let both = Transaction::new().put(Key::Cluster, ClusterRecord { format, ..cluster }).put(Key::Position(ROOT), root);
    metadata.commit(both).await.unwrap();
}

async fn versions(folder: &Path) -> (u32, u32) {
    let metadata = Embedded::open(folder).unwrap();
    let cluster = operations::cluster(&metadata).await.unwrap().unwrap();
    (cluster.format, operations::tree(&metadata).await.unwrap().level())
}

#[tokio::test]
async fn up_raises_each_earlier_format_and_level() {
    let folder = memory_folder();
    let metadata = folder.path().join("metadata");
    let server = Server::start(folder.path());
    assert!(server.run_with(&["append", "orders"], b"first\n").status.success());
    server.terminate();
    assert_eq!(versions(&metadata).await, (CLUSTER_FORMAT, LEVEL));

    // The fourth is what a crash between the two commits leaves.
    for earlier in [(3, 0), (7, 1), (7, 3), (CLUSTER_FORMAT, 0), (7, BASE_LEVEL)] {
        set_versions(&metadata, earlier).await;
        let server = Server::start(folder.path());
        assert!(server.run(&["read", "orders"]).contains("first"), "{earlier:?}");
        assert_eq!(json_lines(&server.run(&["status", "--json"]))[0]["finalized"], BASE_LEVEL == LEVEL);
        server.terminate();
        assert_eq!(versions(&metadata).await, CURRENT, "{earlier:?}");
    }

    let token = folder.path().join("admin.token");
    let token = token.to_str().unwrap();
    let server = Server::start(folder.path());
    server.run(&["rights", "enable", "--keep-open", "--out", token]);
    let as_admin =
        |words: &[&str]| flexlog_testkit::run(server.command(&[words, &["--token-file", token]].concat()), b"");
    let refused = as_admin(&["role", "grant", "app", "read", "orders"]);
    assert!(String::from_utf8_lossy(&refused.stderr).contains("cluster finalize"), "{refused:?}");
    assert!(as_admin(&["cluster", "finalize", "--yes"]).status.success());
    assert!(as_admin(&["role", "grant", "app", "read", "orders"]).status.success());
    assert_eq!(json_lines(&server.run(&["status", "--json"]))[0]["finalized"], true);
    server.terminate();
    assert_eq!(versions(&metadata).await, (CLUSTER_FORMAT, LEVEL));
}

#[tokio::test]
async fn a_higher_level_is_refused_before_a_store_is_written() {
    let folder = memory_folder();
    let metadata = folder.path().join("metadata");
    Server::start(folder.path()).terminate();
    set_versions(&metadata, (CLUSTER_FORMAT, LEVEL + 1)).await;
    let area = || std::fs::read(folder.path().join("replica-1/area")).unwrap();
    let before = area();

    let mut up = Command::new(binary());
    up.args(["up", "--listen", "127.0.0.1:0", "--dir"]).arg(folder.path());
    let Err((_, error)) = Server::spawn(up) else { panic!("it has started") };
    assert!(error.contains(&format!("has level {}", LEVEL + 1)) && error.contains("newer program"), "{error}");
    assert!(area() == before);
    assert_eq!(versions(&metadata).await, (CLUSTER_FORMAT, LEVEL + 1));
}

/// Stands in for a process with which no handshake succeeds.
async fn refuse_all(listener: TcpListener) {
    let mut refusal = BytesMut::new();
    wire::encode_welcome(&Welcome::Refused("it is too old".to_owned()), &mut refusal);
    while let Ok((mut stream, _)) = listener.accept().await {
        let _ = stream.write_all(&refusal).await;
        // Closing with an unread hello would reset the connection.
        let _ = stream.read_to_end(&mut Vec::new()).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_process_changes_nothing_until_the_older_ones_have_stopped() {
    let folder = memory_folder();
    let file = folder.path().join("cluster.toml");
    let [root, replica] = free_addresses(2).try_into().unwrap();
    let text = format!(
        "data = 'data'\n[[sequencer]]\nname = 'root'\naddress = '{root}'\n\
         [[shard]]\nid = 1\nleaf = 'root'\n[[shard.replica]]\nid = 1\naddress = '{replica}'\n"
    );
    std::fs::write(&file, text).unwrap();
    let topology = Topology::load(&file).unwrap();
    let metadata = topology.sequencer_folder("root").join("metadata");
    let id = ClusterId(uuid::Uuid::from_u128(1));
    operations::adopt(&Embedded::open(&metadata).unwrap(), id, &topology).await.unwrap();
    set_versions(&metadata, (3, 0)).await;
    let launch = |role: &str, name: &str| {
        let mut command = Command::new(binary());
        command.args([role, name, "--http", "none", "--config"]).arg(&file);
        Process::launch(command)
    };
    let waiting_root = || {
        let root = launch("sequencer", "root");
        until("the root names the older process", || root.logs(|line| line.contains("'replica-1' at")));
        root
    };

    let older = tokio::spawn(refuse_all(TcpListener::bind(&replica).await.unwrap()));
    waiting_root().end(Signal::TERM);
    assert_eq!(versions(&metadata).await, (3, 0));

    let mut root = waiting_root();
    older.abort();
    assert!(older.await.is_err());
    let _replica = launch("replica", "1");
    root.wait_until_ready();
    root.end(Signal::TERM);
    assert_eq!(versions(&metadata).await, CURRENT);
}

#[tokio::test]
async fn ages_from_before_finalization_survive_restarts_and_move_into_the_log() {
    let folder = memory_folder();
    let (metadata, file) = (folder.path().join("metadata"), folder.path().join("retention.json"));
    let layout = operations::Layout::single(3, 3);
    operations::create_cluster(&Embedded::open(&metadata).unwrap(), ClusterId(uuid::Uuid::max()), &layout)
        .await
        .unwrap();
    set_versions(&metadata, CURRENT).await;
    let append = |server: &Server, color, line: &str| {
        assert!(server.run_with(&["append", color], line.as_bytes()).status.success())
    };

    let server = Server::start(folder.path());
    append(&server, "events", "old\n");
    server.run(&["color", "set", "events", "--max-age", "3h"]);
    server.run(&["color", "create", "brief", "--max-age", "1s"]);
    append(&server, "brief", "gone\n");
    until("retention works without time in the log", || server.run(&["read", "brief"]).is_empty());
    server.terminate();

    // The first record is two hours old, as far as the file knows.
    let mut content: serde_json::Value = serde_json::from_slice(&std::fs::read(&file).unwrap()).unwrap();
    content["time"] = json!(content["time"].as_u64().unwrap() + 7200);
    std::fs::write(&file, content.to_string()).unwrap();
    let server = Server::start(folder.path());
    append(&server, "events", "new\n");
    server.terminate();
    let server = Server::start(folder.path());
    server.run(&["cluster", "finalize", "--yes"]);
    until("the log has the ages", || !file.exists());
    server.terminate();

    let server = Server::start(folder.path());
    assert_eq!(server.run(&["tail", "events"]), "old\nnew\n");
    server.run(&["color", "set", "events", "--max-age", "1h"]);
    until("only the old record expires", || server.run(&["tail", "events"]) == "new\n");
}
