//! Follows the index tag, and passes each record on to the attempts and clients that it concerns.

use std::sync::Arc;

use flexlog_planted::planted_bug;
use flexlog_protocol::SeqNum;
use futures::StreamExt;

use super::{Engine, State};
use crate::core::attempt::WorkerEvent;
use crate::core::collect::{PASSES, parse_pass};
use crate::core::index::Index;
use crate::core::journal::Journal;
use crate::core::outside::Followed;
use crate::core::record::{Entry, Event, tags};
use crate::core::settings::Space;
use crate::core::state::MODES;

impl State {
    pub(super) fn notify_of_switch(&self) {
        if let Some(switch) = self.index.switch() {
            self.running.keys().for_each(|id| self.notify(*id, || WorkerEvent::Switch(switch)));
        }
    }
}

impl Engine {
    pub(super) async fn follow(self: Arc<Self>) {
        let mut records = self.log.follow(Some(&tags::index()), SeqNum::MIN);
        while let Some(followed) = records.next().await {
            let applied = match followed {
                Followed::Record(number, payload) => Entry::of(&payload).map(|entry| self.on_record(number, entry)),
                Followed::Trimmed(point) => self.restart_after(point).await,
            };
            if let Err(why) = applied {
                return self.fail(why);
            }
        }
        self.fail("the log's client was closed".to_owned());
    }

    /// Begins a new index after a trim. The worker meets each unfinished call again, and takes over its own.
    async fn restart_after(&self, point: SeqNum) -> Result<(), String> {
        self.state.lock().partial_until = Some(u64::MAX);
        self.tables.saw_floor(point.above());
        let (cell, _) = self.tables.get_any(MODES, "").await;
        self.tables.check_store().await?;
        let number = cell.as_ref().map(|cell| cell.version.0);
        let modes = cell.and_then(|cell| cell.value).map(|json| serde_json::from_str(&json)).transpose();
        let modes = modes.map_err(|error| format!("{MODES} in the store is damaged ({error}): restore a backup"))?;
        let mut index = Index::after_trim(number, modes.unwrap_or_default());
        for (name, cell) in self.tables.cells(Space::Settings.table()).await {
            index.set(&name, cell.version.0, cell.value);
        }
        let passes = self.tables.cells(PASSES).await;
        planted_bug!(ForgetsPasses => let passes = Vec::new());
        for (key, cell) in passes {
            if let Some((queue, at)) = parse_pass(&key).zip(cell.value.and_then(|at| at.parse().ok())) {
                index.restore_pass(queue, cell.version.0, at..cell.expires);
            }
        }
        let mut state = self.state.lock();
        state.index = index;
        state.running.clear();
        state.listeners.clear();
        state.partial_until = Some(state.beats + 1);
        Ok(())
    }

    fn on_record(self: &Arc<Self>, number: SeqNum, entry: Entry) {
        let state = &mut *self.state.lock();
        let id = entry.id;
        if let Some(next) = state.index.apply(number, &entry) {
            state.notify(next, || WorkerEvent::Turn);
            self.adopt_parked(state, next);
        }
        for moved_up in state.index.take_moved_up() {
            state.notify(moved_up, || WorkerEvent::Gate);
            self.adopt_parked(state, moved_up);
        }
        let record = || WorkerEvent::Record(number, Box::new(entry.clone()));
        state.notify(id, record);
        let is_whole = state.partial_until.is_none();
        let is_take = matches!(entry.event, Event::Take { .. });
        match &entry.event {
            Event::End { answer, caller, .. } => {
                caller.iter().for_each(|(caller, _)| state.notify(*caller, record));
                state.notify_listeners(id, answer);
            }
            Event::Init(init) if init.owner == self.me && is_whole && self.handlers.serves(init) => {
                self.begin(state, id, Journal::at(self, number, entry));
            }
            // An operator's request took the call, and may not get to end it.
            Event::Take { owner, .. } if *owner == self.me && !state.running.contains_key(&id) => {
                state.index.may_have_orphans = true;
            }
            Event::Retry { .. } if is_whole => self.adopt(state, id),
            Event::Mode { .. } => state.notify_of_switch(),
            Event::Set { .. } if is_whole => state.settings_watchers.clear(),
            Event::Beat(beat) => {
                self.tables.saw_floor(SeqNum::from_raw(beat.floor));
                let is_own = beat.worker == self.me;
                if is_own && !is_whole && state.partial_until <= Some(beat.nth) {
                    state.partial_until = None;
                    state.index.may_have_orphans = true;
                    state.settings_watchers.clear();
                }
                if state.partial_until.is_none() {
                    self.adopt_orphans(state);
                    if is_own {
                        state.notify_of_switch();
                    }
                }
            }
            _ => {}
        }
        for id in state.index.take_unparked() {
            // After a takeover by an operator's request, the search for orphans finds the call.
            if is_whole && !is_take {
                self.adopt(state, id);
            }
        }
        while let Some(first) =
            state.watchers.first_entry().filter(|first| state.partial_until.is_none() && *first.key() <= number)
        {
            first.remove();
        }
    }
}
