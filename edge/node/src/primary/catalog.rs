//! The modules in a domain's data. A primary compiles them before they are needed, whether it leads or stands by.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use flexlog_edge::admin::{self, AdminCall};
use flexlog_edge::callers::Callers;
use flexlog_edge::system::{self, CODE, Code, PARTS, SystemCall};
use flexlog_edge::{Data, Input, Key, Value, Versioned};

use crate::net::{Deployed, Details};
use crate::wasm::{Compilation, Modules};

const PART_PREFIX: &str = "~part/";

/// An extract of the data. Keeping a whole snapshot would keep all overwritten values in memory.
#[derive(Default)]
pub(super) struct Catalog {
    /// The entries `~code` and `~parts`, of which one changes whenever the modules do.
    extracted_at: Option<[Versioned; 2]>,
    parts: BTreeMap<Key, Value>,
    pub(super) live: Option<Code>,
    pub(super) deployments: Vec<Deployed>,
    pub(super) is_importing: bool,
    pub(super) details: Details,
}

impl Catalog {
    /// Starts compiling the deployed module, and one that is about to be deployed.
    pub(super) fn update(&mut self, data: &Data, modules: &Arc<Modules>) {
        self.is_importing = admin::is_importing(data);
        self.details.failed_alarms = data.failed_alarms();
        let current = Some([CODE, PARTS].map(|key| data.get(key)));
        if current == self.extracted_at {
            return;
        }
        // What is staged when a primary starts is usually left over from a refused deployment.
        let staged = if self.extracted_at.is_some() { system::staged(data) } else { None };
        self.extracted_at = current;
        let parts = data.above(Bound::Excluded(PART_PREFIX.into())).take_while(|(key, _)| key.starts_with(PART_PREFIX));
        self.parts = parts.filter_map(|(key, part)| Some((key.clone(), part.value.clone()?))).collect();
        self.live = Code::in_data(data);
        self.details.callers = Callers::in_data(data);
        let deployments = system::deployments(data).into_iter();
        self.deployments = deployments
            .map(|entry| Deployed { code: entry.code, time: (!entry.time.is_zero()).then_some(entry.time) })
            .collect();
        modules.set_live(self.live.as_ref());
        for code in self.live.into_iter().chain(staged) {
            self.compile(&code, modules);
        }
    }

    /// `None` if the module is unknown, and some of its parts are missing.
    pub(super) fn compile(&self, code: &Code, modules: &Arc<Modules>) -> Option<Compilation> {
        modules.compile(code, || code.join(code.parts().filter_map(|key| self.parts.get(&key).cloned())))
    }
}

/// The module that a system call would deploy.
pub(super) fn deployed_by(input: &Input) -> Option<Code> {
    match (AdminCall::of(input), postcard::from_bytes(&input.bytes)) {
        (Some(AdminCall::FinishImport(_, code)), _) => code,
        (Some(AdminCall::DeployDroppingCallers(code)), _) | (None, Ok(SystemCall::Deploy(code))) => Some(code),
        _ => None,
    }
}
