//! The catalog: this server's copy of the tree, and its access to the colors in the metadata.

use std::cell::{Cell, Ref, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use flexlog_protocol::api::{self, AppendRefusal, ColorInfo, Failure, ShardInfo};
use flexlog_protocol::limits::MAX_COLORS;
use flexlog_protocol::{Color, Position, ReplicaId, ShardId};
use flexlog_tree_config::nodes;
use flexlog_tree_config::operations::{self, OperationError, Placement, Tree};
use flexlog_tree_config::{ClusterRecord, ColorName, ColorRecord, Metadata, Revision};
use rustc_hash::{FxHashMap, FxHashSet};
use tokio::sync::watch;
use tokio::time::timeout;

use super::finder::{Finder, Query};
use super::label_queue::LabelQueue;
use super::predecessor::RefusalChecks;
use super::tombstones::Tombstones;
use crate::logging;
use crate::mirror::WATCH_TIMEOUT;
use crate::server::mode::Mode;

/// The most colors in one page of the list, and the size at which it ends earlier: each has its replicas' addresses.
const COLORS_PER_PAGE: usize = 1000;
const PAGE_BYTES: usize = 1 << 20;
/// The most colors in each cache. A full one starts again.
const MAX_CACHED: usize = 28_000;

/// The reason why requests for a color are refused.
pub(crate) enum NotServed {
    NoSuchColor,
    Deleted,
    /// The color is not on this replica's shard.
    NotOnShard(ShardId),
    /// The metadata could not be read.
    Unknown(OperationError),
}

impl NotServed {
    /// The failure to send in answer to a request.
    pub(crate) fn failure(&self, color: Color) -> Failure {
        match self {
            Self::NoSuchColor => Failure::NoSuchColor(format!("with id {color}")),
            Self::Deleted => Failure::deleted(color),
            // A retryable failure, so that clients of every release try another member.
            Self::NotOnShard(shard) => Failure::NotReady(format!(
                "its replica belongs to shard {shard}, which does not have the color with id {color}: ask one of the \
                 color's replicas"
            )),
            Self::Unknown(error) => Failure::NotReady(format!("cannot check whether the color exists: {error}")),
        }
    }

    /// The refusal to send in answer to an append.
    pub(crate) fn refusal(&self) -> AppendRefusal {
        if matches!(self, Self::NoSuchColor | Self::Deleted) {
            AppendRefusal::NoSuchColor
        } else {
            AppendRefusal::NotReady
        }
    }
}

/// The cached tree, and caches of which colors are served here or deleted.
pub(crate) struct Catalog {
    metadata: Arc<dyn Metadata>,
    local: Arc<dyn Metadata>,
    finder: Finder,
    tree: RefCell<Tree>,
    /// The level in `tree`, which each run of the engine needs.
    level: Cell<u32>,
    /// The shard of a replica's process or of a shard's thread. Other servers have no records, or those of all colors.
    shard: Option<ShardId>,
    /// Colors that are known to be served here.
    served: RefCell<FxHashSet<Color>>,
    tombstones: RefCell<Tombstones>,
    /// The revision up to which the metadata watch has applied all changes.
    applied: watch::Sender<Revision>,
    /// A cache of each color's shards, for relays.
    color_shards: RefCell<FxHashMap<Color, Rc<[ShardId]>>>,
    /// Serializes the creation and deletion of colors. Each one updates the same record, so of concurrent attempts all
    /// but one would retry.
    changing: tokio::sync::Mutex<()>,
    label_queue: LabelQueue,
    refusal_checks: RefusalChecks,
}

impl Catalog {
    pub(crate) fn new(
        metadata: Arc<dyn Metadata>,
        local: Arc<dyn Metadata>,
        finder: Finder,
        tree: Tree,
        shard: Option<ShardId>,
    ) -> Self {
        Self {
            metadata,
            local,
            finder,
            level: Cell::new(tree.level()),
            tree: RefCell::new(tree),
            shard,
            served: RefCell::default(),
            tombstones: RefCell::default(),
            applied: watch::Sender::default(),
            color_shards: RefCell::default(),
            changing: tokio::sync::Mutex::default(),
            label_queue: LabelQueue::default(),
            refusal_checks: RefusalChecks::default(),
        }
    }

    pub(crate) fn metadata(&self) -> &dyn Metadata {
        &*self.metadata
    }

    pub(crate) fn shared_metadata(&self) -> Arc<dyn Metadata> {
        Arc::clone(&self.metadata)
    }

    /// The process's own copy of the metadata, which is at least as new as [`Catalog::applied`]. Its listings may omit
    /// the live colors that have no setting or are not on this server's shard.
    pub(crate) fn local(&self) -> &dyn Metadata {
        &*self.local
    }

    pub(crate) fn shared_local(&self) -> Arc<dyn Metadata> {
        Arc::clone(&self.local)
    }

    pub(crate) fn refusal_checks(&self) -> &RefusalChecks {
        &self.refusal_checks
    }

    /// The cluster's record and its version, once this server has applied every creation, move and deletion up to it.
    pub(crate) async fn current_cluster(
        &self,
        mode: &Mode,
        failure: impl Fn(OperationError) -> Failure,
    ) -> Result<(Revision, ClusterRecord), Failure> {
        let (version, cluster) = self.versioned_cluster().await.map_err(failure)?;
        self.wait_for(mode, version).await?;
        Ok((version, cluster))
    }

    pub(crate) async fn versioned_cluster(&self) -> Result<(Revision, ClusterRecord), OperationError> {
        operations::versioned_cluster(self.metadata()).await
    }

    /// Waits until this server has applied all changes up to `revision`. A cluster's only server makes them all itself.
    pub(crate) async fn wait_for(&self, mode: &Mode, revision: Revision) -> Result<(), Failure> {
        let mut applied = self.applied();
        let caught_up = applied.wait_for(|applied| mode.is_only_server() || *applied >= revision);
        let lagging = |_| Failure::NotReady("this server is catching up with the metadata: try again".to_owned());
        timeout(WATCH_TIMEOUT, caught_up).await.map(drop).map_err(lagging)
    }

    pub(crate) fn label_queue(&self) -> &LabelQueue {
        &self.label_queue
    }

    pub(crate) fn finder(&self) -> &Finder {
        &self.finder
    }

    /// Subscribes to the revision up to which all changes of the metadata are applied.
    pub(crate) fn applied(&self) -> watch::Receiver<Revision> {
        self.applied.subscribe()
    }

    pub(crate) fn set_applied(&self, revision: Revision) {
        self.applied.send_replace(revision);
    }

    /// Waits until no other color is being created or deleted through this server.
    pub(crate) async fn lock_changes(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.changing.lock().await
    }

    /// The borrow must not be held across an await.
    pub(crate) fn tombstones(&self) -> Ref<'_, Tombstones> {
        self.tombstones.borrow()
    }

    /// The borrow must not be held while the engine runs, or across an await.
    pub(crate) fn tree(&self) -> Ref<'_, Tree> {
        self.tree.borrow()
    }

    pub(crate) fn update_tree<T>(&self, change: impl FnOnce(&mut Tree) -> T) -> T {
        let result = change(&mut self.tree.borrow_mut());
        self.level.set(self.tree().level());
        result
    }

    pub(crate) fn level(&self) -> u32 {
        self.level.get()
    }

    /// Whether a color is already known to be served here.
    pub(crate) fn knows(&self, color: Color) -> bool {
        self.served.borrow().contains(&color)
    }

    /// The number of colors that have a tombstone.
    pub(crate) fn deleted(&self) -> u64 {
        self.tombstones.borrow().colors().len() as u64
    }

    /// Whether a color is deleted. A moved color is not: only its replica knows whether an append to it committed
    /// before the move.
    pub(crate) fn is_deleted(&self, color: Color) -> bool {
        self.tombstones.borrow().is_deleted(color)
    }

    /// Stops serving a color. Returns whether its tombstone is new.
    pub(crate) fn mark_deleted(&self, tombstone: &ColorRecord) -> bool {
        self.served.borrow_mut().remove(&tombstone.color);
        self.tombstones.borrow_mut().insert(tombstone)
    }

    /// Notes that no shard was found to serve a deleted color.
    pub(crate) fn mark_checked(&self, color: Color) {
        self.tombstones.borrow_mut().mark_checked(color);
    }

    /// Discards all that is cached of a color whose tombstone was removed.
    pub(crate) fn forget(&self, color: Color) {
        self.tombstones.borrow_mut().remove(color);
        self.served.borrow_mut().remove(&color);
        self.color_shards.borrow_mut().remove(&color);
    }

    /// Evicts colors from the cache of those that are served here.
    pub(crate) fn evict_served(&self, is_evicted: impl Fn(Color) -> bool) {
        self.served.borrow_mut().retain(|color| !is_evicted(*color));
    }

    /// Finds out whether a color is served here. `forgettings` reads `Engine::forgettings`.
    pub(crate) async fn check(&self, color: Color, forgettings: impl Fn() -> u64) -> Result<(), NotServed> {
        if self.is_deleted(color) {
            return Err(NotServed::Deleted);
        }
        let (found, is_mirrored) = self.finder.for_replica(color, forgettings).await;
        let found = found.map_err(|error| {
            logging::warn!(%color, %error, "cannot check whether the color exists");
            NotServed::Unknown(error)
        })?;
        let record = found.ok_or(NotServed::NoSuchColor)?;
        if is_mirrored { self.check_record(&record) } else { self.admit(&record) }
    }

    /// The shards of a color. If there are none, [`Catalog::check`] gives the reason.
    pub(crate) async fn shards_of(&self, color: Color) -> Result<Rc<[ShardId]>, OperationError> {
        if let Some(shards) = self.color_shards.borrow().get(&color) {
            return Ok(Rc::clone(shards));
        }
        let Some(record) = self.finder.any_version(color).await? else { return Ok(Rc::default()) };
        let shards: Rc<[ShardId]> = record.shards.into();
        let mut cached = self.color_shards.borrow_mut();
        if cached.len() >= MAX_CACHED {
            cached.clear();
        }
        cached.insert(color, Rc::clone(&shards));
        Ok(shards)
    }

    /// The shard of all colors that a position owns, if it leads one shard and has no children.
    pub(crate) fn only_shard_below(&self, owner: Position) -> Option<ShardId> {
        let tree = self.tree();
        let mut led = tree.led_by(owner);
        let shard = led.next()?.shard;
        (led.next().is_none() && tree.children(owner).next().is_none()).then_some(shard)
    }

    /// Checks that a color is served here, and caches that. The record must be current.
    pub(crate) fn admit(&self, record: &ColorRecord) -> Result<(), NotServed> {
        self.check_record(record)?;
        let mut served = self.served.borrow_mut();
        if served.len() >= MAX_CACHED {
            served.clear();
        }
        served.insert(record.color);
        Ok(())
    }

    fn check_record(&self, record: &ColorRecord) -> Result<(), NotServed> {
        // It may have been deleted since the record was read.
        if record.is_tombstone() && record.moved_to().is_none() || self.is_deleted(record.color) {
            return Err(NotServed::Deleted);
        }
        check_shard(self.shard, &record.shards)
    }

    /// Finds a color for a client.
    pub(crate) async fn find(&self, query: Query) -> Result<Option<ColorRecord>, Failure> {
        self.finder.for_client(query, |shard| self.shard_info(shard)).await.map_err(metadata_failure)
    }

    /// Whether the process's own copy has a color of this name.
    pub(crate) async fn has_heard_of(&self, name: &str) -> bool {
        let Ok(name) = ColorName::new(name) else { return false };
        matches!(operations::find_color(self.local(), &name).await, Ok(Some(_)))
    }

    /// Finds a color by name.
    pub(crate) async fn lookup(&self, name: &str) -> Result<ColorRecord, Failure> {
        let found = self.find(Query::Name(color_name(name)?)).await?;
        found.ok_or_else(|| Failure::NoSuchColor(format!("named '{name}'")))
    }

    /// The next page of colors, ordered by name.
    pub(crate) async fn page(&self, after: Option<&str>) -> Result<Vec<ColorInfo>, Failure> {
        let after = after.map(color_name).transpose()?;
        let page = operations::colors_by_name(&*self.metadata, after.as_ref(), COLORS_PER_PAGE).await;
        Ok(first_page(page.map_err(metadata_failure)?.into_iter().map(|record| self.info(record))))
    }

    /// A shard's view, and the addresses of its members.
    pub(crate) fn shard_info(&self, shard: ShardId) -> Option<ShardInfo> {
        let tree = self.tree();
        let view = tree.shard(shard)?.view.clone();
        let replicas = || tree.replicas_of(shard).map(|record| (record.replica, &record.addresses[..]));
        let addresses = view.members.iter().map(|member| member_address(*member, replicas())).collect();
        Some(ShardInfo { shard, view, addresses })
    }

    /// Describes a color for clients.
    pub(crate) fn info(&self, record: ColorRecord) -> ColorInfo {
        let tree = self.tree();
        let shards = record.shards.into_iter().filter_map(|shard| self.shard_info(shard)).collect();
        let owner = tree.position(record.owner).map(|owner| owner.name.clone()).unwrap_or_default();
        ColorInfo { color: record.color, name: record.name.to_string(), shards, owner, retention: record.retention }
    }
}

fn first_page(colors: impl Iterator<Item = ColorInfo>) -> Vec<ColorInfo> {
    /// An upper bound of what the encoding adds to each text.
    const OVERHEAD: usize = 32;
    let mut page = Vec::new();
    let mut bytes = 0;
    for info in colors {
        let addresses = info.shards.iter().flat_map(|shard| &shard.addresses);
        bytes += addresses.chain([&info.name, &info.owner]).map(|text| text.len() + OVERHEAD).sum::<usize>();
        page.push(info);
        if bytes >= PAGE_BYTES {
            break;
        }
    }
    page
}

/// A replica of shard `own` serves only that shard's colors: for any other it would report holes instead of records.
///
/// No valid request names another shard's color. In a multi-color append, each part and the note that resolves it go to
/// the shard of their color, and the notes of the decision itself name no color.
fn check_shard(own: Option<ShardId>, shards: &[ShardId]) -> Result<(), NotServed> {
    match own {
        Some(own) if !shards.contains(&own) => Err(NotServed::NotOnShard(own)),
        _ => Ok(()),
    }
}

pub(crate) fn color_name(name: &str) -> Result<ColorName, Failure> {
    ColorName::new(name).map_err(|error| Failure::BadName { name: name.to_owned(), why: error.to_string() })
}

/// Places a new color. By default its shard is chosen by a hash of its name, and that shard's leaf owns it, so that its
/// requests go no further up the tree. The root owns a wide color.
pub(crate) fn place(tree: &Tree, name: &ColorName, requested: &api::Placement) -> Result<Placement, Failure> {
    let width = requested.width.max(1);
    let top = match &requested.owner {
        None => Position(0),
        Some(owner) => find_owner(tree, owner)?,
    };
    // In a single-process cluster each position has its own shard on its thread. Any other shard would add two hops to
    // each append.
    let is_single_process = tree.positions.iter().all(|record| record.address.is_empty());
    if let Some(own) = tree.led_by(top).next().filter(|_| is_single_process && requested.owner.is_some() && width == 1)
    {
        return Ok(Placement { owner: top, shards: vec![own.shard] });
    }
    // Any number that varies between colors will do.
    let fnv = |hash: u64, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    let name_hash = Color(name.as_str().bytes().fold(0xcbf2_9ce4_8422_2325, fnv));
    let shards = tree.place(top, width, name_hash).map_err(|error| Failure::Placement(error.to_string()))?;
    let leaf = || shards.first().and_then(|shard| tree.shard(*shard)).map(|shard| shard.leaf);
    let owner = if requested.owner.is_none() && width == 1 { leaf().unwrap_or(top) } else { top };
    Ok(Placement { owner, shards })
}

/// Looks up a position by its name, or else by its zone.
fn find_owner(tree: &Tree, owner: &str) -> Result<Position, Failure> {
    if let Some(record) = tree.position_named(owner).or_else(|| tree.position_of_zone(owner)) {
        return Ok(record.position);
    }
    let nodes = nodes::nodes(tree);
    if nodes.iter().any(|node| node.has_nested_zone()) && nodes.iter().any(|node| node.is_in(owner)) {
        return Err(Failure::Placement(format!(
            "zone '{owner}' gets a sequencer with its first shard: wait until `flexlog status` says that placement \
             has settled, or add shards with `flexlog cluster set --shards`"
        )));
    }
    let known: Vec<&str> = tree.positions.iter().map(|record| record.name.as_str()).collect();
    Err(Failure::Placement(format!("there is no position '{owner}': there are {}", known.join(", "))))
}

/// The address at which clients find a member, among the replicas of its shard. Empty means this node, as in a
/// single-process cluster.
///
/// A replaced member stays in the view for a while without a record. The newest replica stands in for it, because this
/// node may belong to another shard.
fn member_address<'a>(member: ReplicaId, replicas: impl Iterator<Item = (ReplicaId, &'a [String])>) -> String {
    let found = replicas.max_by_key(|(replica, _)| (*replica == member, *replica));
    found.and_then(|(_, addresses)| addresses.first()).cloned().unwrap_or_default()
}

pub(crate) fn metadata_failure(error: OperationError) -> Failure {
    match error {
        OperationError::TooManyColors(_) => Failure::TooManyColors(MAX_COLORS as u64),
        // This server's copy of the tree is stale.
        OperationError::NotActive(_) => Failure::NotReady(error.to_string()),
        error => Failure::Metadata(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_refuses_colors_of_other_shards_so_that_clients_ask_elsewhere() {
        let [one, two, three] = [1, 2, 3].map(ShardId);
        assert!(check_shard(Some(one), &[one]).is_ok());
        assert!(check_shard(Some(two), &[one, two]).is_ok(), "a wide color");
        assert!(check_shard(None, &[two]).is_ok(), "a position, or a cluster of one process");
        for shards in [&[one][..], &[one, two]] {
            let refused = check_shard(Some(three), shards).unwrap_err();
            assert!(matches!(refused.failure(Color(7)), Failure::NotReady(why) if why.contains("shard 3")));
            assert_eq!(refused.refusal(), AppendRefusal::NotReady);
        }
        assert_eq!(NotServed::NoSuchColor.refusal(), AppendRefusal::NoSuchColor);
    }

    #[test]
    fn a_page_of_the_widest_colors_fits_into_a_frame() {
        use flexlog_protocol::limits::{MAX_COLOR_NAME_BYTES, MAX_VIEW_MEMBERS};
        use flexlog_protocol::wire::Message;
        use flexlog_protocol::{View, ViewNumber};
        use flexlog_tree_config::record::MAX_ADDRESS_BYTES;

        let page = |width, members: usize, address_bytes| {
            let view = View { number: ViewNumber(1), members: (1..=members as u32).map(ReplicaId).collect() };
            let shard = ShardInfo { shard: ShardId(1), view, addresses: vec!["a".repeat(address_bytes); members] };
            let (name, owner) = ("n".repeat(MAX_COLOR_NAME_BYTES), "root".to_owned());
            let info =
                ColorInfo { color: Color(1), name, shards: vec![shard; width], owner, retention: Default::default() };
            first_page(std::iter::repeat_n(info, COLORS_PER_PAGE))
        };
        assert_eq!(page(1, 3, 100).len(), COLORS_PER_PAGE);
        let colors = page(64, MAX_VIEW_MEMBERS, MAX_ADDRESS_BYTES);
        assert!(!colors.is_empty());
        Message::encode(&[api::Answer::Colors { id: 1, colors }], &mut bytes::BytesMut::new()).unwrap();
    }

    #[test]
    fn a_replaced_member_is_looked_for_in_its_own_shard() {
        let old = ["old:1".to_owned()];
        let new = ["new:1".to_owned()];
        let replicas = || [(ReplicaId(1), &old[..]), (ReplicaId(8), &new[..])].into_iter();
        assert_eq!(member_address(ReplicaId(1), replicas()), "old:1");
        assert_eq!(member_address(ReplicaId(2), replicas()), "new:1");
        assert_eq!(member_address(ReplicaId(1), [(ReplicaId(1), &[][..])].into_iter()), "");
    }
}
