//! The lifetime of presences, and the bounds that no seed of the simulator reaches.

use super::*;
use crate::presence::MAX_STATE_BYTES;

const WATCHER: SessionId = SessionId(u64::MAX);

fn enter(site: &mut Presences, session: SessionId, owner: Owner, name: &str, state: Option<Json>) {
    // The lease of the watcher outlasts every test.
    site.connect(if session == WATCHER { Millis::MAX / 2 } else { 0 }, session, owner);
    site.join((session, 0), &name.try_into().unwrap()).unwrap();
    site.set((session, 0), state);
}

fn owner(who: &str, cache: u64, epoch: u32) -> Owner {
    Owner { who: who.to_owned(), cache, epoch }
}

/// A site at which the watcher has seen the state of session 1.
fn watched() -> Presences {
    let mut site = Presences::default();
    enter(&mut site, WATCHER, owner("bob", 0, 0), "room", None);
    enter(&mut site, SessionId(1), owner("ann", 1, 1), "room", Some("1".into()));
    assert!(matches!(site.take_notices(0)[..], [(WATCHER, Notice::Set(..))]));
    site
}

#[test]
fn nobody_notices_a_reconnection() {
    for is_end_noticed in [false, true] {
        let mut site = watched();
        if is_end_noticed {
            site.disconnect(SessionId(1));
        }
        assert_eq!(site.take_notices(LEASE / 2), []);
        enter(&mut site, SessionId(2), owner("ann", 1, 2), "room", Some("1".into()));
        site.renew(LEASE / 2, SessionId(2));
        assert_eq!(site.take_notices(LEASE), []);
        site.end_session(SessionId(2));
        assert!(matches!(site.take_notices(LEASE)[..], [(WATCHER, Notice::Gone(..))]));
    }
}

#[test]
fn a_silent_cache_is_hidden_until_its_next_message() {
    let mut site = watched();
    assert!(matches!(site.take_notices(LEASE)[..], [(WATCHER, Notice::Gone(..))]));
    site.renew(2 * LEASE, SessionId(1));
    assert!(matches!(site.take_notices(2 * LEASE)[..], [(WATCHER, Notice::Set(..))]));
}

#[test]
fn ended_connections_neither_block_their_user_nor_accumulate() {
    let mut site = Presences::default();
    for cache in 0..10 * MAX_PER_USER_AND_NAME as u64 {
        enter(&mut site, SessionId(cache), owner("ann", cache, 1), "room", Some("1".into()));
        site.disconnect(SessionId(cache));
        assert!(site.connections.len() <= MAX_PER_USER_AND_NAME);
    }
    site.take_notices(LEASE);
    assert!(site.all.is_empty() && site.connections.is_empty() && site.sessions.is_empty() && site.users.is_empty());
}

#[test]
fn idle_presences_stay_at_another_site_at_a_bounded_rate_and_expire_with_their_site() {
    let name = Name::try_from("0").unwrap();
    for count in [50, 500] {
        let mut here = Presences { relay: Some(Relay::default()), ..Presences::default() };
        let mut there = Presences::default();
        enter(&mut there, WATCHER, owner("bob", u64::MAX, 0), "0", None);
        for cache in 0..count {
            let who = cache.to_string();
            enter(&mut here, SessionId(cache), owner(&who, cache, 1), &who, Some("1".repeat(8000).into()));
            here.renew(1 << 30, SessionId(cache));
        }
        let mut bytes = 0;
        let mut notices = 0;
        for now in (0..200_000).step_by(100) {
            here.take_notices(now);
            if let Some(record) = here.next_record(now, SiteId(1)) {
                bytes += record.len();
                there.on_batch(now, &Batch::decode(&record).unwrap());
            }
            notices += there.take_notices(now).len();
        }
        assert!(bytes / 200 < 150_000, "{count} presences take {bytes} bytes in 200 s");
        assert_eq!((notices, there.rooms.under(&name).count()), (1, 1));
        assert!(matches!(there.take_notices(400_000)[..], [(WATCHER, Notice::Gone(..))]));
    }
}

#[test]
fn the_bytes_of_a_record_are_fixed() {
    let mut relay = Relay::default();
    relay.push(&Change { name: "r".try_into().unwrap(), id: 5, owner: owner("a", 6, 7), state: Some("1".into()) });
    let record = relay.next_record(0, SiteId(9), &mut Rooms::default()).unwrap();
    assert_eq!(record, [1, 9, 0, 0, 0, 0, 0, 0, 0, 0xe0, 0x5d, 1, 1, b'r', 5, 1, b'a', 6, 7, 1, 1, b'1']);
    assert!(SiteCore::is_presence_record(&record) && !SiteCore::is_presence_record(&record[..9]));
}

#[test]
fn the_memory_of_all_presences_is_bounded_and_freed_when_they_leave() {
    let mut site = Presences::default();
    let state = Json::from("1".repeat(MAX_STATE_BYTES));
    let fitting = (MAX_SITE_BYTES / (PRESENCE_BYTES + MAX_STATE_BYTES)) as u64;
    for cache in 0..fitting {
        let who = cache.to_string();
        assert!(site.has_space((SessionId(cache), 0), Some(&state)));
        enter(&mut site, SessionId(cache), owner(&who, cache, 1), &who, Some(state.clone()));
    }
    let next = (SessionId(fitting), 0);
    assert!(!site.has_space(next, Some(&state)));
    assert!(site.has_space((SessionId(0), 0), Some(&state)), "a state can still be replaced");
    site.end_session(SessionId(0));
    assert!(site.has_space(next, Some(&state)));
}
