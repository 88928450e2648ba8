//! The links' interface in the released message types. It converts them from and to the internal ones.

use flexlog_protocol::internal::{self, Extends};
use flexlog_protocol::peer::{NodeMessage, Peer};

use super::{Links, NoAddress};

/// An event for the engine: a message, or a change of a link.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Event {
    /// A message for a core of this process.
    Message(NodeMessage),
    /// The peer restarted or lost the stream. Earlier messages that were not answered may not have arrived.
    Restarted(Peer),
    /// The peer's send queue overflowed. Earlier messages that were not answered may not have arrived.
    Overflowed(Peer),
    /// The peer is connected.
    Up(Peer),
    /// The connection to the peer was lost, or the first attempt failed. Attempts continue.
    Down {
        /// The peer.
        peer: Peer,
        /// The cause, for the operator.
        why: String,
    },
}

impl Links {
    /// Sends `messages` to `peer`, in one write if the connection accepts them. Returns at once; losses are reported as
    /// events. The first message to a peer opens the connection. Must be called inside a `LocalSet`.
    ///
    /// # Errors
    /// [`NoAddress`] if the peer's address is unknown. Nothing is sent then.
    pub fn send(&self, peer: Peer, messages: &[NodeMessage]) -> Result<(), NoAddress> {
        self.send_internal(peer, &converted(messages))
    }

    /// Like [`Links::send`], but the messages are written with the next ones to `peer`, or at [`Links::flush`].
    ///
    /// # Errors
    /// [`NoAddress`] if the peer's address is unknown. Nothing is sent then.
    pub fn send_later(&self, peer: Peer, messages: &[NodeMessage]) -> Result<(), NoAddress> {
        self.send_later_internal(peer, &converted(messages))
    }

    /// Takes the next event. After [`Links::ready`], call it until it returns `None`. Once it has returned a loss,
    /// messages to that peer are sent again.
    #[must_use]
    pub fn next(&self) -> Option<Event> {
        std::iter::from_fn(|| self.next_internal()).find_map(Extends::into_released)
    }
}

fn converted(messages: &[NodeMessage]) -> Vec<internal::NodeMessage> {
    messages.iter().cloned().map(Into::into).collect()
}
