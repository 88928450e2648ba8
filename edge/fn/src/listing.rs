//! Listing keys by prefix.

use serde::de::DeserializeOwned;

/// Selects the page that [`Db::list`](crate::Db::list) returns. A `&str` converts into the first page of that prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Listing<'a> {
    pub(crate) prefix: &'a str,
    pub(crate) after: Option<&'a str>,
    pub(crate) limit: u32,
    pub(crate) is_reverse: bool,
}

impl<'a> Listing<'a> {
    /// The first 100 keys that begin with `prefix`, in the order of their UTF-8 bytes. The prefix may be empty.
    #[must_use]
    pub fn prefix(prefix: &'a str) -> Self {
        Self { prefix, after: None, limit: 100, is_reverse: false }
    }

    /// Begins after this key, which need not exist; usually [`Page::next_after`]. `None` or an empty key begins at
    /// the start.
    #[must_use]
    pub fn after(self, key: impl Into<Option<&'a str>>) -> Self {
        let key: Option<&str> = key.into();
        Self { after: key.filter(|key| !key.is_empty()), ..self }
    }

    /// Returns at most this many entries: 1 to 1,000.
    #[must_use]
    pub fn limit(self, limit: u32) -> Self {
        Self { limit, ..self }
    }

    /// Lists in descending order, so that [`Listing::after`] continues with lower keys.
    #[must_use]
    pub fn reverse(self) -> Self {
        Self { is_reverse: true, ..self }
    }
}

impl<'a> From<&'a str> for Listing<'a> {
    fn from(prefix: &'a str) -> Self {
        Self::prefix(prefix)
    }
}

impl<'a> From<&'a String> for Listing<'a> {
    fn from(prefix: &'a String) -> Self {
        Self::prefix(prefix)
    }
}

/// One page of a listing. It ends early at about 1 MiB, so only [`Page::next_after`] says whether it is the last.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Page {
    pub(crate) entries: Vec<(String, Vec<u8>)>,
    pub(crate) next_after: Option<String>,
}

impl Page {
    /// The whole keys and their values, in the order of the listing.
    #[must_use]
    pub fn entries(&self) -> &[(String, Vec<u8>)] {
        &self.entries
    }

    /// The whole keys, in the order of the listing.
    pub fn keys(&self) -> impl Iterator<Item = &str> {
        self.entries.iter().map(|(key, _)| key.as_str())
    }

    /// The keys and their values, read as JSON.
    ///
    /// # Panics
    /// A value is not JSON of this type.
    #[must_use]
    pub fn json<T: DeserializeOwned>(&self) -> Vec<(&str, T)> {
        self.entries.iter().map(|(key, value)| (key.as_str(), crate::db::from_json(key, value))).collect()
    }

    /// The key to pass to [`Listing::after`] for the next page; `None` on the last.
    #[must_use]
    pub fn next_after(&self) -> Option<&str> {
        self.next_after.as_deref()
    }
}
