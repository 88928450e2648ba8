//! `flexlog-cache-site demo`: two sites with their own logs, and the page.

use std::fs;
use std::path::Path;

use flexlog_cache::{Cache, Value, json};
use flexlog_testkit::process::Signal;

use crate::process::{SITE, Server, get};
use crate::rig::{read, wait_for_counter, with_timeout, write};

async fn check_embedded_files(demo: &Server) {
    let web = Path::new(env!("CARGO_MANIFEST_DIR")).join("web");
    let mut folders = vec![web.join("demo"), web.join("js"), web.join("dist")];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).unwrap() {
            let file = entry.unwrap().path();
            let path = file.strip_prefix(&web).unwrap().to_str().unwrap();
            if path.ends_with(".d.ts") || ["dist/SOURCES", "demo/libraries"].contains(&path) {
                continue;
            }
            if file.is_dir() {
                folders.push(file);
                continue;
            }
            let served = get(demo.address, &format!("/{path}")).await;
            assert!(served == (200, fs::read(&file).unwrap()), "add {path} to FILES in src/cli/demo.rs");
        }
    }
    assert_eq!(get(demo.address, "/").await.0, 200);
    assert_eq!(get(demo.address, "/../Cargo.toml").await.0, 404);
}

/// The libraries are found below the working directory without a restart, and nothing outside their folder is served.
async fn check_libraries(demo: &Server, checkout: &Path) {
    assert_eq!(get(demo.address, "/libraries/yjs.js").await.0, 404);
    let libraries = checkout.join("cache/web/demo/libraries");
    fs::create_dir_all(libraries.join("dist")).unwrap();
    fs::write(libraries.join("dist/yjs.js"), "bundled").unwrap();
    assert_eq!(get(demo.address, "/libraries/yjs.js").await, (200, b"bundled".to_vec()));

    let outside = libraries.join("outside.js");
    fs::write(&outside, "private").unwrap();
    for path in ["../outside.js", outside.to_str().unwrap()] {
        assert_eq!(get(demo.address, &format!("/libraries/{path}")).await.0, 404, "{path}");
    }
}

#[tokio::test]
async fn the_demo_serves_its_page_and_two_sites_and_keeps_their_data() {
    // Not a hidden folder, which the demo would refuse to serve for that reason alone.
    let folder = tempfile::Builder::new().prefix("demo").tempdir().unwrap();
    for (start, signal, code) in [(1, Signal::KILL, None), (2, Signal::TERM, Some(0))] {
        let demo = Server::start(SITE, folder.path(), "demo --listen 127.0.0.1:0").await;
        let urls: Vec<String> = serde_json::from_slice(&get(demo.address, "/sites").await.1).unwrap();
        let token = String::from_utf8(get(demo.address, "/token?user=ann").await.1).unwrap();
        let open = |url: &String| Cache::builder().site(url).fixed_token(&token).open();
        let one = open(&urls[0]).await.unwrap();
        let other = open(&urls[1]).await.unwrap();
        write(&one, |tx| tx.set("list/42/items").add("milk").and(tx.counter("list/42/bought").add(1))).await;
        wait_for_counter(&other, "list/42/bought", start).await;
        assert_eq!(with_timeout("a call", other.call("checkout", "list/42/")).await, Ok(json!(start)));
        assert_eq!(read(&other, |tx| tx.set("list/42/items").get()).await, Vec::<Value>::new());
        if start == 1 {
            check_embedded_files(&demo).await;
            check_libraries(&demo, folder.path()).await;
        }
        assert_eq!(demo.end(signal).await.0.code(), code);
    }
}
