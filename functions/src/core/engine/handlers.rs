//! The functions that a worker serves.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::{BoxFuture, ready};
use parking_lot::RwLock;

use crate::Error;
use crate::core::calling::{AFTER, after, key_mismatch};
use crate::core::context::Ctx;
use crate::core::journal::Stop;
use crate::core::record::{Answer, Init};
use crate::core::triggers::dead_letter::{self, DEAD_LETTER, DEAD_LETTER_VERSION, MESSAGES_VERSION, SEEDS_VERSION};

type Start = Arc<dyn Fn(Ctx, String) -> BoxFuture<'static, Answer> + Send + Sync>;

/// One version of a function.
#[derive(Clone)]
pub(crate) struct Handler {
    pub is_keyed: bool,
    /// A later deployment has replaced it. If it is still the newest version, only calls from other functions start.
    pub is_replaced: bool,
    /// Its code can run [seeded](crate::core::record::Options::is_seeded) calls.
    pub knows_seeds: bool,
    /// Checks that JSON is a valid input.
    pub check: fn(&str) -> Result<(), String>,
    pub start: Start,
}

/// By name and version.
pub(crate) type Handlers = BTreeMap<String, BTreeMap<u32, Handler>>;

/// A worker's handlers, which may change while it runs.
pub(crate) struct Served(RwLock<Handlers>);

impl Served {
    pub(super) fn new(handlers: Handlers) -> Self {
        Self(RwLock::new(handlers))
    }

    /// Serves a version of a function with this handler, in place of any other. Running attempts continue. Other
    /// workers learn of it by the next heartbeat.
    pub fn register(&self, function: &str, version: u32, handler: Handler) {
        self.0.write().entry(function.to_owned()).or_default().insert(version, handler);
    }

    /// Stops serving a version of a function. Attempts that are running continue.
    pub fn unregister(&self, function: &str, version: u32) {
        let mut handlers = self.0.write();
        if handlers.get_mut(function).is_some_and(|versions| versions.remove(&version).is_some() && versions.is_empty())
        {
            handlers.remove(function);
        }
    }

    /// The functions and versions that this worker serves, sorted.
    pub fn served(&self) -> Vec<(String, u32)> {
        let handlers = self.0.read();
        handlers.iter().flat_map(|(name, versions)| versions.keys().map(|version| (name.clone(), *version))).collect()
    }

    /// The same for a heartbeat, with the built-in function.
    pub(super) fn announced(&self) -> Vec<(String, u32)> {
        let mut served = self.served();
        served.extend(
            [DEAD_LETTER_VERSION, MESSAGES_VERSION, SEEDS_VERSION].map(|version| (DEAD_LETTER.to_owned(), version)),
        );
        served.sort();
        served
    }

    /// The newest version of a function that this worker serves.
    pub(in crate::core) fn newest(&self, function: &str) -> Option<(u32, Handler)> {
        let handlers = self.0.read();
        handlers.get(function)?.last_key_value().map(|(version, handler)| (*version, handler.clone()))
    }

    /// The newest version of any function that this worker serves.
    pub fn version(&self) -> u32 {
        self.0.read().values().filter_map(|versions| versions.keys().next_back()).max().copied().unwrap_or(1)
    }

    /// The functions that this worker serves, and whether each is keyed.
    pub fn functions(&self) -> BTreeMap<String, bool> {
        let handlers = self.0.read();
        handlers
            .iter()
            .filter_map(|(name, versions)| Some((name.clone(), versions.values().next_back()?.is_keyed)))
            .collect()
    }

    /// Whether a function is keyed, if this worker serves it.
    pub fn is_keyed(&self, function: &str) -> Option<bool> {
        self.newest(function).map(|(_, handler)| handler.is_keyed)
    }

    fn handler(&self, init: &Init) -> Option<Handler> {
        self.0.read().get(&init.function)?.get(&init.version).cloned()
    }

    pub(super) fn serves(&self, init: &Init) -> bool {
        init.function == AFTER || init.function == DEAD_LETTER || self.handler(init).is_some()
    }

    /// Creates the future of a call's function.
    pub(in crate::core) fn start(
        &self,
        init: &Init,
        input: &str,
        ctx: Ctx,
    ) -> Result<BoxFuture<'static, Answer>, Stop> {
        if init.function == AFTER {
            return Ok(after(ctx, input.to_owned()).boxed());
        }
        if init.function == DEAD_LETTER && init.options.is_triggered {
            return Ok(dead_letter::run(ctx, input.to_owned()).boxed());
        }
        let missing =
            || Stop::Stuck(format!("this worker has no function '{}' in version {}", init.function, init.version));
        let handler = self.handler(init).ok_or_else(missing)?;
        // A failure would use up the record or the tick, and all that follow.
        if init.options.is_triggered {
            let mismatch = (handler.is_keyed != ctx.has_key()).then(|| key_mismatch(handler.is_keyed).to_owned());
            if let Some(why) = mismatch.or_else(|| (handler.check)(input).inspect_err(|_| ctx.mark_crashed()).err()) {
                return Err(Stop::Stuck(format!("its schedule or consumer does not fit the function: {why}")));
            }
        }
        // A caller in another program cannot check this.
        if handler.is_keyed != ctx.has_key() {
            return Ok(ready(Err(Error::Failed(key_mismatch(handler.is_keyed).to_owned()))).boxed());
        }
        Ok((handler.start)(ctx, input.to_owned()))
    }
}
