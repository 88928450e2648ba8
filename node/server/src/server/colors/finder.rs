//! Finds a color's record: in the metadata, or in the process's [`Mirror`].
//!
//! Only the metadata can say that a color is missing. The mirror may have a color that was deleted or moved since, so
//! each use of it has a guard:
//!
//! | use | guard |
//! |---|---|
//! | the name and the shards of an id | none, since they never change |
//! | an answer to a client while the metadata is late | the color's shard is asked whether it still serves the color |
//! | a replica's first request for a color | the mirror has every deletion that the replica may have forgotten |

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use flexlog_protocol::api::{Answer, Failure, ShardInfo};
use flexlog_protocol::{Color, ShardId};
use flexlog_tree_config::operations::{self, OperationError};
use flexlog_tree_config::{ColorName, ColorRecord, Key, Metadata, ReadError, Revision};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::sync::Semaphore;
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

use super::predecessor::ask_tail_at;
use crate::mirror::{LATE_AFTER, Mirror};
use crate::server::cluster::dialer::{DIAL_TIMEOUT, Dialer};

/// Delay of an answer that no shard has confirmed. This process may be the one that is cut off, and clients ask two
/// other nodes in this time.
const UNCONFIRMED_DELAY: Duration = Duration::from_millis(2500);
/// The most colors that shards are asked about at once. Each takes a connection to every member.
const MAX_CONFIRMATIONS: usize = 16;

type Found = Result<Option<ColorRecord>, OperationError>;

/// The ways to ask for a color.
#[derive(Clone)]
pub(crate) enum Query {
    Name(ColorName),
    /// By id, following moves.
    Current(Color),
}

impl Query {
    async fn ask(&self, metadata: &dyn Metadata, mirror: &Mirror) -> Found {
        match self {
            Self::Name(name) => {
                // A color keeps its name until it becomes a tombstone, so one read confirms the mirror's.
                if let Some(known) = mirror.named(name)
                    && let Some(record) = operations::color(metadata, known.color).await?
                    && !record.is_tombstone()
                {
                    return Ok(Some(record));
                }
                operations::find_color(metadata, name).await
            }
            Self::Current(color) => operations::locate(metadata, *color).await,
        }
    }

    fn look_in(&self, mirror: &Mirror) -> Option<ColorRecord> {
        match self {
            Self::Name(name) => mirror.named(name),
            Self::Current(color) => mirror.locate(*color),
        }
    }
}

/// A revision that has the tombstones of all colors that the replica had forgotten at some time.
#[derive(Clone, Copy)]
struct Fence {
    /// The value of `Engine::forgettings` at that time.
    forgettings: u64,
    revision: Revision,
}

/// One server's reader of color records.
pub(crate) struct Finder {
    metadata: Arc<dyn Metadata>,
    mirror: Arc<Mirror>,
    /// `None` in a single-process cluster.
    dialer: Option<Dialer>,
    confirmations: Arc<Semaphore>,
    fence: Cell<Option<Fence>>,
}

impl Finder {
    pub(crate) fn new(metadata: &Arc<dyn Metadata>, mirror: &Arc<Mirror>, dialer: Option<&Dialer>) -> Self {
        Self {
            metadata: Arc::clone(metadata),
            mirror: Arc::clone(mirror),
            dialer: dialer.cloned(),
            confirmations: Arc::new(Semaphore::new(MAX_CONFIRMATIONS)),
            fence: Cell::new(None),
        }
    }

    /// `None` in a single-process cluster.
    pub(crate) fn mirror(&self) -> Option<&Mirror> {
        self.dialer.is_some().then_some(&*self.mirror)
    }

    /// A record of which only the name and the shards may be used.
    pub(crate) async fn any_version(&self, color: Color) -> Found {
        match self.mirror.color(color) {
            Some(record) => Ok(Some(record)),
            None => operations::color(&*self.metadata, color).await,
        }
    }

    /// A record for a client.
    pub(crate) async fn for_client(&self, query: Query, shard_info: impl Fn(ShardId) -> Option<ShardInfo>) -> Found {
        let confirmed = async {
            let record = query.look_in(&self.mirror)?;
            // A deletion is final.
            if record.is_tombstone() {
                return Some(record);
            }
            let shards: Vec<ShardInfo> = record.shards.iter().copied().map(shard_info).collect::<Option<_>>()?;
            let shard = shards.into_iter().next()?;
            let is_usable = tokio::select! {
                biased;
                () = self.mirror.on_time() => false,
                Some(is_served) = self.is_served(shard, record.color) => is_served,
                () = sleep(UNCONFIRMED_DELAY) => true,
            };
            // The mirror may have learned of a deletion, a move or new labels during the wait.
            query.look_in(&self.mirror).filter(|current| is_usable && current.color == record.color)
        };
        self.find(&query, confirmed).await
    }

    /// Where a color is now. A client asks that after a refusal, and takes its own id in the answer to mean that the
    /// color was deleted. So the mirror answers only if it has the move or the deletion.
    pub(crate) async fn locate(&self, color: Color) -> Found {
        let changed = async { self.mirror.locate(color).filter(|it| it.color != color || it.is_tombstone()) };
        self.find(&Query::Current(color), changed).await
    }

    /// The record of a color that the replica has no state of. If the replica has forgotten the color, an older record
    /// would create it anew (I21). Also returns whether the record may be stale, and so holds only for now.
    pub(crate) async fn for_replica(&self, color: Color, forgettings: impl Fn() -> u64) -> (Found, bool) {
        if self.dialer.is_none() {
            return (operations::color(&*self.metadata, color).await, false);
        }
        let is_fenced = |fence: Fence| fence.forgettings == forgettings() && self.mirror.revision() >= fence.revision;
        if self.fence.get().is_some_and(is_fenced)
            && let Some(record) = self.mirror.color(color).filter(|record| record.moved_to().is_none())
        {
            return (Ok(Some(record)), true);
        }
        let forgettings = forgettings();
        let current = async {
            let revision = self.mirror.catch_up(&*self.metadata).await?;
            self.fence.set(Some(Fence { forgettings, revision }));
            match self.mirror.color(color) {
                // Forwarding ends without a change of the cluster's record.
                Some(record) if record.moved_to().is_some() => operations::color(&*self.metadata, color).await,
                found => Ok(found),
            }
        };
        (current.await, false)
    }

    /// Lets [`Finder::for_replica`] use the mirror again after the replica has started, or may have forgotten colors.
    pub(crate) async fn renew_fence(&self, forgettings: u64) -> Result<(), OperationError> {
        if self.fence.get().is_none_or(|fence| fence.forgettings != forgettings) {
            // Every transaction that makes a tombstone also writes this record.
            let cluster = self.metadata.get(&Key::Cluster).await?;
            self.fence.set(cluster.map(|cluster| Fence { forgettings, revision: cluster.version }));
        }
        Ok(())
    }

    /// Asks the metadata, unless that is late and `fallback` has a record.
    async fn find(&self, query: &Query, fallback: impl Future<Output = Option<ColorRecord>>) -> Found {
        if self.dialer.is_none() {
            return query.ask(&*self.metadata, &self.mirror).await;
        }
        let (metadata, mirror) = (Arc::clone(&self.metadata), Arc::clone(&self.mirror));
        let query = query.clone();
        let read = async move { query.ask(&*metadata, &mirror).await };
        if self.mirror.is_late() {
            return match fallback.await {
                Some(record) => Ok(Some(record)),
                None => read.await,
            };
        }
        // In a task of its own, because cancelling it would also cancel the dial that other requests wait for.
        let mut reading = spawn_local(read);
        let joined = match timeout(LATE_AFTER, &mut reading).await {
            Ok(joined) => joined,
            Err(_) => {
                self.mirror.mark_late();
                if let Some(record) = fallback.await {
                    return Ok(Some(record));
                }
                reading.await
            }
        };
        joined.map_err(|error| ReadError::Unavailable { what: self.metadata.describe(), why: error.to_string() })?
    }

    /// `true` if all members tell the color's tail, and `false` if one refuses the color.
    async fn is_served(&self, shard: ShardInfo, color: Color) -> Option<bool> {
        let dialer = self.dialer.as_ref()?;
        let permit = Rc::new(Arc::clone(&self.confirmations).acquire_owned().await.ok()?);
        let mut answers = FuturesUnordered::new();
        for address in shard.addresses {
            let permit = Rc::clone(&permit);
            let asking = timeout(DIAL_TIMEOUT, ask_tail_at(dialer.clone(), address, color));
            // In a task of its own, because a cancelled handshake logs a warning on the other side.
            answers.push(spawn_local(async move {
                let _permit = permit;
                asking.await
            }));
        }
        let mut is_served = Some(true);
        while let Some(answer) = answers.next().await {
            match answer {
                Ok(Ok(Some(Answer::Failed { why: Failure::NoSuchColor(_), .. }))) => return Some(false),
                Ok(Ok(Some(Answer::Tail { .. }))) => {}
                _ => is_served = None,
            }
        }
        is_served
    }
}
