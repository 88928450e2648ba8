//! Reads the state that a replica would recover, without opening its store.

use std::path::Path;
use std::sync::Arc;

use flexlog_protocol::media::Recovered;

use super::{Area, InspectError, ReadLock, Superblock};
use crate::codec::Checkpoint;
use crate::journal;
use crate::open::find_superblock;
use crate::recover::{Reader, RecoveryError};
use crate::replay::Replayed;
use crate::ssd::{DirFolder, Folder};
use crate::superblock::Found;

/// Reads the log in a replica's folder as an opening does, but writes nothing. `ssd` is the folder of its SSD files,
/// by default its subfolder `ssd`. It is needed only if the log has a journal.
///
/// # Errors
/// See [`InspectError`]; damage is `Io`.
pub fn recover(folder: &Path, ssd: Option<&Path>) -> Result<(Superblock, Recovered), InspectError> {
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
    let (mut checkpoint, mut pages) = (None, None);
    if let Some((_, Checkpoint { upto, journal, mut state, .. })) = found.checkpoint {
        if let Some(saved) = journal {
            let ssd: Arc<dyn Folder> = Arc::new(DirFolder::new(ssd.map_or_else(|| folder.join("ssd"), Path::to_owned)));
            let (bytes, reader) = journal::read(&ssd, &saved).map_err(|refusal| {
                io_error(std::io::Error::other(format!("{refusal}. If its SSD files are elsewhere, give --ssd")))
            })?;
            (state, pages) = ([&bytes, &state[..]].concat().into(), Some(reader));
        }
        checkpoint = Some((upto, state));
    }
    Ok((superblock, Recovered { fence, checkpoint, entries, committed, staged, marks, pages }))
}
