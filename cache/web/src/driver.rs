//! The core's outputs as calls of a JavaScript object. Its methods must neither throw nor call the core, which is borrowed.

use flexlog_cache_core::client::{Event, Output, Status};
use flexlog_cache_core::{Name, Stop};
use wasm_bindgen::prelude::wasm_bindgen;

use crate::error::CacheError;
use crate::json;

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
    fn refused(this: &Driver, names: &str, error: CacheError);
    #[wasm_bindgen(method)]
    fn moved(this: &Driver, site: usize);
    #[wasm_bindgen(method)]
    fn rewound(this: &Driver);
    #[wasm_bindgen(method)]
    fn edited(this: &Driver, name: &str, update: &[u8]);
    #[wasm_bindgen(method)]
    fn discarded(this: &Driver, name: &str);
    #[wasm_bindgen(method)]
    fn dropped(this: &Driver, ticket: f64, error: CacheError);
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

impl Driver {
    pub(crate) fn take(&self, output: Output) {
        let list = |names: &[Name]| json::strings(names.iter().map(Name::as_str));
        match output {
            Output::Dial(connection, site) => self.dial(connection.0, site),
            Output::Send(connection, frame) => self.send(connection.0, frame),
            Output::Close(connection) => self.close(connection.0),
            Output::Save(save) => self.save(save.bytes, save.is_whole),
            Output::Event(Event::Changed { names }) => self.changed(&list(&names)),
            Output::Event(Event::Refused { names, why }) => self.refused(&list(&names), Stop::Refused(why).into()),
            Output::Event(Event::Moved { site }) => self.moved(site),
            Output::Event(Event::Rewound) => self.rewound(),
            Output::Event(_) => {}
            Output::Edited(name, update) => self.edited(name.as_str(), &update.0),
            Output::Discarded(name) => self.discarded(name.as_str()),
            Output::Refused(ticket, why) => self.dropped(ticket.0 as f64, Stop::Refused(why).into()),
            Output::Answered(call, Ok(value)) => self.answered(call.0, &value),
            Output::Answered(call, Err(stop)) => self.failed(call.0, stop.into()),
        }
    }

    pub(crate) fn take_status(&self, status: &Status) {
        let (problem_site, site_problem) =
            status.site_problem.as_ref().map(|(site, why)| (*site, why.as_str())).unzip();
        self.progress(status.unsent, status.undurable, status.saved.0 as f64, status.durable.0 as f64, status.is_saved);
        self.health(status.site, status.is_offline, status.disk_problem.as_deref(), problem_site, site_problem);
    }
}
