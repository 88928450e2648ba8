//! What `flexlog up` and the tests need beyond the [`Builder`].

use std::thread;

pub use super::lost::LostShard;
pub use super::security::Security;
use super::{Builder, DEFAULT_REPLICAS, Ready, StartError, folder, run_boxed};
use crate::context::Context;
use crate::options::Options;
use crate::stores;

/// The most shards that [`suitable_shards`] suggests, because a cluster can grow but never shrink.
const MAX_SUITABLE_SHARDS: u64 = 8;

/// The suggested [`Options::shards`] for this machine: half its cores, at most 8, and no more than fit on the file
/// system when all areas are full, but at least 1. `None` if the folder already holds a cluster.
#[must_use]
pub fn suitable_shards(options: &Options) -> Option<u32> {
    let cores = thread::available_parallelism().map_or(1, |cores| cores.get() as u64);
    // The folder may not exist yet.
    let directory = std::path::absolute(&options.directory).ok()?;
    let free_bytes = directory.ancestors().find(|path| path.exists()).and_then(stores::free_bytes);
    folder::is_new(&options.directory).then(|| shards_for(options, cores, free_bytes))
}

fn shards_for(options: &Options, cores: u64, free_bytes: Option<u64>) -> u32 {
    let shard_bytes = options.area_limit.saturating_mul(options.replicas.unwrap_or(DEFAULT_REPLICAS).into());
    let max_by_space = free_bytes.and_then(|free| free.checked_div(shard_bytes)).unwrap_or(u64::MAX);
    // The other half is for clients, the kernel's network stack, and the threads that read and write files.
    (cores / 2).min(max_by_space).clamp(1, MAX_SUITABLE_SHARDS) as u32
}

/// A builder that starts from `options`, some of which it has no method for.
pub fn builder(options: Options) -> Builder {
    Builder::new(options)
}

/// Like [`Builder::run`], with the access mode and transport from `security`.
///
/// # Errors
/// Those of [`Builder::run`].
pub async fn run(
    options: Options,
    context: Context,
    security: Security,
    ready: impl FnOnce(Ready),
    stopped: impl Future<Output = ()>,
) -> Result<(), StartError> {
    run_boxed(options, context, security, Box::new(ready), Box::pin(stopped)).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_folder_gets_half_the_cores_limited_by_disk_space() {
        let options = Options::new("data");
        assert_eq!([1, 2, 3, 4, 16, 128].map(|cores| shards_for(&options, cores, None)), [1, 1, 1, 2, 8, 8]);
        let with_gib = |options: &Options, gib: u64| shards_for(options, 16, Some(gib << 30));
        assert_eq!([0, 23, 24, 50, 1000].map(|gib| with_gib(&options, gib)), [1, 1, 2, 4, 8]);
        assert_eq!(with_gib(&Options { replicas: Some(1), area_limit: 1 << 30, ..options }, 5), 5);
    }

    #[test]
    fn a_folder_with_a_cluster_gets_no_default() {
        let folder = tempfile::tempdir().unwrap();
        let options = Options { replicas: Some(1), ..Options::new(folder.path().join("data")) };
        assert!(suitable_shards(&options).is_some());
        assert_eq!(builder(options.clone()).start().unwrap().ready().shards, 1);
        assert_eq!(suitable_shards(&options), None);
    }
}
