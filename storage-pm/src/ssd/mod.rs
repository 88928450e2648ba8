//! The SSD tier: records that moved out of the area, in immutable files sorted by (color, number).
//!
//! [`Tier`] is the entry point. Its folder holds files of records ([`SsdFile`]) and a manifest; only the files in the
//! manifest are valid. It relies on a [`Folder`] for the POSIX guarantees, and on its caller to add only committed
//! records. Records that [`Tier::add`] acknowledged survive any crash, every byte that is read is checked, and damage
//! is reported, never skipped.
//!
//! With an [`Archive`], an [`Archiver`] moves the oldest files on to it, and their records are read from there.
//!
//! The overhead for 100 million records of 100 bytes in 10,000 colors, in 100 files:
//!
//! | | per record | total |
//! |---|---|---|
//! | record headers, number of tags, padding on disk | 32 bytes | 3.2 GB |
//! | block headers and sparse index on disk | 0.5 bytes | 52 MB |
//! | tag index on disk, for each tag of a record that many share | 8 bytes | 0.8 GB |
//! | color tables on disk | 0.4 bytes | 40 MB |
//! | sparse indexes and color tables in memory, if the cache may hold them all | 0.8 bytes | 79 MB |
//! | filters in memory | | 1.3 MB |
//! | the highest number of each color, and some 500 bytes a file | | 0.4 MB |
//!
//! A read costs one disk read of about 16 KiB for each file that holds part of the answer, and one more if the file's
//! index is not cached. A read by tag also reads about 8 KiB of the tag index of each file that has the color.

mod archive;
mod error;
mod file;
mod filter;
mod folder;
mod format;
mod manifest;
mod query;
mod read;
mod sim;
mod tags;
mod tier;
mod writer;

pub use archive::Archive;
pub(crate) use archive::{Remote, stub_id};
pub use error::{Refusal, SsdError};
pub(crate) use file::local_name;
pub use file::{Fault, FileIndex, SsdFile};
pub use folder::{DirFolder, Folder, Reading, Writing};
pub use format::ColorRow;
pub(crate) use format::file_id;
pub use manifest::{FileMeta, MANIFEST, Manifest};
pub use sim::SimFolder;
#[expect(deprecated, reason = "kept for programs that name it")]
pub use tier::PlantedBug;
pub use tier::{Archiver, Archiving, Moved, Reclaimed, SPARE, Tier, TierUsage};
pub use writer::Writer;
