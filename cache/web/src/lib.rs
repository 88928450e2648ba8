//! The state machine of a cache for JavaScript: the WebAssembly module of the npm package `flexlog-cache`.
//!
//! It only translates. The code in `js/` has the clock, the sockets and the disk, and makes values canonical JSON
//! before they come here. Times and tickets cross as numbers, which hold them exactly, and lists as one JSON text,
//! which is faster than a string each.

mod driver;
mod error;
mod json;
mod txn;

use flexlog_cache_core::client::{CacheCore, Config, Connection, Input, PresenceId};
use flexlog_cache_core::{Blob, Draft, Millis, Scope, Secret};
use wasm_bindgen::prelude::wasm_bindgen;

use crate::driver::Driver;
use crate::error::CacheError;

/// The saves of a disk, in order.
#[wasm_bindgen]
#[derive(Default)]
pub struct Saves(Vec<Vec<u8>>);

#[wasm_bindgen]
impl Saves {
    /// An empty list.
    #[wasm_bindgen(constructor)]
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Appends a save.
    pub fn push(&mut self, save: Vec<u8>) {
        self.0.push(save);
    }
}

/// A [`CacheCore`], whose methods these are.
#[wasm_bindgen]
pub struct Core {
    core: CacheCore,
    /// The draft of the running function.
    draft: Draft,
    /// The drafts of the enclosing functions, since a listener may run a transaction.
    outer: Vec<Draft>,
}

#[wasm_bindgen]
impl Core {
    /// Starts from the saves of its disk. `seed` is 16 random bytes.
    #[wasm_bindgen(constructor)]
    pub fn new(sites: usize, capacity: usize, has_disk: bool, seed: &[u8], saves: Saves) -> Result<Self, CacheError> {
        let seed = seed.try_into().map_err(|_| CacheError::new("invalid", "a seed has 16 bytes"))?;
        let config = Config { sites, capacity, has_disk, seed: Secret(seed) };
        let core = CacheCore::open(config, &saves.0)?;
        Ok(Self { core, draft: Draft::default(), outer: Vec::new() })
    }

    /// Gives up the disk and the connection.
    pub fn follow(&mut self) {
        self.core.follow();
    }

    /// Takes over the disk that has these saves.
    pub fn lead(&mut self, now: f64, saves: Saves) -> Result<(), CacheError> {
        Ok(self.core.lead(now as Millis, &saves.0)?)
    }

    /// Merges another disk into this cache, and returns whether that was possible.
    pub fn adopt(&mut self, now: f64, saves: Saves) -> Result<bool, CacheError> {
        Ok(self.core.adopt(now as Millis, &saves.0)?)
    }

    /// The leader's state for a new follower.
    pub fn snapshot(&mut self) -> Vec<u8> {
        self.core.snapshot()
    }

    /// The message that follows a snapshot.
    #[wasm_bindgen(js_name = authorsMessage)]
    pub fn authors_message(&self) -> Vec<u8> {
        self.core.authors_message()
    }

    /// Includes an edit that is not committed yet in `lost` events, until `clearUncommitted`.
    #[wasm_bindgen(js_name = addUncommitted)]
    pub fn add_uncommitted(&mut self, name: &str, update: &[u8]) -> Result<(), CacheError> {
        self.core.add_uncommitted(name.try_into()?, Blob(update.into()));
        Ok(())
    }

    /// Forgets the edits of `addUncommitted`.
    #[wasm_bindgen(js_name = clearUncommitted)]
    pub fn clear_uncommitted(&mut self) {
        self.core.clear_uncommitted();
    }

    /// The next message for other tabs; empty if there is none.
    #[wasm_bindgen(js_name = tabMessage)]
    pub fn tab_message(&mut self) -> Vec<u8> {
        self.core.tab_message()
    }

    /// Handles a message of another tab.
    #[wasm_bindgen(js_name = onTabMessage)]
    pub fn on_tab_message(&mut self, now: f64, message: &[u8]) -> Result<(), CacheError> {
        Ok(self.core.on_tab_message(now as Millis, message)?)
    }

    /// Whether the token belongs to another user than the disk.
    #[wasm_bindgen(js_name = isLocked)]
    #[must_use]
    pub fn is_locked(&self) -> bool {
        self.core.is_locked()
    }

    /// Why unsaved transactions can be neither saved nor sent.
    #[must_use]
    pub fn stall(&self) -> Option<String> {
        self.core.stall()
    }

    /// A connection is open, and this is its token.
    pub fn opened(&mut self, now: f64, connection: u32, token: String) {
        self.core.handle(now as Millis, Input::Opened(Connection(connection), token));
    }

    /// A socket is open, and its token is being fetched.
    #[wasm_bindgen(js_name = awaitToken)]
    pub fn await_token(&mut self, now: f64, connection: u32) {
        self.core.await_token(now as Millis, Connection(connection));
    }

    /// Turns the output `keys` on or off.
    #[wasm_bindgen(js_name = reportKeys)]
    pub fn report_keys(&mut self, is_on: bool) {
        self.core.report_keys(is_on);
    }

    /// Joins the presences under a name, and returns the new one's number.
    pub fn join(&mut self, name: &str) -> Result<u32, CacheError> {
        Ok(self.core.join(name.try_into()?)?.0)
    }

    /// Replaces a presence's state.
    #[wasm_bindgen(js_name = setPresence)]
    pub fn set_presence(&mut self, presence: u32, state: Option<String>) -> Result<(), CacheError> {
        Ok(self.core.set_presence(PresenceId(presence), state.as_deref().map(Into::into))?)
    }

    /// Ends a presence.
    pub fn leave(&mut self, now: f64, presence: u32) {
        self.core.leave(now as Millis, PresenceId(presence));
    }

    /// The others under a presence's name: the id, the user and the state of each in turn.
    #[must_use]
    pub fn peers(&self, presence: u32) -> String {
        json::array(self.core.peers(PresenceId(presence)), |json, peer| {
            json.push_str(&peer.id.to_string());
            json.push(',');
            json::push_string(json, &peer.who);
            json.push(',');
            json.push_str(&peer.state);
        })
    }

    /// Why the site does not accept a presence.
    #[wasm_bindgen(js_name = presenceProblem)]
    #[must_use]
    pub fn presence_problem(&self, presence: u32) -> Option<CacheError> {
        self.core.presence_problem(PresenceId(presence)).map(|stop| stop.clone().into())
    }

    /// A frame has arrived.
    pub fn frame(&mut self, now: f64, connection: u32, frame: &[u8]) {
        self.core.handle(now as Millis, Input::Frame(Connection(connection), frame));
    }

    /// A connection has failed or ended.
    pub fn closed(&mut self, now: f64, connection: u32, why: String) {
        self.core.handle(now as Millis, Input::Closed(Connection(connection), why));
    }

    /// The last save is on the disk, unless there is a problem.
    pub fn saved(&mut self, now: f64, problem: Option<String>) {
        self.core.handle(now as Millis, Input::Saved(problem.map_or(Ok(()), Err)));
    }

    /// Asks for a new connection.
    pub fn reconnect(&mut self, now: f64) {
        self.core.handle(now as Millis, Input::Reconnect);
    }

    /// The browser has dropped the disk.
    #[wasm_bindgen(js_name = diskLost)]
    pub fn disk_lost(&mut self, now: f64) {
        self.core.handle(now as Millis, Input::DiskLost);
    }

    /// Passes the outputs to the driver, and returns the time at which to call this again.
    pub fn drive(&mut self, now: f64, driver: &Driver) -> f64 {
        self.core.outputs(now as Millis).into_iter().for_each(|output| driver.perform(output));
        self.core.deadline() as f64
    }

    /// Passes the outputs so far to the driver, without beginning to save or send.
    pub fn drain(&mut self, driver: &Driver) {
        for output in self.core.queued_outputs() {
            driver.perform(output);
        }
    }

    /// Passes the status to the driver.
    pub fn report(&self, driver: &Driver) {
        driver.report_status(&self.core.status());
    }

    /// Holds a scope, and returns what to ask for and to release.
    pub fn hold(&mut self, now: f64, scope: &str) -> Result<String, CacheError> {
        Ok(self.core.hold(now as Millis, &Scope::try_from(scope)?).as_str().to_owned())
    }

    /// Whether a held scope has arrived.
    pub fn has(&self, held: &str) -> Result<bool, CacheError> {
        Ok(self.core.has(&Scope::try_from(held)?)?)
    }

    /// Whether the cache is connected, and has the site's copy of a held scope.
    #[wasm_bindgen(js_name = isSynced)]
    pub fn is_synced(&self, held: &str) -> Result<bool, CacheError> {
        Ok(self.core.is_synced(&Scope::try_from(held)?)?)
    }

    /// Ends a hold.
    pub fn release(&mut self, held: &str) -> Result<(), CacheError> {
        self.core.release(&Scope::try_from(held)?);
        Ok(())
    }

    /// Evicts what is above the capacity.
    pub fn shrink(&mut self, now: f64) {
        self.core.shrink(now as Millis);
    }

    /// Calls a procedure, and returns the number that the answer will have.
    pub fn call(&mut self, procedure: &str, input: &str) -> Result<u32, CacheError> {
        Ok(self.core.call(procedure, input.into())?.0)
    }
}
