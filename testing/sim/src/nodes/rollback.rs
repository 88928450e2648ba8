//! A rollback that no quorum survives: one node is stale, one returns from a volume snapshot with the metadata of that
//! time, and the intact one comes last (I24).
//!
//! It loses acknowledged records, which every other invariant forbids. So each run of nodes plays it at its end on a
//! shard of its own, with real engines and stores, and links that only interleave.

use std::collections::VecDeque;
use std::sync::Arc;

use flexlog_engine::{Claimed, Event, PositionConfig, ShardConfig};
use flexlog_protocol::api::{Answer, AppendRequest, Request};
use flexlog_protocol::media::{LogStore, Query};
use flexlog_protocol::peer::{NodeMessage, Peer};
use flexlog_protocol::{
    Append, Color, Epoch, Incarnation, Position, Record, SeqNum, SessionId, ShardId, Time, Token, View, ViewNumber,
    limits,
};
use flexlog_replica::ConnId;
use flexlog_storage_pm::Options;
use flexlog_storage_pm::device::Fences;
use flexlog_tree_config::StoreState;
use uuid::Uuid;

use crate::bug::Bug;
use crate::invariants::i24_commits_are_not_discarded::{self as i24, Records};
use crate::invariants::{Checked, liveness};
use crate::machine::{Machine, Storage, member_of, replica_id};
use crate::metadata::Metadata;
use crate::schedule::Chooser;
use crate::store::Engine;

const SHARD: ShardId = ShardId(1);
const POSITION: Position = Position(0);
const COLOR: Color = Color(1);
const CLIENT: ConnId = ConnId(1);
const INTACT: usize = 0;
const RESTORED: usize = 1;
const STALE: usize = 2;
/// The time that passes whenever no message is in flight, in microseconds.
const STEP_MICROS: u64 = 20_000;
const MAX_STEPS: usize = 5000;

/// Plays one rollback.
pub(crate) fn play(chooser: Chooser, bug: Option<Bug>) -> Checked {
    let mut shard = Shard::new(chooser, bug);
    shard.restart(&[INTACT, RESTORED, STALE])?;
    shard.work(1)?;
    shard.kill(STALE);
    shard.restart(&[])?;

    // Failovers after the snapshot use the epochs that the rolled-back metadata hands out again.
    let media = shard.machines[RESTORED].media.copy();
    let commit_file = shard.machines[RESTORED].commit_file.copy();
    let metadata = shard.metadata.clone();
    let terms = shard.chooser.below(4);
    shard.work(terms)?;
    let known = shard.records(INTACT)?;
    shard.kill(INTACT);
    shard.kill(RESTORED);
    shard.machines[RESTORED].media = media;
    shard.machines[RESTORED].commit_file = commit_file;
    shard.metadata = metadata;

    // The intact node saves its records if it is back before the shard continues.
    if shard.chooser.one_in(4) {
        shard.restart(&[INTACT, RESTORED, STALE])?;
    } else {
        shard.restart(&[RESTORED, STALE])?;
        let terms = shard.chooser.below(4);
        shard.work(terms)?;
        shard.start(INTACT)?;
        shard.run_until("the intact replica joins or stops", Shard::is_settled)?;
    }
    let has_diverged = shard.machines[INTACT].up().is_some_and(|member| member.replica().has_diverged());
    i24::returned(&known, &shard.records(INTACT)?, &shard.records(RESTORED)?, has_diverged)?;
    shard.work(1)
}

struct Shard {
    chooser: Chooser,
    bug: Option<Bug>,
    now: Time,
    machines: Vec<Machine>,
    metadata: Metadata,
    /// The node that holds the position.
    leader: usize,
    /// The messages in flight, by sender.
    links: [VecDeque<NodeMessage>; 3],
    session: Option<SessionId>,
}

impl Shard {
    fn new(chooser: Chooser, bug: Option<Bug>) -> Self {
        let options = Options { segment_bytes: 16 << 10, limit_bytes: 1 << 20, ..Options::default() };
        let storage =
            Storage { fences: Fences::AtOnce, options, has_ssd: false, ssd_limit: None, staged_limit: 1 << 18 };
        let metadata = Metadata {
            epoch: 0,
            holders: vec![None],
            addresses: vec![0],
            views: vec![View { number: ViewNumber(1), members: (0..3).map(replica_id).collect() }],
            stores: vec![StoreState::Fresh; 3],
        };
        let machines = (0..3).map(|node| Machine::new(node, SHARD, storage)).collect();
        Self { chooser, bug, now: Time(0), machines, metadata, leader: 0, links: Default::default(), session: None }
    }

    fn engines(&mut self) -> impl Iterator<Item = &mut Engine> {
        self.machines.iter_mut().filter_map(|machine| Some(&mut machine.up_mut()?.engine))
    }

    /// The nodes whose replicas run and have not stopped.
    fn working(&self) -> Vec<usize> {
        (0..3).filter(|node| self.machines[*node].up().is_some_and(|member| !member.has_failed())).collect()
    }

    fn configs(&self) -> Vec<ShardConfig> {
        let view = self.metadata.views[0].clone();
        vec![ShardConfig { shard: SHARD, view, min_view: 2, replicas: (0..3).map(replica_id).collect() }]
    }

    fn start(&mut self, node: usize) -> Checked {
        let (store, recovered) = loop {
            let step = self.machines[node].open_step(&mut self.metadata, self.chooser.uuid(), false);
            if let Some(opened) = step.map_err(|why| liveness::stuck(format!("store {node} does not open: {why:?}")))? {
                break opened;
            }
        };
        let position = PositionConfig {
            position: POSITION,
            parent: None,
            children: Vec::new(),
            shards: self.configs(),
            replica_timeout: limits::REPLICA_TIMEOUT_MICROS,
            numbers_per_epoch: 1 << 20,
        };
        self.machines[node].has_fast_path = true;
        self.machines[node].start(store, recovered, Some(position), self.bug).map_err(liveness::stuck)?;
        for other in self.working() {
            for engine in self.engines() {
                engine.reached(Peer::Replica(replica_id(other)));
            }
        }
        Ok(())
    }

    fn kill(&mut self, node: usize) {
        self.machines[node].kill();
        for engine in self.engines() {
            engine.unreached(Peer::Replica(replica_id(node)));
        }
    }

    /// Starts these nodes, and has any node lead in a new epoch.
    fn restart(&mut self, nodes: &[usize]) -> Checked {
        for node in nodes {
            self.start(*node)?;
        }
        let working = self.working();
        self.leader = self.chooser.pick(&working);
        self.claim();
        self.run_until("a new leader serves", Self::is_settled)
    }

    fn claim(&mut self) {
        for engine in self.engines() {
            engine.depose();
        }
        self.metadata.epoch += 1;
        let uuid = if self.bug == Some(Bug::LeadersLookAlike) { Uuid::max() } else { self.chooser.uuid() };
        let holder = Incarnation { position: POSITION, epoch: Epoch(self.metadata.epoch), uuid };
        self.metadata.holders[0] = Some(holder);
        let claimed = Claimed { shards: self.configs(), neighbours: Vec::new() };
        if let Some(member) = self.machines[self.leader].up_mut() {
            member.engine.lead(self.now, holder, claimed);
        }
    }

    /// Whether the working replicas are the view, and have committed all entries of the current leader.
    fn is_settled(&self) -> bool {
        let view = &self.metadata.views[0];
        let working = self.working();
        view.members.iter().copied().map(member_of).eq(working.iter().copied())
            && working.iter().filter_map(|node| self.machines[*node].up()).all(|member| {
                let summary = member.replica().summary();
                let is_current = summary.view == view.number && summary.epoch == Epoch(self.metadata.epoch);
                member.replica().is_led() && is_current && summary.commit == summary.last && summary.staged == 0
            })
    }

    /// Appends some records under each of `terms` leaders. The first may be the current one.
    fn work(&mut self, terms: u64) -> Checked {
        for term in 0..terms {
            if term > 0 || self.chooser.one_in(2) {
                self.restart(&[])?;
            }
            let nonce = self.chooser.uuid();
            self.request(self.leader, Request::OpenSession { id: 1, shard: SHARD, nonce, early: false });
            self.run_until("a session opens", |shard| shard.session.is_some() && shard.is_settled())?;
            let session = self.session.take().unwrap_or_default();
            for seq in 1..=self.chooser.between(1, 6) {
                self.append(Token { shard: SHARD, session, seq })?;
            }
        }
        Ok(())
    }

    fn append(&mut self, token: Token) -> Checked {
        let record = Record::new(self.chooser.draw().to_le_bytes().to_vec()).ok();
        let append = Append::new(token, COLOR, None, Vec::from_iter(record.clone())).ok().map(Arc::new);
        for node in self.working() {
            let members = vec![replica_id(node)];
            let appends = Vec::from_iter(append.clone());
            let request = AppendRequest { shard: SHARD, session: token.session, low: token.seq, members, appends };
            self.request(node, Request::Append(Arc::new(request)));
        }
        self.run_until("an append commits", |shard| {
            let last = shard.records(shard.leader).ok().and_then(|mut records| records.pop());
            shard.is_settled() && last.map(|(_, last)| last) == record
        })
    }

    fn request(&mut self, node: usize, request: Request) {
        if let Some(member) = self.machines[node].up_mut() {
            member.engine.request(CLIENT, request);
        }
    }

    fn records(&self, node: usize) -> Checked<Records> {
        let mut records = Vec::new();
        if let Some(member) = self.machines[node].up() {
            let query = Query::new(COLOR, SeqNum::MIN..SeqNum::MAX).limit(1000, usize::MAX);
            member.store().read_through(query, &mut records).map_err(|error| liveness::stuck(error.to_string()))?;
        }
        Ok(records)
    }

    fn run_until(&mut self, what: &str, is_done: impl Fn(&Self) -> bool) -> Checked {
        for _ in 0..MAX_STEPS {
            for node in 0..3 {
                self.run_engine(node);
            }
            if self.deliver() {
                continue;
            }
            if is_done(self) {
                return Ok(());
            }
            self.now = self.now.after(STEP_MICROS);
            for engine in self.engines() {
                engine.tick();
            }
        }
        let states = Vec::from_iter(self.machines.iter().map(|machine| Some(machine.up()?.replica().summary())));
        Err(liveness::stuck(format!("a rollback waits in vain until {what}: {:?}, {states:?}", self.metadata.views)))
    }

    /// Delivers a message, if any is in flight.
    fn deliver(&mut self) -> bool {
        let first = self.chooser.index(3);
        let Some(message) = (first..first + 3).find_map(|from| self.links[from % 3].pop_front()) else { return false };
        let to = match message.addressee() {
            Peer::Replica(replica) => member_of(replica),
            Peer::Position(_) => self.leader,
        };
        if let Some(member) = self.machines[to].up_mut() {
            member.engine.remote(message);
        }
        true
    }

    fn run_engine(&mut self, node: usize) {
        let Some(member) = self.machines[node].up_mut() else { return };
        let engine = &mut member.engine;
        while engine.run(self.now) {
            for answer in engine.take_answers().flat_map(|(_, answers)| answers) {
                if let Answer::SessionOpened { session, .. } = answer {
                    self.session = Some(session);
                }
            }
        }
        for (_, messages) in engine.remote_messages() {
            self.links[node].extend(messages.drain(..));
        }
        let events = engine.take_events();
        for event in &events {
            if let Event::ChangeView { by, shard, from, to } = event {
                engine.view_decided(*by, *shard, self.metadata.change_view(*by, 0, from, to, false));
            }
        }
        if events.contains(&Event::ClaimAgain) {
            self.claim();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::invariants::Invariant;

    #[test]
    fn a_rollback_is_never_silent() {
        for seed in 1..=100 {
            assert_eq!(play(Chooser::new(seed), None), Ok(()), "seed {seed}");
        }
    }

    #[test]
    fn planted_bugs_are_caught() {
        for bug in [Bug::RestartForgetsCommit, Bug::LeadersLookAlike] {
            Bug::switch_on(Some(bug));
            let mut violations = (1..=300).filter_map(|seed| play(Chooser::new(seed), Some(bug)).err());
            assert!(violations.any(|found| found.invariant == Invariant::CommitsAreNotDiscarded), "{bug:?}");
        }
    }
}
