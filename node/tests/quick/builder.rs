//! Clusters in one program have their own settings, readiness and metrics.

use flexlog_client::{Client, Tag};
use flexlog_server::embedded::{Builder, Embedded, MIN_SEGMENT_BYTES};
use flexlog_testkit::{http, memory_folder, text};
use tempfile::TempDir;

fn small(folder: &TempDir) -> Builder {
    Embedded::builder(folder.path()).replicas(1).segment_bytes(MIN_SEGMENT_BYTES).area_limit(64 << 20)
}

async fn connect(cluster: &Embedded) -> Client {
    Client::builder().connect_with(cluster.ready().connector.clone()).await.unwrap()
}

async fn get(routes: axum::Router, path: &'static str) -> http::Response {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(axum::serve(listener, routes).into_future());
    tokio::task::spawn_blocking(move || http::request(&address, &format!("GET {path}"), "", b""))
        .await
        .unwrap()
        .unwrap()
}

#[tokio::test]
async fn each_cluster_has_its_own_tag_budget() {
    let folders = [memory_folder(), memory_folder()];
    let builders = [small(&folders[0]).tag_memory(4 * 128), small(&folders[1])];
    let clusters = builders.map(|builder| builder.shards(2).start().unwrap());
    for (cluster, expected) in clusters.iter().zip([4, 8]) {
        let log = connect(cluster).await.color("keys").await.unwrap();
        let mut accepted = 0;
        for index in 0..8 {
            accepted += u32::from(log.tag(Tag::new(format!("key-{index}")).unwrap()).append("x").await.is_ok());
        }
        assert_eq!(accepted, expected);
    }
    let error = small(&memory_folder()).tag_memory(1).start().err().unwrap();
    assert!(error.to_string().contains("tag_memory"), "{error}");
}

#[tokio::test]
async fn each_cluster_has_its_own_readiness_and_metrics() {
    let folders = [memory_folder(), memory_folder()];
    let first = small(&folders[0]).start().unwrap();
    let builder = small(&folders[1]);
    let monitors = [first.monitoring(), builder.monitoring()];
    let assert_ready = async |expected: [bool; 2]| {
        for (monitoring, is_ready) in monitors.iter().zip(expected) {
            assert_eq!(monitoring.is_ready(), is_ready);
            assert_eq!(get(monitoring.router(), "/ready").await.status, if is_ready { 200 } else { 503 });
        }
    };
    assert_ready([true, false]).await;
    let second = builder.start().unwrap();
    assert_ready([true, true]).await;

    let ids = [connect(&first).await, connect(&second).await].map(|client| client.cluster().to_string());
    for (routes, expected) in [(monitors[0].router(), [true, false]), (monitors[1].router(), [false, true])] {
        let metrics = text(&get(routes, "/metrics").await.body);
        assert_eq!(ids.each_ref().map(|id| metrics.contains(id)), expected, "{metrics}");
    }
    first.stop();
    assert_ready([false, true]).await;
}
