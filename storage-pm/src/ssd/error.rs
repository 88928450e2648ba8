//! What can go wrong in the SSD tier: an error says which file, what it means for the caller, and what to do next.

use std::io;

use flexlog_protocol::disk;
use flexlog_protocol::media::GIVE_UP;
use flexlog_protocol::{Color, SeqNum, StoreId, UnknownVersion};
use rustix::io::Errno;

/// Why something of the tier could not be done.
#[derive(Debug, thiserror::Error)]
pub enum SsdError {
    /// The disk is full. Nothing changed; reads and trim go on.
    #[error("{what}: no space left ({source}): trim colors, or free space on this disk")]
    Full {
        /// The file or folder.
        what: String,
        /// What the system said.
        source: io::Error,
    },
    /// The medium failed on this read; others may go well. Fetch the record from a peer.
    #[error("{file}: cannot read the record {color}/{number} at byte {offset}: {source}")]
    Io {
        /// The file.
        file: String,
        /// Where in it.
        offset: u64,
        /// The log.
        color: Color,
        /// The number, or the first one that may be affected.
        number: SeqNum,
        /// Exclusive: no number from here on is.
        end: SeqNum,
        /// What the system said.
        source: io::Error,
    },
    /// The bytes are not those that were written. Fetch the record from a peer.
    #[error("{file}: the record {color}/{number} at byte {offset} is damaged: its checksum does not match")]
    Damaged {
        /// The file.
        file: String,
        /// Where in it.
        offset: u64,
        /// The log.
        color: Color,
        /// The number, or the first one that may be affected.
        number: SeqNum,
        /// Exclusive: no number from here on is.
        end: SeqNum,
    },
    /// The archive does not give the record now. That says nothing about the record.
    #[error("the record {color}/{number} is archived, and cannot be read now: {source}")]
    Unavailable {
        /// The log.
        color: Color,
        /// The number, or the first one that may be affected.
        number: SeqNum,
        /// Exclusive: no number from here on is.
        end: SeqNum,
        /// Why not.
        source: io::Error,
    },
    /// The tier, or a file of it, is not what it should be.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// What was to be moved here could not be read, or is not fit to be written. Nothing changed.
    #[error("{what}: cannot write {color}/{number}: {source}")]
    Source {
        /// The tier's folder.
        what: String,
        /// The log of the last record that was taken, or of the one that is wrong.
        color: Color,
        /// Its number.
        number: SeqNum,
        /// What is wrong.
        source: io::Error,
    },
    /// Writing failed, and it cannot be told what is durable. Final: the tier takes nothing any more.
    #[error("{what} failed and takes nothing any more: {source}. Check the disk, then start the replica again")]
    Failed {
        /// The file or folder.
        what: String,
        /// What the system said.
        source: io::Error,
    },
}

/// Why a tier, or a file of it, is refused. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum Refusal {
    /// A file that the manifest lists is not there.
    #[error("{file} is missing, and the manifest lists it. Bring it back, or {GIVE_UP}")]
    Missing {
        /// The file.
        file: String,
    },
    /// The folder has no manifest, and the store has records in SSD files.
    #[error(
        "{file} is missing, and the replica has records in SSD files: name the folder that they are in, as before (`flexlog up --ssd DIR`). If they are lost, {GIVE_UP}"
    )]
    Elsewhere {
        /// The manifest.
        file: String,
    },
    /// Files are archived, and no archive was named.
    #[error(
        "{file} lists files that are in an archive: name it as before (`--archive`, or `archive` under [storage] in the cluster's file). Nothing was changed"
    )]
    NoArchive {
        /// The manifest.
        file: String,
    },
    /// There are files, and no manifest.
    #[error("{folder} has files of records and no manifest: {file} is one. Bring the manifest back, or {GIVE_UP}")]
    NoManifest {
        /// The folder.
        folder: String,
        /// One of the files.
        file: String,
    },
    /// A file is shorter or longer than it was.
    #[error("{file} has {found} bytes and should have {wanted}. Bring the right one back, or {GIVE_UP}")]
    Length {
        /// The file.
        file: String,
        /// Its bytes.
        found: u64,
        /// Bytes that it should have.
        wanted: u64,
    },
    /// It was written by a newer program, most likely.
    #[error("{file} has {source}. It was left as it is")]
    Version {
        /// The file.
        file: String,
        /// Its version.
        source: UnknownVersion,
    },
    /// It belongs to another store.
    #[error("{file} belongs to the store {found}, not to {wanted}: choose the right folder")]
    OtherStore {
        /// The file.
        file: String,
        /// Its store.
        found: StoreId,
        /// The store that it should belong to.
        wanted: StoreId,
    },
    /// It is something else.
    #[error("{file} is not a file of a FlexLog store: it was left as it is. Choose another folder")]
    Foreign {
        /// The file.
        file: String,
    },
    /// Bytes that were durable are not as they were written.
    #[error("{file} is damaged at byte {offset}: {what}. To go on, {GIVE_UP}")]
    Damaged {
        /// The file.
        file: String,
        /// Where in it.
        offset: u64,
        /// What is wrong.
        what: &'static str,
    },
    /// It cannot be read.
    #[error("cannot read {file}: {source}{}", disk::advice(source))]
    Io {
        /// The file or folder.
        file: String,
        /// What the system said.
        source: io::Error,
    },
}

/// A write that failed: for want of space, or of descriptors, which others may give back; or for good.
pub(crate) fn write_error(what: String, source: io::Error) -> SsdError {
    let no_descriptor =
        [Errno::MFILE, Errno::NFILE].iter().any(|errno| source.raw_os_error() == Some(errno.raw_os_error()));
    if no_descriptor || crate::log::is_full(&source) {
        SsdError::Full { what, source }
    } else {
        SsdError::Failed { what, source }
    }
}
