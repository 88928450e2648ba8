//! The members of the shards, and the clients that append to them and query tails.

use std::collections::BTreeMap;
use std::sync::Arc;

use flexlog_protocol::peer::{LeaderEnvelope, Range, Staged, ToLeader, ToMember, ToParent};
use flexlog_protocol::{Body, Color, Entry, Epoch, Incarnation, Lsn, SeqNum, SessionId, ShardId, Token};
use uuid::Uuid;

use super::{Endpoint, Message, PlantedBug, Shard, World};
use crate::checker::raise;
use crate::member::Member;

impl Shard {
    /// One of the two latest sessions, which are the most likely to be open.
    fn session(&self, which: usize) -> Option<SessionId> {
        self.sessions.iter().rev().take(1 + which % 2).next_back().copied()
    }

    /// I2, by token: every member has the same append for each token that a leader numbers.
    pub(super) fn check_entries(&self, sent: &LeaderEnvelope<ToMember>) -> Result<(), String> {
        let ToMember::Entries { entries, .. } = &sent.message else { return Ok(()) };
        for entry in entries.iter().filter(|entry| entry.epoch == sent.leader.epoch) {
            let Body::Assign(runs) = &entry.body else { continue };
            let mut tokens = runs.iter().flat_map(|run| run.each()).map(|(token, _)| token);
            if let Some(token) = tokens.find(|token| !self.complete.contains_key(token)) {
                return Err(format!("I2: {token} is numbered before all members have it"));
            }
        }
        Ok(())
    }

    /// I2, by count: a leader requests no more numbers than complete tokens need.
    pub(super) fn check_order(&mut self, leader: Epoch, message: &ToParent) -> Result<(), String> {
        let ToParent::Order { color, count, .. } = message else { return Ok(()) };
        let was_numbered = |token: &Token| {
            self.members.iter().any(|member| member.numbered.get(token).is_some_and(|(_, epoch)| *epoch < leader))
        };
        let of_color = self.complete.values().filter(|staged| staged.color == *color && !was_numbered(&staged.token));
        let most: u32 = of_color.map(|staged| staged.records).sum();
        let ordered = self.ordered.entry((leader, *color)).or_default();
        *ordered += count;
        if *ordered > most {
            return Err(format!("I2: {ordered} numbers of {color} are requested, all members have {most} records"));
        }
        Ok(())
    }
}

impl World {
    // ---- clients ----

    pub(super) fn append(&mut self, a: usize, b: usize) {
        let at = a % self.shards.len();
        let Some(session) = self.shards[at].session(a / 2) else { return };
        self.last_id += 1;
        let token = Token { shard: ShardId(at as u32), session, seq: self.last_id };
        let colors = &self.shape.shards[at].1;
        let color = colors[b % colors.len()];
        let staged = Staged { token, color, records: 1 + b as u32 / 16 % 3, digest: 0 };
        self.checker.floors.insert(token, self.checker.acknowledged.get(&color).copied().unwrap_or_default());
        self.shards[at].appends.push(staged);
        let members = self.shards[at].members.len();
        (0..members)
            .filter(|member| (a << 8 | b) >> 6 >> member & 1 == 1)
            .for_each(|member| self.stage(at, member, staged));
    }

    /// A copy of a recent append arrives late. A digest other than 0 makes it a conflict.
    pub(super) fn send_again(&mut self, a: usize, age: usize, digest: u64) {
        let at = a % self.shards.len();
        let Shard { appends, members, has_conflict, .. } = &mut self.shards[at];
        if !appends.is_empty() {
            let (member, recent) = (a / 16 % members.len(), appends[appends.len() - 1 - age % appends.len()]);
            *has_conflict |= digest != 0;
            self.stage(at, member, Staged { digest, ..recent });
        }
    }

    pub(super) fn open_session(&mut self, a: usize, b: usize) {
        self.ask_first_shard(a, ToLeader::OpenSession { nonce: Uuid::from_u128(b as u128 % 8) });
    }

    /// A client closes a session, although its appends may be in flight.
    pub(super) fn close_session(&mut self, a: usize, b: usize) {
        if let Some(session) = self.shards[0].session(b) {
            self.ask_first_shard(a, ToLeader::CloseSession { session });
        }
    }

    pub(super) fn trim(&mut self, a: usize, b: usize) {
        let colors = &self.shape.shards[0].1;
        if let Some(number) = self.checker.tokens.values().next_back() {
            self.ask_first_shard(a, ToLeader::Trim { color: colors[b % colors.len()], upto: *number });
        }
    }

    fn ask_first_shard(&mut self, a: usize, message: ToLeader) {
        self.ask(0, a % self.shards[0].members.len(), message);
    }

    pub(super) fn stage(&mut self, at: usize, member: usize, staged: Staged) {
        if self.shards[at].members[member].has(staged.token).is_some() {
            return;
        }
        let members = self.shards.iter().flat_map(|shard| &shard.members);
        let open: BTreeMap<_, _> = members.flat_map(Member::open).collect();
        let records: u32 = open.values().map(|staged| staged.records).sum();
        // As at a real member, the limit does not apply to an append that another member has: the leader may wait for
        // it.
        let is_held = self.shards[at].members.iter().any(|other| other.has(staged.token).is_some());
        if records + staged.records > self.shape.open_records && !is_held {
            return;
        }
        if self.shards[at].members[member].stage(staged) {
            self.follow(at, member, staged.color);
            self.ask(at, member, ToLeader::Persisted(vec![staged]));
            let shard = &mut self.shards[at];
            if shard.members.iter().all(|other| other.has(staged.token) == Some(staged)) {
                shard.complete.insert(staged.token, staged);
            }
        }
    }

    /// A member that uses a wide color first queries its tail, which subscribes it to the stable mark.
    fn follow(&mut self, at: usize, member: usize, color: Color) {
        if color.is_wide() && !self.shards[at].members[member].wide.contains_key(&color) {
            self.shards[at].members[member].wide.insert(color, SeqNum::MIN);
            self.last_id += 1;
            self.shards[at].asks.insert(self.last_id, (member, color, SeqNum::MIN));
            self.ask(at, member, ToLeader::TailAsk { ask: self.last_id, color });
        }
    }

    fn ask(&mut self, at: usize, member: usize, message: ToLeader) {
        let Some(message) = self.shards[at].members[member].envelope(message) else { return };
        // The process that the member is sealed to, or else the position's current holder.
        let holder = self.processes.iter().position(|process| process.me == message.leader);
        let to = holder.unwrap_or(self.current[self.shards[at].position]);
        self.send(Endpoint::Member(at, member), Endpoint::Process(to), Message::ToLeader(message));
    }

    pub(super) fn ask_tail(&mut self, a: usize, b: usize) {
        let at = a % self.shards.len();
        let member = a / 16 % self.shards[at].members.len();
        let colors = &self.shape.shards[at].1;
        let color = colors[b % colors.len()];
        self.follow(at, member, color);
        self.last_id += 1;
        let known = |map: &BTreeMap<Color, SeqNum>| map.get(&color).copied().unwrap_or_default();
        let least = known(&self.checker.acknowledged).max(known(&self.checker.tails));
        self.shards[at].asks.insert(self.last_id, (member, color, least));
        self.ask(at, member, ToLeader::TailAsk { ask: self.last_id, color });
    }

    // ---- members ----

    pub(super) fn deliver_to_member(
        &mut self,
        at: usize,
        place: usize,
        message: LeaderEnvelope<ToMember>,
    ) -> Result<(), String> {
        let LeaderEnvelope { leader, message } = message;
        let sealed = self.shards[at].members[place].sealed;
        if let ToMember::Seal = message {
            if sealed.is_none_or(|sealed| sealed.epoch < leader.epoch) {
                self.seal(at, place, leader);
            }
            return Ok(());
        }
        if sealed != Some(leader) || message == ToMember::CompareTimes {
            return Ok(());
        }
        let member = &mut self.shards[at].members[place];
        match message {
            ToMember::Entries { entries, commit } => {
                for entry in &entries {
                    self.shards[at].members[place].apply(entry)?;
                    self.applied(at)?;
                }
                if !entries.is_empty() {
                    let last = self.shards[at].members[place].last();
                    self.ask(at, place, ToLeader::Acked(last));
                }
                if self.shards[at].settled < commit.0 as usize {
                    return Err(format!("I2: {commit} is said to be committed, but some member lacks it"));
                }
                let member = &mut self.shards[at].members[place];
                member.commit = commit.max(member.commit);
                if self.bug == PlantedBug::LateReports {
                    let numbered = member.numbered.values().map(|(staged, _)| *staged).collect();
                    self.ask(at, place, ToLeader::Persisted(numbered));
                }
            }
            ToMember::Stable { upto: colors, .. } => {
                for (color, upto) in colors {
                    let own = member.log.iter().skip(member.commit.0 as usize);
                    if own.flat_map(|entry| numbers(entry, color)).any(|range| range.first < upto) {
                        return Err(format!("I6: stable of {color} covers numbers that are not committed here"));
                    }
                    raise(&mut member.wide, color, upto);
                }
            }
            ToMember::Complete { token, from } => {
                if let Some(staged) = member.staged.get(&token).copied() {
                    self.ask(at, place, ToLeader::Persisted(vec![staged]));
                } else if let Some(staged) = self.shards[at].members[from.0 as usize].has(token) {
                    self.stage(at, place, staged);
                }
            }
            ToMember::Confirm { round } => self.ask(at, place, ToLeader::Confirmed { round }),
            ToMember::Tail { ask, tail, .. } => {
                let asked = self.shards[at].asks.remove(&ask).filter(|(member, ..)| *member == place);
                let (_, color, least) = asked.ok_or("a tail arrives without a query")?;
                if tail < least {
                    return Err(format!("the tail of {color} is {tail}, was {least} before the query"));
                }
                raise(&mut self.checker.tails, color, tail);
                self.coverage.tails += 1;
            }
            ToMember::Seal
            | ToMember::CompareTimes
            | ToMember::AskEnds(_)
            | ToMember::Notice(_)
            | ToMember::ReleaseOutcome { .. }
            | ToMember::Conflict { .. }
            | ToMember::SessionRefused { .. }
            | ToMember::Refused(_)
            // `Learn` is sent only to non-members, and here every replica is always a member.
            | ToMember::Learn { .. } => {}
        }
        Ok(())
    }

    /// Reports to a new leader, and repeats the queries that the previous one did not answer.
    fn seal(&mut self, at: usize, place: usize, leader: Incarnation) {
        let report = self.shards[at].members[place].seal(leader);
        self.ask(at, place, report);
        if self.shards[at].sessions.is_empty() {
            self.ask(at, place, ToLeader::OpenSession { nonce: Uuid::from_u128(at as u128) });
        }
        let asks = self.shards[at].asks.iter().filter(|(_, (member, ..))| *member == place);
        let asks: Vec<_> = asks.map(|(ask, (_, color, _))| (*ask, *color)).collect();
        asks.into_iter().for_each(|(ask, color)| self.ask(at, place, ToLeader::TailAsk { ask, color }));
    }

    /// Settles the entries that all members have, and acknowledges their appends.
    fn applied(&mut self, at: usize) -> Result<(), String> {
        let shard = &mut self.shards[at];
        let on_all = shard.members.iter().map(Member::last).min().unwrap_or(Lsn(0)).0 as usize;
        let log: Vec<Arc<Entry>> = shard.members[0].log[shard.settled.min(on_all)..on_all].to_vec();
        if shard.members.iter().any(|member| !member.log[..on_all].ends_with(&log)) {
            return Err("I5: settled logs differ".into());
        }
        shard.settled = on_all;
        for entry in log {
            if let Some(session) = self.checker.settled(at, &entry)? {
                self.shards[at].sessions.push(session);
            }
            if let Body::Assign(runs) = &entry.body {
                runs.iter().for_each(|run| raise(&mut self.checker.acknowledged, run.color, run.end()));
            }
        }
        Ok(())
    }
}

/// The ranges of a color that an entry uses up.
fn numbers(entry: &Entry, of: Color) -> Vec<Range> {
    match &entry.body {
        Body::Assign(runs) => runs
            .iter()
            .filter(|run| run.color == of)
            .map(|run| Range { first: run.first, count: run.count() })
            .collect(),
        Body::Hole { color, first, count } if *color == of => vec![Range { first: *first, count: *count }],
        _ => Vec::new(),
    }
}
