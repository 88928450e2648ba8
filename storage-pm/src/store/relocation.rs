//! Relocates staged appends to the head of the log, so that they do not pin segments that are otherwise empty.
//!
//! A staged append is numbered only when every member has it. If it pinned its segment until then, members with
//! different staged appends could each lack the space for those of the others, forever.
//!
//! Relocation is the first step of a checkpoint, which then frees the old segment. It writes an ordinary `Staged`
//! entry. Recovery keeps the last such entry of a token, so a crash at any point leaves the append staged once.

use flexlog_protocol::media::{Device, StoreError};
use flexlog_protocol::{Lsn, mark};
use tracing::error;

use super::{ReplicaStore, StagedAt};
use crate::codec::{self, ONE_ASSIGN_ENTRY};
use crate::layout::{ENTRY_HEADER, Kind};
use crate::segments::Span;

impl<D: Device> ReplicaStore<D> {
    /// Bytes of the head segment that relocation leaves for the checkpoint and for log entries.
    pub(super) fn relocation_margin(&self) -> u64 {
        (self.policy.checkpoint_bytes() + self.staged.len() * ONE_ASSIGN_ENTRY) as u64 + self.log.segment_bytes() / 16
    }

    /// A segment that a checkpoint up to `upto` would free by relocation. There is none unless space is short.
    pub(super) fn relocatable(&self, upto: Lsn) -> Option<usize> {
        if self.staged.len() == 0 || !self.is_short_of_space() {
            return None;
        }
        let space = self.log.head_bytes_left().checked_sub(self.relocation_margin())?;
        let has_records = |color, span: Span| self.index.any(color, span.low, span.high);
        self.log.segments.drained(self.log.head(), upto, has_records).find(|slot| {
            let segment = self.log.segments.get(*slot);
            !segment.has_unreadable_record && (1..=space).contains(&u64::from(segment.staged_bytes))
        })
    }

    /// Relocates the staged appends of every [relocatable](Self::relocatable) segment.
    pub(super) fn relocate_staged(&mut self, upto: Lsn) -> Result<(), StoreError> {
        while let Some(slot) = self.relocatable(upto) {
            mark!("staged appends are relocated");
            self.relocate_from(slot)?;
        }
        Ok(())
    }

    fn relocate_from(&mut self, slot: usize) -> Result<(), StoreError> {
        let in_slot = self.staged.iter().filter(|(_, staged)| self.log.slot_of(staged.entry) == slot);
        let mut appends: Vec<_> = in_slot.map(|(token, staged)| (token, *staged)).collect();
        appends.sort_unstable_by_key(|(_, staged)| staged.entry);
        for (token, old) in appends {
            let Ok(Some(append)) = self.load_staged(token, old.entry) else {
                error!(area = self.log.what, %token, "a staged append cannot be read: its segment stays in use");
                self.log.segments.get_mut(slot).has_unreadable_record = true;
                break;
            };
            let body_len = codec::staged_len(&append);
            self.log.ensure_space_in_reserve(ENTRY_HEADER + body_len)?;
            codec::put_staged_head(self.log.begin(), &append);
            let entry = self.log.finish_with(Kind::Staged, ENTRY_HEADER + body_len, append.records())?;
            self.staged.remove(token);
            self.note_dropped(token, old);
            self.note_staged(token, StagedAt::new(entry, old.color, old.records, body_len));
        }
        Ok(())
    }
}
