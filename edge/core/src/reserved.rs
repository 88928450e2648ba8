//! The reserved keys behind listings and timers. [`crate::system`] has the table of all reserved keys.

use std::time::Duration;

use crate::data::{Key, Place, Versioned};

/// The prefix of stored alarms.
pub(crate) const ALARM: &str = "~alarm/";
/// The prefix of a key's expiry time.
pub(crate) const EXPIRY: &str = "~ttl/";
/// The state of an import.
pub(crate) const IMPORT: &str = "~import";
/// Never stored: the prefix under which a run reads a page of a listing.
pub(crate) const RANGE: &str = "~range/";
/// Never stored: an intent's reads have the leader's date under this key, if any key of the domain expires. A commit
/// that writes a date to it is an *expiry mark*: the keys that have expired by then stay expired on every clock.
pub(crate) const DATE: &str = "~date";
/// Never stored: has a version only at a primary that knows format 2, so no other validates a run that reads it.
pub(crate) const FORMAT: &str = "~format";

/// The result of a read of [`FORMAT`].
pub(crate) const FORMAT_2: Versioned = Versioned { version: Place(2), value: None };

/// As [`FORMAT`], for format 3. It also shows the leader that a run has applied the deployment's named callers.
pub(crate) const FORMAT_3_KEY: &str = "~format3";
/// The result of a read of [`FORMAT_3_KEY`].
pub(crate) const FORMAT_3_READ: Versioned = Versioned { version: Place(3), value: None };

/// Whether a primary that knows only format 1 would misread a record with this key.
pub(crate) fn needs_format_2(key: &str) -> bool {
    key.starts_with('~') && [ALARM, EXPIRY, IMPORT, RANGE, DATE, FORMAT].iter().any(|prefix| key.starts_with(prefix))
}

pub(crate) fn expiry_key(key: &str) -> Key {
    format!("{EXPIRY}{key}").into()
}

/// The key whose lock covers `key`. An expiry time is written only together with its value.
pub(crate) fn lock_key(key: &str) -> &str {
    key.strip_prefix(EXPIRY).unwrap_or(key)
}

/// Timers have a resolution of one millisecond.
pub(crate) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
