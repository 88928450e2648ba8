//! The store of one replica: a log of checksummed entries in persistent memory or on a plain disk.
//!
//! This crate is internal: all but [`device::DeviceKind`] may change in any release.
//!
//! [`ReplicaStore`] implements [`flexlog_protocol::media::LogStore`] over any [`flexlog_protocol::media::Device`]; the
//! devices are in [`device`]. A store is opened in steps, through [`Closed`], [`Intended`] and [`Advanced`], because
//! each opening is agreed with the metadata. Older records move from the area to the files of [`ssd`].
//!
//! After a crash the store holds a prefix of its writes that includes every fenced write, with nothing torn or invented
//! (I10). Damage to durable bytes is reported, never skipped.

#[cfg(test)]
extern crate self as flexlog_storage_pm;

mod codec;
#[cfg(test)]
#[path = "../tests/common/mod.rs"]
mod common;
#[cfg(test)]
mod crash;
#[cfg(test)]
mod damage_tests;
pub mod device;
#[cfg(any(flexlog_fuzz, clippy))]
pub mod fuzz;
mod index;
pub mod inspect;
mod journal;
mod layout;
mod log;
mod offload;
mod open;
pub mod planted;
mod recover;
mod replay;
mod segments;
pub mod ssd;
mod store;
mod superblock;
mod tag_index;

pub use open::{Advanced, Closed, Intended, MAX_SEGMENT_BYTES, MIN_SEGMENT_BYTES, Mark, OpenError, Options, Owner};
pub use store::ReplicaStore;
