//! Notified: a value changes only with an event, a live document has just the characters of its text, and each refusal
//! has a cause.

use flexlog_cache_core::limits::RUN_DAYS;
use flexlog_cache_core::{ChangedKey, Refusal};

use super::Check;
use super::Invariant::Notified;
use crate::clients::App;
use crate::model::Value;
use crate::users::NAMES;
use crate::world::World;

pub(crate) fn check_value(client: usize, app: &App, name: usize, read: &Value) -> Check {
    let is_notified = app.values[name].as_deref().is_none_or(|known| known == read);
    Notified.require(is_notified, || format!("'{}' changes in cache {client} without an event", NAMES[name]))?;
    let is_current = app.documents.get(&name).is_none_or(|document| document.characters.iter().eq(&read.text));
    Notified.require(is_current, || format!("the document of '{}' in cache {client} is not its text", NAMES[name]))
}

/// Checks that each member, key and item that changed since the last read was reported.
pub(crate) fn check_keys(client: usize, app: &App, name: usize, read: &Value) -> Check {
    let Some((last, named)) = &app.keys[name] else { return Ok(()) };
    let kinds: [(_, _, fn(_) -> _); 3] = [
        (&last.set, &read.set, ChangedKey::Member),
        (&last.map, &read.map, ChangedKey::Key),
        (&last.list, &read.list, ChangedKey::Item),
    ];
    for (old, new, kind) in kinds {
        for (key, _) in old.iter().chain(new).filter(|entry| !old.contains(entry) || !new.contains(entry)) {
            let is_named = named.contains(&kind(key.clone()));
            Notified.require(is_named, || format!("'{key}' of '{}' changes in cache {client} unnamed", NAMES[name]))?;
        }
    }
    Ok(())
}

pub(crate) fn check_refusal(world: &World, commit: Option<usize>, why: &Refusal) -> Check {
    let has_cause = commit.map(|commit| &world.model.commits[commit]).is_some_and(|commit| match why {
        // No user ever lacks these rights.
        Refusal::Denied(name) => !name.starts_with("doc/a/") && *name != NAMES[4 + commit.user],
        // A site's clock may be a day ahead.
        Refusal::Expired => commit.day.is_some_and(|day| world.today.0 + 1 > day.0 + RUN_DAYS),
        Refusal::Lost => world.losses.may_rewind(),
        Refusal::Dependent => !(commit.saw & world.model.refused).is_empty(),
        _ => false,
    });
    Notified.require(has_cause, || format!("commit {commit:?} is refused without a cause: {why:?}"))
}

pub(crate) fn kind_of(why: &Refusal) -> &'static str {
    match why {
        Refusal::Expired => "refused as expired",
        Refusal::Lost => "refused as lost",
        Refusal::Dependent => "refused as dependent",
        _ => "refused as denied",
    }
}
