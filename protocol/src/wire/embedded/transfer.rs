//! An import's placement as two conditions. Stores and the digests of appends have it in that form too.

use crate::transfer::Placement;
use crate::{Condition, Extended, Guard};

impl Placement {
    /// Encodes the placement as a guard.
    #[must_use]
    pub fn to_guard(self) -> Guard {
        Guard::Extended(Extended::All(vec![Condition::Tail(self.after), Condition::Tail(self.first)]))
    }

    /// Decodes the placement from a guard, if it carries one.
    #[must_use]
    pub fn of(guard: &Guard) -> Option<Self> {
        let [Condition::Tail(after), Condition::Tail(first)] = *guard.conditions() else { return None };
        Some(Self { after, first })
    }
}
