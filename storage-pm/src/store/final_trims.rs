//! Drops the trim points of forgotten colors, which would otherwise fill the memory and every checkpoint.
//!
//! A trim up to [`SeqNum::MAX`] is *final*. It is needed only while a segment or an SSD file has numbers of its color:
//! without it, recovery would bring those records back or report them as lost.

use flexlog_protocol::SeqNum;
use flexlog_protocol::media::Device;
use rustc_hash::FxHashSet;

use super::ReplicaStore;

impl<D: Device> ReplicaStore<D> {
    pub(super) fn drop_final_trims(&mut self) {
        let finals = self.index.trims().filter(|(_, upto)| *upto == SeqNum::MAX);
        let mut unused: FxHashSet<_> = finals.map(|(color, _)| color).collect();
        // Records that are moving are listed neither in their segment nor in a file.
        if unused.is_empty() || self.is_moving() || self.index.has_trimmed_tags() || self.refill.is_running {
            return;
        }
        for color in self.log.segments.colors() {
            unused.remove(&color);
        }
        if let Some(offload) = &mut self.offload {
            unused.retain(|color| offload.tier.highest(*color).is_none());
            offload.remove_colors(&unused);
        }
        self.index.remove_colors(&unused);
    }
}
