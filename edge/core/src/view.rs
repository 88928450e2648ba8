//! A domain's data as a call sees it: without expired keys, and with the pages of listings.

use crate::data::{Data, Key, Place, Versioned, Versions, bytes_of};
use crate::listing::{self, Scan};
use crate::reserved::{FORMAT, FORMAT_2, FORMAT_3_KEY, FORMAT_3_READ};

#[derive(Debug, Clone, Copy)]
pub(crate) struct View<'a> {
    pub(crate) data: &'a Data,
    /// In milliseconds since 1970. A key that expires at or before this time is absent.
    pub(crate) date: u64,
}

impl View<'_> {
    pub(crate) fn get(self, key: &str) -> Versioned {
        if let Some(scan) = Scan::from_key(key) {
            return listing::encode_page(&self.page(&scan));
        }
        if key == FORMAT {
            return FORMAT_2;
        }
        if key == FORMAT_3_KEY {
            return FORMAT_3_READ;
        }
        if self.data.is_expired(key, self.date) { Versioned::default() } else { self.data.get(key) }
    }

    /// The version of [`View::get`], without copying a page's values.
    pub(crate) fn version(self, key: &str) -> Place {
        match Scan::from_key(key) {
            Some(scan) => listing::page_version(&self.page(&scan)),
            None => self.get(key).version,
        }
    }

    pub(crate) fn has_versions(self, versions: &Versions) -> bool {
        versions.iter().all(|(key, version)| self.version(key) == *version)
    }

    pub(crate) fn page(self, scan: &Scan) -> Vec<(Key, Versioned)> {
        scan.take_page(self.data.scan(scan).filter(|(key, _)| !self.data.is_expired(key, self.date)))
    }

    /// The values of those keys that fit into `space`, which is reduced by their size.
    pub(crate) fn within(self, keys: impl Iterator<Item = Key>, space: &mut usize) -> Vec<(Key, Versioned)> {
        let fitting = keys.filter_map(|key| {
            let entry = self.get(&key);
            *space = space.checked_sub(bytes_of(&key, entry.value.as_ref()))?;
            Some((key, entry))
        });
        fitting.collect()
    }
}
