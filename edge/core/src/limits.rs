//! The limits of a call. Edges and primaries must agree on them, so none is a setting.

/// The longest key.
pub const KEY_BYTES: usize = 256;
/// The largest value.
pub const VALUE_BYTES: usize = 256 << 10;
/// The largest input: path, headers and body.
pub const INPUT_BYTES: usize = 256 << 10;
/// The largest reply: headers and body.
pub const REPLY_BYTES: usize = 256 << 10;
/// The maximum number of keys that a function may access. An alarm counts as one, and so does a page of a listing.
pub const KEYS: usize = 256;
/// The bytes of values that a call may read. With its writes and its reply they fit into one frame.
pub const READ_BYTES: usize = 4 << 20;
/// The bytes of keys and values that a call may write. With its reply they fit into one record.
pub const WRITE_BYTES: usize = 512 << 10;
/// The largest module: one call can read all of it.
pub const MODULE_BYTES: usize = 4_000_000;
/// The longest name of a function.
pub const NAME_BYTES: usize = 64;
/// The maximum number of entries in a page of a listing.
pub const PAGE_KEYS: usize = 1000;
/// A page of a listing ends with the entry that brings its keys and values to this size.
pub const PAGE_BYTES: usize = 1 << 20;
/// The longest name of an alarm.
pub const ALARM_NAME_BYTES: usize = 200;
/// The largest payload of an alarm.
pub const ALARM_PAYLOAD_BYTES: usize = 64 << 10;
/// How often an alarm's function may fail before the alarm is marked as failed.
pub const ALARM_ATTEMPTS: u32 = 7;

/// The bytes that the system may add to an input or to a call's writes. It is derived from the request's head, of 64
/// KiB at most.
pub(crate) const SYSTEM_BYTES: usize = 96 << 10;
/// The keys of a call: those of its function, `~code`, `~format`, `~format3`, and three for its idempotency key.
pub(crate) const KEYS_OF_CALL: usize = KEYS + 6;
/// The longest key in a call's reads: that of a page contains both ends of its range.
pub(crate) const READ_KEY_BYTES: usize = 2 * KEY_BYTES + 32;
/// The writes of a call: those of its function, and the fingerprint that is kept with its reply.
pub(crate) const WRITE_BYTES_OF_CALL: usize = WRITE_BYTES + SYSTEM_BYTES;
