//! Decides when appends reach the members. They are held while a store is about to free space (records are moving to
//! SSD files, or a checkpoint is due), or might not take them all: an append that only some members stored could
//! neither be numbered nor move to SSD files. They are also held while the next sync has enough to write, so that it
//! does not take long.
//!
//! Held appends keep their order within a session. Among sessions they are released by fair queuing: each gets the same
//! number of bytes, so a light writer does not wait behind a heavy one.

use std::collections::BTreeMap;
use std::sync::Arc;

use flexlog_protocol::api::AppendRequest;
use flexlog_protocol::media::Room;
use flexlog_protocol::{Append, SessionId, limit, mark};
use flexlog_replica::ConnId;

/// The most bytes of held appends. The excess is dispatched, and may be refused temporarily.
const MAX_HELD_BYTES: usize = 64 << 20;
/// The connections that have held appends share this many bytes. One that has more than its share is not read.
const SHARED_BYTES: usize = 16 << 20;
/// A session's turn covers about this many bytes.
const TURN_BYTES: usize = 64 << 10;
/// A request of at most this size need not wait for the next sync, unless its session does.
const SMALL_BYTES: usize = 16 << 10;
/// Upper bounds on the bytes that a store adds to an append, and to each of its records.
const APPEND_OVERHEAD: usize = 256;
const RECORD_OVERHEAD: usize = 16;
/// The most held appends whose bytes are validated. A wrong count lasts, so it is found when they drain.
const MAX_VALIDATED: usize = 32;

/// What the members' stores can take now: the minimum over all of them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Capacity {
    pub(crate) room: Room,
    /// The bytes that certainly fit.
    pub(crate) sure_bytes: u64,
    /// The bytes that the next sync may still write, and the same for small requests.
    pub(crate) sync_bytes: u64,
    pub(crate) small_sync_bytes: u64,
}

/// The appends that have not reached the stores.
#[derive(Default)]
pub(crate) struct Admission {
    /// The held requests by their finish tags, and then by arrival. A tag is the number of bytes that each session would
    /// have been granted by then, if all were served at once.
    held: BTreeMap<(u64, u64), (ConnId, Arc<AppendRequest>)>,
    /// The key of each session's last held request.
    last_keys: BTreeMap<SessionId, (u64, u64)>,
    /// The tag of the request that was released last.
    current_tag: u64,
    arrivals: u64,
    held_bytes: usize,
    bytes_by_conn: BTreeMap<ConnId, usize>,
    /// Bytes of admitted appends that may not have reached the stores yet.
    admitted_bytes: usize,
}

impl Admission {
    /// Returns whether the request is to be dispatched now. Otherwise it is held.
    #[inline]
    pub(crate) fn admit_or_hold(&mut self, from: ConnId, request: &Arc<AppendRequest>, capacity: Capacity) -> bool {
        let bytes = bytes_of(&request.appends);
        let has_turn = if bytes <= limit!(SMALL_BYTES) {
            self.fits(bytes, capacity.small_sync_bytes) && !self.holds(request.session)
        } else {
            self.fits(bytes, capacity.sync_bytes) && !self.is_holding()
        };
        if capacity.room == Room::Soon || !self.fits(bytes, capacity.sure_bytes) {
            mark!("appends wait for space");
        } else if has_turn {
            self.admitted_bytes += bytes;
            return true;
        } else {
            mark!("appends wait for their turn");
        }
        self.hold(from, request);
        false
    }

    fn hold(&mut self, from: ConnId, request: &AppendRequest) {
        let mut tag = self.last_keys.get(&request.session).map_or(0, |(tag, _)| *tag).max(self.current_tag);
        let mut rest = &request.appends[..];
        while !rest.is_empty() {
            let (turn, later) = rest.split_at(count_within(rest, limit!(TURN_BYTES) as u64).max(1));
            let bytes = bytes_of(turn);
            tag += bytes as u64;
            self.arrivals += 1;
            self.held.insert((tag, self.arrivals), (from, part_of(request, turn)));
            self.last_keys.insert(request.session, (tag, self.arrivals));
            self.held_bytes += bytes;
            *self.bytes_by_conn.entry(from).or_default() += bytes;
            rest = later;
        }
    }

    /// Notes that all admitted appends have reached the stores.
    #[inline]
    pub(crate) fn on_stored(&mut self) {
        self.admitted_bytes = 0;
    }

    #[inline]
    pub(crate) fn is_holding(&self) -> bool {
        !self.held.is_empty()
    }

    #[inline]
    pub(crate) fn holds(&self, session: SessionId) -> bool {
        self.last_keys.contains_key(&session)
    }

    pub(crate) fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    pub(crate) fn is_overfull(&self) -> bool {
        self.held_bytes > MAX_HELD_BYTES
    }

    pub(crate) fn exceeds_share(&self, conn: ConnId) -> bool {
        self.bytes_by_conn.get(&conn).is_some_and(|bytes| *bytes > SHARED_BYTES / self.bytes_by_conn.len())
    }

    #[inline]
    fn fits(&self, bytes: usize, limit: u64) -> bool {
        (self.admitted_bytes + bytes) as u64 <= limit
    }

    /// Admits held appends until the next sync has enough, or the stores must be checked again. While a store is still
    /// freeing space, members refuse them, so only the excess over [`MAX_HELD_BYTES`] is admitted.
    pub(crate) fn release(&mut self, capacity: Capacity) -> Vec<(ConnId, Arc<AppendRequest>)> {
        let mut released = Vec::new();
        while self.is_overfull() || self.may_release(capacity) {
            let Some((key, (from, mut request))) = self.held.pop_first() else { break };
            let is_last = capacity.room == Room::Enough && !self.fits(bytes_of(&request.appends), capacity.sure_bytes);
            let mut count = request.appends.len();
            if is_last {
                let left = capacity.sure_bytes.saturating_sub(self.admitted_bytes as u64);
                count = count_within(&request.appends, left).max(usize::from(released.is_empty()));
            }
            if count < request.appends.len() {
                mark!("a request is split");
                let (now, later) = request.appends.split_at(count);
                self.held.insert(key, (from, part_of(&request, later)));
                request = part_of(&request, now);
            } else if self.last_keys.get(&request.session) == Some(&key) {
                self.last_keys.remove(&request.session);
            }
            if count > 0 {
                self.current_tag = key.0;
                self.count_released(from, bytes_of(&request.appends));
                released.push((from, request));
            }
            if is_last {
                break;
            }
        }
        released
    }

    fn may_release(&self, capacity: Capacity) -> bool {
        match capacity.room {
            Room::Enough => (self.admitted_bytes as u64) < capacity.sync_bytes,
            Room::Soon => false,
            // They are all refused.
            Room::None => true,
        }
    }

    fn count_released(&mut self, from: ConnId, bytes: usize) {
        self.held_bytes -= bytes;
        self.admitted_bytes += bytes;
        match self.bytes_by_conn.get_mut(&from) {
            Some(held) if *held > bytes => *held -= bytes,
            _ => _ = self.bytes_by_conn.remove(&from),
        }
    }

    pub(crate) fn validate(&self) -> Result<(), &'static str> {
        let appends = || self.held.values().flat_map(|(_, request)| &request.appends);
        let is_small = self.held.len() <= MAX_VALIDATED && appends().nth(MAX_VALIDATED).is_none();
        if is_small && self.held_bytes != appends().map(|append| stored_bytes(append)).sum::<usize>() {
            return Err("`held_bytes` counts the held appends");
        }
        if !self.is_holding() && (!self.last_keys.is_empty() || !self.bytes_by_conn.is_empty()) {
            return Err("only sessions and connections with held appends are listed");
        }
        Ok(())
    }
}

fn part_of(request: &AppendRequest, appends: &[Arc<Append>]) -> Arc<AppendRequest> {
    let AppendRequest { shard, session, low, .. } = *request;
    Arc::new(AppendRequest { shard, session, low, members: request.members.clone(), appends: appends.to_vec() })
}

/// How many of the first appends have at most `limit` bytes together.
fn count_within(appends: &[Arc<Append>], limit: u64) -> usize {
    let mut bytes = 0;
    let is_within = |append: &&Arc<Append>| {
        bytes += stored_bytes(append) as u64;
        bytes <= limit
    };
    appends.iter().take_while(is_within).count()
}

fn bytes_of(appends: &[Arc<Append>]) -> usize {
    appends.iter().map(|append| stored_bytes(append)).sum()
}

/// An upper bound on the bytes that a store writes for an append.
pub(crate) fn stored_bytes(append: &Append) -> usize {
    append.stored_len() + APPEND_OVERHEAD + append.records().len() * RECORD_OVERHEAD
}

#[cfg(test)]
mod tests {
    use flexlog_protocol::{Color, Lsn, Record, Token};

    use super::*;

    const FREE: Capacity =
        Capacity { room: Room::Enough, sure_bytes: u64::MAX, sync_bytes: u64::MAX, small_sync_bytes: u64::MAX };
    const SYNCING: Capacity = Capacity { sync_bytes: 0, small_sync_bytes: 0, ..FREE };

    fn request(session: u64, seqs: impl IntoIterator<Item = u64>, bytes: usize) -> Arc<AppendRequest> {
        let shard = Token::default().shard;
        let session = SessionId { lsn: Lsn(session), ..SessionId::default() };
        let record = Record::new(vec![0; bytes]).unwrap();
        let append = |seq| Append::new(Token { shard, session, seq }, Color(1), None, vec![record.clone()]).unwrap();
        let appends = seqs.into_iter().map(append).map(Arc::new).collect();
        Arc::new(AppendRequest { shard, session, low: 1, members: Vec::new(), appends })
    }

    fn release(admission: &mut Admission, capacity: Capacity) -> Vec<u64> {
        let released = admission.release(capacity);
        assert_eq!(admission.validate(), Ok(()));
        released.iter().flat_map(|(_, request)| &request.appends).map(|append| append.token().seq).collect()
    }

    #[test]
    fn held_appends_are_released_in_order_as_far_as_they_fit() {
        let one = bytes_of(&request(1, [1], 1).appends) as u64;
        for (room, fitting, count) in
            [(Room::Enough, 0, 1), (Room::Enough, 2, 2), (Room::Enough, 3, 3), (Room::None, 0, 4)]
        {
            let mut admission = Admission::default();
            let mut offer = |seqs, sure_bytes| {
                admission.admit_or_hold(ConnId(1), &request(1, seqs, 1), Capacity { sure_bytes, ..FREE })
            };
            assert!(offer(1..2, 2 * one));
            assert!(!offer(2..4, 2 * one), "the first append has not reached the stores");
            assert!(!offer(4..6, u64::MAX), "it must not overtake");
            admission.on_stored();
            let capacity = Capacity { room, sure_bytes: fitting * one, ..FREE };
            assert_eq!(release(&mut admission, capacity), [2, 3, 4, 5][..count]);
            assert_eq!(release(&mut admission, Capacity { room, ..FREE }), [2, 3, 4, 5][count..]);
        }
    }

    #[test]
    fn only_the_excess_is_released_while_space_is_being_freed() {
        let freeing = Capacity { room: Room::Soon, ..FREE };
        let mut admission = Admission::default();
        for seq in 1..=128 {
            assert!(!admission.is_overfull());
            assert!(!admission.admit_or_hold(ConnId(1), &request(1, [seq], MAX_HELD_BYTES / 128), freeing));
        }
        assert!(admission.is_overfull());
        assert_eq!(release(&mut admission, freeing), [1]);
    }

    #[test]
    fn sessions_get_equal_bytes_and_a_sync_no_more_than_its_limit() {
        let mut admission = Admission::default();
        assert!(!admission.admit_or_hold(ConnId(1), &request(1, 1..100, 200_000), SYNCING));
        assert!(!admission.admit_or_hold(ConnId(2), &request(2, 101..200, 90_000), SYNCING));
        assert_eq!(release(&mut admission, SYNCING), [0; 0]);
        let next_sync = Capacity { sync_bytes: 700_000, ..FREE };
        assert_eq!(release(&mut admission, next_sync), [101, 102, 1, 103, 104, 2]);

        // A latecomer has no claim to what the others got before it.
        admission.on_stored();
        assert!(!admission.admit_or_hold(ConnId(3), &request(3, 201..300, 200_000), next_sync));
        assert_eq!(release(&mut admission, next_sync), [105, 106, 3, 201, 107, 108]);
    }

    #[test]
    fn a_small_append_passes_those_of_other_sessions_but_not_of_its_own() {
        let mut admission = Admission::default();
        let full = Capacity { sync_bytes: 0, ..FREE };
        assert!(!admission.admit_or_hold(ConnId(1), &request(1, 1..9, 100_000), full));
        assert!(admission.admit_or_hold(ConnId(2), &request(2, [1], 100), full));
        assert!(!admission.admit_or_hold(ConnId(3), &request(1, [9], 100), full));
    }

    #[test]
    fn only_connections_above_their_share_are_not_read() {
        let mut admission = Admission::default();
        admission.admit_or_hold(ConnId(1), &request(1, 1..=10, 1 << 20), SYNCING);
        assert!(!admission.exceeds_share(ConnId(1)));
        admission.admit_or_hold(ConnId(2), &request(2, [1], 1 << 20), SYNCING);
        assert_eq!([1, 2, 3].map(|conn| admission.exceeds_share(ConnId(conn))), [true, false, false]);
    }

    #[test]
    fn a_wrong_count_of_held_bytes_is_caught() {
        assert!(Admission { held_bytes: 1, ..Admission::default() }.validate().is_err());
    }
}
