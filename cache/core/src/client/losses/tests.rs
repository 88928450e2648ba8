//! When typing in a root type is handed back after the deletion of its text, and when it is not.

use std::sync::Arc;

use super::*;
use crate::client::Config;
use crate::client::state::Change;
use crate::{Draft, Effect, Secret, Stop, Txn};

const NOTE: &str = "note";

/// An update of a new Yjs client, which inserts two characters into a root type.
fn words(client: u8) -> Blob {
    Blob([1, 1, client, 0, 4, 1, 1, b't', 2, b'h', b'i', 0].into())
}

/// The stable writes to the note.
type History = Vec<(Stamp, Arc<Write>)>;

/// How a site brings a cache up to date.
#[derive(Debug, Clone, Copy)]
enum Delivery {
    Writes,
    Whole,
    Merged,
}

struct Device {
    core: CacheCore,
    /// The number of writes that it has received.
    received: usize,
}

impl Device {
    /// A cache that follows the note.
    fn new(seed: u8) -> Self {
        let config = Config { sites: 1, capacity: 512, has_disk: false, seed: Secret([seed; 16]) };
        let mut device = Self { core: CacheCore::open(config, &[[]; 0]).unwrap(), received: 0 };
        device.sync(&mut History::new(), Delivery::Whole);
        device
    }

    fn transact(&mut self, function: impl FnOnce(&mut Txn<'_>) -> Result<(), Stop>) {
        let mut draft = Draft::default();
        function(&mut Txn::new(&self.core, &mut draft)).unwrap();
        self.core.commit(draft).unwrap();
    }

    fn write(&mut self, client: u8) {
        self.transact(|txn| txn.edit(NOTE, words(client)));
    }

    fn delete(&mut self) {
        self.transact(|txn| txn.delete(NOTE));
    }

    fn evict(&mut self) {
        self.core.change(Change::Evicted(NOTE.try_into().unwrap()));
    }

    /// Makes the queue stable, and receives the note. Returns the texts that are handed back.
    fn sync(&mut self, history: &mut History, delivery: Delivery) -> Vec<Vec<Blob>> {
        let mut update = Update::default();
        for entry in &self.core.state.queue {
            history.push((entry.stamp(), entry.body.writes()[0].clone()));
            update.runs = vec![(entry.run.id, entry.count)];
        }
        update.time = history.iter().map(|(stamp, _)| stamp.time).max().unwrap_or(0);
        if let Delivery::Writes = delivery {
            update.writes = history[self.received..].to_vec();
        } else {
            update.arrived.push(NOTE.try_into().unwrap());
            update.objects.push((NOTE.try_into().unwrap(), Arc::new(object_of(history, delivery))));
        }
        self.received = history.len();
        self.core.updated(0, Box::new(update));

        let mut losses = Vec::new();
        for output in self.core.queued_outputs() {
            if let Output::Event(Event::Lost { updates, .. }) = output {
                losses.push(updates);
            }
        }
        losses
    }
}

fn object_of(history: &History, delivery: Delivery) -> Object {
    let mut object = Object::default();
    for (stamp, write) in history {
        for op in &write.ops {
            object.apply(*stamp, op);
        }
    }
    if matches!(delivery, Delivery::Merged) && !object.text.is_empty() {
        let merged = yjs::merge(object.updates().map(|update| &*update.0)).unwrap();
        object.compact(object.text.len(), Some(Blob(merged.into())));
    }
    object
}

fn has_words_once(losses: &[Vec<Blob>]) -> bool {
    losses.len() == 1 && losses[0].iter().any(|update| update.0.windows(2).any(|bytes| bytes == b"hi"))
}

#[test]
fn unseen_words_are_handed_back_once_and_survive() {
    for delivery in [Delivery::Writes, Delivery::Whole, Delivery::Merged] {
        for before in ["empty", "written", "deleted"] {
            for is_sent in [false, true] {
                let (mut writer, mut deleter, history) = (Device::new(1), Device::new(2), &mut History::new());
                if before != "empty" {
                    writer.write(5);
                    writer.sync(history, delivery);
                    deleter.sync(history, delivery);
                }
                if before == "deleted" {
                    deleter.delete();
                    deleter.sync(history, delivery);
                    assert!(writer.sync(history, delivery).is_empty(), "the deleter had seen these words");
                }
                writer.write(6);
                if is_sent {
                    writer.sync(history, delivery);
                }
                deleter.delete();
                assert!(deleter.sync(history, delivery).is_empty());

                let losses = writer.sync(history, delivery);
                assert!(has_words_once(&losses), "{delivery:?}, {before}, {is_sent}: {losses:?}");
                assert!(writer.sync(history, Delivery::Merged).is_empty());
                assert!(writer.core.state.store.view(NOTE).has_text());
            }
        }
    }
}

#[test]
fn words_after_own_deletions_are_not_handed_back() {
    for (delivery, is_evicted) in [(Delivery::Writes, false), (Delivery::Merged, false), (Delivery::Merged, true)] {
        let mut writer = Device::new(1);
        for client in 5..8 {
            writer.delete();
            writer.write(client);
        }
        let history = &mut History::new();
        if is_evicted {
            writer.evict();
            assert!(writer.sync(history, Delivery::Writes).is_empty());
        }
        assert!(writer.sync(history, delivery).is_empty(), "{delivery:?}, {is_evicted}");
    }
}

#[test]
fn words_in_an_evicted_text_are_handed_back_once() {
    for is_sent in [false, true] {
        let (mut writer, mut deleter, history) = (Device::new(1), Device::new(2), &mut History::new());
        writer.write(5);
        if is_sent {
            writer.sync(history, Delivery::Writes);
        }
        writer.evict();
        deleter.delete();
        deleter.sync(history, Delivery::Writes);
        assert!(has_words_once(&writer.sync(history, Delivery::Merged)));

        writer.write(6);
        writer.evict();
        assert!(writer.sync(history, Delivery::Merged).is_empty());
    }
}

#[test]
fn deleting_a_map_leaves_nothing() {
    let (mut device, history) = (Device::new(1), &mut History::new());
    device.transact(|txn| txn.put(NOTE, Table::Map, "key", Some("1".into())));
    device.delete();
    device.sync(history, Delivery::Writes);
    assert!(device.core.state.store.get(NOTE).is_none());
}

#[test]
fn an_edit_after_the_deletion_of_an_empty_name_is_among_the_effects() {
    let device = Device::new(1);
    let mut draft = Draft::default();
    let mut txn = Txn::new(&device.core, &mut draft);
    txn.delete(NOTE).unwrap();
    txn.edit(NOTE, words(5)).unwrap();
    assert_eq!(draft.finish().unwrap()[0].effects(), [Effect::Delete, Effect::Edit(&words(5))]);
}
