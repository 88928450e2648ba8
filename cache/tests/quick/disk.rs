//! A cache's file.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use flexlog_cache::{OpenError, Stop};
use flexlog_testkit::proxy::Wire;
use redb::{ReadableTable, TableDefinition};

use crate::rig::{Rig, problem, read, status, token, wait_for_counter, write};

#[tokio::test]
async fn objects_and_unsent_writes_survive_restarts_and_apply_once() {
    let rig = Rig::new(1).await;
    let file = rig.folder.path().join("users/ann.cache");
    let open = || rig.builder(&[0]).disk(&file).open();
    let cache = open().await.unwrap();
    assert_eq!(open().await.unwrap_err(), OpenError::InUse(file.clone()));
    drop(cache.hold("n/").await.unwrap());
    write(&cache, |tx| tx.counter("n/1").add(1)).await;
    assert_eq!(cache.close().await.undurable, 0);
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);

    rig.sites[0].site_proxy.set(Wire::Closed);
    for start in 1..=3 {
        let cache = open().await.unwrap();
        let _hold = cache.hold("n/").await.unwrap();
        // Enough for checkpoints.
        for _ in 0..100 {
            let (_, commit) = cache.transact(|tx| tx.counter("n/1").add(1)).await.unwrap();
            commit.saved().await.unwrap();
        }
        assert_eq!(read(&cache, |tx| tx.counter("n/1").get()).await, 1 + 100 * start);
        assert_eq!(cache.close().await.unsent as i64, 100 * start);
    }
    rig.sites[0].site_proxy.set(Wire::Open);
    let cache = open().await.unwrap();
    status(&cache, |status| status.undurable == 0).await;
    cache.close().await;
    wait_for_counter(&open().await.unwrap(), "n/1", 301).await;
    wait_for_counter(&rig.cache(&[0]).await, "n/1", 301).await;
}

#[tokio::test]
async fn another_user_can_neither_send_nor_read_a_disk() {
    let rig = Rig::new(1).await;
    let file = rig.folder.path().join("cache");
    let ann = rig.builder(&[0]).disk(&file).open().await.unwrap();
    read(&ann, |tx| tx.counter("n").get()).await;
    rig.sites[0].site_proxy.set(Wire::Closed);
    status(&ann, |status| status.is_offline).await;
    ann.transact(|tx| tx.counter("n").add(1)).await.unwrap();
    ann.close().await;

    rig.sites[0].site_proxy.set(Wire::Open);
    let bob = rig.builder(&[0]).fixed_token(token("bob", &["/"], &["/"])).disk(&file).open().await.unwrap();
    problem(&bob, "the token is of 'bob', and this cache of 'ann'").await;
    assert_eq!(bob.transact(|tx| tx.counter("n").get()).await.unwrap_err(), Stop::Denied("n".into()));
    assert_eq!(bob.close().await.unsent, 1);
    let _ann = rig.builder(&[0]).disk(&file).open().await.unwrap();
    wait_for_counter(&rig.cache(&[0]).await, "n", 1).await;
}

#[tokio::test]
async fn a_newer_damaged_or_foreign_file_is_refused_untouched() {
    let rig = Rig::new(1).await;
    let file = rig.folder.path().join("cache");
    let open = || rig.builder(&[0]).disk(&file).open();
    let cache = open().await.unwrap();
    write(&cache, |tx| tx.counter("n").get().and(tx.counter("n").add(5))).await;
    cache.close().await;

    let flip = |at: usize| {
        let database = redb::Database::open(&file).unwrap();
        let write = database.begin_write().unwrap();
        let mut table = write.open_table(TableDefinition::<u64, &[u8]>::new("flexlog-cache")).unwrap();
        let mut save = table.get(0).unwrap().unwrap().value().to_vec();
        save[at] ^= 3;
        table.insert(0, save.as_slice()).unwrap();
        drop(table);
        write.commit().unwrap();
    };
    for (at, expected) in
        [(0, "it has format 2, and this release reads format 1: update"), (10, "it is damaged: delete it")]
    {
        flip(at);
        let error = open().await.unwrap_err().to_string();
        assert!(error.contains(expected) && error.contains(file.to_str().unwrap()), "{error}");
        flip(at);
    }
    rig.sites[0].site_proxy.set(Wire::Closed);
    let cache = open().await.unwrap();
    assert_eq!(read(&cache, |tx| tx.counter("n").get()).await, 5);
    cache.close().await;

    let whole = fs::read(&file).unwrap();
    for (bytes, expected) in [(&b"some text"[..], "not a cache's file"), (&whole[..whole.len() / 2], "damaged")] {
        fs::write(&file, bytes).unwrap();
        let error = open().await.unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
        assert!(fs::read(&file).unwrap() == bytes, "{error}");
    }
}
