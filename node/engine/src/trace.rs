//! Trace points on an append's path through a process, for measuring where its time goes.

/// A callback for each trace point. It reads the clock, which the engine never does.
pub type Tracer = Box<dyn FnMut(Mark)>;

/// A trace point on the append path.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mark {
    /// A member received an append from a client.
    Received,
    /// A member reported persisted records to its leader.
    Staged,
    /// A leader received that report.
    Heard,
    /// A leader sent entries to a member.
    Assigned,
    /// A member received entries.
    Told,
    /// A member acknowledged persisted entries to its leader.
    Acked,
    /// A member answered a client.
    Answered,
}

impl Mark {
    /// The variant's name in lower case.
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
