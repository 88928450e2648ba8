//! Backups of a running cluster in a folder or a bucket, and restores from them.
//!
//! A backup is a *manifest*, which describes a [cut](crate::cut), and the *packs* that hold its records. Objects are
//! immutable and the manifest is written last, so a backup is complete or absent. Later backups of a cluster share the
//! packs of its earlier ones.

mod base;
mod checkpoint;
mod commit;
mod compressed;
mod damage;
mod epoch;
mod error;
mod format;
#[cfg(any(flexlog_fuzz, clippy))]
pub mod fuzz;
mod keep;
mod lost;
mod manifest;
mod packer;
mod repository;
mod restore;
mod select;
mod take;
mod topics;
mod verify;

use std::time::Duration;

pub use damage::LostRecords;
pub use error::Error;
pub use keep::{Kept, keep, keep_of};
pub use manifest::Summary;
pub use repository::{Repository, Repository as Store};
pub use restore::{RestoreOptions, Restored, restore};
pub use select::newest;
pub use take::{Taken, take, take_available};
pub use verify::{Verified, verify};

/// How long attempts may fail without copying anything, and the pause after each.
const GIVE_UP_AFTER: Duration = Duration::from_secs(60);
const RETRY_AFTER: Duration = Duration::from_millis(250);

/// A callback for warnings to the operator.
pub type Remarks<'a> = &'a dyn Fn(&str);
