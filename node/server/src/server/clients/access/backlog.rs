//! Bounds the memory of the requests that wait for rate limits.
//!
//! A connection that is not read stalls all its colors. So its lanes may exceed their own bound, and hold a client's
//! whole windows, while its principal stays within [`PRINCIPAL_BYTES`].

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::sync::Arc;

use flexlog_protocol::api::Request;
use rustc_hash::FxHashMap;

use super::delayed::Authorized;
use crate::access::lanes::Lanes;

/// The total size of one principal's full connections on a thread, above which they are not read.
const PRINCIPAL_BYTES: u64 = 256 << 20;
/// The growth of a backlog between two searches for abandoned appends.
const PURGE_BYTES: u64 = 8 << 20;

type Size = Cell<u64>;

/// The sizes of a thread's full connections, each with its principal.
#[derive(Default)]
pub(super) struct Backlogs(RefCell<Vec<(Arc<str>, Weak<Size>)>>);

impl Backlogs {
    fn register(&self, principal: &Arc<str>) -> Rc<Size> {
        let size = Rc::default();
        let mut sizes = self.0.borrow_mut();
        sizes.retain(|(_, size)| size.strong_count() > 0);
        sizes.push((Arc::clone(principal), Rc::downgrade(&size)));
        size
    }

    fn is_exhausted(&self, principal: &str) -> bool {
        let sizes = self.0.borrow();
        let own = sizes.iter().filter(|(owner, _)| **owner == *principal).filter_map(|(_, size)| size.upgrade());
        own.map(|size| size.get()).sum::<u64>() > PRINCIPAL_BYTES
    }
}

/// The accounting of one connection's lanes.
#[derive(Default)]
pub(super) struct Backlog {
    /// Registered while the lanes are full.
    size: Option<Rc<Size>>,
    /// The smallest size since the last purge.
    smallest: u64,
}

impl Backlog {
    /// Records the size of the lanes. Returns whether their connection may be read.
    pub(super) fn update(&mut self, lanes: &mut Lanes<Authorized>, all: &Backlogs, principal: &Arc<str>) -> bool {
        self.smallest = self.smallest.min(lanes.bytes());
        if lanes.bytes() > self.smallest + PURGE_BYTES {
            purge(lanes);
            self.smallest = lanes.bytes();
        }
        if !lanes.is_full() {
            self.size = None;
            return true;
        }
        self.size.get_or_insert_with(|| all.register(principal)).set(lanes.bytes());
        !all.is_exhausted(principal)
    }
}

/// Drops the appends below their session's low mark. Their client has timed out, and has reported an unknown outcome.
fn purge(lanes: &mut Lanes<Authorized>) {
    let mut low_marks = FxHashMap::default();
    lanes.retain_newest_first(|waiting| {
        let Request::Append(request) = &waiting.request else { return true };
        let low = low_marks.entry((request.shard, request.session)).or_insert(request.low);
        request.appends.iter().any(|append| append.token().seq >= *low)
    });
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use flexlog_protocol::api::AppendRequest;
    use flexlog_protocol::{Append, Color, Epoch, Lsn, Record, SessionId, ShardId, Token};

    use super::*;
    use crate::access::buckets::{Buckets, Cost, Demand, Kind};

    /// Queues up to 1000 appends of 1 MiB from a client that abandons all but its last `window`. Returns how many were
    /// read.
    fn flood(all: &Backlogs, principal: &str, window: u64) -> (usize, Backlog) {
        let mut lanes = Lanes::default();
        let mut backlog = Backlog::default();
        let cost = Cost { records: 1, bytes: 1 << 20 };
        let demand = Demand { principal: principal.into(), color: None, cost, kind: Kind::Write };
        let read = (1..=1000).take_while(|&seq| {
            let (shard, session) = (ShardId(1), SessionId { epoch: Epoch(1), lsn: Lsn(1) });
            let append = Append::new(Token { shard, session, seq }, Color(1), None, vec![Record::new("x").unwrap()]);
            let appends = vec![Arc::new(append.unwrap())];
            let low = seq.saturating_sub(window) + 1;
            let request = Request::Append(Arc::new(AppendRequest { shard, session, low, members: vec![], appends }));
            lanes.push(&mut Buckets::default(), Duration::ZERO, &demand, Authorized::new(request, None));
            let may_read = backlog.update(&mut lanes, all, &demand.principal);
            assert!(lanes.bytes() >> 20 >= seq.min(window), "an open append was dropped");
            may_read
        });
        (read.count(), backlog)
    }

    #[test]
    fn a_principals_connections_share_one_bound() {
        let all = Backlogs::default();
        let first = flood(&all, "ann", 1000);
        assert_eq!([first.0, flood(&all, "ann", 1000).0, flood(&all, "bob", 1000).0], [255, 7, 255]);
        drop(first);
        assert_eq!(flood(&all, "ann", 1000).0, 255);
    }

    #[test]
    fn abandoned_appends_do_not_accumulate() {
        assert_eq!(flood(&Backlogs::default(), "ann", 32).0, 1000);
    }
}
