//! A tree of processes, the members of their shards, and the streams between all of these.

use std::collections::{BTreeMap, VecDeque};

use flexlog_protocol::limits::{COMPLETION_DELAY_MICROS, SESSION_IDLE_MICROS};
use flexlog_protocol::peer::{
    FromParent, LeaderEnvelope, PositionEnvelope, Range, Staged, ToLeader, ToMember, ToParent,
};
use flexlog_protocol::{Color, Epoch, Position, ReplicaId, SeqNum, SessionId, ShardId, Time, Token};
use flexlog_sequencer::{Input, LeaderPhase, Output, position as tree};

use crate::checker::Checker;
use crate::member::Member;
use crate::process::{Process, incarnation};
use crate::shape::{Seed, Shape};

mod clients;

/// A planted bug that the checks must find.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PlantedBug {
    Nothing,
    /// An old parent's grants are accepted as if the current parent had sent them.
    OldParentsGrants,
    /// Grants to a child's predecessor are accepted as if they were for the child.
    OldChildsGrants,
    /// A leader's grants count as settled immediately.
    EarlySettle,
    /// A leader's part of a grant begins one number too early.
    SplitOffByOne,
    /// Grants of an owner overtake each other.
    OutOfOrder,
    /// A leader counts one member's report for all members.
    ForgedReports,
    /// A leader counts one member's acknowledgement for all members.
    ForgedAcks,
    /// Members report tokens again whose numbers they have acknowledged.
    LateReports,
}

/// Counts of the events that a run has covered.
#[derive(Default, Debug)]
pub struct Coverage {
    pub numbered: usize,
    pub wide: usize,
    pub holes: usize,
    pub ends: usize,
    pub tails: usize,
    pub merges: usize,
    pub lost: u64,
    pub full: usize,
    /// Repeated claims of the root, of inner positions and of leaves.
    pub replaced: [usize; 3],
}

impl Coverage {
    pub fn add(&mut self, other: &Self) {
        self.numbered += other.numbered;
        self.wide += other.wide;
        self.holes += other.holes;
        self.ends += other.ends;
        self.tails += other.tails;
        self.merges += other.merges;
        self.lost += other.lost;
        self.full += other.full;
        self.replaced.iter_mut().zip(other.replaced).for_each(|(sum, count)| *sum += count);
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Endpoint {
    Process(usize),
    Member(usize, usize),
}

enum Message {
    Up(PositionEnvelope<ToParent>),
    Down(PositionEnvelope<FromParent>),
    ToMember(LeaderEnvelope<ToMember>),
    ToLeader(LeaderEnvelope<ToLeader>),
}

#[derive(Default)]
struct Shard {
    position: usize,
    members: Vec<Member>,
    settled: usize,
    /// Every session that was ever opened, in order.
    sessions: Vec<SessionId>,
    appends: Vec<Staged>,
    /// Whether a member was sent another append under a known token.
    has_conflict: bool,
    /// Tokens for which all members have, or had, the same append.
    complete: BTreeMap<Token, Staged>,
    /// The count of numbers that each leader has requested, by color.
    ordered: BTreeMap<(Epoch, Color), u32>,
    /// Open tail queries: the member, the color, and the lowest valid answer.
    asks: BTreeMap<u64, (usize, Color, SeqNum)>,
}

pub struct World {
    bug: PlantedBug,
    shape: Shape,
    now: Time,
    epochs: u32,
    processes: Vec<Process>,
    /// The index of each position's current process.
    current: Vec<usize>,
    shards: Vec<Shard>,
    streams: BTreeMap<(Endpoint, Endpoint), VecDeque<Message>>,
    checker: Checker,
    coverage: Coverage,
    last_id: u64,
    /// Stale grants, kept for the planted bugs.
    old: BTreeMap<Position, Vec<PositionEnvelope<FromParent>>>,
}

impl World {
    pub fn new(seed: &Seed, bug: PlantedBug) -> Self {
        let shape = Shape::new(seed);
        let shard = |at: usize| Shard {
            position: shape.shards[at].0,
            members: (0..shape.members[shape.shards[at].0]).map(|_| Member::default()).collect(),
            ..Shard::default()
        };
        let mut world = Self {
            bug,
            shards: (0..shape.shards.len()).map(shard).collect(),
            now: Time(0),
            epochs: 0,
            processes: Vec::new(),
            current: vec![usize::MAX; shape.nodes.len()],
            streams: BTreeMap::new(),
            checker: Checker::default(),
            coverage: Coverage::default(),
            last_id: 0,
            old: BTreeMap::new(),
            shape,
        };
        (0..world.shape.nodes.len()).for_each(|position| _ = world.fresh(position));
        for at in 0..world.processes.len() {
            // There is one process for each position, in order.
            world.processes[at].links.iter_mut().for_each(|(neighbour, process)| *process = *neighbour);
            world.start(at);
        }
        world
    }

    pub fn coverage(mut self) -> Coverage {
        let coverage = &mut self.coverage;
        coverage.numbered = self.checker.tokens.len();
        coverage.wide = self.checker.wide();
        coverage.holes = self.checker.holes;
        coverage.ends = self.checker.ends;
        coverage.lost = self.checker.lost();
        self.coverage
    }

    /// Runs the next event of a tree. Most events happen between its positions.
    pub fn tree_step(&mut self, step: u8, a: usize, b: usize) -> Result<(), String> {
        let position = a % self.current.len();
        match step {
            0..=29 => self.append(a, b),
            30..=44 => self.send_again(a, b % 4, 0),
            45..=149 => (0..=b % 4).try_for_each(|_| self.deliver_some(a * 31 + b / 4))?,
            150..=189 => (0..=b % 4).try_for_each(|_| self.deliver_inside(a * 31 + b / 4))?,
            190..=214 => self.flush(a * 31 + b)?,
            215..=219 => self.tick(a, COMPLETION_DELAY_MICROS)?,
            220..=229 => self.ask_tail(a, b),
            230..=235 => self.notice(a, b),
            236..=237 if b.is_multiple_of(4) => self.claim_again(position)?,
            238..=240 if b.is_multiple_of(2) => self.replace(position, b),
            241 => self.kill_old(a),
            242..=244 => self.run(1)?,
            _ => self.run_inside()?,
        }
        Ok(())
    }

    /// Runs the next event of a single shard, including session changes, conflicts, trims and duplicate messages.
    pub fn shard_step(&mut self, step: u8, a: usize, b: usize) -> Result<(), String> {
        match step {
            0..=39 => self.append(a, b),
            40..=69 => self.send_again(a, b % 16, u64::from(b >= 250)),
            70..=159 => (0..=b % 4).try_for_each(|_| self.deliver_some(a))?,
            160..=169 => self.repeat(a),
            170..=194 => self.deliver_inside(a)?,
            195..=223 => self.flush(a)?,
            224..=230 => self.tick(self.current[0], COMPLETION_DELAY_MICROS)?,
            231..=234 => self.open_session(a, b),
            235..=242 => self.ask_tail(a, b),
            243..=245 => self.trim(a, b),
            246 => self.tick(self.current[0], SESSION_IDLE_MICROS)?,
            247 => self.close_session(a, b),
            248 => self.claim_again(0)?,
            249 => self.replace(0, b),
            250.. => self.run(3)?,
        }
        Ok(())
    }

    /// Delivers all messages in flight, and checks that no work remains.
    pub fn finish(&mut self) -> Result<(), String> {
        for at in 0..self.processes.len() {
            self.processes[at].alive = self.current[self.processes[at].position] == at;
        }
        // Only the stable marks of wide colors need extra rounds to converge.
        let min_rounds = if self.shape.shards[0].1.iter().any(|color| color.is_wide()) { 20 } else { 0 };
        for round in 0.. {
            for at in self.current.clone() {
                let position = self.processes[at].position;
                let place = &self.shape.nodes[position];
                for neighbour in place.parent.into_iter().chain(place.children.clone()).collect::<Vec<_>>() {
                    self.link(at, neighbour);
                }
            }
            (0..10).try_for_each(|_| self.run(1))?;
            for shard in 0..self.shards.len() {
                for staged in self.shards[shard].appends.clone() {
                    (0..self.shards[shard].members.len()).for_each(|member| self.stage(shard, member, staged));
                }
                if round % 4 == 3 {
                    (0..self.shape.shards[shard].1.len()).for_each(|color| self.ask_tail(shard, color));
                }
            }
            (0..self.processes.len()).try_for_each(|at| self.tick(at, COMPLETION_DELAY_MICROS))?;
            match self.unfinished_work() {
                None if round >= min_rounds => return Ok(()),
                Some(unfinished_work) if round > 60 => return Err(unfinished_work),
                _ => {}
            }
        }
        Ok(())
    }

    fn unfinished_work(&self) -> Option<String> {
        let stalled = |what: String| Some(format!("nothing is in flight, but {what}"));
        // Lower positions come first, since the others wait for them.
        for process in self.current.iter().rev().map(|at| &self.processes[*at]) {
            let status = process.sequencer.status();
            if !process.sequencer.serves() || !status.awaited.is_empty() || status.under_way > 0 {
                return stalled(format!(
                    "position {} is at {status:?}, of {}",
                    process.position,
                    self.describe_positions()
                ));
            }
            for (shard, leader) in &process.leaders {
                let (status, shard) = (leader.status(), &self.shards[*shard]);
                let staged = shard.members.iter().map(|member| member.staged.len());
                let disputes = staged.max().filter(|_| shard.has_conflict).unwrap_or_default();
                if status.phase != LeaderPhase::Serving || status.commit != status.last || status.pending > disputes {
                    return stalled(format!(
                        "a leader of position {} is at {status:?}, of {}",
                        process.position,
                        self.describe_positions()
                    ));
                }
            }
        }
        for (at, shard) in self.shards.iter().enumerate() {
            if let Some((member, color, _)) = shard.asks.values().next() {
                return stalled(format!("member {member} of shard {at} waits for the tail of {color}"));
            }
            let differs = |other: &Member, staged: &Staged| other.has(staged.token).is_some_and(|own| own != *staged);
            let is_agreed = |staged: &Staged| !shard.members.iter().any(|other| differs(other, staged));
            for member in &shard.members {
                if let Some((_, staged)) = member.open().find(|(_, staged)| is_agreed(staged)) {
                    return stalled(format!("{} is staged and has no number", staged.token));
                }
                if member.commit != member.last() {
                    return stalled(format!("a member is at {} of {}", member.commit, member.last()));
                }
                for (color, stable) in &member.wide {
                    let tail = self.checker.tails.get(color).copied().unwrap_or_default();
                    if *stable != tail {
                        return stalled(format!("the tail of {color} is {tail}, its stable on shard {at} {stable}"));
                    }
                }
            }
        }
        None
    }

    fn describe_positions(&self) -> String {
        let all = self.current.iter().map(|at| &self.processes[*at]);
        let all = all.map(|process| format!("{}: {:?}", process.position, process.sequencer.status()));
        all.collect::<Vec<_>>().join("\n")
    }

    // ---- processes ----

    /// Creates a process for a position, with a new epoch and links to the current neighbours.
    fn fresh(&mut self, position: usize) -> usize {
        self.epochs += 1;
        let mut process = Process::new(&self.shape, incarnation(position, self.epochs));
        let place = &self.shape.nodes[position];
        for neighbour in place.parent.iter().chain(&place.children) {
            process.links.insert(*neighbour, self.current[*neighbour]);
        }
        self.processes.push(process);
        self.current[position] = self.processes.len() - 1;
        self.current[position]
    }

    fn start(&mut self, at: usize) {
        let now = self.now;
        let process = &mut self.processes[at];
        let mut out = Vec::new();
        process.sequencer.start(&mut out);
        let mut leader_out = Vec::new();
        for (shard, leader) in &mut process.leaders {
            let mut out = Vec::new();
            leader.start(now, &mut out);
            leader_out.push((*shard, out));
        }
        // None of these can fail a check.
        _ = self.on_tree_outputs(at, out);
        leader_out.into_iter().for_each(|(shard, out)| _ = self.on_leader_outputs(at, shard, out));
    }

    fn count_replaced(&mut self, position: usize) {
        let place = &self.shape.nodes[position];
        let level = if place.parent.is_none() { 0 } else { 1 + usize::from(place.children.is_empty()) };
        self.coverage.replaced[level] += 1;
    }

    /// The process that holds a position claims it again.
    fn claim_again(&mut self, position: usize) -> Result<(), String> {
        self.count_replaced(position);
        let at = self.current[position];
        self.fresh(position);
        if let Some(fresh) = self.processes.pop() {
            self.current[position] = at;
            self.processes[at].lead(fresh);
            self.start(at);
        }
        Ok(())
    }

    /// Another process claims a position. The previous holder is either unaware or dead.
    fn replace(&mut self, position: usize, b: usize) {
        self.count_replaced(position);
        let before = self.current[position];
        let old = (0..self.processes.len()).filter(|at| self.processes[*at].position == position && *at != before);
        old.collect::<Vec<_>>().into_iter().for_each(|at| self.processes[at].alive = false);
        self.processes[before].alive = b & 4 != 0;
        let at = self.fresh(position);
        self.start(at);
    }

    fn kill_old(&mut self, a: usize) {
        let at = a % self.processes.len();
        if self.current[self.processes[at].position] != at {
            self.processes[at].alive = false;
        }
    }

    /// A process notices that a neighbour was replaced.
    fn notice(&mut self, a: usize, b: usize) {
        let alive: Vec<_> = (0..self.processes.len()).filter(|at| self.processes[*at].alive).collect();
        let at = alive[alive.len() - 1 - a % alive.len()];
        let neighbours: Vec<_> = self.processes[at].links.keys().copied().collect();
        if let Some(neighbour) = neighbours.get(b % neighbours.len().max(1)) {
            self.link(at, *neighbour);
        }
    }

    fn link(&mut self, at: usize, neighbour: usize) {
        let other = self.current[neighbour];
        let process = &mut self.processes[at];
        if process.links.insert(neighbour, other) != Some(other) {
            process.replaced.push_back(neighbour);
        }
    }

    /// Reports replaced neighbours to the process's sequencer.
    fn take_replaced(&mut self, at: usize) -> Result<(), String> {
        while let Some(neighbour) = self.processes[at].replaced.pop_front() {
            let is_parent = self.shape.nodes[self.processes[at].position].parent == Some(neighbour);
            let replaced = tree::Input::ChildReplaced(Position(neighbour as u32));
            self.tree_input(at, if is_parent { tree::Input::ParentReplaced } else { replaced })?;
        }
        Ok(())
    }

    // ---- streams ----

    fn send(&mut self, from: Endpoint, to: Endpoint, message: Message) {
        self.streams.entry((from, to)).or_default().push_back(message);
    }

    fn deliver_some(&mut self, a: usize) -> Result<(), String> {
        let waiting: Vec<_> =
            self.streams.iter().filter(|(_, stream)| !stream.is_empty()).map(|(key, _)| *key).collect();
        if waiting.is_empty() { Ok(()) } else { self.deliver(waiting[a % waiting.len()]) }
    }

    fn deliver(&mut self, key: (Endpoint, Endpoint)) -> Result<(), String> {
        let Some(message) = self.streams.get_mut(&key).and_then(VecDeque::pop_front) else { return Ok(()) };
        match (message, key) {
            (_, (_, Endpoint::Process(at))) if !self.processes[at].alive => Ok(()),
            (Message::Up(message), (Endpoint::Process(child), Endpoint::Process(at))) => {
                // A replacement is noticed before the new process's first message arrives.
                self.take_replaced(at)?;
                let from = Position(self.processes[child].position as u32);
                self.tree_input(at, tree::Input::Child { from, message })
            }
            (Message::Down(message), (_, Endpoint::Process(at))) => {
                self.take_replaced(at)?;
                self.forge(at, &message)?;
                self.tree_input(at, tree::Input::Parent(message))
            }
            (Message::ToMember(message), (_, Endpoint::Member(shard, member))) => {
                self.deliver_to_member(shard, member, message)
            }
            (Message::ToLeader(message), (Endpoint::Member(shard, member), Endpoint::Process(at))) => {
                let is_forged = matches!(
                    (&message.message, self.bug),
                    (ToLeader::Persisted(_), PlantedBug::ForgedReports) | (ToLeader::Acked(_), PlantedBug::ForgedAcks)
                );
                let senders = if is_forged { 0..self.shards[shard].members.len() } else { member..member + 1 };
                senders
                    .map(|from| ReplicaId(from as u32))
                    .try_for_each(|from| self.leader_input(at, shard, Input::Member { from, message: message.clone() }))
            }
            _ => Err("a message on the wrong stream".into()),
        }
    }

    /// A member's next report or acknowledgement will arrive twice.
    fn repeat(&mut self, a: usize) {
        let member = Endpoint::Member(0, a % self.shards[0].members.len());
        if let Some(stream) = self.streams.get_mut(&(member, Endpoint::Process(self.current[0])))
            && let Some(Message::ToLeader(next)) = stream.front()
            && matches!(next.message, ToLeader::Persisted(_) | ToLeader::Acked(_))
        {
            stream.push_front(Message::ToLeader(next.clone()));
        }
    }

    /// Collects grants for another incarnation or from an old parent, and replays them with forged incarnations.
    fn forge(&mut self, at: usize, message: &PositionEnvelope<FromParent>) -> Result<(), String> {
        let Process { me, position, sequencer, .. } = &self.processes[at];
        let (me, epoch, above) = (*me, sequencer.status().parent, self.shape.nodes[*position].parent);
        let parent = epoch.zip(above).map(|(epoch, above)| incarnation(above, epoch.0));
        let old = match self.bug {
            PlantedBug::OldParentsGrants => {
                message.to == Some(me) && parent.is_some_and(|parent| message.from != parent)
            }
            PlantedBug::OldChildsGrants => message.to != Some(me),
            _ => return Ok(()),
        };
        let kept = self.old.entry(me.position).or_default();
        if old && matches!(message.message, FromParent::Grant { .. }) {
            kept.push(message.clone());
        }
        let forge_from = parent.filter(|_| self.bug == PlantedBug::OldParentsGrants);
        for old in kept.clone() {
            let forged = PositionEnvelope { from: forge_from.unwrap_or(old.from), to: Some(me), message: old.message };
            self.tree_input(at, tree::Input::Parent(forged))?;
        }
        Ok(())
    }

    fn deliver_inside(&mut self, a: usize) -> Result<(), String> {
        let alive: Vec<_> = (0..self.processes.len()).filter(|at| self.processes[*at].alive).collect();
        let at = alive[a % alive.len()];
        let shards: Vec<_> = self.processes[at].leaders.keys().copied().collect();
        if shards.is_empty() {
            return self.take_replaced(at);
        }
        let shard = shards[a / alive.len() % shards.len()];
        self.deliver_to_tree(at, shard)?;
        self.deliver_to_leader(at, shard)
    }

    fn deliver_to_tree(&mut self, at: usize, shard: usize) -> Result<(), String> {
        let message = self.processes[at].to_tree.get_mut(&shard).and_then(VecDeque::pop_front);
        let from = ShardId(shard as u32);
        message.map_or(Ok(()), |message| self.tree_input(at, tree::Input::Shard { from, message }))
    }

    fn deliver_to_leader(&mut self, at: usize, shard: usize) -> Result<(), String> {
        let message = self.processes[at].to_leader.get_mut(&shard).and_then(VecDeque::pop_front);
        let Some(message) = message else { return Ok(()) };
        if let (FromParent::Grant { color, first, count, .. }, PlantedBug::EarlySettle) = (&message, self.bug) {
            let settled = ToParent::Settle(vec![(*color, Range { first: *first, count: *count }.end())]);
            self.processes[at].to_tree.entry(shard).or_default().push_back(settled);
        }
        self.leader_input(at, shard, Input::Parent(message))
    }

    fn flush(&mut self, a: usize) -> Result<(), String> {
        let at = a % self.processes.len();
        if !self.processes[at].alive {
            return Ok(());
        }
        let shards: Vec<_> = self.processes[at].leaders.keys().copied().collect();
        for shard in shards {
            let mut out = Vec::new();
            if let Some(leader) = self.processes[at].leaders.get_mut(&shard) {
                leader.flush(&mut out);
            }
            self.on_leader_outputs(at, shard, out)?;
        }
        let mut out = Vec::new();
        self.processes[at].sequencer.flush(&mut out);
        self.on_tree_outputs(at, out)
    }

    /// Delivers the messages between the cores of each process.
    fn run_inside(&mut self) -> Result<(), String> {
        for at in 0..self.processes.len() {
            if self.processes[at].alive {
                self.take_replaced(at)?;
            }
            for shard in self.shape.nodes[self.processes[at].position].shards.clone() {
                let waiting = |queue: Option<usize>| queue.unwrap_or_default();
                for _ in 0..waiting(self.processes[at].to_tree.get(&shard).map(VecDeque::len)) {
                    self.deliver_to_tree(at, shard)?;
                }
                for _ in 0..waiting(self.processes[at].to_leader.get(&shard).map(VecDeque::len)) {
                    self.deliver_to_leader(at, shard)?;
                }
            }
            self.flush(at)?;
        }
        Ok(())
    }

    /// Delivers all messages in flight, for this many rounds.
    fn run(&mut self, rounds: usize) -> Result<(), String> {
        for _ in 0..rounds {
            let keys: Vec<_> = self.streams.iter().map(|(key, stream)| (*key, stream.len())).collect();
            for (key, count) in keys {
                (0..count).try_for_each(|_| self.deliver(key))?;
            }
            self.run_inside()?;
        }
        Ok(())
    }

    /// Advances the time, and ticks those leaders of one process whose deadline has passed.
    fn tick(&mut self, a: usize, micros: u64) -> Result<(), String> {
        self.now = self.now.after(micros);
        let at = a % self.processes.len();
        let leaders = self.processes[at].leaders.iter();
        let due = leaders.filter(|(_, leader)| leader.next_deadline().is_some_and(|deadline| deadline <= self.now));
        let shards: Vec<_> = due.map(|(shard, _)| *shard).collect();
        if self.processes[at].alive {
            shards.into_iter().try_for_each(|shard| self.leader_input(at, shard, Input::Tick))?;
        }
        Ok(())
    }

    // ---- cores ----

    fn tree_input(&mut self, at: usize, input: tree::Input) -> Result<(), String> {
        let granted = matches!(&input, tree::Input::Parent(PositionEnvelope { message: FromParent::Grant { .. }, .. }));
        let mut out = Vec::new();
        self.processes[at].sequencer.handle(input, &mut out);
        if granted && out.len() > 1 {
            self.coverage.merges += 1;
        }
        self.on_tree_outputs(at, out)
    }

    fn leader_input(&mut self, at: usize, shard: usize, input: Input) -> Result<(), String> {
        let mut out = Vec::new();
        let now = self.now;
        if let Some(leader) = self.processes[at].leaders.get_mut(&shard) {
            leader.handle(now, input, &mut out);
        }
        self.on_leader_outputs(at, shard, out)
    }

    fn on_tree_outputs(&mut self, at: usize, out: Vec<tree::Output>) -> Result<(), String> {
        let position = self.processes[at].position;
        let mut full = false;
        for output in out {
            match output {
                tree::Output::Child { to, message } => {
                    self.check_grant(position, &message.message)?;
                    let to = Endpoint::Process(self.processes[at].links[&(to.0 as usize)]);
                    let stream = self.streams.entry((Endpoint::Process(at), to)).or_default();
                    stream.push_back(Message::Down(message));
                    if self.bug == PlantedBug::OutOfOrder && stream.len() > 1 {
                        swap_grants(stream);
                    }
                }
                tree::Output::Shard { to, mut message } => {
                    self.check_grant(position, &message)?;
                    if let FromParent::Grant { color, first, count, .. } = &mut message {
                        if self.bug == PlantedBug::SplitOffByOne && first.counter() > 0 {
                            *first = SeqNum::new(first.epoch(), first.counter() - 1);
                        }
                        self.checker.received(*color, Range { first: *first, count: *count })?;
                    }
                    self.processes[at].to_leader.entry(to.0 as usize).or_default().push_back(message);
                }
                tree::Output::Parent(message) => {
                    let above = self.shape.nodes[position].parent.ok_or("the root sends to a parent")?;
                    let to = Endpoint::Process(self.processes[at].links[&above]);
                    self.send(Endpoint::Process(at), to, Message::Up(message));
                }
                tree::Output::Serving => {}
                tree::Output::EpochFull => full = true,
            }
        }
        if full && self.current[position] == at {
            self.coverage.full += 1;
            self.claim_again(position)?;
        }
        Ok(())
    }

    fn check_grant(&mut self, position: usize, message: &FromParent) -> Result<(), String> {
        match message {
            FromParent::Grant { color, first, count, .. } if color.owner().0 as usize == position => {
                self.checker.granted(*color, Range { first: *first, count: *count })
            }
            _ => Ok(()),
        }
    }

    fn on_leader_outputs(&mut self, at: usize, shard: usize, out: Vec<Output>) -> Result<(), String> {
        for output in out {
            match output {
                Output::Member { to, message } => {
                    if let ToMember::Stable { upto: colors, .. } = &message.message {
                        colors.iter().for_each(|(color, upto)| self.checker.announce_stable(*color, *upto));
                    }
                    self.shards[shard].check_entries(&message)?;
                    let to = Endpoint::Member(shard, to.0 as usize);
                    self.send(Endpoint::Process(at), to, Message::ToMember(message));
                }
                Output::Parent(message) => {
                    // Late reports must be detected by the numbers that they cause.
                    if self.bug != PlantedBug::LateReports {
                        self.shards[shard].check_order(self.processes[at].me.epoch, &message)?;
                    }
                    self.processes[at].to_tree.entry(shard).or_default().push_back(message);
                }
                Output::Serving => {}
                Output::ChangeView { .. } | Output::ClaimAgain => {
                    return Err("a leader with a fixed view requests a view change or a new claim".into());
                }
                // A replaced leader may stop, since its members follow a newer one.
                Output::Stopped(reason) if self.current[self.shards[shard].position] == at => {
                    return Err(reason.to_string());
                }
                Output::Stopped(_) => {}
            }
        }
        Ok(())
    }
}

/// Swaps the last two messages if both are grants.
fn swap_grants(stream: &mut VecDeque<Message>) {
    let is_grant = |message: &Message| {
        matches!(message, Message::Down(PositionEnvelope { message: FromParent::Grant { .. }, .. }))
    };
    let last = stream.len() - 1;
    if is_grant(&stream[last]) && is_grant(&stream[last - 1]) {
        stream.swap(last, last - 1);
    }
}
