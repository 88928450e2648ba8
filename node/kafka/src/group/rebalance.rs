//! The state machine of one group's members. Time is an input, and it does no I/O.
//!
//! ```text
//! Empty ──join──▶ Joining ──all have joined──▶ Syncing ──the leader's assignment is stored──▶ Stable
//!                    ▲────── a member joins, leaves, expires or changes its subscription ───────┘
//! ```
//!
//! Members compute assignments themselves, so eager and cooperative rebalancing are the same here.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::oneshot;

use super::membership::{Identity, Joined, MEMBER_OVERHEAD_BYTES, Membership, Profile};
use crate::error::{Code, Result};
use crate::wire::Reader;

const SESSION_TIMEOUTS: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(30 * 60);
/// An empty group waits this long after each new member, so that members that start together need one rebalance.
const INITIAL_DELAY: Duration = Duration::from_secs(1);
const MAX_MEMBERS: usize = 1000;
const MAX_PROTOCOLS: usize = 32;

/// A response that is sent later. It is dropped if the gateway stops coordinating the group.
pub(crate) type Reply<T> = oneshot::Receiver<Result<T, Code>>;
type Waiter<T> = Option<oneshot::Sender<Result<T, Code>>>;

fn answer<T>(waiter: &mut Waiter<T>, outcome: Result<T, Code>) {
    if let Some(waiter) = waiter.take() {
        let _ = waiter.send(outcome);
    }
}

/// Registers a request. One that the member has repeated is told to retry.
fn wait<T>(waiter: &mut Waiter<T>) -> Reply<T> {
    answer(waiter, Err(Code::REBALANCE_IN_PROGRESS));
    let (sender, reply) = oneshot::channel();
    *waiter = Some(sender);
    reply
}

pub(crate) struct Join {
    pub profile: Profile,
    pub protocol_type: String,
    /// The id that the member gets if it has none.
    pub new_id: String,
    /// Whether it can repeat the request with that id, so that its retries add no further members.
    pub confirms_id: bool,
}

struct Member {
    profile: Profile,
    /// When it expires, unless it is waiting for a response.
    deadline: Instant,
    /// Known only from the store, where a static member's id may be outdated.
    is_restored: bool,
    /// When it has last joined, or was restored.
    since: Instant,
    joining: Waiter<Joined>,
    syncing: Waiter<Bytes>,
}

impl Member {
    fn new(profile: Profile, now: Instant) -> Self {
        let deadline = now + profile.session_timeout;
        Self { deadline, profile, is_restored: false, since: now, joining: None, syncing: None }
    }

    fn renew(&mut self, now: Instant) {
        self.deadline = now + self.profile.session_timeout;
    }

    fn dismiss(&mut self, code: Code) {
        answer(&mut self.joining, Err(code));
        answer(&mut self.syncing, Err(code));
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    Empty,
    Joining { deadline: Instant, not_before: Option<Instant> },
    Syncing { deadline: Instant, is_assigned: bool },
    Stable,
}

pub(crate) struct Group {
    phase: Phase,
    generation: i32,
    protocol_type: String,
    protocol: String,
    leader: String,
    members: BTreeMap<String, Member>,
    /// The ids that were handed out but have not joined yet, each with its expiry.
    offered: BTreeMap<String, Instant>,
    /// A membership that is yet to be stored.
    unsaved: Option<Membership>,
}

impl Group {
    /// Continues from a stored membership. Its members have a whole session to find this coordinator.
    pub fn restore(stored: Membership, now: Instant) -> Self {
        let Membership { generation, protocol_type, protocol, leader, members } = stored;
        let restored =
            |profile: Profile| (profile.identity.id.clone(), Member { is_restored: true, ..Member::new(profile, now) });
        let phase = if members.is_empty() { Phase::Empty } else { Phase::Stable };
        let members = members.into_iter().map(restored).collect();
        Self { phase, generation, protocol_type, protocol, leader, members, offered: BTreeMap::new(), unsaved: None }
    }

    pub fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    /// Whether it has nothing that the store lacks.
    pub fn is_idle(&self) -> bool {
        self.members.is_empty() && self.offered.is_empty() && self.unsaved.is_none()
    }

    pub fn state_name(&self) -> &'static str {
        match self.phase {
            Phase::Empty => "Empty",
            Phase::Joining { .. } => "PreparingRebalance",
            Phase::Syncing { .. } => "CompletingRebalance",
            Phase::Stable => "Stable",
        }
    }

    pub fn protocol_type(&self) -> &str {
        &self.protocol_type
    }

    /// The memory that it takes.
    pub fn bytes(&self) -> usize {
        self.offered.len() * MEMBER_OVERHEAD_BYTES + self.profiles().map(Profile::bytes).sum::<usize>()
    }

    fn profiles(&self) -> impl Iterator<Item = &Profile> {
        self.members.values().map(|member| &member.profile)
    }

    pub fn membership(&self) -> Membership {
        Membership {
            generation: self.generation,
            protocol_type: self.protocol_type.clone(),
            protocol: self.protocol.clone(),
            leader: self.leader.clone(),
            members: self.profiles().cloned().collect(),
        }
    }

    /// The topics that its consumers read.
    pub fn subscribed_topics(&self) -> Result<BTreeSet<String>> {
        let mut topics = BTreeSet::new();
        for (_, metadata) in self.profiles().flat_map(|profile| &profile.protocols) {
            let mut r = Reader::new(metadata.clone(), 0, false);
            let subscription = r.i16().and_then(|_version| r.values(Reader::string));
            topics.extend(subscription.ok().filter(|_| self.protocol_type == "consumer").ok_or(Code::NON_EMPTY_GROUP)?);
        }
        Ok(topics)
    }

    /// The id of the static member with this instance id.
    fn id_of(&self, instance: Option<&String>) -> Option<String> {
        let found =
            self.profiles().find(|profile| instance.is_some() && profile.identity.instance.as_ref() == instance);
        found.map(|profile| profile.identity.id.clone())
    }

    /// Since when the static member is known that a request would replace or remove without naming its id.
    pub fn displaced_since(&self, identity: &Identity) -> Option<Instant> {
        if !identity.id.is_empty() {
            return None;
        }
        Some(self.members.get(&self.id_of(identity.instance.as_ref())?)?.since)
    }

    fn member(&mut self, identity: &Identity, now: Instant) -> Result<&mut Member> {
        if !self.members.contains_key(&identity.id) {
            let successor = self.id_of(identity.instance.as_ref()).and_then(|id| self.members.get(&id));
            let is_fenced = successor.is_some_and(|successor| !successor.is_restored);
            return Err(if is_fenced { Code::FENCED_INSTANCE_ID } else { Code::UNKNOWN_MEMBER_ID }.into());
        }
        let member = self.members.get_mut(&identity.id).ok_or(Code::UNKNOWN_MEMBER_ID)?;
        member.is_restored = false;
        member.renew(now);
        Ok(member)
    }

    fn current_member(&mut self, identity: &Identity, generation: i32, now: Instant) -> Result<&mut Member> {
        let is_current = generation == self.generation;
        let member = self.member(identity, now)?;
        if is_current { Ok(member) } else { Err(Code::ILLEGAL_GENERATION.into()) }
    }

    /// Checks that a member shares a protocol with all others. `own_id` is the id that it has in the group.
    fn check(&self, Join { profile, protocol_type, .. }: &Join, own_id: &str) -> Result<()> {
        if !SESSION_TIMEOUTS.contains(&profile.session_timeout) {
            return Err(Code::INVALID_SESSION_TIMEOUT.because("set session.timeout.ms from 1 s to 30 min"));
        }
        let others = || self.profiles().filter(|other| other.identity.id != own_id);
        let is_same_type =
            !protocol_type.is_empty() && (others().next().is_none() || *protocol_type == self.protocol_type);
        let is_shared = |(name, _): &(String, Bytes)| others().all(|other| other.supports(name));
        if !is_same_type || profile.protocols.len() > MAX_PROTOCOLS || !profile.protocols.iter().any(is_shared) {
            let why = "a member shares no assignment strategy with its group: give all the same one";
            return Err(Code::INCONSISTENT_GROUP_PROTOCOL.because(why));
        }
        let is_known = self.members.contains_key(own_id) || self.offered.contains_key(own_id);
        if !is_known && self.members.len() + self.offered.len() >= MAX_MEMBERS {
            let why = format_args!("a group has {MAX_MEMBERS} members, its limit: use several groups");
            return Err(Code::GROUP_MAX_SIZE_REACHED.because(why));
        }
        Ok(())
    }

    pub fn join(&mut self, join: Join, now: Instant) -> Result<Reply<Joined>> {
        let given = join.profile.identity.clone();
        let predecessor = self.id_of(given.instance.as_ref()).filter(|_| given.id.is_empty());
        self.check(&join, predecessor.as_ref().unwrap_or(&given.id))?;
        let Join { mut profile, protocol_type, new_id, confirms_id } = join;
        if given.id.is_empty() && given.instance.is_none() && confirms_id {
            self.offered.insert(new_id, now + profile.session_timeout);
            return Err(Code::MEMBER_ID_REQUIRED.into());
        }
        if given.id.is_empty() {
            profile.identity.id = new_id;
        } else if self.offered.remove(&given.id).is_some() {
            profile.identity.instance = None;
        } else {
            profile.identity = self.member(&given, now)?.profile.identity.clone();
        }
        self.protocol_type = protocol_type;
        let id = profile.identity.id.clone();
        let before = self.members.remove(predecessor.as_ref().unwrap_or(&id)).map(|mut before| {
            before.dismiss(if predecessor.is_some() { Code::FENCED_INSTANCE_ID } else { Code::REBALANCE_IN_PROGRESS });
            profile.assignment = before.profile.assignment.clone();
            before.profile
        });
        let is_unchanged = before.as_ref().is_some_and(|before| before.protocols == profile.protocols);
        let keeps_protocol = profile.supports(&self.protocol);
        let mut member = Member::new(profile, now);
        let reply = wait(&mut member.joining);
        self.members.insert(id.clone(), member);

        match (self.phase, predecessor) {
            // A static member that has restarted takes its assignment over. It is told that its predecessor leads, so
            // that it computes no new one.
            (Phase::Stable, Some(predecessor)) if keeps_protocol && self.chosen_protocol() == self.protocol => {
                self.answer_join(&id, now);
                if self.leader == predecessor {
                    self.leader = id;
                }
                self.unsaved = Some(self.membership());
            }
            // It has missed the response. A leader that joins again wants a new assignment.
            (Phase::Syncing { .. }, None) if is_unchanged => self.answer_join(&id, now),
            (Phase::Stable, None) if is_unchanged && self.leader != id => self.answer_join(&id, now),
            (Phase::Joining { deadline, not_before: Some(_) }, _) if before.is_none() => {
                self.phase = Phase::Joining { deadline, not_before: Some(now + INITIAL_DELAY) };
            }
            _ => self.rebalance(now),
        }
        Ok(reply)
    }

    pub fn is_stable_under(&self, leader: &str) -> bool {
        self.phase == Phase::Stable && self.leader == leader
    }

    pub fn subscriptions(&self) -> Vec<(Identity, Bytes)> {
        self.profiles().map(|profile| (profile.identity.clone(), profile.metadata(&self.protocol))).collect()
    }

    fn answer_join(&mut self, id: &str, now: Instant) {
        let joined = Joined {
            generation: self.generation,
            protocol_type: self.protocol_type.clone(),
            protocol: self.protocol.clone(),
            leader: self.leader.clone(),
            member_id: id.to_owned(),
            members: if id == self.leader { self.subscriptions() } else { Vec::new() },
        };
        if let Some(member) = self.members.get_mut(id).filter(|member| member.joining.is_some()) {
            member.renew(now);
            answer(&mut member.joining, Ok(joined));
        }
    }

    /// The protocol that most members prefer among those that all support.
    fn chosen_protocol(&self) -> String {
        let first = self.profiles().next().into_iter().flat_map(|profile| &profile.protocols).map(|(name, _)| name);
        let mut votes: Vec<(&String, usize)> =
            first.filter(|name| self.profiles().all(|profile| profile.supports(name))).map(|name| (name, 0)).collect();
        for profile in self.profiles() {
            let position = |(name, _): &(String, Bytes)| votes.iter().position(|(candidate, _)| *candidate == name);
            if let Some(index) = profile.protocols.iter().find_map(position) {
                votes[index].1 += 1;
            }
        }
        votes.into_iter().rev().max_by_key(|(_, votes)| *votes).map(|(name, _)| name.clone()).unwrap_or_default()
    }

    fn rebalance_deadline(&self, now: Instant) -> Instant {
        now + self.profiles().map(|profile| profile.rebalance_timeout).max().unwrap_or_default()
    }

    /// Starts a rebalance unless members are joining already, and ends the joining if all have.
    fn rebalance(&mut self, now: Instant) {
        if !matches!(self.phase, Phase::Joining { .. }) {
            for member in self.members.values_mut().filter(|member| member.syncing.is_some()) {
                member.renew(now);
                answer(&mut member.syncing, Err(Code::REBALANCE_IN_PROGRESS));
            }
            let not_before = (self.phase == Phase::Empty).then(|| now + INITIAL_DELAY);
            self.phase = Phase::Joining { deadline: self.rebalance_deadline(now), not_before };
        }
        self.try_end_joining(now);
    }

    fn try_end_joining(&mut self, now: Instant) {
        let Phase::Joining { deadline, not_before } = self.phase else { return };
        let is_complete = self.members.values().all(|member| member.joining.is_some());
        if now < deadline && !self.is_empty() && !(is_complete && not_before.is_none_or(|time| now >= time)) {
            return;
        }
        // A static member keeps its partitions until its session expires.
        self.members.retain(|_, member| member.joining.is_some() || member.profile.identity.instance.is_some());
        let joined =
            Vec::from_iter(self.members.iter().filter(|(_, it)| it.joining.is_some()).map(|(id, _)| id.clone()));
        if joined.is_empty() && !self.is_empty() {
            return;
        }
        self.generation = self.generation.checked_add(1).unwrap_or(1);
        self.protocol = self.chosen_protocol();
        if !joined.contains(&self.leader) {
            self.leader = joined.first().cloned().unwrap_or_default();
        }
        if self.is_empty() {
            self.phase = Phase::Empty;
            self.unsaved = Some(self.membership());
            return;
        }
        self.phase = Phase::Syncing { deadline: self.rebalance_deadline(now), is_assigned: false };
        joined.iter().for_each(|id| self.answer_join(id, now));
    }

    pub fn sync(
        &mut self,
        identity: &Identity,
        generation: i32,
        assignments: Vec<(String, Bytes)>,
        now: Instant,
    ) -> Result<Reply<Bytes>> {
        let phase = self.phase;
        let member = self.current_member(identity, generation, now)?;
        if let Phase::Joining { .. } = phase {
            return Err(Code::REBALANCE_IN_PROGRESS.into());
        }
        let reply = wait(&mut member.syncing);
        match phase {
            Phase::Stable => answer(&mut member.syncing, Ok(member.profile.assignment.clone())),
            Phase::Syncing { deadline, is_assigned: false } if identity.id == self.leader => {
                let mut assignments = BTreeMap::from_iter(assignments);
                for (id, member) in &mut self.members {
                    member.profile.assignment = assignments.remove(id).unwrap_or_default();
                }
                self.phase = Phase::Syncing { deadline, is_assigned: true };
                self.unsaved = Some(self.membership());
            }
            _ => {}
        }
        Ok(reply)
    }

    pub fn has_unsaved(&self) -> bool {
        self.unsaved.is_some()
    }

    /// The membership to store. Call [`Group::saved`] afterwards.
    pub fn take_unsaved(&mut self) -> Option<Membership> {
        self.unsaved.take()
    }

    /// Hands out the assignments of this generation, which the next coordinator will now know.
    pub fn saved(&mut self, generation: i32, now: Instant) {
        if matches!(self.phase, Phase::Syncing { is_assigned: true, .. }) && generation == self.generation {
            self.phase = Phase::Stable;
            for member in self.members.values_mut().filter(|member| member.syncing.is_some()) {
                member.renew(now);
                answer(&mut member.syncing, Ok(member.profile.assignment.clone()));
            }
        }
    }

    pub fn heartbeat(&mut self, identity: &Identity, generation: i32, now: Instant) -> Result<()> {
        self.current_member(identity, generation, now)?;
        if matches!(self.phase, Phase::Joining { .. }) { Err(Code::REBALANCE_IN_PROGRESS.into()) } else { Ok(()) }
    }

    /// Offsets are committed by current members, or from outside while there are none.
    pub fn check_commit(&mut self, identity: &Identity, generation: i32, now: Instant) -> Result<()> {
        if generation < 0 && self.is_empty() {
            return Ok(());
        }
        self.current_member(identity, generation, now)?;
        if matches!(self.phase, Phase::Syncing { .. }) { Err(Code::REBALANCE_IN_PROGRESS.into()) } else { Ok(()) }
    }

    /// A transaction that names no member commits for any. Clients take a refusal during a rebalance for fatal.
    pub fn check_transactional_commit(&mut self, identity: &Identity, generation: i32, now: Instant) -> Result<()> {
        if generation < 0 && (self.is_empty() || identity.id.is_empty() && identity.instance.is_none()) {
            return Ok(());
        }
        self.current_member(identity, generation, now).map(drop)
    }

    /// Removes a member. An operator names a static one by its instance id alone.
    pub fn leave(&mut self, identity: &Identity, now: Instant) -> Result<()> {
        if self.offered.remove(&identity.id).is_some() {
            return Ok(());
        }
        let id = match self.id_of(identity.instance.as_ref()).filter(|_| identity.id.is_empty()) {
            Some(id) => id,
            None => self.member(identity, now)?.profile.identity.id.clone(),
        };
        self.members.remove(&id).into_iter().for_each(|mut member| member.dismiss(Code::UNKNOWN_MEMBER_ID));
        self.rebalance(now);
        Ok(())
    }

    /// Removes the members that have timed out, and returns their ids.
    pub fn tick(&mut self, now: Instant) -> Vec<String> {
        self.offered.retain(|_, expiry| *expiry > now);
        let is_sync_late = matches!(self.phase, Phase::Syncing { deadline, is_assigned: false } if now >= deadline);
        let has_expired = |_: &String, member: &mut Member| {
            member.joining.is_none() && member.syncing.is_none() && (is_sync_late || now >= member.deadline)
        };
        let expired = Vec::from_iter(self.members.extract_if(.., has_expired).map(|(id, _)| id));
        if expired.is_empty() {
            self.try_end_joining(now);
        } else {
            self.rebalance(now);
        }
        expired
    }

    /// Drops all waiting requests, so that their clients look for the coordinator again.
    pub fn abandon(&mut self) {
        drop(mem::take(&mut self.members));
    }
}
