//! The living gateways of a cluster, which clients see as brokers.
//!
//! Each gateway appends a heartbeat to one color every second, and follows that color. It takes another for dead after
//! four of its own heartbeats without one of that gateway's, so no clocks are compared. Any gateway serves any
//! partition, so views that differ for a moment do no harm.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::num::NonZeroU64;
use std::time::{Duration, Instant};

use flexlog_client::{BoundChange, Client, Event, Log, Record, RetentionChange, SeqNum};
use flexlog_protocol::labels::TRANSIENT;
use tokio::sync::SetOnce;
use tokio::time::{sleep, timeout};

use crate::error::{Error, Result};
use crate::internal::{self, BROKERS, UNSAVED_OFFSETS};

const HEARTBEAT_EVERY: Duration = Duration::from_secs(1);
const MAX_MISSED_HEARTBEATS: u32 = 4;
/// A starting gateway ignores heartbeats that are older than this by its own clock. One that has not seen its own for
/// as long assumes that the others have taken over.
const MAX_AGE: Duration = Duration::from_secs(5);
const RETENTION_SECS: NonZeroU64 = NonZeroU64::new(60).unwrap();
/// Twice the limit of nodes, since a node may come back with another address.
const MAX_BROKERS: usize = 128;

/// A gateway as clients reach it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Broker {
    pub id: i32,
    pub host: String,
    pub port: u16,
}

fn hash(parts: &[&[u8]]) -> u64 {
    let mut hasher = blake3::Hasher::new();
    parts.iter().for_each(|part| _ = hasher.update(part));
    hasher.finalize().as_bytes().first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes))
}

impl Broker {
    /// The id is derived from the address, so it needs no registry, and stays the same across restarts.
    pub fn at(host: String, port: u16) -> Self {
        Self { id: (hash(&[host.as_bytes(), &port.to_le_bytes()]) % 1_000_000_000) as i32, host, port }
    }

    fn announcement(&self, is_up: bool) -> String {
        format!("{} {} {}", if is_up { "up" } else { "down" }, self.host, self.port)
    }

    fn of_announcement(record: &Record) -> Option<(Self, bool)> {
        let mut fields = str::from_utf8(record.payload()).ok()?.split(' ');
        let (state, host, port) = (fields.next()?, fields.next()?, fields.next()?.parse().ok()?);
        (host.len() <= 255).then(|| (Self::at(host.to_owned(), port), state == "up"))
    }
}

/// The brokers at one moment.
pub(crate) struct View {
    /// Ordered by id, and never empty.
    pub all: Vec<Broker>,
    own: Broker,
}

impl View {
    pub fn alone(own: Broker) -> Self {
        Self { all: vec![own.clone()], own }
    }

    /// The leader of a partition. A topic's partitions take turns.
    pub fn leader(&self, topic: &str, partition: u32) -> &Broker {
        let turn = hash(&[topic.as_bytes()]) / 2 + u64::from(partition);
        &self.all[(turn % self.all.len() as u64) as usize]
    }

    /// The coordinator of a group. It changes only if that broker leaves, or a new one ranks higher.
    pub fn coordinator(&self, group: &str) -> &Broker {
        let rank = |broker: &&Broker| hash(&[&broker.id.to_le_bytes(), group.as_bytes()]);
        self.all.iter().max_by_key(rank).unwrap_or(&self.own)
    }

    pub fn coordinates(&self, group: &str) -> bool {
        self.all.len() == 1 || self.coordinator(group).id == self.own.id
    }

    /// The broker for administrative requests. Any will do.
    pub fn controller(&self) -> &Broker {
        self.all.iter().find(|broker| broker.id == self.own.id).or(self.all.first()).unwrap_or(&self.own)
    }
}

/// Follows the heartbeats of all gateways, and sends this one's.
pub(crate) struct Brokers {
    own: Broker,
    /// Each other broker, with this one's heartbeats since its last.
    others: RefCell<BTreeMap<i32, (Broker, u32)>>,
    /// Set once the first own heartbeat has come back, and with it all earlier ones.
    has_joined: SetOnce<()>,
    last_own: Cell<Instant>,
    log: RefCell<Option<Log>>,
}

impl Brokers {
    pub fn new(own: Broker) -> Self {
        Self {
            own,
            others: RefCell::default(),
            has_joined: SetOnce::new(),
            last_own: Instant::now().into(),
            log: RefCell::default(),
        }
    }

    pub fn view(&self) -> View {
        let mut all = Vec::from_iter(self.others.borrow().values().map(|(broker, _)| broker.clone()));
        if all.is_empty() || self.is_member() {
            all.insert(all.partition_point(|broker| broker.id < self.own.id), self.own.clone());
        }
        View { all, own: self.own.clone() }
    }

    pub async fn joined(&self) {
        self.has_joined.wait().await;
    }

    /// Whether this gateway knows the others, and they know it.
    pub fn is_member(&self) -> bool {
        self.has_joined.initialized() && self.last_own.get().elapsed() < MAX_AGE
    }

    pub async fn run(&self, client: &Client) -> Infallible {
        loop {
            let Err(error) = self.take_part(client).await;
            tracing::warn!(error = error.message, "the Kafka gateway cannot reach the others; retrying");
            sleep(HEARTBEAT_EVERY).await;
        }
    }

    async fn take_part(&self, client: &Client) -> Result<Infallible> {
        let retention = RetentionChange { max_age_secs: BoundChange::Set(RETENTION_SECS), ..Default::default() };
        let log = internal::create(client, internal::spec(BROKERS).label(TRANSIENT, "true")).await?;
        // Even a change without effect needs the metadata's leader.
        let current = client.color_info(BROKERS).await?.retention;
        if retention.apply(current) != current {
            client.set_retention(BROKERS, retention).await?;
        }
        // It is needed when no color can be created.
        if let Err(error) = internal::create(client, internal::spec(UNSAVED_OFFSETS).label(TRANSIENT, "true")).await {
            if error.is_unavailable() {
                return Err(error);
            }
            tracing::warn!(error = error.message, "new Kafka offsets will need the metadata's leader");
        }
        self.log.replace(Some(log.clone()));
        let start = log.append(self.own.announcement(true)).await?;
        let send = async {
            loop {
                sleep(HEARTBEAT_EVERY).await;
                log.append(self.own.announcement(true)).await?;
            }
        };
        tokio::select! {
            failed = send => failed,
            failed = self.follow(&log, start) => failed,
        }
    }

    async fn follow(&self, log: &Log, start: SeqNum) -> Result<Infallible> {
        let mut events = log.subscribe(SeqNum::MIN);
        loop {
            let event = events.next().await.ok_or_else(|| Error::unavailable("the subscription has ended"))??;
            let Event::Record { number, record } = event else { continue };
            let age = record.time().and_then(|time| time.elapsed().ok()).unwrap_or_default();
            if let Some((broker, is_up)) = Broker::of_announcement(&record)
                && (number >= start || age < MAX_AGE)
            {
                self.apply(broker, is_up);
            }
            if number >= start {
                let _ = self.has_joined.set(());
            }
        }
    }

    fn apply(&self, broker: Broker, is_up: bool) {
        let mut others = self.others.borrow_mut();
        if broker.id == self.own.id {
            self.last_own.set(Instant::now());
            others.retain(|_, (other, missed)| {
                *missed += 1;
                if *missed >= MAX_MISSED_HEARTBEATS {
                    tracing::info!(host = other.host, port = other.port, "a Kafka gateway is silent; taking over");
                }
                *missed < MAX_MISSED_HEARTBEATS
            });
        } else if !is_up {
            others.remove(&broker.id);
        } else if others.len() < MAX_BROKERS || others.contains_key(&broker.id) {
            others.insert(broker.id, (broker, 0));
        }
    }

    /// Tells the others to take over at once.
    pub async fn leave(&self) {
        if let Some(log) = self.log.take() {
            // Without it they take over a few seconds later.
            let _ = timeout(HEARTBEAT_EVERY, log.append(self.own.announcement(false))).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn broker(port: u16) -> Broker {
        Broker::at("localhost".to_owned(), port)
    }

    #[test]
    fn a_silent_broker_is_dropped_and_only_its_groups_move() {
        let brokers = Brokers::new(broker(1));
        brokers.has_joined.set(()).unwrap();
        [2, 3].into_iter().for_each(|port| brokers.apply(broker(port), true));
        let before = brokers.view();
        for _ in 0..MAX_MISSED_HEARTBEATS {
            assert_eq!(brokers.view().all.len(), 3);
            brokers.apply(broker(2), true);
            brokers.apply(broker(1), true);
        }
        let after = brokers.view();
        assert_eq!(after.all.len(), 2);
        let moved =
            (0..300).map(|n| n.to_string()).filter(|group| before.coordinator(group) != after.coordinator(group));
        let moved = Vec::from_iter(moved);
        assert!((70..130).contains(&moved.len()) && moved.iter().all(|group| before.coordinator(group).port == 3));
        brokers.last_own.set(Instant::now() - MAX_AGE);
        assert_eq!(brokers.view().all, [broker(2)], "it is cut off");
        brokers.apply(broker(2), false);
        assert_eq!(brokers.view().all, [broker(1)]);
    }
}
