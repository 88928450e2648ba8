//! The living brokers and the leader epoch, as a function of the latest announcements.
//!
//! All gateways apply the same announcements in the same order, so they agree, and compare no clocks.

use std::collections::BTreeMap;
use std::fmt;

use super::view::{Broker, View};

/// A broker is dropped once another has sent this many heartbeats since its last.
pub(super) const MAX_MISSED_HEARTBEATS: usize = 4;
/// Twice the limit of nodes, since a node may come back with another address.
const MAX_BROKERS: usize = 128;
const MAX_ANNOUNCEMENT_BYTES: usize = 1024;

/// One run of a gateway.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Process {
    /// A random number.
    pub incarnation: u64,
    /// The address of its node.
    pub node: String,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Health {
    Up,
    /// A replica of its node was dropped from a view.
    Slow,
    Down,
}

/// A record of `kafka.brokers`: `up|down HOST PORT EPOCH INCARNATION NODE fast|slow`. A stored one may lack the last
/// field. One that has only three is skipped, since nothing in it outlasts its gateway.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Announcement {
    pub is_up: bool,
    pub broker: Broker,
    pub epoch: i32,
    pub process: Process,
    pub is_slow: bool,
}

impl fmt::Display for Announcement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { broker: Broker { host, port, .. }, epoch, process: Process { incarnation, node }, .. } = self;
        let state = if self.is_up { "up" } else { "down" };
        let speed = if self.is_slow { "slow" } else { "fast" };
        write!(f, "{state} {host} {port} {epoch} {incarnation} {node} {speed}")
    }
}

impl Announcement {
    pub fn parse(payload: &[u8]) -> Option<Self> {
        let mut fields = str::from_utf8(payload).ok().filter(|text| text.len() <= MAX_ANNOUNCEMENT_BYTES)?.split(' ');
        let is_up = fields.next()? == "up";
        let broker = Broker::at(fields.next()?.to_owned(), fields.next()?.parse().ok()?);
        let epoch = fields.next()?.parse().ok()?;
        let process = Process { incarnation: fields.next()?.parse().ok()?, node: fields.next()?.to_owned() };
        let is_slow = fields.next() == Some("slow");
        Some(Self { is_up, broker, epoch, process, is_slow })
    }
}

#[derive(Clone)]
struct Member {
    broker: Broker,
    process: Process,
    is_slow: bool,
    /// The positions of its last heartbeats among all announcements, newest first; 0 for none.
    heartbeats: [u64; MAX_MISSED_HEARTBEATS],
}

#[derive(Clone, Default)]
pub(super) struct Roster {
    members: BTreeMap<i32, Member>,
    /// The id of each node's last broker. It names the replicas of a node that is down.
    ids: BTreeMap<String, i32>,
    /// At least the highest epoch of any announcement.
    pub epoch: i32,
    /// Leaders have changed since the epoch last rose.
    pub needs_epoch: bool,
    position: u64,
}

impl Roster {
    pub fn contains(&self, id: i32) -> bool {
        self.members.contains_key(&id)
    }

    pub fn processes(&self) -> impl Iterator<Item = (&Broker, &Process)> {
        self.members.values().map(|member| (&member.broker, &member.process))
    }

    pub fn view(&self, own: &Broker) -> View {
        if self.members.is_empty() {
            return View::alone(own.clone(), None);
        }
        let slow = self.members.values().filter(|member| member.is_slow);
        View {
            slow: slow.map(|member| member.broker.id).collect(),
            all: self.members.values().map(|member| member.broker.clone()).collect(),
            own: own.clone(),
            epoch: Some(self.epoch),
            ids: self.ids.clone(),
        }
    }

    /// The next announcement about a broker. One that changes leaders raises the epoch, to `floor` at least.
    pub fn announce(&self, broker: &Broker, process: &Process, health: Health, floor: i32) -> Announcement {
        let mut next = Announcement {
            is_up: health != Health::Down,
            broker: broker.clone(),
            epoch: self.epoch,
            process: process.clone(),
            is_slow: health == Health::Slow,
        };
        if self.needs_epoch || self.clone().change_members(&next) {
            next.epoch = self.epoch.saturating_add(1).max(floor);
        }
        next
    }

    /// Returns whether the view has changed.
    pub fn apply(&mut self, announcement: &Announcement) -> bool {
        let has_changed = self.change_members(announcement);
        let has_risen = announcement.epoch > self.epoch;
        // Of two concurrent changes, the second may have no higher epoch.
        self.needs_epoch = !has_risen && (self.needs_epoch || has_changed);
        self.remember(announcement);
        has_changed || has_risen
    }

    /// Takes from an announcement what holds even if its broker is long gone.
    pub fn remember(&mut self, announcement: &Announcement) {
        self.epoch = self.epoch.max(announcement.epoch);
        if announcement.is_up {
            let id = announcement.broker.id;
            let has_space = self.ids.len() < MAX_BROKERS;
            self.ids.retain(|_, other| *other != id && (has_space || self.members.contains_key(&*other)));
            self.ids.insert(announcement.process.node.clone(), id);
        }
    }

    /// Returns whether a broker has joined, restarted, left or changed its speed.
    fn change_members(&mut self, Announcement { is_up, broker, process, is_slow, .. }: &Announcement) -> bool {
        self.position += 1;
        let known = self.members.get(&broker.id).filter(|it| it.process == *process).map(|it| it.heartbeats);
        if !is_up {
            // A late report of a death does not concern the next incarnation.
            return known.is_some() && self.members.remove(&broker.id).is_some();
        }
        let has_same_speed = self.members.get(&broker.id).is_some_and(|member| member.is_slow == *is_slow);
        let mut heartbeats = known.unwrap_or_default();
        heartbeats.rotate_right(1);
        heartbeats[0] = self.position;
        if self.members.len() < MAX_BROKERS || self.contains(broker.id) {
            self.members.insert(
                broker.id,
                Member { broker: broker.clone(), process: process.clone(), is_slow: *is_slow, heartbeats },
            );
        }
        let before = self.members.len();
        self.members.retain(|_, other| other.heartbeats[0] > heartbeats[MAX_MISSED_HEARTBEATS - 1]);
        known.is_none() || !has_same_speed || self.members.len() < before
    }
}
