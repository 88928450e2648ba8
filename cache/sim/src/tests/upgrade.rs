//! An upgraded site holds back what an older site cannot read.

use flexlog_cache_core::limits::PATIENCE;
use flexlog_cache_core::message::ToCache;
use flexlog_cache_core::site::{Input, Ledger, Limits, Mark, Position, Record, SiteCore, Stream, writer_id};
use flexlog_cache_core::{Op, SiteId};

use super::harness::{Site, TODAY, body, first_mark};
use crate::sites;

const OLDER_WRITER: u64 = 7;

/// A group whose sites, with the ids from 1 on, have all begun.
fn group_mark(site: u64, size: u64) -> Mark {
    let mut mark = Mark { site: SiteId(site), ..first_mark() };
    (2..=size).for_each(|other| mark.group.add(SiteId(other), String::new()));
    mark.group.members.values_mut().for_each(|member| member.has_begun = true);
    mark
}

/// The upgraded site 1, which has not read the others yet.
fn upgraded(size: u64) -> Site {
    let mut site = Site::new(|_| {});
    let config = sites::config(writer_id(0), 1, Limits::default());
    site.core = SiteCore::new(config, 0, (Position(0), group_mark(1, size)), Ledger::default());
    site.log.clear();
    site.handle(Input::Day(TODAY));
    site
}

fn read_mark(site: &mut Site, other: u64, writer: Option<u64>) {
    let mark = Mark { writer, ..group_mark(other, site.core.mark().group.members.len() as u64) };
    let stream = Stream { site: SiteId(other), serial: other - 1 };
    site.handle(Input::Peer(stream, Position(1), Record::Mark(Box::new(mark)).encode()));
}

/// Why the site postpones this operation, or `None` if it accepts it.
fn postponement(site: &mut Site, op: Op) -> Option<String> {
    let session = site.connect("ann");
    match site.submit(session, 1, body("x", op)) {
        Some(ToCache::Later(why)) => Some(why),
        Some(ToCache::Taken(..)) => None,
        other => panic!("{other:?}"),
    }
}

fn deletion() -> Op {
    Op::Assign("".into())
}

#[test]
fn a_deletion_waits_until_the_other_site_is_upgraded_and_other_writes_do_not() {
    let mut site = upgraded(2);
    site.now += PATIENCE;
    site.handle(Input::Day(TODAY));
    assert!(postponement(&mut site, deletion()).unwrap().contains("is not known yet"));
    for writer in [Some(OLDER_WRITER), None] {
        read_mark(&mut site, 2, writer);
        assert!(postponement(&mut site, deletion()).unwrap().contains("0000000000000002 runs an older release"));
        assert_eq!(postponement(&mut site, Op::Count(1)), None);
    }
    read_mark(&mut site, 2, Some(writer_id(u64::MAX)));
    assert_eq!(postponement(&mut site, deletion()), None);
}

#[test]
fn two_upgraded_sites_do_not_wait_for_a_third_that_is_down_unless_it_is_known_to_be_older() {
    let mut site = upgraded(3);
    read_mark(&mut site, 2, Some(writer_id(1)));
    assert!(postponement(&mut site, deletion()).is_some());
    site.now += PATIENCE;
    site.handle(Input::Day(TODAY));
    assert_eq!(postponement(&mut site, deletion()), None);
    read_mark(&mut site, 3, Some(OLDER_WRITER));
    assert!(postponement(&mut site, deletion()).is_some());
}
