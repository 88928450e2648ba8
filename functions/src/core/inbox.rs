//! The messages that a call has been sent, and has not taken. It follows from the call's journal.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use flexlog_planted::planted_bug;
use serde::{Deserialize, Serialize};

use super::record::Message;

/// How the name of a wait for a message begins in a journal.
pub(super) const RECEIVE: &str = "receive ";

#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Inbox {
    /// For each name, the unread messages with the numbers of their records. No queue is empty.
    queues: BTreeMap<String, VecDeque<(u64, Message)>>,
    /// The keys of all messages so far.
    keys: BTreeSet<u64>,
    /// The number of unread messages, and their bytes.
    pub count: usize,
    pub bytes: usize,
}

impl Inbox {
    pub fn is_unused(&self) -> bool {
        self.keys.is_empty()
    }

    pub fn has_seen(&self, key: u64) -> bool {
        self.keys.contains(&key)
    }

    /// About how much memory it takes.
    pub fn weight(&self) -> usize {
        self.bytes + 128 * self.count + 16 * self.keys.len()
    }

    /// Queues a message, unless it is a repetition.
    pub fn add(&mut self, number: u64, message: Message) {
        let is_new = self.keys.insert(message.key);
        planted_bug!(RepeatsMessages => let is_new = true);
        if is_new {
            self.queue_for(&message).push_back((number, message));
        }
    }

    /// Returns a message that was taken to the front of its queue.
    pub fn put_back(&mut self, name: &str, value: String) {
        let message = Message { name: name.to_owned(), value, key: 0, receipt: None };
        self.queue_for(&message).push_front((0, message));
    }

    fn queue_for(&mut self, message: &Message) -> &mut VecDeque<(u64, Message)> {
        self.count += 1;
        self.bytes += message.bytes();
        self.queues.entry(message.name.clone()).or_default()
    }

    pub fn oldest(&self, name: &str) -> Option<&(u64, Message)> {
        self.queues.get(name)?.front()
    }

    pub fn remove_oldest(&mut self, name: &str) {
        let Some(queue) = self.queues.get_mut(name) else { return };
        if let Some((_, message)) = queue.pop_front() {
            self.count -= 1;
            self.bytes -= message.bytes();
        }
        if queue.is_empty() {
            self.queues.remove(name);
        }
    }

    /// The unread messages that another inbox has not seen, oldest first.
    pub fn missing_in(&self, other: &Self) -> Vec<Message> {
        let mut missing: Vec<_> = self.queues.values().flatten().filter(|(_, it)| !other.has_seen(it.key)).collect();
        missing.sort_by_key(|(number, _)| *number);
        missing.into_iter().map(|(_, message)| Message { receipt: None, ..message.clone() }).collect()
    }
}
