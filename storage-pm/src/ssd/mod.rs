//! The SSD tier: records that moved out of the area, in immutable files sorted by (color, number).
//!
//! [`Tier`] is the entry point. Its folder holds files of records ([`SsdFile`]) and a manifest; only the files in the
//! manifest are valid. It relies on a [`Folder`] for the POSIX guarantees, and on its caller to add only committed
//! records. Records that [`Tier::add`] acknowledged survive any crash, every byte that is read is checked, and damage
//! is reported, never skipped.
//!
//! With an [`Archive`], an [`Archiver`] moves the oldest files on to it, and their records are read from there.
//!
//! ```text
//! query ── catalog ── read ──────────── file ── format, block, rows, postings; v1 (reads format 1)
//!             │                          │
//! tier ── reclaim, plan ── rewrite ── merge ── scan
//!   └──────────────────────────┴── output ── writer ── sink
//! ```

mod archive;
mod block;
mod block_tags;
mod caches;
mod catalog;
mod dead;
mod error;
mod file;
mod filter;
mod folder;
mod format;
#[cfg(any(flexlog_fuzz, clippy))]
pub mod fuzz;
mod handles;
mod locate;
mod manifest;
mod postings;
mod query;
mod read;
mod rows;
mod scan;
mod sim;
mod sink;
mod tier;
mod v1;
mod writer;

pub use archive::Archive;
pub use archive::with_archive_gate;
pub(crate) use archive::{Remote, stub_id};
pub(crate) use dead::Removal;
pub use error::{Refusal, SsdError};
pub(crate) use error::{lacks_descriptor, write_error};
pub(crate) use file::local_name;
pub use file::{Fault, FileIndex, SsdFile};
pub use folder::{DirFolder, Folder, Reading, Writing};
pub use format::ColorRow;
pub(crate) use format::file_id;
pub use locate::{BlockPlace, locate};
pub use manifest::{FileMeta, MANIFEST, Manifest};
pub use sim::SimFolder;
pub use tier::{Archiver, Archiving, Moved, Reclaimed, SPARE, Tier, TierUsage};
pub(crate) use tier::{Changes, NextStep, Scrubber};
