//! The cores of one process, on one thread: members with their stores, a position of the tree with the leaders of its
//! shards, or both.
//!
//! Cores of one process speak to each other through one queue that is emptied before anything waits: in the embedded
//! cluster a record that a client sent is staged on all members, numbered, and in every member's log when [`Engine::run`]
//! returns, where the device is memory; where it is a file, as far as the fences that are done allow. Nothing is sent
//! from one thread to another on that way. What is for a core of another process collects ([`Engine::remote_messages`]).
//!
//! It is pure: it has no socket, clock, thread or chance, and reaches storage through [`LogStore`] alone. A node calls
//! [`Engine::run`]; the simulator calls its parts, [`Engine::step`] and [`Engine::idle`], and looks at every message between.
//!
//! What takes its time is handed out to be done elsewhere: reads of SSD files ([`Engine::take_reads`]) and what stores do
//! in the background ([`Engine::take_work`]). Searches by tag, of which one answer may take many, are done a few at a time.
//! While a store is about to have room again, appends wait here.
//!
//! It relies on being told when a fence of a store may be done ([`Engine::fenced`]), when what it handed out has ended, and
//! when a deadline has come ([`Engine::next_deadline`]). It promises that writes reach each store in the order in which its
//! member made them, that a member hears of durable writes only after the fence that covers them, and one fence for all
//! that is queued.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem;
use std::sync::Arc;

use flexlog_protocol::api::{Answer, AppendRequest, Failure, ReplicaStatus, Request, SpentTags};
use flexlog_protocol::decoded::{AuxRequest, DecodedRequest};
use flexlog_protocol::media::{Background, LogStore, Room};
use flexlog_protocol::peer::{NodeMessage, Peer, ToLeader};
use flexlog_protocol::{Color, Incarnation, Position, ReplicaId, SeqNum, ShardId, Time, View};
use flexlog_replica::{ConnId, Fetch, Input};
use flexlog_sequencer::{Sequencer, ShardLeader, ViewOutcome, tree};

mod answers;
mod appends;
mod counts;
mod deleted;
mod growth;
mod health;
mod members;
mod position;
mod routing;
mod scrub;
mod slow;
mod space;
pub mod standby;
mod trace;

use answers::Answers;
pub use answers::{FULL_BYTES, cost};
pub use counts::{MemberState, Stopwatch, Written};
pub use growth::Growth;
pub use members::{Member, ReadDone, SlowRead, StoreAt, restore};
use position::PositionCores;
pub use position::{Claimed, PositionConfig, ShardConfig};
use routing::has_entries;
pub use slow::Slow;
pub use trace::{Mark, Tracer};

/// Searches by tag in one call of [`Engine::run`].
const MAX_SEARCHES: usize = 64;

/// The connection of the node's own requests: those that keep to the colors' retentions. No client has it.
pub const OWN: ConnId = ConnId(u64::MAX);

/// One message inside the process, and the core that it is for.
#[derive(Debug)]
pub enum Message {
    /// For the member at this index.
    Member(usize, Input),
    /// For the leader of this shard.
    Leader(ShardId, flexlog_sequencer::Input),
    /// For the position's sequencer.
    Sequencer(tree::Input),
}

/// What the engine needs from outside.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Event {
    /// The position serves, and all of its shards.
    Serving,
    /// The position is to be claimed again, and [`Engine::lead`] called with that: its epoch is used up, somebody that
    /// it leads lost what was said, or a shard can do without a member that is gone only under a new leader.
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
    searches: VecDeque<(usize, Fetch)>,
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
    written: Written,
    growth: Growth,
    probes: BTreeMap<ShardId, slow::Probes>,
    tracer: Option<Tracer>,
    /// When [`Engine::run`] was called last.
    now: Time,
    member_out: Vec<flexlog_replica::Output>,
    leader_out: Vec<flexlog_sequencer::Output>,
    sequencer_out: Vec<tree::Output>,
}

impl<S: LogStore> Engine<S> {
    /// Members, in the order of their shard's view, which follow no leader yet; and a place of the tree that nobody holds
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
            written: Written::default(),
            growth: Growth::default(),
            probes: BTreeMap::new(),
            tracer: None,
            now: Time::default(),
            member_out: Vec::new(),
            leader_out: Vec::new(),
            sequencer_out: Vec::new(),
        };
        engine.tell_damage();
        engine
    }

    /// The same beside these replicas, whose stores did not open.
    #[must_use]
    pub fn with_unopened(self, unopened: Vec<ReplicaStatus>) -> Self {
        Self { unopened, ..self }
    }

    /// The members of this process.
    #[must_use]
    pub fn members(&self) -> &[Member<S>] {
        &self.members
    }

    /// Their cores.
    pub fn replicas(&self) -> impl Iterator<Item = &flexlog_replica::Replica> {
        self.members.iter().map(|member| &member.replica)
    }

    /// The members, for their stores.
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

    /// The incarnation that holds the position, and what it has below it.
    #[must_use]
    pub fn holding(&self) -> Option<(Incarnation, &PositionConfig)> {
        self.cores.as_ref().and_then(|cores| Some((cores.incarnation()?, &cores.config)))
    }

    /// The positions right below are these. [`Engine::lead`] comes next.
    pub fn set_children(&mut self, children: Vec<Position>) {
        if let Some(cores) = &mut self.cores {
            cores.config.children = children;
        }
    }

    /// The metadata has this view of a shard. A member that it leaves out hears of that from no leader, and its readers would wait
    /// in vain. [`Engine::run`] comes next.
    pub fn view_known(&mut self, shard: ShardId, view: &View) {
        for (at, Member { id, replica, .. }) in self.members.iter().enumerate() {
            let is_newer = replica.view().is_some_and(|known| known.number < view.number);
            if replica.shard() == shard && is_newer && !view.members.contains(id) && !replica.is_outside() {
                self.queue.push_back(Message::Member(at, Input::LeftOut));
            }
        }
    }

    /// Holds the position as `incarnation`, in place of the one before, with what metadata had once that was claimed.
    /// [`Engine::run`] comes next.
    pub fn lead(&mut self, now: Time, incarnation: Incarnation, claimed: Claimed) {
        let Some(cores) = &mut self.cores else { return };
        // What the cores before were about to be told is not for these.
        self.queue.retain(|message| matches!(message, Message::Member(..)));
        self.serving = false;
        self.stopped = None;
        cores.lead(incarnation, claimed, &mut self.sequencer_out);
        self.route_sequencer();
        self.now = now;
        self.each_leader(|leader, out| leader.start(now, out));
        self.do_without_failed();
        self.present_all();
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

    /// Tells the leaders of every replica that there is a connection to: one that waits out a pause is tried again soon.
    /// [`Engine::run`] comes next.
    pub fn present_all(&mut self) {
        self.reached.clone().into_iter().for_each(|replica| self.present(replica));
    }

    /// Tells the leader of its shard of a replica, if there is a connection to it.
    fn present(&mut self, replica: ReplicaId) {
        let shard = self.cores.as_ref().and_then(|cores| cores.shard_of(replica));
        if let Some(shard) = shard.filter(|_| self.reached.contains(&replica)) {
            self.queue.push_back(Message::Leader(shard, flexlog_sequencer::Input::Present(replica)));
        }
    }

    /// A shard that the position leads has these replicas from now on, members and others.
    pub fn set_replicas(&mut self, shard: ShardId, replicas: Vec<ReplicaId>) {
        if let Some(cores) = &mut self.cores {
            cores.set_replicas(shard, replicas.clone());
        }
        self.queue.push_back(Message::Leader(shard, flexlog_sequencer::Input::Replicas(replicas.clone())));
        replicas.into_iter().for_each(|replica| self.present(replica));
    }

    /// What became of an [`Event::ChangeView`]. [`Engine::run`] comes next.
    pub fn view_decided(&mut self, by: Incarnation, shard: ShardId, outcome: ViewOutcome) {
        if self.cores.as_ref().and_then(PositionCores::incarnation) == Some(by) {
            self.queue.push_back(Message::Leader(shard, flexlog_sequencer::Input::View(outcome)));
            // A member that was dropped may be within reach all along: no link says so again. A learner that was given up has its pause.
            if outcome == ViewOutcome::Applied {
                self.present_all();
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

    /// Has every leader do something, and passes on what it says.
    fn each_leader(&mut self, what: impl Fn(&mut ShardLeader, &mut Vec<flexlog_sequencer::Output>)) {
        let mut at = 0;
        while let Some(&mut (shard, ref mut leader)) = self.cores.as_mut().and_then(|cores| cores.leaders.get_mut(at)) {
            what(leader, &mut self.leader_out);
            self.route_leader(shard);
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
                    self.queue.push_back(Message::Member(at, Input::Leader(message)));
                }
            }
            NodeMessage::ToLeader { shard, from, message } => {
                if matches!(message.message, ToLeader::Persisted(_)) {
                    self.trace(Mark::Heard);
                }
                self.queue.push_back(Message::Leader(shard, flexlog_sequencer::Input::Member { from, message }));
            }
            NodeMessage::Peer { from, to, message, .. } => self.send_to_peer(from, to, message),
            NodeMessage::Up { to, message } if self.holds(to) => {
                let from = message.from.position;
                self.queue.push_back(Message::Sequencer(tree::Input::Child { from, message }));
            }
            NodeMessage::Down { to, message } if self.holds(to) => {
                self.queue.push_back(Message::Sequencer(tree::Input::Parent(message)));
            }
            // It was sent to an address that another position had before.
            NodeMessage::Up { .. } | NodeMessage::Down { .. } => {}
        }
    }

    fn holds(&self, position: Position) -> bool {
        self.cores.as_ref().is_some_and(|cores| cores.config.position == position)
    }

    /// The process of a peer is another one than before, or lost what was said to it: what it is to know must be said
    /// anew.
    pub fn replaced(&mut self, peer: Peer) {
        match (peer, &self.cores) {
            (Peer::Replica(replica), cores) => match cores.as_ref().and_then(|cores| cores.shard_with(replica)) {
                Some(shard) => {
                    self.queue.push_back(Message::Leader(shard, flexlog_sequencer::Input::Lost(replica)));
                    // It may still be there, and be taken in anew.
                    self.present(replica);
                }
                None => self.tell_members(|| Input::PeerReplaced(replica)),
            },
            (Peer::Position(position), Some(cores)) if cores.config.parent == Some(position) => {
                self.queue.push_back(Message::Sequencer(tree::Input::ParentReplaced));
            }
            (Peer::Position(position), Some(_)) => {
                self.queue.push_back(Message::Sequencer(tree::Input::ChildReplaced(position)));
            }
            (Peer::Position(position), None) => self.tell_members(|| Input::LeaderReplaced(position)),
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

    /// Decodes and queues a client's request. Call [`Engine::run`] next.
    pub fn request(&mut self, from: ConnId, request: Request) {
        self.decoded_request(from, request.into());
    }

    /// As [`Engine::request`], for a request that is already decoded.
    #[doc(hidden)]
    pub fn decoded_request(&mut self, from: ConnId, request: DecodedRequest) {
        match request {
            DecodedRequest::Append(request) => {
                self.trace(Mark::Received);
                self.append(from, &request);
            }
            // Only replicas have records; a position that leads them has none.
            request if self.members.is_empty() => {
                if let Some(id) = request.awaited() {
                    self.answer(from, Answer::Failed { id, why: Failure::no_replica() });
                }
            }
            DecodedRequest::OpenSession { id, .. }
            | DecodedRequest::Trim { id, .. }
            | DecodedRequest::Note { id, .. }
                if self.is_stuck() =>
            {
                // Entries commit on all members or on none, so the client would wait without ever learning why.
                let why = Failure::StorageFailed(self.failed().unwrap_or_default());
                self.answer(from, Answer::Failed { id, why });
            }
            // The connection's reader may have changed since it subscribed; members ignore unknown subscriptions.
            // Each member reports its own staged appends.
            DecodedRequest::Credit { .. }
            | DecodedRequest::Unsubscribe { .. }
            | DecodedRequest::Aux { request: AuxRequest::StagedQuery(_), .. } => {
                self.tell_members(|| Input::Decoded { from, request: request.clone() });
            }
            request => self.queue.push_back(Message::Member(self.reader_of(from), Input::Decoded { from, request })),
        }
    }

    /// Acknowledgements and commits are about to be delayed: members whose readers wait for one ask for the tail, which ends
    /// that. [`Engine::run`] comes next.
    pub fn commits_delayed(&mut self) {
        self.tell_members(|| Input::CommitsDelayed);
    }

    /// A client is gone. What it appended goes on.
    pub fn disconnected(&mut self, conn: ConnId) {
        self.set_full(conn, false);
        self.tell_members(|| Input::Disconnected(conn));
    }

    fn tell_members(&mut self, input: impl Fn() -> Input) {
        self.queue.extend((0..self.members.len()).map(|at| Message::Member(at, input())));
    }

    /// The deadline has come.
    pub fn tick(&mut self) {
        self.tell_members(|| Input::Tick);
        let shards = self.cores.iter().flat_map(PositionCores::shards);
        self.queue.extend(shards.map(|shard| Message::Leader(shard, flexlog_sequencer::Input::Tick)));
    }

    /// When to call [`Engine::tick`], if nothing else happens before.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Time> {
        let members = self.members.iter().filter_map(|member| member.replica.next_deadline());
        let stores = self.members.iter().filter(|member| !member.working && member.failed.is_none());
        let stores = stores.filter_map(|member| member.store.background_at());
        let leaders = self.cores.iter().flat_map(|cores| &cores.leaders).filter_map(|(_, it)| it.next_deadline());
        let scrubs = self.members.iter().filter_map(Member::scrub_at);
        let copies = self.members.iter().filter_map(Member::copy_at);
        members.chain(stores).chain(scrubs).chain(copies).chain(leaders).chain(self.flush_due).min()
    }

    /// Works until there are answers to send, or nothing is left to do but to wait for fences, deadlines and clients.
    ///
    /// Returns whether there is more to do at once: a client that has waited for an answer need not wait for that too.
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

    /// The messages that wait for their [`Engine::step`], the next one first.
    pub fn queued(&self) -> &VecDeque<Message> {
        &self.queue
    }

    /// Takes the next message out of the queue, for [`Engine::step`].
    pub fn next_message(&mut self) -> Option<Message> {
        let next = self.queue.pop_front();
        if next.is_none() {
            self.passed_bytes = 0;
        }
        next
    }

    /// Does what waits for an empty queue, so that it is done once for many messages: leaders and sequencer send what has
    /// collected, stores are fenced and looked after. It stops as soon as that brings messages.
    pub fn idle(&mut self, now: Time) {
        self.now = now;
        self.each_leader(ShardLeader::flush);
        self.probe(now);
        let has_lingered = self.linger_micros == 0 || self.flush_due.is_some_and(|due| due <= now);
        if has_lingered && let Some(sequencer) = self.cores.as_mut().and_then(PositionCores::sequencer) {
            self.flush_due = None;
            sequencer.flush(&mut self.sequencer_out);
            self.route_sequencer();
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
    }

    /// Has what goes up the tree wait so long for more of its kind.
    #[must_use]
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

    /// Has one core handle one message, and carries out what it wants.
    pub fn step(&mut self, now: Time, message: Message) {
        self.now = now;
        match message {
            Message::Member(at, input) => {
                if matches!(input, Input::StageRefused(_)) {
                    self.members[at].refusing.told();
                }
                let Some(input) = self.members[at].hold_copy(now, input) else { return };
                self.members[at].replica.handle(now, input, &mut self.member_out);
                self.route_member(at);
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

    /// Whether a replica here has heard of a color.
    #[must_use]
    pub fn knows(&self, color: Color) -> bool {
        self.members.iter().any(|member| member.replica.knows(color))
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

    /// How the colors grow, for their retentions.
    #[must_use]
    pub fn growth(&self) -> &Growth {
        &self.growth
    }

    /// The same, to say what is of interest.
    pub fn growth_mut(&mut self) -> &mut Growth {
        &mut self.growth
    }

    /// How many appends were numbered since the start.
    #[must_use]
    pub fn appends(&self) -> u64 {
        self.appends
    }
}
