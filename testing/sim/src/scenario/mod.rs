//! Scripted runs: an execution that broke a draft of the protocol, played step by step.
//!
//! A scenario brings its own cluster and a script. The script keeps some things from happening ([`Play::hold`]), lets
//! the scheduler draw everything else until something is so ([`Play::until`]), has processes die or be cut off, and
//! lets go ([`Play::release`]). Unless it has a [`pace`], no fault is drawn: only what the script does goes wrong. All
//! invariants are checked on the way as in any run, and the final phase comes behind the script.
//!
//! It promises that a run that goes well has been through every step: where a step's condition is not reached within
//! [`PATIENCE`] events, or does not stay as it must, the run fails and names the step.

mod deciding;
mod idle;
mod lost;
mod names;
mod operator;
mod pace;
mod rare;
mod regressions;
mod shard;
mod store;
mod tree;

use std::fmt;

use flexlog_protocol::limits::SESSION_IDLE_MICROS;
use flexlog_protocol::peer::{NodeMessage, ToLeader, ToMember};
use flexlog_protocol::{Body, Color, Entry, Epoch};
use flexlog_sequencer::LeaderPhase;
use flexlog_storage_pm::device::Fences;

use crate::bug::Bug;
use crate::client::Client;
use crate::invariants::{Checked, Invariant, Violation};
use crate::kind::{Kind, Load};
use crate::machine::member_of;
use crate::net::{Cut, Endpoint, Sites, Stream};
use crate::positions::Sequencer;
use crate::shape::Shape;
use crate::world::{Action, World};
use crate::{Config, Happened};

/// Events within which each step's condition is reached.
const PATIENCE: u64 = 40_000;
/// So many events, and then everything comes to rest and seconds pass, unless the script holds the time.
const BREATH: u64 = 1500;
/// Appends that are acknowledged before a script goes on.
const SOME: u64 = 4;

/// The cluster of a scenario.
pub(crate) struct Cluster {
    shape: fn(&Cluster, &Kind) -> Shape,
    /// Replicas of each shard in its first view, and others of the first shard, which are down until the script has
    /// them up.
    members: usize,
    outside: usize,
    min_view: u32,
    /// Fences are done when told, so that something can come before. Else the seed says.
    slow: bool,
    /// Clients that append to several colors at once.
    initiators: u64,
}

/// A run by script. [`Scenario::all`] has all of them.
pub struct Scenario {
    /// Its name: what happens, in plain words.
    pub name: &'static str,
    /// Which execution of the design's list it is.
    pub execution: u32,
    /// One line about it.
    pub says: &'static str,
    cluster: Cluster,
    script: fn(&mut Play<'_>) -> Checked,
}

impl PartialEq for Scenario {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

impl Eq for Scenario {}

impl fmt::Debug for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

impl Scenario {
    /// All scenarios, by their executions.
    pub fn all() -> Vec<&'static Self> {
        let mut all: Vec<&Self> = [
            shard::ALL,
            tree::ALL,
            store::ALL,
            deciding::ALL,
            lost::ALL,
            names::ALL,
            regressions::ALL,
            rare::ALL,
            idle::ALL,
        ]
        .into_iter()
        .flatten()
        .collect();
        all.sort_by_key(|scenario| scenario.execution);
        all
    }

    /// Those that draw faults and operations, so that each seed is another execution.
    #[must_use]
    pub fn drawn() -> &'static [Self] {
        names::ALL
    }

    /// The one of this name.
    #[must_use]
    pub fn named(name: &str) -> Option<&'static Self> {
        Self::all().into_iter().find(|scenario| scenario.name == name)
    }

    /// Whether it plays on a cluster of nodes, whose tree the planner shapes.
    pub(crate) fn has_nodes(&self) -> bool {
        self.cluster.members == 0
    }

    /// What is as the script needs it, whatever was drawn.
    pub(crate) fn set(&self, kind: &mut Kind, config: Config) {
        let cluster = &self.cluster;
        (kind.fixed, kind.outside, kind.min_view) = (false, cluster.outside, cluster.min_view);
        (kind.numbers_per_epoch, kind.colors) = (flexlog_protocol::SeqNum::MAX_COUNT, 1);
        (kind.replica_timeout, kind.standbys) = (400_000, self.has_nodes());
        kind.load = Load::EVEN;
        kind.eagerness = 0;
        // A script that holds messages needs space for all that piles up behind them.
        kind.tiny_limits &= Self::drawn().contains(self);
        (kind.conditions, kind.initiators, kind.applications) = (3, cluster.initiators, 0);
        if config.bug == Some(Bug::LyingFences) {
            kind.fences = Fences::Lying;
        } else if cluster.slow {
            kind.fences = Fences::WhenTold;
        }
    }

    pub(crate) fn shape(&self, kind: &Kind) -> Shape {
        (self.cluster.shape)(&self.cluster, kind)
    }

    /// Plays the script.
    pub(crate) fn play(&'static self, world: &mut World) -> Checked {
        world.config.faults = false;
        let clients = world.clients.len();
        // Scripts wait for appends at every shard, and clients that draw their shards may all miss one.
        for (at, (client, shard)) in world.clients.iter_mut().zip(&world.shape.shards).enumerate() {
            if shard.is_open {
                client.pin(at);
            }
        }
        for machine in &mut world.machines[self.cluster.members..][..self.cluster.outside] {
            machine.down_until = u64::MAX;
        }
        let mut play = Play { world, scenario: self, step: 0, clients, retries: false };
        (self.script)(&mut play)?;
        play.release();
        Ok(())
    }
}

/// Blames a step that was not reached on an invariant that promises it.
fn promised_by(invariant: Invariant, step: Checked) -> Checked {
    step.map_err(|violation| match violation.invariant {
        Invariant::Scenario => Violation { invariant, ..violation },
        _ => violation,
    })
}

/// A script under way.
pub(crate) struct Play<'a> {
    world: &'a mut World,
    scenario: &'static Scenario,
    /// Conditions so far.
    step: u32,
    clients: usize,
    /// Clients do nothing but send again what they wait for.
    retries: bool,
}

impl Play<'_> {
    /// Lets things happen until something is so.
    fn until(&mut self, what: &str, is_so: impl Fn(&World) -> bool) -> Checked {
        self.begins(what);
        let latest = self.world.history.event + PATIENCE;
        for n in 1.. {
            if is_so(self.world) {
                break;
            }
            if self.world.history.event >= latest {
                return Err(self.fails(what, "was not reached"));
            }
            if n % BREATH == 0 && !self.world.is_held(Action::PassTime) {
                // A leader that is busy all the time takes nobody in, and what was given up is tried again after
                // seconds.
                self.pass_seconds()?;
                self.world.leaders_look()?;
                // A connection that gets nothing through for so long is given up, as a node's is.
                let cuts = self.world.net.cuts.clone();
                self.world.silence(|from, to| cuts.iter().any(|cut| cut.separates(from.site(), to.site())));
            } else if n % (BREATH / 5) == 0 && n <= 4 * BREATH && self.world.kind.fast_path {
                // The fast path delays syncs and pulls. All these steps together are shorter than any timeout.
                self.world.pass(5_000)?;
            } else if n % (BREATH / 5) == 0 && n > PATIENCE / 2 {
                // An append that only some members have holds up its session until a timer starts its pull.
                self.world.pass(20_000)?;
            } else {
                self.happens()?;
            }
        }
        Ok(())
    }

    /// Advances the clock by some seconds, in steps, so that timers that start one another all expire.
    fn pass_seconds(&mut self) -> Checked {
        for _ in 0..8 {
            self.world.rest()?;
            // A sync that the fast path has deferred must not seem to take a second.
            self.world.wait(5_000)?;
            self.world.pass(1_000_000)?;
        }
        Ok(())
    }

    /// Lets so much happen, and all the while something stays so.
    fn stays(&mut self, events: u64, what: &str, is_so: impl Fn(&World) -> bool) -> Checked {
        self.begins(what);
        for _ in 0..events {
            self.happens()?;
            if !is_so(self.world) {
                return Err(self.fails(what, "did not stay so"));
            }
        }
        Ok(())
    }

    fn begins(&mut self, what: &str) {
        self.step += 1;
        let what = format!("step {}: {what}", self.step);
        self.world.record(|| what.clone());
        self.world.faults.push(Happened { number: u32::MAX, event: self.world.history.event, what });
    }

    fn fails(&self, what: &str, how: &str) -> Violation {
        let what = format!("scenario {}: step {} {how}: {what}", self.scenario.name, self.step);
        Violation { invariant: Invariant::Scenario, what }
    }

    /// One thing happens. Clients that would be gone for good come back, and those that are held send again what they
    /// wait for.
    fn happens(&mut self) -> Checked {
        if self.world.is_held(Action::Client(0)) && self.retries && self.world.chooser.one_in(20) {
            (0..self.clients).for_each(|at| self.world.client_acts(at, true));
        }
        self.world.step()?;
        self.world.clients[..self.clients].iter_mut().for_each(|client: &mut Client| client.alive = true);
        Ok(())
    }

    /// Turns the fast path off, for a script that holds reports or syncs which it omits.
    /// It must come before the first event.
    fn without_fast_path(&mut self) {
        self.world.kind.fast_path = false;
    }

    /// Clients send nothing new, only what they wait for, until [`Play::release`].
    fn only_retries(&mut self) {
        self.retries = true;
        self.hold(|_, action| matches!(action, Action::Client(_)));
    }

    /// Every shard serves with all its replicas that are up, and something is appended at each.
    fn all_serve(&mut self) -> Checked {
        self.until("every shard serves", |w| {
            (0..w.shape.shards.len()).all(|shard| w.serves(shard) && w.is_whole(shard))
        })?;
        self.appends()
    }

    /// Each shard acknowledges some more appends.
    fn appends(&mut self) -> Checked {
        let before: Vec<u64> = (0..self.world.shape.shards.len()).map(|shard| self.world.acknowledged(shard)).collect();
        self.until("each shard acknowledges some more", |w| {
            before.iter().enumerate().all(|(shard, before)| w.acknowledged(shard) >= before + SOME)
        })
    }

    /// Something does not happen until [`Play::release`].
    fn hold(&mut self, what: impl Fn(&World, Action) -> bool + 'static) {
        self.world.held.push(Box::new(what));
    }

    /// Hardly any time passes, so nobody gives up on anybody.
    fn hold_time(&mut self) {
        self.hold(|_, action| action == Action::PassTime);
    }

    /// What is next for a replica from a leader does not arrive while it is such.
    fn hold_to_member(&mut self, what: impl Fn(usize, &ToMember) -> bool + 'static) {
        self.hold(move |w, action| w.next_message(action).and_then(to_member).is_some_and(|(at, next)| what(at, next)));
    }

    /// What is next for a leader from a replica does not arrive while it is such.
    fn hold_to_leader(&mut self, what: impl Fn(usize, &ToLeader) -> bool + 'static) {
        self.hold(move |w, action| {
            matches!(w.next_message(action), Some(NodeMessage::ToLeader { from, message, .. }) if what(member_of(*from), &message.message))
        });
    }

    /// What was held and what was cut off goes on.
    fn release(&mut self) {
        self.world.held.clear();
        self.retries = false;
        self.world.net.cuts.clear();
    }

    /// Cuts these processes off from all others.
    fn cut_off(&mut self, side: Sites) {
        let until = u64::MAX;
        let cuts = [Cut { from: side, to: !side, until }, Cut { from: !side, to: side, until }];
        self.world.net.cuts.extend(cuts);
    }

    /// A replica that was lost comes back.
    fn returns(&mut self, member: usize) {
        self.world.machines[member].down_until = 0;
    }

    /// A position's process is gone with what it sent to its members, and another one will claim it.
    fn position_dies(&mut self, place: usize) {
        let gone = self.world.address(place);
        self.world.position_dies(place);
        let is_lost = |stream| matches!(stream, Stream::Link { from, to: Endpoint::Replica(_) } if from == gone);
        self.world.net.drop_streams(is_lost);
    }

    /// Another process claims a position; the one that has it lives, and does not hear of it.
    fn is_replaced(&mut self, place: usize) -> Checked {
        let old = self.world.metadata.addresses[place];
        self.hold(move |_, action| action == Action::Told(old));
        self.world.supplant(place)
    }

    /// A member's store wants a checkpoint, or none, until it has written one.
    fn wants_checkpoint(&mut self, member: usize, wants: bool) {
        if let Some(member) = self.world.machines[member].up_mut() {
            (member.observed_mut().wants_checkpoint, member.is_stirred) = (Some(wants), true);
        }
    }

    /// Somebody asks for a tail, or has all trimmed. Returns who.
    fn asks_of(&mut self, member: usize, color: Color, trim: bool) -> usize {
        let at = self.world.auditor();
        self.world.reader(at, |reader, outside| reader.ask_of(member, color, trim, outside));
        at
    }

    /// Nobody says a word for longer than a session lasts.
    fn sessions_expire(&mut self) -> Checked {
        self.hold(|_, action| matches!(action, Action::Client(_)));
        // One that waits for a member's report is looked at again after as long.
        for _ in 0..3 {
            self.world.rest()?;
            self.world.now = self.world.now.after(SESSION_IDLE_MICROS + 1_000_000);
            // An append in flight uses its session until it commits. It may need several timers for that, and a jump
            // of the clock expires only one of them.
            self.pass_seconds()?;
        }
        Ok(())
    }
}

/// What scripts look at.
impl World {
    /// The newest process of a position.
    fn process(&self, place: usize) -> Option<&Sequencer> {
        self.holder(place).map(|at| &self.sequencers[at])
    }

    /// The epoch of the process that holds a position.
    fn epoch(&self, place: usize) -> Option<Epoch> {
        self.process(place).map(|process| process.incarnation.epoch)
    }

    /// Whether a position has sealed to the holder of another.
    fn follows(&self, place: usize, parent: usize) -> bool {
        let sequencer = self.holder(place).and_then(|at| self.engine(at).sequencer());
        sequencer.and_then(|sequencer| sequencer.status().parent) == self.epoch(parent)
    }

    /// Whether the newest leader of a shard completes its log.
    fn recovers(&self, shard: usize) -> bool {
        self.leader(shard).is_some_and(|leader| leader.status().phase == LeaderPhase::Recovering)
    }

    /// Whether the newest leader of a shard gives out numbers.
    fn serves(&self, shard: usize) -> bool {
        self.leader(shard).is_some_and(|leader| leader.status().phase == LeaderPhase::Serving)
    }

    /// Whether the newest process of a position counts: all below have reported to it.
    fn counts_at(&self, place: usize) -> bool {
        self.holder(place).and_then(|at| self.engine(at).sequencer()).is_some_and(|counter| counter.serves())
    }

    /// Appends that a shard acknowledged to their clients.
    fn acknowledged(&self, shard: usize) -> u64 {
        let sent = self.history.sent.iter().filter(|(_, sent)| sent.acknowledged_at.is_some());
        sent.filter(|(token, _)| crate::shape::shard_of(token.shard) == shard).count() as u64
    }

    /// Whether all replicas of a shard that may be up are in its view.
    fn is_whole(&self, shard: usize) -> bool {
        let mut up =
            self.shape.shards[shard].replicas.iter().copied().filter(|at| self.machines[*at].down_until < u64::MAX);
        up.all(|at| self.view(shard).contains(&at))
    }

    fn view(&self, shard: usize) -> &[usize] {
        &self.history.shards[shard].view
    }

    /// How often a shard has numbered something, for good.
    fn numbered(&self, shard: usize) -> usize {
        self.history.shards[shard].committed.iter().filter(|entry| assigns(entry)).count()
    }

    /// What is on its way between the holders of two positions.
    fn between(&self, from: usize, to: usize) -> impl Iterator<Item = &NodeMessage> {
        self.net.messages(Stream::Link { from: self.address(from), to: self.address(to) })
    }

    /// What is on its way between any two processes.
    fn under_way(&self) -> impl Iterator<Item = &NodeMessage> {
        self.net.streams().flat_map(|stream| self.net.messages(stream))
    }

    /// What is on its way from leaders to a member.
    fn on_the_way_to(&self, member: usize) -> impl Iterator<Item = &ToMember> {
        self.under_way().filter_map(to_member).filter(move |(at, _)| *at == member).map(|(_, message)| message)
    }

    /// The message between two processes that a delivery would deliver.
    pub(crate) fn next_message(&self, action: Action) -> Option<&NodeMessage> {
        let Action::Deliver(stream) = action else { return None };
        self.net.messages(stream).next()
    }
}

fn to_member(message: &NodeMessage) -> Option<(usize, &ToMember)> {
    let NodeMessage::ToMember { to, message, .. } = message else { return None };
    Some((member_of(*to), &message.message))
}

/// The entries that a message brings to a member.
fn entries(message: &ToMember) -> impl Iterator<Item = &Entry> {
    let entries = if let ToMember::Entries { entries, .. } = message { &entries[..] } else { &[] };
    entries.iter().map(|entry| &**entry)
}

/// Whether an entry gives numbers to records.
fn assigns(entry: &Entry) -> bool {
    matches!(entry.body, Body::Assign(_))
}

/// Whether a message to a member has such an entry.
fn brings(message: &ToMember, what: fn(&Entry) -> bool) -> bool {
    entries(message).any(what)
}
