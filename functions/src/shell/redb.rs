//! The store of one process: a file of redb.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use async_trait::async_trait;
use flexlog_protocol::{SeqNum, disk};
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition};

use super::{host, other_format};
use crate::core::{Cell, Store, StoreError};

const FORMAT: u64 = 1;

/// The format, and the floor.
const ABOUT: TableDefinition<&str, u64> = TableDefinition::new("flexlog-functions");
const CELLS: TableDefinition<(&str, &str), &[u8]> = TableDefinition::new("cells");
/// The cells that may go once the floor has passed them: from which time on (0 where they are deleted), version, table, key.
const LEFTOVERS: TableDefinition<Leftover<'static>, ()> = TableDefinition::new("leftovers");

type Leftover<'a> = (u64, u64, u32, &'a str, &'a str);

/// A store in a file, for one process at a time.
#[derive(Clone, Debug)]
pub struct Redb {
    database: Arc<Database>,
    what: Arc<str>,
}

/// A cell as it is written: value, number, count, expiry.
type Written = (Option<String>, u64, u32, u64);

fn encode(cell: &Cell) -> Result<Vec<u8>, Failed> {
    let written: Written = (cell.value.clone(), cell.version.0.to_raw(), cell.version.1, cell.expires);
    postcard::to_allocvec(&written).map_err(|error| Failed(error.to_string()))
}

fn decode(bytes: &[u8]) -> Result<Cell, Failed> {
    let (value, number, count, expires): Written = postcard::from_bytes(bytes)
        .map_err(|error| Failed(format!("a cell is damaged ({error}): put a backup of the file back")))?;
    Ok(Cell { value, version: (SeqNum::from_raw(number), count), expires })
}

impl Redb {
    /// Opens the file, or makes it.
    ///
    /// # Errors
    /// It cannot be opened, another process has it, or it is none of these stores: it is left as it is.
    pub fn open(path: &Path) -> Result<Self, StoreError> {
        let what: Arc<str> = path.display().to_string().into();
        let database = open(path).map_err(|Failed(why)| StoreError { store: what.to_string(), why })?;
        Ok(Self { database: Arc::new(database), what })
    }

    /// Works on the file without blocking other tasks.
    async fn on<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Database) -> Result<T, Failed> + Send + 'static,
    ) -> Result<T, StoreError> {
        let database = Arc::clone(&self.database);
        let done = tokio::task::spawn_blocking(move || work(&database)).await;
        let done = done.unwrap_or_else(|error| Err(Failed(error.to_string())));
        done.map_err(|Failed(why)| StoreError { store: self.what.to_string(), why })
    }
}

/// Makes a file under another name first: one that a crash left half made would be refused ever after.
fn make(path: &Path) -> Result<(), Failed> {
    let failed = |error: std::io::Error| Failed(format!("it cannot be made: {error}"));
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

/// Makes the file where there is none. Refuses what others made, without a change to it.
fn open(path: &Path) -> Result<Database, Failed> {
    if fs::metadata(path).map_or(true, |file| file.len() == 0) {
        make(path)?;
    }
    let database = Database::open(path)?;
    let format = match database.begin_read()?.open_table(ABOUT) {
        Ok(about) => about.get("format")?.map(|format| format.value()),
        Err(redb::TableError::Storage(error)) => return Err(error.into()),
        Err(_) => None,
    };
    match format {
        Some(FORMAT) => Ok(database),
        Some(other) => Err(Failed(other_format(other, FORMAT))),
        None => Err(Failed("it is a database of another program: name another file".to_owned())),
    }
}

struct Failed(String);

impl<E: Into<redb::Error>> From<E> for Failed {
    fn from(error: E) -> Self {
        let error = error.into();
        let next = match &error {
            redb::Error::DatabaseAlreadyOpen | redb::Error::LockProtocolMismatch => {
                "another process has it open: stop that one first, or use a store that several share"
            }
            redb::Error::Io(why) if why.kind() == ErrorKind::InvalidData => {
                "it is a file of another program: name another file"
            }
            redb::Error::Corrupted(_) => "put a backup of the file back",
            redb::Error::PreviousIo => "an earlier write failed: see that the disk has room and works, and start again",
            _ => return Self(error.to_string()),
        };
        Self(format!("{next} ({error})"))
    }
}

fn floor(about: &impl ReadableTable<&'static str, u64>) -> Result<SeqNum, Failed> {
    Ok(about.get("floor")?.map_or(SeqNum::MIN, |floor| SeqNum::from_raw(floor.value())))
}

/// The tables while they are written.
struct Writing<'a> {
    cells: redb::Table<'a, (&'static str, &'static str), &'static [u8]>,
    leftovers: redb::Table<'a, Leftover<'static>, ()>,
}

impl<'a> Writing<'a> {
    fn new(write: &'a redb::WriteTransaction) -> Result<Self, Failed> {
        Ok(Self { cells: write.open_table(CELLS)?, leftovers: write.open_table(LEFTOVERS)? })
    }

    /// Puts a cell if it is newer than what is there.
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

    /// Removes what is deleted or expired, and below the floor.
    fn forget(&mut self, floor: SeqNum, now: u64) -> Result<(), Failed> {
        let deleted = (0, 0, 0, "", "")..(0, floor.to_raw(), 0, "", "");
        let expired = (1, 0, 0, "", "")..(now, 0, 0, "", "");
        for range in [deleted, expired] {
            let mut gone = Vec::new();
            for entry in self.leftovers.range(range)? {
                let (at, _) = entry?;
                let (from, number, count, table, key) = at.value();
                if number < floor.to_raw() {
                    gone.push((from, number, count, table.to_owned(), key.to_owned()));
                }
            }
            for (from, number, count, table, key) in &gone {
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
        // In the page cache for all that is read often.
        let read = || -> Result<_, Failed> {
            let read = self.database.begin_read()?;
            let cell = read.open_table(CELLS)?.get((table, key))?.map(|bytes| decode(bytes.value()));
            Ok((cell.transpose()?, floor(&read.open_table(ABOUT)?)?))
        };
        read().map_err(|Failed(why)| StoreError { store: self.what.to_string(), why })
    }

    async fn list(&self, table: &str, after: &str, limit: usize) -> Result<(Vec<(String, Cell)>, SeqNum), StoreError> {
        let (table, after) = (table.to_owned(), after.to_owned());
        self.on(move |database| {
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
        self.on(move |database| {
            let write = database.begin_write()?;
            let is_late = cell.version.0 < floor(&write.open_table(ABOUT)?)?;
            let is_done = !is_late && Writing::new(&write)?.put_newer(&table, &key, &cell)?;
            if is_done {
                write.commit()?;
            }
            Ok(is_done)
        })
        .await
    }

    async fn advance(&self, from: SeqNum, to: SeqNum, cells: Vec<(String, String, Cell)>) -> Result<bool, StoreError> {
        let now = host::now();
        self.on(move |database| {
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
                writing.forget(to, now)?;
            }
            write.commit()?;
            Ok(true)
        })
        .await
    }
}
