//! The library for writing edge functions.
//!
//! A function is plain Rust, and is tested as such. Compiled to `wasm32-unknown-unknown` as a `cdylib`, it is a module
//! for `flexlog-edge deploy`. A call commits all of its writes or none; a panic ends it with status 500, and writes
//! nothing.
//!
//! ```
//! use edge_fn::{Call, Db, Reply};
//!
//! edge_fn::export!(like);
//!
//! /// POST /DOMAIN/like/POST
//! fn like(call: &Call, db: &mut Db) -> Reply {
//!     if call.method() != "POST" {
//!         return Reply::text(405, "use POST").with_header("allow", "POST");
//!     }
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
//! This is for writing modules in another language. A module exports `memory`, `edge1:NAME` for each function, and
//! `edge1-alarm:NAME` for each alarm function. Both kinds take and return nothing. It may import the following from
//! `edge1`; all numbers are `i32` unless noted. An import that *finds* bytes returns their length.
//!
//! | import | meaning |
//! |---|---|
//! | `input() -> len` | finds the input |
//! | `get(key_ptr, key_len) -> len` | finds a value; −1 if the key has none |
//! | `take(ptr)` | copies what was found last |
//! | `will_write(ptr, len)` | a LIST of keys; see [`Db::will_write`] |
//! | `put(key_ptr, key_len, ptr, len)` | sets a value |
//! | `delete(key_ptr, key_len)` | deletes a value |
//! | `reply(ptr, len)` | the reply |
//! | `log(ptr, len)` | a line for the node's log |
//! | `list(ptr, len) -> len` | takes a LISTING, and finds a PAGE |
//! | `put_for(key_ptr, key_len, ptr, len, millis: i64)` | sets a value that expires this long after the input's time |
//! | `set_alarm(ptr, len)` | takes an ALARM, and sets or replaces it |
//! | `get_alarm(name_ptr, name_len) -> len` | finds an ALARM and its STATE; −1 if there is none |
//! | `cancel_alarm(name_ptr, name_len)` | cancels an alarm |
//! | `target() -> len` | finds the raw path and query |
//! | `client() -> len` | finds the client's `IP:PORT`; −1 if it is not known |
//! | `random() -> len` | finds the call's 32 secret random bytes |
//!
//! The imports from `list` on are newer than the others: a module that has one runs only on nodes that have them.
//!
//! Numbers are little-endian, and times are `u64` milliseconds since 1970. A STRING is a `u32` length and so many
//! bytes; a LIST is a `u32` count and so many STRINGs. An OPTION is a LIST of no or one STRING.
//!
//! - **Input**: time; `u64` seed; STRING method; LIST of the percent-decoded path segments after `/DOMAIN/FUNCTION`;
//!   LIST of the decoded query (name, value, …); LIST of headers (lower-case name, value, …); STRING body.
//! - **Reply**: `u32` status; LIST of headers (name, value, …); STRING body. An alarm function needs none.
//! - **Input of an alarm function**: time; `u64` seed; ALARM; STATE.
//! - **LISTING**: STRING prefix; OPTION after; `u32` limit; `u32` 1 for descending order, else 0.
//! - **PAGE**: LIST of entries (key, value, …); OPTION of the next page's `after`.
//! - **ALARM**: STRING name; STRING function; time; STRING payload.
//! - **STATE**: `u32` failures; `u32` 1 if it has failed for good, else 0; OPTION of the last error.

mod alarm;
mod call;
mod db;
mod host;
mod listing;
#[cfg(not(target_arch = "wasm32"))]
mod memory;
mod reply;
#[cfg(any(target_arch = "wasm32", test))]
mod wire;

pub use alarm::Alarm;
pub use call::Call;
pub use db::Db;
#[cfg(target_arch = "wasm32")]
#[doc(hidden)]
pub use host::module::{pause, serve, serve_alarm};
pub use listing::{Listing, Page};
pub use reply::Reply;

/// Writes a line to the log of the node that runs the call; in tests, to standard error. A call may run more than once.
pub fn log(text: impl AsRef<str>) {
    #[cfg(target_arch = "wasm32")]
    host::module::log(text.as_ref());
    #[cfg(not(target_arch = "wasm32"))]
    memory::log(text.as_ref());
}

/// The bits that a test has set, or else the host's.
fn random(of_test: Option<[u8; 32]>) -> [u8; 32] {
    #[cfg(target_arch = "wasm32")]
    if of_test.is_none() {
        return host::module::random();
    }
    of_test.unwrap_or_default()
}

fn millis(time: std::time::Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
