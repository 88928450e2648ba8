//! The current activity of an attempt, for operators and for a drain.

use std::sync::Arc;

use parking_lot::Mutex;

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
    activity: Activity,
    /// No heartbeat has carried the description yet.
    is_new: bool,
    /// The function threw, or refused its input.
    has_crashed: bool,
}

impl Inner {
    fn waiting(&self) -> Waiting {
        let what = &self.waiting.what;
        let what = self.note.as_ref().map_or_else(|| what.clone(), |note| format!("{what} ({note})"));
        Waiting { what, failing_since: self.failing_since, ..self.waiting }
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

    pub(super) fn mark_crashed(&self) {
        self.0.lock().has_crashed = true;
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

    /// The description for a heartbeat, if it is new and the wait began by this time.
    pub(super) fn take_report(&self, began_by: u64) -> Option<Waiting> {
        let mut inner = self.0.lock();
        let is_due = inner.is_new && inner.waiting.since <= began_by;
        inner.is_new &= !is_due;
        is_due.then(|| inner.waiting())
    }

    pub(super) fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}
