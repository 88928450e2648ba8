//! A worker's copy of the state, in a redb file. A crash takes it back to an earlier record, and the log has the rest.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use flexlog_protocol::disk::{self, private};
use parking_lot::Mutex;
use redb::{Database, DatabaseError, Durability, ReadableDatabase, ReadableTable, TableDefinition};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::core::Cell;
use crate::core::log_store::{Cached, Cells, Commit, Entry, Failed, Sizes, State, Value, Version, full_key};
use crate::core::record::hash;

/// Part of a file's name, so a release never opens another's.
const FORMAT: u32 = 1;
const MEMORY_BYTES: usize = 32 << 20;
const CHECKSUM_BYTES: usize = 8;
/// The most workers of one application that share a folder.
const MAX_FILES: usize = 1024;

const STATE: TableDefinition<&str, &[u8]> = TableDefinition::new("state");
const CELLS: TableDefinition<&str, &[u8]> = TableDefinition::new("cells");
/// All keys, by the offset of their homes.
const HOMES: TableDefinition<(u64, &str), ()> = TableDefinition::new("homes");
/// The cells that can be removed once they are below the floor, by expiry (0 if deleted), version and key.
const LEFTOVERS: TableDefinition<Leftover<'static>, ()> = TableDefinition::new("leftovers");

type Leftover<'a> = (u64, u64, u32, &'a str);

fn leftover<'a>(key: &'a str, value: &Value) -> Option<Leftover<'a>> {
    let from = if value.json.is_none() { 0 } else { value.expires };
    (value.json.is_none() || from > 0).then_some((from, value.version.0, value.version.1, key))
}

/// redb verifies nothing on a read, and compaction would copy a damaged cell into the log.
fn checksum(key: &str, bytes: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let hash = blake3::Hasher::new().update(key.as_bytes()).update(bytes).finalize();
    std::array::from_fn(|index| hash.as_bytes()[index])
}

fn encode(key: &str, value: &impl Serialize) -> Result<Vec<u8>, Failed> {
    let mut bytes = postcard::to_vec(value)?;
    let sum = checksum(key, &bytes);
    bytes.extend(sum);
    Ok(bytes)
}

fn decode<T: DeserializeOwned>(key: &str, stored: &[u8]) -> Result<T, Failed> {
    match stored.split_last_chunk::<CHECKSUM_BYTES>() {
        Some((bytes, sum)) if *sum == checksum(key, bytes) => {
            postcard::from_bytes(bytes).map_err(|_| Failed("a value is malformed".to_owned()))
        }
        _ => Err(Failed("a checksum is wrong".to_owned())),
    }
}

fn read<T: DeserializeOwned>(
    table: &impl ReadableTable<&'static str, &'static [u8]>,
    key: &str,
) -> Result<Option<T>, Failed> {
    table.get(key)?.map(|stored| decode(key, stored.value())).transpose()
}

/// Names the file, and the next step, in a failure of `work`.
fn in_file<T>(path: &Path, work: impl FnOnce() -> Result<T, Failed>) -> Result<T, Failed> {
    work().map_err(|Failed(why)| {
        let path = path.display();
        Failed(format!("cannot use its cache {path}: {why}: free space, or delete the file and restart the worker"))
    })
}

/// Whether a name is that of a cache of any application and format: `HASH-vFORMAT-NTH.redb`.
fn is_cache_file(name: &str) -> bool {
    let parts = name.strip_suffix(".redb").and_then(|stem| stem.split_once("-v"));
    parts.is_some_and(|(hash, _)| hash.len() == 16 && u64::from_str_radix(hash, 16).is_ok())
}

fn open_file(path: &Path) -> Result<Database, DatabaseError> {
    private::open(path)?;
    Database::builder().set_cache_size(MEMORY_BYTES).create(path)
}

pub(super) struct Cache {
    /// `None` from a failure until the file is open again.
    database: Mutex<Option<Arc<Database>>>,
    path: Arc<Path>,
}

impl Cache {
    /// Opens the color's first file that no other worker has open. An unreadable one is replaced.
    pub fn open(folder: &Path, color: &str) -> Result<Self, Failed> {
        let unusable =
            |why: String| Failed(format!("cannot keep its cache in {}: {why}: name another folder", folder.display()));
        disk::make_folder(folder).map_err(|error| unusable(error.to_string()))?;
        if let Err(error) = private::tighten_entries(folder, is_cache_file) {
            tracing::warn!("{error}");
        }
        for nth in 0..MAX_FILES {
            let path = folder.join(format!("{:016x}-v{FORMAT}-{nth}.redb", hash(&[color]) as u64));
            let database = match open_file(&path) {
                Ok(database) => database,
                Err(DatabaseError::DatabaseAlreadyOpen | DatabaseError::LockProtocolMismatch) => continue,
                Err(error) => {
                    fs::remove_file(&path).map_err(|_| unusable(error.to_string()))?;
                    tracing::warn!(%error, path = %path.display(), "the state's cache is unreadable, and is replaced");
                    open_file(&path).map_err(|error| unusable(error.to_string()))?
                }
            };
            return Ok(Self { database: Mutex::new(Some(Arc::new(database))), path: path.into() });
        }
        Err(unusable(format!("{MAX_FILES} other workers use it")))
    }

    fn database(&self) -> Result<Arc<Database>, Failed> {
        self.database.lock().clone().ok_or_else(|| Failed("an earlier write has failed".to_owned()))
    }

    /// Opens the file again after an I/O error, such as a full disk, since redb refuses all writes until then. Like a
    /// crash, that takes the cache back to an earlier record.
    pub fn recover(&self) -> Result<(), Failed> {
        if self.database().is_ok_and(|database| database.begin_write().is_ok()) {
            return Ok(());
        }
        *self.database.lock() = None;
        let database = in_file(&self.path, || Ok(open_file(&self.path)?))?;
        *self.database.lock() = Some(Arc::new(database));
        Ok(())
    }

    /// Removes all cells.
    pub fn reset(&self, state: State) -> Result<(), Failed> {
        in_file(&self.path, || {
            let mut write = self.database()?.begin_write()?;
            write.set_quick_repair(true);
            write.delete_table(CELLS)?;
            write.delete_table(HOMES)?;
            write.delete_table(LEFTOVERS)?;
            Writing::new(&write)?;
            write.open_table(STATE)?.insert("", &*encode("", &state)?)?;
            Ok(write.commit()?)
        })
    }

    /// Applies records in one transaction. `decided` gets the nonce of each, and the outcomes of its puts.
    pub fn apply(
        &self,
        mut state: State,
        entries: &[Entry],
        is_durable: bool,
        mut decided: impl FnMut(u64, Option<Vec<bool>>),
    ) -> Result<State, Failed> {
        in_file(&self.path, || {
            let mut write = self.database()?.begin_write()?;
            if is_durable {
                // Or a start after a crash would read the whole file.
                write.set_quick_repair(true);
            } else {
                write.set_durability(Durability::None)?;
            }
            let mut writing = Writing::new(&write)?;
            for entry in entries {
                decided(entry.nonce, state.apply(&mut writing, entry)?);
            }
            drop(writing);
            write.open_table(STATE)?.insert("", &*encode("", &state)?)?;
            write.commit()?;
            Ok(state)
        })
    }

    /// Fails before the first [`Cache::reset`].
    pub fn snapshot(&self) -> Result<Snapshot, Failed> {
        in_file(&self.path, || {
            let transaction = self.database()?.begin_read()?;
            let state: Option<State> = read(&transaction.open_table(STATE)?, "")?;
            let state = state.ok_or_else(|| Failed("it has no position".to_owned()))?;
            Ok(Snapshot { state, transaction, path: Arc::clone(&self.path) })
        })
    }
}

/// The tables of a write transaction.
struct Writing<'a> {
    cells: redb::Table<'a, &'static str, &'static [u8]>,
    homes: redb::Table<'a, (u64, &'static str), ()>,
    leftovers: redb::Table<'a, Leftover<'static>, ()>,
}

impl<'a> Writing<'a> {
    fn new(write: &'a redb::WriteTransaction) -> Result<Self, Failed> {
        Ok(Self {
            cells: write.open_table(CELLS)?,
            homes: write.open_table(HOMES)?,
            leftovers: write.open_table(LEFTOVERS)?,
        })
    }
}

impl Cells for Writing<'_> {
    fn find(&self, key: &str) -> Result<Option<Cached>, Failed> {
        read(&self.cells, key)
    }

    fn replace(&mut self, key: &str, before: Option<&Cached>, after: Option<&Cached>) -> Result<(), Failed> {
        if let Some(before) = before {
            self.homes.remove((before.home.offset, key))?;
            if let Some(leftover) = leftover(key, &before.value) {
                self.leftovers.remove(leftover)?;
            }
        }
        let Some(after) = after else {
            self.cells.remove(key)?;
            return Ok(());
        };
        self.cells.insert(key, &*encode(key, after)?)?;
        self.homes.insert((after.home.offset, key), ())?;
        if let Some(leftover) = leftover(key, &after.value) {
            self.leftovers.insert(leftover, ())?;
        }
        Ok(())
    }
}

/// The cache as of one record.
pub(super) struct Snapshot {
    pub state: State,
    transaction: redb::ReadTransaction,
    path: Arc<Path>,
}

impl Snapshot {
    pub fn get(&self, key: &str) -> Result<Option<Cell>, Failed> {
        let cached: Option<Cached> = in_file(&self.path, || read(&self.transaction.open_table(CELLS)?, key))?;
        Ok(cached.map(|cached| cached.value.into_cell()))
    }

    pub fn list(&self, table: &str, after: &str, limit: usize) -> Result<Vec<(String, Cell)>, Failed> {
        let (prefix, first) = (full_key(table, ""), full_key(table, after));
        in_file(&self.path, || {
            let cells = self.transaction.open_table(CELLS)?;
            let mut found = Vec::new();
            for entry in cells.range(first.as_str()..)? {
                let (full, stored) = entry?;
                let Some(key) = full.value().strip_prefix(prefix.as_str()) else { break };
                if found.len() == limit {
                    break;
                }
                if key > after || after.is_empty() {
                    found.push((key.to_owned(), decode::<Cached>(full.value(), stored.value())?.value.into_cell()));
                }
            }
            Ok(found)
        })
    }

    /// Up to `limit` deleted cells and as many expired ones that are below `floor`.
    pub fn obsolete(&self, floor: u64, now: u64, limit: usize) -> Result<Vec<(String, Version)>, Failed> {
        in_file(&self.path, || {
            let leftovers = self.transaction.open_table(LEFTOVERS)?;
            let mut obsolete = Vec::new();
            let deleted = (0_u64, 0_u64, 0_u32, "")..(0, floor, 0, "");
            let expired = (1, 0, 0, "")..(now, 0, 0, "");
            for range in [deleted, expired] {
                for entry in leftovers.range(range)?.take(limit) {
                    let (at, _) = entry?;
                    let (_, number, count, key) = at.value();
                    if number < floor {
                        obsolete.push((key.to_owned(), (number, count)));
                    }
                }
            }
            Ok(obsolete)
        })
    }

    pub fn compaction(&self, sizes: Sizes) -> Result<Commit, Failed> {
        in_file(&self.path, || {
            let cells = self.transaction.open_table(CELLS)?;
            let homes = self.transaction.open_table(HOMES)?;
            let oldest = homes.iter()?.map(|entry| -> Result<(String, Cached), Failed> {
                let (at, _) = entry?;
                let (offset, key) = at.value();
                let cached: Option<Cached> = read(&cells, key)?;
                let cached = cached.filter(|cached| cached.home.offset == offset);
                Ok((key.to_owned(), cached.ok_or_else(|| Failed("its index is damaged".to_owned()))?))
            });
            self.state.compaction(oldest, sizes)
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;

    use super::*;
    use crate::shell::stores::full_disk;

    #[test]
    fn it_continues_after_a_full_disk() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let (database, is_full) = full_disk::open(file.path());
        let cache = Cache { database: Mutex::new(Some(Arc::new(database))), path: file.path().into() };
        let state = State::replaying(7, State::default().start);
        cache.reset(state).unwrap();
        for has_no_space in [true, false] {
            is_full.store(has_no_space, Ordering::Relaxed);
            assert!(cache.reset(State::default()).is_err());
        }
        cache.recover().unwrap();
        assert_eq!(cache.snapshot().unwrap().state, state);
        cache.reset(State::default()).unwrap();
    }
}
