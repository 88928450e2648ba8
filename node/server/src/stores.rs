//! Opens the stores of a process's replicas, in the two steps that protect their identity (see
//! [`flexlog_tree_config::identity`]), and recovers them in parallel.

pub(crate) mod preflight;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;

use flexlog_protocol::api::ReplicaStatus;
use flexlog_protocol::disk;
use flexlog_protocol::disk::space::{Space, is_full, lacks_descriptor};
use flexlog_protocol::journal::JOURNAL_CHUNK_BYTES;
use flexlog_protocol::media::{Recovered, StoreError, StoreIdentity};
use flexlog_protocol::transfer::Phase;
use flexlog_protocol::{ClusterId, Color, ReplicaId, ShardId, StoreId, View, limits};
use flexlog_replica::{Damage, Replica};
use flexlog_storage_pm::device::dax::{Devdax, is_dax_folder};
use flexlog_storage_pm::device::{AnyDevice, is_on_disk};
use flexlog_storage_pm::ssd::{DirFolder, Refusal, SsdError};
use flexlog_storage_pm::{Closed, Intended, Mark, OpenError, Owner, ReplicaStore};
use flexlog_tree_config::operations::{self, OperationError};
use flexlog_tree_config::{IdentityRefusal, Metadata};
use rustix::io::Errno;
use tokio::sync::Notify;
use uuid::Uuid;

use crate::archive::{self, Archives};
use crate::commit_file;
use crate::context::Context;
use crate::engine::Member;
use crate::error::StartError;
use crate::logging;
use crate::options::{MIN_SEGMENT_BYTES, Options, SsdPlace};
use crate::permissions;
use crate::rollback::check_folder;
use crate::server::retention_file::ReadError as AgesError;

/// By default, records leave an area on a disk above this use, because each start reads all that is used. The rest of
/// the area is for bursts.
const DISK_HIGH_MARK_BYTES: u64 = 256 << 20;

/// The replicas of one shard in this process.
pub(crate) struct LocalReplicas {
    pub(crate) cluster: ClusterId,
    pub(crate) shard: ShardId,
    /// The number of the shard's members in all processes.
    pub(crate) members: usize,
    /// The replicas in this process, and their folders.
    pub(crate) here: Vec<(ReplicaId, PathBuf)>,
}

/// The opened stores of one shard in this process.
#[derive(Default)]
pub(crate) struct Stores {
    pub(crate) members: Vec<Member>,
    /// Replicas whose stores are damaged or unreadable. The others may serve without them.
    pub(crate) damaged: Vec<Damaged>,
    /// Notified, from any thread, when a store's memory fence may have completed.
    pub(crate) fenced: Arc<Notify>,
}

/// A replica whose store did not open.
pub(crate) struct Damaged {
    pub(crate) replica: ReplicaId,
    pub(crate) path: PathBuf,
    pub(crate) error: StartError,
}

impl Damaged {
    pub(crate) fn status(&self) -> ReplicaStatus {
        let path = self.path.display().to_string();
        let state = format!("left out: {}", self.error);
        ReplicaStatus { replica: self.replica, path, state, ..ReplicaStatus::default() }
    }
}

/// A replica's folder inside `parent`.
pub(crate) fn replica_folder(parent: &Path, replica: ReplicaId) -> PathBuf {
    parent.join(format!("replica-{replica}"))
}

/// Whether the error means that this one store is damaged, as opposed to a wrong option or swapped folders.
pub(crate) fn is_damage(error: &StartError) -> bool {
    use OpenError::{Corrupt, Io, NotAStore, Short, Ssd, Store};
    match error {
        _ if is_environmental(error) => false,
        // The store is intact, but needs a newer program or another option.
        StartError::Store(Ssd(SsdError::Refused(Refusal::Version { .. } | Refusal::NoArchive { .. }))) => false,
        StartError::Store(error) => {
            matches!(error, Corrupt { .. } | Io { .. } | NotAStore { .. } | Short { .. } | Ssd(_) | Store(_))
        }
        StartError::Restore { .. } => true,
        _ => false,
    }
}

/// The operating system's error behind a failure to open a store.
fn io_cause(error: &StartError) -> Option<&io::Error> {
    use OpenError::{Io, Ssd, Store};
    match error {
        StartError::Store(
            Io { source, .. }
            | Store(StoreError::Failed { source, .. })
            | Ssd(SsdError::Full { source, .. } | SsdError::Failed { source, .. } | SsdError::Io { source, .. })
            | Ssd(SsdError::Refused(Refusal::Io { source, .. })),
        )
        | StartError::Ages(AgesError::Io { source, .. }) => Some(source),
        _ => None,
    }
}

/// Whether a store did not open because of the process's permissions, limits, options or program. A new replica would
/// fare no better.
pub(crate) fn is_environmental(error: &StartError) -> bool {
    use io::ErrorKind::{
        InvalidInput, OutOfMemory, PermissionDenied, ReadOnlyFilesystem, ResourceBusy, Unsupported, WouldBlock,
    };
    let Some(cause) = io_cause(error) else {
        return matches!(
            error,
            StartError::Ages(AgesError::Version { .. })
                | StartError::Store(OpenError::Ssd(SsdError::Unavailable { .. }))
        );
    };
    let kinds =
        [InvalidInput, OutOfMemory, PermissionDenied, ReadOnlyFilesystem, ResourceBusy, Unsupported, WouldBlock];
    // The file system has no mappings, or no locks.
    let lacks_feature = matches!(Errno::from_io_error(cause), Some(Errno::NODEV | Errno::NOLCK));
    kinds.contains(&cause.kind()) || lacks_feature || lacks_descriptor(cause)
}

/// Whether a store did not open for lack of space, which says nothing about its contents.
pub(crate) fn lacks_space(error: &StartError) -> bool {
    matches!(error, StartError::Store(OpenError::Store(StoreError::Full { .. })))
        || io_cause(error).is_some_and(is_full)
}

/// The lowest id of a regular user. systemd does not remove the files of system users, whose ids are lower.
const FIRST_REGULAR_UID: u32 = 1000;

/// Whether systemd removes this user's files in the folder when the user logs out.
pub(crate) fn is_cleaned(folder: &Path) -> bool {
    if rustix::process::geteuid().as_raw() < FIRST_REGULAR_UID {
        return false;
    }
    // The folder itself may not exist yet.
    let existing = folder.ancestors().find_map(|path| std::fs::canonicalize(path).ok());
    existing.is_some_and(|path| path.starts_with("/dev/shm"))
}

/// The metadata that stores are opened with.
#[derive(Clone, Copy)]
pub(crate) struct Sources<'a> {
    pub(crate) metadata: &'a dyn Metadata,
    /// What their logs are compared with: a copy that has all changes from before the opening.
    pub(crate) copy: &'a dyn Metadata,
}

impl<'a> Sources<'a> {
    pub(crate) fn only(metadata: &'a dyn Metadata) -> Self {
        Self { metadata, copy: metadata }
    }
}

/// Opens and recovers the stores of the local replicas, and returns them by shard. That raises their versions, so the
/// metadata must be [migrated](crate::migrate) first.
///
/// # Errors
/// [`StartError`], except for damage to a single store, which goes into [`Stores::damaged`]. If the metadata is
/// refused, no store of any shard counts this opening, so all still match the newest metadata.
pub(crate) async fn open(
    options: &Options,
    context: &Context,
    Sources { metadata, copy }: Sources<'_>,
    shards: &[LocalReplicas],
) -> Result<Vec<Stores>, StartError> {
    if options.segment_bytes < MIN_SEGMENT_BYTES {
        return Err(StartError::Segment(options.segment_bytes));
    }
    let each = || shards.iter().enumerate().flat_map(|(index, local)| local.here.iter().map(move |here| (index, here)));
    if let Some((_, (_, folder))) = each().find(|(_, (_, folder))| is_cleaned(folder)) {
        logging::warn!(
            "{} is in /dev/shm: systemd removes a user's files there at the last logout (RemoveIPC= in logind.conf; \
             not those of system users), and they are lost when the machine restarts. Choose a folder on a disk to \
             keep records",
            folder.display()
        );
    }
    for (_, (replica, folder)) in each() {
        preflight::check(options, *replica, folder)?;
    }
    // A process without replicas needs no credentials.
    let archives = if each().next().is_some() { Archives::of(options)? } else { None };
    let mut all: Vec<Stores> = shards.iter().map(|_| Stores::default()).collect();
    let fenced: Vec<_> = all.iter().map(|stores| Arc::clone(&stores.fenced)).collect();
    let mut set_aside = |index: usize, replica, path: &PathBuf, error| {
        if !is_damage(&error) {
            return Err(error);
        }
        all[index].damaged.push(Damaged { replica, path: path.clone(), error });
        Ok(())
    };
    // Record every intent in the metadata before any store counts an opening.
    let mut intended = Vec::new();
    for (index, &(replica, ref path)) in each() {
        let owner = Owner { cluster: shards[index].cluster, replica };
        match begin_opening(options, archives.as_ref(), metadata, owner, path).await {
            Ok(store) => intended.push((index, replica, path, store)),
            Err(StartError::Operation(OperationError::Refused(IdentityRefusal::MetadataBehind {
                found_opened,
                opened,
                ..
            }))) => {
                metadata.dispute().await;
                let lacks = format!("it has seen {opened} openings of a store that was opened {found_opened} times");
                return Err(StartError::MetadataBehind { path: path.clone(), metadata: metadata.describe(), lacks });
            }
            Err(error) => set_aside(index, replica, path, error)?,
        }
    }
    let mut advanced = Vec::new();
    for (index, replica, path, store) in intended {
        match store.advance() {
            Ok(store) => advanced.push(((index, replica, path, (store.identity(), store.nonce())), store)),
            Err(error) => set_aside(index, replica, path, error.into())?,
        }
    }
    // Reading the logs is the slow part, so it runs in parallel.
    let recovered: Vec<_> = thread::scope(|scope| {
        let threads: Vec<_> = advanced.into_iter().map(|(of, store)| (of, scope.spawn(|| store.finish()))).collect();
        threads.into_iter().map(|(of, thread)| (of, thread.join())).collect()
    });
    let mut opened = Vec::new();
    for ((index, replica, path, opening), result) in recovered {
        let panicked = |_| StartError::Thread(format!("the recovery of replica {replica} failed"));
        let member = result.map_err(panicked)?.map_err(StartError::from).and_then(|(mut store, recovered)| {
            let core = member(replica, shards[index].shard, path, &mut store, recovered, &fenced[index])?;
            let core = core.with_staged_limit(staged_limit(options, &shards[index], path));
            Ok((core.with_fast_path(store.segment_bytes()), store))
        });
        match member {
            Ok((core, store)) => opened.push((index, replica, path, opening, core, store)),
            Err(error) => set_aside(index, replica, path, error)?,
        }
    }
    for (index, local) in shards.iter().enumerate() {
        let of_shard = opened.iter().filter(|(of, ..)| *of == index);
        let logs: Vec<Log<'_>> = of_shard.map(|(_, _, path, _, core, _)| (path.as_path(), core)).collect();
        if options.rebuild_metadata {
            rebuild(metadata, local.shard, &logs).await?;
        }
        let current = if options.rebuild_metadata { metadata } else { copy };
        if let Some((path, lacks)) = lacking(current, local.shard, &logs).await? {
            let path = path.to_owned();
            let what = metadata.describe();
            opened.into_iter().try_for_each(|(.., store)| store.retract()).map_err(OpenError::from)?;
            metadata.dispute().await;
            return Err(StartError::MetadataBehind { path, metadata: what, lacks });
        }
    }
    let level = crate::migrate::read_level(metadata).await?;
    for (index, replica, path, (StoreIdentity { id, opened }, nonce), core, mut store) in opened {
        operations::finish_open(metadata, replica, id, opened.saturating_sub(1), nonce).await?;
        if options.high_mark.is_none() && is_on_disk(path) {
            store.move_above(DISK_HIGH_MARK_BYTES);
        }
        preflight::note_options(options, path);
        store.keep_spare_space();
        store.archiver().map_or(Ok(()), |archiver| archive::start(replica, archiver))?;
        let core = core.opened(opened).with_tag_memory(context.tag_memory);
        let damage = store.damaged().into_iter().map(Damage::from).collect();
        let member = Member::new(replica, core, store, path.display().to_string(), opened).with_damage(damage);
        let member = member.with_recorder(Some(commit_file::recorder(path)));
        let mut member = member.with_free_bytes(|folder| free_bytes(Path::new(folder)));
        member.enable_tag_journal(JOURNAL_CHUNK_BYTES);
        member.set_level(level);
        if let Some(warning) = ssd_warning(options, replica, path) {
            member.add_warning(warning);
        }
        all[index].members.push(member.with_scrub(u64::from(options.scrub_mib_s) << 20));
    }
    Ok(all)
}

/// The folder of the SSD files of the replica in `folder`.
fn ssd_folder(options: &Options, replica: ReplicaId, folder: &Path) -> Option<PathBuf> {
    match &options.ssd {
        SsdPlace::Beside => Some(folder.join("ssd")),
        SsdPlace::In(parent) => Some(replica_folder(parent, replica)),
        SsdPlace::Nowhere => None,
    }
}

/// The warning for SSD files that are on persistent memory.
fn ssd_warning(options: &Options, replica: ReplicaId, folder: &Path) -> Option<String> {
    if !is_dax_folder(&ssd_folder(options, replica, folder)?) {
        return None;
    }
    let extent = if options.archive.is_some() { "up to their limit" } else { "as the log grows" };
    Some(format!(
        "the SSD files of replica {replica} are on persistent memory, and will fill it {extent}: stop the process, \
         move each replica's SSD folder to DIR/replica-N on a disk, and start with --ssd DIR or leave a link to it"
    ))
}

/// The most bytes of clients' appends that a replica keeps staged.
fn staged_limit(options: &Options, shard: &LocalReplicas, folder: &Path) -> u64 {
    let area_limit = Devdax::at(&folder.join("area")).map_or(options.area_limit, |device| device.bytes);
    let members = shard.members.max(1) as u64;
    let mut limit = area_limit / (2 * members);
    if shard.here.len() < shard.members {
        // Members in different processes may stage different appends, and each needs space for those of all.
        let segments = area_limit.saturating_sub(limits::AREA_HEAD_BYTES) / options.segment_bytes;
        let unreserved = segments.saturating_sub(limits::MIN_AREA_SEGMENTS - 1);
        limit = limit.min(unreserved * options.segment_bytes / (members + 1));
    }
    // The largest append must fit, beside a few small ones.
    limit.max(limits::MAX_TOKEN_BYTES as u64 / 8 * 9)
}

/// The bytes that areas in a folder may still grow by; `None` if its file system does not report its space.
pub(crate) fn free_bytes(folder: &Path) -> Option<u64> {
    Space::at(folder).map(Space::for_areas)
}

/// A replica's folder and its recovered core.
type Log<'a> = (&'a Path, &'a Replica);

/// Describes state that a shard's logs have and the metadata lacks, with the folder of a replica that has it. Views and
/// colors enter the metadata before any log and leave it last, so such metadata is an older copy or another cluster's.
pub async fn lacking<'a>(
    metadata: &dyn Metadata,
    shard: ShardId,
    logs: &[Log<'a>],
) -> Result<Option<(&'a Path, String)>, OperationError> {
    let known = operations::shard(metadata, shard).await?.view;
    for (path, core) in logs {
        let is_newer =
            |view: &&View| view.number > known.number || (view.number == known.number && view.members != known.members);
        if let Some(view) = core.view().filter(is_newer) {
            let known = known.number;
            let view = view.number;
            return Ok(Some((path, format!("it has view {known} of shard {shard}, and the log another one, {view}"))));
        }
    }
    let missing = nameless_colors(metadata, shard, logs).await?;
    let lacks = |(color, path): (&Color, &&'a Path)| {
        let more = if missing.len() == 1 { String::new() } else { format!(", and {} others", missing.len() - 1) };
        (*path, format!("it lacks the color with id {color}{more}, which has records"))
    };
    Ok(missing.first_key_value().map(lacks))
}

/// The colors in the logs that the metadata does not place on this shard.
pub async fn nameless_colors<'a>(
    metadata: &dyn Metadata,
    shard: ShardId,
    logs: &[Log<'a>],
) -> Result<BTreeMap<Color, &'a Path>, OperationError> {
    let named = metadata.colors_of(shard).await?;
    let mut colors: BTreeMap<Color, &Path> = BTreeMap::new();
    for (path, core) in logs {
        let nameless = core.numbered_colors(|color| named.binary_search(&color).is_err());
        colors.extend(nameless.map(|color| (color, *path)));
    }
    // A log that lags may still have forgotten colors. Any color created since then numbers in a later epoch.
    if let Some(cluster) = operations::cluster(metadata).await?.filter(|cluster| cluster.forgotten() > 0) {
        let is_later = |core: &Replica, color| core.latest_epoch(color) > Some(cluster.forgotten_epoch());
        colors.retain(|color, _| logs.iter().any(|(_, core)| is_later(core, *color)));
        // So does a forgotten color, if an append to it was still staged at some replica.
        colors.retain(|color, _| operations::is_created_since_forgetting(&cluster, *color));
    }
    Ok(colors)
}

/// The colors that are still being imported according to the metadata, but open according to the logs. Abandoning their
/// transfers would delete them.
pub async fn filled_colors(metadata: &dyn Metadata, logs: &[Log<'_>]) -> Result<Vec<Color>, OperationError> {
    let transfers = operations::cluster(metadata).await?.map(|cluster| cluster.transfers()).unwrap_or_default();
    let is_open = |to: &Color| {
        logs.iter().any(|(_, core)| {
            core.phase(*to) == Phase::Open && core.numbered_colors(|color| color == *to).next().is_some()
        })
    };
    Ok(transfers.iter().filter(|it| it.failure.is_none()).map(|it| it.to).filter(is_open).collect())
}

/// Adds to the metadata the views and colors that only the logs have.
pub async fn rebuild(metadata: &dyn Metadata, shard: ShardId, logs: &[Log<'_>]) -> Result<(), OperationError> {
    for (_, core) in logs {
        if let Some(view) = core.view() {
            operations::trust_view(metadata, shard, view).await?;
        }
    }
    for color in nameless_colors(metadata, shard, logs).await?.into_keys() {
        operations::name_lost_color(metadata, color, shard).await?;
        logging::warn!("the name of the color with id {color} is lost: it is called lost-{color} now");
    }
    for color in filled_colors(metadata, logs).await? {
        operations::name_lost_transfer(metadata, color).await?;
        logging::warn!(
            "a move or restore has ended after the metadata was copied: its color is called lost-{color} now"
        );
    }
    Ok(())
}

/// A segment size without the minimum, by which a test gets many SSD files from little data. A larger append than a
/// segment cannot be stored.
fn test_segment_bytes() -> Option<u64> {
    let value = crate::options::variable("FLEXLOG_TEST_SEGMENT")?.into_string().ok()?;
    let bytes = value.parse().ok();
    match bytes {
        Some(bytes) => logging::warn!("FLEXLOG_TEST_SEGMENT gives new areas segments of {bytes} bytes: only for tests"),
        None => logging::warn!("invalid FLEXLOG_TEST_SEGMENT '{value}': expected a number of bytes; ignoring it"),
    }
    bytes
}

/// Performs the first step of opening a store, which records the intent in the metadata.
async fn begin_opening(
    options: &Options,
    archives: Option<&Archives>,
    metadata: &dyn Metadata,
    owner: Owner,
    path: &Path,
) -> Result<Intended<AnyDevice>, StartError> {
    let fresh = StoreId(Uuid::new_v4());
    let defaults = flexlog_storage_pm::Options::default();
    let store_options = flexlog_storage_pm::Options {
        segment_bytes: test_segment_bytes().unwrap_or(options.segment_bytes),
        limit_bytes: options.area_limit,
        high_mark: options.high_mark.unwrap_or(defaults.high_mark),
        cache_bytes: options.cache_bytes,
        ..defaults
    };
    let mut closed = Closed::open_folder(path, options.device, owner, fresh, store_options)?;
    // The area may be a link to another file system.
    permissions::tighten(&path.join("area"));
    if let Some(ssd) = ssd_folder(options, owner.replica, path) {
        check_folder(&ssd)?;
        permissions::tighten(&ssd);
        disk::make_folder(&ssd).map_err(|source| StartError::Folder { path: ssd.clone(), source })?;
        closed = closed.with_ssd(Arc::new(DirFolder::new(ssd)));
    }
    let StoreIdentity { id, opened } = closed.identity();
    if let Some(archives) = archives {
        closed = closed.with_archive(archives.archiving(options, owner, id));
    }
    if options.rebuild_metadata {
        operations::trust_store(metadata, owner.replica, id, opened).await?;
    }
    // The metadata may have missed the completion of the last opening. If it has not, this changes nothing.
    if let Mark::Opened { n: n @ 1.., nonce: Some(nonce) } = closed.mark() {
        operations::finish_open(metadata, owner.replica, id, n - 1, nonce).await?;
    }
    let intended = closed.intend(Uuid::new_v4())?;
    let n = intended.identity().opened;
    let nonce = intended.nonce();
    operations::begin_open(metadata, owner.replica, id, n, nonce).await?;
    Ok(intended)
}

fn member(
    replica: ReplicaId,
    shard: ShardId,
    path: &Path,
    store: &mut ReplicaStore<AnyDevice>,
    mut recovered: Recovered,
    fenced: &Arc<Notify>,
) -> Result<Replica, StartError> {
    // The commit must be durable before the store acts on the trims below it.
    commit_file::sync(path);
    let history = commit_file::read(path);
    history.restore_commit(&mut recovered);
    let core = flexlog_engine::restore(replica, shard, store, recovered).map_err(|source| StartError::Restore {
        replica,
        path: path.to_owned(),
        source,
    })?;
    let fenced = Arc::clone(fenced);
    store.on_fenced(Box::new(move || fenced.notify_one()));
    Ok(core.with_history(&history))
}
