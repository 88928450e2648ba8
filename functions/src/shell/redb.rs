//! The state store of a single process, in a redb file.

use std::fs;
use std::io::ErrorKind;
use std::mem::take;
use std::path::Path;
use std::sync::{Arc, Weak};

use async_trait::async_trait;
use flexlog_protocol::{SeqNum, disk};
use parking_lot::{MappedRwLockReadGuard, Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition, WriteTransaction};
use tokio::sync::oneshot;

use super::{host, stores};
use crate::core::{Cell, Store, StoreError};

const FORMAT: u64 = 1;
/// With the default of 1 GiB, the snapshots of parked calls would stay in memory. The page cache serves the rest.
const CACHE_BYTES: usize = 32 << 20;
/// After a crash redb reads the whole file, unless the last commit has saved the allocator's state. That costs a second
/// sync, so only files above this size pay for it.
const FULL_REPAIR_BYTES: u64 = 128 << 20;

/// The format and the floor.
const ABOUT: TableDefinition<&str, u64> = TableDefinition::new("flexlog-functions");
const CELLS: TableDefinition<(&str, &str), &[u8]> = TableDefinition::new("cells");
/// The cells that can be removed once they are below the floor, by expiry (0 if deleted), version, table and key.
const LEFTOVERS: TableDefinition<Leftover<'static>, ()> = TableDefinition::new("leftovers");

type Leftover<'a> = (u64, u64, u32, &'a str, &'a str);

/// A state store in a file, for one process at a time.
#[derive(Clone, Debug)]
pub struct Redb {
    /// `None` from an I/O error until the file is open again.
    database: Arc<RwLock<Option<Database>>>,
    path: Arc<Path>,
    full_repair_bytes: u64,
    /// The batch that waits for its transaction, if there is one.
    next_batch: Arc<Mutex<Weak<Batch>>>,
}

/// Puts that share a transaction.
type Batch = Mutex<Vec<Put>>;

struct Put {
    table: String,
    key: String,
    cell: Cell,
    reply: oneshot::Sender<Result<bool, StoreError>>,
}

/// A cell's stored form: value, sequence number, count and expiry.
type Encoded = (Option<String>, u64, u32, u64);

fn encode(cell: &Cell) -> Result<Vec<u8>, Failed> {
    let encoded: Encoded = (cell.value.clone(), cell.version.0.to_raw(), cell.version.1, cell.expires);
    postcard::to_vec(&encoded).map_err(|error| Failed(error.to_string()))
}

fn decode(bytes: &[u8]) -> Result<Cell, Failed> {
    let (value, number, count, expires): Encoded = postcard::from_bytes(bytes)
        .map_err(|_| Failed("a cell is damaged: restore a backup of the file".to_owned()))?;
    Ok(Cell { value, version: (SeqNum::from_raw(number), count), expires })
}

impl Redb {
    /// Opens the file, or creates it.
    ///
    /// # Errors
    /// The file cannot be opened, is in use by another process, or is not a state store. It is left unchanged.
    pub fn open(path: &Path) -> Result<Self, StoreError> {
        let database = create_if_missing(path).and_then(|()| open(path));
        let database = database.map_err(|Failed(why)| StoreError { store: path.display().to_string(), why })?;
        Ok(Self {
            database: Arc::new(RwLock::new(Some(database))),
            path: path.into(),
            full_repair_bytes: FULL_REPAIR_BYTES,
            next_batch: Arc::default(),
        })
    }

    fn error(&self, Failed(why): Failed) -> StoreError {
        StoreError { store: self.path.display().to_string(), why }
    }

    /// Opens the file again if a failure has closed it.
    fn database(&self) -> Result<MappedRwLockReadGuard<'_, Database>, Failed> {
        let mut shared = self.database.read();
        if shared.is_none() {
            drop(shared);
            let mut exclusive = self.database.write();
            if exclusive.is_none() {
                *exclusive = Some(open(&self.path)?);
            }
            shared = RwLockWriteGuard::downgrade(exclusive);
        }
        RwLockReadGuard::try_map(shared, Option::as_ref).map_err(|_| Failed("the file is closed: try again".to_owned()))
    }

    /// Runs `work`, and closes the file after an I/O error, such as a full disk: redb refuses it until it is reopened.
    fn with_database<T>(&self, work: impl FnOnce(&Database) -> Result<T, Failed>) -> Result<T, StoreError> {
        let result = self.database().and_then(|database| work(&database));
        if result.is_err() {
            self.database.write().take_if(|database| database.begin_write().is_err());
        }
        result.map_err(|why| self.error(why))
    }

    fn commit(&self, mut write: WriteTransaction) -> Result<(), Failed> {
        let is_small = fs::metadata(&self.path).is_ok_and(|file| file.len() <= self.full_repair_bytes);
        write.set_quick_repair(!is_small);
        Ok(write.commit()?)
    }

    fn enqueue(&self, put: Put) {
        let mut next_batch = self.next_batch.lock();
        if let Some(batch) = next_batch.upgrade() {
            batch.lock().push(put);
            return;
        }
        let batch = Arc::new(Mutex::new(vec![put]));
        *next_batch = Arc::downgrade(&batch);
        let store = self.clone();
        tokio::task::spawn_blocking(move || store.write_batch(&batch));
    }

    fn write_batch(self, batch: &Batch) {
        let mut puts = None;
        let close_batch = || {
            *self.next_batch.lock() = Weak::new();
            take(&mut *batch.lock())
        };
        let outcomes = self.with_database(|database| {
            // The batch grows until the previous transaction ends.
            let write = database.begin_write()?;
            self.put_all(write, puts.insert(close_batch()))
        });
        let puts = puts.unwrap_or_else(close_batch);
        // A caller that has its reply may close the file, and open it again.
        drop(self);
        for (nth, put) in puts.into_iter().enumerate() {
            _ = put.reply.send(outcomes.as_ref().map(|outcomes| outcomes[nth]).map_err(StoreError::clone));
        }
    }

    fn put_all(&self, write: WriteTransaction, puts: &[Put]) -> Result<Vec<bool>, Failed> {
        let floor = floor(&write.open_table(ABOUT)?)?;
        let mut writing = Writing::new(&write)?;
        let mut outcomes = Vec::with_capacity(puts.len());
        for Put { table, key, cell, .. } in puts {
            outcomes.push(cell.version.0 >= floor && writing.put_newer(table, key, cell)?);
        }
        drop(writing);
        if outcomes.contains(&true) {
            self.commit(write)?;
        }
        Ok(outcomes)
    }

    /// Runs file operations on a blocking thread.
    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self, &Database) -> Result<T, Failed> + Send + 'static,
    ) -> Result<T, StoreError> {
        let store = self.clone();
        let done = tokio::task::spawn_blocking(move || store.with_database(|database| work(&store, database))).await;
        done.unwrap_or_else(|error| Err(self.error(Failed(error.to_string()))))
    }
}

/// Creates the file under a temporary name, since one that a crash left incomplete would be refused from then on.
fn create(path: &Path) -> Result<(), Failed> {
    let failed = |error: std::io::Error| Failed(format!("cannot create it: {error}"));
    let pending = disk::PendingFile::new(path).map_err(failed)?;
    let database = Database::create(pending.path())?;
    let write = database.begin_write()?;
    write.open_table(CELLS)?;
    write.open_table(LEFTOVERS)?;
    write.open_table(ABOUT)?.insert("format", FORMAT)?;
    write.commit()?;
    drop(database);
    pending.replace().map_err(failed)
}

/// An empty file counts as missing.
fn create_if_missing(path: &Path) -> Result<(), Failed> {
    if fs::metadata(path).is_ok_and(|file| file.len() > 0) { Ok(()) } else { create(path) }
}

/// Refuses another program's file without changing it.
fn open(path: &Path) -> Result<Database, Failed> {
    let database = Database::builder().set_cache_size(CACHE_BYTES).open(path)?;
    let format = match database.begin_read()?.open_table(ABOUT) {
        Ok(about) => about.get("format")?.map(|format| format.value()),
        Err(redb::TableError::Storage(error)) => return Err(error.into()),
        Err(_) => None,
    };
    match format {
        Some(FORMAT) => Ok(database),
        Some(other) => Err(Failed(stores::other_format(other, FORMAT))),
        None => Err(Failed("it is a database of another program: name another file".to_owned())),
    }
}

struct Failed(String);

impl<E: Into<redb::Error>> From<E> for Failed {
    fn from(error: E) -> Self {
        let error = error.into();
        let next = match &error {
            redb::Error::DatabaseAlreadyOpen | redb::Error::LockProtocolMismatch => {
                "another process has it open: stop that one first, or use a shared store"
            }
            redb::Error::Io(why) if why.kind() == ErrorKind::InvalidData => {
                "it is a file of another program: name another file"
            }
            redb::Error::Corrupted(_) => "restore a backup of the file",
            redb::Error::Io(why) if why.kind() == ErrorKind::StorageFull => "free space on its disk",
            redb::Error::PreviousIo => "an earlier operation failed: check the disk and its free space",
            _ => return Self(error.to_string()),
        };
        Self(format!("{next} ({error})"))
    }
}

fn floor(about: &impl ReadableTable<&'static str, u64>) -> Result<SeqNum, Failed> {
    Ok(about.get("floor")?.map_or(SeqNum::MIN, |floor| SeqNum::from_raw(floor.value())))
}

fn read_cell(database: &Database, table: &str, key: &str) -> Result<(Option<Cell>, SeqNum), Failed> {
    let read = database.begin_read()?;
    let cell = read.open_table(CELLS)?.get((table, key))?.map(|bytes| decode(bytes.value()));
    Ok((cell.transpose()?, floor(&read.open_table(ABOUT)?)?))
}

/// The tables of a write transaction.
struct Writing<'a> {
    cells: redb::Table<'a, (&'static str, &'static str), &'static [u8]>,
    leftovers: redb::Table<'a, Leftover<'static>, ()>,
}

impl<'a> Writing<'a> {
    fn new(write: &'a WriteTransaction) -> Result<Self, Failed> {
        Ok(Self { cells: write.open_table(CELLS)?, leftovers: write.open_table(LEFTOVERS)? })
    }

    /// Writes a cell if it is newer than the stored one.
    fn put_newer(&mut self, table: &str, key: &str, cell: &Cell) -> Result<bool, Failed> {
        let before = self.cells.get((table, key))?.map(|bytes| decode(bytes.value())).transpose()?;
        if let Some(before) = before {
            if before.version >= cell.version {
                return Ok(false);
            }
            if let Some(leftover) = leftover(table, key, &before) {
                self.leftovers.remove(leftover)?;
            }
        }
        self.cells.insert((table, key), &*encode(cell)?)?;
        if let Some(leftover) = leftover(table, key, cell) {
            self.leftovers.insert(leftover, ())?;
        }
        Ok(true)
    }

    /// Removes up to `limit` deleted cells and as many expired ones, if they are below the floor.
    fn remove_obsolete(&mut self, floor: SeqNum, now: u64, limit: usize) -> Result<(), Failed> {
        let deleted = (0, 0, 0, "", "")..(0, floor.to_raw(), 0, "", "");
        let expired = (1, 0, 0, "", "")..(now, 0, 0, "", "");
        for range in [deleted, expired] {
            let mut obsolete = Vec::new();
            for entry in self.leftovers.range(range)?.take(limit) {
                let (at, _) = entry?;
                let (from, number, count, table, key) = at.value();
                if number < floor.to_raw() {
                    obsolete.push((from, number, count, table.to_owned(), key.to_owned()));
                }
            }
            for (from, number, count, table, key) in &obsolete {
                self.cells.remove((&**table, &**key))?;
                self.leftovers.remove((*from, *number, *count, &**table, &**key))?;
            }
        }
        Ok(())
    }
}

fn leftover<'a>(table: &'a str, key: &'a str, cell: &Cell) -> Option<Leftover<'a>> {
    let from = if cell.value.is_none() { 0 } else { cell.expires };
    let (number, count) = cell.version;
    (cell.value.is_none() || from > 0).then_some((from, number.to_raw(), count, table, key))
}

#[async_trait]
impl Store for Redb {
    async fn get(&self, table: &str, key: &str) -> Result<(Option<Cell>, SeqNum), StoreError> {
        // No blocking thread: cells that are read often are in the page cache.
        let found = self.database.try_read().and_then(|database| read_cell(database.as_ref()?, table, key).ok());
        if let Some(found) = found {
            return Ok(found);
        }
        let (table, key) = (table.to_owned(), key.to_owned());
        self.blocking(move |_, database| read_cell(database, &table, &key)).await
    }

    async fn list(&self, table: &str, after: &str, limit: usize) -> Result<(Vec<(String, Cell)>, SeqNum), StoreError> {
        let (table, after) = (table.to_owned(), after.to_owned());
        self.blocking(move |_, database| {
            let read = database.begin_read()?;
            let mut found = Vec::new();
            for entry in read.open_table(CELLS)?.range((&*table, &*after)..)? {
                let (at, bytes) = entry?;
                let (of, key) = at.value();
                if of != table || found.len() == limit {
                    break;
                }
                if key > &*after || after.is_empty() {
                    found.push((key.to_owned(), decode(bytes.value())?));
                }
            }
            Ok((found, floor(&read.open_table(ABOUT)?)?))
        })
        .await
    }

    async fn put(&self, table: &str, key: &str, cell: Cell) -> Result<bool, StoreError> {
        let (reply, replied) = oneshot::channel();
        self.enqueue(Put { table: table.to_owned(), key: key.to_owned(), cell, reply });
        replied.await.map_err(|_| self.error(Failed("a write was interrupted: repeat it".to_owned())))?
    }

    async fn advance(&self, from: SeqNum, to: SeqNum, cells: Vec<(String, String, Cell)>) -> Result<bool, StoreError> {
        let now = host::now();
        self.blocking(move |store, database| {
            let write = database.begin_write()?;
            {
                let mut about = write.open_table(ABOUT)?;
                if floor(&about)? != from {
                    return Ok(false);
                }
                about.insert("floor", to.to_raw())?;
                let mut writing = Writing::new(&write)?;
                for (table, key, cell) in &cells {
                    writing.put_newer(table, key, cell)?;
                }
                writing.remove_obsolete(to, now, stores::removal_limit(cells.len()))?;
            }
            store.commit(write)?;
            Ok(true)
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;

    use futures::FutureExt;
    use futures::future::join_all;

    use super::*;

    fn cell(count: u32) -> Cell {
        Cell { value: Some("1".to_owned()), version: (SeqNum::MIN, count), expires: 0 }
    }

    #[tokio::test]
    async fn only_a_small_file_is_read_whole_after_a_crash() {
        let folder = tempfile::tempdir().unwrap();
        let (path, copy) = (folder.path().join("store"), folder.path().join("copy"));
        let needs_repair = || {
            fs::copy(&path, &copy).unwrap();
            Database::builder().set_repair_callback(redb::RepairSession::abort).open(&copy).is_err()
        };
        let mut store = Redb::open(&path).unwrap();
        assert_eq!(store.put("t", "a", cell(1)).await, Ok(true));
        assert!(needs_repair());
        store.full_repair_bytes = 0;
        assert_eq!(store.put("t", "a", cell(2)).await, Ok(true));
        assert!(!needs_repair());
        assert_eq!(store.advance(SeqNum::MIN, SeqNum::MIN.above(), Vec::new()).await, Ok(true));
        assert!(!needs_repair());
    }

    #[tokio::test]
    async fn the_store_continues_after_a_full_disk() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("store");
        let store = Redb::open(&path).unwrap();
        let fill_disk = || {
            *store.database.write() = None;
            let (database, is_full) = stores::full_disk::open(&path);
            is_full.store(true, Ordering::Relaxed);
            *store.database.write() = Some(database);
        };
        assert_eq!(store.put("t", "a", cell(1)).await, Ok(true));
        fill_disk();
        assert!(store.put("t", "a", cell(2)).await.is_err());
        assert_eq!(store.get("t", "a").await, Ok((Some(cell(1)), SeqNum::MIN)));
        fill_disk();
        assert!(store.advance(SeqNum::MIN, SeqNum::MIN.above(), Vec::new()).await.is_err());
        assert_eq!(store.put("t", "a", cell(2)).await, Ok(true));
    }

    #[tokio::test]
    async fn waiting_puts_share_a_transaction() {
        let folder = tempfile::tempdir().unwrap();
        let store = Redb::open(&folder.path().join("store")).unwrap();
        let previous = store.database.read().as_ref().unwrap().begin_write().unwrap();
        let mut puts = [2, 1, 3].map(|count| store.put("t", "a", cell(count)));
        for put in &mut puts {
            assert_eq!(put.now_or_never(), None);
        }
        assert_eq!(store.next_batch.lock().upgrade().unwrap().lock().len(), 3);
        drop(previous);
        assert_eq!(join_all(puts).await, [Ok(true), Ok(false), Ok(true)]);
    }
}
