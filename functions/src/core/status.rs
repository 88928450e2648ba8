//! The current activity of an attempt, for operators and for a drain.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use super::admin::CallFailure;
use super::diagnosis::{MAX_WARNINGS, TEXT_BYTES, shorten_stack};
use super::record::{Waiting, preview};

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum Activity {
    /// It computes, or waits for the log or the store.
    #[default]
    Working,
    /// It waits for a handler's reply.
    Consulting,
    /// It waits for a timer, a promise, an effect, a callee or its turn.
    Waiting,
}

#[derive(Default)]
struct Inner {
    waiting: Waiting,
    note: Option<String>,
    failing_since: Option<u64>,
    /// By [`CallFailure::position`].
    failures: BTreeMap<Option<u32>, CallFailure>,
    /// Other workers show the call as failing.
    has_reported_failure: bool,
    activity: Activity,
    /// No heartbeat has carried the description yet.
    is_new: bool,
    /// The function threw, or refused its input.
    has_crashed: bool,
    /// Where the function was when it got stuck.
    stack: Option<String>,
    /// The attempt's warnings. The journal may lack some.
    warnings: Vec<String>,
}

impl Inner {
    fn waiting(&self) -> Waiting {
        let what = &self.waiting.what;
        let what = self.note.as_ref().map_or_else(|| what.clone(), |note| format!("{what} ({note})"));
        let failure = self.failures.values().next().cloned().map(Box::new);
        Waiting { what, failing_since: self.failing_since, failure, ..self.waiting }
    }
}

/// Shows the failures of one effect, or of the function, until it is dropped.
pub(super) struct FailureReport {
    status: Status,
    position: Option<u32>,
}

impl FailureReport {
    pub fn set(&self, operation: &str, error: &str, attempts: u32, next_attempt: u64) {
        let (position, operation, error) = (self.position, preview(operation, 100), preview(error, 500));
        let mut inner = self.status.0.lock();
        inner.failures.insert(position, CallFailure { position, operation, error, attempts, next_attempt });
        inner.is_new = true;
    }
}

impl Drop for FailureReport {
    fn drop(&mut self) {
        let mut inner = self.status.0.lock();
        inner.is_new |= inner.failures.remove(&self.position).is_some();
    }
}

/// Shared by an attempt and its worker.
#[derive(Clone, Default)]
pub(crate) struct Status(Arc<Mutex<Inner>>);

impl Status {
    pub(super) fn starting(since: u64) -> Self {
        let waiting = Waiting::new("its start", since);
        Self(Arc::new(Mutex::new(Inner { waiting, ..Inner::default() })))
    }

    pub(super) fn set(&self, activity: Activity, what: impl Into<String>, since: u64) {
        self.set_waiting(activity, Waiting::new(what, since));
    }

    pub(super) fn set_waiting(&self, activity: Activity, waiting: Waiting) {
        let mut inner = self.0.lock();
        inner.waiting = waiting;
        inner.activity = activity;
        inner.is_new = true;
    }

    /// A wait has ended.
    pub(super) fn resume(&self) {
        self.0.lock().activity = Activity::Working;
    }

    pub(super) fn set_note(&self, note: Option<String>) {
        let mut inner = self.0.lock();
        inner.is_new |= inner.note != note;
        inner.note = note.map(|note| preview(&note, 500));
    }

    /// As [`Status::set_note`], for a failure of the call's handler.
    pub(super) fn set_failure(&self, note: Option<String>, now: u64) {
        let mut inner = self.0.lock();
        inner.failing_since = note.as_ref().map(|_| inner.failing_since.unwrap_or(now));
        drop(inner);
        self.set_note(note);
    }

    pub(super) fn failure_report(&self, position: Option<u32>) -> FailureReport {
        FailureReport { status: self.clone(), position }
    }

    pub(super) fn mark_crashed(&self) {
        self.0.lock().has_crashed = true;
    }

    pub(super) fn set_stack(&self, stack: Option<&str>) {
        self.0.lock().stack = stack.map(shorten_stack);
    }

    pub(super) fn stack(&self) -> Option<String> {
        self.0.lock().stack.clone()
    }

    pub(super) fn warn(&self, text: &str) {
        let text = preview(text, TEXT_BYTES);
        let warnings = &mut self.0.lock().warnings;
        if warnings.len() < MAX_WARNINGS && !warnings.contains(&text) {
            warnings.push(text);
        }
    }

    pub(super) fn warnings(&self, is_wanted: impl Fn(&str) -> bool) -> Vec<String> {
        self.0.lock().warnings.iter().filter(|text| is_wanted(text)).cloned().collect()
    }

    pub(super) fn has_crashed(&self) -> bool {
        self.0.lock().has_crashed
    }

    pub(super) fn activity(&self) -> Activity {
        self.0.lock().activity
    }

    pub fn waiting(&self) -> Waiting {
        self.0.lock().waiting()
    }

    /// The description for a heartbeat, if it is new. A wait that began after this time is reported only if the call
    /// fails, or has recovered.
    pub(super) fn take_report(&self, began_by: u64) -> Option<Waiting> {
        let mut inner = self.0.lock();
        let is_failing = !inner.failures.is_empty();
        if !inner.is_new || inner.waiting.since > began_by && !is_failing && !inner.has_reported_failure {
            return None;
        }
        inner.is_new = false;
        inner.has_reported_failure = is_failing;
        Some(inner.waiting())
    }

    pub(super) fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}
