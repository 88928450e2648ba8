//! Records that are gone though their color was not trimmed: void, or trimmed under all of their tags.
//!
//! They keep no segment, and do not move to SSD files. Until their segment is given up they can be read, since a member that
//! catches up may still have to ask for them; readers are not shown them, whichever members have them.

use flexlog_protocol::media::Device;
#[cfg(doc)]
use flexlog_protocol::media::LogStore;
use flexlog_protocol::{Assign, Body, Color, SeqNum, Tag};

use super::Store;
use crate::offload::Moved;

/// What is gone.
#[derive(Clone, Debug)]
pub(super) enum Gone {
    /// See [`LogStore::trim_tag`].
    Tag { color: Color, tag: Tag, upto: SeqNum },
    /// See [`LogStore::void`].
    Void { color: Color, first: SeqNum, count: u32 },
}

impl<D: Device> Store<D> {
    /// Takes in what is gone and durable. What is left out of a file must not come back when a crash takes back what said so.
    pub(super) fn settle_gone(&mut self) {
        let durable = self.log.durable();
        while let Some((_, gone)) = self.going.pop_front_if(|(address, _)| *address <= durable) {
            match gone {
                Gone::Tag { color, tag, upto } => {
                    self.since.trims += u64::from(self.index.trim_tag(color, &tag, upto));
                }
                Gone::Void { color, first, count } => {
                    self.index.void(color, first, count);
                    self.since.trims += 1;
                }
            }
        }
    }

    /// Forgets where the gone records of a segment are: it has no others.
    pub(super) fn forget_gone(&mut self, gone: &[Moved]) {
        for &Moved { color, number, loc } in gone {
            debug_assert!(loc.is_gone(), "{color}/{number} is in a segment that is given up");
            self.index.forget(color, number, loc);
        }
    }

    /// Which of the `Assign`s number appends that may be gone one day without a trim; nothing where none does.
    #[inline]
    pub(super) fn marked_assigns(&self, body: &Body) -> Vec<bool> {
        match body {
            Body::Assign(assigns) if !self.marked.is_empty() => {
                let is_marked = |assign: &Assign| assign.each().any(|(token, _)| self.marked.contains_key(&token));
                assigns.iter().map(is_marked).collect()
            }
            _ => Vec::new(),
        }
    }
}
