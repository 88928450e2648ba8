use std::collections::BTreeMap;

use super::roster::{Announcement, Health, MAX_MISSED_HEARTBEATS, Process, Roster};
use super::{Broker, View};
use crate::Replica;

const FLOOR: i32 = 100;

fn broker(port: u16) -> Broker {
    Broker::at("localhost".to_owned(), port)
}

fn announce(roster: &Roster, port: u16, is_up: bool) -> Announcement {
    let process = Process { incarnation: 1, node: format!("node:{port}") };
    let text =
        roster.announce(&broker(port), &process, if is_up { Health::Up } else { Health::Down }, FLOOR).to_string();
    Announcement::parse(text.as_bytes()).unwrap()
}

fn beat(roster: &mut Roster, ports: &[u16]) -> View {
    for port in ports {
        roster.apply(&announce(roster, *port, true));
    }
    roster.view(&broker(1))
}

/// Replicas on the nodes 1 to 3, of which the last is behind.
fn replicas() -> Vec<Replica> {
    (1..=3).map(|port| Replica { node: format!("node:{port}").into(), is_in_sync: port < 3 }).collect()
}

#[test]
fn a_silent_broker_is_dropped_and_only_its_groups_and_partitions_move() {
    let mut roster = Roster::default();
    let before = beat(&mut roster, &[1, 2, 3]);
    for _ in 1..MAX_MISSED_HEARTBEATS {
        let view = beat(&mut roster, &[1, 2]);
        assert_eq!((view.all.len(), view.epoch), (3, Some(FLOOR + 2)));
    }
    let after = beat(&mut roster, &[2]);
    assert_eq!((after.all.len(), after.epoch), (2, Some(FLOOR + 3)));
    let moved = (0..300).map(|n| n.to_string()).filter(|group| before.coordinator(group) != after.coordinator(group));
    let moved = Vec::from_iter(moved);
    assert!((70..130).contains(&moved.len()) && moved.iter().all(|group| before.coordinator(group).port == 3));

    let mut led_by_first = 0;
    for index in 0..300 {
        let [old, new] = [&before, &after].map(|view| view.assign("t", index, replicas()));
        assert_eq!(old.leader != new.leader, old.leader == broker(3).id);
        assert_eq!((old.offline.len(), new.in_sync.len()), (0, 2));
        assert_eq!((new.replicas, new.offline), (old.replicas, vec![broker(3).id]));
        led_by_first += u32::from(new.leader == broker(1).id);
    }
    assert!((130..170).contains(&led_by_first), "{led_by_first}");
}

#[test]
fn the_nodes_of_the_replicas_lead_equally_many_partitions() {
    let view = beat(&mut Roster::default(), &[1, 2, 3, 4, 5]);
    for partitions in [3, 30] {
        let mut led: BTreeMap<i32, u32> = BTreeMap::new();
        for index in 0..partitions {
            *led.entry(view.assign("t", index, replicas()).leader).or_default() += 1;
        }
        assert_eq!(led, BTreeMap::from([1, 2, 3].map(|port| (broker(port).id, partitions / 3))));
    }
    assert_eq!(beat(&mut Roster::default(), &[4]).assign("t", 0, replicas()).leader, broker(4).id);
}

#[test]
fn a_slow_broker_leads_nothing() {
    let led_by_third =
        |view: View| (0..30).filter(|index| view.assign("t", *index, replicas()).leader == broker(3).id).count();
    let mut roster = Roster::default();
    let epoch = beat(&mut roster, &[1, 2, 3]).epoch;
    let process = Process { incarnation: 1, node: "node:3".to_owned() };
    let slow = roster.announce(&broker(3), &process, Health::Slow, FLOOR).to_string();
    assert!(roster.apply(&Announcement::parse(slow.as_bytes()).unwrap()));
    assert!(roster.view(&broker(1)).epoch > epoch);
    assert_eq!(led_by_third(roster.view(&broker(1))), 0);

    assert_eq!(led_by_third(beat(&mut roster, &[2])), 0);
    assert_eq!(led_by_third(beat(&mut roster, &[3])), 10);
}

#[test]
fn concurrent_changes_get_an_epoch_each_and_a_late_gateway_agrees() {
    let mut roster = Roster::default();
    beat(&mut roster, &[1, 2]);
    for announcement in [announce(&roster, 2, false), announce(&roster, 3, true)] {
        assert!(roster.apply(&announcement));
    }
    let mut late = Roster::default();
    for port in [1, 3] {
        let heartbeat = announce(&roster, port, true);
        roster.apply(&heartbeat);
        late.apply(&heartbeat);
    }
    let [view, late] = [roster, late].map(|roster| roster.view(&broker(1)));
    assert_eq!((view.epoch, view.all.len()), (Some(FLOOR + 3), 2));
    assert_eq!((late.epoch, late.all), (view.epoch, view.all));
}

#[test]
fn a_late_report_of_a_death_spares_the_restarted_broker() {
    let mut roster = Roster::default();
    beat(&mut roster, &[1, 2]);
    let report = announce(&roster, 2, false);
    roster.apply(&Announcement::parse(b"up localhost 2 500 2 node:2").unwrap());
    assert!(!roster.apply(&report) && roster.contains(broker(2).id));
}

#[test]
fn stored_announcements_of_each_length_keep_their_epochs() {
    let mut roster = Roster::default();
    for (text, epoch) in [("up localhost 2 500 2 node:2", 500), ("down localhost 2 600 2 node:2 slow", 600)] {
        roster.remember(&Announcement::parse(text.as_bytes()).unwrap());
        assert_eq!(roster.epoch, epoch);
    }
    assert_eq!(Announcement::parse(b"up localhost 2"), None);
}
