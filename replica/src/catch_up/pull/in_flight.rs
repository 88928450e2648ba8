//! Keeps pulls from being repeated while their answers are on the way. Each repeat would send the append again, and a
//! slow link would fill with copies.

use std::collections::{BTreeMap, VecDeque};

use flexlog_protocol::peer::PeerMessage;
use flexlog_protocol::{ReplicaId, Time, Token};
use rustc_hash::FxHashSet;

use super::RETRY_MICROS;
use crate::io::Io;

/// How often the timeout for a silent peer doubles.
const MAX_DOUBLINGS: u32 = 3;

/// The unanswered pulls, by peer.
#[derive(Debug, Default)]
pub(crate) struct InFlight(BTreeMap<ReplicaId, Pulls>);

#[derive(Debug, Default)]
struct Pulls {
    /// In the order in which they were sent.
    queue: VecDeque<Token>,
    tokens: FxHashSet<Token>,
    /// The time of the first pull or of the latest answer.
    since: Time,
    doublings: u32,
}

impl InFlight {
    /// Sends a pull, unless its answer is still expected. Only the peer notices a lost answer, so silence ends that.
    pub(crate) fn pull(&mut self, peer: ReplicaId, token: Token, io: &mut Io) {
        let new = |doublings| Pulls { since: io.now, doublings, ..Pulls::default() };
        let pulls = self.0.entry(peer).or_insert_with(|| new(0));
        if pulls.since.after(RETRY_MICROS << pulls.doublings) <= io.now {
            *pulls = new((pulls.doublings + 1).min(MAX_DOUBLINGS));
        }
        if pulls.tokens.insert(token) {
            pulls.queue.push_back(token);
            io.send_peer(peer, PeerMessage::Pull { token });
        }
    }

    /// A peer mostly answers in order, so earlier pulls count as lost.
    pub(crate) fn on_answer(&mut self, peer: ReplicaId, token: Token, now: Time) {
        let Some(pulls) = self.0.get_mut(&peer) else { return };
        pulls.since = now;
        while pulls.tokens.contains(&token)
            && let Some(first) = pulls.queue.pop_front()
        {
            pulls.tokens.remove(&first);
        }
        if pulls.queue.is_empty() {
            self.forget(peer);
        }
    }

    pub(super) fn forget(&mut self, peer: ReplicaId) {
        self.0.remove(&peer);
    }
}
