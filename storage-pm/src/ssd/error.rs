//! Errors of the SSD tier. Each names the file, the consequence, and the next step.

use std::io;

use flexlog_protocol::disk;
pub(crate) use flexlog_protocol::disk::space::lacks_descriptor;
use flexlog_protocol::media::GIVE_UP;
use flexlog_protocol::{Color, SeqNum, StoreId, UnknownVersion};

/// The reason why an operation on the tier failed.
#[derive(Debug, thiserror::Error)]
pub enum SsdError {
    /// The disk is full, or no file descriptor was free. Nothing changed; reads and trims still work.
    #[error("{what}: {}", describe_shortage(source))]
    Full {
        /// The file or folder.
        what: String,
        /// The operating system's error.
        source: io::Error,
    },
    /// This read failed, although others may succeed. Fetch the record from a peer.
    #[error("{file}: cannot read the record {color}/{number} at byte {offset}: {source}")]
    Io {
        /// The file.
        file: String,
        /// The byte offset in the file.
        offset: u64,
        /// The record's color.
        color: Color,
        /// The number, or the first one that may be affected.
        number: SeqNum,
        /// The exclusive end of the affected numbers.
        end: SeqNum,
        /// The operating system's error.
        source: io::Error,
    },
    /// The record is damaged. Fetch it from a peer.
    #[error("{file}: the record {color}/{number} at byte {offset} is damaged: its checksum does not match")]
    Damaged {
        /// The file.
        file: String,
        /// The byte offset in the file.
        offset: u64,
        /// The record's color.
        color: Color,
        /// The number, or the first one that may be affected.
        number: SeqNum,
        /// The exclusive end of the affected numbers.
        end: SeqNum,
    },
    /// The archive did not return the record, or no file descriptor was free. This does not imply damage.
    #[error(
        "the record {color}/{number} {}cannot be read now: {source}",
        if lacks_descriptor(source) { "" } else { "is archived, and " }
    )]
    Unavailable {
        /// The record's color.
        color: Color,
        /// The number, or the first one that may be affected.
        number: SeqNum,
        /// The exclusive end of the affected numbers.
        end: SeqNum,
        /// The archive's error.
        source: io::Error,
    },
    /// The tier or one of its files is invalid.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// A record to be added is unreadable or invalid. Nothing changed.
    #[error("{what}: cannot write {color}/{number}: {source}")]
    Source {
        /// The tier's folder.
        what: String,
        /// The color of the invalid record, or of the last one accepted.
        color: Color,
        /// Its number.
        number: SeqNum,
        /// The cause.
        source: io::Error,
    },
    /// A write failed, and it is unknown what is durable. This is final: the tier accepts no more writes.
    #[error("{what} failed and takes nothing any more: {source}. Check the disk, then start the replica again")]
    Failed {
        /// The file or folder.
        what: String,
        /// The operating system's error.
        source: io::Error,
    },
}

/// The reason why a tier or one of its files is refused. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum Refusal {
    /// A file that the manifest lists is missing.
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
    /// A file has the wrong length.
    #[error("{file} has {found} bytes and should have {wanted}. Bring the right one back, or {GIVE_UP}")]
    Length {
        /// The file.
        file: String,
        /// The actual length in bytes.
        found: u64,
        /// The expected length in bytes.
        wanted: u64,
    },
    /// The format version is unknown, most likely because a newer program wrote it.
    #[error("{file} has {source}. It was left as it is")]
    Version {
        /// The file.
        file: String,
        /// Its version.
        source: UnknownVersion,
    },
    /// The file belongs to another store.
    #[error("{file} belongs to the store {found}, not to {wanted}: choose the right folder")]
    OtherStore {
        /// The file.
        file: String,
        /// Its store.
        found: StoreId,
        /// The store that it should belong to.
        wanted: StoreId,
    },
    /// The file is not part of a FlexLog store.
    #[error("{file} is not a file of a FlexLog store: it was left as it is. Choose another folder")]
    Foreign {
        /// The file.
        file: String,
    },
    /// Durable bytes are damaged.
    #[error("{file} is damaged at byte {offset}: {what}. To go on, {GIVE_UP}")]
    Damaged {
        /// The file.
        file: String,
        /// The byte offset in the file.
        offset: u64,
        /// A description of the damage.
        what: &'static str,
    },
    /// The file cannot be read.
    #[error("cannot read {file}: {source}{}", disk::advice(source))]
    Io {
        /// The file or folder.
        file: String,
        /// The operating system's error.
        source: io::Error,
    },
}

fn describe_shortage(error: &io::Error) -> String {
    if lacks_descriptor(error) {
        format!("{error}: raise the limit on open files (`ulimit -n`, LimitNOFILE)")
    } else {
        format!("no space left ({error}): trim colors, or free space on this disk")
    }
}

/// Whether a read error says nothing about the stored bytes.
pub(crate) fn is_temporary(error: &io::Error) -> bool {
    lacks_descriptor(error) || super::archive::Unavailable::is(error)
}

/// Classifies a write error. A lack of space or file descriptors is temporary; any other error is final.
pub(crate) fn write_error(what: String, source: io::Error) -> SsdError {
    if lacks_descriptor(&source) || crate::log::is_full(&source) {
        SsdError::Full { what, source }
    } else {
        SsdError::Failed { what, source }
    }
}
