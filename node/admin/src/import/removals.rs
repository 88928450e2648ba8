//! Keeps removed records out of an import (I26), and rebuilds their extents.
//!
//! A record may be removed at the source after it was copied, so each pass first removes those from the copy. The
//! lowest and the highest removed record of each epoch are imported as empty ones, and removed again. Kafka's offsets
//! depend on them, and on the first and last record of an epoch that is trimmed by tags. Those are imported as empty
//! ones with a tag that is trimmed beyond them.

use std::ops::Range;

use flexlog_protocol::holes::{Compacted, MAX_REMOVED_RANGES, epoch_extent};
use flexlog_protocol::transfer::ColorImage;
use flexlog_protocol::{Record, SeqNum};

use super::Import;
use crate::Error;
use crate::snapshot::{Records, off_thread};

/// For each epoch of a narrow color, the numbers from its first record to its last.
pub(crate) fn epoch_extents(image: &ColorImage, compacted: &Compacted) -> Vec<Range<SeqNum>> {
    let mut holes = compacted.holes.clone();
    for hole in &image.holes {
        holes.insert(hole.first..hole.end());
    }
    image.epochs.iter().filter_map(|end| epoch_extent(*end, image.trim, &holes)).collect()
}

/// Invisible records for the edges of the epochs that a trim of a tag has reached.
fn stand_ins(image: &ColorImage, compacted: &Compacted) -> Result<Records, Error> {
    let Some(highest) = image.tags.iter().filter(|state| state.trim.is_some()).max_by_key(|state| state.trim) else {
        return Ok(Records::new());
    };
    let record =
        Record::with_tags("", vec![highest.tag.clone()]).map_err(|error| Error::Impossible(error.to_string()))?;
    let edges = epoch_extents(image, compacted).into_iter().flat_map(|extent| [Some(extent.start), extent.end.below()]);
    Ok(edges.filter(|edge| *edge <= highest.trim).flatten().map(|edge| (edge, record.clone())).collect())
}

impl Import {
    /// Removes the imported records that are holes of `source`. Later pushes must have none of them.
    pub(crate) async fn copy_removals(&mut self, image: &ColorImage, source: &Compacted) -> Result<(), Error> {
        if !self.parts.iter().any(|part| part.is_finished) {
            self.stand_ins = stand_ins(image, source)?.into();
        }
        let edges = source.extents.iter().flat_map(|extent| [Some(extent.start), extent.end.below()]);
        self.edges = edges.flatten().collect();
        let known = std::mem::replace(&mut self.excluded, source.holes.clone());
        if source.extents.is_empty() || self.parts.iter().all(|part| part.end == SeqNum::MIN) {
            return Ok(());
        }
        self.flush().await?;
        let holes = source.holes.clone();
        let new = off_thread(move || holes.difference(&known)).await?;
        for part in &self.parts {
            let mut from = SeqNum::MIN;
            while !part.is_finished && from < part.end {
                let ranges: Vec<_> = (new.overlapping(from..part.end).take(MAX_REMOVED_RANGES))
                    .map(|run| run.start..run.end.min(part.end))
                    .collect();
                let Some(last) = ranges.last() else { break };
                from = last.end;
                self.cluster.client().remove_imported(part.shard, self.info.color, ranges).await?;
            }
        }
        Ok(())
    }

    /// Pushes records, and the edges of extents below the last of them.
    pub(super) async fn push_with_edges(&mut self, mut records: Records) -> Result<(), Error> {
        let last = records.last().map(|(last, _)| *last);
        while let Some((edge, record)) = self.stand_ins.pop_front_if(|(edge, _)| Some(*edge) <= last) {
            if let Err(at) = records.binary_search_by_key(&edge, |(number, _)| *number) {
                records.insert(at, (edge, record));
            }
        }
        while let Some(edge) = self.edges.pop_front_if(|edge| records.last().is_some_and(|(last, _)| *edge < *last)) {
            let later = records.split_off(records.partition_point(|(number, _)| *number < edge));
            self.push(std::mem::replace(&mut records, later)).await?;
            self.push_edge(edge).await?;
        }
        self.push(records).await
    }

    pub(super) async fn push_edge(&mut self, edge: SeqNum) -> Result<(), Error> {
        let part = &self.parts[self.part_of(edge)];
        if part.is_finished || edge < part.end {
            return Ok(());
        }
        let shard = part.shard;
        let empty = Record::new("").map_err(|error| Error::Impossible(error.to_string()))?;
        self.push(vec![(edge, empty)]).await?;
        self.flush().await?;
        let ranges = std::iter::once(edge..edge.above()).collect();
        Ok(self.cluster.client().remove_imported(shard, self.info.color, ranges).await?)
    }
}
