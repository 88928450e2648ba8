//! The operations of [`Txn`], on the draft between [`Core::begin`] and [`Core::commit`] or [`Core::abort`].

use std::mem;

use flexlog_cache_core::{Blob, Draft, Item, Json, Name, Scope, Stop, Table, Txn};
use wasm_bindgen::JsValue;
use wasm_bindgen::prelude::wasm_bindgen;

use crate::error::CacheError;
use crate::{Core, json};

fn table(is_map: bool) -> Table {
    if is_map { Table::Map } else { Table::Set }
}

fn text(value: Option<Json>) -> JsValue {
    value.map_or(JsValue::UNDEFINED, |value| JsValue::from_str(&value))
}

pub(crate) fn byte_arrays(updates: &[Blob]) -> Vec<JsValue> {
    updates.iter().map(|update| Box::<[u8]>::from(&*update.0).into()).collect()
}

fn push_item(json: &mut String, item: Item) {
    json.push_str("{\"id\":");
    json::push_string(json, &item.id);
    json.push_str(",\"value\":");
    json.push_str(&item.value);
    json.push('}');
}

impl Core {
    fn txn(&mut self) -> Txn<'_> {
        Txn::new(&self.core, &mut self.draft)
    }

    fn end(&mut self) -> Draft {
        mem::replace(&mut self.draft, self.outer.pop().unwrap_or_default())
    }
}

#[wasm_bindgen]
impl Core {
    /// Begins a draft.
    pub fn begin(&mut self) {
        self.outer.push(mem::take(&mut self.draft));
    }

    /// If the draft has missed something, the scopes to hold for its next run.
    #[must_use]
    pub fn missed(&self) -> Option<String> {
        self.draft.has_missed().then(|| json::strings(self.draft.needs().map(Scope::as_str)))
    }

    /// Ends the draft, and returns its ticket; 0 if it writes nothing.
    pub fn commit(&mut self) -> Result<f64, CacheError> {
        let draft = self.end();
        match self.core.commit(draft) {
            Ok(ticket) => Ok(ticket.unwrap_or_default().0 as f64),
            Err(Stop::Invalid(why)) if self.core.stall().as_ref() == Some(&why) => Err(CacheError::new("disk", &why)),
            Err(stop) => Err(stop.into()),
        }
    }

    /// Ends the draft without effect.
    pub fn abort(&mut self) {
        self.end();
    }

    /// Asks for a scope.
    pub fn need(&mut self, scope: &str) -> Result<(), CacheError> {
        Ok(self.txn().need(scope)?)
    }

    /// The names within a scope.
    pub fn names(&mut self, scope: &str) -> Result<String, CacheError> {
        Ok(json::strings(self.txn().names(scope)?.iter().map(Name::as_str)))
    }

    /// The counter.
    pub fn counter(&mut self, name: &str) -> Result<i64, CacheError> {
        Ok(self.txn().counter(name)?)
    }

    /// Adds to the counter.
    pub fn count(&mut self, name: &str, by: i64) -> Result<(), CacheError> {
        Ok(self.txn().count(name, by)?)
    }

    /// The maximum.
    pub fn max(&mut self, name: &str) -> Result<Option<i64>, CacheError> {
        Ok(self.txn().max(name)?)
    }

    /// Raises the maximum.
    pub fn raise(&mut self, name: &str, to: i64) -> Result<(), CacheError> {
        Ok(self.txn().raise(name, to)?)
    }

    /// The register.
    #[wasm_bindgen(unchecked_return_type = "string | undefined")]
    pub fn register(&mut self, name: &str) -> Result<JsValue, CacheError> {
        Ok(text(self.txn().register(name)?))
    }

    /// Sets the register.
    pub fn assign(&mut self, name: &str, value: &str) -> Result<(), CacheError> {
        Ok(self.txn().assign(name, value.into())?)
    }

    /// The members of the set, or the keys and values of the map in turn.
    pub fn entries(&mut self, name: &str, is_map: bool) -> Result<String, CacheError> {
        Ok(json::array(self.txn().entries(name, table(is_map))?, |json, (key, value)| {
            if is_map {
                json::push_string(json, &key);
                json.push(',');
            }
            json.push_str(if is_map { &value } else { &key });
        }))
    }

    /// The value of a key; for a member of the set it is empty.
    #[wasm_bindgen(unchecked_return_type = "string | undefined")]
    pub fn get(&mut self, name: &str, is_map: bool, key: &str) -> Result<JsValue, CacheError> {
        Ok(text(self.txn().get(name, table(is_map), key)?))
    }

    /// Gives a key a value.
    pub fn put(&mut self, name: &str, is_map: bool, key: &str, value: &str) -> Result<(), CacheError> {
        Ok(self.txn().put(name, table(is_map), key, Some(value.into()))?)
    }

    /// Removes a key, and returns whether it was there.
    pub fn remove(&mut self, name: &str, is_map: bool, key: &str) -> Result<bool, CacheError> {
        let was_there = self.txn().get(name, table(is_map), key)?.is_some();
        self.txn().put(name, table(is_map), key, None)?;
        Ok(was_there)
    }

    /// Lets a name be used without fetching it.
    pub fn create(&mut self, name: &str) -> Result<(), CacheError> {
        Ok(self.txn().create(name)?)
    }

    /// Deletes everything under a name.
    pub fn delete(&mut self, name: &str) -> Result<(), CacheError> {
        Ok(self.txn().delete(name)?)
    }

    /// The number of items in the list.
    #[wasm_bindgen(js_name = listLength)]
    pub fn list_length(&mut self, name: &str) -> Result<usize, CacheError> {
        Ok(self.txn().length(name)?)
    }

    /// Up to `count` items of the list from an index on, as objects with `id` and `value`.
    pub fn items(&mut self, name: &str, from: usize, count: usize) -> Result<String, CacheError> {
        let mut txn = self.txn();
        let mut items = Vec::new();
        for index in from..txn.length(name)?.min(from.saturating_add(count)) {
            items.extend(txn.item(name, index)?);
        }
        Ok(json::array(items, push_item))
    }

    /// The index of an item.
    #[wasm_bindgen(js_name = indexOf)]
    pub fn index_of(&mut self, name: &str, id: &str) -> Result<Option<usize>, CacheError> {
        Ok(self.txn().index_of(name, id)?)
    }

    /// Inserts an item, and returns its id.
    pub fn insert(&mut self, name: &str, index: usize, value: &str) -> Result<String, CacheError> {
        Ok(self.txn().insert(name, index, value)?)
    }

    /// Moves an item, and returns whether it is in the list.
    #[wasm_bindgen(js_name = moveItem)]
    pub fn move_item(&mut self, name: &str, id: &str, index: usize) -> Result<bool, CacheError> {
        Ok(self.txn().move_item(name, id, index)?)
    }

    /// Replaces an item's value, and returns whether it is in the list.
    #[wasm_bindgen(js_name = updateItem)]
    pub fn update_item(&mut self, name: &str, id: &str, value: &str) -> Result<bool, CacheError> {
        Ok(self.txn().update_item(name, id, value.into())?)
    }

    /// Removes an item, and returns whether it was in the list.
    #[wasm_bindgen(js_name = removeItem)]
    pub fn remove_item(&mut self, name: &str, id: &str) -> Result<bool, CacheError> {
        Ok(self.txn().remove_item(name, id)?)
    }

    /// The Yjs updates that make up the text.
    #[wasm_bindgen(unchecked_return_type = "Uint8Array[]")]
    pub fn updates(&mut self, name: &str) -> Result<Vec<JsValue>, CacheError> {
        Ok(byte_arrays(&self.txn().updates(name)?))
    }

    /// Adds a Yjs update to the text.
    pub fn edit(&mut self, name: &str, update: &[u8]) -> Result<(), CacheError> {
        Ok(self.txn().edit(name, Blob(update.into()))?)
    }
}
