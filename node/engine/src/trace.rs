//! The steps of an append through a process, for measurements of where its time goes.

use crate::Engine;

/// Called at each step. It reads the clock, which the engine does not.
pub type Tracer = Box<dyn FnMut(Mark)>;

/// What happened.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mark {
    /// A member got an append from a client.
    Received,
    /// A member told its leader that records are persisted.
    Staged,
    /// A leader was told so.
    Heard,
    /// A leader told a member of entries.
    Assigned,
    /// A member was told of entries.
    Told,
    /// A member told its leader that entries are persisted.
    Acked,
    /// A member answered a client.
    Answered,
}

impl Mark {
    /// In lower case.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Received => "received",
            Self::Staged => "staged",
            Self::Heard => "heard",
            Self::Assigned => "assigned",
            Self::Told => "told",
            Self::Acked => "acked",
            Self::Answered => "answered",
        }
    }
}

impl<S> Engine<S> {
    /// Tells this tracer of appends from now on, and drops the one before.
    pub fn set_tracer(&mut self, tracer: Option<Tracer>) {
        self.tracer = tracer;
    }

    pub(crate) fn trace(&mut self, mark: Mark) {
        if let Some(tracer) = &mut self.tracer {
            tracer(mark);
        }
    }
}
