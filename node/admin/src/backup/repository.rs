//! A backup repository: `backups/ID` are the manifests, and `packs/ID-RUN-COUNT` the packs.

use std::collections::BTreeMap;

use bytes::Bytes;
use flexlog_objects::{Location, Objects};

use super::manifest::{Chunk, Manifest, Pack, Summary};
use super::{Error, format};
use crate::snapshot::Records;

/// The folder or bucket prefix that holds backups.
#[derive(Clone, Debug)]
pub struct Repository(Objects);

pub(super) fn manifest_name(id: u64) -> String {
    format!("backups/{id:08}")
}

pub(super) fn pack_name(Pack(id, run, count): Pack) -> String {
    format!("packs/{id:08}-{run:016x}-{count:06}")
}

fn pack_named(name: &str) -> Option<Pack> {
    let mut parts = name.strip_prefix("packs/")?.split('-');
    let pack =
        Pack(parts.next()?.parse().ok()?, u64::from_str_radix(parts.next()?, 16).ok()?, parts.next()?.parse().ok()?);
    (pack_name(pack) == name).then_some(pack)
}

impl Repository {
    /// Nothing is read or made yet.
    ///
    /// # Errors
    /// A bucket's settings are not in the environment.
    pub fn open(location: &Location) -> Result<Self, Error> {
        Ok(Self(Objects::open(location)?))
    }

    pub(super) fn location(&self) -> &Location {
        self.0.location()
    }

    /// Runs calls that block on another thread. They are under way before this is awaited.
    pub(super) fn call<T: Send + 'static, F: FnOnce(&Objects) -> Result<T, Error> + Send + 'static>(
        &self,
        calls: F,
    ) -> impl Future<Output = Result<T, Error>> + use<T, F> {
        let objects = self.0.clone();
        let task = tokio::task::spawn_blocking(move || calls(&objects));
        async { task.await.map_err(|error| Error::Impossible(format!("a thread has failed, so try again: {error}")))? }
    }

    /// The ids of the backups, ascending.
    ///
    /// # Errors
    /// They cannot be listed.
    pub async fn ids(&self) -> Result<Vec<u64>, Error> {
        let id = |name: &str| name.strip_prefix("backups/")?.parse().ok().filter(|id| manifest_name(*id) == name);
        let listed = self.call(|objects| Ok(objects.list("backups/")?)).await?;
        let mut ids: Vec<u64> = listed.iter().filter_map(|object| id(&object.name)).collect();
        ids.sort_unstable();
        Ok(ids)
    }

    /// What the backup of this id says of itself.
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
        self.call(move |objects| {
            let (name, why) = (manifest_name(id), "it is not the manifest of this backup");
            let object = objects.describe(&name);
            let manifest = Manifest::from_body(format::open(&object, &objects.get(&name)?.into())?);
            manifest.filter(|manifest| manifest.summary.id == id).ok_or(Error::Damaged { object, why })
        })
        .await
    }

    /// The packs that are there, with their lengths.
    pub(super) async fn packs(&self) -> Result<BTreeMap<Pack, u64>, Error> {
        let listed = self.call(|objects| Ok(objects.list("packs/")?)).await?;
        Ok(listed.iter().filter_map(|object| Some((pack_named(&object.name)?, object.len))).collect())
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

    /// Writes a new object, and reads it back.
    pub(super) fn create(&self, name: String, bytes: Vec<u8>) -> impl Future<Output = Result<(), Error>> + use<> {
        self.call(move |objects| {
            objects.put_new(&name, &bytes)?;
            if objects.get(&name)? == bytes {
                return Ok(());
            }
            objects.delete(&name)?;
            let object = objects.describe(&name);
            Err(Error::Impossible(format!("{object} was not read back as it was written: check its disk or service")))
        })
    }

    pub(super) async fn delete(&self, name: String) -> Result<(), Error> {
        self.call(move |objects| Ok(objects.delete(&name)?)).await
    }

    /// Reads all of a pack, and checks it and these chunks of it. Gives how many records they have.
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
