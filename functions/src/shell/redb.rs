//! The state store of a single process, in a redb file.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use async_trait::async_trait;
use flexlog_protocol::{SeqNum, disk};
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition};

use super::{host, stores};
use crate::core::{Cell, Store, StoreError};

const FORMAT: u64 = 1;
/// With the default of 1 GiB, the snapshots of parked calls would stay in memory. The page cache serves the rest.
const CACHE_BYTES: usize = 32 << 20;

/// The format and the floor.
const ABOUT: TableDefinition<&str, u64> = TableDefinition::new("flexlog-functions");
const CELLS: TableDefinition<(&str, &str), &[u8]> = TableDefinition::new("cells");
/// The cells that can be removed once they are below the floor, by expiry (0 if deleted), version, table and key.
const LEFTOVERS: TableDefinition<Leftover<'static>, ()> = TableDefinition::new("leftovers");

type Leftover<'a> = (u64, u64, u32, &'a str, &'a str);

/// A state store in a file, for one process at a time.
#[derive(Clone, Debug)]
pub struct Redb {
    database: Arc<Database>,
    name: Arc<str>,
}

/// A cell's stored form: value, sequence number, count and expiry.
type Encoded = (Option<String>, u64, u32, u64);

fn encode(cell: &Cell) -> Result<Vec<u8>, Failed> {
    let encoded: Encoded = (cell.value.clone(), cell.version.0.to_raw(), cell.version.1, cell.expires);
    postcard::to_allocvec(&encoded).map_err(|error| Failed(error.to_string()))
}

fn decode(bytes: &[u8]) -> Result<Cell, Failed> {
    let (value, number, count, expires): Encoded = postcard::from_bytes(bytes)
        .map_err(|error| Failed(format!("a cell is damaged ({error}): restore a backup of the file")))?;
    Ok(Cell { value, version: (SeqNum::from_raw(number), count), expires })
}

impl Redb {
    /// Opens the file, or creates it.
    ///
    /// # Errors
    /// The file cannot be opened, is in use by another process, or is not a state store. It is left unchanged.
    pub fn open(path: &Path) -> Result<Self, StoreError> {
        let name: Arc<str> = path.display().to_string().into();
        let database = open(path).map_err(|Failed(why)| StoreError { store: name.to_string(), why })?;
        Ok(Self { database: Arc::new(database), name })
    }

    /// Runs file operations on a blocking thread.
    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Database) -> Result<T, Failed> + Send + 'static,
    ) -> Result<T, StoreError> {
        let database = Arc::clone(&self.database);
        let done = tokio::task::spawn_blocking(move || work(&database)).await;
        let done = done.unwrap_or_else(|error| Err(Failed(error.to_string())));
        done.map_err(|Failed(why)| StoreError { store: self.name.to_string(), why })
    }
}

/// Creates the file under a temporary name, since one that a crash left incomplete would be refused from then on.
fn create(path: &Path) -> Result<(), Failed> {
    let failed = |error: std::io::Error| Failed(format!("cannot create it: {error}"));
    let mut new = path.as_os_str().to_owned();
    new.push(".new");
    match fs::remove_file(&new) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(failed(error)),
        _ => {}
    }
    let database = Database::create(&new)?;
    let write = database.begin_write()?;
    write.open_table(CELLS)?;
    write.open_table(LEFTOVERS)?;
    write.open_table(ABOUT)?.insert("format", FORMAT)?;
    write.commit()?;
    drop(database);
    fs::rename(&new, path).map_err(failed)?;
    disk::sync_folder(path.parent().unwrap_or(Path::new(""))).map_err(failed)
}

/// Creates the file if it is missing or empty. Refuses another program's file without changing it.
fn open(path: &Path) -> Result<Database, Failed> {
    if fs::metadata(path).map_or(true, |file| file.len() == 0) {
        create(path)?;
    }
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
            redb::Error::PreviousIo => "an earlier write failed: check the disk and its free space, and restart",
            _ => return Self(error.to_string()),
        };
        Self(format!("{next} ({error})"))
    }
}

fn floor(about: &impl ReadableTable<&'static str, u64>) -> Result<SeqNum, Failed> {
    Ok(about.get("floor")?.map_or(SeqNum::MIN, |floor| SeqNum::from_raw(floor.value())))
}

/// The tables of a write transaction.
struct Writing<'a> {
    cells: redb::Table<'a, (&'static str, &'static str), &'static [u8]>,
    leftovers: redb::Table<'a, Leftover<'static>, ()>,
}

impl<'a> Writing<'a> {
    fn new(write: &'a redb::WriteTransaction) -> Result<Self, Failed> {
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
        let read = || -> Result<_, Failed> {
            let read = self.database.begin_read()?;
            let cell = read.open_table(CELLS)?.get((table, key))?.map(|bytes| decode(bytes.value()));
            Ok((cell.transpose()?, floor(&read.open_table(ABOUT)?)?))
        };
        read().map_err(|Failed(why)| StoreError { store: self.name.to_string(), why })
    }

    async fn list(&self, table: &str, after: &str, limit: usize) -> Result<(Vec<(String, Cell)>, SeqNum), StoreError> {
        let (table, after) = (table.to_owned(), after.to_owned());
        self.blocking(move |database| {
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
        let (table, key) = (table.to_owned(), key.to_owned());
        self.blocking(move |database| {
            let write = database.begin_write()?;
            let is_below_floor = cell.version.0 < floor(&write.open_table(ABOUT)?)?;
            let is_written = !is_below_floor && Writing::new(&write)?.put_newer(&table, &key, &cell)?;
            if is_written {
                write.commit()?;
            }
            Ok(is_written)
        })
        .await
    }

    async fn advance(&self, from: SeqNum, to: SeqNum, cells: Vec<(String, String, Cell)>) -> Result<bool, StoreError> {
        let now = host::now();
        self.blocking(move |database| {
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
            write.commit()?;
            Ok(true)
        })
        .await
    }
}
