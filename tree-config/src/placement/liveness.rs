//! Classifies nodes by how long they have been reachable or unreachable.

use std::collections::BTreeMap;

use flexlog_protocol::Time;
use uuid::Uuid;

use super::SECOND;
use crate::nodes::{Node, NodeState, Settings};

/// How long one process must answer before it is given work that is not urgent.
pub(super) const STABLE_AFTER: u64 = 5 * SECOND;
/// The most time that counts between two polls. A planner that was paused has observed nothing meanwhile.
const MAX_POLL_GAP: u64 = 5 * SECOND;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Liveness {
    /// Unreachable for `replace_after`.
    Gone,
    /// Unreachable or shutting down, and expected back.
    Down,
    /// Reachable, but only recently.
    Up,
    /// Reachable for [`STABLE_AFTER`] without a restart.
    Stable,
}

/// An unbroken series of equal observations of a node.
#[derive(Debug)]
struct Streak {
    /// The process that answered; `None` for silence.
    process: Option<Uuid>,
    micros: u64,
}

#[derive(Debug, Default)]
pub(super) struct History {
    last_poll: Option<Time>,
    /// The time between the last two polls.
    elapsed: u64,
    streaks: BTreeMap<String, Streak>,
}

impl History {
    pub(super) fn advance(&mut self, now: Time) {
        let last = self.last_poll.replace(now).unwrap_or(now);
        self.elapsed = now.0.saturating_sub(last.0).min(MAX_POLL_GAP);
    }

    /// Records a node's answer to the current poll.
    pub(super) fn observe(&mut self, node: &Node, state: Option<&NodeState>, settings: &Settings) -> Liveness {
        let process = state.map(|state| state.process);
        let previous = self.streaks.get(&node.name).filter(|streak| streak.process == process);
        let micros = previous.map_or(0, |streak| streak.micros.saturating_add(self.elapsed));
        self.streaks.insert(node.name.clone(), Streak { process, micros });
        match process {
            Some(_) if micros >= STABLE_AFTER => Liveness::Stable,
            Some(_) => Liveness::Up,
            None if micros >= settings.replace_after_secs.saturating_mul(SECOND) => Liveness::Gone,
            None => Liveness::Down,
        }
    }

    pub(super) fn retain(&mut self, is_known: impl Fn(&str) -> bool) {
        self.streaks.retain(|name, _| is_known(name));
    }
}
