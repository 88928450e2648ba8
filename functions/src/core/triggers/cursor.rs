//! A running trigger, and the compare-and-set on its cursor that starts calls exactly once.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::Triggers;
use super::definition::{Cursor, Definition, Setting, checkpoint_name, decode, encode, prefix};
use crate::core::calling::{CallError, MAX_UNFINISHED, NewCall};
use crate::core::settings::{Space, Stored};
use crate::core::trace::Trace;

/// Triggers wait while the application has this many unfinished calls, which leaves the other half to callers.
const MAX_APPLICATION_CALLS: usize = MAX_UNFINISHED / 2;
/// The pause after another worker has moved the cursor.
const CONFLICT_PAUSE: Duration = Duration::from_millis(100);
/// The pause before a trigger with a problem tries again.
const PROBLEM_PAUSE: Duration = Duration::from_secs(1);

/// Why a task has to begin again from the stored cursor.
pub(super) enum Halt {
    /// The cursor, the definition or the number of partitions has changed.
    Conflict,
    /// Something that an operator should see.
    Problem(String),
}

impl From<CallError> for Halt {
    fn from(error: CallError) -> Self {
        Self::Problem(error.to_string())
    }
}

type StripeLock = Arc<futures::lock::Mutex<()>>;

/// Cursors of one stripe fail each other's compare-and-set. Their tasks take turns, or a busy one would starve the
/// rest.
#[derive(Default)]
pub(super) struct StripeLocks(Mutex<HashMap<u16, StripeLock>>);

impl StripeLocks {
    pub fn of(&self, cursor: &str) -> StripeLock {
        Arc::clone(self.0.lock().entry(Space::Cursors.stripe(cursor)).or_default())
    }
}

pub(super) struct Trigger<D: Definition> {
    pub triggers: Triggers,
    pub setting: Setting<D>,
    /// The name of the setting and of the cursor.
    stored_name: String,
    /// The setting's value.
    json: String,
    stripe: StripeLock,
    stored: Stored,
    cursor: Cursor<D::Progress>,
}

/// Runs the trigger of a setting, and begins again after each halt.
pub(super) async fn run<D: Definition>(triggers: Triggers, stripe: StripeLock, setting: String, json: String) {
    let mut reported = None;
    loop {
        let halt = match Trigger::<D>::load(&triggers, &stripe, &setting, &json).await {
            Ok(mut trigger) => {
                let Err(halt) = D::run(&mut trigger).await;
                match halt {
                    Halt::Problem(why) => {
                        trigger.set_problem(Some(why.clone())).await.err().unwrap_or(Halt::Problem(why))
                    }
                    Halt::Conflict => Halt::Conflict,
                }
            }
            Err(halt) => halt,
        };
        let pause = match halt {
            Halt::Conflict => CONFLICT_PAUSE,
            Halt::Problem(why) => {
                if reported.as_ref() != Some(&why) {
                    tracing::warn!(trigger = setting, why, "a trigger is waiting");
                }
                reported = Some(why);
                PROBLEM_PAUSE
            }
        };
        triggers.engine.host.sleep(pause).await;
    }
}

/// Reads a cursor, provided that its setting still has this value.
async fn read_cursor(triggers: &Triggers, name: &str, json: &str) -> Result<Stored, Halt> {
    let engine = &triggers.engine;
    // The cursor first: see `definition::remove`.
    let stored = engine.read_stored(Space::Cursors, name).await?;
    if engine.read_stored(Space::Settings, name).await?.value.as_deref() != Some(json) {
        return Err(Halt::Conflict);
    }
    Ok(stored)
}

impl<D: Definition> Trigger<D> {
    async fn load(triggers: &Triggers, stripe: &StripeLock, name: &str, json: &str) -> Result<Self, Halt> {
        let setting: Setting<D> = decode(name, json)?;
        let stored = read_cursor(triggers, name, json).await?;
        // The index must have the calls that were started with this cursor, or too many would be in flight.
        triggers.engine.catch_up().await?;
        let cursor = setting.cursor(name, stored.value.as_deref())?;
        Ok(Self {
            triggers: triggers.clone(),
            setting,
            stored_name: name.to_owned(),
            json: json.to_owned(),
            stripe: Arc::clone(stripe),
            stored,
            cursor,
        })
    }

    pub fn name(&self) -> &str {
        &self.stored_name[prefix::<D>().len()..]
    }

    /// The progress that was last committed.
    pub fn progress(&self) -> &D::Progress {
        &self.cursor.progress
    }

    /// `cause` identifies the tick or the records.
    pub fn new_call(
        &self,
        cause: u128,
        function: &str,
        key: Option<String>,
        input: String,
        trace: Option<Trace>,
    ) -> NewCall {
        let Triggers { engine, environment } = &self.triggers;
        let id = self.setting.id_for(engine, cause);
        let exports_traces = engine.config.on_end.is_some();
        let trace = trace.or_else(|| exports_traces.then(|| environment.root_trace(id)));
        NewCall { id, function: function.to_owned(), key, input, trace }
    }

    /// How many calls may start now, if at most `limit` are to be in flight.
    pub fn capacity(&self, limit: usize) -> usize {
        let engine = &self.triggers.engine;
        let own = self.setting.in_flight(engine).map_or(0, |in_flight| limit.saturating_sub(in_flight.calls));
        own.min(MAX_APPLICATION_CALLS.saturating_sub(engine.with_index(|index| index.calls().len())))
    }

    /// Stores the progress and starts the calls, atomically. Clears the problem.
    pub async fn commit(&mut self, progress: D::Progress, calls: Vec<NewCall>) -> Result<(), Halt> {
        self.commit_with(progress, None, calls).await
    }

    /// As [`Trigger::commit`], and also replaces the checkpoint if one is given.
    pub async fn commit_with(
        &mut self,
        progress: D::Progress,
        checkpoint: Option<String>,
        calls: Vec<NewCall>,
    ) -> Result<(), Halt> {
        self.swap(Cursor { generation: self.setting.generation, progress, problem: None }, checkpoint, calls).await
    }

    /// Stores the problem in the cursor, so that every worker can list it.
    pub async fn set_problem(&mut self, problem: Option<String>) -> Result<(), Halt> {
        self.swap(Cursor { problem, ..self.cursor.clone() }, None, Vec::new()).await
    }

    async fn swap(
        &mut self,
        cursor: Cursor<D::Progress>,
        checkpoint: Option<String>,
        mut calls: Vec<NewCall>,
    ) -> Result<(), Halt> {
        if cursor == self.cursor {
            debug_assert!(calls.is_empty(), "every call moves the cursor");
            return Ok(());
        }
        let engine = &self.triggers.engine;
        // A restored color can show records again whose calls are unfinished, and an id must not begin twice.
        engine.with_index(|index| calls.retain(|call| index.call(call.id).is_none()));
        let value = Some(encode(&cursor)?);
        let checkpoint = checkpoint.map(|json| (checkpoint_name(&self.stored_name), Some(json)));
        let turn = self.stripe.lock().await;
        loop {
            let swapped = engine.swap_stored_with(
                Space::Cursors,
                &self.stored_name,
                &self.stored,
                value.clone(),
                checkpoint.clone(),
                calls.clone(),
            );
            if let Some(stored) = swapped.await? {
                self.stored = stored;
                break;
            }
            let stored = read_cursor(&self.triggers, &self.stored_name, &self.json).await?;
            // The answer was lost, or another worker has done the same work.
            let is_done = stored.value == value;
            if !is_done && stored.value != self.stored.value {
                return Err(Halt::Conflict);
            }
            self.stored = stored;
            if is_done {
                break;
            }
        }
        drop(turn);
        self.cursor = cursor;
        Ok(engine.catch_up().await?)
    }
}
