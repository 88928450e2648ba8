//! A replacement for the host in tests: a map with the same rules.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::alarm::KEY_PREFIX;
use crate::{Alarm, Listing, Page};

const KEY_BYTES: usize = 256;
const VALUE_BYTES: usize = 256 << 10;
const KEYS: usize = 256;
const READ_BYTES: usize = 4 << 20;
const WRITE_BYTES: usize = 512 << 10;
const PAGE_KEYS: u32 = 1000;
const PAGE_BYTES: usize = 1 << 20;
const ALARM_NAME_BYTES: usize = 200;
const ALARM_PAYLOAD_BYTES: usize = 64 << 10;

#[derive(Debug, Default)]
pub(crate) struct MemoryValues {
    values: BTreeMap<String, Vec<u8>>,
    expiries: BTreeMap<String, Duration>,
    alarms: BTreeMap<String, Alarm>,
    time: Duration,
    run: Run,
}

/// The reads and writes of the current call.
#[derive(Debug, Default)]
struct Run {
    touched: BTreeSet<String>,
    /// The bytes of each value read.
    reads: BTreeMap<String, usize>,
    /// The bytes of each key and value written.
    writes: BTreeMap<String, usize>,
    declared: Option<BTreeSet<String>>,
}

impl Run {
    fn touch(&mut self, key: &str) {
        assert!((1..=KEY_BYTES).contains(&key.len()), "used a key of {} bytes: a key has 1 to {KEY_BYTES}", key.len());
        assert!(!key.starts_with('~'), "used the key {key}: only the system's begin with ~, so put a prefix before it");
        self.count(key);
    }

    /// Returns the alarm's key.
    fn touch_alarm(&mut self, name: &str) -> String {
        let bytes = name.len();
        assert!(
            (1..=ALARM_NAME_BYTES).contains(&bytes),
            "an alarm's name has 1 to {ALARM_NAME_BYTES} bytes, not {bytes}"
        );
        let key = Alarm::key(name);
        self.count(&key);
        key
    }

    fn count(&mut self, key: &str) {
        self.touched.insert(key.to_owned());
        assert!(self.touched.len() <= KEYS, "touched more than {KEYS} keys: split the work into several calls");
    }

    fn read(&mut self, key: &str, bytes: usize) {
        if !self.reads.contains_key(key) && !self.writes.contains_key(key) {
            assert!(self.declared.is_none(), "read the new key {key} after will_write: read all keys before it{NEXT}");
            self.reads.insert(key.to_owned(), bytes);
            let bytes: usize = self.reads.values().sum();
            assert!(bytes <= READ_BYTES, "read more than {READ_BYTES} bytes: split the work into several calls");
        }
    }

    fn write(&mut self, key: &str, bytes: usize) {
        let may = self.writes.contains_key(key) || self.declared.as_ref().is_none_or(|keys| keys.contains(key));
        assert!(may, "wrote the key {key}, which will_write did not name: name it there{NEXT}");
        self.writes.insert(key.to_owned(), key.len() + bytes);
        let bytes: usize = self.writes.values().sum();
        assert!(bytes <= WRITE_BYTES, "wrote more than {WRITE_BYTES} bytes: split the work into several calls");
    }
}

impl MemoryValues {
    pub(crate) fn next_call(&mut self) {
        self.run = Run::default();
        for (key, _) in self.expiries.extract_if(.., |_, expiry| *expiry <= self.time) {
            self.values.remove(&key);
        }
    }

    pub(crate) fn set_time(&mut self, time: Duration) {
        self.time = time;
    }

    pub(crate) fn take_due_alarm(&mut self) -> Option<Alarm> {
        let earliest = self.alarms.values().filter(|alarm| alarm.time <= self.time).min_by_key(|alarm| alarm.time)?;
        let alarm = Alarm { fired_at: self.time, ..earliest.clone() };
        self.cancel_alarm(&alarm.name);
        Some(alarm)
    }

    pub(crate) fn get(&mut self, key: &str) -> Option<Vec<u8>> {
        let value = self.values.get(key);
        self.run.touch(key);
        self.run.read(key, value.map_or(0, Vec::len));
        value.cloned()
    }

    pub(crate) fn put(&mut self, key: &str, value: Option<&[u8]>) {
        let bytes = value.map_or(0, <[u8]>::len);
        self.run.touch(key);
        assert!(bytes <= VALUE_BYTES, "put more than {VALUE_BYTES} bytes into {key}: split it");
        self.run.write(key, bytes);
        self.expiries.remove(key);
        match value {
            Some(value) => self.values.insert(key.to_owned(), value.to_vec()),
            None => self.values.remove(key),
        };
    }

    pub(crate) fn put_for(&mut self, key: &str, value: &[u8], millis: u64) {
        self.put(key, Some(value));
        self.expiries.insert(key.to_owned(), self.time.saturating_add(Duration::from_millis(millis)));
    }

    pub(crate) fn list(&mut self, listing: &Listing<'_>) -> Page {
        let Listing { prefix, after, limit, is_reverse } = *listing;
        assert!(self.run.declared.is_none(), "listed keys after will_write: list them before it{NEXT}");
        assert!(!prefix.starts_with('~'), "listed the prefix {prefix}: only the system's keys begin with ~");
        let longest = prefix.len().max(after.map_or(0, str::len));
        assert!(longest <= KEY_BYTES, "listed with a prefix or key of more than {KEY_BYTES} bytes");
        assert!((1..=PAGE_KEYS).contains(&limit), "listed {limit} keys: a page has 1 to {PAGE_KEYS}");
        let follows = |key: &str| after.is_none_or(|after| if is_reverse { key < after } else { key > after });
        let mut found: Vec<_> = self.values.iter().filter(|(key, _)| key.starts_with(prefix) && follows(key)).collect();
        if is_reverse {
            found.reverse();
        }
        let mut page = Page::default();
        let mut bytes = 0;
        for (key, value) in found {
            if page.entries.len() == limit as usize || bytes >= PAGE_BYTES {
                page.next_after = page.entries.last().map(|(key, _)| key.clone());
                break;
            }
            bytes += key.len() + value.len();
            page.entries.push((key.clone(), value.clone()));
        }
        let key = format!("~{listing:?}");
        self.run.count(&key);
        self.run.read(&key, bytes);
        page
    }

    pub(crate) fn set_alarm(&mut self, alarm: &Alarm) {
        let key = self.run.touch_alarm(&alarm.name);
        let bytes = alarm.payload.len();
        assert!(bytes <= ALARM_PAYLOAD_BYTES, "an alarm's payload has at most {ALARM_PAYLOAD_BYTES} bytes");
        self.run.write(&key, bytes);
        let new = Alarm::new(&alarm.name, &alarm.function, alarm.time).with_payload(alarm.payload.clone());
        self.alarms.insert(alarm.name.clone(), new);
    }

    pub(crate) fn alarm(&mut self, name: &str) -> Option<Alarm> {
        let alarm = self.alarms.get(name);
        let key = self.run.touch_alarm(name);
        self.run.read(&key, alarm.map_or(0, |alarm| alarm.payload.len()));
        alarm.cloned()
    }

    pub(crate) fn cancel_alarm(&mut self, name: &str) {
        let key = self.run.touch_alarm(name);
        self.run.write(&key, 0);
        self.alarms.remove(name);
    }

    pub(crate) fn will_write(&mut self, keys: &[&str]) {
        assert!(self.run.declared.is_none(), "called will_write twice: name all keys in one call{NEXT}");
        for key in keys {
            match key.strip_prefix(KEY_PREFIX) {
                Some(name) => drop(self.run.touch_alarm(name)),
                None => self.run.touch(key),
            }
        }
        self.run.declared = Some(keys.iter().map(|&key| key.to_owned()).collect());
    }
}

const NEXT: &str = " (between two calls, a test says `db.next_call()`)";

#[expect(clippy::print_stderr, reason = "tests capture it")]
pub(crate) fn log(text: &str) {
    eprintln!("{text}");
}

#[cfg(test)]
mod tests {
    use std::panic::catch_unwind;

    use crate::Db;

    #[test]
    fn breaking_a_rule_of_the_host_panics() {
        type Function = fn(&mut Db);
        let broken: [(&str, Function); 14] = [
            ("a page has 1 to 1000", |db| drop(db.list(crate::Listing::prefix("").limit(1001)))),
            ("prefix ~", |db| drop(db.list("~"))),
            ("name has 1 to 200", |db| db.cancel_alarm("")),
            ("listed keys after", |db| {
                db.will_write(&[]);
                db.list("");
            }),
            ("a key of 0 bytes", |db| db.delete("")),
            ("a key of 257 bytes", |db| db.delete(&"k".repeat(257))),
            ("begin with ~", |db| db.delete("~code")),
            ("more than 256 keys", |db| (0..257).for_each(|n| db.delete(&n.to_string()))),
            ("split it", |db| db.put_bytes("a", vec![0; (256 << 10) + 1])),
            ("wrote more", |db| ["a", "b"].into_iter().for_each(|key| db.put_bytes(key, vec![0; 256 << 10]))),
            ("read more", |db| {
                (0..17).for_each(|n| db.next_call().put_bytes(&n.to_string(), vec![0; 256 << 10]));
                db.next_call();
                (0..17).for_each(|n| drop(db.get_bytes(&n.to_string())));
            }),
            ("twice", |db| (0..2).for_each(|_| db.will_write(&[]))),
            ("read the new key a", |db| {
                db.will_write(&["a"]);
                db.get_bytes("a");
            }),
            ("did not name", |db| {
                db.get_bytes("a");
                db.will_write(&[]);
                db.delete("a");
            }),
        ];
        for (expected, function) in broken {
            let message = catch_unwind(|| function(&mut Db::new())).unwrap_err().downcast::<String>().unwrap();
            assert!(message.contains(expected), "{message}");
        }
    }

    #[test]
    fn after_will_write_known_keys_stay_usable() {
        let mut db = Db::of([("read", 1)]);
        db.get_bytes("read");
        db.put("put", &2);
        db.will_write(&["named"]);
        db.put("named", &3);
        db.delete("put");
        assert_eq!(["read", "put", "named"].map(|key| db.get(key)), [Some(1), None, Some(3)]);
        assert_eq!(db.next_call().get_bytes("other"), None);
    }
}
