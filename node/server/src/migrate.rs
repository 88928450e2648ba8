//! Brings the metadata of any earlier release to [`BASE_LEVEL`] when a process starts.
//!
//! Every start does this before it opens a store, since an opening raises the store's version. So no server meets an
//! older cluster, and a process that must wait here leaves its data as it was. The previous release supports all that
//! is written, so its processes go on beside this one, and can replace it.
//!
//! No record is rewritten. SSD files of format 1 stay readable, and their stores convert them in the background.

use flexlog_tree_config::Metadata;
use flexlog_tree_config::level::{BASE_LEVEL, LEVEL};
use flexlog_tree_config::nodes::ROOT;
use flexlog_tree_config::operations;

#[cfg(feature = "raft")]
pub(crate) use self::cluster::migrate_cluster;
use crate::error::StartError;
use crate::logging;

/// Migrates metadata that no older process uses. Safe to repeat, also after a crash.
///
/// # Errors
/// A newer release has finalized the cluster, or the metadata cannot be read or written.
pub(crate) async fn migrate(metadata: &dyn Metadata) -> Result<(), StartError> {
    let level = read_level(metadata).await?;
    if level > LEVEL {
        return Err(StartError::Topology(format!(
            "{} has level {level}, and this program supports only up to level {LEVEL}. Nothing was changed: start the \
             newer program that finalized the cluster",
            metadata.describe()
        )));
    }
    operations::finalize(metadata, BASE_LEVEL).await?;
    if level < BASE_LEVEL {
        logging::info!(
            from = level,
            to = BASE_LEVEL,
            "raised the cluster's level; releases before 0.1.3 cannot run it"
        );
    }
    Ok(())
}

pub(crate) async fn read_level(metadata: &dyn Metadata) -> Result<u32, StartError> {
    Ok(operations::position(metadata, ROOT).await?.level())
}

#[cfg(feature = "raft")]
mod cluster {
    use std::collections::BTreeMap;
    use std::time::Duration;

    use flexlog_net::ConnectError;
    use futures::future::join_all;
    use tokio::time::{sleep, timeout};

    use super::*;
    use crate::clustered::retry;
    use crate::server::{Dialer, processes};

    /// A process that does not complete a handshake in this time counts as stopped.
    const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
    /// The pause between two checks for older processes.
    const CHECK_EVERY: Duration = Duration::from_secs(2);

    /// Like [`migrate`], in a cluster of several processes. It first waits until none runs that this one cannot talk to,
    /// since that would go on with metadata that it does not understand. `standbys` are those of a topology file.
    pub(crate) async fn migrate_cluster(
        metadata: &dyn Metadata,
        dialer: &Dialer,
        own_address: &str,
        standbys: Option<&BTreeMap<String, Vec<String>>>,
    ) -> Result<(), StartError> {
        loop {
            let level = retry(async || read_level(metadata).await).await?;
            dialer.key().observe_level(level);
            if level >= BASE_LEVEL {
                break;
            }
            let tree = retry(async || Ok(operations::tree(metadata).await?)).await?;
            let mut others = processes(&tree, standbys);
            others.remove(own_address);
            let refusals = join_all(others.iter().map(|(address, name)| refusal(dialer, address, name))).await;
            let refusals: Vec<String> = refusals.into_iter().flatten().collect();
            if refusals.is_empty() {
                break;
            }
            logging::warn!(
                "the upgrade waits, and has changed nothing: stop all processes of releases before 0.1.3. {}",
                refusals.join("; ")
            );
            sleep(CHECK_EVERY).await;
        }
        retry(async || migrate(metadata).await).await
    }

    /// Describes the process at `address` if it runs and the handshake fails for good, as with an older release.
    async fn refusal(dialer: &Dialer, address: &str, name: &str) -> Option<String> {
        match timeout(HANDSHAKE_TIMEOUT, dialer.dial(address)).await {
            Ok(Err(error @ ConnectError::Refused { .. })) if !error.is_retryable() => {
                Some(format!("'{name}' at {error}"))
            }
            _ => None,
        }
    }
}
