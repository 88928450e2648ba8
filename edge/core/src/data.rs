//! Keys, values, versions, and a domain's map of them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::{Bound, Deref};
use std::sync::Arc;
use std::time::Duration;

use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::alarm::Alarm;
use crate::listing::Scan;
use crate::reserved::{ALARM, EXPIRY, expiry_key};
use crate::system;

/// The memory of a map's entry, in addition to its key and value.
pub(crate) const ENTRY_BYTES: usize = 128;

/// The name of a value. Those that begin with `~` are reserved for the system.
pub type Key = Arc<str>;
/// A set of keys.
pub type Keys = BTreeSet<Key>;
/// A run's read set: the version of each key.
pub type Versions = BTreeMap<Key, Place>;
/// A run's write set; `None` deletes the key.
pub type Writes = BTreeMap<Key, Option<Value>>;

/// A record's index, counted from the domain's first record through all its colors. A value's version is the place of
/// the record that decided it, so no version is ever used for two values of a key.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Place(pub u64);

impl Place {
    /// The version of a key that has no value.
    pub const ABSENT: Self = Self(0);

    pub(crate) fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

/// Bytes that are cheap to clone.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Value(Arc<[u8]>);

impl Deref for Value {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl From<&[u8]> for Value {
    fn from(bytes: &[u8]) -> Self {
        Self(bytes.into())
    }
}

impl From<Vec<u8>> for Value {
    fn from(bytes: Vec<u8>) -> Self {
        Self(bytes.into())
    }
}

impl fmt::Debug for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shown = &self[..self.len().min(200)];
        write!(f, "\"{}\"{}", shown.escape_ascii(), if shown.len() < self.len() { "…" } else { "" })
    }
}

impl Serialize for Value {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self)
    }
}

impl<'de> Deserialize<'de> for Value {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        <&[u8]>::deserialize(deserializer).map(Self::from)
    }
}

/// A key's value and version. The default is that of an absent key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Versioned {
    /// [`Place::ABSENT`] without a value.
    pub version: Place,
    /// `None`: never written, or deleted.
    pub value: Option<Value>,
}

impl Versioned {
    /// The result of a write that was decided at `version`.
    #[must_use]
    pub fn written(value: Option<Value>, version: Place) -> Self {
        Self { version: if value.is_some() { version } else { Place::ABSENT }, value }
    }
}

pub(crate) fn bytes_of(key: &str, value: Option<&Value>) -> usize {
    key.len() + value.map_or(0, |value| value.len())
}

pub(crate) fn bytes_of_writes(writes: &Writes) -> usize {
    writes.iter().map(|(key, value)| bytes_of(key, value.as_ref())).sum()
}

/// The values of a domain. A clone is a snapshot, and takes constant time.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Data {
    values: OrdMap<Key, Versioned>,
    bytes: u64,
    /// The values of `~ttl/`, by the key that expires. This and the two schedules are derived from `values`.
    expiries: OrdMap<Key, u64>,
    expiry_schedule: Schedule,
    /// The alarms that have not failed, by their next attempt.
    alarm_schedule: Schedule,
    /// The number of alarms, pending or failed.
    alarms: usize,
}

/// Keys, ordered by a time in milliseconds since 1970.
pub(crate) type Schedule = OrdSet<(u64, Key)>;

impl Data {
    /// The stored value of a key, even if it has expired.
    #[must_use]
    pub fn get(&self, key: &str) -> Versioned {
        self.values.get(key).cloned().unwrap_or_default()
    }

    /// A key's expiry time, since 1970.
    #[must_use]
    pub fn expiry(&self, key: &str) -> Option<Duration> {
        self.expiries.get(key).copied().map(Duration::from_millis)
    }

    pub(crate) fn is_expired(&self, key: &str, date: u64) -> bool {
        self.expiries.get(key).is_some_and(|expiry| *expiry <= date)
    }

    pub(crate) fn expiry_schedule(&self) -> &Schedule {
        &self.expiry_schedule
    }

    /// The keys that expire after one date, and at or before another.
    pub(crate) fn expiring_between(&self, after: u64, upto: u64) -> impl Iterator<Item = &Key> {
        let later = self.expiry_schedule.range((after.saturating_add(1), Key::default())..);
        later.take_while(move |(expiry, _)| *expiry <= upto).map(|(_, key)| key)
    }

    /// Sets the expiry time of the keys that have expired at `date` to 0, so that they are expired on every clock.
    pub(crate) fn mark_expired(&mut self, date: u64, version: Place) {
        let expired: Vec<Key> = self.expiring_between(0, date).map(|key| expiry_key(key)).collect();
        let mark = Versioned::written(Some(system::encode(&0_u64)), version);
        expired.into_iter().for_each(|key| self.set(key, mark.clone()));
    }

    pub(crate) fn alarm_schedule(&self) -> &Schedule {
        &self.alarm_schedule
    }

    /// The number of alarms whose attempts have all failed.
    #[must_use]
    pub fn failed_alarms(&self) -> usize {
        self.alarms - self.alarm_schedule.len()
    }

    /// The number of keys that have a value.
    #[must_use]
    pub fn keys(&self) -> usize {
        self.values.len()
    }

    /// The approximate size in memory, in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The keys above `key`, in order.
    pub fn above(&self, key: Bound<Key>) -> impl Iterator<Item = (&Key, &Versioned)> {
        self.values.range((key, Bound::Unbounded))
    }

    /// The stored entries in a scan's range, in its order.
    pub(crate) fn scan<'a>(&'a self, scan: &'a Scan) -> impl Iterator<Item = (&'a Key, &'a Versioned)> {
        scan.walk(|interval| self.values.range::<_, str>(interval))
    }

    pub(crate) fn set(&mut self, key: Key, to: Versioned) {
        self.bytes = self.bytes + entry_size(&key, to.value.as_ref()) - self.entry_size(&key);
        if let Some(expiring) = key.strip_prefix(EXPIRY) {
            self.schedule_expiry(expiring.into(), to.value.as_ref());
        } else if key.starts_with(ALARM) {
            self.schedule_alarm(&key, to.value.as_ref());
        }
        if to.value.is_some() {
            self.values.insert(key, to);
        } else {
            self.values.remove(&key);
        }
    }

    fn schedule_expiry(&mut self, key: Key, value: Option<&Value>) {
        if let Some(old) = self.expiries.remove(&key) {
            self.expiry_schedule.remove(&(old, key.clone()));
        }
        if let Some(new) = value.and_then(|value| postcard::from_bytes(value).ok()) {
            self.expiries.insert(key.clone(), new);
            self.expiry_schedule.insert((new, key));
        }
    }

    fn schedule_alarm(&mut self, key: &Key, value: Option<&Value>) {
        self.alarms = self.alarms + usize::from(value.is_some()) - usize::from(self.values.contains_key(key));
        let due = |value: Option<&Value>| Alarm::decode(value?)?.due();
        if let Some(old) = due(self.get(key).value.as_ref()) {
            self.alarm_schedule.remove(&(old, key.clone()));
        }
        if let Some(new) = due(value) {
            self.alarm_schedule.insert((new, key.clone()));
        }
    }

    pub(crate) fn grows_by(&self, writes: &Writes) -> bool {
        let after: u64 = writes.iter().map(|(key, value)| entry_size(key, value.as_ref())).sum();
        after > writes.keys().map(|key| self.entry_size(key)).sum()
    }

    fn entry_size(&self, key: &str) -> u64 {
        entry_size(key, self.values.get(key).and_then(|entry| entry.value.as_ref()))
    }
}

fn entry_size(key: &str, value: Option<&Value>) -> u64 {
    value.map_or(0, |value| (ENTRY_BYTES + key.len() + value.len()) as u64)
}
