//! What stands for the host in tests: a map with the host's rules.

use std::collections::{BTreeMap, BTreeSet};

const KEY_BYTES: usize = 256;
const VALUE_BYTES: usize = 256 << 10;
const KEYS: usize = 256;
const READ_BYTES: usize = 4 << 20;
const WRITE_BYTES: usize = 512 << 10;

#[derive(Debug, Default)]
pub(crate) struct MemoryValues {
    values: BTreeMap<String, Vec<u8>>,
    run: Run,
}

/// What the current call has done.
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
        self.touched.insert(key.to_owned());
        assert!(self.touched.len() <= KEYS, "touched more than {KEYS} keys: split the work into several calls");
    }
}

impl MemoryValues {
    pub(crate) fn next_call(&mut self) {
        self.run = Run::default();
    }

    pub(crate) fn get(&mut self, key: &str) -> Option<Vec<u8>> {
        let (run, value) = (&mut self.run, self.values.get(key));
        run.touch(key);
        if !run.reads.contains_key(key) && !run.writes.contains_key(key) {
            assert!(run.declared.is_none(), "read the new key {key} after will_write: read all keys before it{NEXT}");
            run.reads.insert(key.to_owned(), value.map_or(0, Vec::len));
            let bytes: usize = run.reads.values().sum();
            assert!(bytes <= READ_BYTES, "read more than {READ_BYTES} bytes: split the work into several calls");
        }
        value.cloned()
    }

    pub(crate) fn put(&mut self, key: &str, value: Option<&[u8]>) {
        let (run, bytes) = (&mut self.run, value.map_or(0, <[u8]>::len));
        run.touch(key);
        assert!(bytes <= VALUE_BYTES, "put more than {VALUE_BYTES} bytes into {key}: split it");
        let may = run.writes.contains_key(key) || run.declared.as_ref().is_none_or(|keys| keys.contains(key));
        assert!(may, "wrote the key {key}, which will_write did not name: name it there{NEXT}");
        run.writes.insert(key.to_owned(), key.len() + bytes);
        let bytes: usize = run.writes.values().sum();
        assert!(bytes <= WRITE_BYTES, "wrote more than {WRITE_BYTES} bytes: split the work into several calls");
        match value {
            Some(value) => self.values.insert(key.to_owned(), value.to_vec()),
            None => self.values.remove(key),
        };
    }

    pub(crate) fn will_write(&mut self, keys: &[&str]) {
        assert!(self.run.declared.is_none(), "called will_write twice: name all keys in one call{NEXT}");
        keys.iter().for_each(|key| self.run.touch(key));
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
    fn what_the_host_ends_panics() {
        type Function = fn(&mut Db);
        let broken: [(&str, Function); 10] = [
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
