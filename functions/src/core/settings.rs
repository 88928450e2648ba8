//! Small replicated values with compare-and-set: settings, and the cursors of schedules and consumers.
//!
//! A change is conditional on the last number of its name's *stripe*, a tag that is never forgotten. With a tag that
//! can be forgotten, the condition "no last number" could hold again for a worker that was cut off for a long time.

use flexlog_protocol::SeqNum;
use futures::channel::oneshot;
use serde::{Deserialize, Serialize};

use super::calling::{CallError, NewCall};
use super::engine::Engine;
use super::outside::{Last, NotAppended};
use super::record::{Entry, Event, Id, check_size, hash, tags};

/// The store's table with the last number of each stripe.
pub(super) const STRIPES: &str = "flexlog.stripes";
/// Few enough that the permanent tags never fill a page of the log's spent tags.
const CURSOR_STRIPES: u16 = 2048;
/// Every worker keeps all settings in memory.
const MAX_SETTINGS: usize = 20_000;
const SECRET: &str = "secret";

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Space {
    /// Every worker follows them.
    Settings,
    /// They are read on demand.
    Cursors,
}

impl Space {
    pub(super) fn table(self) -> &'static str {
        match self {
            Self::Settings => "flexlog.settings",
            Self::Cursors => "flexlog.cursors",
        }
    }

    pub(super) fn stripe(self, name: &str) -> u16 {
        match self {
            Self::Settings => CURSOR_STRIPES,
            Self::Cursors => hash(&[name]) as u16 % CURSOR_STRIPES,
        }
    }
}

/// A value, as of the last number of its stripe.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Stored {
    pub value: Option<String>,
    number: Option<SeqNum>,
}

impl Engine {
    /// Reads a value, linearizably.
    pub async fn read_stored(&self, space: Space, name: &str) -> Result<Stored, CallError> {
        self.check_running()?;
        let stripe = space.stripe(name);
        let number = match self.log.last(&tags::stripe(stripe), SeqNum::MAX).await {
            Last::Record(number, _) => Some(number),
            Last::Trimmed(point) => {
                self.tables.get(STRIPES, &stripe.to_string(), point.above()).await.0.map(|cell| cell.version.0)
            }
            Last::None => None,
        };
        let value = self.tables.read_now(space.table(), name).await;
        Ok(Stored { value: value.map_err(|_| CallError::Unavailable(format!("'{name}' cannot be read")))?, number })
    }

    /// Replaces a value and starts calls with new ids in one append, unless the value may have changed since `before`.
    ///
    /// `None` means that it must be read again: it or a neighbor has changed, perhaps by this very append.
    pub async fn swap_stored(
        &self,
        space: Space,
        name: &str,
        before: &Stored,
        value: Option<String>,
        calls: Vec<NewCall>,
    ) -> Result<Option<Stored>, CallError> {
        self.swap_stored_with(space, name, before, value, None, calls).await
    }

    /// As [`Engine::swap_stored`], and also sets a second name, which must change only together with the first.
    pub async fn swap_stored_with(
        &self,
        space: Space,
        name: &str,
        before: &Stored,
        value: Option<String>,
        second: Option<(String, Option<String>)>,
        calls: Vec<NewCall>,
    ) -> Result<Option<Stored>, CallError> {
        self.check_running()?;
        let refuse = |why: String| CallError::Refused(why);
        check_size(name, name.len() + value.as_ref().map_or(0, String::len))
            .map_err(|error| refuse(error.to_string()))?;
        let is_added = space == Space::Settings && before.value.is_none() && value.is_some();
        if is_added && name != SECRET && self.with_index(|index| index.setting_count()) >= MAX_SETTINGS {
            return Err(refuse(format!(
                "the application has {MAX_SETTINGS} deployments, schedules, consumers and limits: remove some"
            )));
        }
        let at = self.host.now();
        let mut entries =
            vec![Entry { at, id: Id(0), event: Event::Set { space, name: name.to_owned(), value: value.clone() } }];
        if let Some((name, value)) = second {
            entries.push(Entry { at, id: Id(0), event: Event::Set { space, name, value } });
        }
        for call in calls {
            let (id, mut init) = (call.id, self.init(call, None, true));
            init.options.is_triggered = true;
            entries.push(Entry { at, id, event: Event::Init(init) });
        }
        let stripe = tags::stripe(space.stripe(name));
        let mut appended = self.append(&entries, Some((stripe.clone(), before.number)), false).await;
        // The runtime never has this tag forgotten, but `flexlog forget` may.
        if appended == Err(NotAppended::Moved) && matches!(self.log.last(&stripe, SeqNum::MAX).await, Last::Trimmed(_))
        {
            let is_unchanged = self.read_stored(space, name).await? == *before;
            if is_unchanged {
                appended = self.append(&entries, Some((stripe, None)), false).await;
            }
        }
        match appended {
            Ok(number) => Ok(Some(Stored { value, number: Some(number) })),
            Err(NotAppended::Moved) => Ok(None),
            Err(NotAppended::Refused(why)) => Err(refuse(why)),
        }
    }

    /// Sets or removes a setting. Returns once this worker's view has the change.
    pub async fn put_setting(&self, name: &str, value: Option<String>) -> Result<(), CallError> {
        loop {
            let before = self.read_stored(Space::Settings, name).await?;
            let after = if before.value == value {
                Some(before)
            } else {
                self.swap_stored(Space::Settings, name, &before, value.clone(), Vec::new()).await?
            };
            if let Some(after) = after {
                return self.reach(after.number.unwrap_or(SeqNum::MIN)).await;
            }
        }
    }

    /// Reads the random value from which the seeds of calls follow. The application's first worker draws it.
    pub async fn load_secret(&self) -> Result<(), CallError> {
        loop {
            let stored = self.read_stored(Space::Settings, SECRET).await?;
            if let Some(secret) = &stored.value {
                self.secret.get_or_init(|| secret.clone());
                return Ok(());
            }
            let drawn = format!("\"{:032x}\"", self.host.random());
            self.swap_stored(Space::Settings, SECRET, &stored, Some(drawn), Vec::new()).await?;
        }
    }

    pub(super) fn secret(&self) -> Option<String> {
        // A worker that starts takes calls over before it has loaded the secret.
        let in_index = || self.settings(SECRET).into_iter().find(|(name, _)| name == SECRET).map(|(_, value)| value);
        self.secret.get().cloned().or_else(in_index)
    }

    /// A hash that is the same at every worker and after a restore, and that others cannot predict.
    pub(super) fn secret_hash(&self, purpose: &str, subject: &str) -> u128 {
        hash(&[purpose, &self.secret().unwrap_or_default(), subject])
    }

    /// This worker's view of the settings whose names begin with `prefix`.
    pub fn settings(&self, prefix: &str) -> Vec<(String, String)> {
        self.with_index(|index| index.settings(prefix))
    }

    /// Completes at the next change of any setting after this call.
    pub fn settings_changed(&self) -> impl Future<Output = ()> + Send + use<> {
        let (watcher, changed) = oneshot::channel();
        let mut state = self.state.lock();
        state.settings_watchers.retain(|watcher| !watcher.is_canceled());
        state.settings_watchers.push(watcher);
        async { _ = changed.await }
    }
}
