//! Removes records from within a color: the log's part of compaction by key.

use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use flexlog_protocol::SeqNum;
use flexlog_protocol::api::{Answer, Request};
use flexlog_protocol::holes::MAX_REMOVED_RANGES;

use crate::core::moves::ColorLocation;
use crate::error::{CallError, ReadError, TrimError};
use crate::log::Log;

/// What a color's shards know of the numbers that have no record any more.
#[derive(Default)]
struct Gone {
    extents: Vec<Range<SeqNum>>,
    trimmed_holes: Vec<Range<SeqNum>>,
    tag_trimmed: Vec<Range<SeqNum>>,
}

/// Merges the ranges of each epoch.
fn by_epoch(ranges: Vec<Range<SeqNum>>) -> Vec<RangeInclusive<SeqNum>> {
    let mut merged = BTreeMap::new();
    for Range { start, end } in ranges {
        let known = merged.entry(start.epoch()).or_insert(start..end);
        *known = start.min(known.start)..end.max(known.end);
    }
    merged.into_values().filter_map(|extent| Some(extent.start..=extent.end.below()?)).collect()
}

impl Log {
    /// Turns the records in `ranges` into holes, for good. The ranges are ascending, disjoint, below the tail, and each
    /// within one epoch. They may contain holes. The last numbers of tags stay as they are.
    ///
    /// # Errors
    /// [`TrimError`]. Some records may be removed. Retrying is safe.
    #[doc(hidden)]
    pub async fn remove_records(&self, ranges: &[Range<SeqNum>]) -> Result<(), TrimError> {
        let Some(upto) = ranges.iter().filter_map(|numbers| numbers.end.below()).max() else { return Ok(()) };
        // A member would wait for later numbers, and remove records that the caller has never seen.
        self.require_below_tail(upto).await?;
        // The appends of the shard wait while its members apply a request, so keep each short.
        for some in ranges.chunks(MAX_REMOVED_RANGES / 4) {
            let removed = self.following(|location| self.remove_at(location, some));
            removed.await.map_err(|error| self.trim_error(error, upto))?;
        }
        Ok(())
    }

    async fn remove_at(&self, location: Arc<ColorLocation>, ranges: &[Range<SeqNum>]) -> Result<(), CallError> {
        let color = location.color;
        let request = |id| Request::Remove { id, color, ranges: ranges.to_vec() };
        for answer in self.ask_all(&location, self.handle().deadline(), request).await {
            let Answer::Noted { .. } = answer? else { return Err(CallError::Unexpected) };
        }
        Ok(())
    }

    /// For each epoch, its lowest and highest removed record, until both are trimmed. It reflects
    /// every removal that an earlier read has shown.
    ///
    /// # Errors
    /// [`ReadError`].
    #[doc(hidden)]
    pub async fn removed_extents(&self) -> Result<Vec<RangeInclusive<SeqNum>>, ReadError> {
        Ok(by_epoch(self.gone().await?.extents))
    }

    /// Like [`Log::removed_extents`], but wide enough for records that are trimmed by their tags too. Both ends of a
    /// range have or had a record.
    ///
    /// # Errors
    /// [`ReadError`].
    #[doc(hidden)]
    pub async fn hidden_extents(&self) -> Result<Vec<RangeInclusive<SeqNum>>, ReadError> {
        let Gone { extents, tag_trimmed, .. } = self.gone().await?;
        Ok(by_epoch([extents, tag_trimmed].concat()))
    }

    /// Whether these numbers, which end at the trim point, are known to have had no record when they were trimmed.
    ///
    /// # Errors
    /// [`ReadError`].
    #[doc(hidden)]
    pub async fn were_holes(&self, mut numbers: Range<SeqNum>) -> Result<bool, ReadError> {
        let mut holes = self.gone().await?.trimmed_holes;
        holes.sort_unstable_by_key(|hole| hole.start);
        for hole in holes {
            if hole.contains(&numbers.start) {
                numbers.start = hole.end;
            }
        }
        Ok(numbers.is_empty())
    }

    async fn gone(&self) -> Result<Gone, ReadError> {
        let gone = self.following(|location| self.gone_at(location)).await;
        gone.map_err(|error| self.read_error(error, "the extents of the removed records"))
    }

    async fn gone_at(&self, location: Arc<ColorLocation>) -> Result<Gone, CallError> {
        let color = location.color;
        let mut gone = Gone::default();
        for answer in
            self.ask_all(&location, self.handle().deadline(), |id| Request::RemovedExtents { id, color }).await
        {
            match answer {
                Ok(Answer::RemovedExtents { extents, trimmed_holes, tag_trimmed, .. }) => {
                    gone.tag_trimmed.extend(tag_trimmed);
                    gone.extents.extend(extents);
                    gone.trimmed_holes.extend(trimmed_holes);
                }
                other => return Err(CallError::of(other)),
            }
        }
        Ok(gone)
    }
}
