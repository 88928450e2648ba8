//! The simulator's side of the cores' [probes](flexlog_protocol::probes): it draws their limits, and collects their
//! marks.

use std::cell::RefCell;

use flexlog_protocol::probes::{self, Observer};

use crate::kind::Kind;
use crate::schedule::Chooser;

/// The names of all marks, sorted.
pub const MARKS: &[&str] = include!(concat!(env!("OUT_DIR"), "/marks.rs"));

/// A segment must hold the largest entry, and the simulated ones are 2,048 times smaller than a server's.
pub(crate) const MAX_RUNS_PER_ENTRY: u16 = 32;
/// Likewise, it must hold the entries that a learner writes in one sync.
const MAX_REPLAYED: u16 = 64;

#[derive(Default)]
struct Probes {
    /// The source of the limits, if they are tiny.
    chooser: Option<Chooser>,
    /// The source of the limits on active colors, if they are tiny.
    idle_chooser: Option<Chooser>,
    keeps_window: bool,
    has_capacities: bool,
    limits: Vec<(&'static str, Option<u16>)>,
    reached: Vec<&'static str>,
}

thread_local! {
    static PROBES: RefCell<Probes> = RefCell::default();
}

impl Probes {
    fn limit(&mut self, written: &'static str) -> Option<u16> {
        if self.has_capacities && (written == "MAX_CLOSED" || written.ends_with("MAX_STAGED_TOKENS")) {
            return None;
        }
        if let Some((_, value)) = self.limits.iter().find(|(known, _)| *known == written) {
            return *value;
        }
        let name = written.rsplit("::").next().unwrap_or(written);
        let value = self.draw(name).or(match name {
            "MAX_RUNS_PER_ENTRY" => Some(MAX_RUNS_PER_ENTRY),
            "MAX_REPLAYED" => Some(MAX_REPLAYED),
            _ => None,
        });
        self.limits.push((written, value));
        value
    }

    fn draw(&self, name: &str) -> Option<u16> {
        let idle_limits: &[u16] = match name {
            "MAX_ACTIVE" => &[0, 0, 1, 2],
            "MAX_LOADED" => &[1, 1, 2, 3],
            "MAX_AREA_COLORS" | "MAX_AREA_TAGS" => &[2, 4, u16::MAX, u16::MAX],
            "UNPAGED_CHUNKS" => &[0, 0, 0, 4],
            "MAX_RECENT" => &[0, 0, 2, u16::MAX],
            "FILE_CHUNKS" => &[2, 64, 64],
            "PAGE_CACHE_BYTES" => &[0, 0, 400, 4000],
            "RECENT_CHUNKS" => &[2, 12, 24],
            _ => &[],
        };
        if !idle_limits.is_empty() {
            return Some(self.idle_chooser.as_ref()?.stream(name).pick(idle_limits));
        }
        let mut chooser = self.chooser.as_ref()?.stream(name);
        let value = match name {
            // One tiny limit may keep a run from reaching another.
            _ if chooser.one_in(4) => return None,
            "TOKEN_WINDOW" if self.keeps_window => return None,
            "MAX_STAGED_TOKENS" => chooser.between(6, 32),
            _ if name.ends_with("_BYTES") => chooser.between(128, 512),
            _ => chooser.pick(&[2, 2, 3, 4, 6, 8, 11, 16]),
        };
        u16::try_from(value).ok()
    }
}

/// Begins to observe a run on this thread.
pub(crate) fn attach(chooser: &Chooser, kind: &Kind) {
    let [chooser, idle_chooser] =
        [kind.tiny_limits, kind.has_idle_colors].map(|is_tiny| is_tiny.then(|| chooser.stream("limits")));
    PROBES.set(Probes { chooser, idle_chooser, keeps_window: kind.keeps_window, ..Probes::default() });
    probes::attach(Some(Observer {
        on_mark: |name| PROBES.with_borrow_mut(|probes| probes.reached.push(name)),
        limit: |name| PROBES.with_borrow_mut(|probes| probes.limit(name)),
    }));
}

/// Restores the limits whose size the promises of progress assume. A clone's append succeeds only while members
/// remember its closed session, and appends that will get no number stay staged until their session ends.
pub(crate) fn restore_capacities() {
    PROBES.with_borrow_mut(|probes| probes.has_capacities = true);
}

/// Has members forget each session when it closes.
pub(crate) fn forget_closed_sessions() {
    set_limit("MAX_CLOSED", 0);
}

/// Replaces the limit that is written as `name`.
pub(crate) fn set_limit(name: &'static str, value: u16) {
    PROBES.with_borrow_mut(|probes| probes.limits.insert(0, (name, Some(value))));
}

/// Takes one of the marks that were reached and not taken yet.
pub(crate) fn take_mark() -> Option<&'static str> {
    PROBES.with_borrow_mut(|probes| probes.reached.pop())
}

/// The limits that the run has replaced so far.
pub(crate) fn drawn_limits() -> Vec<(&'static str, u16)> {
    PROBES.with_borrow(|probes| probes.limits.iter().filter_map(|(name, value)| Some((*name, (*value)?))).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_are_listed_and_unique() {
        assert!(MARKS.len() >= 100, "{MARKS:?}");
        assert_eq!(MARKS.windows(2).find(|pair| pair[0] == pair[1]), None);
    }
}
