//! The store's part of a refill: which ranges can go from files to files, and the jobs that write them.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use flexlog_protocol::media::{Background, Device, StoreError};
use flexlog_protocol::refill::{Chunks, CopyRange, REFILL_WINDOW, RefillStore};
use flexlog_protocol::{Lsn, SeqNum};
use tracing::warn;

use super::ReplicaStore;
use crate::offload::Outcome;
use crate::ssd::{NextStep, SsdError, Tier};

/// Records of the area that are at most this many numbers apart count as one range, since each range costs a request.
const MAX_GAP: u64 = 1024;

#[derive(Debug)]
enum Job {
    Write(Bytes),
    Publish,
    Forget,
}

/// The learner's jobs.
#[derive(Debug, Default)]
pub(super) struct Refill {
    jobs: VecDeque<Job>,
    pub(super) is_running: bool,
    /// A job of this pass has failed.
    has_given_up: Arc<AtomicBool>,
}

impl<D: Device> ReplicaStore<D> {
    /// Parts of `ranges` in which the area has no record.
    fn outside_area(&self, ranges: impl Iterator<Item = CopyRange>) -> Vec<CopyRange> {
        let mut outside = Vec::new();
        for (color, from, upto) in ranges.filter(|(_, from, upto)| from < upto) {
            let mut start = from;
            for (number, _) in self.index.range(color, from, upto) {
                if start == from || number.to_raw() - start.to_raw() > MAX_GAP {
                    outside.push((color, start, number));
                }
                start = number.above();
            }
            outside.push((color, start, upto));
        }
        outside.retain(|(_, from, upto)| from < upto);
        outside
    }

    /// Starts the next job of a refill. No other job may be running.
    pub(super) fn start_refill_job(&mut self) -> Option<Background> {
        let (refill, offload) = (&mut self.refill, self.offload.as_mut()?);
        // After a crash, truncated entries must not give these numbers to other records.
        if self.truncations.last().is_some_and(|truncation| truncation.address >= self.log.durable()) {
            return None;
        }
        let committed = self.committed;
        let is_installed = || offload.tier.chunk_writer().snapshot.is_some_and(|snapshot| snapshot <= committed);
        let job = refill.jobs.pop_front().or_else(|| is_installed().then_some(Job::Forget))?;
        refill.is_running = true;
        let (tier, has_given_up) = (offload.tier.clone(), refill.has_given_up.clone());
        Some(offload.start_other(move || {
            let mut writer = tier.chunk_writer();
            let result = match job {
                Job::Write(_) if has_given_up.load(Ordering::Relaxed) => Ok(()),
                Job::Write(chunk) => writer.write(&tier, &chunk, committed),
                Job::Publish => writer.publish(&tier),
                Job::Forget => {
                    writer.forget(&tier);
                    Ok(())
                }
            };
            match result {
                Ok(()) => {}
                Err(error @ SsdError::Failed { .. }) => return Outcome::Failed(error.to_string()),
                Err(error) => {
                    warn!(%error, "cannot write the files of a refill: the remaining records are copied by number");
                    has_given_up.store(true, Ordering::Relaxed);
                }
            }
            // New files may need a merge.
            Outcome::Maintained { bytes: 0, next: NextStep::AfterPause }
        }))
    }
}

impl<D: Device> RefillStore for ReplicaStore<D> {
    fn chunks(&self, ranges: &[CopyRange]) -> Chunks {
        let Some(offload) = &self.offload else { return Box::new(std::iter::empty()) };
        let in_files = |&(color, from, upto): &CopyRange| {
            let first_live = self.index.trim_point(color).map_or(SeqNum::MIN, SeqNum::above);
            Some((color, from.max(first_live), upto.min(offload.tier.highest(color)?.above())))
        };
        // A record leaves the index only after the catalog has its file.
        let wanted = self.outside_area(ranges.iter().filter_map(in_files));
        offload.tier.chunks(&wanted)
    }

    fn missing(&self, ranges: &[CopyRange]) -> Vec<CopyRange> {
        self.offload.as_ref().map_or_else(|| ranges.to_vec(), |offload| offload.tier.chunk_writer().missing(ranges))
    }

    fn begin_pass(&mut self, upto: Lsn, missing: &[CopyRange]) -> Vec<CopyRange> {
        debug_assert_eq!(self.backlog(), 0);
        let Some(offload) = &self.offload else { return Vec::new() };
        offload.tier.chunk_writer().snapshot = Some(upto);
        self.refill.has_given_up.store(false, Ordering::Relaxed);
        // What an interrupted copy has left in the area would be stored twice.
        self.outside_area(missing.iter().copied())
    }

    fn add_chunk(&mut self, chunk: Bytes) -> Result<bool, StoreError> {
        if self.refill.jobs.len() >= REFILL_WINDOW || self.refill.has_given_up.load(Ordering::Relaxed) {
            return Ok(false);
        }
        if Tier::is_newer_chunk(&chunk) {
            warn!("a refill has records in a newer format: the remaining records are copied by number");
            return Ok(false);
        }
        self.refill.jobs.push_back(Job::Write(chunk));
        Ok(true)
    }

    fn end_pass(&mut self) {
        self.refill.jobs.push_back(Job::Publish);
    }

    fn backlog(&self) -> usize {
        self.refill.jobs.len() + usize::from(self.refill.is_running)
    }
}
