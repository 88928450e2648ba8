//! Binds an application to one state store. Workers with different stores would lose each other's writes.
//!
//! A store gets a random id while it is empty, and a setting names the application's. Earlier releases write neither,
//! but their heartbeats show that some store has a floor.
//!
//! An emptied database looks like another one. So a database may take another's place if that loses nothing.

use std::collections::BTreeSet;

use flexlog_protocol::SeqNum;
use futures::StreamExt;

use super::calling::CallError;
use super::engine::Engine;
use super::outside::{Cell, Followed, Last};
use super::record::{Entry, Event, Id, tags};
use super::settings::Space;
use super::state::MODES;

/// The store's table with its id.
const TABLE: &str = "flexlog.store";
const SETTING: &str = "store";
/// Part of the id of the store in the log.
const IN_LOG: &str = "log-";
/// Other workers have stopped if the log is silent for this many heartbeats, in one of this many rounds.
const SILENT_BEATS: u32 = 3;
const ROUNDS: usize = 3;

/// What the log shows of the stores that were used with it.
#[derive(Default)]
struct Past {
    has_floor: bool,
    has_modes: bool,
    /// The unfinished calls whose journals are in a store.
    pinned: BTreeSet<Id>,
}

impl Engine {
    /// Refuses this worker's store if the application has another. With `may_rebuild`, it takes that one's place.
    pub async fn bind_store(&self, is_in_log: bool, may_rebuild: bool) -> Result<(), CallError> {
        self.tables.check_store().await.map_err(CallError::Stopped)?;
        let mut was_used = false;
        if self.tables.get_any(TABLE, "").await.1 == SeqNum::MIN {
            // No version is higher, so the first id stays.
            let kind = if is_in_log { IN_LOG } else { "" };
            let value = Some(format!("\"{kind}{:032x}\"", self.host.random()));
            self.tables.put(TABLE, "", Cell { value, version: (SeqNum::MAX, u32::MAX), expires: 0 }).await;
            was_used = self.past().await.has_floor;
        }
        // After the heartbeats: if their floor was this store's, it shows here.
        let (cell, floor) = self.tables.get_any(TABLE, "").await;
        let id = cell.and_then(|cell| cell.value);
        loop {
            let bound = self.read_stored(Space::Settings, SETTING).await?;
            let was_in_log = bound.value.as_ref().is_some_and(|id| id.contains(IN_LOG));
            // A store without an id was filled by an earlier release, or restored by running workers.
            if bound.value == id || (id.is_none() && was_in_log == is_in_log) {
                return Ok(());
            }
            let has_another = bound.value.is_some() || (floor == SeqNum::MIN && was_used);
            if has_another && !may_rebuild {
                let obstacle = match (was_in_log, is_in_log) {
                    (true, _) => Some("in the log"),
                    (false, true) => Some("outside the log"),
                    (false, false) => self.obstacle(floor).await,
                };
                if let Some(obstacle) = obstacle {
                    // Another worker may have bound this store meanwhile.
                    if self.read_stored(Space::Settings, SETTING).await?.value != bound.value {
                        continue;
                    }
                    return Err(CallError::Stopped(format!(
                        "the application already has another state store, {obstacle}: give the same --store as its \
                         other workers, or none if they have none. If that store is lost, stop all workers, and start \
                         one on an empty store with --rebuild-store"
                    )));
                }
            }
            self.swap_stored(Space::Settings, SETTING, &bound, id.clone(), Vec::new()).await?;
        }
    }

    /// Why this database, which has this floor, cannot take the place of the application's.
    async fn obstacle(&self, floor: SeqNum) -> Option<&'static str> {
        for _ in 0..ROUNDS {
            let last = self.last_in_index().await;
            self.host.sleep(self.timing.heartbeat * SILENT_BEATS).await;
            let (modes, later_floor) = self.tables.get_any(MODES, "").await;
            if later_floor > floor {
                // The running workers use this one: it was emptied, and they restore it.
                return None;
            }
            if self.last_in_index().await == last {
                let past = self.past().await;
                if past.has_modes || modes.is_some() {
                    return Some("which alone has the writes of log-reads tables");
                }
                return (!past.pinned.is_empty()).then_some("which alone has the journals of waiting calls");
            }
        }
        Some("which running workers use")
    }

    async fn last_in_index(&self) -> Option<SeqNum> {
        match self.log.last(&tags::index(), SeqNum::MAX).await {
            Last::Record(last, _) => Some(last),
            Last::Trimmed(_) | Last::None => None,
        }
    }

    async fn past(&self) -> Past {
        let mut past = Past::default();
        let Some(last) = self.last_in_index().await else { return past };
        let index = tags::index();
        let mut records = self.log.follow(Some(&index), SeqNum::MIN);
        while let Some(followed) = records.next().await {
            let Followed::Record(number, payload) = followed else {
                // Only what a store has is trimmed.
                past.has_floor = true;
                continue;
            };
            // A record that cannot be decoded stops the worker at its launch.
            if let Ok(entry) = Entry::of(&payload) {
                match entry.event {
                    Event::Beat(beat) => past.has_floor |= beat.floor > 0,
                    Event::Mode { after, .. } => past.has_modes |= !after.0.is_empty(),
                    Event::Pin(_) => _ = past.pinned.insert(entry.id),
                    Event::End { .. } => _ = past.pinned.remove(&entry.id),
                    _ => {}
                }
            }
            if number >= last {
                break;
            }
        }
        past
    }
}
