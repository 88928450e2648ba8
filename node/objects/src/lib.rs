//! Named objects in a folder or in a bucket of S3, GCS or Azure, behind one blocking API: [`Objects`].
//!
//! It relies on POSIX syncs and renames, or on a service whose reads and listings see every finished write. It promises
//! that a put is atomic, and durable when it returns. Requests have timeouts and limited retries, so every call ends.
//! No message contains a secret.
//!
//! A name is one or more parts joined by `/`. A part has ASCII letters, digits, `.`, `_`, `-` and `=`, and does not
//! begin with a dot. In a folder, one name cannot be both an object and the beginning (up to a `/`) of another.
//!
//! This crate is internal to FlexLog, and may change in any release.

#[cfg(feature = "s3")]
mod bucket;
mod error;
mod folder;
mod location;
mod settings;

use std::fmt::Debug;
use std::fs::File;
use std::io::Read;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use error::Failure;
pub use error::{Error, ErrorKind};
pub use location::{Location, Provider};
pub use settings::{Credentials, Environment, Settings};

/// An object in a list.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Listed {
    /// Its whole name, as [`Objects::get`] takes it.
    pub name: String,
    /// Its size in bytes.
    pub len: u64,
}

/// The operations of a folder or a bucket. Callers pass valid names and non-empty ranges.
trait Backend: Send + Sync + Debug {
    fn put(&self, name: &str, from: &mut dyn Read) -> Result<u64, Failure>;
    fn put_new(&self, name: &str, bytes: &[u8]) -> Result<(), Failure>;
    fn get(&self, name: &str) -> Result<Vec<u8>, Failure>;
    fn get_range(&self, name: &str, range: Range<u64>) -> Result<Vec<u8>, Failure>;
    fn len(&self, name: &str) -> Result<u64, Failure>;
    fn list(&self, prefix: &str) -> Result<Vec<Listed>, Failure>;
    fn delete(&self, name: &str) -> Result<(), Failure>;
}

#[cfg(feature = "s3")]
fn open_bucket(
    provider: Provider,
    name: &str,
    prefix: &str,
    settings: &Settings,
    env: &Environment,
) -> Result<Arc<dyn Backend>, Failure> {
    Ok(Arc::new(bucket::Bucket::new(provider, name, prefix, settings, env)?))
}

#[cfg(not(feature = "s3"))]
fn open_bucket(
    provider: Provider,
    _: &str,
    _: &str,
    _: &Settings,
    _: &Environment,
) -> Result<Arc<dyn Backend>, Failure> {
    Err(provider.not_built())
}

/// The objects at a [`Location`]. Clones share their connections.
///
/// Every call blocks its thread. Each can fail as [`ErrorKind::Transient`], [`ErrorKind::Refused`] or
/// [`ErrorKind::Invalid`]; the methods name the other kinds. A put or a delete that failed may still have happened.
#[derive(Clone, Debug)]
pub struct Objects {
    location: Arc<Location>,
    backend: Arc<dyn Backend>,
}

impl Objects {
    /// Opens `location` as the process's environment configures it. Creates nothing, and sends no request.
    ///
    /// # Errors
    /// `Invalid`: a bucket needs its provider's feature, credentials, and an endpoint that is a URL.
    pub fn open(location: &Location) -> Result<Self, Error> {
        Self::open_in(location, &Settings::from_env(), &Environment::of_process())
    }

    /// Opens `location` with `settings` alone, without roles or proxies.
    ///
    /// # Errors
    /// As [`Objects::open`].
    pub fn open_with(location: &Location, settings: &Settings) -> Result<Self, Error> {
        Self::open_in(location, settings, &Environment::default())
    }

    /// Opens `location` with `settings`, and takes roles, proxies and the other providers' credentials from `env`.
    ///
    /// # Errors
    /// As [`Objects::open`].
    pub fn open_in(location: &Location, settings: &Settings, env: &Environment) -> Result<Self, Error> {
        let backend: Arc<dyn Backend> = match location {
            Location::Folder(path) => Arc::new(folder::Folder::new(path.clone())),
            Location::Bucket { provider, bucket, prefix } => {
                open_bucket(*provider, bucket, prefix, settings, env).map_err(|failure| failure.of("use", location))?
            }
        };
        Ok(Self { location: Arc::new(location.clone()), backend })
    }

    /// Where the objects are.
    #[must_use]
    pub fn location(&self) -> &Location {
        &self.location
    }

    /// The full address of an object, for messages.
    #[must_use]
    pub fn describe(&self, name: &str) -> String {
        format!("{}/{name}", self.location.to_string().trim_end_matches('/'))
    }

    fn with<T>(&self, verb: &str, name: &str, job: impl FnOnce() -> Result<T, Failure>) -> Result<T, Error> {
        location::check_name(name).and_then(|()| job()).map_err(|failure| failure.of(verb, self.describe(name)))
    }

    /// Writes an object, replacing any that has this name.
    ///
    /// # Errors
    /// See [`Objects`].
    pub fn put(&self, name: &str, mut bytes: &[u8]) -> Result<(), Error> {
        self.put_from(name, &mut bytes).map(drop)
    }

    /// Like [`Objects::put`], but streams `from` and returns the number of bytes. Buffers at most 8 MiB, and more only
    /// for objects above 8 GiB.
    ///
    /// # Errors
    /// `Source`: `from` failed, and nothing was changed.
    pub fn put_from(&self, name: &str, from: &mut dyn Read) -> Result<u64, Error> {
        self.with("write", name, || self.backend.put(name, from))
    }

    /// As [`Objects::put_from`], from the file at `path`.
    ///
    /// # Errors
    /// `Source`: the file cannot be read.
    pub fn put_file(&self, name: &str, path: &Path) -> Result<u64, Error> {
        let mut file = File::open(path).map_err(|error| Failure::source(&error).of("read", path.display()))?;
        self.put_from(name, &mut file)
    }

    /// Writes an object unless the name is taken. Of concurrent callers one succeeds, provided that the service
    /// [supports it](Objects::probe_conditional_writes) and that their bytes differ: after a lost response, a caller
    /// recognizes its object by its content.
    ///
    /// # Errors
    /// `Exists`.
    pub fn put_new(&self, name: &str, bytes: &[u8]) -> Result<(), Error> {
        self.with("create", name, || self.backend.put_new(name, bytes))
    }

    /// Tests whether [`Objects::put_new`] works here: some services ignore or refuse its condition. In a bucket this
    /// writes a small object `probe-RANDOM`, and deletes it if it may.
    ///
    /// # Errors
    /// See [`Objects`].
    pub fn probe_conditional_writes(&self) -> Result<bool, Error> {
        if matches!(*self.location, Location::Folder(_)) {
            return Ok(true);
        }
        let name = format!("probe-{}", uuid::Uuid::new_v4());
        let is_supported = match self.put_new(&name, b"first").and_then(|()| self.put_new(&name, b"second")) {
            Ok(()) => false,
            Err(error) if error.kind() == ErrorKind::Exists => true,
            Err(error) if error.kind() == ErrorKind::Refused => self.put(&name, b"plain").map(|()| false)?,
            Err(error) => return Err(error),
        };
        // Credentials for backups often lack the right to delete.
        let _ = self.delete(&name);
        Ok(is_supported)
    }

    /// All bytes of an object. Read large ones in ranges.
    ///
    /// # Errors
    /// `Missing`.
    pub fn get(&self, name: &str) -> Result<Vec<u8>, Error> {
        self.with("read", name, || self.backend.get(name))
    }

    /// Reads exactly the bytes in `range`. An empty range sends no request.
    ///
    /// # Errors
    /// `Missing`, and `Short` where the object ends before the range does.
    pub fn get_range(&self, name: &str, range: Range<u64>) -> Result<Vec<u8>, Error> {
        self.with("read", name, || if range.is_empty() { Ok(Vec::new()) } else { self.backend.get_range(name, range) })
    }

    /// An object's size in bytes.
    ///
    /// # Errors
    /// `Missing`.
    pub fn len(&self, name: &str) -> Result<u64, Error> {
        self.with("get the size of", name, || self.backend.len(name))
    }

    /// Lists the objects whose names start with `prefix`, sorted by name. Invalid names are foreign, and left out.
    ///
    /// # Errors
    /// See [`Objects`]. A missing folder has no objects; a missing bucket is `Refused`.
    pub fn list(&self, prefix: &str) -> Result<Vec<Listed>, Error> {
        let listed = location::check_name(&format!("{prefix}x")).and_then(|()| self.backend.list(prefix));
        let mut listed = listed.map_err(|failure| failure.of("list", self.describe(prefix)))?;
        listed.retain(|object| object.name.starts_with(prefix) && location::check_name(&object.name).is_ok());
        listed.sort_unstable();
        Ok(listed)
    }

    /// Deletes an object, if it exists.
    ///
    /// # Errors
    /// See [`Objects`].
    pub fn delete(&self, name: &str) -> Result<(), Error> {
        self.with("delete", name, || self.backend.delete(name))
    }
}
