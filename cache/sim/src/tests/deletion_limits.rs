//! The bounds on the memory and the work that deletions cost a site.

use flexlog_cache_core::limits::HEARTBEAT;
use flexlog_cache_core::message::ToCache;
use flexlog_cache_core::site::Input;
use flexlog_cache_core::{Op, Table};

use super::harness::{Site, TODAY, body, json};

fn put_reserved(key: &str, value: Option<&str>) -> Op {
    Op::Put { table: Table::Set, key: key.into(), seen: Vec::new(), value: value.map(Into::into) }
}

#[test]
fn a_padded_marker_is_refused() {
    let mut site = Site::new(|_| {});
    let session = site.connect("ann");
    let mut submit = |count, value: &str| site.submit(session, count, body("x", put_reserved("~c", Some(value))));
    assert!(matches!(submit(1, &i64::MIN.to_string()), Some(ToCache::Taken(..))));
    assert!(matches!(submit(2, &"0".repeat(21)), Some(ToCache::Refused(..))));
}

#[test]
fn a_full_site_accepts_the_deletion_of_an_empty_name() {
    let mut site = Site::new(|limits| limits.site_bytes = 100_000);
    let session = site.connect("ann");
    site.submit(session, 1, body("x", Op::Assign(json(101_000))));
    assert!(matches!(site.submit(session, 2, body("y", Op::Count(1))), Some(ToCache::Later(_))));
    assert!(matches!(site.submit(session, 2, body("y", put_reserved("~t", Some("0")))), Some(ToCache::Taken(..))));
}

#[test]
fn deletions_count_against_the_rate_with_the_size_of_their_object() {
    let mut site = Site::new(|limits| limits.user_bytes_per_second = 100_000);
    let session = site.connect("ann");
    site.submit(session, 1, body("x", Op::Assign(json(500_000))));
    // It names no stamps, so it scans the object and leaves it whole.
    let deletion = body("x", put_reserved("~d", None));
    let is_deferred = |count: &u64| matches!(site.submit(session, *count, deletion.clone()), Some(ToCache::Later(_)));
    assert_eq!((2..10).find(is_deferred), Some(5));
    for _ in 0..5 {
        site.now += HEARTBEAT;
        site.handle(Input::Day(TODAY));
    }
    assert!(matches!(site.submit(session, 5, deletion), Some(ToCache::Taken(..))));
}
