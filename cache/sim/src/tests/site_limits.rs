//! The limits of a site: transactions, objects, its size, and each user's share.

use flexlog_cache_core::limits::{MAX_OBJECT_BYTES, MAX_TIME_STEP, MAX_TXN_BYTES, WINDOW_BYTES};
use flexlog_cache_core::message::{Body, ToCache, ToSite};
use flexlog_cache_core::site::{Input, SessionId};
use flexlog_cache_core::{Blob, Day, Object, Op, Refusal, RunId, Secret, Stamp, Table};

use super::harness::{Site, TODAY, body, json};

fn put(key: u64, length: usize) -> Body {
    body("m", Op::Put { table: Table::Map, key: key.to_string().into(), seen: Vec::new(), value: Some(json(length)) })
}

/// Removes the entry that [`put`] wrote under this key, in the transaction with the same count.
fn removal(session: SessionId, key: u64) -> Body {
    let seen = vec![Stamp { time: key, run: Secret([session.0 as u8; 16]).run() }];
    body("m", Op::Put { table: Table::Map, key: key.to_string().into(), seen, value: None })
}

fn is_taken(reply: Option<ToCache>) -> bool {
    matches!(reply, Some(ToCache::Taken(..)))
}

#[test]
fn an_oversized_or_malformed_transaction_is_refused_and_accepted_as_empty() {
    let mut site = Site::new(|_| {});
    let session = site.connect("ann");
    let ops = [Op::Assign(json(MAX_TXN_BYTES)), Op::Assign("1.0".into()), Op::Edit(Blob([9].into()))];
    for op in ops {
        assert!(matches!(site.submit(session, 1, body("r", op)), Some(ToCache::Refused(_, 1, Refusal::Invalid(_)))));
    }
    assert!(site.send(session, ToSite::Submit { count: 2, time: 2, body: put(2, 2) }).is_empty(), "it is passed over");
    assert!(is_taken(site.submit(session, 1, Body::Empty)));
    assert_eq!(site.core.ledger().store().objects().len(), 0);
}

#[test]
fn no_cache_can_exhaust_the_lamport_clock() {
    let mut site = Site::new(|_| {});
    let session = site.connect("ann");
    let mut submit = |count, time, body| {
        site.send(session, ToSite::Again);
        site.send(session, ToSite::Submit { count, time, body }).pop()
    };
    assert!(is_taken(submit(1, u64::MAX, Body::Empty)));
    assert!(matches!(submit(2, MAX_TIME_STEP + 1, put(1, 2)), Some(ToCache::Refused(..))));
    assert!(is_taken(submit(2, MAX_TIME_STEP, put(1, 2))));
}

#[test]
fn a_full_object_accepts_only_removals() {
    let mut site = Site::new(|_| {});
    let (session, fitting) = (site.connect("ann"), (MAX_OBJECT_BYTES / 990_100) as u64);
    (1..=fitting).for_each(|count| assert!(is_taken(site.submit(session, count, put(count, 990_000)))));
    let refusal = site.submit(session, fitting + 1, put(0, 990_000));
    assert!(matches!(refusal, Some(ToCache::Refused(_, _, Refusal::TooLarge(name))) if name == "m"));
    assert!(is_taken(site.submit(session, fitting + 1, removal(session, 1))));
    assert!(is_taken(site.submit(session, fitting + 2, put(0, 990_000))));
}

#[test]
fn a_full_site_defers_all_but_removals() {
    let mut site = Site::new(|limits| limits.site_bytes = 10_000);
    let session = site.connect("ann");
    assert!(is_taken(site.submit(session, 1, put(1, 10_000))));
    assert!(matches!(site.submit(session, 2, put(2, 2)), Some(ToCache::Later(_))));
    assert_eq!(site.core.report(site.now).problems.len(), 1);
    assert!(is_taken(site.submit(session, 2, removal(session, 1))));
    assert!(is_taken(site.submit(session, 3, put(3, 2))));
}

#[test]
fn a_user_who_has_written_too_much_waits_for_the_next_day_and_others_do_not() {
    let mut site = Site::new(|limits| limits.user_bytes_per_day = 10_000);
    let (ann, bob) = (site.connect("ann"), site.connect("bob"));
    assert!(is_taken(site.submit(ann, 1, put(1, 6000))));
    assert!(matches!(site.submit(ann, 2, put(2, 6000)), Some(ToCache::Later(_))));
    assert!(is_taken(site.submit(bob, 1, put(3, 6000))));
    site.handle(Input::Day(Day(TODAY.0 + 1)));
    assert!(is_taken(site.submit(ann, 2, put(2, 6000))));
}

#[test]
fn the_connections_of_a_user_are_limited() {
    let mut site = Site::new(|limits| limits.user_connections = 2);
    let is_let_in = |site: &mut Site, who| {
        let session = site.enter(who);
        site.replies(session).is_empty()
    };
    assert_eq!(["ann", "ann", "ann", "bob"].map(|who| is_let_in(&mut site, who)), [true, true, false, true]);
    site.handle(Input::Left(SessionId(1)));
    assert!(is_let_in(&mut site, "ann"));
}

#[test]
fn a_user_above_the_rate_is_throttled_also_after_reconnecting() {
    let mut site = Site::new(|limits| limits.user_bytes_per_second = 10_000);
    let session = site.connect("ann");
    site.submit(session, 1, put(1, 150_000));
    assert!(site.throttles.is_empty(), "16 seconds' worth may come at once");
    site.submit(session, 2, put(2, 250_000));
    assert!(site.throttles.last().is_some_and(|until| (24_000..25_000).contains(&(until - site.now))));
    let (again, other) = (site.enter("ann"), site.enter("bob"));
    assert!(matches!(site.replies(again)[..], [ToCache::Bye { .. }]));
    assert!(site.replies(other).is_empty());
}

#[test]
fn a_cache_that_sends_far_beyond_the_window_is_disconnected() {
    let mut site = Site::new(|_| {});
    let session = site.connect("ann");
    site.is_stalled = true;
    let last =
        (1..20).find(|count| matches!(site.submit(session, *count, put(*count, 990_000)), Some(ToCache::Bye { .. })));
    assert_eq!(last, Some((4 * WINDOW_BYTES / 990_000 + 2) as u64));
}

#[test]
fn fetches_of_a_throttled_user_wait_and_others_are_served() {
    let mut site = Site::new(|limits| limits.user_bytes_per_second = 1000);
    let (ann, bob) = (site.connect("ann"), site.connect("bob"));
    assert!(is_taken(site.submit(ann, 1, put(1, 100_000))));
    for (session, is_served) in [(ann, false), (bob, true)] {
        site.handle(Input::Message(session, ToSite::Follow("m".try_into().unwrap()), 4));
        let has_arrived = |reply: &ToCache| matches!(reply, ToCache::Update(update) if !update.arrived.is_empty());
        assert_eq!(site.replies(session).iter().any(has_arrived), is_served);
    }
}

#[test]
fn a_text_that_is_full_is_compacted_after_a_deletion() {
    let (mut text, stamp) = (Object::default(), Stamp { time: 1, run: RunId([0; 12]) });
    let edit = |text: &mut Object, first: u8, length| text.apply(stamp, &Op::Edit(Blob(vec![first; length].into())));
    edit(&mut text, 1, MAX_OBJECT_BYTES - 1000);
    text.compact(1, None);
    edit(&mut text, 1, 10);
    assert!(!text.wants_compaction());
    edit(&mut text, 0, 10);
    assert!(text.wants_compaction());
}
