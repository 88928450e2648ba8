//! Binds an application to one state store. Workers with different stores would lose each other's writes.
//!
//! A store gets a random id while it is empty, and a setting names the application's. Earlier releases write neither,
//! but their heartbeats show that some store has a floor.

use flexlog_protocol::SeqNum;
use futures::StreamExt;

use super::calling::CallError;
use super::engine::Engine;
use super::outside::{Cell, Followed, Last};
use super::record::{Entry, Event, tags};
use super::settings::Space;

/// The store's table with its id.
const TABLE: &str = "flexlog.store";
const SETTING: &str = "store";

impl Engine {
    /// Refuses this worker's store if the application has another. With `may_rebuild`, an empty one takes its place.
    pub async fn bind_store(&self, may_rebuild: bool) -> Result<(), CallError> {
        self.check_store().await.map_err(CallError::Stopped)?;
        let mut was_used = false;
        if self.get_any(TABLE, "").await.1 == SeqNum::MIN {
            // No version is higher, so the first id stays.
            let value = Some(format!("\"{:032x}\"", self.host.random()));
            self.put(TABLE, "", Cell { value, version: (SeqNum::MAX, u32::MAX), expires: 0 }).await;
            was_used = self.has_floor_in_log().await;
        }
        // After the heartbeats: if their floor was this store's, it shows here.
        let (cell, floor) = self.get_any(TABLE, "").await;
        let is_empty = floor == SeqNum::MIN;
        let Some(id) = cell.and_then(|cell| cell.value) else { return Ok(()) };
        loop {
            let bound = self.read_stored(Space::Settings, SETTING).await?;
            if bound.value.as_ref() == Some(&id) {
                return Ok(());
            }
            let has_another = bound.value.is_some() || (is_empty && was_used);
            if has_another && !(is_empty && may_rebuild) {
                return Err(CallError::Stopped(
                    "the application already has another state store: give the same --store as its other workers, or \
                     none if they have none. If that store is lost, stop all workers, and start one on an empty store \
                     with --rebuild-store"
                        .to_owned(),
                ));
            }
            self.swap_stored(Space::Settings, SETTING, &bound, Some(id.clone()), Vec::new()).await?;
        }
    }

    /// Whether the log shows that state has moved into some store.
    async fn has_floor_in_log(&self) -> bool {
        let index = tags::index();
        let Last::Record(last, _) = self.log.last(&index, SeqNum::MAX).await else { return false };
        let mut records = self.log.follow(Some(&index), SeqNum::MIN);
        while let Some(Followed::Record(number, payload)) = records.next().await {
            if Entry::of(&payload).is_ok_and(|entry| matches!(entry.event, Event::Beat(beat) if beat.floor > 0)) {
                return true;
            }
            if number >= last {
                return false;
            }
        }
        // Only what a store has is trimmed.
        true
    }
}
