//! A replica's archive: the location of its objects in a bucket or folder, and the thread that uploads SSD files.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::ops::Range;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use flexlog_objects::{Environment, Error, Listed, Location, Objects, Settings};
use flexlog_protocol::backoff::Backoff;
use flexlog_protocol::{ClusterId, ReplicaId, StoreId};
use flexlog_storage_pm::Owner;
use flexlog_storage_pm::ssd::{Archive, Archiver, Archiving};

use crate::error::StartError;
use crate::logging;
use crate::options::{Options, SsdPlace};

/// The pause between two rounds. It doubles after each failed round, up to the maximum, because each failure may waste
/// an upload.
const PAUSE: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
/// Interval between repeats of the same warning.
const WARN_EVERY: Duration = Duration::from_secs(600);
/// Short, because the client can ask another replica.
const TIMEOUT: Duration = Duration::from_secs(4);
const READ_ATTEMPTS: u32 = 2;
/// Enough for an upload to survive throttled parts. A longer outage fails the round, which warns and is repeated.
const WRITE_ATTEMPTS: u32 = 6;
const CONCURRENT_DELETIONS: usize = 8;

/// The archive of all stores of a process.
pub struct Archives {
    objects: Objects,
    /// The same objects, with the retry policy for reads.
    reader: Objects,
}

fn open_objects(address: &str, attempts: u32) -> Result<Objects, Error> {
    let settings = Settings { timeout: TIMEOUT, attempts, ..Settings::from_env() };
    Objects::open_in(&Location::parse(address)?, &settings, &Environment::of_process())
}

fn prefix_of(Owner { cluster, replica }: Owner, store: StoreId) -> String {
    format!("{}/replica-{replica}/{}/", cluster.0, store.0)
}

/// The store that has an object of this name. `None` if no store of the cluster would write that name.
fn store_of(cluster: ClusterId, name: &str) -> Option<(ReplicaId, StoreId)> {
    let mut parts = name.split('/').skip(1);
    let replica = ReplicaId(parts.next()?.strip_prefix("replica-")?.parse().ok()?);
    let store = StoreId(parts.next()?.parse().ok()?);
    let id = name.strip_prefix(&prefix_of(Owner { cluster, replica }, store))?.strip_suffix(".ssd")?;
    id.parse::<u64>().is_ok().then_some((replica, store))
}

impl Archives {
    /// Opens an archive for an offline command, whose requests are retried for minutes. Sends no request.
    pub fn open(address: &str) -> Result<Self, Error> {
        let objects = open_objects(address, u32::MAX)?;
        Ok(Self { reader: objects.clone(), objects })
    }

    /// Sends no request, so an unreachable archive does not prevent a start.
    pub(crate) fn open_for_server(address: &str) -> Result<Self, Error> {
        Ok(Self { objects: open_objects(address, WRITE_ATTEMPTS)?, reader: open_objects(address, READ_ATTEMPTS)? })
    }

    /// Opens the archive that `options` name, if any.
    pub(crate) fn of(options: &Options) -> Result<Option<Self>, StartError> {
        let Some(address) = &options.archive else { return Ok(None) };
        if options.ssd == SsdPlace::Nowhere {
            let why =
                "only SSD files move to an archive, and they are turned off: leave out `--ssd none` or `--archive`";
            return Err(StartError::Archive(why.to_owned()));
        }
        Self::open_for_server(address).map(Some).map_err(|error| StartError::Archive(format!("the archive: {error}")))
    }

    /// The part of the archive that belongs to one store.
    pub fn of_store(&self, owner: Owner, store: StoreId) -> Arc<dyn Archive> {
        Arc::new(StoreArchive {
            objects: self.objects.clone(),
            reader: self.reader.clone(),
            prefix: prefix_of(owner, store),
        })
    }

    /// Deletes the objects of a retired store, and logs a failure. Blocks. After a rollback, a kept copy on another
    /// node may have the same replica id.
    #[cfg(feature = "raft")]
    pub(crate) fn delete_store(&self, owner: Owner, store: StoreId) {
        let listed = self.objects.list(&prefix_of(owner, store)).map_err(io::Error::from);
        if let Err(error) = listed.and_then(|objects| self.delete(&objects)) {
            let objects = self.describe_store(owner, store);
            logging::warn!(%error, objects, "a retired replica's objects stay; run `flexlog cluster prune-archive`");
        }
    }

    pub(crate) fn describe_store(&self, owner: Owner, store: StoreId) -> String {
        self.objects.describe(&prefix_of(owner, store))
    }

    /// The objects of each store of a cluster, or of `only` one. Blocks.
    pub(crate) fn list_stores(
        &self,
        cluster: ClusterId,
        only: Option<(ReplicaId, StoreId)>,
    ) -> io::Result<BTreeMap<(ReplicaId, StoreId), Vec<Listed>>> {
        let prefix = match only {
            Some((replica, store)) => prefix_of(Owner { cluster, replica }, store),
            None => format!("{}/", cluster.0),
        };
        let mut stores: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for object in self.reader.list(&prefix)? {
            if let Some(store) = store_of(cluster, &object.name) {
                stores.entry(store).or_default().push(object);
            }
        }
        Ok(stores)
    }

    /// Deletes objects, several at a time. Blocks.
    pub(crate) fn delete(&self, objects: &[Listed]) -> io::Result<()> {
        thread::scope(|scope| {
            let mut threads = Vec::new();
            for part in objects.chunks(objects.len().div_ceil(CONCURRENT_DELETIONS).max(1)) {
                let delete = move || part.iter().try_for_each(|object| self.objects.delete(&object.name));
                threads.push(thread::Builder::new().spawn_scoped(scope, delete)?);
            }
            for thread in threads {
                thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
            }
            Ok(())
        })
    }

    pub(crate) fn archiving(&self, options: &Options, owner: Owner, store: StoreId) -> Archiving {
        Archiving::new(self.of_store(owner, store), options.ssd_limit)
    }
}

#[derive(Debug)]
struct StoreArchive {
    objects: Objects,
    reader: Objects,
    prefix: String,
}

impl StoreArchive {
    fn key(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }
}

impl Archive for StoreArchive {
    fn put(&self, name: &str, from: &mut dyn Read) -> io::Result<()> {
        Ok(self.objects.put_from(&self.key(name), from).map(drop)?)
    }

    fn read(&self, name: &str, range: Range<u64>) -> io::Result<Vec<u8>> {
        Ok(self.reader.get_range(&self.key(name), range)?)
    }

    fn list(&self) -> io::Result<Vec<(String, u64)>> {
        let listed = self.objects.list(&self.prefix)?.into_iter();
        Ok(listed.filter_map(|object| Some((object.name.strip_prefix(&self.prefix)?.to_owned(), object.len))).collect())
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        Ok(self.objects.delete(&self.key(name))?)
    }

    fn describe(&self, name: &str) -> String {
        self.objects.describe(&self.key(name))
    }
}

/// Starts a replica's archiver thread. It ends after the store is closed and is not joined: it may be blocked on the
/// archive, and no longer changes the folder.
pub(crate) fn start(replica: ReplicaId, archiver: Archiver) -> Result<(), StartError> {
    let started = thread::Builder::new().name(format!("archive-{replica}")).spawn(move || run(replica, archiver));
    started.map(drop).map_err(|error| StartError::Thread(format!("the archive of replica {replica}: {error}")))
}

fn run(replica: ReplicaId, mut archiver: Archiver) {
    let mut failures = 0;
    let mut last_warned = None::<Instant>;
    while !archiver.is_stopped() {
        failures = if archiver.round() { 0 } else { failures + 1 };
        match archiver.warning() {
            Some(warning) if last_warned.is_none_or(|last_warned| last_warned.elapsed() >= WARN_EVERY) => {
                logging::warn!(%replica, "its archive: {warning}");
                last_warned = Some(Instant::now());
            }
            None if last_warned.take().is_some() => logging::warn!(%replica, "its archive works again"),
            _ => {}
        }
        thread::sleep(PAUSE.delay(failures));
    }
}

#[cfg(test)]
#[cfg(feature = "raft")]
mod tests {
    use uuid::Uuid;

    use super::*;

    #[test]
    fn deleting_a_store_spares_another_with_the_same_replica_id() {
        let folder = tempfile::tempdir().unwrap();
        let archives = Archives::open_for_server(folder.path().to_str().unwrap()).unwrap();
        let owner = Owner { cluster: ClusterId::default(), replica: ReplicaId(4) };
        let stores = [1, 2].map(|id| StoreId(Uuid::from_u128(id)));
        for store in stores {
            archives.of_store(owner, store).put("1.ssd", &mut b"records".as_slice()).unwrap();
        }
        archives.delete_store(owner, stores[0]);
        assert_eq!(stores.map(|store| archives.of_store(owner, store).list().unwrap().len()), [0, 1]);
    }
}
