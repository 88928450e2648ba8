//! The data of a domain, as one call sees it.

use serde::Serialize;
use serde::de::DeserializeOwned;

#[cfg(target_arch = "wasm32")]
use crate::host::module::HostValues as Values;
#[cfg(not(target_arch = "wasm32"))]
use crate::memory::MemoryValues as Values;

/// Values by key. A value stays the same all through a call, but for the call's own writes.
///
/// A key has 1 to 256 bytes and does not begin with `~`; a value has at most 256 KiB. A call touches at most 256 keys, reads
/// 4 MiB and writes 512 KiB. Breaking a rule ends the call with status 500.
///
/// In tests this is a map in memory, which panics instead. All that is done with it counts as one call, until [`Db::next_call`].
#[derive(Debug, Default)]
pub struct Db {
    values: Values,
}

impl Db {
    /// For tests: no data.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// For tests: these values, as JSON.
    ///
    /// # Panics
    /// As [`Db::put`].
    #[must_use]
    pub fn of<K: AsRef<str>, T: Serialize>(values: impl IntoIterator<Item = (K, T)>) -> Self {
        let mut db = Self::new();
        for (key, value) in values {
            db.put(key.as_ref(), &value);
            db.next_call();
        }
        db
    }

    /// For tests: ends a call. The data stays; limits and [`Db::will_write`] begin anew.
    pub fn next_call(&mut self) -> &mut Self {
        #[cfg(not(target_arch = "wasm32"))]
        self.values.next_call();
        self
    }

    /// The value of a key, read as JSON.
    ///
    /// # Panics
    /// It is no JSON of this type, or a rule is broken.
    pub fn get<T: DeserializeOwned>(&mut self, key: &str) -> Option<T> {
        let value = serde_json::from_slice(&self.get_bytes(key)?);
        Some(value.unwrap_or_else(|error| panic!("the value of {key} is not what the function expects: {error}")))
    }

    /// The value of a key.
    ///
    /// # Panics
    /// A rule is broken.
    pub fn get_bytes(&mut self, key: &str) -> Option<Vec<u8>> {
        self.values.get(key)
    }

    /// Sets the value of a key, as JSON.
    ///
    /// # Panics
    /// The value has no JSON form, or a rule is broken.
    pub fn put<T: Serialize + ?Sized>(&mut self, key: &str, value: &T) {
        self.put_bytes(key, to_json(value));
    }

    /// Sets the value of a key.
    ///
    /// # Panics
    /// A rule is broken.
    pub fn put_bytes(&mut self, key: &str, value: impl AsRef<[u8]>) {
        self.values.put(key, Some(value.as_ref()));
    }

    /// Deletes the value of a key, if it has one.
    ///
    /// # Panics
    /// A rule is broken.
    pub fn delete(&mut self, key: &str) {
        self.values.put(key, None);
    }

    /// Says that the call will read no new key, and write none but these and those it has written. The primary then checks the
    /// data while the function goes on, so call it before slow work; a reader names no keys. Once a call at most.
    ///
    /// # Panics
    /// A rule is broken.
    pub fn will_write(&mut self, keys: &[&str]) {
        self.values.will_write(keys);
    }
}

pub(crate) fn to_json<T: Serialize + ?Sized>(value: &T) -> Vec<u8> {
    serde_json::to_vec(value).unwrap_or_else(|error| panic!("a value has no JSON form: {error}"))
}
