//! Texts as live documents.

use flexlog_cache::yrs::{GetString, Map, Text as _, Transact, WriteTxn};
use flexlog_cache::{Refusal, Stop};
use flexlog_cache_core::limits::MAX_OBJECT_BYTES;
use flexlog_testkit::proxy::Wire;

use crate::editing::{insert, wait_for_text};
use crate::rig::{Rig, status, token, with_timeout};

#[tokio::test]
async fn two_caches_edit_one_text_and_the_site_merges_it() {
    let rig = Rig::new(1).await;
    let (ann, bob) = (rig.cache(&[0]).await, rig.cache(&[0]).await);
    let (mut one, mut other) = (ann.text("note").await.unwrap(), bob.text("note").await.unwrap());
    insert(&mut one, 0, "[\u{1f600}]");
    wait_for_text(&mut other, "[\u{1f600}]").await;
    insert(&mut one, 0, "a");
    insert(&mut other, 4, "b");
    wait_for_text(&mut one, "a[\u{1f600}]b").await;

    for _ in 0..150 {
        insert(&mut one, 0, &"x".repeat(100));
        let (_, commit) = one.edit(|txn| txn.get_or_insert_text("t").remove_range(txn, 0, 100)).unwrap();
        with_timeout("durable", commit.durable()).await.unwrap();
    }
    // 15,000 characters were typed and deleted.
    with_timeout("compaction", rig.site(0).wait_for(|report| report.bytes < 10_000 && report.unstable == 0))
        .await
        .unwrap();
    insert(&mut one, 0, "c");
    wait_for_text(&mut other, "ca[\u{1f600}]b").await;
    wait_for_text(&mut rig.cache(&[0]).await.text("note").await.unwrap(), "ca[\u{1f600}]b").await;
}

#[tokio::test]
async fn refused_edits_are_handed_back_and_later_ones_do_not_wait_for_them() {
    let rig = Rig::new(1).await;
    let (cache, current) = rig.cache_with(token("ann", &["/"], &["/"])).await;
    let mut text = cache.text("note").await.unwrap();
    with_timeout("durable", insert(&mut text, 0, "kept").durable()).await.unwrap();
    assert!(text.take_discarded().is_none());
    rig.sites[0].site_proxy.set(Wire::Closed);
    status(&cache, |status| status.is_offline).await;
    let refused = insert(&mut text, 4, " gone");
    let good = std::mem::replace(&mut *current.lock(), token("ann", &["/"], &[]));
    rig.sites[0].site_proxy.set(Wire::Open);
    assert_eq!(with_timeout("refused", refused.durable()).await, Err(Stop::Refused(Refusal::Denied("note".into()))));
    assert_eq!(text.edit(|txn| txn.get_or_insert_text("t").push(txn, "!")).unwrap_err(), Stop::Denied("note".into()));
    wait_for_text(&mut text, "kept").await;
    let discarded = text.take_discarded().unwrap();
    assert_eq!(discarded.get_or_insert_text("t").get_string(&discarded.transact()), "kept gone");
    assert!(text.take_discarded().is_none());

    *current.lock() = good;
    cache.reconnect();
    status(&cache, |status| status.site.is_some()).await;
    insert(&mut text, 4, " new");
    let reader = rig.cache(&[0]).await;
    wait_for_text(&mut reader.text("note").await.unwrap(), "kept new").await;
}

#[tokio::test]
async fn a_large_paste_made_offline_reaches_another_site_and_survives_its_restart() {
    let mut rig = Rig::new(2).await;
    let (ann, bob) = (rig.cache(&[0]).await, rig.cache(&[1]).await);
    let (mut one, mut other) = (ann.text("note").await.unwrap(), bob.text("note").await.unwrap());
    rig.sites[0].site_proxy.set(Wire::Closed);
    status(&ann, |status| status.is_offline).await;
    // More than one append to the log can hold.
    let paste = "0123456789".repeat(450_000);
    insert(&mut one, 0, &paste);
    let last = insert(&mut one, 0, "!");
    rig.sites[0].site_proxy.set(Wire::Open);
    with_timeout("durable", last.durable()).await.unwrap();
    let expected = format!("!{paste}");
    wait_for_text(&mut other, &expected).await;

    rig.sites[1].site = None;
    rig.start(1).await;
    wait_for_text(&mut rig.cache(&[1]).await.text("note").await.unwrap(), &expected).await;

    let too_large = one.edit(|txn| txn.get_or_insert_map("m").insert(txn, "picture", vec![0u8; MAX_OBJECT_BYTES]));
    assert!(matches!(too_large, Err(Stop::TooLarge(what)) if what.contains("'note'")));
}
