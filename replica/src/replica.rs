//! The member itself: its state, how it starts, and which part handles what.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use flexlog_protocol::api::{RequestId, SpentTags};
use flexlog_protocol::media::{Recovered, Room};
use flexlog_protocol::peer::{LeaderEnvelope, Staged, ToLeaf};
use flexlog_protocol::{
    Body, Color, Entry, Guard, Incarnation, Lsn, Marks, ReplicaId, SeqNum, SessionId, ShardId, Time, Token, View,
    ViewNumber, limits,
};
use rustc_hash::{FxHashMap, FxHashSet};
use uuid::Uuid;

use crate::checkpoint;
use crate::color::ColorState;
use crate::deciding::{Decisions, Noting, Waiting};
use crate::following::Origin;
use crate::learning::{CopyAsk, Learning};
use crate::log::ShardLog;
use crate::message::{ConnId, FetchId, Input, Output, Persist, RestoreError, Summary};
use crate::readers::{Ask, Readers};
use crate::repair::{Kept, Repair};
use crate::session::{Refused, Session, Slot, SlotState};
use crate::tags::Tags;
use crate::turns::Turns;

/// One opening of a store has so many names, as a power of two: more than it can use.
const NAMES_BITS: u32 = 40;

/// A write that is not durable yet.
#[derive(Debug)]
pub(crate) enum Pending {
    Stage(Token),
    Entry(Lsn),
    Fence(Incarnation),
    Copy,
    Checkpoint(Lsn),
    /// Nobody waits for it.
    Other,
}

/// What a fetch is for.
#[derive(Debug)]
pub(crate) enum FetchFor {
    Ask {
        ask: Ask,
        number: SeqNum,
        again: bool,
    },
    /// What only the store can tell, below `upto`.
    Search {
        ask: Ask,
        upto: SeqNum,
    },
    Subscription {
        from: ConnId,
        id: RequestId,
        upto: SeqNum,
    },
    /// For a learner.
    Copy {
        to: ReplicaId,
        copy: u64,
        color: Color,
        from: SeqNum,
        upto: SeqNum,
    },
    /// For a member that lacks an append which is numbered here.
    Pull {
        to: ReplicaId,
        token: Token,
        color: Color,
        records: u32,
        condition: Option<Guard>,
    },
}

impl FetchFor {
    /// The client that gets what is read.
    pub(crate) fn client(&self) -> Option<ConnId> {
        match self {
            Self::Ask { ask, .. } | Self::Search { ask, .. } => Some(ask.from),
            Self::Subscription { from, .. } => Some(*from),
            Self::Copy { .. } | Self::Pull { .. } => None,
        }
    }
}

/// One member of one shard.
#[derive(Debug)]
pub struct Replica {
    pub(crate) id: ReplicaId,
    pub(crate) shard: ShardId,
    /// The newest incarnation that asked for a seal; nothing older is heeded.
    pub(crate) sealing: Option<Incarnation>,
    /// The leaf that it reported to last, or may have before it was started.
    pub(crate) followed: Option<Incarnation>,
    /// A leaf that is not above it, and was told so.
    pub(crate) outgrown: Option<Incarnation>,
    /// That incarnation, once the fence for it is durable and reported.
    pub(crate) leaf: Option<Incarnation>,
    pub(crate) log: ShardLog,
    pub(crate) sessions: FxHashMap<SessionId, Session>,
    pub(crate) nonces: FxHashMap<Uuid, SessionId>,
    /// The connection that answers to a session's appends go to.
    pub(crate) connections: FxHashMap<SessionId, ConnId>,
    /// Clients that wait for a session.
    pub(crate) opening: FxHashMap<Uuid, Vec<(ConnId, RequestId)>>,
    pub(crate) colors: FxHashMap<Color, ColorState>,
    /// The colors have no more holes than this; they are counted when it comes to the limit.
    pub(crate) holes: usize,
    pub(crate) tags: Tags,
    pub(crate) waiting: Waiting,
    pub(crate) decisions: Decisions,
    pub(crate) noting: Noting,
    /// While it starts: the marks of what the store has, sorted by token.
    pub(crate) recovered: Vec<(Token, Marks)>,
    /// Wide colors whose tail the leaf was asked only so that it follows them, and has not told yet how far they are settled.
    pub(crate) asked: FxHashSet<Color>,
    /// Where the log ended when it was sealed, or how far the leaf followed now has told it to be committed since.
    pub(crate) commit_told: Lsn,
    /// How far it said wide colors to be settled, as long as not all is committed here that it told before.
    pub(crate) pending_stable: BTreeMap<Color, SeqNum>,
    pub(crate) readers: Readers,
    fetches: FxHashMap<u64, FetchFor>,
    pub(crate) turns: Turns,
    pub(crate) next_fetch: u64,
    /// What is damaged here, until another member has sent it.
    pub(crate) repairs: Vec<Repair>,
    /// What cannot be mended yet.
    pub(crate) kept: Kept,
    /// What was written again last, each with the newest fetch of then.
    pub(crate) repaired: VecDeque<(Color, SeqNum, u64)>,
    /// Writes that are not durable yet, oldest first; the first of them is number `durable + 1`.
    pub(crate) pending: VecDeque<Pending>,
    pub(crate) durable: u64,
    /// Appends that the leaf had this member ask another one for.
    pub(crate) pulling: FxHashSet<Token>,
    pub(crate) staged_bytes: u64,
    pub(crate) max_staged_bytes: u64,
    pub(crate) staged_tokens: usize,
    /// What there is for appends.
    pub(crate) room: Room,
    /// Appends that were refused while their session was not known here.
    pub(crate) turned_away: FxHashMap<SessionId, Refused>,
    pub(crate) stopped: Option<String>,
    /// It is no member as far as it knows, and serves nobody.
    pub(crate) not_in_view: bool,
    /// The member that it has copied from last.
    pub(crate) donor: Option<ReplicaId>,
    /// Since it has reported last, it was sent what follows on that: before, what comes may be for an earlier report.
    pub(crate) synced_since_report: bool,
    /// Since it was started it was sent entries, or how far they are committed: a leaf has taken its report as it was.
    pub(crate) is_heeded: bool,
    /// The number of the view that was in force before the next `NewView`.
    pub(crate) view_before: Option<ViewNumber>,
    pub(crate) learning: Option<Learning>,
    pub(crate) next_copy: u64,
    /// Learners that wait until this member knows enough to be committed.
    pub(crate) copy_asks: Vec<CopyAsk>,
    /// Entries that wait for records, the first of them or one before it.
    pub(crate) blocked: VecDeque<Arc<Entry>>,
    /// When their records are asked for again, and how often they were.
    pub(crate) ask_again: Option<(Time, usize)>,
    /// Appends that another member got from here and that are not committed yet.
    pub(crate) pulled_by_peers: FxHashSet<Token>,
}

impl Replica {
    /// A member that starts from what its store holds. Returns what it has to tell the store first.
    ///
    /// # Errors
    /// When the store's contents are not a replica's.
    pub fn restore(id: ReplicaId, shard: ShardId, recovered: Recovered) -> Result<(Self, Vec<Output>), RestoreError> {
        let state = match &recovered.checkpoint {
            Some((upto, bytes)) => checkpoint::decode(*upto, bytes)?,
            None => checkpoint::State::default(),
        };
        let view_before = state.view.as_ref().map(|view| view.number);
        let mut replica = Self {
            id,
            shard,
            sealing: recovered.fence,
            followed: recovered.fence,
            outgrown: None,
            leaf: None,
            log: ShardLog::restore(state.last, state.view, state.runs),
            nonces: state.sessions.iter().map(|(id, session)| (session.nonce, *id)).collect(),
            sessions: state.sessions,
            connections: FxHashMap::default(),
            opening: FxHashMap::default(),
            colors: state.colors,
            holes: limits::MAX_HOLES,
            tags: Tags::restore(state.tags, state.tag_trims),
            waiting: Waiting::restore(state.waiting),
            decisions: Decisions::restore(state.decisions),
            noting: Noting::default(),
            recovered: recovered.marks,
            asked: FxHashSet::default(),
            commit_told: Lsn(0),
            pending_stable: BTreeMap::new(),
            readers: Readers::default(),
            fetches: FxHashMap::default(),
            turns: Turns::default(),
            next_fetch: 0,
            repairs: Vec::new(),
            kept: Kept::default(),
            repaired: VecDeque::new(),
            pending: VecDeque::new(),
            durable: 0,
            pulling: FxHashSet::default(),
            staged_bytes: 0,
            max_staged_bytes: limits::MAX_STAGED_BYTES,
            staged_tokens: 0,
            room: Room::default(),
            turned_away: FxHashMap::default(),
            stopped: None,
            not_in_view: false,
            donor: None,
            synced_since_report: false,
            is_heeded: false,
            view_before,
            learning: None,
            next_copy: 0,
            copy_asks: Vec::new(),
            blocked: VecDeque::new(),
            ask_again: None,
            pulled_by_peers: FxHashSet::default(),
        };
        let mut out = Vec::new();
        for (color, state) in &replica.colors {
            if let Some(upto) = state.trim_point() {
                out.push(Output::Trim { color: *color, upto });
            }
        }
        replica.tell_gone(&mut out);
        for entry in recovered.entries {
            replica.take_entry(&Arc::new(entry), Origin::Store).map_err(RestoreError)?;
        }
        replica.log.persisted_upto(replica.log.last().1);
        // The store may have given up what these entries trim, so they are carried out again.
        let trims = replica.apply_upto(recovered.committed, &mut out);
        out.extend(trims.into_iter().map(|(color, upto)| Output::Trim { color, upto }));
        // One that went down while it learned is as much outside as before.
        let view = replica.log.view_at(replica.log.last().1);
        replica.not_in_view = view.is_some_and(|view| !view.members.contains(&id));
        let mut orphans = Vec::new();
        for staged in recovered.staged {
            let Staged { token, color, records, digest } = staged;
            match replica.sessions.get_mut(&token.session) {
                Some(session) if session.get(token.seq).is_none() => {
                    // Its size is not known without reading it; what matters is that it is counted as a token.
                    session.put(token.seq, Slot { color, records, digest, bytes: 0, state: SlotState::Staged });
                    if let Ok(at) = replica.recovered.binary_search_by_key(&token, |(token, _)| *token) {
                        session.mark(token.seq, std::mem::take(&mut replica.recovered[at].1));
                    }
                    replica.staged_tokens += 1;
                }
                // Its number was copied from another member, and the crash came before it was dropped.
                Some(_) | None => orphans.push(token),
            }
        }
        replica.recovered = Vec::new();
        if !orphans.is_empty() {
            out.push(Output::DropStaged(orphans));
        }
        Ok((replica, out))
    }

    /// The same member, holding at most so many bytes of clients' appends staged, or [`limits::MAX_STAGED_BYTES`] if that
    /// is less.
    ///
    /// Members may hold different appends when their stores are full, and each must still have room for those of all
    /// others: so this is at most the size of the store divided by twice the number of members.
    #[must_use]
    pub fn with_staged_limit(self, bytes: u64) -> Self {
        Self { max_staged_bytes: bytes.min(limits::MAX_STAGED_BYTES), ..self }
    }

    /// The same member, whose store was opened `opened` times. It names its questions from there on: an answer that was meant
    /// for the process before must not be taken for one to a question of this one.
    #[must_use]
    pub fn opened(mut self, opened: u64) -> Self {
        let first = opened << NAMES_BITS;
        self.readers.name_from(first);
        (self.next_copy, self.next_fetch) = (first, first);
        self
    }

    /// When to be told [`Input::Tick`], if nothing else happens before.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Time> {
        let again = self.ask_again.map(|(at, _)| at);
        let noted = self.waiting.next_deadline().into_iter().chain(self.noting.next_deadline());
        let again = again.into_iter().chain(self.copies_at());
        self.readers.next_deadline().into_iter().chain(again).chain(self.repairs_at()).chain(noted).min()
    }

    /// The member in numbers.
    #[must_use]
    pub fn summary(&self) -> Summary {
        Summary {
            last: self.log.last().1,
            commit: self.log.commit(),
            view: self.log.view().map(|view| view.number).unwrap_or_default(),
            epoch: self.leaf.map(|leaf| leaf.epoch).unwrap_or_default(),
            sessions: self.sessions.len() as u64,
            colors: self.colors.len() as u64,
            staged: self.staged_tokens as u64,
            tags: self.tags.taken() as u64,
            stopped: self.stopped.clone(),
        }
    }

    /// The newest view in its log, committed or not.
    #[must_use]
    pub fn view(&self) -> Option<&View> {
        self.log.view_at(self.log.last().1)
    }

    /// The colors that its log has numbers of, committed or not, in no order; some may come twice.
    pub fn numbered_colors(&self) -> impl Iterator<Item = Color> {
        let open = self.log.open().flat_map(|entry| match &entry.body {
            Body::Assign(runs) => runs.as_slice(),
            _ => &[],
        });
        self.colors().chain(open.map(|run| run.color))
    }

    /// Some tags of a color whose records are all trimmed, and its trim point.
    #[must_use]
    pub fn spent_tags(&self, color: Color) -> SpentTags {
        let point = self.trim_point(color);
        let tags = point.map(|point| self.tags.spent(color, point)).unwrap_or_default();
        SpentTags { point: point.unwrap_or(SeqNum::MIN), tags }
    }

    /// The colors that it knows, in no order.
    pub fn colors(&self) -> impl Iterator<Item = Color> {
        self.colors.keys().copied()
    }

    /// Whether it has heard of a color.
    #[must_use]
    pub fn knows(&self, color: Color) -> bool {
        self.colors.contains_key(&color)
    }

    /// The newest fetch: tells what was read before something was mended from what was read after it.
    #[must_use]
    pub fn newest_fetch(&self) -> FetchId {
        FetchId(self.next_fetch)
    }

    /// Everything up to here is committed, as far as this member knows.
    #[must_use]
    pub fn commit(&self) -> Lsn {
        self.log.commit()
    }

    /// Whether an entry of the leaf that this member follows is known to be committed: what was recovered is, too, then. One that
    /// was started since may lack the end of its log, until the leaf has heeded what it said.
    #[must_use]
    pub fn is_led(&self) -> bool {
        self.is_heeded && self.leaf.is_some_and(|leaf| self.log.commit_epoch() == leaf.epoch)
    }

    /// Whether it serves nobody, because it is in no view as far as it knows.
    #[must_use]
    pub fn is_outside(&self) -> bool {
        self.not_in_view || self.log.view().is_none()
    }

    /// Whether it copies what it lacks from a member.
    #[must_use]
    pub fn is_learning(&self) -> bool {
        self.learning.is_some()
    }

    /// The shard that it is a member of.
    #[must_use]
    pub fn shard(&self) -> ShardId {
        self.shard
    }

    /// Everything below this number of `color` is settled here.
    #[must_use]
    pub fn stable(&self, color: Color) -> SeqNum {
        self.colors.get(&color).map_or(SeqNum::MIN, ColorState::stable)
    }

    /// Everything of `color` at or below this number is gone.
    #[must_use]
    pub fn trim_point(&self, color: Color) -> Option<SeqNum> {
        self.colors.get(&color).and_then(ColorState::trim_point)
    }

    /// Does what `input` calls for; what is to be done outside goes to the end of `out`, in order.
    pub fn handle(&mut self, now: Time, input: Input, out: &mut Vec<Output>) {
        match input {
            Input::Request { from, request } => self.on_request(now, from, request, out),
            Input::Append { from, request } => self.on_append(from, &request, out),
            Input::Disconnected(conn) => self.on_disconnected(conn),
            Input::Full(conn) => self.turns.set_full(conn, true),
            Input::Taken(conn) => {
                self.turns.set_full(conn, false);
                self.take_turns(conn, out);
            }
            Input::Leaf(of) => self.on_leaf(now, of, out),
            Input::LeafReplaced(position) => self.on_leaf_replaced(position, out),
            Input::Peer { from, message } => self.on_peer(now, from, message, out),
            Input::Durable { upto } => self.on_durable(upto, out),
            Input::Room(room) => self.room = room,
            Input::StageRefused(token) => self.on_stage_refused(token, out),
            Input::PeerReplaced(peer) => {
                self.on_peer_replaced(peer, out);
                self.tick_repairs(now, Some(peer), out);
            }
            Input::CopyRefused => self.on_copy_refused(now),
            Input::CheckpointRefused => self.on_checkpoint_refused(out),
            Input::CheckpointWanted => self.on_checkpoint_wanted(out),
            Input::StoreFailed(why) => self.stop(why, out),
            Input::LeftOut => self.leave(out),
            Input::Fetched { fetch, result } => self.on_fetched(now, fetch, result, out),
            // Others may have lost the record since it was mended here.
            Input::Damaged { damage, since } if self.is_repaired_since(since.0, &damage) => {}
            Input::Damaged { damage, .. } => self.found_damaged(now, damage, out),
            Input::Tick => {
                self.tick_repairs(now, None, out);
                while let Some(name) = self.readers.expired(now) {
                    if let Some(ask) = self.readers.finish(name) {
                        let answer = ask.give_up(self.stable(ask.color));
                        out.push(Output::Answer { to: ask.from, answer });
                    }
                }
                self.pull_again(now, out);
                self.copy_again(now, out);
                self.look_at_waiting(now, out);
            }
        }
        if self.waiting.is_new() {
            self.look_at_waiting(now, out);
        }
        self.watch_pulls(now);
    }

    /// Whether an append may turn out to be void: what a color keeps of that stays until it is trimmed.
    pub(crate) fn has_room_for_holes(&mut self) -> bool {
        if self.holes >= limits::MAX_HOLES {
            self.holes = self.colors.values().map(|color| color.holes().len()).sum();
        }
        self.holes < limits::MAX_HOLES
    }

    pub(crate) fn color_mut(&mut self, color: Color) -> &mut ColorState {
        self.colors.entry(color).or_insert_with(|| ColorState::new(color))
    }

    /// Tells the store again what is gone: it does not remember.
    pub(crate) fn tell_gone(&self, out: &mut Vec<Output>) {
        let holes = self.colors.iter().flat_map(|(color, state)| state.holes().iter().map(|hole| (*color, hole)));
        out.extend(holes.map(|(color, (first, count))| Output::Void { color, first: *first, count: *count }));
        let trims = self.tags.trim_points().into_iter();
        out.extend(trims.map(|(color, tag, upto)| Output::TrimTag { color, tag, upto }));
    }

    pub(crate) fn stop(&mut self, why: String, out: &mut Vec<Output>) {
        if self.stopped.is_none() {
            self.stopped = Some(why.clone());
            out.push(Output::Stopped(why));
        }
    }

    pub(crate) fn persist(&mut self, what: Persist, out: &mut Vec<Output>) {
        self.pending.push_back(match &what {
            Persist::Stage(append) => Pending::Stage(append.token()),
            Persist::Entry(entry) => Pending::Entry(entry.lsn),
            Persist::Fence(incarnation) => Pending::Fence(*incarnation),
            Persist::Copy { .. } => Pending::Copy,
            Persist::Truncate { .. } | Persist::Repair { .. } | Persist::Commit(_) => Pending::Other,
            Persist::Checkpoint { upto, .. } => Pending::Checkpoint(*upto),
        });
        out.push(Output::Persist(what));
    }

    pub(crate) fn remember(&mut self, purpose: FetchFor) -> FetchId {
        self.next_fetch += 1;
        if let Some(client) = purpose.client() {
            self.turns.begin(client);
        }
        self.fetches.insert(self.next_fetch, purpose);
        FetchId(self.next_fetch)
    }

    /// What a fetch was for. It is not waited for any more.
    pub(crate) fn forget_fetch(&mut self, fetch: u64) -> Option<FetchFor> {
        let purpose = self.fetches.remove(&fetch)?;
        if let Some(client) = purpose.client() {
            self.turns.end(client);
        }
        Some(purpose)
    }

    /// The questions that something is read for.
    pub(crate) fn fetched_asks(&self) -> Vec<u64> {
        let asks = |of: &FetchFor| matches!(of, FetchFor::Ask { .. } | FetchFor::Search { .. });
        let mut names: Vec<u64> = self.fetches.iter().filter(|(_, of)| asks(of)).map(|(name, _)| *name).collect();
        names.sort_unstable();
        names
    }

    pub(crate) fn to_leaf(&self, message: ToLeaf, out: &mut Vec<Output>) -> bool {
        if let Some(leaf) = self.leaf {
            out.push(Output::ToLeaf(LeaderEnvelope { leaf, message }));
        }
        self.leaf.is_some()
    }
}
