//! Lists and deletions as caches without them see them, merging before a refusal, and the growth of lists.

use flexlog_cache_core::limits::MAX_OBJECT_BYTES;
use flexlog_cache_core::message::{ToCache, ToSite};
use flexlog_cache_core::site::Input;
use flexlog_cache_core::{Blob, Draft, Op, Refusal, Source, Stop, Table, Txn};

use super::harness::{Device, Site, body};

#[test]
fn a_cache_without_extensions_sees_no_list_and_the_result_of_a_deletion() {
    let (mut site, mut device) = (Site::new(|_| {}), Device::new());
    device.hold(&mut site, "x");
    let older = site.connect("bob");
    site.send(older, ToSite::Follow("x".try_into().unwrap()));
    let mut run = |function: fn(&mut Txn<'_>) -> Result<(), Stop>| {
        device.transact(function).unwrap();
        device.settle(Some(&mut site));
        let Some(ToCache::Update(update)) = site.replies(older).pop() else { panic!("no update") };
        update
    };
    let update = run(|txn| txn.insert("x", 0, "1").and_then(|_| txn.count("x", 5)));
    assert_eq!(update.writes[0].1.ops, [Op::Count(5)]);
    let update = run(|txn| txn.delete("x"));
    assert!(update.writes[0].1.ops.is_empty() && update.objects[0].1.is_empty(), "{update:?}");
}

#[test]
fn a_write_to_a_full_text_waits_for_the_merge_and_is_refused_only_if_that_frees_nothing() {
    // An update with one binary value of 2^20 bytes.
    let large = Blob([&[1, 1, 5, 0, 3, 1, 1, b't', 0x80, 0x80, 0x40][..], &vec![0; 1 << 20], &[0]].concat().into());
    for merged in [Some(large.clone()), None] {
        let mut site = Site::new(|_| {});
        let session = site.connect("ann");
        let submit = |site: &mut Site, count| site.submit(session, count as u64, body("t", Op::Edit(large.clone())));
        let fitting = (MAX_OBJECT_BYTES >> 20) - 1;
        (1..=fitting).for_each(|count| assert!(matches!(submit(&mut site, count), Some(ToCache::Taken(..)))));
        assert!(matches!(submit(&mut site, fitting + 1), Some(ToCache::Later(_))));
        site.handle(Input::Compacted("t".try_into().unwrap(), fitting, merged.clone()));
        match submit(&mut site, fitting + 1) {
            Some(ToCache::Taken(..)) => assert!(merged.is_some()),
            Some(ToCache::Refused(_, _, Refusal::TooLarge(_))) => assert!(merged.is_none()),
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn a_cache_does_not_commit_what_a_site_would_refuse() {
    let mut device = Device::new();
    assert!(matches!(device.transact(|txn| txn.edit("t", Blob([9].into()))), Err(Stop::Invalid(_))));
    assert!(matches!(device.transact(|txn| txn.assign("r", "[1, 2]".into())), Err(Stop::Invalid(_))));
    assert!(matches!(device.core.call(&"p".repeat(600), "1".into()), Err(Stop::Invalid(_))));
}

#[test]
fn appended_and_prepended_items_stay_small() {
    let (mut site, mut device) = (Site::new(|_| {}), Device::new());
    device.hold(&mut site, "l");
    for _ in 0..10 {
        let both_ends = |txn: &mut Txn<'_>| {
            let length = txn.length("l")?;
            txn.insert("l", length, "1").and_then(|_| txn.insert("l", 0, "0")).map(drop)
        };
        device.transact(|txn| (0..500).try_for_each(|_| both_ends(txn))).unwrap();
        device.settle(Some(&mut site));
    }
    let mut draft = Draft::default();
    let items = Txn::new(&device.core, &mut draft).items("l").unwrap();
    assert!(items.len() == 10_000 && items.is_sorted_by_key(|item| item.value.clone()));
    let list = device.core.store().get("l").unwrap();
    assert!(list.puts_in(Table::Set).all(|(slot, value)| slot.1.len() + value.len() < 40));
}
