//! A cache's file: the core's saves, in order, in a redb table.

use std::fs::{DirBuilder, OpenOptions};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use flexlog_cache_core::client::{LoadError, Save};
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition, TableHandle};

use super::OpenError;

const SAVES: TableDefinition<u64, &[u8]> = TableDefinition::new("flexlog-cache");
/// The file is read only once.
const CACHE_BYTES: usize = 1 << 20;

pub(super) struct Disk {
    path: PathBuf,
    /// None after a failure: redb then accepts no writes until it is reopened.
    database: Option<Database>,
}

fn create(path: &Path) -> Result<Database, redb::Error> {
    let (mut folders, mut options) = (DirBuilder::new(), OpenOptions::new());
    // It has the user's data, and the secrets of the runs.
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut folders, 0o700);
    if let Some(folder) = path.parent() {
        folders.recursive(true).create(folder)?;
    }
    options.append(true).create(true).open(path)?;
    Ok(Database::builder().set_cache_size(CACHE_BYTES).create(path)?)
}

/// None if the file has other tables.
fn read(database: &mut Database) -> Result<Option<Vec<Vec<u8>>>, redb::Error> {
    // Otherwise a damaged page could hide the last saves.
    database.check_integrity()?;
    let read = database.begin_read()?;
    let tables: Vec<bool> = read.list_tables()?.map(|table| table.name() == SAVES.name()).collect();
    match tables[..] {
        [] => Ok(Some(Vec::new())),
        [true] => read.open_table(SAVES)?.iter()?.map(|save| Ok(Some(save?.1.value().to_vec()))).collect(),
        _ => Ok(None),
    }
}

impl Disk {
    /// Opens or creates the file, and reads its saves.
    pub(super) async fn open(path: PathBuf) -> Result<(Self, Vec<Vec<u8>>), OpenError> {
        let file = path.clone();
        let opening = move || create(&file).and_then(|mut database| Ok((read(&mut database)?, database)));
        let foreign = || "it is not a cache's file: name another".to_owned();
        let why = match tokio::task::spawn_blocking(opening).await {
            Ok(Ok((Some(saves), database))) => return Ok((Self { path, database: Some(database) }, saves)),
            Ok(Ok((None, _))) => foreign(),
            Ok(Err(redb::Error::DatabaseAlreadyOpen)) => return Err(OpenError::InUse(path)),
            Ok(Err(redb::Error::Io(error))) if error.kind() == ErrorKind::InvalidData => foreign(),
            Ok(Err(redb::Error::Io(error))) if error.kind() != ErrorKind::UnexpectedEof => {
                format!("it cannot be opened ({error}): name a file that this user may write")
            }
            Ok(Err(_)) | Err(_) => LoadError::Damaged.to_string(),
        };
        Err(OpenError::Disk { path, why })
    }

    /// Blocks until the save is synced.
    pub(super) fn save(&mut self, save: &Save) -> Result<(), String> {
        let database = self.database.take().map_or_else(|| create(&self.path), Ok);
        let written = database.and_then(|database| write(&database, save).map(|()| database));
        written.map(|database| self.database = Some(database)).map_err(|error| {
            format!("cannot write {} ({error}): check that its disk works and has free space", self.path.display())
        })
    }
}

fn write(database: &Database, save: &Save) -> Result<(), redb::Error> {
    let write = database.begin_write()?;
    if save.is_whole {
        write.delete_table(SAVES)?;
    }
    let mut table = write.open_table(SAVES)?;
    let next = table.last()?.map_or(0, |(last, _)| last.value() + 1);
    table.insert(next, save.bytes.as_slice())?;
    drop(table);
    Ok(write.commit()?)
}
