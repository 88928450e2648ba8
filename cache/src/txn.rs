//! What a transaction's function, or a procedure, works with: the data types, on JSON values.
//!
//! Every operation fails with [`Stop::Invalid`] for what is no name, and a write with [`Stop::Denied`]. Reads, and writes to sets
//! and maps, need their object: where it is not in the cache they fail with [`Stop::Miss`], to be passed on with `?`.

use std::collections::BTreeMap;

use flexlog_cache_core::{self as core, Json, Table};
use serde_json::Value;

use crate::Stop;

/// Numbers in JSON are doubles, so larger integers would change.
const MAX_INTEGER: u64 = 1 << 53;
const MAX_DEPTH: usize = 100;

fn check(value: &Value, depth: usize) -> Result<(), Stop> {
    match value {
        _ if depth > MAX_DEPTH => {
            Err(Stop::Invalid(format!("a value is nested more than {MAX_DEPTH} deep: flatten it")))
        }
        Value::Number(number)
            if number.as_i128().is_some_and(|integer| integer.unsigned_abs() > MAX_INTEGER.into()) =>
        {
            Err(Stop::Invalid(format!(
                "{number} is beyond 2^53, where JSON's numbers are not exact: write it as a string"
            )))
        }
        Value::Array(items) => items.iter().try_for_each(|item| check(item, depth + 1)),
        Value::Object(fields) => fields.values().try_for_each(|field| check(field, depth + 1)),
        _ => Ok(()),
    }
}

pub(crate) fn to_json(value: &Value) -> Result<Json, Stop> {
    check(value, 0)?;
    let text = serde_json_canonicalizer::to_string(value);
    text.map(Json::from).map_err(|error| Stop::Invalid(format!("a value is no JSON: {error}")))
}

pub(crate) fn from_json(text: &str) -> Result<Value, Stop> {
    let mut value =
        serde_json::from_str(text).map_err(|error| Stop::Invalid(format!("a stored value is no JSON: {error}")))?;
    widen(&mut value);
    Ok(value)
}

/// A large double is written without a point. It is read as a double, so that it can be written again.
fn widen(value: &mut Value) {
    match value {
        Value::Number(number)
            if number.as_i128().is_some_and(|integer| integer.unsigned_abs() > MAX_INTEGER.into()) =>
        {
            *value = number.as_f64().into();
        }
        Value::Array(items) => items.iter_mut().for_each(widen),
        Value::Object(fields) => fields.values_mut().for_each(widen),
        _ => {}
    }
}

/// A transaction. It reads one causally consistent snapshot and its own writes, and those appear together everywhere.
///
/// Under one name there is an object of each type, and they have nothing to do with each other. One that was never written is empty.
pub struct Txn<'t, 's> {
    pub(crate) core: &'t mut core::Txn<'s>,
    pub(crate) who: Option<&'t str>,
}

macro_rules! handles {
    ($($(#[$doc:meta])* $method:ident -> $type:ident;)*) => {
        impl<'s> Txn<'_, 's> {$(
            $(#[$doc])*
            pub fn $method<'h>(&'h mut self, name: &'h str) -> $type<'h, 's> {
                $type { txn: self.core, name }
            }
        )*}
        $(
            $(#[$doc])*
            pub struct $type<'h, 's> {
                txn: &'h mut core::Txn<'s>,
                name: &'h str,
            }
        )*
    };
}

handles! {
    /// A sum of 64 bits, which wraps. All additions count.
    counter -> Counter;
    /// The highest of all integers that it was given.
    max -> Max;
    /// One value. A write replaces all that its cache has seen; of concurrent ones all sites choose the same.
    register -> Register;
    /// A set of values. Of an add and a concurrent removal the add wins.
    set -> Set;
    /// Values by key. Of a put and a concurrent removal the put wins; of concurrent puts all sites choose the same.
    map -> Map;
}

impl Txn<'_, '_> {
    /// In a procedure, the user who has called it.
    #[must_use]
    pub fn who(&self) -> Option<&str> {
        self.who
    }

    /// The names below a prefix that have anything under them, in order.
    pub fn names(&mut self, prefix: &str) -> Result<Vec<String>, Stop> {
        Ok(self.core.names(prefix)?.iter().map(ToString::to_string).collect())
    }

    /// Asks for several names or prefixes at once, so that all that are missing come in one round trip.
    pub fn need(&mut self, names: impl IntoIterator<Item: AsRef<str>>) -> Result<(), Stop> {
        let mut outcome = Ok(());
        for name in names {
            match self.core.need(name.as_ref()) {
                Err(Stop::Miss) => outcome = Err(Stop::Miss),
                other => other?,
            }
        }
        outcome
    }
}

impl Counter<'_, '_> {
    /// The sum.
    pub fn get(&mut self) -> Result<i64, Stop> {
        self.txn.counter(self.name)
    }

    /// Adds to it. It need not be in the cache.
    pub fn add(&mut self, amount: i64) -> Result<(), Stop> {
        self.txn.count(self.name, amount)
    }
}

impl Max<'_, '_> {
    /// The maximum.
    pub fn get(&mut self) -> Result<Option<i64>, Stop> {
        self.txn.max(self.name)
    }

    /// Makes it at least this. It need not be in the cache.
    pub fn raise(&mut self, to: i64) -> Result<(), Stop> {
        self.txn.raise(self.name, to)
    }
}

impl Register<'_, '_> {
    /// The value.
    pub fn get(&mut self) -> Result<Option<Value>, Stop> {
        self.txn.register(self.name)?.as_deref().map(from_json).transpose()
    }

    /// Replaces the value. It need not be in the cache.
    pub fn put(&mut self, value: impl Into<Value>) -> Result<(), Stop> {
        self.txn.assign(self.name, to_json(&value.into())?)
    }
}

impl Set<'_, '_> {
    /// The members, in the order of their JSON.
    pub fn get(&mut self) -> Result<Vec<Value>, Stop> {
        self.txn.entries(self.name, Table::Set)?.iter().map(|(member, _)| from_json(member)).collect()
    }

    /// Whether this is a member.
    pub fn has(&mut self, member: impl Into<Value>) -> Result<bool, Stop> {
        Ok(self.txn.get(self.name, Table::Set, &to_json(&member.into())?)?.is_some())
    }

    /// Adds a member.
    pub fn add(&mut self, member: impl Into<Value>) -> Result<(), Stop> {
        self.txn.put(self.name, Table::Set, &to_json(&member.into())?, Some(Json::default()))
    }

    /// Removes a member, and says whether it was one.
    pub fn remove(&mut self, member: impl Into<Value>) -> Result<bool, Stop> {
        let member = to_json(&member.into())?;
        let was_there = self.txn.get(self.name, Table::Set, &member)?.is_some();
        self.txn.put(self.name, Table::Set, &member, None).map(|()| was_there)
    }
}

impl Map<'_, '_> {
    /// The value of a key.
    pub fn get(&mut self, key: &str) -> Result<Option<Value>, Stop> {
        self.txn.get(self.name, Table::Map, key)?.as_deref().map(from_json).transpose()
    }

    /// All keys with their values.
    pub fn entries(&mut self) -> Result<BTreeMap<String, Value>, Stop> {
        self.txn
            .entries(self.name, Table::Map)?
            .iter()
            .map(|(key, value)| Ok((key.to_string(), from_json(value)?)))
            .collect()
    }

    /// Gives a key a value.
    pub fn put(&mut self, key: &str, value: impl Into<Value>) -> Result<(), Stop> {
        self.txn.put(self.name, Table::Map, key, Some(to_json(&value.into())?))
    }

    /// Removes a key, and says whether it was there.
    pub fn remove(&mut self, key: &str) -> Result<bool, Stop> {
        let was_there = self.txn.get(self.name, Table::Map, key)?.is_some();
        self.txn.put(self.name, Table::Map, key, None).map(|()| was_there)
    }
}
