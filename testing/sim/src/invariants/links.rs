//! A link delivers every message once, in order and as it was sent; or it tells its sender of a loss, and that only
//! where the receiver is another process or has forgotten the stream.

use std::collections::VecDeque;
use std::fmt::Display;

use flexlog_protocol::link::Welcomed;
use flexlog_protocol::peer::NodeMessage;
use uuid::Uuid;

use super::{Invariant, Violation, check};

/// What one link owes.
#[derive(Default)]
pub(crate) struct Sent {
    under_way: VecDeque<NodeMessage>,
    /// The process that knows the stream.
    receiver: Option<Uuid>,
}

impl Sent {
    pub(crate) fn sends(&mut self, message: NodeMessage) {
        self.under_way.push_back(message);
    }

    pub(crate) fn arrives(&mut self, message: &NodeMessage) -> Result<(), Violation> {
        let due = self.under_way.pop_front();
        check(due.as_ref() == Some(message), Invariant::Links, || format!("{message:?} arrives where {due:?} is due"))
    }

    /// All that the link had was written to an open connection.
    pub(crate) fn all_arrived(&self) -> Result<(), Violation> {
        self.under_way.front().map_or(Ok(()), |message| Err(broken(format!("{message:?} does not arrive"))))
    }

    pub(crate) fn is_forgotten(&mut self) {
        self.receiver = None;
    }

    pub(crate) fn welcomed(&mut self, by: Uuid, welcomed: Welcomed) -> Result<(), Violation> {
        let known = self.receiver.replace(by) == Some(by);
        if welcomed == Welcomed::Resumed {
            return Ok(());
        }
        *self = Self::default();
        check(!known, Invariant::Links, || "a stream is given up that its receiver knows".to_owned())
    }
}

/// A link refuses what its other end wrote, or what its engine sent.
pub(crate) fn broken(why: impl Display) -> Violation {
    Violation { invariant: Invariant::Links, what: why.to_string() }
}
