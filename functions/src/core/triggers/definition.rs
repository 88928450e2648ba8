//! Storing, listing and removing the definitions of triggers.
//!
//! The setting `KIND/NAME` holds a [`Setting`], and the cursor of the same name a [`Cursor`]. A cursor belongs to the
//! setting with the same *generation*, a random number that is drawn when the name is defined and kept when its
//! definition is replaced. So a name that is removed and defined again starts afresh, wherever the removal stopped.

use std::ops::RangeInclusive;

use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::cursor::{Halt, Trigger};
use super::invalid;
use crate::core::calling::CallError;
use crate::core::engine::Engine;
use crate::core::record::Id;
use crate::core::settings::Space;

const MAX_TRIGGER_NAME_BYTES: usize = 128;
/// The low bits of a call's id, which follow from its tick or its records. The others are its trigger's generation.
const RANDOM_BITS: u32 = 88;
/// How many triggers a listing reads at once.
pub(super) const LISTED_AT_ONCE: usize = 8;

/// A kind of trigger.
pub(super) trait Definition: Clone + PartialEq + Serialize + DeserializeOwned + Send + Sync + 'static {
    /// The first part of its settings' names.
    const KIND: &'static str;
    /// What users call several of them.
    const PLURAL: &'static str;
    /// How many an application may have.
    const MAX: usize;
    /// What its cursor holds.
    type Progress: Clone + PartialEq + Serialize + DeserializeOwned + Send + Sync;

    /// Does the trigger's work.
    fn run(trigger: &mut Trigger<Self>) -> BoxFuture<'_, Result<!, Halt>>;
}

pub(super) fn prefix<D: Definition>() -> String {
    format!("{}/", D::KIND)
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(bound = "")]
pub(super) struct Setting<D: Definition> {
    pub generation: u64,
    pub definition: D,
    /// The progress until there is a cursor. It is fixed when the trigger is defined, not when a worker first runs it.
    pub initial: D::Progress,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Cursor<P> {
    pub generation: u64,
    pub progress: P,
    /// Why the trigger makes no progress.
    pub problem: Option<String>,
}

/// The unfinished calls of one trigger.
#[derive(Clone, Copy, Default)]
pub(super) struct InFlight {
    pub calls: usize,
    pub stuck: usize,
}

/// A trigger, as it is listed.
pub(super) struct Listed<D: Definition> {
    pub name: String,
    pub setting: Setting<D>,
    pub cursor: Cursor<D::Progress>,
    pub in_flight: InFlight,
}

impl<D: Definition> Setting<D> {
    pub fn new(engine: &Engine, definition: D, initial: D::Progress) -> Self {
        Self { generation: (engine.host.random() >> RANDOM_BITS) as u64, definition, initial }
    }

    /// The stored cursor if it belongs to this setting, and else the initial one.
    pub fn cursor(&self, name: &str, stored: Option<&str>) -> Result<Cursor<D::Progress>, CallError> {
        let stored: Option<Cursor<D::Progress>> = stored.map(|json| decode(name, json)).transpose()?;
        let initial = || Cursor { generation: self.generation, progress: self.initial.clone(), problem: None };
        Ok(stored.filter(|cursor| cursor.generation == self.generation).unwrap_or_else(initial))
    }

    /// The ids of this trigger's calls. They are adjacent in the index, so every worker can count them without a scan.
    pub fn ids(&self) -> RangeInclusive<Id> {
        let first = u128::from(self.generation) << RANDOM_BITS;
        Id(first)..=Id(first | ((1 << RANDOM_BITS) - 1))
    }

    /// The id of the call for a tick or for records. It is the same if the call starts again after a restore, and so
    /// are the idempotency keys of its effects.
    pub fn id_for(&self, engine: &Engine, cause: u128) -> Id {
        sibling_id(*self.ids().start(), engine.secret_hash("trigger", &format!("{} {cause:x}", self.generation)))
    }

    /// `None` while this worker's index is incomplete.
    pub fn in_flight(&self, engine: &Engine) -> Option<InFlight> {
        engine.with_whole_index(|index| {
            index.calls_in(self.ids()).fold(InFlight::default(), |sum, (_, call)| InFlight {
                calls: sum.calls + 1,
                stuck: sum.stuck + usize::from(call.stuck.is_some()),
            })
        })
    }
}

/// A new id among those of a trigger.
pub(super) fn random_id(ids: &RangeInclusive<Id>, engine: &Engine) -> Id {
    Id(ids.start().0 | (engine.host.random() % (1 << RANDOM_BITS)))
}

/// An id of the trigger that started `call`, with the low bits of `hash`.
pub(crate) fn sibling_id(call: Id, hash: u128) -> Id {
    let mask: u128 = (1 << RANDOM_BITS) - 1;
    Id((call.0 & !mask) | (hash & mask))
}

/// The name of the large part of a cursor, which is written rarely. No trigger's name has a slash.
pub(super) fn checkpoint_name(cursor: &str) -> String {
    format!("{cursor}/checkpoint")
}

pub(super) fn decode<T: DeserializeOwned>(name: &str, json: &str) -> Result<T, CallError> {
    serde_json::from_str(json).map_err(|error| {
        CallError::Conflict(format!(
            "this worker cannot read '{name}' ({error}): upgrade it to the release that wrote that, or remove the \
             trigger"
        ))
    })
}

pub(super) fn encode(value: &impl Serialize) -> Result<String, CallError> {
    serde_json::to_string(value).map_err(|error| invalid(error.to_string()))
}

/// Refuses a name that would need escaping in a path or a label.
pub(super) fn check_name<D: Definition>(name: &str) -> Result<(), CallError> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    let has_valid_start = name.starts_with(|first: char| first.is_ascii_alphanumeric());
    if has_valid_start && name.len() <= MAX_TRIGGER_NAME_BYTES && name.bytes().all(is_allowed) {
        return Ok(());
    }
    Err(invalid(format!(
        "invalid {} name '{name:.40}': use up to {MAX_TRIGGER_NAME_BYTES} letters, digits, '.', '-' and '_', beginning \
         with a letter or a digit",
        D::KIND
    )))
}

/// Creates or replaces a definition. `update` gets the current setting, and returns the new one.
pub(super) async fn define<D: Definition>(
    engine: &Engine,
    name: &str,
    update: impl Fn(Option<Setting<D>>) -> Result<Setting<D>, CallError>,
) -> Result<(), CallError> {
    let name = prefix::<D>() + name;
    loop {
        let stored = engine.read_stored(Space::Settings, &name).await?;
        engine.catch_up().await?;
        if stored.value.is_none() && engine.settings(&prefix::<D>()).len() >= D::MAX {
            let why = format!("the application has {} {}, its limit: remove one first", D::MAX, D::PLURAL);
            return Err(CallError::Conflict(why));
        }
        let current = stored.value.as_deref().map(|json| decode(&name, json)).transpose()?;
        let setting = update(current.clone())?;
        if current.as_ref() == Some(&setting) {
            return Ok(());
        }
        if engine.swap_stored(Space::Settings, &name, &stored, Some(encode(&setting)?), Vec::new()).await?.is_some() {
            return engine.catch_up().await;
        }
    }
}

/// Removes a definition and its cursor, and returns whether there was one. No worker starts a call for it afterwards.
pub(super) async fn remove<D: Definition>(engine: &Engine, name: &str) -> Result<bool, CallError> {
    let name = prefix::<D>() + name;
    let existed = engine.read_stored(Space::Settings, &name).await?.value.is_some();
    if existed {
        engine.put_setting(&name, None).await?;
    }
    // A task reads its cursor and then its setting. So one that has not seen the removal holds an older cursor, and
    // this write makes its next compare-and-set fail. An earlier removal may have stopped just before it.
    loop {
        let stored = engine.read_stored(Space::Cursors, &name).await?;
        let setting = engine.read_stored(Space::Settings, &name).await?;
        let is_in_use = setting.value.is_some() && generation_of(&setting.value) == generation_of(&stored.value);
        let checkpoint = Some((checkpoint_name(&name), None));
        if is_in_use
            || engine.swap_stored_with(Space::Cursors, &name, &stored, None, checkpoint, Vec::new()).await?.is_some()
        {
            return Ok(existed);
        }
    }
}

fn generation_of(json: &Option<String>) -> Option<u64> {
    serde_json::from_str::<serde_json::Value>(json.as_deref()?).ok()?["generation"].as_u64()
}

/// This worker's view of the triggers of one kind, in the order of their names; or of the one with the name `only`.
pub(super) async fn list<D: Definition>(engine: &Engine, only: Option<&str>) -> Result<Vec<Listed<D>>, CallError> {
    let prefix = prefix::<D>();
    let mut settings = engine.settings(&prefix);
    settings.retain(|(name, _)| only.is_none_or(|only| name.strip_prefix(&prefix) == Some(only)));
    settings.sort();
    let reads: Vec<_> = settings.into_iter().map(|(name, json)| read::<D>(engine, name, json)).collect();
    futures::stream::iter(reads).buffered(LISTED_AT_ONCE).try_collect().await
}

async fn read<D: Definition>(engine: &Engine, name: String, json: String) -> Result<Listed<D>, CallError> {
    let setting: Setting<D> = decode(&name, &json)?;
    let stored = engine.read_stored(Space::Cursors, &name).await?;
    let cursor = setting.cursor(&name, stored.value.as_deref())?;
    let in_flight = setting.in_flight(engine).unwrap_or_default();
    Ok(Listed { name: name[prefix::<D>().len()..].to_owned(), setting, cursor, in_flight })
}
