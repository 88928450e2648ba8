//! Reads the state that a replica would recover, without opening its store.

use std::path::Path;

use flexlog_protocol::media::Recovered;

use super::{Area, InspectError, ReadLock, Superblock};
use crate::open::find_superblock;
use crate::recover::{Reader, RecoveryError};
use crate::replay::Replayed;
use crate::superblock::Found;

/// Reads the log in a replica's folder as an opening does, but writes nothing. The result has no records, and no
/// tags that are in a journal, so no SSD file is needed.
///
/// # Errors
/// See [`InspectError`]; damage is `Io`.
pub fn recover(folder: &Path) -> Result<(Superblock, Recovered), InspectError> {
    let area = Area::open(folder)?;
    let Some(_lock) = ReadLock::of(folder)? else { return Err(InspectError::InUse { path: folder.to_owned() }) };
    let io_error = |source| InspectError::Io { path: area.0.path.clone(), source };
    let damaged = |at| io_error(std::io::Error::other(format!("it is damaged at byte {at}: see `flexlog verify`")));
    let to_error = |problem| match problem {
        RecoveryError::Corrupt(at) => damaged(at),
        RecoveryError::Io(source) => io_error(source),
    };
    let superblock = match find_superblock(&area).map_err(io_error)? {
        Found::Superblock(superblock) => superblock,
        Found::Version(version) => return Err(io_error(std::io::Error::other(format!("it has {version}")))),
        Found::Nothing | Found::Foreign => return Err(InspectError::NotAReplica { path: folder.to_owned() }),
        Found::Damaged => return Err(damaged(0)),
    };
    let reader = Reader::new(&area, &superblock);
    let mut found = reader.find().map_err(to_error)?;
    let cached = std::mem::take(&mut found.cached);
    let Replayed { staged, staged_marks, numbered_marks: mut marks, entries, committed, fence, .. } =
        Replayed::of(&reader, &found, cached, None).map_err(to_error)?;
    marks.extend(staged_marks);
    marks.sort_unstable_by_key(|(token, _)| *token);
    let staged = staged.into_values().map(|(_, _, staged)| staged).collect();
    let checkpoint = found.checkpoint.map(|(_, checkpoint)| (checkpoint.upto, checkpoint.state));
    Ok((superblock, Recovered { fence, checkpoint, entries, committed, staged, marks }))
}
