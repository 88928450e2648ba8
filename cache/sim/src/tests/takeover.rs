//! A writer meets a dot of its own site that it lacks, in another site's history. Only a read that begins after that
//! can show the cause.

use flexlog_cache_core::SiteId;
use flexlog_cache_core::limits::HEARTBEAT;
use flexlog_cache_core::site::{End, Input, Ledger, Limits, Mark, Output, Position, Record, Stream};

use super::harness::{Site, TODAY, first_mark};

const OTHER: SiteId = SiteId(2);

/// The writer of a site that follows another.
fn writer() -> Site {
    let site = Site::start(Limits::default(), vec![Record::Add(OTHER, String::new()).encode()], Ledger::default());
    assert!(site.core.report(site.now).is_writer);
    site
}

/// The other site has the first dot of this one.
fn own_dot() -> Input {
    let mut mark = Mark { site: OTHER, ..first_mark() };
    mark.vector.add(flexlog_cache_core::Dot { site: first_mark().site, n: 1 });
    Input::Peer(Stream { site: OTHER, serial: 1 }, Position(1), Record::Mark(Box::new(mark)).encode())
}

fn successor() -> Vec<u8> {
    Record::Mark(Box::new(Mark { writer: Some(u64::MAX), ..first_mark() })).encode()
}

/// The core's outputs after an input, which are not executed.
fn outputs_after(site: &mut Site, input: Input) -> Vec<Output> {
    site.now += HEARTBEAT;
    site.core.handle(site.now, input);
    site.core.outputs(site.now)
}

#[test]
fn a_writer_whose_standby_has_taken_over_is_deposed() {
    let mut site = writer();
    site.log.push(successor());
    site.handle(own_dot());
    assert_eq!(site.end, Some(End::Deposed));
}

#[test]
fn a_writer_of_an_older_copy_ends_and_appends_nothing() {
    let mut site = writer();
    let log = site.log.clone();
    site.now += HEARTBEAT;
    site.handle(own_dot());
    assert_eq!((site.end, site.log), (Some(End::Restored), log));
}

#[test]
fn a_read_that_began_before_decides_nothing() {
    let mut site = writer();
    let tail = Position(site.log.len() as u64);
    assert!(matches!(outputs_after(&mut site, Input::Day(TODAY))[..], [Output::Append(..)]));
    assert!(matches!(outputs_after(&mut site, Input::Appended(Err("it timed out".to_owned())))[..], [Output::Read(_)]));
    assert!(outputs_after(&mut site, own_dot()).is_empty());
    assert!(matches!(outputs_after(&mut site, Input::ReadDone(Ok(tail)))[..], [Output::Read(_)]));
    assert!(matches!(outputs_after(&mut site, Input::Record(tail, successor()))[..], [Output::End(End::Deposed)]));
}

#[test]
fn an_append_that_began_before_decides_nothing() {
    let mut site = writer();
    assert!(matches!(outputs_after(&mut site, Input::Day(TODAY))[..], [Output::Append(..)]));
    assert!(outputs_after(&mut site, own_dot()).is_empty());
    assert!(matches!(outputs_after(&mut site, Input::Appended(Ok(())))[..], [Output::Read(_)]));
    assert!(!site.core.report(site.now).is_writer);
}

#[test]
fn while_its_log_is_unreachable_it_serves_nobody_and_can_be_stopped() {
    let mut site = writer();
    assert!(matches!(outputs_after(&mut site, own_dot())[..], [Output::Read(_)]));
    assert!(matches!(
        outputs_after(&mut site, Input::ReadDone(Err("the log is unreachable".to_owned())))[..],
        [Output::Read(_)]
    ));
    assert!(site.core.report(site.now).unavailable.is_some_and(|why| why.contains("reads its log again")));
    assert!(matches!(outputs_after(&mut site, Input::Resign)[..], [Output::End(End::Resigned)]));
}
