//! Snapshot: a cache shows the model's values for one set of whole commits, and that set contains all their
//! dependencies.

use flexlog_cache_core::{Draft, Name, Source, Txn};

use super::Invariant::Snapshot;
use super::{Check, notified};
use crate::clients::App;
use crate::commits::CommitSet;
use crate::model::{Model, Value};
use crate::users::NAMES;
use crate::world::World;

pub(crate) fn check_causes(model: &Model, client: usize, shown: CommitSet) -> Check {
    shown.iter().try_for_each(|commit| {
        let missing = ((model.commits[commit].causes - model.refused) | model.commits[commit].needs) - shown;
        Snapshot.require(missing.is_empty(), || format!("cache {client} shows commit {commit} without {missing:?}"))
    })
}

pub(crate) fn check_read(model: &mut Model, client: usize, shown: CommitSet, name: usize, read: &Value) -> Check {
    let value = model.value(name, shown);
    let is_right = *read == *value && model.agrees_on_order(name, shown, read);
    Snapshot.require(is_right, || format!("cache {client} reads '{}' as {read:?}, not {value:?}", NAMES[name]))
}

pub(crate) fn check_list(model: &mut Model, client: usize, shown: CommitSet, prefix: &str, listed: &[Name]) -> Check {
    let is_listed = |name: &usize| NAMES[*name].starts_with(prefix) && *model.value(*name, shown) != Value::default();
    let is_right = (0..NAMES.len()).filter(is_listed).map(|name| NAMES[name]).eq(listed.iter().map(Name::as_str));
    Snapshot.require(is_right, || format!("cache {client} lists '{prefix}' as {listed:?}"))
}

/// Reads and checks every object in the cache.
pub(crate) fn check_values(world: &mut World, client: usize, app: &mut App) -> Check {
    for (place, name) in NAMES.into_iter().enumerate() {
        let read =
            app.core.locate(name).and_then(|_| Value::read(&mut Txn::new(&app.core, &mut Draft::default()), name));
        if let Ok(read) = &read {
            check_read(&mut world.model, client, app.shown, place, read)?;
            notified::check_value(client, app, place, read)?;
            notified::check_keys(client, app, place, read)?;
        }
        app.keys[place] = read.as_ref().ok().map(|read| (read.clone(), Vec::new()));
        app.values[place] = read.is_ok().then(|| world.model.value(place, app.shown));
    }
    Ok(())
}
