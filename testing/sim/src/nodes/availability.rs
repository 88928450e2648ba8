//! Liveness during a fault (I25): a healthy cluster gets one fault that lasts, while new clients keep appending.
//!
//! Elsewhere time passes at random, so that no bound on it holds. Here it passes in short steps, and only when nothing
//! else can happen.

use flexlog_protocol::{Time, Token};

use super::degradation::Degradation;
use super::{Ending, NodeFault, State};
use crate::client::Client;
use crate::invariants::Checked;
use crate::invariants::i25_majority_stays_available::{self as i25, Claims};
use crate::world::{Owner, World};

/// Short enough that no leader takes a step for a pause of its own.
const STEP_MICROS: u64 = 20_000;
/// How often a client repeats its request.
const RETRY_MICROS: u64 = 5 * STEP_MICROS;
/// The pause between the success of a shard's client and the start of the next.
const PAUSE_MICROS: u64 = 20 * STEP_MICROS;
/// The time after which a connection without answers breaks.
const KEEPALIVE_MICROS: u64 = 25 * STEP_MICROS;
const NEVER: Time = Time(u64::MAX);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum LastingFault {
    Degraded(Degradation),
    CutOff,
    /// A node returns with an older copy of its folder.
    Rollback,
}

/// A new client, which opens a session and appends to each color of one shard.
struct Probe {
    shard: usize,
    client: usize,
    start: Time,
    retry_at: Time,
    /// Empty until its session is open.
    tokens: Vec<Token>,
}

impl World {
    /// Checks I25 on a cluster that has converged, and lets it converge again.
    pub(crate) fn check_availability(&mut self) -> Checked {
        if !self.config.nodes || !self.kind.fast_path || !self.can_spare_a_node() {
            return Ok(());
        }
        let mut faults = Degradation::ALL.map(LastingFault::Degraded).to_vec();
        faults.extend([LastingFault::Degraded(Degradation::BrokenLink), LastingFault::CutOff, LastingFault::Rollback]);
        let fault = self.chooser.pick(&faults);
        let mut nodes = self.nodes.staying();
        let node = nodes.swap_remove(self.chooser.index(nodes.len()));
        let peer = self.chooser.pick(&nodes);
        self.bear(fault, node, peer)
    }

    /// Checks I25 while a link of the controller's node works in one direction only.
    pub(crate) fn bear_one_way_link_at_controller(&mut self) -> Checked {
        let Some(node) = self.nodes.controllers.first().map(|controller| controller.node) else { return Ok(()) };
        let mut others = self.nodes.staying();
        others.retain(|other| *other != node);
        let peer = self.chooser.pick(&others);
        let (from, to) = self.chooser.pick(&[(node, peer), (peer, node)]);
        self.bear(LastingFault::Degraded(Degradation::OneWayLink), from, to)
    }

    fn bear(&mut self, fault: LastingFault, node: usize, peer: usize) -> Checked {
        let context = format!("{fault:?} at n{node} (peer n{peer}) of {} nodes", self.nodes.staying().len());
        self.record(|| format!("lasting fault: {context}"));
        self.counts.lasting_faults += 1;
        self.begin_lasting(fault, node, peer)?;
        self.observe(fault).map_err(|violation| i25::during(&context, violation))?;
        self.converge()
    }

    fn can_spare_a_node(&self) -> bool {
        let mut open = self.shape.shards.iter().filter(|shard| shard.is_open);
        self.nodes.voting.len() >= 3 && open.all(|shard| shard.replicas.len() > shard.min_view as usize)
    }

    fn begin_lasting(&mut self, fault: LastingFault, node: usize, peer: usize) -> Checked {
        match fault {
            LastingFault::Degraded(kind) => {
                self.degrade(kind, node, peer, u64::MAX);
                // Only a failover needs new links.
                if kind == Degradation::SlowLookups {
                    self.end_node(node, Ending::Kill, State::Down { until: NEVER })?;
                }
            }
            LastingFault::CutOff => {
                self.nodes.all[node].isolated_until = Some(NEVER);
                self.update_quorum();
            }
            LastingFault::Rollback => self.strike(&[node], NodeFault::RestoreOlderFolder)?,
        }
        Ok(())
    }

    /// Runs clients until each shard has served one that started after the last claim, and the claims have stopped.
    fn observe(&mut self, fault: LastingFault) -> Checked {
        let start = self.now;
        let timeout = self.kind.replica_timeout;
        let is_one_link = matches!(fault, LastingFault::Degraded(Degradation::BrokenLink | Degradation::OneWayLink));
        let mut claims = Claims::new(start, &self.metadata);
        let shards: Vec<usize> = (0..self.shape.shards.len()).filter(|at| self.shape.shards[*at].is_open).collect();
        let mut probes: Vec<Probe> = shards.into_iter().map(|shard| self.new_probe(shard, start)).collect();
        while !probes.is_empty() {
            if self.now == start.after(KEEPALIVE_MICROS) {
                self.time_out_connections();
            }
            for mut probe in std::mem::take(&mut probes) {
                if !self.advance_probe(&mut probe) {
                    i25::append_is_in_time(probe.start, self.now, timeout, || self.describe_probe(&probe))?;
                    probes.push(probe);
                } else if !claims.had_stopped_by(probe.start) {
                    probes.push(self.new_probe(probe.shard, self.now.after(PAUSE_MICROS)));
                }
            }
            let before = self.count_replicas();
            self.wait(STEP_MICROS)?;
            claims.allow_rebalancing(before.saturating_sub(self.count_replicas()));
            let controller = self.nodes.controllers.iter().find(|it| it.is_in_office()).map(|it| it.node);
            claims.update(self.now, &self.metadata, controller);
            claims.stop_in_time(timeout)?;
            if is_one_link {
                claims.failovers_are_few()?;
            }
        }
        Ok(())
    }

    fn count_replicas(&self) -> usize {
        self.shape.shards.iter().map(|shard| shard.replicas.len()).sum()
    }

    fn new_probe(&mut self, shard: usize, start: Time) -> Probe {
        let client = self.clients.len();
        self.clients.push(Client::led(shard));
        self.connect(Owner::Client(client));
        Probe { shard, client, start, retry_at: start, tokens: Vec::new() }
    }

    /// Sends a probe's next request. Returns whether all its appends are acknowledged.
    fn advance_probe(&mut self, probe: &mut Probe) -> bool {
        let now = self.now;
        if self.clients[probe.client].conn.is_none() {
            self.connect(Owner::Client(probe.client));
            probe.retry_at = now;
        }
        let (mut outside, clients, ..) = self.users();
        let client = &mut clients[probe.client];
        if probe.tokens.is_empty() && client.session().is_some() {
            // Large records reach the end of a full disk sooner.
            outside.is_bulk = true;
            probe.tokens = client.append_to_each_color(&mut outside);
            probe.retry_at = now;
        }
        if probe.retry_at <= now {
            probe.retry_at = now.after(RETRY_MICROS);
            client.want_session(&mut outside);
            client.retry_all(&mut outside);
        }
        !probe.tokens.is_empty() && probe.tokens.iter().all(|token| self.history.sent[token].acknowledged_at.is_some())
    }

    fn describe_probe(&self, probe: &Probe) -> String {
        let Probe { shard, client, .. } = *probe;
        let places = self.shape.above(self.shape.shards[shard].place);
        let holders: Vec<String> = places.map(|place| self.nodes.address_of(self.metadata.addresses[place])).collect();
        let servers = self.history.shards[shard].view.iter().filter_map(|member| self.machines[*member].candidate);
        let view: Vec<String> = servers.map(|at| self.nodes.address_of(at)).collect();
        let phase = self.leader(shard).map(|leader| leader.status().phase);
        let state = self.clients[client].state();
        format!("shard {shard} is {phase:?} with view {view:?} below holders {holders:?}; the client has {state}")
    }
}
