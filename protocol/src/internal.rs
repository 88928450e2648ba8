//! The messages that cores, the engine and the shells handle. Any release may add variants to them.
//!
//! The enums of [`crate::api`] and [`crate::peer`] are released and exhaustive. Each enum here [`Extends`] the one of
//! the same name, which documents the variants that they share. `docs/internals/compatibility.md` says how to add one.

mod answer;
mod extend;
mod journal;
mod peer;
mod refill;
mod request;

pub use answer::Answer;
pub use extend::{Extends, with_released};
pub use journal::{JOURNAL_CHUNK_BYTES, JournalStore, JournalWrite, TAG_MEMORY_BYTES, TAG_SLOT_BYTES};
pub use peer::{NodeMessage, PeerMessage, ToLeader, ToMember};
pub use refill::{Chunks, CopyRange, REFILL_WINDOW, RefillMessage, RefillStore};
pub use request::{AuxKind, AuxRequest, Request};

pub use crate::wire::proto::FailureCode;
