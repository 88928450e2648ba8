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

use std::collections::VecDeque;
use std::mem;

use flexlog_protocol::ages::ClockReading;
use flexlog_protocol::api::{Answer, Failure, ReplicaStatus, Request};
use flexlog_protocol::media::{Background, LogStore};
use flexlog_protocol::peer::{NodeMessage, Peer, ToMember};
use flexlog_protocol::{Color, Incarnation, SeqNum, ShardId, Time, View};
use flexlog_replica::{ConnId, Input};
use flexlog_sequencer::{self as leader, position as tree};

pub mod access;
mod admission;
mod answers;
mod appends;
pub mod cleaner;
mod counts;
mod deleted;
mod growth;
mod health;
pub mod jobs;
mod large_records;
mod leading;
mod members;
pub mod planted;
mod position;
mod reads;
mod refill;
mod router;
mod routing;
mod scrub;
mod space;
pub mod standby;
mod sync_limit;
mod trace;
mod validate;

use answers::Answers;
pub use answers::{FULL_BYTES, cost};
use appends::Intake;
use counts::Counts;
pub use counts::{MemberState, Stopwatch, Written};
pub use growth::Growth;
pub use members::{Member, StoreAt, restore};
use position::PositionCores;
pub use position::{Claimed, Duty, PositionConfig, ShardConfig, Slow};
use reads::Reads;
pub use reads::{ReadDone, SlowRead};
use router::Router;
pub use trace::{Mark, Tracer};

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
    router: Router,
    intake: Intake,
    reads: Reads,
    answers: Answers,
    counts: Counts,
    growth: Growth,
    /// The time passed to the latest call of [`Engine::run`].
    now: Time,
    member_out: Vec<flexlog_replica::Output>,
}

impl<S> Engine<S> {
    /// An engine with `members`, in the order of their shard's view and without a leader yet, and optionally a
    /// position, which is not held until [`Engine::lead`] is called.
    #[must_use]
    pub fn new(mut members: Vec<Member<S>>, position: Option<PositionConfig>) -> Self {
        let mut router = Router::new(members.iter().map(|member| (member.id, member.replica.shard())).collect());
        for (index, member) in members.iter_mut().enumerate() {
            member.index = index;
            member.report_damage(&mut router);
        }
        Self {
            cores: position.map(|config| PositionCores::new(config, members.iter().map(|member| member.id).collect())),
            members,
            unopened: Vec::new(),
            router,
            intake: Intake::default(),
            reads: Reads::default(),
            answers: Answers::default(),
            counts: Counts::default(),
            growth: Growth::default(),
            now: Time::default(),
            member_out: Vec::new(),
        }
    }

    /// Replaces the tracer; `None` turns tracing off.
    pub fn set_tracer(&mut self, tracer: Option<Tracer>) {
        self.router.tracer = tracer;
    }
}

impl<S: LogStore> Engine<S> {
    /// Adds the status of replicas whose stores did not open.
    #[must_use]
    pub fn with_unopened(self, unopened: Vec<ReplicaStatus>) -> Self {
        Self { unopened, ..self }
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

    /// Reports a shard's view from the metadata, after all earlier deletions. No leader tells a member that it was
    /// removed, so without this its readers would wait forever. Call [`Engine::run`] next.
    pub fn view_known(&mut self, shard: ShardId, view: &View) {
        self.with_cores(|cores, _| cores.note_view(shard, view));
        let members = self.members.iter().enumerate().filter(|(_, member)| member.replica.shard() == shard);
        for (index, Member { id, replica, .. }) in members {
            self.router.tell_member(index, Input::ViewKnown(view.number));
            let is_newer = replica.view().is_some_and(|known| known.number < view.number);
            if is_newer && !view.members.contains(id) && !replica.is_outside() {
                self.router.tell_member(index, Input::LeftOut);
            }
        }
    }

    /// Takes a message from a core of another process. Call [`Engine::run`] next.
    pub fn remote(&mut self, message: NodeMessage) {
        self.router.receive(message, |to| self.cores.as_ref().is_some_and(|cores| cores.config.position == to));
    }

    /// Reports that a peer restarted, was replaced or lost messages, so the state that it needs must be sent again.
    pub fn replaced(&mut self, peer: Peer) {
        match (peer, &self.cores) {
            (Peer::Replica(replica), cores) => {
                if let Some(cores) = cores {
                    cores.on_replica_replaced(replica, &mut self.router);
                }
                self.router.tell_members(|| Input::PeerReplaced(replica));
            }
            (Peer::Position(position), Some(cores)) if cores.config.position == position => {
                // A member that follows the leader here does not use the link. But it may be sealed by a newer one
                // before this process learns that it is deposed.
                let held = cores.incarnation().map(|me| me.epoch);
                for (index, member) in self.members.iter().enumerate() {
                    if held < Some(member.replica.summary().epoch) {
                        self.router.tell_member(index, Input::LeaderReplaced(position));
                    }
                }
            }
            (Peer::Position(position), Some(cores)) if cores.config.parent == Some(position) => {
                self.router.tell_sequencer(tree::Input::ParentReplaced);
            }
            (Peer::Position(position), Some(_)) => {
                self.router.tell_sequencer(tree::Input::ChildReplaced(position));
            }
            (Peer::Position(position), None) => self.router.tell_members(|| Input::LeaderReplaced(position)),
        }
    }

    /// Outgoing messages, in order for each destination process. The caller clears the lists.
    pub fn remote_messages(&mut self) -> impl Iterator<Item = (Peer, &mut Vec<NodeMessage>)> {
        self.router.remote()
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
                self.router.trace(Mark::Received);
                self.intake.append((from, &request), &mut self.members, &mut self.router, &mut self.answers);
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
                self.router.tell_members(|| Input::Request { from, request: request.clone() });
            }
            request => {
                let reader = self.reader_of(from);
                self.router.tell_member(reader, Input::Request { from, request });
            }
        }
    }

    /// Reports that acknowledgements and commits are about to be delayed. Members whose readers wait for a commit then
    /// ask for the tail, which ends the delay. Call [`Engine::run`] next.
    pub fn commits_delayed(&mut self) {
        self.router.tell_members(|| Input::CommitsDelayed);
    }

    /// Reports that a client has disconnected. Its appends continue.
    pub fn disconnected(&mut self, conn: ConnId) {
        self.set_full(conn, false);
        self.answers.next_readers.remove(&conn);
        self.router.tell_members(|| Input::Disconnected(conn));
    }

    fn answer(&mut self, to: ConnId, answer: Answer) {
        self.answers.push(to, answer, &mut self.router);
    }

    /// Takes the buffered answers, by connection. The caller sends them, then calls [`Engine::set_full`] for each
    /// connection.
    pub fn take_answers(&mut self) -> impl Iterator<Item = (ConnId, Vec<Answer>)> + use<'_, S> {
        self.answers.take()
    }

    /// Sets whether a client's outbound buffer is full. No records are read for a full client. Call [`Engine::run`]
    /// next.
    pub fn set_full(&mut self, client: ConnId, is_full: bool) {
        self.answers.set_full(client, is_full, &mut self.router);
    }

    /// Whether so many appends of a connection are held that it should not be read.
    #[must_use]
    pub fn has_backlog(&self, conn: ConnId) -> bool {
        self.intake.admission.exceeds_share(conn)
    }

    /// The bytes of the appends that wait for the stores.
    #[must_use]
    pub fn held_bytes(&self) -> usize {
        self.intake.admission.held_bytes()
    }

    /// Reports that [`Engine::next_deadline`] has passed.
    pub fn tick(&mut self) {
        self.router.tell_members(|| Input::Tick);
        let shards = self.cores.iter().flat_map(PositionCores::shards);
        self.router.queue.extend(shards.map(|shard| Message::Leader(shard, leader::Input::Tick)));
    }

    /// When to call [`Engine::tick`], unless something else happens first.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Time> {
        let members = self.members.iter().filter_map(Member::next_deadline);
        members.chain(self.cores.as_ref().and_then(PositionCores::next_deadline)).min()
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
            if self.router.queue.is_empty() {
                return self.is_searching();
            }
        }
    }

    /// The messages waiting for [`Engine::step`], oldest first.
    pub fn queued(&self) -> &VecDeque<Message> {
        &self.router.queue
    }

    /// Takes the next message out of the queue, for [`Engine::step`].
    pub fn next_message(&mut self) -> Option<Message> {
        let next = self.router.queue.pop_front();
        if next.is_none() {
            self.intake.admission.on_stored();
        }
        next
    }

    /// Does the work that is batched until the queue is empty: flushes the members, the leaders and the sequencer, then
    /// fences and maintains the stores. Stops as soon as a step queues messages.
    pub fn idle(&mut self, now: Time) {
        self.now = now;
        // The members learn that their stores have accepted their writes, so no refusal may be queued.
        if self.router.queue.is_empty() {
            self.each_replica(|member, out| {
                member.replica.flush(now, member.room(), out);
                true
            });
        }
        self.with_cores(|cores, router| cores.flush(now, router));
        if self.router.queue.is_empty() {
            self.each_member(|member, _| member.start_fence(now));
            self.fenced();
        }
        // The order matters: starting background work can change what a store reports about its space.
        if self.router.queue.is_empty() {
            self.each_member(|member, router| {
                member.drop_stale_refills(now);
                member.start_work(now, router)
            });
            for member in &mut self.members {
                member.report_damage(&mut self.router);
                member.advance_refill(&mut self.router);
            }
            space::check_space(now, &mut self.members);
        }
        if self.router.queue.is_empty() {
            self.each_replica(|member, out| {
                member.must_free_pinned_space().then(|| member.replica.free_pinned_space(out)).is_some()
            });
            for member in &mut self.members {
                member.request_checkpoint(&mut self.router);
            }
        }
        if self.router.queue.is_empty() {
            self.intake.release_held(now, &mut self.members, &mut self.router, &mut self.answers);
            self.each_replica(|member, out| {
                member.release_copy(now).map(|input| member.replica.handle(now, input, out)).is_some()
            });
        }
        if self.router.queue.is_empty() {
            for member in &mut self.members {
                member.continue_scrub(now, &mut self.router);
            }
        }
        debug_assert_eq!(self.validate(), Ok(()));
    }

    /// Runs a bounded number of the searches by tag that an earlier run has deferred.
    pub fn search_on(&mut self) {
        self.reads.search_on(&self.members, &mut self.router);
    }

    /// Whether searches by tag are deferred to the next call of [`Engine::run`].
    #[must_use]
    pub fn is_searching(&self) -> bool {
        self.reads.is_searching()
    }

    /// Polls the stores for completed fences. Call it whenever a fence may have completed.
    pub fn fenced(&mut self) {
        self.each_member(Member::poll_fence);
    }

    /// Checks that the medium under each store is still present. Call it periodically, then call [`Engine::run`].
    pub fn check_stores(&mut self) {
        self.each_member(|member, _| if member.failed.is_none() { member.store.check_medium() } else { Ok(()) });
    }

    /// Takes the result of a [`SlowRead`]. Call [`Engine::run`] next.
    pub fn read_done(&mut self, done: ReadDone) {
        self.reads.on_done(self.now, &mut self.members, done, &mut self.router);
    }

    /// Reports that a store's background work has finished. Call [`Engine::run`] next.
    pub fn work_done(&mut self, store: StoreAt) {
        self.members[store.0].working = false;
        // Moving records to SSD files may have freed space for a checkpoint.
        self.members[store.0].checkpoint_blocked = false;
    }

    /// Takes the reads to run on another thread. Pass each result to [`Engine::read_done`].
    pub fn take_reads(&mut self) -> Vec<SlowRead> {
        mem::take(&mut self.router.reads)
    }

    /// Takes the background work to run on another thread, in order. Call [`Engine::work_done`] after each item.
    pub fn take_work(&mut self) -> Vec<(StoreAt, Background)> {
        mem::take(&mut self.router.work)
    }

    /// Takes the events that the caller must handle.
    pub fn take_events(&mut self) -> Vec<Event> {
        mem::take(&mut self.router.events)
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
                            && self.intake.admission.holds(token.session)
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
                self.with_cores(|cores, router| cores.on_leader_input(now, shard, input, router));
            }
            Message::Sequencer(input) => self.with_cores(|cores, router| cores.on_sequencer_input(now, input, router)),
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
}
