//! The most recent stable writes, from which a returning cache gets what it has missed instead of whole objects.
//!
//! The cache's vector suggests which writes it lacks. They are sent only if the object without them would have a hash
//! that the cache has named, so neither aliases nor forgotten writes can make the result wrong.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use crate::object::Fingerprint;
use crate::{Dot, Name, Op, Stamp, Vector, Write};

/// The memory that recent writes may take.
const MAX_BYTES: usize = 64 << 20;
/// The overhead of a write.
const WRITE_OVERHEAD_BYTES: usize = 256;

/// A write, with its object's fingerprint before and after it.
#[derive(Debug)]
pub(super) struct RecentWrite {
    pub(super) dot: Dot,
    pub(super) stamp: Stamp,
    pub(super) write: Arc<Write>,
    pub(super) before: Fingerprint,
    pub(super) after: Fingerprint,
}

#[derive(Debug, Default)]
pub(super) struct Recent {
    /// Each name's writes, with their serial numbers.
    by_name: BTreeMap<Name, VecDeque<(u64, RecentWrite)>>,
    /// The name and cost of each write, the oldest first.
    order: VecDeque<(Name, usize)>,
    dropped: u64,
    bytes: usize,
}

impl Recent {
    pub(super) fn push(&mut self, step: RecentWrite) {
        let name = step.write.name.clone();
        let cost = WRITE_OVERHEAD_BYTES + step.write.size();
        let serial = self.dropped + self.order.len() as u64;
        self.by_name.entry(name.clone()).or_insert_with(|| VecDeque::with_capacity(1)).push_back((serial, step));
        self.order.push_back((name, cost));
        self.bytes += cost;
        while self.bytes > MAX_BYTES
            && let Some((name, cost)) = self.order.pop_front()
        {
            if let Some(steps) = self.by_name.get_mut(&name) {
                steps.pop_front_if(|(serial, _)| *serial == self.dropped);
                if steps.is_empty() {
                    self.by_name.remove(&name);
                } else if steps.len() < steps.capacity() / 4 {
                    // Otherwise each name that was once busy would keep its memory for as long as it is written.
                    steps.shrink_to(2 * steps.len());
                }
            }
            self.dropped += 1;
            self.bytes -= cost;
        }
    }

    /// Makes caches that have missed a write to this name fetch the whole object.
    pub(super) fn forget(&mut self, name: &Name) {
        self.by_name.remove(name);
    }

    /// The writes that a cache with this vector lacks, if it has the object that they apply to. Removes that object's
    /// hash from `hashes`. Gives up if the writes are larger than `limit`.
    pub(super) fn missed(
        &self,
        name: &Name,
        seen: &Vector,
        hashes: &mut BTreeSet<[u8; 8]>,
        limit: usize,
    ) -> Option<Vec<(Stamp, Arc<Write>)>> {
        let steps = self.by_name.get(name)?.iter().map(|(_, step)| step);
        let mut steps = steps.skip_while(|step| seen.has(step.dot)).peekable();
        let mut expected = steps.peek()?.before;
        let mut missed = Vec::new();
        let mut bytes = 0;
        for step in steps {
            if !seen.has(step.dot) {
                bytes += step.write.size();
                if bytes > limit {
                    return None;
                }
                missed.push((step.stamp, step.write.clone()));
                continue;
            }
            // The cache's last site applied this concurrent write earlier than this site did.
            expected.counter = expected.counter.wrapping_add(step.after.counter.wrapping_sub(step.before.counter));
            expected.digest = expected.digest.wrapping_add(step.after.digest.wrapping_sub(step.before.digest));
            for op in &step.write.ops {
                match op {
                    Op::Raise(to) => expected.max = expected.max.max(Some(*to)),
                    Op::Assign(_) => expected.register = expected.register.max(Some(step.stamp)),
                    _ => {}
                }
            }
        }
        hashes.remove(&expected.hash(name).to_le_bytes()).then_some(missed)
    }
}
