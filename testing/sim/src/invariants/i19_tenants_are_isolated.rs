//! I19: a principal stays within its rights and limits, and they hold up nothing else.
//!
//! The rules are stated on what clients observe, without the code that enforces them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flexlog_tree_config::access::{Role, Subject};

use super::{Checked, Invariant, check};
use crate::tenants::{MAX_BATCH, MODEST, Sent};

/// Seconds of a rate that may be used ahead: the burst, and one that is reserved.
const SECONDS_AHEAD: u64 = 2;
/// Records that may be admitted ahead of a rate: both attempts of an atomic append, and the appends before them.
const RECORDS_AHEAD: u64 = 10 * MAX_BATCH;

fn rule(holds: bool, name: &str, sent: &Sent, what: &str) -> Checked {
    check(holds, Invariant::TenantsAreIsolated, || format!("{name}: {sent:?} {what}"))
}

/// Principal, role and prefix.
type Grants = BTreeSet<(&'static str, Role, &'static str)>;

/// What the operator has configured, and what was admitted.
#[derive(Default)]
pub(crate) struct Observer {
    pub(crate) grants: Grants,
    /// By shard: the grants when its server lost the metadata. They apply there until it is back.
    last_known: BTreeMap<usize, Grants>,
    /// By shard: when its server last lost its buckets. Rates count from then.
    restarts: BTreeMap<usize, Duration>,
    pub(crate) rates: Vec<(Subject, u64)>,
    /// Records by index in `rates`, shard and principal.
    records: BTreeMap<(usize, usize, &'static str), u64>,
    /// The last admitted request by principal and color.
    last: BTreeMap<(&'static str, &'static str), u64>,
}

impl Observer {
    pub(crate) fn lost_metadata(&mut self, shard: usize) {
        self.last_known.entry(shard).or_insert_with(|| self.grants.clone());
    }

    pub(crate) fn regained_metadata(&mut self, shard: usize) {
        self.last_known.remove(&shard);
    }

    pub(crate) fn restarted(&mut self, shard: usize, now: Duration) {
        self.restarts.insert(shard, now);
        self.records.retain(|(_, of, _), _| *of != shard);
    }

    pub(crate) fn authorized(&self, sent: &Sent, needs: Role, is_allowed: bool) -> Checked {
        let known = self.last_known.get(&sent.shard()).unwrap_or(&self.grants);
        let mut grants = known.iter().filter(|(principal, role, _)| *principal == sent.principal && *role == needs);
        let has_role = grants.any(|(.., prefix)| sent.name().starts_with(prefix));
        rule(has_role == is_allowed, "rights", sent, "was not decided by its roles")
    }

    fn limits(subject: &Subject, sent: &Sent) -> bool {
        match subject {
            Subject::Principal(name) => name == sent.principal,
            Subject::Colors(scope) => sent.name().starts_with(scope.text()),
        }
    }

    /// A request was delayed or refused by a rate limit.
    pub(crate) fn held_up(&self, sent: &Sent) -> Checked {
        let is_limited = self.rates.iter().any(|(subject, _)| Self::limits(subject, sent));
        rule(is_limited, "isolation", sent, "was held up without a limit")
    }

    pub(crate) fn admitted(&mut self, now: Duration, sent: &Sent) -> Checked {
        if now > sent.at {
            self.held_up(sent)?;
        }
        let last = self.last.insert((sent.principal, sent.name()), sent.serial);
        rule(last < Some(sent.serial), "order", sent, "was overtaken in its color")?;
        let uptime = now - self.restarts.get(&sent.shard()).copied().unwrap_or_default();
        for (index, (_, rate)) in self.rates.iter().enumerate().filter(|(_, (of, _))| Self::limits(of, sent)) {
            let records = self.records.entry((index, sent.shard(), sent.principal)).or_default();
            *records += sent.records;
            let allowed = rate * (uptime.as_secs() + 1 + SECONDS_AHEAD) + RECORDS_AHEAD;
            rule(*records <= allowed, "rate", sent, "exceeds a limit")?;
        }
        Ok(())
    }

    pub(crate) fn tags_refused(sent: &Sent) -> Checked {
        rule(sent.principal != MODEST, "tags", sent, "found no slot, although its principal has few tags")
    }

    pub(crate) fn aborted(sent: &Sent, is_second_attempt: bool) -> Checked {
        rule(!is_second_attempt, "atomic", sent, "was aborted twice by a reader")
    }

    /// A request still waits long after the clients have stopped.
    pub(crate) fn stuck(sent: &Sent) -> Checked {
        rule(false, "liveness", sent, "is never answered")
    }
}
