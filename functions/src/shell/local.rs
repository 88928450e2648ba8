//! An embedded log and a store in one folder, for a single worker.

use std::path::PathBuf;
use std::sync::Arc;

use flexlog_client::Client;
use flexlog_protocol::disk::private;
use flexlog_server::embedded::Embedded;

use super::functions::Resources;
use super::redb::Redb;
use crate::core::Store;

/// The worker reads old records about once, at its start, so a larger cache of the log would only take memory.
const CACHE_BYTES: u64 = 4 << 20;

type Opened = (Client, Arc<dyn Store>, Resources);

/// Opens the log and the store in `folder`, and creates them if they do not exist.
pub(super) async fn open(folder: PathBuf) -> Result<Opened, Box<dyn std::error::Error + Send + Sync>> {
    let builder = Embedded::builder(&folder).replicas(1).cache_bytes(CACHE_BYTES);
    let cluster = tokio::task::spawn_blocking(|| builder.start()).await??;
    let file = folder.join("functions.redb");
    let store = Redb::open(&file)?;
    if let Err(error) = private::tighten(&file) {
        tracing::warn!("{error}");
    }
    let client = Client::builder().connect_with(cluster.ready().connector.clone()).await?;
    Ok((client, Arc::new(store), Box::new(cluster)))
}
