//! Keeps a worker's functions in step with the catalog.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::FutureExt;

use super::catalog::Catalog;
use crate::core::engine::{Engine, Handler};
use crate::shell::remote::endpoint::Connector;
use crate::shell::remote::v2;

/// A function's name and version.
type Key = (String, u32);

#[derive(PartialEq)]
struct Registration {
    url: String,
    is_streaming: bool,
    is_keyed: bool,
    is_replaced: bool,
    knows_seeds: bool,
}

pub(super) struct Registry {
    /// What the worker serves apart from deployments. It takes precedence.
    pub built_in: BTreeSet<Key>,
    revision: u64,
    registered: BTreeMap<Key, Registration>,
}

impl Registry {
    pub fn new(engine: &Engine) -> Self {
        Self { built_in: engine.handlers.served().into_iter().collect(), revision: 0, registered: BTreeMap::new() }
    }

    /// Serves the catalog's functions, unless a later catalog was applied. Returns whether it did.
    pub fn apply(&mut self, catalog: &Catalog, engine: &Engine, connector: &Arc<Connector>) -> bool {
        if catalog.revision <= self.revision {
            return false;
        }
        self.revision = catalog.revision;
        let mut obsolete = std::mem::take(&mut self.registered);
        // Newest first, so that a function is never left with only a version that refuses calls.
        for entry in catalog.entries.iter().rev() {
            let endpoint = match connector.endpoint(&entry.url) {
                Ok(endpoint) => endpoint,
                Err(why) => {
                    tracing::error!(version = entry.version, why, "this worker cannot serve a deployment");
                    continue;
                }
            };
            let is_replaced = catalog.replacement(entry).is_some();
            for declared in &entry.functions {
                let key = (declared.name.clone(), entry.version);
                if self.built_in.contains(&key) {
                    tracing::warn!(
                        function = key.0,
                        version = key.1,
                        "this worker's own function hides a deployed one"
                    );
                    continue;
                }
                let (is_streaming, is_keyed) = (entry.streaming, declared.keyed);
                let knows_seeds = entry.revision >= v2::REVISION;
                let registration =
                    Registration { url: entry.url.clone(), is_streaming, is_keyed, is_replaced, knows_seeds };
                if obsolete.remove(&key).as_ref() != Some(&registration) {
                    let (name, version) = key.clone();
                    let function =
                        Arc::new(v2::Function { endpoint: Arc::clone(&endpoint), name, version, is_streaming });
                    let handler = Handler {
                        is_keyed,
                        is_replaced,
                        knows_seeds,
                        check: |_| Ok(()),
                        start: Arc::new(move |ctx, input| Arc::clone(&function).run(ctx, input).boxed()),
                    };
                    engine.handlers.register(&key.0, key.1, handler);
                }
                self.registered.insert(key, registration);
            }
        }
        for (function, version) in obsolete.into_keys() {
            engine.handlers.unregister(&function, version);
        }
        true
    }
}
