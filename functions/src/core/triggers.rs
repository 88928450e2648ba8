//! Triggers: the background work that starts calls by the clock or for a color's records, and switches table modes.
//!
//! A trigger is a *definition*, which is a setting, and a *cursor*, which holds its progress (`definition.rs`). The
//! first worker runs one task for each definition. A task moves the cursor and starts its calls in one compare-and-set
//! (`cursor.rs`), so any number of workers may run the same task, and each tick or record still starts one call.

pub(crate) mod auto;
mod calendar;
pub(crate) mod consumer;
mod consuming;
mod cursor;
pub(crate) mod dead_letter;
pub(super) mod definition;
pub(crate) mod environment;
pub(crate) mod input;
mod merge;
mod metrics;
mod positions;
mod round;
pub(crate) mod schedule;
mod ticking;

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::{AbortHandle, BoxFuture, Either, abortable, select};

use self::auto::Auto;
use self::consumer::Consumer;
use self::cursor::StripeLocks;
use self::definition::{Definition, prefix};
use self::environment::Environment;
use self::metrics::Metrics;
use self::schedule::Schedule;
use super::calling::{CallError, NewCall};
use super::engine::Engine;
use super::record::Id;
use crate::Error;

/// The longest name of a function, table or color in a definition.
const MAX_NAME_BYTES: usize = 256;

/// The error for a definition that cannot be accepted.
fn invalid(why: String) -> CallError {
    CallError::Input { function: "definition".to_owned(), why }
}

/// What a new definition does about a function that no worker serves.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Unserved {
    /// The name is probably misspelled.
    Refuse,
    /// Workers start in any order, so the function's worker may come later.
    Accept,
}

/// One worker's access to the application's triggers.
#[derive(Clone)]
pub(crate) struct Triggers {
    pub engine: Arc<Engine>,
    pub environment: Arc<dyn Environment>,
}

/// Ends its task when dropped.
struct Task(AbortHandle);

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// The running tasks, by their setting's name and value.
type Tasks = BTreeMap<(String, String), Task>;

impl Triggers {
    /// Starts the background work of this worker.
    pub fn start(&self) -> Result<(), Error> {
        let metrics = Metrics::register(self.engine.registry()).map_err(Error::of)?;
        self.engine.host.spawn(metrics.refresh(self.clone()).boxed());
        self.engine.host.spawn(self.clone().supervise().boxed());
        Ok(())
    }

    fn is_responsible(&self) -> bool {
        self.engine.is_first() && !self.engine.heartbeat.is_draining()
    }

    /// Keeps one task for each definition while this worker is responsible, and none otherwise.
    async fn supervise(self) {
        let locks = StripeLocks::default();
        let mut tasks = Tasks::new();
        while self.engine.check_running().is_ok() {
            let mut changed = pin!(self.engine.settings_changed());
            let is_responsible = self.is_responsible();
            let mut previous = std::mem::take(&mut tasks);
            if is_responsible {
                self.keep_running::<Schedule>(&locks, &mut previous, &mut tasks);
                self.keep_running::<Consumer>(&locks, &mut previous, &mut tasks);
                self.keep_running::<Auto>(&locks, &mut previous, &mut tasks);
            }
            drop(previous);
            while self.is_responsible() == is_responsible {
                if let Either::Left(_) =
                    select(&mut changed, self.engine.host.sleep(self.engine.timing.heartbeat / 5)).await
                {
                    break;
                }
            }
        }
    }

    fn keep_running<D: Definition>(&self, locks: &StripeLocks, previous: &mut Tasks, tasks: &mut Tasks) {
        for setting in self.engine.settings(&prefix::<D>()) {
            let task = previous.remove(&setting).unwrap_or_else(|| {
                let (task, handle) = abortable(self.task::<D>(locks, &setting.0, &setting.1));
                self.engine.host.spawn(task.map(drop).boxed());
                Task(handle)
            });
            tasks.insert(setting, task);
        }
    }

    /// The task for a setting. It never ends.
    fn task<D: Definition>(&self, locks: &StripeLocks, setting: &str, value: &str) -> BoxFuture<'static, ()> {
        cursor::run::<D>(self.clone(), locks.of(setting), setting.to_owned(), value.to_owned()).boxed()
    }

    /// Runs the current schedules and consumers as a worker would that wrongly believes it is the first, and never
    /// learns of a change.
    #[cfg(test)]
    pub fn run_as_rival(&self) {
        for (setting, value) in self.engine.settings(&prefix::<Schedule>()) {
            self.engine.host.spawn(self.task::<Schedule>(&StripeLocks::default(), &setting, &value));
        }
        for (setting, value) in self.engine.settings(&prefix::<Consumer>()) {
            self.engine.host.spawn(self.task::<Consumer>(&StripeLocks::default(), &setting, &value));
        }
    }

    /// Why a function would not accept this key or input, as far as this worker can tell.
    fn mismatch(
        &self,
        function: &str,
        key: Option<&str>,
        input: &str,
        unserved: Unserved,
    ) -> Result<Option<String>, CallError> {
        if function.is_empty() || function.len() > MAX_NAME_BYTES || function.starts_with("flexlog.") {
            return Err(invalid(format!(
                "invalid function name '{function:.40}': use 1 to {MAX_NAME_BYTES} bytes, not beginning with 'flexlog.'"
            )));
        }
        let key = key.map(str::to_owned);
        let call = NewCall { id: Id(0), function: function.to_owned(), key, input: input.to_owned(), trace: None };
        match self.engine.check(&call) {
            Err(CallError::NoFunction(_)) if unserved == Unserved::Accept => {
                tracing::warn!(function, "no worker serves the function of a schedule or consumer yet");
                Ok(None)
            }
            // An overloaded or draining worker still takes definitions.
            Ok(()) | Err(CallError::Unavailable(_)) => Ok(None),
            Err(CallError::Input { why, .. }) => Ok(Some(why)),
            Err(error) => Err(error),
        }
    }

    pub fn is_served(&self, function: &str) -> bool {
        self.engine.with_index(|index| index.newest(function)).is_some()
    }

    /// A problem to report if no worker serves the function.
    fn unserved(&self, function: &str) -> Option<String> {
        let problem = || format!("no worker serves '{function}', so its calls wait: start one that does");
        (!self.is_served(function)).then(problem)
    }
}
