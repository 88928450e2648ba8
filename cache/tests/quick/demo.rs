//! `flexlog-cache-site demo`: two sites with their own logs, and the page.

use std::fs;

use flexlog_cache::{Cache, Value, json};
use rustix::process::Signal;

use crate::process::{SITE, Server, get};
use crate::rig::{counts, read, soon, write};

#[tokio::test]
async fn the_demo_serves_its_page_and_two_sites_and_keeps_their_data() {
    let folder = tempfile::tempdir().unwrap();
    for (start, signal, code) in [(1, Signal::KILL, None), (2, Signal::TERM, Some(0))] {
        let demo = Server::start(SITE, folder.path(), "demo --listen 127.0.0.1:0").await;
        let urls: Vec<String> = serde_json::from_slice(&get(demo.address, "/sites").await.1).unwrap();
        let token = String::from_utf8(get(demo.address, "/token?user=ann").await.1).unwrap();
        let open = |url: &String| Cache::builder().site(url).fixed_token(&token).open();
        let (one, other) = (open(&urls[0]).await.unwrap(), open(&urls[1]).await.unwrap());
        write(&one, |tx| tx.set("list/42/items").add("milk").and(tx.counter("list/42/bought").add(1))).await;
        counts(&other, "list/42/bought", start).await;
        assert_eq!(soon("a call", other.call("checkout", "list/42/")).await, Ok(json!(start)));
        assert_eq!(read(&other, |tx| tx.set("list/42/items").get()).await, Vec::<Value>::new());

        // Every file of the page and the package is built in.
        let web = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("web");
        for part in ["demo", "js", "dist"] {
            for file in
                fs::read_dir(web.join(part)).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap())
            {
                if !file.ends_with(".d.ts") && file != "SOURCES" {
                    let served = get(demo.address, &format!("/{part}/{file}")).await;
                    assert!(served == (200, fs::read(web.join(part).join(&file)).unwrap()), "{part}/{file}");
                }
            }
        }
        assert_eq!((get(demo.address, "/").await.0, get(demo.address, "/../Cargo.toml").await.0), (200, 404));
        assert_eq!(demo.end(signal).await, code);
    }
}
