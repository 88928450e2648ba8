//! The steps of a start that the processes of a topology and the servers of a node share.

mod connector;

use std::time::{Duration, Instant};

use flexlog_protocol::api::Role;
use flexlog_protocol::{ClusterId, ReplicaId};
use flexlog_tree_config::operations::{self, OperationError, Tree};
use flexlog_tree_config::record::{ReplicaRecord, StoreState};
use flexlog_tree_config::{Metadata, Revision};
use uuid::Uuid;

pub(crate) use self::connector::{Connector, EarlyVoter};
use crate::access::secret::NodeKey;
use crate::context::Context;
use crate::error::{StartError, is_transient};
use crate::links::{Dial, Links, Peer};
use crate::logging;
use crate::options::Options;
use crate::rollback::{Rollback, is_missing};
use crate::server::{self, hello};
use crate::stores::{self, LocalReplicas, Sources, Stores};
use crate::transport::Transport;

/// Delay before a metadata operation is retried.
pub(crate) const RETRY_AFTER: Duration = Duration::from_millis(200);
/// Shorter waits are part of a normal start, as when the voters of a new cluster join.
const WARN_AFTER: Duration = Duration::from_secs(3);
/// Interval between warnings that the metadata is still unreachable.
const WARN_EVERY: Duration = Duration::from_secs(5);

/// Reads the tree, and a revision from which a watch delivers every later change.
pub(crate) async fn read_tree(metadata: &dyn Metadata) -> Result<(Revision, Tree), StartError> {
    retry(async || {
        let revision = server::revision(metadata).await.map_err(OperationError::Read)?;
        Ok((revision, operations::tree(metadata).await?))
    })
    .await
}

/// Opens the store of one replica, in the folder of `settings`.
pub(crate) async fn open_store(
    settings: &Options,
    context: &Context,
    id: ReplicaId,
    sources: Sources<'_>,
    cluster: ClusterId,
    tree: &Tree,
    rollback: &mut Rollback,
) -> Result<Stores, StartError> {
    let folder = &settings.directory;
    let missing = || StartError::Topology(format!("the metadata has no replica {id}"));
    let shard = tree.replica(id).and_then(|record| tree.shard(record.shard)).ok_or_else(missing)?;
    let new = ["area", "lock", "ssd"].map(|name| Some(folder.join(name)).filter(|path| is_missing(path)));
    let opened = retry(async || {
        let members = shard.view.members.len();
        let here = vec![(id, folder.clone())];
        let local = LocalReplicas { cluster, shard: shard.shard, members, here };
        let mut stores = stores::open(settings, context, sources, &[local]).await?.pop().unwrap_or_default();
        stores.damaged.pop().map_or(Ok(stores), |damaged| Err(damaged.error))
    })
    .await;
    // A store that the metadata never recorded belongs to no replica, so it is safe to remove.
    if opened.is_err() && operations::replica(sources.metadata, id).await.is_ok_and(|it| it.store == StoreState::Fresh)
    {
        rollback.add(new.into_iter().flatten());
    }
    opened
}

/// Retries `action` from the beginning while the metadata is unreachable or a change is in doubt. Processes start in
/// any order, and the one that stores the metadata may restart meanwhile.
pub(crate) async fn retry<T>(mut action: impl AsyncFnMut() -> Result<T, StartError>) -> Result<T, StartError> {
    let mut warn_at = Instant::now() + WARN_AFTER;
    loop {
        let error = match action().await {
            Err(StartError::Operation(error)) if is_transient(&error) => error,
            Err(StartError::Operation(error @ OperationError::BeingCreated)) => error,
            done => return done,
        };
        if Instant::now() >= warn_at {
            warn_at = Instant::now() + WARN_EVERY;
            logging::warn!(%error, "waiting for the metadata");
        }
        tokio::time::sleep(RETRY_AFTER).await;
    }
}

/// Creates the links to all other servers of the cluster. `here` lists the peers that this server is.
pub(crate) fn links(tree: &Tree, here: Vec<Peer>, transport: Transport, key: NodeKey, cluster: ClusterId) -> Links {
    let address = |record| server::address_of(record).to_owned();
    let positions = tree.positions.iter().map(|record| (Peer::Position(record.position), address(record)));
    let replica = |record: &ReplicaRecord| Some((Peer::Replica(record.replica), record.addresses.first()?.clone()));
    let dial: Dial = Box::new(move |address| {
        let transport = transport.clone();
        let key = key.clone();
        Box::pin(async move { transport.dial(&address, &hello(cluster, Role::Node), &key).await })
    });
    Links::new(Uuid::new_v4(), here, positions.chain(tree.replicas.iter().filter_map(replica)), dial)
}

#[cfg(test)]
mod tests {
    use flexlog_tree_config::{CommitError, ReadError};

    use super::*;

    fn unavailable_error() -> StartError {
        let unavailable = ReadError::Unavailable { what: "the metadata".to_owned(), why: "away".to_owned() };
        OperationError::Read(unavailable).into()
    }

    #[tokio::test]
    async fn a_start_retries_transient_metadata_errors_only() {
        let mut tried = 0;
        let mut action = async || {
            tried += 1;
            match tried {
                1 => Err(unavailable_error()),
                2 => {
                    let what = "the metadata".to_owned();
                    let why = "lost on the way".to_owned();
                    Err(OperationError::Commit(CommitError::Unknown { what, why }).into())
                }
                _ => Ok(tried),
            }
        };
        assert_eq!(retry(&mut action).await.unwrap(), 3);
        let refused = retry(async || Err::<(), _>(OperationError::Width(0).into())).await;
        assert!(matches!(refused, Err(StartError::Operation(OperationError::Width(0)))));
    }
}
