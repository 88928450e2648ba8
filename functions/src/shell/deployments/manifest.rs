//! A handler's description of itself.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::Limit;

const MAX_NAME_BYTES: usize = 256;

#[derive(Deserialize)]
pub(super) struct Manifest {
    protocol: u32,
    #[serde(default)]
    pub revision: u32,
    #[serde(default)]
    pub sdk: String,
    pub version: Option<u32>,
    #[serde(default)]
    pub streaming: bool,
    pub functions: Vec<Declared>,
}

/// A function in a manifest.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(super) struct Declared {
    pub name: String,
    #[serde(default)]
    pub keyed: bool,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub limits: Vec<Limit>,
}

impl Manifest {
    pub fn parse(json: &str) -> Result<Self, String> {
        let mut manifest: Self = serde_json::from_str(json).map_err(|why| format!("its manifest is invalid: {why}"))?;
        if manifest.protocol != 2 {
            return Err(format!("it speaks protocol {}, and this worker 2: upgrade the worker", manifest.protocol));
        }
        if manifest.functions.is_empty() {
            return Err("its manifest has no functions: register them with the handler".to_owned());
        }
        let mut names = BTreeSet::new();
        for Declared { name, keyed, limits } in &manifest.functions {
            if !(1..=MAX_NAME_BYTES).contains(&name.len()) {
                return Err(format!("invalid function name '{name:.300}': expected 1 to {MAX_NAME_BYTES} bytes"));
            }
            if name.starts_with("flexlog.") || *keyed && matches!(&**name, "promises" | "_") {
                return Err(format!("the name '{name}' is reserved: give the function another"));
            }
            if !names.insert(name) {
                return Err(format!("it has two functions called '{name}': rename one"));
            }
            limits.iter().try_for_each(Limit::check).map_err(|why| format!("{name}: {why}"))?;
        }
        manifest.sdk = format!("{:.100}", manifest.sdk);
        Ok(manifest)
    }
}
