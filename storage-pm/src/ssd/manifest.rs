//! The manifest: the list of the tier's files. It is replaced atomically as a whole.
//!
//! ```text
//! magic          0..8     "FLEXLOGM"
//! version        8..12    1; 2 while any file is archived
//! files         12..16    number of files
//! store         16..32
//! next id       32..40    no file has this id or one above it
//! each file
//!   id           0..8     ascending
//!   bytes        8..16
//!   records     16..24
//!   upto        24..32    the committed LSN that the records were moved at
//!   sources     32..36    number of sources
//!   archived    36..40    1 if the file is archived, else 0
//!   each source           generation u32 of a segment that they were moved from; padded to 8
//! zero           4        after the last file
//! crc            4        CRC32C over the preceding bytes
//! ```

use std::io;

use flexlog_protocol::checksum::crc32c;
use flexlog_protocol::{Lsn, StoreId, Versions};

use super::error::{Refusal, SsdError, write_error};
use super::folder::Folder;
use crate::layout::{u32_at, u64_at, uuid_at};

/// The manifest's name.
pub const MANIFEST: &str = "manifest";
const TEMPORARY: &str = "manifest.tmp";
/// The format versions that this code reads; it writes the oldest that can hold the contents. A store is not written to
/// before its manifest's version is known.
const VERSIONS: Versions = Versions::new(1, WITH_ARCHIVED);
const WITH_ARCHIVED: u32 = 2;
const MAGIC: [u8; 8] = *b"FLEXLOGM";
const HEAD: usize = 40;
const ROW: usize = 40;
const TAIL: usize = 8;
/// The maximum size of a manifest, enough for millions of files.
const MAX_BYTES: u64 = 1 << 30;

const _: () = assert!(HEAD == 8 + 4 + 4 + 16 + 8 && ROW == 4 * 8 + 4 + 4 && TAIL == 4 + 4);

/// A file's entry in the manifest.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FileMeta {
    /// The id, from which the name is derived. Ids are never reused.
    pub id: u64,
    /// The size in bytes.
    pub bytes: u64,
    /// The number of records.
    pub records: u64,
    /// The committed LSN that its records were moved at.
    pub upto: Lsn,
    /// Generations of the segments that they were moved from.
    pub sources: Vec<u32>,
    /// Its blocks are in the archive, and the folder has a stub of it.
    pub archived: bool,
}

/// The list of a tier's files.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Manifest {
    /// The store that it belongs to.
    pub store: StoreId,
    /// No file has this id or one above it.
    pub next_id: u64,
    /// The files, by id.
    pub files: Vec<FileMeta>,
}

impl Manifest {
    /// Whether any file is archived.
    #[must_use]
    pub fn has_archived(&self) -> bool {
        self.files.iter().any(|file| file.archived)
    }

    /// Encodes the manifest.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(HEAD + self.files.len() * (ROW + 8) + TAIL);
        bytes.extend_from_slice(&MAGIC);
        let version = if self.has_archived() { WITH_ARCHIVED } else { VERSIONS.oldest };
        bytes.extend_from_slice(&version.to_le_bytes());
        bytes.extend_from_slice(&(self.files.len() as u32).to_le_bytes());
        bytes.extend_from_slice(self.store.0.as_bytes());
        bytes.extend_from_slice(&self.next_id.to_le_bytes());
        for file in &self.files {
            let last = file.sources.len() as u64 | u64::from(file.archived) << 32;
            for word in [file.id, file.bytes, file.records, file.upto.0, last] {
                bytes.extend_from_slice(&word.to_le_bytes());
            }
            file.sources.iter().for_each(|source| bytes.extend_from_slice(&source.to_le_bytes()));
            bytes.resize(bytes.len().next_multiple_of(8), 0);
        }
        bytes.extend_from_slice(&[0; 4]);
        let crc = crc32c(&bytes);
        bytes.extend_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Decodes a manifest. `file` names it in messages.
    ///
    /// # Errors
    /// `Foreign`, `Version`, `OtherStore` and `Damaged`.
    pub fn decode(bytes: &[u8], store: StoreId, file: &str) -> Result<Self, Refusal> {
        let file = || file.to_owned();
        let damaged = |offset: usize, what| Refusal::Damaged { file: file(), offset: offset as u64, what };
        if bytes.len() < HEAD + TAIL {
            return Err(damaged(bytes.len(), "it is too short for a manifest"));
        }
        if bytes[..8] != MAGIC {
            return Err(Refusal::Foreign { file: file() });
        }
        // Every version ends with this checksum.
        let end = bytes.len() - 4;
        if u32_at(bytes, end) != crc32c(&bytes[..end]) {
            return Err(damaged(0, "its checksum does not match"));
        }
        VERSIONS.check(u32_at(bytes, 8)).map_err(|source| Refusal::Version { file: file(), source })?;
        let found = StoreId(uuid_at(bytes, 16));
        if found != store {
            return Err(Refusal::OtherStore { file: file(), found, wanted: store });
        }
        let next_id = u64_at(bytes, 32);
        let end = bytes.len() - TAIL;
        let mut files: Vec<FileMeta> = Vec::new();
        let mut at = HEAD;
        let max_archived_flag = u32::from(u32_at(bytes, 8) >= WITH_ARCHIVED);
        for _ in 0..u32_at(bytes, 12) {
            let bad = || damaged(at, "invalid file entry");
            let row = bytes[..end].get(at..at + ROW).ok_or_else(bad)?;
            let sources = u32_at(row, 32) as usize;
            let len = sources.checked_mul(4).map(|len| len.next_multiple_of(8)).ok_or_else(bad)?;
            let list = bytes[..end].get(at + ROW..).and_then(|rest| rest.get(..len)).ok_or_else(bad)?;
            let id = u64_at(row, 0);
            if u32_at(row, 36) > max_archived_flag || id >= next_id || files.last().is_some_and(|last| last.id >= id) {
                return Err(bad());
            }
            files.push(FileMeta {
                id,
                bytes: u64_at(row, 8),
                records: u64_at(row, 16),
                upto: Lsn(u64_at(row, 24)),
                sources: (0..sources).map(|nth| u32_at(list, 4 * nth)).collect(),
                archived: u32_at(row, 36) == 1,
            });
            at += ROW + len;
        }
        if at != end {
            return Err(damaged(at, "it has more bytes than files"));
        }
        Ok(Self { store, next_id, files })
    }

    /// Reads a folder's manifest, if it has one.
    ///
    /// # Errors
    /// As [`Manifest::decode`], and `Io`.
    pub(crate) fn load(folder: &dyn Folder, store: StoreId) -> Result<Option<Self>, Refusal> {
        let name = path(folder, MANIFEST);
        let io = |source| Refusal::Io { file: name.clone(), source };
        let file = match folder.open(MANIFEST) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(io(error)),
        };
        let len = file.len().map_err(io)?;
        if len > MAX_BYTES {
            return Err(Refusal::Damaged { file: name, offset: MAX_BYTES, what: "it is too long for a manifest" });
        }
        let mut bytes = vec![0; len as usize];
        file.read_at(0, &mut bytes).map_err(io)?;
        Self::decode(&bytes, store, &name).map(Some)
    }

    /// Durably replaces the folder's manifest.
    ///
    /// # Errors
    /// `Full`: the old manifest remains. `Failed`: either one may be durable.
    pub(crate) fn save(&self, folder: &dyn Folder) -> Result<(), SsdError> {
        let write = || {
            let mut file = folder.create(TEMPORARY)?;
            file.append(&self.encode())?;
            file.sync()?;
            folder.rename(TEMPORARY, MANIFEST)
        };
        if let Err(error) = write() {
            // If the removal fails, the next opening cleans up.
            let _ = folder.remove(TEMPORARY);
            return Err(write_error(path(folder, TEMPORARY), error));
        }
        folder.sync().map_err(|source| SsdError::Failed { what: folder.describe(), source })
    }
}

/// The full path of a file.
pub(crate) fn path(folder: &dyn Folder, name: &str) -> String {
    format!("{}/{name}", folder.describe())
}
