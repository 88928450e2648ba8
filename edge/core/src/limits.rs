//! What a call may do. Edges and primaries must agree on these, so none is a setting.

/// The longest key.
pub const KEY_BYTES: usize = 256;
/// The largest value.
pub const VALUE_BYTES: usize = 256 << 10;
/// The largest input: path, headers and body.
pub const INPUT_BYTES: usize = 256 << 10;
/// The largest reply: headers and body.
pub const REPLY_BYTES: usize = 256 << 10;
/// The keys that a function may touch.
pub const KEYS: usize = 256;
/// The bytes of values that a call may read. With its writes and its reply they fit into one frame.
pub const READ_BYTES: usize = 4 << 20;
/// The bytes of keys and values that a call may write. With its reply they fit into one record.
pub const WRITE_BYTES: usize = 512 << 10;
/// The largest module: one call can read all of it.
pub const MODULE_BYTES: usize = 4_000_000;
/// The longest name of a function.
pub const NAME_BYTES: usize = 64;

/// The keys of a call: those of its function, the code's and that of its idempotency key.
pub(crate) const KEYS_OF_CALL: usize = KEYS + 2;
