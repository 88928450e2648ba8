//! The features that older programs cannot handle, and what a cluster needs before it uses each.

use flexlog_protocol::wire::VERSION as EXTENDED_WIRE_VERSION;

use crate::nodes::ROOT;
use crate::operations::Tree;

/// The first release that supports each level of finalization, from level 1 on. A release adds at most one level.
const RELEASES: [&str; 4] = ["0.1.2", "0.1.2", "0.1.2", "0.1.3"];

/// The level to which this program finalizes a cluster.
pub const LEVEL: u32 = RELEASES.len() as u32;

/// Something that a cluster may use only if all its processes support it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Feature {
    /// Backups, restores, moves, and the metadata's optional fields. An older member would lose its link to its shard.
    ShardCommands,
    /// Records with headers or more than 8 tags.
    ExtendedRecords,
    /// An older process would not carry them across a move.
    Labels,
    /// The removal of the tombstones of deleted colors.
    Forgetting,
    /// Compressed SSD files.
    Compression,
    /// Tags in a journal instead of the checkpoint.
    TagJournal,
    /// An older member would take a released tag for one without records.
    TagRelease,
    /// Telling the appends of clones apart by their timestamps.
    TimeComparison,
    /// The removal of single records. An older member would stop at a hole among settled numbers.
    Compaction,
    /// An older command could not restore them after a rollback.
    CompressedBackups,
    /// The state tags of Kafka producers, and transactions. An older member would keep a slot for each batch, and an
    /// older gateway or cleaner would take open records for committed ones.
    ProducerStates,
}

/// What a feature needs. Only [`Gate::Finalized`] takes new features: the others end a rollback unasked.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Gate {
    /// An operator has finalized the cluster to this level.
    Finalized(u32),
    /// All reachable processes have this version of the wire protocol.
    Wire(u32),
    /// The metadata has [`CHANGES_FORMAT`](crate::record::CHANGES_FORMAT), which the first use sets.
    ChangesFormat,
    /// The metadata has [`FORGETTING_FORMAT`](crate::record::FORGETTING_FORMAT), which the first use sets.
    ForgettingFormat,
}

impl Feature {
    fn row(self) -> (Gate, &'static str) {
        match self {
            Self::ShardCommands => (Gate::ChangesFormat, "commands to shards"),
            Self::ExtendedRecords => (Gate::Wire(EXTENDED_WIRE_VERSION), "headers and more than 8 tags"),
            Self::Labels => (Gate::Wire(EXTENDED_WIRE_VERSION), "labels"),
            Self::Forgetting => (Gate::ForgettingFormat, "forgetting deleted colors"),
            Self::Compression => (Gate::Finalized(1), "compression"),
            Self::TagJournal => (Gate::Finalized(2), "the tag journal"),
            Self::TagRelease => (Gate::Finalized(2), "releasing tags"),
            Self::TimeComparison => (Gate::Finalized(2), "comparing timestamps"),
            Self::Compaction => (Gate::Finalized(3), "compaction"),
            Self::CompressedBackups => (Gate::Finalized(4), "compressed backups"),
            Self::ProducerStates => (Gate::Finalized(4), "the states of Kafka producers"),
        }
    }

    /// What it needs.
    #[must_use]
    pub fn gate(self) -> Gate {
        self.row().0
    }

    /// Its name in messages.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.row().1
    }

    /// Whether finalizing to `level` turns it on.
    #[must_use]
    pub fn is_in_level(self, level: u32) -> bool {
        matches!(self.gate(), Gate::Finalized(needed) if needed <= level)
    }
}

/// The oldest release that may run in a cluster of this level; `None` if that is not finalized.
#[must_use]
pub fn oldest_release(level: u32) -> Option<&'static str> {
    RELEASES.into_iter().take(level as usize).next_back()
}

impl Tree {
    /// The level to which the cluster is finalized, or 0.
    #[doc(hidden)]
    #[must_use]
    pub fn finalized_level(&self) -> u32 {
        // Level 1 has only the flag.
        self.position(ROOT).map_or(0, |root| root.finalized_level().max(root.is_finalized().into()))
    }

    /// Whether finalizing has turned a feature on.
    #[doc(hidden)]
    #[must_use]
    pub fn is_finalized_for(&self, feature: Feature) -> bool {
        feature.is_in_level(self.finalized_level())
    }
}

#[cfg(test)]
mod tests {
    use super::Feature::{Compaction, CompressedBackups, Compression, TagJournal, TagRelease, TimeComparison};
    use super::*;

    #[test]
    fn features_keep_their_released_levels() {
        for (feature, level) in [
            (Compression, 1),
            (TagJournal, 2),
            (TagRelease, 2),
            (TimeComparison, 2),
            (Compaction, 3),
            (CompressedBackups, 4),
        ] {
            assert_eq!((0..=LEVEL).find(|level| feature.is_in_level(*level)), Some(level), "{feature:?}");
        }
        assert_eq!([0, 1, 3, 4].map(oldest_release), [None, Some("0.1.2"), Some("0.1.2"), Some("0.1.3")]);
    }

    #[test]
    fn each_release_after_0_1_2_adds_at_most_one_level() {
        assert!(RELEASES[2..].windows(2).all(|pair| pair[0] != pair[1]), "{RELEASES:?}");
    }
}
