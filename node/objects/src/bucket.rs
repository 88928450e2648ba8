//! Objects as keys of a bucket, through `object_store`, which signs and retries requests and renews credentials.

mod provider;
mod response;
mod transport;
mod worker;

use std::error::Error;
use std::io::Read;
use std::ops::Range;
use std::sync::Arc;
use std::{fmt, iter};

use bytes::Bytes;
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::multipart::MultipartStore;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt, PutMode};

use crate::error::{ErrorKind, Failure};
use crate::location::Provider;
use crate::{Backend, Environment, Listed, Settings};
use worker::Worker;

/// The size of the first parts of an upload. It doubles every [`PARTS_PER_SIZE`] parts, since S3 takes only 10,000.
const PART_BYTES: u64 = 8 << 20;
const PARTS_PER_SIZE: usize = 1024;

trait BucketClient: ObjectStore + MultipartStore + PaginatedListStore {}

impl<T: ObjectStore + MultipartStore + PaginatedListStore> BucketClient for T {}

pub(crate) struct Bucket {
    store: Arc<dyn BucketClient>,
    provider: Provider,
    /// Empty, or ends with `/`.
    prefix: String,
    worker: Worker,
}

impl fmt::Debug for Bucket {
    // The store's own output may contain credentials.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Bucket({:?})", self.provider)
    }
}

impl Bucket {
    pub(crate) fn new(
        provider: Provider,
        bucket: &str,
        prefix: &str,
        settings: &Settings,
        env: &Environment,
    ) -> Result<Self, Failure> {
        let store = provider.open(bucket, settings, env)?;
        let prefix = if prefix.is_empty() { String::new() } else { format!("{prefix}/") };
        Ok(Self { store, provider, prefix, worker: Worker::start()? })
    }

    /// Runs one call of the store on the object `name`, with its retries.
    fn call<T, F>(&self, name: &str, call: impl FnOnce(Arc<dyn BucketClient>, Path) -> F) -> Result<T, Failure>
    where
        T: Send + 'static,
        F: Future<Output = object_store::Result<T>> + Send + 'static,
    {
        let path = Path::parse(format!("{}{name}", self.prefix));
        let path = path.map_err(|error| Failure::new(ErrorKind::Invalid, error, "Correct the prefix"))?;
        let outcome = self.worker.run(transport::as_one_call(call(self.store.clone(), path)))?;
        outcome.map_err(|error| match (transport_failure(&error), &error) {
            (Some(failure), _) => failure.clone(),
            (None, object_store::Error::NotFound { .. }) => Failure::missing(),
            (None, _) => Failure::new(ErrorKind::Refused, &error, "Check the endpoint and the credentials"),
        })
    }

    /// Uploads `part` and the rest of `from`, and completes the upload.
    fn put_parts(&self, name: &str, upload: &str, mut part: Bytes, from: &mut dyn Read) -> Result<u64, Failure> {
        let mut parts = Vec::new();
        let mut len = 0;
        while !part.is_empty() {
            len += part.len() as u64;
            let id = upload.to_owned();
            let index = parts.len();
            let uploaded =
                self.call(name, |store, path| async move { store.put_part(&path, &id, index, part.into()).await });
            parts.push(uploaded?);
            part = next_part(from, PART_BYTES << (parts.len() / PARTS_PER_SIZE))?;
        }
        let id = upload.to_owned();
        self.call(name, |store, path| async move { store.complete_multipart(&path, &id, parts).await })?;
        Ok(len)
    }
}

impl Backend for Bucket {
    fn put(&self, name: &str, from: &mut dyn Read) -> Result<u64, Failure> {
        let first = next_part(from, PART_BYTES)?;
        let len = first.len() as u64;
        if len < PART_BYTES {
            self.call(name, |store, path| async move { store.put(&path, first.into()).await })?;
            return Ok(len);
        }
        let id = self.call(name, |store, path| async move { store.create_multipart(&path).await })?;
        self.put_parts(name, &id, first, from).inspect_err(|_| {
            if self.call(name, |store, path| async move { store.abort_multipart(&path, &id).await }).is_err() {
                tracing::warn!(name, "parts of a failed upload may stay until a lifecycle rule removes them");
            }
        })
    }

    fn put_new(&self, name: &str, bytes: &[u8]) -> Result<(), Failure> {
        let body = Bytes::copy_from_slice(bytes);
        self.call(name, |store, path| async move {
            let Err(error) = store.put_opts(&path, body.clone().into(), PutMode::Create.into()).await else {
                return Ok(());
            };
            // An earlier attempt may have succeeded, with only its response lost.
            let exists = transport_failure(&error).is_some_and(|failure| failure.kind == ErrorKind::Exists);
            let is_own = exists && transport::was_retried() && store.get(&path).await?.bytes().await? == body;
            if is_own { Ok(()) } else { Err(error) }
        })
    }

    fn get(&self, name: &str) -> Result<Vec<u8>, Failure> {
        self.call(name, |store, path| async move { store.get(&path).await?.bytes().await }).map(Vec::from)
    }

    fn get_range(&self, name: &str, range: Range<u64>) -> Result<Vec<u8>, Failure> {
        self.call(name, |store, path| async move { store.get_range(&path, range).await }).map(Vec::from)
    }

    fn len(&self, name: &str) -> Result<u64, Failure> {
        match self.call(name, |store, path| async move { store.head(&path).await }) {
            Ok(object) => Ok(object.size),
            // The response to HEAD has no body, so it does not say whether the object or the bucket is missing.
            Err(failure) if failure.kind == ErrorKind::Refused => {
                Err(self.get_range(name, 0..1).err().unwrap_or(failure))
            }
            Err(failure) => Err(failure),
        }
    }

    fn list(&self, prefix: &str) -> Result<Vec<Listed>, Failure> {
        let mut listed = Vec::new();
        let mut token = None;
        loop {
            let prefix = format!("{}{prefix}", self.prefix);
            let options = PaginatedListOptions { page_token: token.clone(), ..PaginatedListOptions::default() };
            let page = self.call("", |store, _| async move { store.list_paginated(Some(&prefix), options).await })?;
            for object in page.result.objects {
                let name = object.location.as_ref().strip_prefix(&self.prefix);
                listed.extend(name.map(|name| Listed { name: name.to_owned(), len: object.size }));
            }
            match page.page_token.filter(|next| !next.is_empty()) {
                None => return Ok(listed),
                next if next == token => {
                    return Err(Failure::new(ErrorKind::Refused, "the service repeats a page", "Check the service"));
                }
                next => token = next,
            }
        }
    }

    fn delete(&self, name: &str) -> Result<(), Failure> {
        match self.call(name, |store, path| async move { store.delete(&path).await }) {
            Err(failure) if failure.kind != ErrorKind::Missing => Err(failure),
            _ => Ok(()),
        }
    }
}

/// The failure that the transport reported, which `object_store` wraps in errors of its own.
fn transport_failure<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a Failure> {
    iter::successors(Some(error), |&error| error.source()).find_map(|error| error.downcast_ref())
}

fn next_part(from: &mut dyn Read, limit: u64) -> Result<Bytes, Failure> {
    let mut part = Vec::new();
    from.take(limit).read_to_end(&mut part).map_err(|error| Failure::source(&error))?;
    Ok(part.into())
}
