//! Edits of texts that are longer than a record of the log.

use flexlog_cache_core::limits::{MAX_EDIT_BYTES, MAX_REQUEST_BYTES, MAX_TXN_BYTES};
use flexlog_cache_core::message::{Body, ToCache, ToSite};
use flexlog_cache_core::site::{FormatError, Input, Ledger, Limits, Record};
use flexlog_cache_core::{Blob, Op, Refusal, frame};

use super::harness::{Site, TODAY, body, json};

/// Client 5 puts so many bytes into the root type "t".
fn paste(length: usize) -> Body {
    let update = [&[1, 1, 5, 0, 3, 1, 1, b't'][..], &frame::encode(&length), &vec![7; length], &[0]].concat();
    body("text", Op::Edit(Blob(update.into())))
}

fn take_over(log: &[Vec<u8>]) -> Site {
    let mut limits = Limits::default();
    limits.snapshot_bytes = usize::MAX;
    let mut site = Site::start(limits, log.to_vec(), Ledger::default());
    site.now += 10_000;
    site.handle(Input::Day(TODAY));
    assert_eq!(site.end, None);
    site
}

fn edits(site: &Site) -> Vec<Blob> {
    site.core.ledger().store().get("text").map_or_else(Vec::new, |text| text.updates().cloned().collect())
}

#[test]
fn a_large_edit_counts_once_wherever_its_writer_fails() {
    let edit = paste(2_500_000);
    let expected: Vec<Blob> = edit.writes()[0].edits().cloned().collect();
    let mut first = Site::new(|_| {});
    let session = first.connect("ann");
    assert!(matches!(first.submit(session, 1, edit.clone()), Some(ToCache::Taken(..))));
    assert!(first.log.iter().all(|record| record.len() <= 1 << 20));
    let is_part = |record: &Vec<u8>| Record::decode(record) == Err(FormatError::Newer(4));
    let start = first.log.iter().position(is_part).unwrap();
    assert_eq!(first.log.iter().filter(|record| is_part(record)).count(), 3);

    for written in 0..=3 {
        let mut second = take_over(&first.log[..start + written]);
        assert_eq!(edits(&second).len(), usize::from(written == 3), "after {written} parts");
        let session = second.connect("ann");
        assert!(matches!(second.submit(session, 1, edit.clone()), Some(ToCache::Taken(..))));
        assert!(edits(&second) == expected && edits(&take_over(&second.log)) == expected, "after {written} parts");
    }
}

#[test]
fn only_a_single_edit_may_exceed_the_limit_of_a_transaction() {
    let limit = |body| ToSite::limit(&frame::split(&ToSite::Submit { count: 1, time: 1 << 40, body }).next().unwrap());
    assert!(limit(paste(MAX_TXN_BYTES)) > MAX_EDIT_BYTES);
    assert_eq!(limit(body("text", Op::Assign(json(MAX_TXN_BYTES)))), MAX_REQUEST_BYTES);

    let mut site = Site::new(|_| {});
    let session = site.connect("ann");
    let refusal = site.submit(session, 1, paste(MAX_EDIT_BYTES));
    assert!(matches!(refusal, Some(ToCache::Refused(_, 1, Refusal::Invalid(_)))));
    assert!(matches!(site.submit(session, 1, paste(MAX_EDIT_BYTES - 100)), Some(ToCache::Taken(..))));
}
