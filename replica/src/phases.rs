//! The phases of colors that are imported, moved away or dropped. The leader validates each change; a member only
//! records it.

use flexlog_protocol::transfer::{Phase, PhaseChange};
use flexlog_protocol::{Color, Lsn};
use imbl::OrdMap;

/// The phase of each color that is being imported, moved away or dropped.
#[derive(Debug, Default)]
pub(crate) struct Phases {
    committed: OrdMap<Color, PhaseChange>,
    /// The changes of uncommitted entries, in log order.
    uncommitted: Vec<(Lsn, PhaseChange)>,
}

impl Phases {
    pub(crate) fn restore(committed: impl IntoIterator<Item = PhaseChange>) -> Self {
        Self {
            committed: committed.into_iter().map(|change| (change.color, change)).collect(),
            uncommitted: Vec::new(),
        }
    }

    /// The committed changes of the colors that are not open, sorted by color.
    pub(crate) fn list(&self) -> Vec<PhaseChange> {
        self.committed.values().copied().collect()
    }

    /// The committed change of a color that is not open.
    pub(crate) fn get(&self, color: Color) -> Option<PhaseChange> {
        self.committed.get(&color).copied()
    }

    /// The phases as of the commit. The copy shares their memory, so it takes constant time.
    pub(crate) fn freeze(&self) -> Self {
        Self { committed: self.committed.clone(), uncommitted: Vec::new() }
    }

    /// The phase of `color` as of the commit.
    pub(crate) fn committed(&self, color: Color) -> Phase {
        self.committed.get(&color).map_or(Phase::Open, |change| change.phase)
    }

    /// The phase of `color` as of the last entry.
    pub(crate) fn newest(&self, color: Color) -> Phase {
        let uncommitted = self.uncommitted.iter().rfind(|(_, change)| change.color == color);
        uncommitted.map_or_else(|| self.committed(color), |(_, change)| change.phase)
    }

    /// Whether a color is open as of the last entry.
    pub(crate) fn is_open(&self, color: Color) -> bool {
        self.newest(color) == Phase::Open
    }

    pub(crate) fn append(&mut self, lsn: Lsn, change: PhaseChange) {
        self.uncommitted.push((lsn, change));
    }

    pub(crate) fn truncate(&mut self, upto: Lsn) {
        self.uncommitted.retain(|(lsn, _)| *lsn <= upto);
    }

    pub(crate) fn commit(&mut self, upto: Lsn) {
        for (_, change) in self.uncommitted.extract_if(.., |(lsn, _)| *lsn <= upto) {
            if change.is_forget() || change.phase == Phase::Open {
                self.committed.remove(&change.color);
            } else {
                self.committed.insert(change.color, change);
            }
        }
    }
}
