//! The core's outputs as calls of a JavaScript object. Its methods must neither throw nor call the core, which is
//! borrowed.

use flexlog_cache_core::client::{Event, Output, Status};
use flexlog_cache_core::{Blob, ChangedKey, Effect, Name, Stop, Write};
use wasm_bindgen::JsValue;
use wasm_bindgen::prelude::wasm_bindgen;

use crate::error::CacheError;
use crate::json;
use crate::txn::byte_arrays;

#[wasm_bindgen]
extern "C" {
    #[wasm_bindgen(typescript_type = "import('../js/driver.js').Outputs")]
    pub type Driver;

    #[wasm_bindgen(method)]
    fn dial(this: &Driver, connection: u32, site: usize);
    #[wasm_bindgen(method)]
    fn send(this: &Driver, connection: u32, frame: Vec<u8>);
    #[wasm_bindgen(method)]
    fn close(this: &Driver, connection: u32);
    #[wasm_bindgen(method)]
    fn save(this: &Driver, bytes: Vec<u8>, is_whole: bool);
    #[wasm_bindgen(method)]
    fn changed(this: &Driver, names: &str);
    #[wasm_bindgen(method)]
    fn keys(this: &Driver, name: &str, keys: &str);
    #[wasm_bindgen(method)]
    fn undone(this: &Driver, kind: &str, name: &str, key: &str, value: &str, update: &[u8]);
    #[wasm_bindgen(method)]
    fn refused(this: &Driver, ticket: f64, error: CacheError);
    #[wasm_bindgen(method)]
    fn presence(this: &Driver, name: &str);
    #[wasm_bindgen(method)]
    fn moved(this: &Driver, site: usize);
    #[wasm_bindgen(method)]
    fn rewound(this: &Driver);
    #[wasm_bindgen(method)]
    fn edited(this: &Driver, name: &str, update: &[u8]);
    #[wasm_bindgen(method)]
    fn discarded(this: &Driver, name: &str);
    #[wasm_bindgen(method)]
    fn lost(this: &Driver, name: &str, updates: Vec<JsValue>);
    #[wasm_bindgen(method)]
    fn answered(this: &Driver, call: u32, value: &str);
    #[wasm_bindgen(method)]
    fn failed(this: &Driver, call: u32, error: CacheError);
    #[wasm_bindgen(method)]
    fn progress(this: &Driver, unsent: usize, undurable: usize, saved: f64, durable: f64, is_saved: bool);
    #[wasm_bindgen(method)]
    fn health(
        this: &Driver,
        site: Option<usize>,
        is_offline: bool,
        disk_problem: Option<&str>,
        problem_site: Option<usize>,
        site_problem: Option<&str>,
    );
}

/// Writes the name of the field of `Changed` that a key belongs in, and the key.
fn push_key(json: &mut String, key: &ChangedKey) {
    let (field, key) = match key {
        ChangedKey::Member(member) => ("\"members\",", &**member),
        ChangedKey::Item(id) => ("\"items\",", &**id),
        ChangedKey::Key(key) => ("\"keys\",", &**key),
        _ => ("\"keys\",", ""),
    };
    json.push_str(field);
    json::push_string(json, key);
}

impl Driver {
    pub(crate) fn perform(&self, output: Output) {
        let list = |names: &[Name]| json::strings(names.iter().map(Name::as_str));
        match output {
            Output::Dial(connection, site) => self.dial(connection.0, site),
            Output::Send(connection, frame) => self.send(connection.0, frame),
            Output::Close(connection) => self.close(connection.0),
            Output::Save(save) => self.save(save.bytes, save.is_whole),
            Output::Event(Event::Changed { names }) => self.changed(&list(&names)),
            Output::Event(Event::Keys { name, keys }) => self.keys(name.as_str(), &json::array(&keys, push_key)),
            Output::Event(Event::RolledBack { writes, .. }) => {
                writes.iter().for_each(|write| self.report_undone(write))
            }
            Output::Event(Event::Presence { name }) => self.presence(name.as_str()),
            Output::Event(Event::Moved { site }) => self.moved(site),
            Output::Event(Event::Rewound) => self.rewound(),
            Output::Event(Event::Lost { name, updates }) => self.lost(name.as_str(), byte_arrays(&updates)),
            Output::Event(_) => {}
            Output::Edited(name, update) => self.edited(name.as_str(), &update.0),
            Output::Discarded(name) => self.discarded(name.as_str()),
            Output::Refused(ticket, why) => self.refused(ticket.0 as f64, Stop::Refused(why).into()),
            Output::Answered(call, Ok(value)) => self.answered(call.0, &value),
            Output::Answered(call, Err(stop)) => self.failed(call.0, stop.into()),
        }
    }

    fn report_undone(&self, write: &Write) {
        for effect in write.effects() {
            let number;
            let (kind, key, value) = match effect {
                Effect::Count(integer) | Effect::Raise(integer) => {
                    number = integer.to_string();
                    (if matches!(effect, Effect::Count(_)) { "counter add" } else { "max raise" }, "", number.as_str())
                }
                Effect::Assign(value) => ("register put", "", value),
                Effect::Member { member, is_added } => (if is_added { "set add" } else { "set remove" }, "", member),
                Effect::Entry { key, value: Some(value) } => ("map put", key, value),
                Effect::Entry { key, value: None } => ("map remove", key, ""),
                Effect::Insert { id, value } => ("list insert", id, value),
                Effect::Move { id } => ("list move", id, ""),
                Effect::Update { id, value } => ("list update", id, value),
                Effect::Remove { id } => ("list remove", id, ""),
                Effect::Edit(_) => ("text", "", ""),
                _ => ("delete", "", ""),
            };
            let update: &[u8] = if let Effect::Edit(Blob(update)) = effect { update } else { &[] };
            self.undone(kind, write.name.as_str(), key, value, update);
        }
    }

    pub(crate) fn report_status(&self, status: &Status) {
        let (problem_site, site_problem) =
            status.site_problem.as_ref().map(|(site, why)| (*site, why.as_str())).unzip();
        self.progress(status.unsent, status.undurable, status.saved.0 as f64, status.durable.0 as f64, status.is_saved);
        self.health(status.site, status.is_offline, status.disk_problem.as_deref(), problem_site, site_problem);
    }
}
