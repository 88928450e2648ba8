//! The reference model. It keeps every commit forever, and computes a value from a set of them: with tombstones, and in
//! no order. It shares no code with the data types of the core.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use flexlog_cache_core::{Day, Dot, Json, RunId, SiteId, Stamp, Stop, Table, Txn, Vector};

use crate::commits::CommitSet;
use crate::text::{self, Character};
use crate::users::NAMES;

/// Keys of the set: followed by an item's id, its first and its later values; and a deleted counter's sum.
pub(crate) const INSERTED: &str = "#inserted ";
pub(crate) const UPDATED: &str = "#updated ";
pub(crate) const COUNTER_OFFSET: &str = "#offset";

#[derive(Debug, Clone)]
pub(crate) enum Effect {
    Count(i64),
    Raise(i64),
    Assign(Json),
    Put(Table, Arc<str>, Option<Json>),
    Type(Character),
}

#[derive(Debug, Default)]
pub(crate) struct Commit {
    pub(crate) user: usize,
    pub(crate) stamp: Option<Stamp>,
    /// Its effects, each with the index of its name.
    pub(crate) effects: Vec<(usize, Effect)>,
    /// The commits that were visible to the cache or site that created it.
    pub(crate) saw: CommitSet,
    /// The same, without the commits that were reported to its cache as lost.
    pub(crate) causes: CommitSet,
    /// The edits that its characters depend on.
    pub(crate) needs: CommitSet,
    /// The earliest day that its cache received at or after its creation.
    pub(crate) day: Option<Day>,
    /// For an answer: the call, and the procedure's result.
    pub(crate) answer: Option<(usize, Json)>,
}

/// A put, by table, key and commit.
type Slot = (Table, Arc<str>, usize);

/// The values of all data types under a name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Value {
    pub(crate) counter: i64,
    max: Option<i64>,
    pub(crate) register: Option<Json>,
    pub(crate) set: Vec<(Arc<str>, Json)>,
    pub(crate) map: Vec<(Arc<str>, Json)>,
    /// List items, sorted by id.
    pub(crate) list: Vec<(Arc<str>, Json)>,
    pub(crate) order: Order,
    pub(crate) text: Vec<Character>,
}

/// The ids of a list in order. The model has no order, so this is compared by [`Model::agrees_on_order`] alone.
#[derive(Debug, Clone, Default, Eq)]
pub(crate) struct Order(Vec<Arc<str>>);

impl PartialEq for Order {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Value {
    pub(crate) fn read(txn: &mut Txn<'_>, name: &str) -> Result<Self, Stop> {
        let mut text: Vec<Character> = txn.updates(name)?.iter().flat_map(text::characters).collect();
        text.sort_unstable();
        let (set, map) = (txn.entries(name, Table::Set)?, txn.entries(name, Table::Map)?);
        let mut list: Vec<(Arc<str>, Json)> =
            txn.items(name)?.into_iter().map(|item| (item.id.into(), item.value)).collect();
        let order = Order(list.iter().map(|(id, _)| id.clone()).collect());
        list.sort();
        let (counter, max, register) = (txn.counter(name)?, txn.max(name)?, txn.register(name)?);
        Ok(Self { counter, max, register, set, map, list, order, text })
    }

    pub(crate) fn is_only_counter(&self) -> bool {
        *self == Self { counter: self.counter, ..Self::default() }
    }
}

/// A dot, with the commits of its site's dots up to it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Origin {
    /// The vector that preceded it.
    pub(crate) after: Vector,
    full: CommitSet,
    /// `full`, and the commits that arrived empty.
    any: CommitSet,
}

#[derive(Default)]
pub(crate) struct Model {
    pub(crate) commits: Vec<Commit>,
    pub(crate) by_count: BTreeMap<(RunId, u64), usize>,
    pub(crate) answers: CommitSet,
    /// The commits that erasure orders have caused.
    pub(crate) erasures: Vec<usize>,
    /// The commits that were reported as rolled back.
    pub(crate) refused: CommitSet,
    origins: BTreeMap<SiteId, Vec<Origin>>,
    /// By name: the commits that write it.
    writers: [CommitSet; NAMES.len()],
    /// By commit and name: the puts that it has replaced or removed.
    tombstones: BTreeMap<(usize, usize), Vec<Slot>>,
    values: BTreeMap<(usize, CommitSet), Rc<Value>>,
    /// The first order of a list that was read where these commits show.
    orders: BTreeMap<(usize, CommitSet), Order>,
}

impl Model {
    pub(crate) fn add(&mut self, commit: Commit) -> usize {
        let id = self.commits.len();
        for (name, effect) in &commit.effects {
            if let Effect::Put(table, key, _) = effect {
                let seen = self.puts(*name, commit.saw).into_keys().filter(|slot| (slot.0, &slot.1) == (*table, key));
                self.tombstones.entry((id, *name)).or_default().extend(seen);
            }
            self.writers[*name] |= CommitSet::only(id);
        }
        self.commits.push(commit);
        id
    }

    pub(crate) fn origin(&self, dot: Dot) -> Option<&Origin> {
        self.origins.get(&dot.site)?.get((dot.n as usize).checked_sub(1)?)
    }

    /// Records a site's next dot. Dots of the misbehaving client belong to no commit.
    pub(crate) fn record_origin(&mut self, site: SiteId, after: Vector, commit: Option<usize>, is_full: bool) {
        let (origins, commit) = (self.origins.entry(site).or_default(), commit.into_iter().collect());
        let (full, any) = origins.last().map_or_else(Default::default, |last| (last.full, last.any));
        origins.push(Origin { after, full: if is_full { full | commit } else { full }, any: any | commit });
    }

    /// The commits that take effect by these dots.
    pub(crate) fn within(&self, vector: &Vector) -> CommitSet {
        vector.dots().filter_map(|dot| self.origin(dot)).fold(CommitSet::NONE, |commits, origin| commits | origin.full)
    }

    /// The commits that these dots belong to, whether full or empty.
    pub(crate) fn named_by(&self, vector: &Vector) -> CommitSet {
        vector.dots().filter_map(|dot| self.origin(dot)).fold(CommitSet::NONE, |commits, origin| commits | origin.any)
    }

    /// Those of these commits that write a name.
    pub(crate) fn writers(&self, name: usize, commits: CommitSet) -> CommitSet {
        commits & self.writers[name]
    }

    fn effects(&self, name: usize, commits: CommitSet) -> impl Iterator<Item = (usize, &Effect)> {
        self.writers(name, commits).iter().flat_map(move |commit| {
            self.commits[commit]
                .effects
                .iter()
                .filter(move |(of, _)| *of == name)
                .map(move |(_, effect)| (commit, effect))
        })
    }

    /// Those of these commits that edit the text of a name.
    pub(crate) fn editors(&self, name: usize, commits: CommitSet) -> CommitSet {
        self.effects(name, commits)
            .filter(|(_, effect)| matches!(effect, Effect::Type(_)))
            .map(|(commit, _)| commit)
            .collect()
    }

    /// The puts that have no tombstone.
    pub(crate) fn puts(&self, name: usize, commits: CommitSet) -> BTreeMap<Slot, Json> {
        let mut puts = BTreeMap::new();
        for (commit, effect) in self.effects(name, commits) {
            match effect {
                Effect::Put(table, key, Some(value)) => _ = puts.insert((*table, key.clone(), commit), value.clone()),
                Effect::Put(table, key, None) => _ = puts.remove(&(*table, key.clone(), commit)),
                _ => {}
            }
        }
        let tombstones = self.writers(name, commits).iter().filter_map(|commit| self.tombstones.get(&(commit, name)));
        tombstones.flatten().for_each(|slot| _ = puts.remove(slot));
        puts
    }

    pub(crate) fn agrees_on_order(&mut self, name: usize, commits: CommitSet, read: &Value) -> bool {
        self.orders.entry((name, self.writers(name, commits))).or_insert_with(|| read.order.clone()).0 == read.order.0
    }

    /// All additions to a counter, deleted ones too.
    pub(crate) fn sum(&self, name: usize, commits: CommitSet) -> i64 {
        let amounts =
            self.effects(name, commits).map(|(_, effect)| if let Effect::Count(by) = effect { *by } else { 0 });
        amounts.fold(0, i64::wrapping_add)
    }

    /// The value of a name where these commits are visible.
    pub(crate) fn value(&mut self, name: usize, commits: CommitSet) -> Rc<Value> {
        let key = (name, self.writers(name, commits));
        if let Some(value) = self.values.get(&key) {
            return value.clone();
        }
        let value = Rc::new(self.compute(name, commits));
        self.values.insert(key, value.clone());
        value
    }

    fn compute(&self, name: usize, commits: CommitSet) -> Value {
        let (mut value, mut assigned, mut overwritten) = (Value::default(), Vec::new(), CommitSet::NONE);
        for (commit, effect) in self.effects(name, commits) {
            match effect {
                Effect::Count(by) => value.counter = value.counter.wrapping_add(*by),
                Effect::Raise(to) => value.max = value.max.max(Some(*to)),
                Effect::Assign(json) => {
                    assigned.push((commit, json));
                    overwritten |= self.commits[commit].saw;
                }
                Effect::Put(..) => {}
                Effect::Type(character) => value.text.push(*character),
            }
        }
        value.text.sort_unstable();
        // Stamps decide only among concurrent ones.
        let concurrent = assigned.into_iter().filter(|(commit, _)| !overwritten.has(*commit));
        value.register = concurrent.max_by_key(|(commit, _)| self.commits[*commit].stamp).map(|(_, json)| json.clone());
        value.register.take_if(|json| json.is_empty());
        let mut puts: Vec<(Slot, Json)> = self.puts(name, commits).into_iter().collect();
        puts.sort_by_key(|(slot, _)| self.commits[slot.2].stamp);
        let entries = |table| {
            let mut entries = BTreeMap::new();
            for ((_, key, _), json) in puts.iter().filter(|(slot, _)| slot.0 == table) {
                entries.insert(key.clone(), json.clone());
            }
            entries
        };
        let (mut set, map) = (entries(Table::Set), entries(Table::Map));
        for (key, inserted) in &set {
            let Some(id) = key.strip_prefix(INSERTED) else { continue };
            value.list.push((id.into(), set.get(format!("{UPDATED}{id}").as_str()).unwrap_or(inserted).clone()));
        }
        set.retain(|key, _| !key.starts_with('#'));
        let offsets = puts.iter().filter(|(slot, _)| &*slot.1 == COUNTER_OFFSET);
        let offset = offsets.filter_map(|(_, sum)| sum.parse().ok()).max();
        value.counter = value.counter.wrapping_sub(offset.unwrap_or(0));
        Value { set: set.into_iter().collect(), map: map.into_iter().collect(), ..value }
    }
}
