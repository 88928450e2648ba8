//! A process's own copy of the metadata, which all its servers read and watch. A voter's shares the memory of its Raft
//! state.
//!
//! It is read when the process starts, and follows a watch. It may be arbitrarily old, so it shows only that a color
//! once existed, and never that one is missing, unless it has just [caught up](Mirror::catch_up). `server/finder.rs`
//! decides when it is used.

mod local;
#[cfg(feature = "kafka")]
mod placement;

use std::time::Duration;

use flexlog_protocol::Color;
use flexlog_tree_config::metadata::MAX_PAGE;
use flexlog_tree_config::operations::OperationError;
use flexlog_tree_config::stores::journal::{LocalCopy, State};
use flexlog_tree_config::{ColorName, ColorRecord, Event, Key, Kind, Metadata, ReadError, Revision, Value};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::logging;
use crate::metadata_host::MetadataHost;
use crate::server::revision;

/// The metadata is *late* from a read that takes longer than this until one that does not.
pub(crate) const LATE_AFTER: Duration = Duration::from_millis(500);
/// How long a request waits for the copy to reach a revision.
pub(crate) const WATCH_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before a watch that ended is restarted.
const RETRY_AFTER: Duration = Duration::from_millis(200);
/// Interval between attempts to share the voter's memory.
const SHARE_EVERY: Duration = Duration::from_millis(250);
/// How long a large download waits for the process's voter to make progress instead, and how often it looks.
const VOTER_TIMEOUT: Duration = Duration::from_secs(2);
const VOTER_POLL: Duration = Duration::from_millis(10);
/// The cluster's record is listed last, since its version covers every color that was removed during the listing. The
/// access policy is left out, because it is followed separately.
const KINDS: [Kind; 6] = [Kind::Color, Kind::ColorName, Kind::Position, Kind::Shard, Kind::Replica, Kind::Cluster];

type Host<'a> = Option<&'a dyn MetadataHost>;

/// The copy. It stays empty in a single-process cluster, whose metadata is always at hand.
#[derive(Default)]
pub(crate) struct Mirror {
    copy: LocalCopy,
    #[cfg(feature = "kafka")]
    placement: parking_lot::RwLock<placement::Placement>,
    revision: watch::Sender<Revision>,
    is_late: watch::Sender<bool>,
}

impl Mirror {
    /// Reads all records anew.
    pub(crate) async fn load(&self, metadata: &dyn Metadata, host: Host<'_>) -> Result<(), OperationError> {
        let state = loop {
            if let Some(state) = try_read_all(metadata, host).await? {
                break state;
            }
        };
        #[cfg(feature = "kafka")]
        self.placement.write().reset(&state);
        let revision = state.revision();
        self.copy.replace(state);
        self.revision.send_replace(revision);
        Ok(())
    }

    /// Follows the metadata for the lifetime of the process. Other tasks log that it is unreachable.
    pub(crate) async fn follow(&self, metadata: &dyn Metadata, host: Host<'_>) {
        tokio::join!(self.keep_current(metadata, host), self.keep_shared(host), self.probe_while_late(metadata));
    }

    async fn keep_current(&self, metadata: &dyn Metadata, host: Host<'_>) {
        loop {
            let Err(error) = self.watch(metadata, host).await;
            logging::debug!(%error, "cannot watch the metadata; keeping the last known records and retrying");
            sleep(RETRY_AFTER).await;
        }
    }

    async fn watch(&self, metadata: &dyn Metadata, host: Host<'_>) -> Result<!, OperationError> {
        loop {
            let mut watch = metadata.watch(self.revision()).await?;
            while let Event::Changes(changes) = watch.next().await? {
                #[cfg(feature = "kafka")]
                changes
                    .changes
                    .iter()
                    .for_each(|change| self.placement.write().set(&change.key, change.value.as_ref()));
                self.copy.follow(&changes);
                self.revision.send_replace(changes.revision);
            }
            self.load(metadata, host).await?;
        }
    }

    async fn keep_shared(&self, host: Host<'_>) {
        let Some(host) = host else { return };
        loop {
            sleep(SHARE_EVERY).await;
            host.state().into_iter().for_each(|state| self.copy.share(state));
        }
    }

    /// A quick failure also ends the lateness: clients must see why the metadata is refused.
    async fn probe_while_late(&self, metadata: &dyn Metadata) {
        let mut is_late = self.is_late.subscribe();
        while is_late.wait_for(|is_late| *is_late).await.is_ok() {
            let begun = Instant::now();
            let _ = revision(metadata).await;
            if begun.elapsed() < LATE_AFTER {
                self.is_late.send_replace(false);
            }
        }
    }

    pub(crate) fn is_late(&self) -> bool {
        *self.is_late.borrow()
    }

    pub(crate) fn mark_late(&self) {
        self.is_late.send_replace(true);
    }

    /// Completes when the metadata is not late.
    pub(crate) async fn on_time(&self) {
        // The sender lives in `self`.
        let _ = self.is_late.subscribe().wait_for(|is_late| !is_late).await;
    }

    /// The revision up to which the copy has all changes.
    pub(crate) fn revision(&self) -> Revision {
        *self.revision.borrow()
    }

    /// Waits until the copy has all changes up to `revision`.
    pub(crate) async fn wait_for(&self, revision: Revision) -> Result<(), ReadError> {
        let mut own = self.revision.subscribe();
        let lagging =
            |_| ReadError::Unavailable { what: local::WHAT.to_owned(), why: "it is behind: try again".to_owned() };
        timeout(WATCH_TIMEOUT, own.wait_for(|own| *own >= revision)).await.map(drop).map_err(lagging)
    }

    /// Waits until the copy has every creation, move and deletion that precedes this call. Each rewrites the cluster's
    /// record, whose version is returned. The current revision would not do: in etcd it may be of another prefix.
    pub(crate) async fn catch_up(&self, metadata: &dyn Metadata) -> Result<Revision, ReadError> {
        let version = metadata.get(&Key::Cluster).await?.map(|found| found.version).unwrap_or_default();
        self.wait_for(version).await.map(|()| version)
    }

    /// The color of this id, or its tombstone.
    pub(crate) fn color(&self, color: Color) -> Option<ColorRecord> {
        self.copy.state().get(&Key::Color(color))?.value.try_into().ok()
    }

    /// The color that an id refers to, following moves; a tombstone if that was deleted.
    pub(crate) fn locate(&self, color: Color) -> Option<ColorRecord> {
        let mut record = self.color(color)?;
        while let Some(next) = record.moved_to() {
            record = self.color(next)?;
        }
        Some(record)
    }

    /// The color of this name, in any Unicode normalization form.
    pub(crate) fn named(&self, name: &ColorName) -> Option<ColorRecord> {
        let state = self.copy.state();
        record_of(&state, name.forms().into_iter().find_map(|form| state.get(&Key::ColorName(form)))?.value)
    }

    /// Up to `limit` colors after a name, ordered by name.
    pub(crate) fn page(&self, after: Option<&ColorName>, limit: usize) -> Vec<ColorRecord> {
        let state = self.copy.state();
        let names = state.list(Kind::ColorName, after.cloned().map(Key::ColorName).as_ref(), limit).entries;
        names.into_iter().filter_map(|(_, found)| record_of(&state, found.value)).collect()
    }
}

/// The record that the value of a name refers to.
fn record_of(state: &State, name: Value) -> Option<ColorRecord> {
    state.get(&Key::Color(name.try_into().ok()?))?.value.try_into().ok()
}

/// All records at one current revision; `None` if the changes during the listing were too many to follow.
async fn try_read_all(metadata: &dyn Metadata, mut host: Host<'_>) -> Result<Option<State>, OperationError> {
    let mut state = State::at(revision(metadata).await?);
    let mut newest = state.revision();
    for kind in KINDS {
        let mut after = None;
        for pages in 0.. {
            let page = metadata.list(kind, after.as_ref(), MAX_PAGE).await?;
            if page.entries.is_empty() {
                break;
            }
            if let Some(host) = host.take_if(|_| pages > 0)
                && let Some(state) = state_of_voter(host, state.revision()).await
            {
                return Ok(Some(state));
            }
            for (key, found) in page.entries {
                newest = newest.max(found.version);
                state.restore(&key, found.version, &found.value);
                after = Some(key);
            }
        }
    }
    // The pages are of different revisions.
    let mut watch = metadata.watch(state.revision()).await?;
    while state.revision() < newest {
        let Event::Changes(changes) = watch.next().await? else { return Ok(None) };
        state.follow(&changes);
    }
    Ok(Some(state))
}

/// The state of the process's voter, once it has reached `revision`; `None` if it makes no progress.
async fn state_of_voter(host: &dyn MetadataHost, revision: Revision) -> Option<State> {
    let (mut reached, mut since) = (None, Instant::now());
    while host.has_copy() && since.elapsed() < VOTER_TIMEOUT {
        match host.state() {
            Some(state) if state.revision() >= revision => return Some(state),
            Some(state) if Some(state.revision()) > reached => {
                (reached, since) = (Some(state.revision()), Instant::now())
            }
            _ => sleep(VOTER_POLL).await,
        }
    }
    None
}
