//! Caches and sites without lists and deletions, merging before a refusal, and the growth of lists.

use flexlog_cache_core::limits::MAX_OBJECT_BYTES;
use flexlog_cache_core::message::{Resume, ToCache, ToSite};
use flexlog_cache_core::site::{Input, Ledger, Limits, Mark, Position, Record, SiteCore, Stream, writer_id};
use flexlog_cache_core::{Blob, Draft, Op, Refusal, SiteId, Source, Stop, Table, Txn, client, frame};

use super::harness::{Device, Site, TODAY, body, first_mark};
use crate::sites;

#[test]
fn a_cache_without_extensions_is_refused() {
    let mut site = Site::new(|_| {});
    for hashes in [vec![], vec![*b"extended"]] {
        let session = site.enter("bob");
        let replies = site.send(session, ToSite::Resume(Resume { hashes, ..Resume::default() }));
        assert!(
            matches!(&replies[..], [ToCache::Bye { why, .. }] if why.contains("upgrade its library")),
            "{replies:?}"
        );
    }
}

#[test]
fn a_site_without_extensions_is_refused() {
    let (mut site, mut device) = (Site::new(|_| {}), Device::new());
    let session = site.enter("ann");
    let Some(ToCache::Welcome(mut welcome)) = site.send(session, ToSite::Resume(Resume::default())).pop() else {
        panic!("no welcome")
    };
    assert!(welcome.stale.is_empty());
    welcome.stale.push(*b"identity");
    let dialed = device.core.outputs(0).into_iter().find_map(|output| match output {
        client::Output::Dial(connection, _) => Some(connection),
        _ => None,
    });
    device.core.handle(0, client::Input::Opened(dialed.unwrap(), "ann".to_owned()));
    device.core.outputs(0);
    for frame in frame::split(&ToCache::Welcome(welcome)) {
        device.core.handle(0, client::Input::Frame(dialed.unwrap(), &frame));
    }
    let status = format!("{:?}", device.core.status());
    assert!(status.contains("upgrade the site"), "{status}");
}

#[test]
fn another_site_without_the_writers_tag_is_a_problem() {
    let mut mark = first_mark();
    mark.group.add(SiteId(2), String::new());
    let mut site = Site::new(|_| {});
    let config = sites::config(writer_id(0), 1, Limits::default());
    site.core = SiteCore::new(config, 0, (Position(0), mark.clone()), Ledger::default());
    site.log.clear();
    site.handle(Input::Day(TODAY));
    for (writer, is_problem) in [(7, true), (writer_id(7), false)] {
        let mark = Record::Mark(Box::new(Mark { site: SiteId(2), writer: Some(writer), ..mark.clone() }));
        site.handle(Input::Peer(Stream { site: SiteId(2), serial: 1 }, Position(1), mark.encode()));
        assert_eq!(site.core.report(site.now).problems.concat().contains("upgrade it"), is_problem);
    }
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
