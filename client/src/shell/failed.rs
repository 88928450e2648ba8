//! Append failures that their callers have not seen yet.
//!
//! When an append fails, later appends to the same color fail too. The caller may keep submitting before it checks the
//! first, which would leave a gap. So the color accepts no appends until the caller has received or dropped the
//! failure.

use std::sync::{Arc, Weak};

use flexlog_protocol::api::AppendRefusal;
use flexlog_protocol::{Color, ReplicaId};
use rustc_hash::FxHashMap;

use crate::core::AppendFailure;
use crate::core::moves::Moves;

/// Why an append failed.
#[derive(Debug)]
pub(crate) struct Failed {
    pub why: AppendFailure,
    /// Human-readable, if it is known.
    pub cause: Option<String>,
    /// Keeps its color stopped until it is dropped.
    stop: Option<Arc<()>>,
}

impl Failed {
    pub(crate) fn new(why: AppendFailure, cause: Option<String>) -> Self {
        Self { why, cause, stop: None }
    }
}

/// Colors with a failure that the caller has not seen, each with the failure to report for later appends.
#[derive(Debug, Default)]
pub(super) struct StoppedColors(FxHashMap<Color, (Weak<()>, AppendFailure)>);

impl StoppedColors {
    /// Stops a color for as long as its first failure exists.
    pub(super) fn stop(&mut self, color: Color, mut first: Failed) -> Failed {
        if let Some(others) = first.why.of_those_behind() {
            self.0.insert(color, (Arc::downgrade(first.stop.insert(Arc::new(()))), others));
        }
        first
    }

    /// The failure of an append to this color that is submitted now, or `None` if it is accepted.
    pub(super) fn behind(&mut self, color: Color, moves: &Moves) -> Option<Failed> {
        if self.0.is_empty() {
            return None;
        }
        self.0.retain(|_, (stop, _)| stop.strong_count() > 0);
        let under_other_id = || self.0.iter().find(|(other, _)| moves.is_same(**other, color)).map(|(_, stop)| stop);
        let (_, why) = self.0.get(&color).or_else(under_other_id)?;
        Some(Failed::new(why.clone(), Some("an append before it failed".to_owned())))
    }
}

/// The members' refusals, as the cause of a failure.
pub(super) fn cause_of(refusing: &[(ReplicaId, AppendRefusal)]) -> Option<String> {
    let of = |wanted: AppendRefusal| {
        let mut ids: Vec<_> = refusing.iter().filter(|(_, why)| *why == wanted).map(|(id, _)| *id).collect();
        ids.sort_unstable();
        let names = ids.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
        (!ids.is_empty()).then(|| format!("replica{} {names}", if ids.len() == 1 { "" } else { "s" }))
    };
    let full = || {
        of(AppendRefusal::Full)
            .map(|who| format!("storage is full at {who}: trim colors, or give the replicas more space"))
    };
    let failed =
        || of(AppendRefusal::StorageFailed).map(|who| format!("the storage of {who} failed: see the log there"));
    let busy = || of(AppendRefusal::Busy).map(|who| format!("{who} had too much in flight: try again"));
    full().or_else(failed).or_else(busy)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advice_for_full_storage_also_fits_a_full_disk() {
        for text in [cause_of(&[(ReplicaId(1), AppendRefusal::Full)]).unwrap(), AppendRefusal::Full.to_string()] {
            assert!(text.ends_with("more space"), "{text}");
        }
    }
}
