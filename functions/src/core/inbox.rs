//! The messages that a call has been sent, and has not taken. It follows from the call's journal.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use flexlog_planted::planted_bug;
use serde::{Deserialize, Serialize};

use super::json::value_hash;
use super::record::{Message, Route};

/// How the name of a wait for a message begins in a journal.
pub(super) const RECEIVE: &str = "receive ";
/// The name of the barrier that returns a message which its function never saw. Its text is the wait's position.
pub(super) const RETURN: &str = "return a message";
/// In place of the number of a message that was put at the front of its queue.
pub(super) const PUT_BACK: u64 = 0;

#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Inbox {
    /// For each name, the unread messages with the numbers of their records. No queue is empty.
    queues: BTreeMap<String, VecDeque<(u64, Message)>>,
    /// The keys of all messages so far.
    keys: BTreeSet<u64>,
    /// Those of them that were sent to the call's key.
    #[serde(default)]
    for_key: BTreeSet<u64>,
    /// For each answered wait, the key of its message. `None`: that was put back.
    #[serde(default)]
    taken: BTreeMap<u32, Option<u64>>,
    /// How often a message was put back.
    #[serde(default)]
    pub returns: u32,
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
        self.bytes + 128 * self.count + 64 * self.keys.len()
    }

    /// Queues a message, unless it is a repetition.
    pub fn add(&mut self, number: u64, message: Message) {
        let is_new = self.keys.insert(message.key);
        planted_bug!(RepeatsMessages => let is_new = true);
        if message.route != Route::Call {
            self.for_key.insert(message.key);
        }
        if message.route == Route::Held {
            self.queue_for(&message).push_front((PUT_BACK, message));
        } else if is_new {
            self.queue_for(&message).push_back((number, message));
        }
    }

    /// Whether the wait at this position has a message.
    pub fn has_taken(&self, position: u32) -> bool {
        matches!(self.taken.get(&position), Some(Some(_)))
    }

    /// Returns the message that a wait has taken to the front of its queue, once.
    pub fn put_back(&mut self, position: u32, name: &str, value: String) {
        let key = match self.taken.insert(position, None) {
            Some(Some(key)) => key,
            Some(None) => return,
            // Snapshots of 0.1.3 lack the keys.
            None => value_hash(&value) ^ u64::from(position),
        };
        self.returns += 1;
        let message = Message { name: name.to_owned(), value, key, receipt: None, route: Route::Call };
        self.queue_for(&message).push_front((PUT_BACK, message));
    }

    fn queue_for(&mut self, message: &Message) -> &mut VecDeque<(u64, Message)> {
        self.count += 1;
        self.bytes += message.bytes();
        self.queues.entry(message.name.clone()).or_default()
    }

    pub fn oldest(&self, name: &str) -> Option<&(u64, Message)> {
        self.queues.get(name)?.front()
    }

    /// Gives the oldest message of a name to the wait at this position.
    pub fn take(&mut self, position: u32, name: &str) {
        let Some(queue) = self.queues.get_mut(name) else { return };
        if let Some((_, message)) = queue.pop_front() {
            self.count -= 1;
            self.bytes -= message.bytes();
            self.taken.insert(position, Some(message.key));
        }
        if queue.is_empty() {
            self.queues.remove(name);
        }
    }

    /// The unread messages that another inbox has not seen, oldest first.
    pub fn missing_in(&self, other: &Self) -> Vec<Message> {
        self.unread_without(&other.keys)
    }

    /// The unread messages that were sent to the call's id, oldest first.
    pub fn unread_for_call(&self) -> Vec<Message> {
        self.unread_without(&self.for_key)
    }

    fn unread_without(&self, keys: &BTreeSet<u64>) -> Vec<Message> {
        let mut unread: Vec<_> = self.queues.values().flatten().filter(|(_, it)| !keys.contains(&it.key)).collect();
        unread.sort_by_key(|(number, _)| *number);
        unread.into_iter().map(|(_, message)| Message { receipt: None, ..message.clone() }).collect()
    }

    pub fn has_unread_for_key(&self) -> bool {
        self.queues.values().flatten().any(|(_, message)| self.for_key.contains(&message.key))
    }

    /// The unread messages that were sent to the call's key. Each name has two runs, which may be empty: those that
    /// were put back, and the others.
    pub fn unread_for_key(&self) -> Vec<Vec<&(u64, Message)>> {
        let mut runs = Vec::new();
        for queue in self.queues.values() {
            let for_key = queue.iter().filter(|(_, message)| self.for_key.contains(&message.key));
            let (put_back, others): (Vec<_>, Vec<_>) = for_key.partition(|(number, _)| *number == PUT_BACK);
            runs.extend([put_back, others]);
        }
        runs
    }
}
