//! Keeps removed records out of an import (I26), and rebuilds their extents.
//!
//! A record may be removed at the source after it was copied, so each pass first removes those from the copy. The
//! lowest and the highest removed record of each epoch are imported as empty ones, and removed again.

use flexlog_protocol::holes::{Compacted, MAX_REMOVED_RANGES};
use flexlog_protocol::{Record, SeqNum};

use super::Import;
use crate::Error;
use crate::snapshot::{Records, off_thread};

impl Import {
    /// Removes the imported records that are holes of `source`. Later pushes must have none of them.
    pub(crate) async fn copy_removals(&mut self, source: &Compacted) -> Result<(), Error> {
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
