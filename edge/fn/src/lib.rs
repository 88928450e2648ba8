//! What functions near their users are written with.
//!
//! A function is plain Rust, and is tested as such. Compiled to `wasm32-unknown-unknown` as a `cdylib`, it is a module for
//! `flexlog-edge deploy`. A call counts as a whole or not at all; a panic ends it with status 500, and writes nothing.
//!
//! ```
//! use edge_fn::{Call, Db, Reply};
//!
//! edge_fn::export!(like);
//!
//! /// POST /DOMAIN/like/POST
//! fn like(call: &Call, db: &mut Db) -> Reply {
//!     let key = format!("likes/{}", call.arg(0));
//!     let likes = db.get::<u64>(&key).unwrap_or(0) + 1;
//!     db.put(&key, &likes);
//!     Reply::json(200, &likes)
//! }
//!
//! let mut db = Db::of([("likes/7", 41)]);
//! assert_eq!(like(&Call::post("7"), &mut db).body, b"42");
//! ```
//!
//! # The interface of a module
//!
//! For those who write modules in another language. A module exports `memory`, and for each function `edge1:NAME`, which
//! takes and returns nothing. It may import these from `edge1`; all numbers are `i32`:
//!
//! | import | meaning |
//! |---|---|
//! | `input() -> len` | finds the input |
//! | `get(key_ptr, key_len) -> len` | finds a value; −1 if the key has none |
//! | `take(ptr)` | copies what the last `input` or `get` found |
//! | `will_write(ptr, len)` | a LIST of keys; see [`Db::will_write`] |
//! | `put(key_ptr, key_len, ptr, len)` | sets a value |
//! | `delete(key_ptr, key_len)` | deletes a value |
//! | `reply(ptr, len)` | the reply |
//! | `log(ptr, len)` | a line for the node's log |
//!
//! Numbers are little-endian. A STRING is a `u32` length and so many bytes; a LIST is a `u32` count and so many STRINGs.
//!
//! - **Input**: `u64` milliseconds since 1970; `u64` seed; STRING method; LIST of the percent-decoded path segments behind
//!   `/DOMAIN/FUNCTION`; LIST of the decoded query (name, value, …); LIST of headers (lower-case name, value, …); STRING body.
//! - **Reply**: `u32` status; LIST of headers (name, value, …); STRING body.

mod call;
mod db;
mod host;
#[cfg(not(target_arch = "wasm32"))]
mod memory;
mod names;
mod reply;
#[cfg(any(target_arch = "wasm32", test))]
mod wire;

pub use call::Call;
pub use db::Db;
#[cfg(target_arch = "wasm32")]
#[doc(hidden)]
pub use host::module::{pause, serve};
pub use names::Names;
pub use reply::Reply;

/// Writes a line to the log of the node that runs the call; in tests, to standard error. A call may run more than once.
pub fn log(text: impl AsRef<str>) {
    #[cfg(target_arch = "wasm32")]
    host::module::log(text.as_ref());
    #[cfg(not(target_arch = "wasm32"))]
    memory::log(text.as_ref());
}
