//! Drops the trim points of forgotten colors, which would otherwise fill the memory and every checkpoint.
//!
//! A trim up to [`SeqNum::MAX`](flexlog_protocol::SeqNum::MAX) is *final*. It is needed only while a segment or an SSD
//! file has numbers of its color: without it, recovery would bring those records back or report them as lost. Each
//! checkpoint starts a pass over the final trims, which continues in steps.

use flexlog_protocol::media::Device;
use flexlog_protocol::{Color, limit};
use rustc_hash::FxHashSet;

use super::ReplicaStore;

/// The final trims that one step looks at.
const FINALS_PER_STEP: usize = 512;

impl<D: Device> ReplicaStore<D> {
    /// Continues the pass, or starts one if `starts` is set.
    pub(super) fn drop_final_trims(&mut self, starts: bool) {
        let from = self.next_final.take().or(starts.then_some(Color(0)));
        let Some(from) = from.filter(|_| !self.refill.is_running) else { return };
        let mut finals = self.index.trims.finals_from(from);
        let mut unused = FxHashSet::from_iter(finals.by_ref().take(limit!(FINALS_PER_STEP)));
        self.next_final = finals.next();
        drop(finals);
        // Records that are moving are listed neither in their segment nor in a file.
        let moving = self.finished_move.as_ref().map(|finished| &finished.batch);
        let moving = moving.or(self.planned_move.as_ref().map(|planned| &planned.batch));
        let moving = moving.or_else(|| self.offload.as_ref()?.running_batch());
        let moving = moving.into_iter().flat_map(|batch| &batch.source_spans).map(|(_, spans)| spans);
        for spans in self.log.segments.spans().chain(moving) {
            unused.retain(|color| !spans.has(*color));
        }
        if let Some(offload) = &mut self.offload {
            unused.retain(|color| offload.tier.highest(*color).is_none());
            offload.remove_colors(&unused);
        }
        unused.into_iter().for_each(|color| self.index.forget_trim(color));
    }
}
