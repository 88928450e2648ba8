//! The tags that entries have named lately, by hash.
//!
//! An entry's lookups end here, and so does its commit. A tag's last number is *merged* into the sorted table only when
//! the tag leaves, so a busy tag changes that table about twice a second.

use std::collections::VecDeque;
use std::ops::{Index, IndexMut};

use bytes::Bytes;
use flexlog_protocol::{Color, SeqNum, Tag};
use rustc_hash::FxHashMap;

use super::{Lasts, Miss};

/// Names a [`Known`] for as long as it has undo records.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Id(usize);

#[derive(Debug)]
pub(super) struct Known {
    pub(super) color: Color,
    pub(super) tag: Tag,
    pub(super) last: Option<SeqNum>,
    pub(super) committed: Option<SeqNum>,
    /// The number of its undo records.
    pub(super) records: usize,
    /// Whether the sorted table lacks `committed`.
    pub(super) is_unmerged: bool,
    is_queued: bool,
}

#[derive(Debug, Default)]
pub(super) struct Recent {
    ids: FxHashMap<Color, FxHashMap<Bytes, Id>>,
    slots: Vec<Known>,
    free: Vec<Id>,
    /// The tags to merge and evict, the oldest first. It has every tag that is unmerged or has no undo records.
    queue: VecDeque<Id>,
}

impl Index<Id> for Recent {
    type Output = Known;

    fn index(&self, id: Id) -> &Known {
        &self.slots[id.0]
    }
}

impl IndexMut<Id> for Recent {
    fn index_mut(&mut self, id: Id) -> &mut Known {
        &mut self.slots[id.0]
    }
}

impl Recent {
    fn find(&self, color: Color, tag: &[u8]) -> Option<Id> {
        self.ids.get(&color)?.get(tag).copied()
    }

    pub(super) fn get(&self, color: Color, tag: &[u8]) -> Option<&Known> {
        Some(&self[self.find(color, tag)?])
    }

    /// Finds a tag, or adds it from `lasts`.
    pub(super) fn load(&mut self, color: Color, tag: &Tag, lasts: &Lasts) -> Result<Id, Miss> {
        if let Some(id) = self.find(color, tag.as_bytes()) {
            return Ok(id);
        }
        let last = lasts.get(color, tag.as_bytes())?;
        let known = Known {
            color,
            tag: tag.detached(),
            last,
            committed: last,
            records: 0,
            is_unmerged: false,
            is_queued: false,
        };
        let id = self.free.pop().unwrap_or(Id(self.slots.len()));
        self.ids.entry(color).or_default().insert(known.tag.as_bytes().clone(), id);
        match self.slots.get_mut(id.0) {
            Some(slot) => *slot = known,
            None => self.slots.push(known),
        }
        self.enqueue(id);
        Ok(id)
    }

    /// Call it when a tag has lost an undo record.
    pub(super) fn enqueue(&mut self, id: Id) {
        if !std::mem::replace(&mut self[id].is_queued, true) {
            self.queue.push_back(id);
        }
    }

    pub(super) fn queued(&self) -> usize {
        self.queue.len()
    }

    /// Passes the oldest tag to `merge` if it needs that, and drops it unless it has undo records.
    pub(super) fn pop(&mut self, merge: impl FnOnce(&Known)) {
        let Some(id) = self.queue.pop_front() else { return };
        let known = &mut self.slots[id.0];
        known.is_queued = false;
        if std::mem::take(&mut known.is_unmerged) {
            merge(known);
        }
        if known.records == 0
            && let Some(ids) = self.ids.get_mut(&known.color)
        {
            ids.remove(known.tag.as_bytes());
            self.free.push(id);
            if ids.is_empty() {
                self.ids.remove(&known.color);
            }
            if self.ids.is_empty() {
                *self = Self::default();
            }
        }
    }

    /// Returns whether the color had any.
    pub(super) fn drop_color(&mut self, color: Color) -> bool {
        let Some(ids) = self.ids.remove(&color) else { return false };
        self.queue.retain(|id| self.slots[id.0].color != color);
        self.free.extend(ids.into_values());
        true
    }
}
