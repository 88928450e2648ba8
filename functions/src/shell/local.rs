//! An embedded log and a store in one folder, for a single worker.

use std::path::PathBuf;
use std::sync::Arc;

use flexlog_client::Client;
use flexlog_server::embedded::{Embedded, Options};

use super::functions::Resources;
use super::redb::Redb;
use crate::core::Store;

/// The worker reads old records about once, at its start, so a larger cache of the log would only take memory.
const CACHE_BYTES: u64 = 4 << 20;

type Opened = (Client, Arc<dyn Store>, Resources);

/// Opens the log and the store in `folder`, and creates them if they do not exist.
pub(super) async fn open(folder: PathBuf) -> Result<Opened, Box<dyn std::error::Error + Send + Sync>> {
    // A start reads the whole area, and each record in it takes memory. This high mark keeps the area small.
    let high_mark = Options::AUTO_HIGH_MARK;
    let options = Options { replicas: Some(1), high_mark, cache_bytes: CACHE_BYTES, ..Options::new(&folder) };
    let cluster = tokio::task::spawn_blocking(|| Embedded::start(options)).await??;
    let store = Redb::open(&folder.join("functions.redb"))?;
    let client = Client::builder().connect_with(cluster.ready().connector.clone()).await?;
    Ok((client, Arc::new(store), Box::new(cluster)))
}
