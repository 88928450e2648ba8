//! Decides when appends reach the members. They are held, in order, while a store is about to free space (records are
//! moving to SSD files, or a checkpoint is due), or might not take them all. An append that only some members stored
//! could neither be numbered nor move to SSD files.
//!
//! `room` and `sure_bytes` are the minimums over the members' stores.

use std::collections::VecDeque;
use std::sync::Arc;

use flexlog_protocol::api::AppendRequest;
use flexlog_protocol::media::Room;
use flexlog_protocol::{Append, mark};
use flexlog_replica::ConnId;

/// The most bytes of appends held while a store frees space. The excess is dispatched, and may be refused temporarily.
const MAX_HELD_BYTES: usize = 64 << 20;
/// Upper bounds on the bytes that a store adds to an append, and to each of its records.
const APPEND_OVERHEAD: usize = 256;
const RECORD_OVERHEAD: usize = 16;
/// The most held appends whose bytes are validated. A wrong count lasts, so it is found when they drain.
const MAX_VALIDATED: usize = 32;

/// The appends that have not reached the stores.
#[derive(Default)]
pub(crate) struct Admission {
    /// Appends held until there is space, oldest first, and their total bytes.
    held: VecDeque<(ConnId, Arc<AppendRequest>)>,
    held_bytes: usize,
    /// Bytes of admitted appends that may not have reached the stores yet.
    admitted_bytes: usize,
}

impl Admission {
    /// Returns whether the request is to be dispatched now. Otherwise it is held.
    #[inline]
    pub(crate) fn admit_or_hold(
        &mut self,
        from: ConnId,
        request: &Arc<AppendRequest>,
        room: Room,
        sure_bytes: u64,
    ) -> bool {
        let bytes = bytes_of(request);
        // Held appends go first, so that a session's appends stay in order.
        if room == Room::Soon || self.is_holding() || !self.fits(bytes, sure_bytes) {
            mark!("appends wait for space");
            self.held_bytes += bytes;
            self.held.push_back((from, Arc::clone(request)));
            return false;
        }
        self.admitted_bytes += bytes;
        true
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

    pub(crate) fn is_overfull(&self) -> bool {
        self.held_bytes > MAX_HELD_BYTES
    }

    #[inline]
    fn fits(&self, bytes: usize, sure_bytes: u64) -> bool {
        (self.admitted_bytes + bytes) as u64 <= sure_bytes
    }

    /// Admits as many held appends as fit before the stores are checked again, and at least one. While a store is still
    /// freeing space, members refuse them, so only the excess over [`MAX_HELD_BYTES`] is admitted.
    pub(crate) fn release(&mut self, room: Room, sure_bytes: u64) -> Vec<(ConnId, Arc<AppendRequest>)> {
        let mut released = Vec::new();
        while let Some((from, mut request)) = self.held.pop_front() {
            let is_last = room == Room::Enough && !self.fits(bytes_of(&request), sure_bytes);
            if is_last {
                let (now, later) = self.split(&request, sure_bytes, released.is_empty());
                if let Some(later) = later {
                    mark!("a request is split");
                    self.held.push_front((from, later));
                }
                if now.appends.is_empty() {
                    break;
                }
                request = now;
            }
            let bytes = bytes_of(&request);
            self.held_bytes -= bytes;
            self.admitted_bytes += bytes;
            released.push((from, request));
            if is_last || room == Room::Soon && !self.is_overfull() {
                break;
            }
        }
        released
    }

    /// Splits a request into the appends that fit now and the rest. With `at_least_one`, the first append always counts
    /// as fitting.
    fn split(
        &self,
        request: &AppendRequest,
        sure_bytes: u64,
        at_least_one: bool,
    ) -> (Arc<AppendRequest>, Option<Arc<AppendRequest>>) {
        let mut count = 0;
        let mut bytes = 0;
        for append in &request.appends {
            bytes += stored_bytes(append);
            if !(self.fits(bytes, sure_bytes) || at_least_one && count == 0) {
                break;
            }
            count += 1;
        }
        let part = |appends: &[Arc<Append>]| {
            let AppendRequest { shard, session, low, members, .. } = request.clone();
            Arc::new(AppendRequest { shard, session, low, members, appends: appends.to_vec() })
        };
        let (now, later) = request.appends.split_at(count);
        (part(now), Some(later).filter(|later| !later.is_empty()).map(part))
    }

    pub(crate) fn validate(&self) -> Result<(), &'static str> {
        let appends = || self.held.iter().flat_map(|(_, request)| &request.appends);
        let is_small = self.held.len() <= MAX_VALIDATED && appends().nth(MAX_VALIDATED).is_none();
        if is_small && self.held_bytes != appends().map(|append| stored_bytes(append)).sum::<usize>() {
            return Err("`held_bytes` counts the held appends");
        }
        Ok(())
    }
}

fn bytes_of(request: &AppendRequest) -> usize {
    request.appends.iter().map(|append| stored_bytes(append)).sum()
}

/// An upper bound on the bytes that a store writes for an append.
fn stored_bytes(append: &Append) -> usize {
    append.stored_len() + APPEND_OVERHEAD + append.records().len() * RECORD_OVERHEAD
}

#[cfg(test)]
mod tests {
    use flexlog_protocol::{Color, Record, Token};

    use super::*;

    fn request(seqs: &[u64], record: &Record) -> Arc<AppendRequest> {
        let Token { shard, session, .. } = Token::default();
        let append = |&seq| Append::new(Token { shard, session, seq }, Color(1), None, vec![record.clone()]).unwrap();
        let appends = seqs.iter().map(append).map(Arc::new).collect();
        Arc::new(AppendRequest { shard, session, low: 1, members: Vec::new(), appends })
    }

    fn release(admission: &mut Admission, room: Room, sure_bytes: u64) -> Vec<u64> {
        let released = admission.release(room, sure_bytes);
        assert_eq!(admission.validate(), Ok(()));
        released.iter().flat_map(|(_, request)| &request.appends).map(|append| append.token().seq).collect()
    }

    #[test]
    fn held_appends_are_released_in_order_as_far_as_they_fit() {
        let record = Record::new("a").unwrap();
        let one = bytes_of(&request(&[1], &record)) as u64;
        for (room, fitting, count) in
            [(Room::Enough, 0, 1), (Room::Enough, 2, 2), (Room::Enough, 3, 3), (Room::None, 0, 4)]
        {
            let mut admission = Admission::default();
            let mut offer =
                |seqs, sure| admission.admit_or_hold(ConnId(1), &request(seqs, &record), Room::Enough, sure);
            assert!(offer(&[1], 2 * one));
            assert!(!offer(&[2, 3], 2 * one), "the first append has not reached the stores");
            assert!(!offer(&[4, 5], u64::MAX), "it must not overtake");
            admission.on_stored();
            assert_eq!(release(&mut admission, room, fitting * one), [2, 3, 4, 5][..count]);
            assert_eq!(release(&mut admission, room, u64::MAX), [2, 3, 4, 5][count..]);
        }
    }

    #[test]
    fn only_the_excess_is_released_while_space_is_being_freed() {
        let record = Record::new(vec![0; MAX_HELD_BYTES / 128]).unwrap();
        let mut admission = Admission::default();
        for seq in 1..=128 {
            assert!(!admission.is_overfull());
            assert!(!admission.admit_or_hold(ConnId(1), &request(&[seq], &record), Room::Soon, u64::MAX));
        }
        assert!(admission.is_overfull());
        assert_eq!(release(&mut admission, Room::Soon, u64::MAX), [1]);
    }

    #[test]
    fn a_wrong_count_of_held_bytes_is_caught() {
        assert!(Admission { held_bytes: 1, ..Admission::default() }.validate().is_err());
    }
}
