//! The protocol of a causal cache, after SwiftCloud (Middleware 2015): its data types, its messages, and the state
//! machines of a cache ([`client`]) and, with the feature `site`, of a site. `docs/internals/cache-protocol.md` has the
//! rules.
//!
//! Nothing here uses a clock, a socket, a thread or randomness. The Rust client, the npm package and the simulator
//! drive the same code.
//!
//! This crate is internal: its API may change in any release. Programs use `flexlog-cache`.

pub mod client;
mod effect;
mod error;
pub mod frame;
mod ids;
mod json;
pub mod limits;
mod list;
pub mod message;
mod name;
mod object;
pub mod planted;
pub mod presence;
mod reserved;
#[cfg(feature = "site")]
pub mod site;
mod store;
mod txn;
mod validate;
mod view;
pub mod yjs;

pub use effect::{ChangedKey, Effect};
pub use error::{Refusal, Stop};
pub use ids::{Day, Dot, Millis, RunId, Secret, SiteId, Stamp, Vector};
pub use list::{Author, Item};
pub use name::{Access, Name, Scope};
pub use object::{Blob, Json, Object, Op, Table, Write, Writes};
pub use store::ObjectMap;
pub use txn::{Draft, Source, Txn};

/// Like `collect`, which for a B-tree includes a sort: 8 kB of the WebAssembly module for each element type.
fn gather<T, C: Default + Extend<T>>(items: impl IntoIterator<Item = T>) -> C {
    let mut all = C::default();
    all.extend(items);
    all
}
