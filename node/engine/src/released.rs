//! The engine's interface in the released message types. It converts them from and to those of `internal`.

use std::collections::VecDeque;
use std::ops::{Deref, DerefMut};
use std::sync::OnceLock;

use flexlog_protocol::api::{Answer, Request};
use flexlog_protocol::internal::Extends;
use flexlog_protocol::media::LogStore;
use flexlog_protocol::peer::{NodeMessage, Peer};
use flexlog_protocol::{ShardId, Time};
use flexlog_replica::{ConnId, Input};
use flexlog_sequencer::tree;

use crate::{Engine, internal};

/// A message inside the process, and the core that it is addressed to.
#[derive(Debug)]
pub enum Message {
    /// For the member at this index.
    Member(usize, Input),
    /// For the leader of this shard.
    Leader(ShardId, flexlog_sequencer::Input),
    /// For the position's sequencer.
    Sequencer(tree::Input),
}

/// The engine's queue. [`Engine::queued`] lends out a converted copy, which is kept here until the queue changes.
#[derive(Default)]
pub(crate) struct Queue {
    messages: VecDeque<internal::Message>,
    copy: OnceLock<VecDeque<Message>>,
}

impl Deref for Queue {
    type Target = VecDeque<internal::Message>;

    #[inline]
    fn deref(&self) -> &Self::Target {
        &self.messages
    }
}

impl DerefMut for Queue {
    #[inline]
    fn deref_mut(&mut self) -> &mut Self::Target {
        self.copy.take();
        &mut self.messages
    }
}

impl<S: LogStore> Engine<S> {
    /// Decodes and queues a client's request. Call [`Engine::run`] next.
    pub fn request(&mut self, from: ConnId, request: Request) {
        self.decoded_request(from, request.into());
    }

    /// Takes a message from a core of another process. Call [`Engine::run`] next.
    pub fn remote(&mut self, message: NodeMessage) {
        self.remote_internal(message.into());
    }

    /// Outgoing messages, in order for each destination process. The caller clears the lists.
    pub fn remote_messages(&mut self) -> impl Iterator<Item = (Peer, &mut Vec<NodeMessage>)> {
        // Destinations are only ever added, at the end.
        let added = self.remote.iter().skip(self.released_remote.len());
        self.released_remote.extend(added.map(|(peer, _)| (*peer, Vec::new())));
        for ((_, messages), (_, released)) in self.remote.iter_mut().zip(&mut self.released_remote) {
            released.extend(messages.drain(..).filter_map(Extends::<NodeMessage>::into_released));
        }
        self.released_remote
            .iter_mut()
            .filter(|(_, messages)| !messages.is_empty())
            .map(|(peer, messages)| (*peer, messages))
    }

    /// The messages waiting for [`Engine::step`], oldest first.
    pub fn queued(&self) -> &VecDeque<Message> {
        self.queue
            .copy
            .get_or_init(|| self.queue.iter().cloned().filter_map(Extends::<Message>::into_released).collect())
    }

    /// Takes the next message out of the queue, for [`Engine::step`].
    pub fn next_message(&mut self) -> Option<Message> {
        std::iter::from_fn(|| self.next_message_internal()).find_map(Extends::into_released)
    }

    /// Delivers one message to its core, and routes the core's outputs.
    pub fn step(&mut self, now: Time, message: Message) {
        self.step_internal(now, message.into());
    }

    /// Takes the buffered answers, by connection. The caller sends them, then calls [`Engine::set_full`] for each
    /// connection.
    pub fn take_answers(&mut self) -> impl Iterator<Item = (ConnId, Vec<Answer>)> + use<'_, S> {
        self.take_answers_internal()
            .map(|(to, answers)| (to, answers.into_iter().filter_map(Extends::<Answer>::into_released).collect()))
    }
}

/// The approximate memory that an answer occupies until it is sent, in bytes.
pub fn cost(answer: &Answer) -> usize {
    internal::cost(&answer.clone().into())
}
