//! The cores of one process, on one thread: members with their stores, a position of the tree with the leaves of its
//! shards, or both.
//!
//! Cores of one process speak to each other through one queue that is emptied before anything waits: in the embedded
//! cluster a record that a client sent is staged on all members, numbered, and in every member's log when [`Engine::run`]
//! returns, where the device is memory; where it is a file, as far as the fences that are done allow. Nothing is sent
//! from one thread to another on that way. What is for a core of another process collects ([`Engine::remote_messages`]).
//!
//! What takes its time is handed out to be done elsewhere: reads of SSD files ([`Engine::take_reads`]) and what stores do
//! in the background ([`Engine::take_work`]). Searches by tag, of which one answer may take many, are done a few at a time.
//! While a store is about to have room again, appends wait here.
//!
//! It relies on being told when a fence of a store may be done ([`Engine::fenced`]), when what it handed out has ended, and
//! when a deadline has come ([`Engine::next_deadline`]). It promises that writes reach each store in the order in which its
//! member made them, that a member hears of durable writes only after the fence that covers them, and one fence for all
//! that is queued.

use std::collections::{BTreeSet, VecDeque};
use std::mem;
use std::sync::Arc;

use flexlog_protocol::api::{Answer, AppendRequest, Failure, ReplicaStatus, Request, SpentTags};
use flexlog_protocol::media::{Background, LogStore, Room};
use flexlog_protocol::peer::{LeaderEnvelope, NodeMessage, Peer, PeerMessage, ToLeaf, ToMember};
use flexlog_protocol::{Append, Color, Incarnation, Position, ReplicaId, SeqNum, ShardId, Time, View};
use flexlog_replica::ConnId;
use flexlog_sequencer::{Sequencer, ShardLeader, StopReason, ViewOutcome, tree};
use rustc_hash::FxHashMap;

mod answers;
mod appends;
mod health;
mod members;
mod position;
mod room;
mod scrub;
pub mod standby;
mod trace;

use answers::Answers;
pub use answers::{FULL_BYTES, cost};
use members::Wanted;
pub use members::{Member, ReadDone, SlowRead, StoreAt};
pub use position::{Claimed, PositionConfig, ShardConfig};
use position::{PositionCores, with_advice};
pub use trace::{Mark, Tracer};

/// Searches by tag in one call of [`Engine::run`].
const MAX_SEARCHES: usize = 64;

/// The connection of the node's own requests: those that keep to the colors' retentions. No client has it.
pub const OWN: ConnId = ConnId(u64::MAX);

/// A color whose bytes are counted.
#[derive(Clone, Copy, Debug)]
struct Counted {
    /// Bytes of payload staged.
    bytes: u64,
    /// Once there are so many, [`Engine::take_marked`] says so, once.
    mark: u64,
}

/// One message inside the process.
enum Message {
    Member(usize, flexlog_replica::Input),
    Leaf(ShardId, flexlog_sequencer::Input),
    Tree(tree::Input),
}

/// What the engine needs from outside.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Event {
    /// The position serves, and all of its shards.
    Serving,
    /// The position is to be claimed again, and [`Engine::lead`] called with that: its epoch is used up, somebody that
    /// it leads lost what was said, or a shard can do without a member that is gone only under a new leaf.
    ClaimAgain,
    /// A shard's view is to be changed in metadata, if this incarnation still holds the position; what became of it goes to
    /// [`Engine::view_decided`].
    ChangeView {
        /// Who wants it.
        by: Incarnation,
        /// The shard.
        shard: ShardId,
        /// The view that metadata has.
        from: View,
        /// The one that it shall have.
        to: View,
    },
    /// Another process holds the position.
    Deposed,
}

/// The cores of one process.
pub struct Engine<S> {
    members: Vec<Member<S>>,
    /// Replicas of this process whose stores did not open, human-readable.
    unopened: Vec<ReplicaStatus>,
    cores: Option<PositionCores>,
    queue: VecDeque<Message>,
    /// What is for other processes, in order for each.
    remote: Vec<(Peer, Vec<NodeMessage>)>,
    answers: Answers,
    reads: Vec<SlowRead>,
    work: Vec<(StoreAt, Background)>,
    /// Searches by tag that wait for the next call, with the members that want them; and how many this one has done.
    searches: VecDeque<(usize, flexlog_replica::Output)>,
    searched: usize,
    /// Appends that wait for room, oldest first, and their bytes.
    held: VecDeque<(ConnId, Arc<AppendRequest>)>,
    held_bytes: usize,
    /// Bytes of appends that were passed on and may not be in the stores yet.
    passed_bytes: usize,
    /// What the members were told of the room that there is for appends.
    told_room: Room,
    events: Vec<Event>,
    stopped: Option<String>,
    serving: bool,
    /// How long what goes up the tree waits for more, in microseconds; and until when what is there does.
    linger_micros: u64,
    flush_due: Option<Time>,
    /// Replicas that there is a connection to.
    reached: BTreeSet<ReplicaId>,
    appends: u64,
    counted: FxHashMap<Color, Counted>,
    marked: Vec<Color>,
    /// Where the numbers end that were given to the colors which have got some.
    moved: FxHashMap<Color, SeqNum>,
    tracer: Option<Tracer>,
    /// When [`Engine::run`] was called last.
    now: Time,
    member_out: Vec<flexlog_replica::Output>,
    leaf_out: Vec<flexlog_sequencer::Output>,
    tree_out: Vec<tree::Output>,
}

impl<S: LogStore> Engine<S> {
    /// Members, in the order of their shard's view, which follow no leaf yet; and a place of the tree that nobody holds
    /// yet.
    #[must_use]
    pub fn new(members: Vec<Member<S>>, position: Option<PositionConfig>) -> Self {
        // Those of this process need no connection.
        let reached = members.iter().map(|member| member.id).collect();
        let mut engine = Self {
            members,
            unopened: Vec::new(),
            cores: position.map(PositionCores::new),
            queue: VecDeque::new(),
            remote: Vec::new(),
            answers: Answers::default(),
            reads: Vec::new(),
            work: Vec::new(),
            searches: VecDeque::new(),
            searched: 0,
            held: VecDeque::new(),
            held_bytes: 0,
            passed_bytes: 0,
            told_room: Room::default(),
            events: Vec::new(),
            stopped: None,
            serving: false,
            linger_micros: 0,
            flush_due: None,
            reached,
            appends: 0,
            counted: FxHashMap::default(),
            marked: Vec::new(),
            moved: FxHashMap::default(),
            tracer: None,
            now: Time::default(),
            member_out: Vec::new(),
            leaf_out: Vec::new(),
            tree_out: Vec::new(),
        };
        engine.tell_damage();
        engine
    }

    /// The same beside these replicas, whose stores did not open.
    pub fn with_unopened(self, unopened: Vec<ReplicaStatus>) -> Self {
        Self { unopened, ..self }
    }

    /// The members of this process.
    #[must_use]
    pub fn members(&self) -> &[Member<S>] {
        &self.members
    }

    /// The same, for their stores.
    pub fn members_mut(&mut self) -> &mut [Member<S>] {
        &mut self.members
    }

    /// The position's sequencer, while this process holds it.
    #[must_use]
    pub fn sequencer(&self) -> Option<&Sequencer> {
        Some(self.cores.as_ref()?.cores()?.0)
    }

    /// The leader of a shard, while this process holds its position.
    #[must_use]
    pub fn leader(&self, shard: ShardId) -> Option<&ShardLeader> {
        let (_, leaders) = self.cores.as_ref()?.cores()?;
        leaders.iter().find(|(of, _)| *of == shard).map(|(_, leader)| leader)
    }

    /// Holds the position as `incarnation`, in place of the one before, with what metadata had once that was claimed.
    /// [`Engine::run`] comes next.
    pub fn lead(&mut self, now: Time, incarnation: Incarnation, claimed: Claimed) {
        let Some(cores) = &mut self.cores else { return };
        // What the cores before were about to be told is not for these.
        self.queue.retain(|message| matches!(message, Message::Member(..)));
        self.serving = false;
        self.stopped = None;
        cores.lead(incarnation, claimed, &mut self.tree_out);
        self.route_tree();
        self.now = now;
        self.each_leaf(|leaf, out| leaf.start(now, out));
        self.do_without_failed();
        let within: Vec<ReplicaId> = self.reached.iter().copied().collect();
        within.into_iter().for_each(|replica| self.present(replica));
    }

    /// There is a connection to a replica: one that is no member of its shard can be taken in.
    pub fn reached(&mut self, peer: Peer) {
        if let Peer::Replica(replica) = peer {
            self.reached.insert(replica);
            self.present(replica);
        }
    }

    /// There is no connection to it.
    pub fn unreached(&mut self, peer: Peer) {
        if let Peer::Replica(replica) = peer {
            self.reached.remove(&replica);
        }
    }

    fn present(&mut self, replica: ReplicaId) {
        if let Some(shard) = self.cores.as_ref().and_then(|cores| cores.shard_of(replica)) {
            self.queue.push_back(Message::Leaf(shard, flexlog_sequencer::Input::Present(replica)));
        }
    }

    /// A shard that the position leads has these replicas from now on, members and others.
    pub fn set_replicas(&mut self, shard: ShardId, replicas: Vec<ReplicaId>) {
        if let Some(cores) = &mut self.cores {
            cores.set_replicas(shard, replicas.clone());
        }
        self.queue.push_back(Message::Leaf(shard, flexlog_sequencer::Input::Replicas(replicas.clone())));
        for replica in replicas {
            if self.reached.contains(&replica) {
                self.present(replica);
            }
        }
    }

    /// What became of an [`Event::ChangeView`]. [`Engine::run`] comes next.
    pub fn view_decided(&mut self, by: Incarnation, shard: ShardId, outcome: ViewOutcome) {
        if self.cores.as_ref().and_then(PositionCores::incarnation) == Some(by) {
            self.queue.push_back(Message::Leaf(shard, flexlog_sequencer::Input::View(outcome)));
            // A member that was dropped may be within reach all along: no link says so again. Whoever was given up has its pause.
            if outcome == ViewOutcome::Applied {
                let within: Vec<ReplicaId> = self.reached.iter().copied().collect();
                within.into_iter().for_each(|replica| self.present(replica));
            }
        }
    }

    /// Does not hold the position any more: somebody else has claimed it. Members are left alone, and so is what is under
    /// way to other processes: they refuse what this incarnation says from now on. [`Engine::run`] comes next.
    pub fn depose(&mut self) {
        let Some(cores) = &mut self.cores else { return };
        cores.depose();
        self.queue.retain(|message| matches!(message, Message::Member(..)));
        self.serving = false;
        self.stopped = None;
        self.flush_due = None;
    }

    /// Has every leaf do something, and passes on what it says.
    fn each_leaf(&mut self, what: impl Fn(&mut ShardLeader, &mut Vec<flexlog_sequencer::Output>)) {
        let mut at = 0;
        while let Some((shard, leaf)) = self.cores.as_mut().and_then(|cores| cores.leaf_at(at)) {
            what(leaf, &mut self.leaf_out);
            self.route_leaf(shard);
            at += 1;
        }
    }

    /// A core of another process says something. [`Engine::run`] comes next.
    pub fn remote(&mut self, message: NodeMessage) {
        match message {
            NodeMessage::ToMember { to, message, .. } => {
                if has_entries(&message) {
                    self.trace(Mark::Told);
                }
                if let Some(at) = self.members.iter().position(|member| member.id == to) {
                    self.queue.push_back(Message::Member(at, flexlog_replica::Input::Leaf(message)));
                }
            }
            NodeMessage::ToLeaf { shard, from, message } => {
                if matches!(message.message, ToLeaf::Persisted(_)) {
                    self.trace(Mark::Heard);
                }
                self.queue.push_back(Message::Leaf(shard, flexlog_sequencer::Input::Member { from, message }));
            }
            NodeMessage::Peer { from, to, message, .. } => self.send_to_peer(from, to, message),
            NodeMessage::Up { to, message } if self.holds(to) => {
                let from = message.from.position;
                self.queue.push_back(Message::Tree(tree::Input::Child { from, message }));
            }
            NodeMessage::Down { to, message } if self.holds(to) => {
                self.queue.push_back(Message::Tree(tree::Input::Parent(message)));
            }
            // It was sent to an address that another position had before.
            NodeMessage::Up { .. } | NodeMessage::Down { .. } => {}
        }
    }

    fn holds(&self, position: Position) -> bool {
        self.cores.as_ref().is_some_and(|cores| cores.position() == position)
    }

    /// The process of a peer is another one than before, or lost what was said to it: what it is to know must be said
    /// anew.
    pub fn replaced(&mut self, peer: Peer) {
        let led = |cores: &PositionCores, replica| cores.shard_of(replica);
        match (peer, &self.cores) {
            (Peer::Replica(replica), Some(cores)) if led(cores, replica).is_some() => {
                if let Some(shard) = led(cores, replica) {
                    self.queue.push_back(Message::Leaf(shard, flexlog_sequencer::Input::Lost(replica)));
                    // It is still there, and may be taken in anew.
                    if self.reached.contains(&replica) {
                        self.queue.push_back(Message::Leaf(shard, flexlog_sequencer::Input::Present(replica)));
                    }
                }
            }
            (Peer::Position(position), Some(cores)) if cores.parent() == Some(position) => {
                self.queue.push_back(Message::Tree(tree::Input::ParentReplaced));
            }
            (Peer::Position(position), Some(_)) => {
                self.queue.push_back(Message::Tree(tree::Input::ChildReplaced(position)));
            }
            (Peer::Position(position), None) => {
                for at in 0..self.members.len() {
                    let input = flexlog_replica::Input::LeafReplaced(position);
                    self.queue.push_back(Message::Member(at, input));
                }
            }
            (Peer::Replica(replica), _) => {
                for at in 0..self.members.len() {
                    let input = flexlog_replica::Input::PeerReplaced(replica);
                    self.queue.push_back(Message::Member(at, input));
                }
            }
        }
    }

    /// What is to be said to cores of other processes, in order for each. The caller clears the lists.
    pub fn remote_messages(&mut self) -> impl Iterator<Item = (Peer, &mut Vec<NodeMessage>)> {
        self.remote.iter_mut().filter(|(_, messages)| !messages.is_empty()).map(|(peer, messages)| (*peer, messages))
    }

    /// Whether clients can append to and read from this process.
    #[must_use]
    pub fn has_members(&self) -> bool {
        !self.members.is_empty()
    }

    /// The member that answers a connection's reads.
    fn reader_of(&self, conn: ConnId) -> usize {
        // A connection stays with one member, so that what it has read there it can read again there.
        let (first, count) = (conn.0 as usize, self.members.len().max(1));
        let is_there = |member: &Member<S>| !member.replica.is_outside() && self.is_in_view(member);
        let serves = |at: &usize| self.members.get(*at).is_some_and(is_there);
        (0..count).map(|i| first.wrapping_add(i) % count).find(serves).unwrap_or(first % count)
    }

    /// Takes a client's request. [`Engine::run`] comes next.
    pub fn request(&mut self, from: ConnId, request: Request) {
        match request {
            Request::Append(request) => {
                self.trace(Mark::Received);
                self.append(from, &request);
            }
            // Records are at replicas; a position that leads some has none.
            request if self.members.is_empty() => {
                if let Some(id) = request.awaited() {
                    let why = Failure::NotReady("this process has no replica: ask one of the color's".into());
                    self.answer(from, Answer::Failed { id, why });
                }
            }
            Request::OpenSession { id, .. } | Request::Trim { id, .. } | Request::Note { id, .. }
                if self.is_stuck() =>
            {
                // Entries commit on all members or not at all: whoever waited for this one would never hear why not.
                let why = Failure::StorageFailed(self.failed().unwrap_or_default());
                self.answer(from, Answer::Failed { id, why });
            }
            // Another member may serve the connection than when it subscribed. Those that do not know the subscription pass
            // over this.
            Request::Credit { .. } | Request::Unsubscribe { .. } => {
                for at in 0..self.members.len() {
                    let input = flexlog_replica::Input::Request { from, request: request.clone() };
                    self.queue.push_back(Message::Member(at, input));
                }
            }
            request => {
                let member = self.reader_of(from);
                let input = flexlog_replica::Input::Request { from, request };
                self.queue.push_back(Message::Member(member, input));
            }
        }
    }

    /// A client is gone. What it appended goes on.
    pub fn disconnected(&mut self, conn: ConnId) {
        self.set_full(conn, false);
        for at in 0..self.members.len() {
            self.queue.push_back(Message::Member(at, flexlog_replica::Input::Disconnected(conn)));
        }
    }

    /// Some store's fence may be done.
    pub fn fenced(&mut self) {
        for at in 0..self.members.len() {
            self.look_at_fence(at);
        }
    }

    /// The deadline has come.
    pub fn tick(&mut self) {
        for at in 0..self.members.len() {
            self.queue.push_back(Message::Member(at, flexlog_replica::Input::Tick));
        }
        let shards: Vec<ShardId> = self.cores.iter().flat_map(PositionCores::shards).collect();
        self.queue.extend(shards.into_iter().map(|shard| Message::Leaf(shard, flexlog_sequencer::Input::Tick)));
    }

    /// When to call [`Engine::tick`], if nothing else happens before.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Time> {
        let members = self.members.iter().filter_map(|member| member.replica.next_deadline());
        let stores = self.members.iter().filter(|member| !member.working && member.failed.is_none());
        let stores = stores.filter_map(|member| member.store.background_at());
        let leaves = self.cores.as_ref().and_then(PositionCores::next_deadline);
        let scrubs = self.members.iter().filter_map(Member::scrub_at);
        let copies = self.members.iter().filter_map(Member::copy_at);
        members.chain(stores).chain(scrubs).chain(copies).chain(leaves).chain(self.flush_due).min()
    }

    /// Works until there are answers to send, or nothing is left to do but to wait for fences, deadlines and clients.
    ///
    /// Returns whether there is more to do at once: whoever has waited for an answer need not wait for that too.
    pub fn run(&mut self, now: Time) -> bool {
        self.now = now;
        self.search_on();
        loop {
            while let Some(message) = self.queue.pop_front() {
                self.dispatch(now, message);
            }
            self.passed_bytes = 0;
            if !self.answers.is_empty() {
                return true;
            }
            self.each_leaf(ShardLeader::flush);
            if self.may_flush_tree(now)
                && let Some(sequencer) = self.cores.as_mut().and_then(PositionCores::sequencer)
            {
                self.flush_due = None;
                sequencer.flush(&mut self.tree_out);
                self.route_tree();
            }
            if self.queue.is_empty() {
                self.start_fences();
            }
            // In this order: what stores learn by the first may make them want the second.
            if self.queue.is_empty() {
                self.want_work(now);
                self.watch_room(now);
            }
            if self.queue.is_empty() {
                self.want_checkpoints();
            }
            if self.queue.is_empty() {
                self.release_held();
                self.copy_on(now);
            }
            if self.queue.is_empty() {
                self.scrub(now);
            }
            if self.queue.is_empty() {
                return self.is_searching();
            }
        }
    }

    /// Whether what goes up the tree has waited for as long as it is to.
    fn may_flush_tree(&self, now: Time) -> bool {
        self.linger_micros == 0 || self.flush_due.is_some_and(|due| due <= now)
    }

    /// Has what goes up the tree wait so long for more of its kind.
    pub fn with_linger(self, micros: u64) -> Self {
        Self { linger_micros: micros, ..self }
    }

    /// Reads to be done elsewhere; what they came to goes to [`Engine::read_done`].
    pub fn take_reads(&mut self) -> Vec<SlowRead> {
        mem::take(&mut self.reads)
    }

    /// Work to be done elsewhere, one after the other; each is followed by [`Engine::work_done`].
    pub fn take_work(&mut self) -> Vec<(StoreAt, Background)> {
        mem::take(&mut self.work)
    }

    /// What happened that the engine cannot handle itself.
    pub fn take_events(&mut self) -> Vec<Event> {
        mem::take(&mut self.events)
    }

    fn dispatch(&mut self, now: Time, message: Message) {
        match message {
            Message::Member(at, input) => {
                if matches!(input, flexlog_replica::Input::StageRefused(_)) {
                    self.members[at].refusing.told();
                }
                let Some(input) = self.members[at].hold_copy(now, input) else { return };
                self.members[at].replica.handle(now, input, &mut self.member_out);
                self.route_member(at);
            }
            Message::Leaf(shard, input) => {
                if let Some(leaf) = self.cores.as_mut().and_then(|cores| cores.leaf(shard)) {
                    leaf.handle(now, input, &mut self.leaf_out);
                    self.route_leaf(shard);
                }
            }
            Message::Tree(input) => {
                if let Some(sequencer) = self.cores.as_mut().and_then(PositionCores::sequencer) {
                    sequencer.handle(input, &mut self.tree_out);
                    if self.linger_micros > 0 {
                        self.flush_due.get_or_insert(now.after(self.linger_micros));
                    }
                    self.route_tree();
                }
            }
        }
    }

    fn route_tree(&mut self) {
        use tree::Output;
        let Some(cores) = &self.cores else { return };
        for output in self.tree_out.drain(..) {
            match output {
                Output::Child { to, message } => {
                    tell(&mut self.remote, Peer::Position(to), NodeMessage::Down { to, message });
                }
                Output::Shard { to, message } => {
                    self.queue.push_back(Message::Leaf(to, flexlog_sequencer::Input::Parent(message)));
                }
                Output::Parent(message) => {
                    if let Some(to) = cores.parent() {
                        tell(&mut self.remote, Peer::Position(to), NodeMessage::Up { to, message });
                    }
                }
                Output::Serving => {}
                Output::EpochFull => self.events.push(Event::ClaimAgain),
            }
        }
        self.look_whether_serving();
    }

    fn route_leaf(&mut self, shard: ShardId) {
        use flexlog_sequencer::Output;
        let mut outputs = mem::take(&mut self.leaf_out);
        for output in outputs.drain(..) {
            match output {
                Output::Member { to, message } => self.send_to_member(shard, to, message),
                Output::Parent(message) => {
                    self.queue.push_back(Message::Tree(tree::Input::Shard { from: shard, message }));
                }
                Output::Serving => {}
                Output::ChangeView { from, to } => {
                    if let Some(by) = self.cores.as_ref().and_then(PositionCores::incarnation) {
                        self.events.push(Event::ChangeView { by, shard, from, to });
                    }
                }
                Output::ClaimAgain => self.events.push(Event::ClaimAgain),
                Output::Stopped(StopReason::Deposed) => self.events.push(Event::Deposed),
                Output::Stopped(reason) => self.stopped = Some(format!("shard {shard}: {}", with_advice(reason))),
            }
        }
        self.leaf_out = outputs;
        let leaf = self.cores.as_mut().and_then(|cores| cores.leaf(shard));
        for why in leaf.map(ShardLeader::take_unfit).unwrap_or_default() {
            tracing::warn!(%shard, "{why}. The shard goes on without it until it has copied what it lacks");
        }
        self.look_whether_serving();
    }

    fn look_whether_serving(&mut self) {
        if !self.serving && self.cores.as_ref().is_some_and(PositionCores::serves) {
            self.serving = true;
            self.events.push(Event::Serving);
        }
    }

    fn send_to_member(&mut self, shard: ShardId, to: ReplicaId, message: LeaderEnvelope<ToMember>) {
        if has_entries(&message) {
            self.trace(Mark::Assigned);
        }
        match self.members.iter().position(|member| member.id == to) {
            Some(at) => self.queue.push_back(Message::Member(at, flexlog_replica::Input::Leaf(message))),
            None => tell(&mut self.remote, Peer::Replica(to), NodeMessage::ToMember { shard, to, message }),
        }
    }

    fn send_to_leaf(&mut self, shard: ShardId, from: ReplicaId, message: LeaderEnvelope<ToLeaf>) {
        match message.message {
            ToLeaf::Persisted(_) => self.trace(Mark::Staged),
            ToLeaf::Acked(_) => self.trace(Mark::Acked),
            _ => {}
        }
        let position = message.leaf.position;
        if self.holds(position) {
            self.queue.push_back(Message::Leaf(shard, flexlog_sequencer::Input::Member { from, message }));
        } else {
            tell(&mut self.remote, Peer::Position(position), NodeMessage::ToLeaf { shard, from, message });
        }
    }

    fn route_member(&mut self, at: usize) {
        use flexlog_replica::Output;
        let from = self.members[at].id;
        let mut outputs = mem::take(&mut self.member_out);
        for output in outputs.drain(..) {
            match output {
                Output::Persist(what) => self.write(at, what),
                Output::Fetch { tag: Some(_), .. } | Output::FetchPrev { tag: Some(_), .. }
                    if self.searched >= MAX_SEARCHES =>
                {
                    self.searches.push_back((at, output));
                }
                Output::Fetch { fetch, color, tag, from, upto, max_records, max_bytes } => {
                    self.fetch(at, Wanted { fetch: Some(fetch), color, tag, from, upto, max_records, max_bytes });
                }
                Output::FetchPrev { fetch, color, tag, upto } => self.fetch_prev(at, fetch, color, tag, upto),
                Output::FetchStaged { token, to } => {
                    let message = match self.members[at].store.read_staged(token) {
                        Ok(Some(append)) => PeerMessage::Pulled(Arc::new(append)),
                        Ok(None) => PeerMessage::NotHere { token },
                        Err(error) => {
                            tracing::error!(%error, %token, "a staged record cannot be read");
                            PeerMessage::NotHere { token }
                        }
                    };
                    self.send_to_peer(from, to, message);
                }
                Output::Trim { color, upto } => {
                    self.members[at].store.trim(color, upto);
                    self.members[at].checkpoint_blocked = false;
                }
                Output::TrimTag { color, tag, upto } => {
                    self.members[at].store.trim_tag(color, &tag, upto);
                    self.members[at].checkpoint_blocked = false;
                }
                Output::Void { color, first, count } => self.members[at].store.void(color, first, count),
                Output::DropStaged(tokens) => {
                    self.members[at].store.drop_staged(&tokens);
                    self.members[at].checkpoint_blocked = false;
                }
                Output::ToLeaf(message) => {
                    let shard = self.members[at].replica.shard();
                    self.send_to_leaf(shard, from, message);
                }
                Output::ToPeer { to, message } => self.send_to_peer(from, to, message),
                Output::Answer { to, answer } => self.answer(to, answer),
                Output::Damaged(damage) => {
                    self.members[at].damaged += 1;
                    tracing::warn!(replica = %from, why = damage.why, "asks another replica for a damaged record");
                }
                Output::Lost(damage) => {
                    self.members[at].lost += 1;
                    tracing::error!(replica = %from, why = damage.why, "no replica has this record whole");
                }
                Output::Stopped(why) => {
                    tracing::error!(replica = %from, why, "a replica stopped");
                    self.members[at].failed.get_or_insert(why);
                }
            }
        }
        self.member_out = outputs;
    }

    fn send_to_peer(&mut self, from: ReplicaId, to: ReplicaId, message: PeerMessage) {
        match self.members.iter().position(|member| member.id == to) {
            Some(at) => {
                let input = flexlog_replica::Input::Peer { from, message };
                self.queue.push_back(Message::Member(at, input));
            }
            None => {
                // Only members speak to members, and those of a process are all of one shard.
                let Some(shard) = self.members.first().map(|member| member.replica.shard()) else { return };
                tell(&mut self.remote, Peer::Replica(to), NodeMessage::Peer { shard, from, to, message });
            }
        }
    }

    fn count(&mut self, append: &Append) {
        if let Some(counted) = self.counted.get_mut(&append.color()) {
            counted.bytes += append.records().iter().map(|record| record.payload().len() as u64).sum::<u64>();
            if counted.bytes >= counted.mark {
                counted.mark = u64::MAX;
                self.marked.push(append.color());
            }
        }
    }

    /// Counts the bytes of a color from now on, from `bytes` on; those of other colors cost nothing.
    pub fn start_counting(&mut self, color: Color, bytes: u64) {
        self.counted.entry(color).or_insert(Counted { bytes, mark: u64::MAX });
    }

    /// The bytes of a color are of no interest any more.
    pub fn stop_counting(&mut self, color: Color) {
        self.counted.remove(&color);
    }

    /// Bytes of payload of a color that is counted, those included that are staged and have no number yet.
    #[must_use]
    pub fn bytes(&self, color: Color) -> Option<u64> {
        self.counted.get(&color).map(|counted| counted.bytes)
    }

    /// Whether a replica here has heard of a color.
    #[must_use]
    pub fn knows(&self, color: Color) -> bool {
        self.members.iter().any(|member| member.replica.knows(color))
    }

    /// Asks to be told, by [`Engine::take_marked`], once a color that is counted has `bytes`.
    pub fn mark(&mut self, color: Color, bytes: u64) {
        if let Some(counted) = self.counted.get_mut(&color) {
            counted.mark = bytes;
        }
    }

    /// Colors that have reached their marks since this was called last.
    pub fn take_marked(&mut self) -> Vec<Color> {
        mem::take(&mut self.marked)
    }

    /// Whether some colors have reached their marks.
    #[must_use]
    pub fn has_marked(&self) -> bool {
        !self.marked.is_empty()
    }

    /// Everything below this number of a color is settled at the member that answers the node's own requests.
    #[must_use]
    pub fn stable(&self, color: Color) -> SeqNum {
        self.members.get(self.reader_of(OWN)).map_or(SeqNum::MIN, |member| member.replica.stable(color))
    }

    /// Everything up to this number of a color is gone.
    #[must_use]
    pub fn trim_point(&self, color: Color) -> Option<SeqNum> {
        self.members.get(self.reader_of(OWN)).and_then(|member| member.replica.trim_point(color))
    }

    /// Some tags of a color whose records are all trimmed.
    #[must_use]
    pub fn spent_tags(&self, color: Color) -> Option<SpentTags> {
        self.members.get(self.reader_of(OWN)).map(|member| member.replica.spent_tags(color))
    }

    /// Numbers below `end` were given to records of a color.
    pub fn has_moved(&mut self, color: Color, end: SeqNum) {
        let before = self.moved.entry(color).or_default();
        *before = end.max(*before);
    }

    /// The colors to which numbers were given since this was called last, and where these end; they may not be settled yet.
    pub fn take_moved(&mut self) -> FxHashMap<Color, SeqNum> {
        mem::take(&mut self.moved)
    }

    /// How many appends were numbered since the start.
    #[must_use]
    pub fn appends(&self) -> u64 {
        self.appends
    }
}

/// Puts a message to those that are for the same process.
fn tell(remote: &mut Vec<(Peer, Vec<NodeMessage>)>, to: Peer, message: NodeMessage) {
    match remote.iter_mut().find(|(peer, _)| *peer == to) {
        Some((_, messages)) => messages.push(message),
        None => remote.push((to, vec![message])),
    }
}

fn has_entries(message: &LeaderEnvelope<ToMember>) -> bool {
    matches!(&message.message, ToMember::Entries { entries, .. } if !entries.is_empty())
}
