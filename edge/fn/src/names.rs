//! A list of names in one value, from before keys could be listed.
#![expect(deprecated, reason = "this module implements the deprecated type")]

use std::collections::BTreeSet;

use crate::Db;

/// The names of a group's members, sorted, as a JSON array in one value of at most 256 KiB.
///
/// A function that lists the group reads this value, and those that add or remove members change it in the same call.
#[deprecated(since = "0.1.1", note = "give the members' keys a common prefix, and use `Db::list`")]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Names {
    key: String,
}

impl Names {
    /// The group that is kept under this key.
    #[must_use]
    pub fn at(key: impl Into<String>) -> Self {
        Self { key: key.into() }
    }

    /// The group's key, for [`Db::will_write`].
    #[must_use]
    pub fn key(&self) -> &str {
        &self.key
    }

    /// All names.
    pub fn list(&self, db: &mut Db) -> BTreeSet<String> {
        db.get(&self.key).unwrap_or_default()
    }

    /// Adds a name, and says whether it is new.
    pub fn add(&self, db: &mut Db, name: &str) -> bool {
        self.change(db, |names| names.insert(name.to_owned()))
    }

    /// Removes a name, and says whether it was there. An empty group takes no space.
    pub fn remove(&self, db: &mut Db, name: &str) -> bool {
        self.change(db, |names| names.remove(name))
    }

    fn change(&self, db: &mut Db, change: impl FnOnce(&mut BTreeSet<String>) -> bool) -> bool {
        let mut names = self.list(db);
        if !change(&mut names) {
            return false;
        }
        if names.is_empty() {
            db.delete(&self.key);
        } else {
            db.put(&self.key, &names);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_holds_each_name_once_and_is_deleted_with_its_last() {
        let (mut db, rooms) = (Db::new(), Names::at("rooms"));
        assert_eq!(["b", "a", "b"].map(|name| rooms.add(&mut db, name)), [true, true, false]);
        assert_eq!(Vec::from_iter(rooms.list(&mut db)), ["a", "b"]);
        assert_eq!(["a", "a", "b"].map(|name| rooms.remove(&mut db, name)), [true, false, true]);
        assert_eq!(db.get_bytes("rooms"), None);
    }
}
