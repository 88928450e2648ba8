//! Runs the cores of one process on one thread: members with their stores, a position of the tree with its shard
//! leaders, or both.
//!
//! The cores exchange messages through one queue, which is drained before anything waits. In a single-process cluster
//! on a memory device, a client's record is therefore staged on all members, numbered and in every member's log when
//! [`Engine::run`] returns; on a file device it gets as far as the completed fences allow. No message crosses a thread
//! on that path. Messages for other processes are batched ([`Engine::remote_messages`]).
//!
//! The engine is pure: it has no socket, clock, thread or randomness, and reaches storage only through [`LogStore`].
//! The server calls [`Engine::run`]; the simulator calls its parts, [`Engine::step`] and [`Engine::idle`], and inspects
//! every message in between.
//!
//! Slow operations are handed to the caller to run on other threads: reads of SSD files ([`Engine::take_reads`]) and
//! the stores' background work ([`Engine::take_work`]). Searches by tag, of which one answer may need many, run in
//! bounded batches. Appends are held while a store is freeing space, or has enough for its next sync.
//!
//! It relies on being called when a store's fence may have completed ([`Engine::fenced`]), when a slow operation has
//! finished, and at its deadline ([`Engine::next_deadline`]). It promises that writes reach each store in the order in
//! which its member issued them, that a member learns of durable writes only after the fence that covers them, and that
//! one fence covers all queued writes.
//!
//! This crate is internal: any release may change it.

#![allow(missing_docs, reason = "the crate is internal")]

use std::collections::{BTreeSet, VecDeque};
use std::mem;

use flexlog_protocol::ages::{CLOCK_LEVEL, ClockReading};
use flexlog_protocol::api::{Answer, Failure, ReplicaStatus, Request};
use flexlog_protocol::media::{Background, LogStore, Room};
use flexlog_protocol::peer::{NodeMessage, Peer, ToLeader, ToMember};
use flexlog_protocol::{Color, Incarnation, Position, ReplicaId, SeqNum, ShardId, Time, View};
use flexlog_replica::{ConnId, Fetch, Input};
use flexlog_sequencer::{self as leader, Sequencer, ShardLeader, ViewOutcome, position as tree};

pub mod access;
mod admission;
mod answers;
mod appends;
pub mod cleaner;
mod counts;
mod deleted;
mod duty;
mod growth;
mod health;
pub mod jobs;
mod large_records;
mod members;
mod missing;
#[cfg(any(test, feature = "planted-bugs"))]
pub mod planted;
mod position;
mod refill;
mod routing;
mod scrub;
mod slow;
mod space;
pub mod standby;
mod sync_limit;
mod trace;
mod validate;

use admission::Admission;
use answers::Answers;
pub use answers::{FULL_BYTES, cost};
pub use counts::{MemberState, Stopwatch, Written};
pub use duty::Duty;
pub use growth::Growth;
pub use members::{Member, ReadDone, SlowRead, StoreAt, restore};
use position::PositionCores;
pub use position::{Claimed, PositionConfig, ShardConfig};
use routing::has_entries;
pub use slow::Slow;
pub use trace::{Mark, Tracer};

/// The most searches by tag in one call of [`Engine::run`].
const MAX_SEARCHES: usize = 64;

/// The connection id of the requests of [jobs]. No client has this id.
pub const OWN: ConnId = ConnId(u64::MAX);

/// A message inside the process, and the core that it is addressed to.
#[derive(Clone, Debug)]
pub enum Message {
    /// For the member at this index.
    Member(usize, Input),
    /// For the leader of this shard.
    Leader(ShardId, leader::Input),
    /// For the position's sequencer.
    Sequencer(tree::Input),
}

/// An event that the engine's caller must handle.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Event {
    /// The position and all its shards are serving.
    Serving,
    /// The caller must claim the position again and pass the result to [`Engine::lead`]: the epoch's numbers are used
    /// up, a child or member lost messages, or a shard can drop an unreachable member only under a new leader.
    ClaimAgain,
    /// The caller must change a shard's view in the metadata, provided that this incarnation still holds the position,
    /// and pass the outcome to [`Engine::view_decided`].
    ChangeView {
        /// The incarnation that requests the change.
        by: Incarnation,
        /// The shard.
        shard: ShardId,
        /// The view that the metadata is expected to have.
        from: View,
        /// The new view.
        to: View,
    },
    /// Another process holds the position.
    Deposed,
}

/// The cores of one process, their stores and the message queue between them.
pub struct Engine<S> {
    members: Vec<Member<S>>,
    /// Status of this process's replicas whose stores did not open.
    unopened: Vec<ReplicaStatus>,
    cores: Option<PositionCores>,
    queue: VecDeque<Message>,
    /// Outgoing messages, in order for each destination process.
    remote: Vec<(Peer, Vec<NodeMessage>)>,
    answers: Answers,
    reads: Vec<SlowRead>,
    work: Vec<(StoreAt, Background)>,
    /// Searches by tag deferred to the next run, with their members' indexes; and the number done in this run.
    searches: VecDeque<(usize, Fetch)>,
    large_records: large_records::LargeRecords,
    searched: usize,
    admission: Admission,
    /// The space for appends as last announced to the members.
    announced_space: Room,
    events: Vec<Event>,
    stopped: Option<String>,
    serving: bool,
    /// How long the sequencer batches messages for its parent, in microseconds; and when the current batch is due.
    linger_micros: u64,
    flush_due: Option<Time>,
    /// Replicas that are connected.
    reached: BTreeSet<ReplicaId>,
    appends: u64,
    written: Written,
    traffic: counts::Traffic,
    growth: Growth,
    tracer: Option<Tracer>,
    /// The time passed to the latest call of [`Engine::run`].
    now: Time,
    member_out: Vec<flexlog_replica::Output>,
    leader_out: Vec<leader::Output>,
    sequencer_out: Vec<tree::Output>,
}

impl<S> Engine<S> {
    /// An engine with `members`, in the order of their shard's view and without a leader yet, and optionally a
    /// position, which is not held until [`Engine::lead`] is called.
    #[must_use]
    pub fn new(members: Vec<Member<S>>, position: Option<PositionConfig>) -> Self {
        // Local members need no connection.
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
            large_records: large_records::LargeRecords::default(),
            searched: 0,
            admission: Admission::default(),
            announced_space: Room::default(),
            events: Vec::new(),
            stopped: None,
            serving: false,
            linger_micros: 0,
            flush_due: None,
            reached,
            appends: 0,
            written: Written::default(),
            traffic: counts::Traffic::default(),
            growth: Growth::default(),
            tracer: None,
            now: Time::default(),
            member_out: Vec::new(),
            leader_out: Vec::new(),
            sequencer_out: Vec::new(),
        };
        engine.report_damage();
        engine
    }
}

impl<S: LogStore> Engine<S> {
    /// Adds the status of replicas whose stores did not open.
    #[must_use]
    pub fn with_unopened(self, unopened: Vec<ReplicaStatus>) -> Self {
        Self { unopened, ..self }
    }

    /// Enables the fast path of the shards that this process leads, and the detection of failures before the timeout.
    /// A process's only member is its shard's anchor. Members are enabled one by one, with
    /// [`with_fast_path`](flexlog_replica::Replica::with_fast_path).
    #[must_use]
    pub fn with_fast_path(self) -> Self {
        let anchors = if let [only] = &self.members[..] { vec![only.id] } else { Vec::new() };
        self.with_anchors(anchors)
    }

    /// Like [`Engine::with_fast_path`], with any replicas as anchors. That is safe, but only a local one is faster.
    #[must_use]
    pub fn with_anchors(mut self, anchors: Vec<ReplicaId>) -> Self {
        if let Some(cores) = &mut self.cores {
            cores.anchors = Some(anchors);
        }
        self
    }

    /// The members of this process.
    #[must_use]
    pub fn members(&self) -> &[Member<S>] {
        &self.members
    }

    /// The members' cores.
    pub fn replicas(&self) -> impl Iterator<Item = &flexlog_replica::Replica> {
        self.members.iter().map(|member| &member.replica)
    }

    /// The members, for access to their stores.
    pub fn members_mut(&mut self) -> &mut [Member<S>] {
        &mut self.members
    }

    /// The position's sequencer, while this process holds it.
    #[must_use]
    pub fn sequencer(&self) -> Option<&Sequencer> {
        self.cores.as_ref()?.held.as_ref().map(|(_, sequencer)| sequencer)
    }

    /// The leader of a shard, while this process holds its position.
    #[must_use]
    pub fn leader(&self, shard: ShardId) -> Option<&ShardLeader> {
        self.cores.as_ref()?.leader(shard)
    }

    /// The incarnation and configuration of the position, while this process holds it.
    #[must_use]
    pub fn holding(&self) -> Option<(Incarnation, &PositionConfig)> {
        self.cores.as_ref().and_then(|cores| Some((cores.incarnation()?, &cores.config)))
    }

    /// Sets the child positions. Call [`Engine::lead`] next.
    pub fn set_children(&mut self, children: Vec<Position>) {
        if let Some(cores) = &mut self.cores {
            cores.config.children = children;
        }
    }

    /// Reports a shard's view from the metadata, after all earlier deletions. No leader tells a member that it was
    /// removed, so without this its readers would wait forever. Call [`Engine::run`] next.
    pub fn view_known(&mut self, shard: ShardId, view: &View) {
        self.cores.iter_mut().for_each(|cores| cores.note_view(shard, view));
        let members = self.members.iter().enumerate().filter(|(_, member)| member.replica.shard() == shard);
        for (index, Member { id, replica, .. }) in members {
            self.queue.push_back(Message::Member(index, Input::ViewKnown(view.number)));
            let is_newer = replica.view().is_some_and(|known| known.number < view.number);
            if is_newer && !view.members.contains(id) && !replica.is_outside() {
                self.queue.push_back(Message::Member(index, Input::LeftOut));
            }
        }
    }

    /// Starts holding the position as `incarnation`, replacing any earlier one. `claimed` is the metadata as read after
    /// the claim. Call [`Engine::run`] next.
    pub fn lead(&mut self, now: Time, incarnation: Incarnation, claimed: Claimed) {
        let Some(cores) = &mut self.cores else { return };
        // Messages queued for the old sequencer and leaders must not reach the new ones.
        self.queue.retain(|message| matches!(message, Message::Member(..)));
        self.serving = false;
        self.stopped = None;
        cores.lead(incarnation, claimed, &mut self.sequencer_out);
        self.route_sequencer();
        self.now = now;
        self.for_each_leader(|leader, out| leader.start(now, out));
        self.skip_failed_replicas();
        self.present_all();
    }

    /// Reports that a peer is connected. A replica outside its shard's view can then be added to it.
    pub fn reached(&mut self, peer: Peer) {
        if let Peer::Replica(replica) = peer {
            self.reached.insert(replica);
            self.present(replica);
        }
    }

    /// Reports that a peer is no longer connected.
    pub fn unreached(&mut self, peer: Peer) {
        if let Peer::Replica(replica) = peer {
            self.reached.remove(&replica);
        }
    }

    /// Reports that a replica is probably down; see [`ShardLeader::suspect`]. Call [`Engine::run`] next.
    pub fn suspect(&mut self, now: Time, replica: ReplicaId) {
        self.cores.iter_mut().flat_map(|cores| &mut cores.leaders).for_each(|(_, leader)| leader.suspect(now, replica));
    }

    /// Announces every connected replica to its leader, so that one in backoff is retried soon. Call [`Engine::run`]
    /// next.
    pub fn present_all(&mut self) {
        self.reached.clone().into_iter().for_each(|replica| self.present(replica));
    }

    /// Announces a replica to its shard's leader, if the replica is connected.
    fn present(&mut self, replica: ReplicaId) {
        let shard = self.cores.as_ref().and_then(|cores| cores.shard_of(replica));
        if let Some(shard) = shard.filter(|_| self.reached.contains(&replica)) {
            self.queue.push_back(Message::Leader(shard, leader::Input::Present(replica)));
        }
    }

    /// Sets the replicas assigned to one of the position's shards, members or not.
    pub fn set_replicas(&mut self, shard: ShardId, replicas: Vec<ReplicaId>) {
        if let Some(cores) = &mut self.cores {
            cores.set_replicas(shard, replicas.clone());
        }
        self.queue.push_back(Message::Leader(shard, leader::Input::Replicas(replicas.clone())));
        replicas.into_iter().for_each(|replica| self.present(replica));
    }

    /// Takes the outcome of an [`Event::ChangeView`]. Call [`Engine::run`] next.
    pub fn view_decided(&mut self, by: Incarnation, shard: ShardId, outcome: ViewOutcome) {
        if self.cores.as_ref().and_then(PositionCores::incarnation) == Some(by) {
            self.queue.push_back(Message::Leader(shard, leader::Input::View(outcome)));
            // A dropped member may have stayed connected, and then no link announces it again. An abandoned learner
            // still waits out its backoff.
            if outcome == ViewOutcome::Applied {
                self.present_all();
            }
        }
    }

    /// Stops holding the position, because another process has claimed it. Members and messages in flight are left
    /// alone: receivers reject this incarnation's messages from now on. Call [`Engine::run`] next.
    pub fn depose(&mut self) {
        let Some(cores) = &mut self.cores else { return };
        cores.depose();
        self.queue.retain(|message| matches!(message, Message::Member(..)));
        self.serving = false;
        self.stopped = None;
        self.flush_due = None;
    }

    /// Applies `action` to every shard leader, and routes the outputs.
    fn for_each_leader(&mut self, action: impl Fn(&mut ShardLeader, &mut Vec<leader::Output>)) {
        let mut index = 0;
        while let Some(&mut (shard, ref mut leader)) =
            self.cores.as_mut().and_then(|cores| cores.leaders.get_mut(index))
        {
            action(leader, &mut self.leader_out);
            self.route_leader(shard);
            index += 1;
        }
    }

    /// Takes a message from a core of another process. Call [`Engine::run`] next.
    pub fn remote(&mut self, message: NodeMessage) {
        match message {
            NodeMessage::ToMember { to, message, .. } => {
                if has_entries(&message) {
                    self.trace(Mark::Told);
                }
                if let Some(index) = self.members.iter().position(|member| member.id == to) {
                    self.queue.push_back(Message::Member(index, Input::Leader(message)));
                }
            }
            NodeMessage::ToLeader { shard, from, message } => {
                if matches!(message.message, ToLeader::Persisted(_)) {
                    self.trace(Mark::Heard);
                }
                self.queue.push_back(Message::Leader(shard, leader::Input::Member { from, message }));
            }
            NodeMessage::Peer { from, to, message, .. } => self.send_to_peer(from, to, message),
            NodeMessage::Up { to, message } if self.holds(to) => {
                let from = message.from.position;
                self.queue.push_back(Message::Sequencer(tree::Input::Child { from, message }));
            }
            NodeMessage::Down { to, message } if self.holds(to) => {
                self.queue.push_back(Message::Sequencer(tree::Input::Parent(message)));
            }
            // Sent to another position that had this address before.
            NodeMessage::Up { .. } | NodeMessage::Down { .. } => {}
        }
    }

    fn holds(&self, position: Position) -> bool {
        self.cores.as_ref().is_some_and(|cores| cores.config.position == position)
    }

    /// Reports that a peer restarted, was replaced or lost messages, so the state that it needs must be sent again.
    pub fn replaced(&mut self, peer: Peer) {
        match (peer, &self.cores) {
            (Peer::Replica(replica), cores) => {
                if let Some(shard) = cores.as_ref().and_then(|cores| cores.shard_with(replica)) {
                    self.queue.push_back(Message::Leader(shard, leader::Input::Lost(replica)));
                    // The replica may still be connected, and can then rejoin.
                    self.present(replica);
                }
                self.broadcast(|| Input::PeerReplaced(replica));
            }
            (Peer::Position(position), Some(cores)) if cores.config.position == position => {
                // A member that follows the leader here does not use the link. But it may be sealed by a newer one
                // before this process learns that it is deposed.
                let held = cores.incarnation().map(|me| me.epoch);
                for (index, member) in self.members.iter().enumerate() {
                    if held < Some(member.replica.summary().epoch) {
                        self.queue.push_back(Message::Member(index, Input::LeaderReplaced(position)));
                    }
                }
            }
            (Peer::Position(position), Some(cores)) if cores.config.parent == Some(position) => {
                self.queue.push_back(Message::Sequencer(tree::Input::ParentReplaced));
            }
            (Peer::Position(position), Some(_)) => {
                self.queue.push_back(Message::Sequencer(tree::Input::ChildReplaced(position)));
            }
            (Peer::Position(position), None) => self.broadcast(|| Input::LeaderReplaced(position)),
        }
    }

    /// Outgoing messages, in order for each destination process. The caller clears the lists.
    pub fn remote_messages(&mut self) -> impl Iterator<Item = (Peer, &mut Vec<NodeMessage>)> {
        self.remote.iter_mut().filter(|(_, messages)| !messages.is_empty()).map(|(peer, messages)| (*peer, messages))
    }

    /// Whether clients can append to and read from this process.
    #[must_use]
    pub fn has_members(&self) -> bool {
        !self.members.is_empty()
    }

    /// The index of the member that serves a connection's reads.
    fn reader_of(&self, conn: ConnId) -> usize {
        // A connection sticks to one member, so that a record that it has read stays readable for it.
        let first = self.answers.next_readers.get(&conn).copied().unwrap_or(conn.0 as usize);
        let count = self.members.len().max(1);
        let is_available = |member: &Member<S>| !member.replica.is_outside() && self.is_in_view(member);
        let serves = |index: &usize| self.members.get(*index).is_some_and(is_available);
        (0..count).map(|i| first.wrapping_add(i) % count).find(serves).unwrap_or(first % count)
    }

    /// Queues a client's request. Call [`Engine::run`] next.
    pub fn request(&mut self, from: ConnId, request: Request) {
        match request {
            Request::Append(request) => {
                self.trace(Mark::Received);
                self.append(from, &request);
            }
            // Only replicas have records; a position that leads them has none.
            request if self.members.is_empty() => {
                if let Some(id) = request.awaited() {
                    self.answer(from, Answer::failed(id, Failure::no_replica()));
                }
            }
            Request::OpenSession { id, .. }
            | Request::Trim { id, .. }
            | Request::Note { id, .. }
            | Request::ReleaseTags { id, .. }
            | Request::Remove { id, .. }
                if self.is_stuck() =>
            {
                // Entries commit on all members or on none, so the client would wait without ever learning why.
                let why = Failure::StorageFailed(self.failed().unwrap_or_default());
                self.answer(from, Answer::failed(id, why));
            }
            // The connection's reader may have changed since it subscribed; members ignore unknown subscriptions.
            Request::Credit { .. } | Request::Unsubscribe { .. } => {
                self.broadcast(|| Input::Request { from, request: request.clone() });
            }
            request => {
                let reader = self.reader_of(from);
                self.queue.push_back(Message::Member(reader, Input::Request { from, request }));
            }
        }
    }

    /// Reports that acknowledgements and commits are about to be delayed. Members whose readers wait for a commit then
    /// ask for the tail, which ends the delay. Call [`Engine::run`] next.
    pub fn commits_delayed(&mut self) {
        self.broadcast(|| Input::CommitsDelayed);
    }

    /// Reports that a client has disconnected. Its appends continue.
    pub fn disconnected(&mut self, conn: ConnId) {
        self.set_full(conn, false);
        self.answers.next_readers.remove(&conn);
        self.broadcast(|| Input::Disconnected(conn));
    }

    fn broadcast(&mut self, input: impl Fn() -> Input) {
        self.queue.extend((0..self.members.len()).map(|index| Message::Member(index, input())));
    }

    /// Reports that [`Engine::next_deadline`] has passed.
    pub fn tick(&mut self) {
        self.broadcast(|| Input::Tick);
        let shards = self.cores.iter().flat_map(PositionCores::shards);
        self.queue.extend(shards.map(|shard| Message::Leader(shard, leader::Input::Tick)));
    }

    /// When to call [`Engine::tick`], unless something else happens first.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Time> {
        let members = self.members.iter().filter_map(|member| member.replica.next_deadline());
        let stores = self.members.iter().filter(|member| !member.working && member.failed.is_none());
        let stores = stores.filter_map(|member| member.store.background_at());
        let leaders = self.cores.iter().flat_map(|cores| &cores.leaders).filter_map(|(_, it)| it.next_deadline());
        let scrubs = self.members.iter().filter_map(Member::scrub_deadline);
        let copies = self.members.iter().filter_map(Member::copy_deadline);
        members.chain(stores).chain(scrubs).chain(copies).chain(leaders).chain(self.flush_due).min()
    }

    /// Runs until there are answers to send, or until all remaining work waits for fences, deadlines or clients.
    ///
    /// Returns whether to call it again at once. It returns early so that a client's answer is not delayed by other
    /// work.
    pub fn run(&mut self, now: Time) -> bool {
        self.now = now;
        self.search_on();
        loop {
            while let Some(message) = self.next_message() {
                self.step(now, message);
            }
            if !self.answers.is_empty() {
                return true;
            }
            self.idle(now);
            if self.queue.is_empty() {
                return self.is_searching();
            }
        }
    }

    /// The messages waiting for [`Engine::step`], oldest first.
    pub fn queued(&self) -> &VecDeque<Message> {
        &self.queue
    }

    /// Takes the next message out of the queue, for [`Engine::step`].
    pub fn next_message(&mut self) -> Option<Message> {
        let next = self.queue.pop_front();
        if next.is_none() {
            self.admission.on_stored();
        }
        next
    }

    /// Does the work that is batched until the queue is empty: flushes the members, the leaders and the sequencer, then
    /// fences and maintains the stores. Stops as soon as a step queues messages.
    pub fn idle(&mut self, now: Time) {
        self.now = now;
        if self.queue.is_empty() {
            self.flush_members();
        }
        self.for_each_leader(ShardLeader::flush);
        let has_lingered = self.linger_micros == 0 || self.flush_due.is_some_and(|due| due <= now);
        if has_lingered && let Some(sequencer) = self.cores.as_mut().and_then(PositionCores::sequencer) {
            self.flush_due = None;
            sequencer.flush(&mut self.sequencer_out);
            self.route_sequencer();
        }
        if self.queue.is_empty() {
            self.start_fences();
        }
        // The order matters: starting background work can change what a store reports about its space.
        if self.queue.is_empty() {
            self.drop_stale_refills();
            self.schedule_background_work(now);
            self.advance_refills();
            self.check_space(now);
        }
        if self.queue.is_empty() {
            self.request_checkpoints();
        }
        if self.queue.is_empty() {
            self.release_held();
            self.release_copies(now);
        }
        if self.queue.is_empty() {
            self.scrub(now);
        }
        debug_assert_eq!(self.validate(), Ok(()));
    }

    /// Makes the sequencer batch messages for its parent for up to `micros` microseconds.
    #[must_use]
    pub fn with_linger(self, micros: u64) -> Self {
        Self { linger_micros: micros, ..self }
    }

    /// Takes the reads to run on another thread. Pass each result to [`Engine::read_done`].
    pub fn take_reads(&mut self) -> Vec<SlowRead> {
        mem::take(&mut self.reads)
    }

    /// Takes the background work to run on another thread, in order. Call [`Engine::work_done`] after each item.
    pub fn take_work(&mut self) -> Vec<(StoreAt, Background)> {
        mem::take(&mut self.work)
    }

    /// Takes the events that the caller must handle.
    pub fn take_events(&mut self) -> Vec<Event> {
        mem::take(&mut self.events)
    }

    /// Delivers one message to its core, and routes the core's outputs.
    pub fn step(&mut self, now: Time, message: Message) {
        self.now = now;
        match message {
            Message::Member(index, input) => {
                let member = &mut self.members[index];
                match &input {
                    Input::StageRefused(_) => member.refusing.told(),
                    Input::Durable { .. } => member.sync_limit.on_synced(now),
                    Input::Leader(envelope) => {
                        if let ToMember::Complete { token, .. } = envelope.message
                            && self.admission.holds(token.session)
                        {
                            member.replica.on_appends_held(now, token.session);
                        }
                    }
                    _ => {}
                }
                let Some(input) = self.members[index].hold_copy(now, input) else { return };
                self.members[index].replica.handle(now, input, &mut self.member_out);
                self.route_member(index);
            }
            Message::Leader(shard, input) => {
                if let Some(leader) = self.cores.as_mut().and_then(|cores| cores.leader_mut(shard)) {
                    leader.handle(now, input, &mut self.leader_out);
                    self.route_leader(shard);
                }
            }
            Message::Sequencer(input) => {
                if let Some(sequencer) = self.cores.as_mut().and_then(PositionCores::sequencer) {
                    sequencer.handle(input, &mut self.sequencer_out);
                    if self.linger_micros > 0 {
                        self.flush_due.get_or_insert(now.after(self.linger_micros));
                    }
                    self.route_sequencer();
                }
            }
        }
    }

    /// Whether any local replica knows the color.
    #[must_use]
    pub fn knows(&self, color: Color) -> bool {
        self.members.iter().any(|member| member.replica.knows(color))
    }

    /// The color's trim point (inclusive), if it was ever trimmed.
    #[must_use]
    pub fn trim_point(&self, color: Color) -> Option<SeqNum> {
        self.members.get(self.reader_of(OWN)).and_then(|member| member.replica.trim_point(color))
    }

    /// The growth of colors, for retention.
    #[must_use]
    pub fn growth(&self) -> &Growth {
        &self.growth
    }

    /// The [current member](Self::current_member), and the growth for setting counters and thresholds.
    pub(crate) fn member_and_growth(&mut self) -> (Option<&flexlog_replica::Replica>, &mut Growth) {
        let index = self.current_member().map(|_| self.reader_of(OWN));
        (index.map(|index| &self.members[index].replica), &mut self.growth)
    }

    /// Lets the members and leaders use what the cluster's level allows, and gives the leaders the time. Call it before
    /// each [`Engine::run`].
    pub fn set_environment(&mut self, level: u32, clock: ClockReading) {
        for member in &mut self.members {
            member.set_level(level);
        }
        self.set_clock(level, clock);
    }

    /// The part of [`Engine::set_environment`] that concerns the leaders.
    pub fn set_clock(&mut self, level: u32, clock: ClockReading) {
        if let Some(cores) = self.cores.as_mut().filter(|_| level >= CLOCK_LEVEL) {
            for (_, leader) in &mut cores.leaders {
                leader.set_clock(clock);
            }
        }
    }

    /// Number of appends that were numbered since the process started.
    #[must_use]
    pub fn appends(&self) -> u64 {
        self.appends
    }
}
