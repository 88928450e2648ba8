//! Reports code that may give a wrong result, where the runtime cannot tell whether it does.
//!
//! Correct code can look the same, so only a [test worker](crate::Worker::verify_replays) refuses it. Any other gives
//! the call a warning, logs each text once for each function, and goes on.

use std::any::type_name;
use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use serde::de::DeserializeOwned;

use super::diagnosis::TEXT_BYTES;
use super::json::audit;
use super::record::{Id, preview};

/// An audit reads its value many times, so outside tests only the first values of a type and a sample get one.
const FIRST_AUDITS: u64 = 16;
const AUDIT_INTERVAL: u64 = 1024;
/// What such an audit may read in its search for untagged enums.
const AUDIT_BYTES: usize = 256 << 10;
/// The most different warnings in the log. They have names, which may come from inputs.
const MAX_LOGGED: usize = 1000;

/// A warning for the call, if there is one. An error makes the call stuck.
pub(crate) type Finding = Result<Option<String>, String>;

#[derive(Default)]
struct Reads {
    count: u64,
    is_reported: bool,
}

pub(crate) struct Hazards {
    is_strict: bool,
    types: Mutex<BTreeMap<&'static str, Reads>>,
    /// Functions and their warnings.
    logged: Mutex<BTreeSet<(String, String)>>,
}

impl Hazards {
    pub fn new(is_strict: bool) -> Self {
        Self { is_strict, types: Mutex::default(), logged: Mutex::default() }
    }

    /// Reports the untagged enums and defaults that take part in reading this JSON as a `T`.
    pub fn check_read<T: DeserializeOwned>(&self, json: &str) -> Finding {
        if self.is_strict {
            return audit::<T>(json, usize::MAX).map(|()| None);
        }
        Ok(self.sample(type_name::<T>(), json, audit::<T>))
    }

    /// Returns the first finding for a type.
    fn sample(&self, name: &'static str, json: &str, audit: fn(&str, usize) -> Result<(), String>) -> Option<String> {
        // A type's own `Deserialize` may panic at the audit's probes, which must not harm the call.
        if cfg!(panic = "abort") || !self.count_read(name) {
            return None;
        }
        let why = match std::panic::catch_unwind(|| audit(json, AUDIT_BYTES.div_ceil(json.len().max(1)))) {
            Ok(outcome) => outcome.err()?,
            Err(_) => format!("`{name}` is not checked, since its `Deserialize` panics: make it return an error"),
        };
        let was_reported = std::mem::replace(&mut self.types.lock().entry(name).or_default().is_reported, true);
        (!was_reported).then_some(why)
    }

    /// Returns whether an audit is due.
    fn count_read(&self, name: &'static str) -> bool {
        let mut types = self.types.lock();
        let reads = types.entry(name).or_default();
        reads.count += 1;
        !reads.is_reported && (reads.count <= FIRST_AUDITS || reads.count.is_multiple_of(AUDIT_INTERVAL))
    }

    /// Reports that a call has several effects of this name that a replay cannot tell apart.
    pub fn report_effects(&self, name: &str) -> Finding {
        self.suspect(format!(
            "several effects named '{name:.200}' capture values, so a replay could swap their results unnoticed: name \
             the values with `.arguments(…)`"
        ))
    }

    pub fn suspect(&self, why: String) -> Finding {
        if self.is_strict { Err(why) } else { Ok(Some(why)) }
    }

    /// Logs a call's warning, unless it was logged for its function before. Returns whether it is new.
    pub fn log(&self, id: Id, function: &str, why: &str) -> bool {
        let why = preview(why, TEXT_BYTES);
        let mut logged = self.logged.lock();
        let is_new = logged.len() < MAX_LOGGED && logged.insert((function.to_owned(), why.clone()));
        drop(logged);
        if is_new {
            tracing::warn!(%id, function, why, "a function may give a wrong result");
        }
        is_new
    }
}

#[cfg(test)]
mod tests {
    use serde::{Deserialize, Deserializer, Serialize};

    use super::*;
    use crate::Exact;

    fn warnings<T: DeserializeOwned>(hazards: &Hazards, json: &str) -> Vec<String> {
        (0..AUDIT_INTERVAL).filter_map(|_| hazards.sample(type_name::<T>(), json, audit::<T>)).collect()
    }

    #[test]
    fn a_hazard_causes_one_warning_and_fails_only_a_test_worker() {
        #[derive(PartialEq, Serialize, Deserialize)]
        #[serde(untagged)]
        enum Verdict {
            Approved { id: u32 },
            Declined { id: u32 },
        }
        type Verdicts = BTreeMap<String, Verdict>;
        let (hazards, json) = (Hazards::new(false), r#"{"ann":{"id":1}}"#);
        assert!(warnings::<Exact<Verdicts>>(&hazards, json).is_empty());
        // The sample finds what the first values lacked.
        assert!(warnings::<Verdicts>(&hazards, "{}").is_empty());
        assert!(matches!(&warnings::<Verdicts>(&hazards, json)[..], [why] if why.contains("enum `Verdict`")));
        assert!(warnings::<Verdicts>(&hazards, json).is_empty());
        let logged = [(1, "f", "fetch"), (2, "f", "fetch"), (2, "f", "mail"), (3, "g", "fetch")];
        assert_eq!(logged.map(|(id, function, why)| hazards.log(Id(id), function, why)), [true, false, true, true]);
        for is_strict in [false, true] {
            assert_eq!(Hazards::new(is_strict).check_read::<Verdicts>(json).is_err(), is_strict);
            assert_eq!(Hazards::new(is_strict).report_effects("fetch").is_err(), is_strict);
        }
    }

    #[test]
    fn a_type_that_panics_at_a_probe_causes_only_a_warning() {
        struct Trusting;
        impl<'de> Deserialize<'de> for Trusting {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                assert!(u32::deserialize(deserializer).is_ok());
                Ok(Self)
            }
        }
        assert!(matches!(&warnings::<Trusting>(&Hazards::new(false), "1")[..], [why] if why.contains("panics")));
    }
}
