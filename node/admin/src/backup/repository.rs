//! A backup repository: `backups/ID` are the manifests, and `packs/ID-RUN-COUNT` the packs.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use flexlog_objects::{Environment, ErrorKind, Listed, Location, Objects, Settings};
use flexlog_protocol::ClusterId;
use futures::{StreamExt, stream};

use super::manifest::{Chunk, Manifest, Pack, Summary};
use super::{Error, Taken, format};
use crate::snapshot::Records;

/// Small reads in flight at once.
const READS: usize = 16;

/// How new objects are written.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum WriteMode {
    /// The service refuses to overwrite an object.
    Conditional,
    /// It cannot do that, so the writer must own the name.
    Plain,
}

/// The folder or bucket prefix that holds backups.
#[derive(Clone, Debug)]
pub struct Repository(Objects);

pub(super) fn manifest_name(id: u64) -> String {
    format!("backups/{id:08}")
}

pub(super) fn pack_name(pack: Pack) -> String {
    format!("packs/{}", pack_key(pack))
}

pub(super) fn pack_key(Pack(id, run, count): Pack) -> String {
    format!("{id:08}-{run:016x}-{count:06}")
}

pub(super) fn pack_from_key(key: &str) -> Option<Pack> {
    let mut parts = key.split('-');
    let pack =
        Pack(parts.next()?.parse().ok()?, u64::from_str_radix(parts.next()?, 16).ok()?, parts.next()?.parse().ok()?);
    (pack_key(pack) == key).then_some(pack)
}

impl Repository {
    /// Opens a repository without reading or creating anything. Requests to a bucket are retried for minutes.
    ///
    /// # Errors
    /// A bucket's settings are not in the environment.
    pub fn open(location: &Location) -> Result<Self, Error> {
        let settings = Settings { attempts: u32::MAX, ..Settings::from_env() };
        Ok(Self(Objects::open_in(location, &settings, &Environment::of_process())?))
    }

    pub(super) fn location(&self) -> &Location {
        self.0.location()
    }

    /// Runs blocking calls on another thread. They start before the result is awaited.
    pub(super) fn call<T: Send + 'static, F: FnOnce(&Objects) -> Result<T, Error> + Send + 'static>(
        &self,
        calls: F,
    ) -> impl Future<Output = Result<T, Error>> + use<T, F> {
        let objects = self.0.clone();
        let task = tokio::task::spawn_blocking(move || calls(&objects));
        async { task.await.map_err(|error| Error::Impossible(format!("a thread has failed, so try again: {error}")))? }
    }

    pub(super) async fn list(&self, prefix: &str) -> Result<Vec<Listed>, Error> {
        let prefix = prefix.to_owned();
        self.call(move |objects| Ok(objects.list(&prefix)?)).await
    }

    pub(super) async fn probe_write_mode(&self) -> Result<WriteMode, Error> {
        let is_conditional = self.call(|objects| Ok(objects.probe_conditional_writes()?)).await?;
        Ok(if is_conditional { WriteMode::Conditional } else { WriteMode::Plain })
    }

    /// The clusters that have backups here. Reads only the start of each manifest, so it does not detect damage.
    ///
    /// # Errors
    /// The repository cannot be read.
    pub async fn clusters(&self) -> Result<BTreeSet<ClusterId>, Error> {
        let read = |id| self.call(move |objects| Ok(objects.get_range(&manifest_name(id), 0..Manifest::PREFIX_BYTES)?));
        let mut prefixes = stream::iter(self.ids().await?).map(read).buffer_unordered(READS);
        let mut clusters = BTreeSet::new();
        while let Some(prefix) = prefixes.next().await {
            match prefix {
                Err(error) if error.is_fault() => {}
                prefix => clusters.extend(Manifest::peek_cluster(&prefix?)),
            }
        }
        Ok(clusters)
    }

    /// A backup's summary, and the colors and records that it lacks.
    ///
    /// # Errors
    /// As [`Repository::summary`].
    pub async fn details(&self, id: u64) -> Result<Taken, Error> {
        Ok(self.manifest(id).await?.details())
    }

    /// The ids of the backups, ascending.
    ///
    /// # Errors
    /// They cannot be listed.
    pub async fn ids(&self) -> Result<Vec<u64>, Error> {
        let id = |name: &str| name.strip_prefix("backups/")?.parse().ok().filter(|id| manifest_name(*id) == name);
        let listed = self.list("backups/").await?;
        let mut ids: Vec<u64> = listed.iter().filter_map(|object| id(&object.name)).collect();
        ids.sort_unstable();
        Ok(ids)
    }

    /// Reads the summary of a backup.
    ///
    /// # Errors
    /// Its manifest is missing, damaged, or of a later release.
    pub async fn summary(&self, id: u64) -> Result<Summary, Error> {
        Ok(self.manifest(id).await?.summary)
    }

    /// The backup of this id, or the newest.
    pub(super) async fn chosen(&self, id: Option<u64>) -> Result<Manifest, Error> {
        let (ids, at) = (self.ids().await?, self.location());
        match id.or(ids.last().copied()) {
            Some(id) if ids.contains(&id) => self.manifest(id).await,
            Some(id) => Err(Error::Impossible(format!("{at} has no backup {id}: see `flexlog backup {at} --list`"))),
            None => Err(self.is_empty()),
        }
    }

    pub(super) fn is_empty(&self) -> Error {
        Error::Impossible(format!("{} has no backup: check the address", self.location()))
    }

    pub(super) async fn manifest(&self, id: u64) -> Result<Manifest, Error> {
        self.read_manifest(manifest_name(id), id).await
    }

    /// Reads the object `name`, a manifest or a checkpoint of backup `id`.
    pub(super) async fn read_manifest(&self, name: String, id: u64) -> Result<Manifest, Error> {
        self.call(move |objects| {
            let why = "it is not the manifest of this backup";
            let object = objects.describe(&name);
            let manifest = Manifest::from_body(format::open(&object, &objects.get(&name)?.into())?);
            manifest.filter(|manifest| manifest.summary.id == id).ok_or(Error::Damaged { object, why })
        })
        .await
    }

    /// The stored packs, with their sizes.
    pub(super) async fn packs(&self) -> Result<BTreeMap<Pack, u64>, Error> {
        let listed = self.list("packs/").await?;
        Ok(listed
            .iter()
            .filter_map(|object| Some((pack_from_key(object.name.strip_prefix("packs/")?)?, object.len)))
            .collect())
    }

    pub(super) fn describe(&self, pack: Pack) -> String {
        self.0.describe(&pack_name(pack))
    }

    pub(super) fn records(&self, chunk: Chunk) -> impl Future<Output = Result<Records, Error>> + use<> {
        self.call(move |objects| {
            let name = pack_name(chunk.pack);
            chunk.records(&objects.describe(&name), Some(objects.get_range(&name, chunk.range())?.into()))
        })
    }

    /// Writes a new object, and reads it back. Returns `false` if another writer's object has the name.
    pub(super) fn create(
        &self,
        name: String,
        bytes: Vec<u8>,
        mode: WriteMode,
    ) -> impl Future<Output = Result<bool, Error>> + use<> {
        self.call(move |objects| {
            let written = match mode {
                WriteMode::Conditional => objects.put_new(&name, &bytes),
                WriteMode::Plain => objects.put(&name, &bytes),
            };
            match written {
                Err(error) if error.kind() == ErrorKind::Exists => return Ok(false),
                written => written?,
            }
            let stored = objects.get(&name)?;
            if stored == bytes {
                return Ok(true);
            }
            let object = objects.describe(&name);
            // Other bytes with a valid checksum are another writer's, not a damaged copy of these.
            if !matches!(format::open(&object, &stored.into()), Err(Error::Damaged { .. })) {
                return Ok(false);
            }
            objects.delete(&name)?;
            Err(Error::Impossible(format!("{object} was not read back as it was written: check its disk or service")))
        })
    }

    pub(super) async fn delete(&self, name: String) -> Result<(), Error> {
        self.call(move |objects| Ok(objects.delete(&name)?)).await
    }

    /// Deletes a temporary object if possible. Credentials for backups often lack that right.
    pub(super) async fn discard(&self, name: String) {
        if let Err(error) = self.delete(name).await {
            tracing::debug!(%error, "cannot delete a temporary object");
        }
    }

    /// Reads a whole pack, and verifies it and these chunks. Returns their number of records.
    pub(super) async fn check(&self, pack: Pack, chunks: Vec<Chunk>) -> Result<u64, Error> {
        self.call(move |objects| {
            let name = pack_name(pack);
            let (address, object) = (objects.describe(&name), Bytes::from(objects.get(&name)?));
            format::open(&address, &object)?;
            let bytes = |chunk: &Chunk| object.get(chunk.offset as usize..chunk.range().end as usize);
            let records = |chunk| Chunk::records(chunk, &address, bytes(chunk).map(|bytes| object.slice_ref(bytes)));
            chunks.iter().map(|chunk| Ok(records(chunk)?.len() as u64)).sum()
        })
        .await
    }
}
