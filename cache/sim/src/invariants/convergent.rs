//! Convergent: a site's objects equal the model's value for its dots, in any order. Stable objects of equal commits
//! have equal hashes, and keep no put that was replaced.

use std::collections::BTreeMap;

use flexlog_cache_core::{Draft, Table, Txn};

use super::Check;
use super::Invariant::Convergent;
use crate::commits::CommitSet;
use crate::model::Value;
use crate::sites::Process;
use crate::users::NAMES;
use crate::world::World;

/// An object's hash and the model's number of puts, by name and the commits that write it.
pub(crate) type Hashes = BTreeMap<(usize, CommitSet), (Option<u64>, usize)>;

pub(crate) fn check(world: &mut World, process: usize) -> Check {
    let Process { site, core: Some(core), logged, checked, .. } = &mut world.processes[process] else { return Ok(()) };
    let (ledger, model) = (core.ledger(), &mut world.model);
    let has_stabilized = *ledger.stable() != checked.1;
    if has_stabilized {
        checked.1 = ledger.stable().clone();
        let stable = model.within(ledger.stable());
        for (place, name) in NAMES.into_iter().enumerate() {
            let object = ledger.store().objects().find(|(other, _)| other.as_str() == name);
            let hash = object.map(|(name, object)| object.hash(name));
            let slots =
                object.iter().flat_map(|(_, object)| object.puts_in(Table::Set).chain(object.puts_in(Table::Map)));
            let (reserved, plain): (Vec<&str>, Vec<&str>) =
                slots.map(|(slot, _)| &*slot.1).partition(|key| key.starts_with('~'));
            let is_orphan = |key: &&&str| key.split_once('.').is_some_and(|(item, _)| !reserved.contains(&item));
            let puts = plain.len() + reserved.iter().filter(is_orphan).count();
            let known = world.hashes.entry((place, model.writers(place, stable)));
            let known = *known.or_insert_with(|| {
                (hash, model.puts(place, stable).keys().filter(|slot| !slot.1.starts_with('#')).count())
            });
            Convergent.require(known == (hash, puts), || {
                format!("'{name}' has hash and puts {:?} at site {site}, not {known:?}", (hash, puts))
            })?;
        }
    }
    if (has_stabilized || *ledger.vector() != checked.0)
        && logged.as_ref().is_none_or(|logged| logged == ledger.vector())
    {
        checked.0 = ledger.vector().clone();
        let commits = model.within(ledger.vector());
        for (place, name) in NAMES.into_iter().enumerate() {
            let (read, value) =
                (Value::read(&mut Txn::new(ledger, &mut Draft::default()), name), model.value(place, commits));
            let is_equal =
                read.as_ref().is_ok_and(|read| *read == *value && model.agrees_on_order(place, commits, read));
            Convergent.require(is_equal, || format!("site {site} has '{name}' as {read:?}, not {value:?}"))?;
        }
    }
    Ok(())
}
