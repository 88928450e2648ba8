//! The replica's outputs to clients, peers, the leader and the store, and its outstanding writes.

use std::ops::Range;

use flexlog_protocol::api::{Answer, AppendRefusal, Failure, RequestId};
use flexlog_protocol::fast_path::Reporting;
use flexlog_protocol::media::Query;
use flexlog_protocol::peer::{LeaderEnvelope, PeerMessage, ToLeader};
use flexlog_protocol::{Color, Incarnation, ReplicaId, SeqNum, ShardId, Tag, Time, Token, limit};
use rustc_hash::FxHashSet;

use crate::Output;
use crate::budget::Budget;
use crate::color::Colors;
use crate::message::{ConnId, CopyPurpose, Fetch, FetchId, Persist};
use crate::writes::{Write, Writes};

/// The id of a tail request that no query waits for: it only makes the leader watch the color.
pub(crate) const NO_QUERY: u64 = 0;
/// The maximum number of colors in [`Io::watched`]. For any further color the leader is asked repeatedly.
const MAX_WATCHED: usize = 4096;

/// The connection and id of a client's request, which together address its answer.
pub(crate) type Caller = (ConnId, RequestId);
/// The maximum number of records, and of bytes, that a read returns.
pub(crate) type Limit = (usize, usize);

/// The state of the newest leader's seal. Older leaders are ignored (I9).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Seal {
    #[default]
    Unsealed,
    /// The fence is being written, or was recovered from the store. The leader has no report from this process.
    Sealing(Incarnation),
    /// The fence is durable and reported.
    Following(Incarnation),
}

impl Seal {
    pub(crate) fn newest(self) -> Option<Incarnation> {
        match self {
            Self::Unsealed => None,
            Self::Sealing(leader) | Self::Following(leader) => Some(leader),
        }
    }

    pub(crate) fn leader(self) -> Option<Incarnation> {
        if let Self::Following(leader) = self { Some(leader) } else { None }
    }
}

/// The context that every component needs for a step.
#[derive(Debug, Default)]
pub(crate) struct Io {
    pub(crate) id: ReplicaId,
    pub(crate) shard: ShardId,
    /// The time and the outputs of the current step.
    pub(crate) now: Time,
    pub(crate) out: Vec<Output>,
    pub(crate) seal: Seal,
    /// Wide colors that the leader was asked to watch, and whose stable mark it has not sent yet.
    pub(crate) watched: FxHashSet<Color>,
    pub(crate) writes: Writes,
    /// `None` if the fast path is not enabled.
    pub(crate) budget: Option<Budget>,
    /// `None` until the current leader has shown that it supports the fast path. Appends are then synced at once.
    pub(crate) reporting: Option<Reporting>,
    /// The newest leader that has asked for digests with times, and whether the leader of the seal has.
    pub(crate) leader_with_times: Option<Incarnation>,
    pub(crate) compares_times: bool,
    /// The reason why writes have stopped. The replica keeps its role and leader, and still serves settled records.
    stopped: Option<String>,
    last_fetch: u64,
    last_copy: u64,
}

impl Io {
    pub(crate) fn new(id: ReplicaId, shard: ShardId, fence: Option<Incarnation>) -> Self {
        Self { id, shard, seal: fence.map_or(Seal::Unsealed, Seal::Sealing), ..Self::default() }
    }

    pub(crate) fn answer(&mut self, to: ConnId, answer: Answer) {
        self.out.push(Output::Answer { to, answer });
    }

    pub(crate) fn fail(&mut self, (to, id): Caller, why: Failure) {
        self.answer(to, Answer::failed(id, why));
    }

    pub(crate) fn refuse(&mut self, to: ConnId, token: Token, why: AppendRefusal) {
        self.answer(to, Answer::AppendRefused { token, member: self.id, why });
    }

    /// The failure that a replica outside the view returns.
    pub(crate) fn catching_up(&self) -> Failure {
        Failure::NotReady(format!("replica {} catches up with its shard", self.id))
    }

    pub(crate) fn send_peer(&mut self, to: ReplicaId, message: PeerMessage) {
        self.out.push(Output::ToPeer { to, message });
    }

    /// Returns whether there is a leader to send to.
    pub(crate) fn send_leader(&mut self, message: ToLeader) -> bool {
        let Seal::Following(leader) = self.seal else { return false };
        self.out.push(Output::ToLeader(LeaderEnvelope { leader, message }));
        true
    }

    /// Asks the leader to watch a wide color and send its stable mark, unless it has sent one already.
    pub(crate) fn watch(&mut self, colors: &Colors, color: Color) {
        if !color.is_wide() || colors.stable(color) > SeqNum::MIN || self.watched.contains(&color) {
            return;
        }
        if self.send_leader(ToLeader::TailAsk { ask: NO_QUERY, color }) && self.watched.len() < limit!(MAX_WATCHED) {
            self.watched.insert(color);
        }
    }

    pub(crate) fn persist(&mut self, what: Persist) {
        let is_urgent = !matches!(what, Persist::Stage(_));
        self.persist_with(what, is_urgent);
    }

    /// On the fast path, a write that is not urgent shares the sync of a later one.
    pub(crate) fn persist_with(&mut self, what: Persist, is_urgent: bool) {
        let write = match &what {
            Persist::Stage(append) => Write::Stage(append.token()),
            Persist::Entry(entry) => Write::Entry(entry.lsn),
            Persist::Fence(incarnation) => Write::Fence(*incarnation),
            Persist::Copy { .. } => Write::Copy,
            Persist::Truncate { .. } | Persist::Repair { .. } | Persist::Commit(_) => Write::Other,
            Persist::Checkpoint { upto, .. } => Write::Checkpoint(*upto),
        };
        if self.reporting.is_some() && !is_urgent {
            self.writes.push_deferred(self.now, write);
        } else {
            self.writes.push_urgent(write);
        }
        self.out.push(Output::Persist(what));
    }

    pub(crate) fn drop_staged(&mut self, tokens: Vec<Token>) {
        if !tokens.is_empty() {
            self.out.push(Output::DropStaged(tokens));
        }
    }

    pub(crate) fn fetch(&mut self, color: Color, tag: Option<Tag>, range: Range<SeqNum>, limit: Limit) -> FetchId {
        self.start_fetch(Query::new(color, range).limit(limit.0, limit.1), tag, false)
    }

    /// Like [`Io::fetch`], for a subscription.
    pub(crate) fn scan(&mut self, color: Color, tag: Option<Tag>, range: Range<SeqNum>, limit: Limit) -> FetchId {
        let id = self.next_fetch();
        let query = Query::new(color, range).limit(limit.0, limit.1);
        self.out.push(Output::Scan(Fetch { id, query, tag, is_backward: false }));
        id
    }

    /// Reads the last record below `end`.
    pub(crate) fn fetch_prev(&mut self, color: Color, tag: Option<Tag>, end: SeqNum) -> FetchId {
        self.start_fetch(Query::new(color, SeqNum::MIN..end), tag, true)
    }

    fn start_fetch(&mut self, query: Query<'static>, tag: Option<Tag>, is_backward: bool) -> FetchId {
        let id = self.next_fetch();
        self.out.push(Output::Fetch(Fetch { id, query, tag, is_backward }));
        id
    }

    pub(crate) fn next_fetch(&mut self) -> FetchId {
        self.last_fetch += 1;
        self.newest_fetch()
    }

    pub(crate) fn newest_fetch(&self) -> FetchId {
        FetchId(self.last_fetch)
    }

    pub(crate) fn next_copy(&mut self, purpose: CopyPurpose) -> u64 {
        self.last_copy += 1;
        purpose.id(self.last_copy)
    }

    pub(crate) fn start_ids_after(&mut self, id: u64) {
        self.last_copy = id;
        self.last_fetch = id;
    }

    pub(crate) fn stop(&mut self, why: String) {
        if !self.is_stopped() {
            self.stopped = Some(why.clone());
            self.out.push(Output::Stopped(why));
        }
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.stopped.is_some()
    }

    pub(crate) fn stop_reason(&self) -> Option<String> {
        self.stopped.clone()
    }
}
