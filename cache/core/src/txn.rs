//! A transaction while its function runs: it reads an [`ObjectMap`] and its own writes, and writes to a [`Draft`].

mod deletion;
mod lists;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::list::Overlay;
use crate::message::Body;
use crate::validate::validate;
use crate::view::View;
use crate::{Author, Blob, Json, Name, ObjectMap, Op, Scope, Stamp, Stop, Table, Write, Writes, gather, reserved};

/// The data source of a transaction: a cache, or the home site for a procedure.
pub trait Source {
    /// Its objects.
    fn store(&self) -> &ObjectMap;

    /// The scope that covers a name or a prefix.
    ///
    /// # Errors
    /// [`Stop::Miss`] if that must be fetched, or why it cannot be read.
    fn locate(&self, name: &str) -> Result<Option<&Scope>, Stop>;

    /// Whether a name may be written.
    fn may_write(&self, name: &str) -> bool;

    /// The source of ids for the next transaction's list items.
    fn author(&self) -> Author {
        Author::default()
    }
}

/// A transaction's change to a key: the stamps that it replaces, and the new value.
type Put = (Vec<Stamp>, Option<Json>);

#[derive(Debug, Default)]
pub(crate) struct Change {
    pub(crate) count: i64,
    pub(crate) raise: Option<i64>,
    pub(crate) assign: Option<Json>,
    pub(crate) puts: BTreeMap<(Table, Arc<str>), Put>,
    pub(crate) edits: Vec<Blob>,
    pub(crate) is_deletion: bool,
    /// The stamps of the puts that a deletion removes.
    pub(crate) deleted: BTreeSet<Stamp>,
    order: Overlay,
}

impl Change {
    fn into_ops(self) -> Vec<Op> {
        let mut ops = Vec::with_capacity(1 + self.puts.len());
        if self.count != 0 {
            ops.push(Op::Count(self.count));
        }
        if let Some(to) = self.raise {
            ops.push(Op::Raise(to));
        }
        if let Some(value) = self.assign {
            ops.push(Op::Assign(value));
        }
        if !self.deleted.is_empty() {
            ops.push(reserved::deletion(&self.deleted));
        }
        for ((table, key), (seen, value)) in self.puts {
            if !seen.is_empty() || value.is_some() {
                ops.push(Op::Put { table, key, seen, value });
            }
        }
        for update in self.edits {
            ops.push(Op::Edit(update));
        }
        ops.shrink_to_fit();
        ops
    }
}

/// The reads and writes of one execution of a transaction's function.
#[derive(Debug, Default)]
pub struct Draft {
    /// Boxed, like the values of an [`ObjectMap`], whose code this map then shares in the WebAssembly module.
    changes: BTreeMap<Name, Box<Change>>,
    /// The scopes that it has read or missed.
    pub(crate) read: BTreeSet<Scope>,
    has_missed: bool,
    /// The names that it reads as new, without having them.
    pub(crate) created: BTreeSet<Scope>,
    /// How many serial numbers of its author it has used.
    pub(crate) serials: i64,
}

impl Draft {
    /// Whether it has missed an object. Then it cannot commit, even if the function ignored the error.
    #[must_use]
    pub fn has_missed(&self) -> bool {
        self.has_missed
    }

    /// The scopes to fetch and hold before the function runs again.
    pub fn needs(&self) -> impl Iterator<Item = &Scope> {
        self.read.iter()
    }

    /// Returns its writes.
    ///
    /// # Errors
    /// [`Stop::Miss`]; [`Stop::TooLarge`] and [`Stop::Invalid`] for what a site would refuse.
    pub fn finish(self) -> Result<Writes, Stop> {
        if self.has_missed {
            return Err(Stop::Miss);
        }
        let writes = self.into_writes();
        validate(&Body::Writes(writes.clone()))?;
        Ok(writes)
    }

    /// Its writes, without any check.
    pub(crate) fn into_writes(self) -> Writes {
        let mut writes = Vec::with_capacity(self.changes.len());
        for (name, change) in self.changes {
            let ops = change.into_ops();
            if !ops.is_empty() {
                writes.push(Arc::new(Write { name, ops }));
            }
        }
        writes.into()
    }
}

/// The operations of a transaction, on values that are canonical JSON already.
///
/// Each fails with [`Stop::Invalid`] for an invalid name. Reads, and writes to sets, maps and lists, fail as
/// [`Source::locate`] does; writes fail with [`Stop::Denied`].
pub struct Txn<'a> {
    source: &'a dyn Source,
    draft: &'a mut Draft,
}

impl<'a> Txn<'a> {
    /// Begins or continues a draft. The source must not have changed since the draft began.
    pub fn new(source: &'a dyn Source, draft: &'a mut Draft) -> Self {
        Self { source, draft }
    }

    /// Requests a name or a prefix without reading it. All misses of one execution are fetched in one round trip.
    pub fn need(&mut self, scope: &str) -> Result<(), Stop> {
        match self.source.locate(scope) {
            Ok(located) => self.draft.read.extend(located.cloned()),
            Err(Stop::Miss) if self.draft.created.contains(scope) => {}
            Err(Stop::Miss) => {
                self.draft.read.insert(scope.try_into()?);
                self.draft.has_missed = true;
                return Err(Stop::Miss);
            }
            Err(stop) => return Err(stop),
        }
        Ok(())
    }

    /// Lets a name be used without fetching it. If the cache lacks it, it reads as empty until it arrives from a site,
    /// and what was written meanwhile is merged with what the site has.
    pub fn create(&mut self, name: &str) -> Result<(), Stop> {
        self.write(name)?;
        if self.source.locate(name) == Err(Stop::Miss) {
            self.draft.created.insert(name.try_into()?);
        }
        Ok(())
    }

    fn read(&mut self, name: &str) -> Result<View<'_>, Stop> {
        Name::check(name)?;
        self.need(name)?;
        Ok(self.view(name))
    }

    fn view(&self, name: &str) -> View<'_> {
        View { own: self.draft.changes.get(name).map(Box::as_ref), ..self.source.store().view(name) }
    }

    fn write(&mut self, name: &str) -> Result<&mut Change, Stop> {
        let name = Name::try_from(name)?;
        if !self.source.may_write(name.as_str()) {
            return Err(Stop::Denied(name.to_string()));
        }
        Ok(self.draft.changes.entry(name).or_default().as_mut())
    }

    /// The names of the non-empty objects within a scope, in order.
    pub fn names(&mut self, scope: &str) -> Result<Vec<Name>, Stop> {
        let scope = Scope::try_from(scope)?;
        self.need(scope.as_str())?;
        let store = self.source.store();
        // Whether these are empty cannot be seen from the stable object's existence.
        let mut uncertain: BTreeSet<Name> = gather(store.patched(&scope).cloned());
        uncertain.extend(self.draft.changes.keys().filter(|name| scope.contains(name.as_str())).cloned());
        let mut uncertain = uncertain.iter().peekable();
        let has_content = |name: &Name| !self.view(name.as_str()).is_empty();
        let mut names = Vec::new();
        for (name, object) in store.within(&scope) {
            while let Some(earlier) = uncertain.next_if(|other| *other < name) {
                if has_content(earlier) {
                    names.push(earlier.clone());
                }
            }
            let is_uncertain = uncertain.next_if_eq(&name).is_some() || object.has_markers();
            if !is_uncertain || has_content(name) {
                names.push(name.clone());
            }
        }
        names.extend(uncertain.filter(|name| has_content(name)).cloned());
        Ok(names)
    }

    /// The counter.
    pub fn counter(&mut self, name: &str) -> Result<i64, Stop> {
        Ok(self.read(name)?.counter())
    }

    /// Adds to the counter.
    pub fn count(&mut self, name: &str, by: i64) -> Result<(), Stop> {
        self.write(name).map(|change| change.count = change.count.wrapping_add(by))
    }

    /// The maximum.
    pub fn max(&mut self, name: &str) -> Result<Option<i64>, Stop> {
        Ok(self.read(name)?.max())
    }

    /// Raises the maximum.
    pub fn raise(&mut self, name: &str, to: i64) -> Result<(), Stop> {
        let view = self.view(name);
        if view.marker(reserved::MAX_FLOOR) >= Some(to) {
            return self.put_marker(name, reserved::MAX_RAISED, view.marker(reserved::MAX_RAISED).max(Some(to)));
        }
        self.write(name).map(|change| change.raise = change.raise.max(Some(to)))
    }

    /// The register.
    pub fn register(&mut self, name: &str) -> Result<Option<Json>, Stop> {
        Ok(self.read(name)?.register().cloned())
    }

    /// Sets the register.
    pub fn assign(&mut self, name: &str, value: Json) -> Result<(), Stop> {
        self.write(name).map(|change| change.assign = Some(value))
    }

    /// The keys of the set or the map with their values, in the order of their bytes.
    pub fn entries(&mut self, name: &str, table: Table) -> Result<Vec<(Arc<str>, Json)>, Stop> {
        Ok(self.read(name)?.entries(table))
    }

    /// The value of a key; for a member of a set it is empty.
    pub fn get(&mut self, name: &str, table: Table, key: &str) -> Result<Option<Json>, Stop> {
        Ok(self.read(name)?.get(table, &key.into()).cloned())
    }

    /// Sets or removes a key. For a member of a set the value is empty.
    pub fn put(&mut self, name: &str, table: Table, key: &str, value: Option<Json>) -> Result<(), Stop> {
        self.read(name)?;
        self.put_key(name, table, key.into(), value).map(drop)
    }

    /// Returns the stamps of the puts that it replaces.
    fn put_key(
        &mut self,
        name: &str,
        table: Table,
        key: Arc<str>,
        value: Option<Json>,
    ) -> Result<&mut Vec<Stamp>, Stop> {
        let seen = self.view(name).puts_to(table, &key).iter().map(|(slot, _)| slot.2).collect();
        let put = self.write(name)?.puts.entry((table, key)).or_default();
        *put = (seen, value);
        Ok(&mut put.0)
    }

    /// The Yjs updates that make up the text.
    pub fn updates(&mut self, name: &str) -> Result<Vec<Blob>, Stop> {
        Ok(self.read(name)?.updates().cloned().collect())
    }

    /// Adds a Yjs update to the text.
    pub fn edit(&mut self, name: &str, update: Blob) -> Result<(), Stop> {
        self.write(name).map(|change| change.edits.push(update))
    }
}
