//! The faults of a run. The cluster must survive all of them.

use flexlog_engine::standby;
use flexlog_replica::ConnId;

use crate::Happened;
use crate::aiming::Planned;
use crate::invariants::Checked;
use crate::net::{Endpoint, Stream};
use crate::nodes::NodeFault;
use crate::world::World;

/// A kind of fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Fault {
    PowerCut,
    PowerCutAndOlderImage,
    Kill,
    PowerCutOne,
    KillOne,
    LeaderDies,
    /// Some positions' processes die together.
    PositionsDie,
    /// A process pauses for a while.
    StandStill,
    /// Some processes are cut off from the others for a while.
    Partition,
    /// A connection between two processes goes silent, and its stream may be lost.
    LoseStream,
    MetadataAway,
    /// The clock jumps forward.
    Wait,
    /// A position is claimed again, by its holder or by another process.
    ClaimAgain,
    Stall,
    BreakMedium,
    LongIdle,
    /// Many records are removed, or trimmed by their tags.
    Discard,
    /// A session that is in use is closed, as if it had expired.
    SessionEnds,
    LoseConnection,
    /// Bits of settled records change on one machine's media.
    BitsRot,
    /// The same on several machines, during a power cut.
    PowerCutAndRot,
    /// A power cut, after which the metadata is restored from an earlier copy and assigns epochs again.
    PowerCutAndEpochsAgain,
    /// A replica comes back without the end of its log.
    LogLosesEnd,
    /// A member hears nothing from its leader. [`Fault::LaggardRemains`] follows.
    MemberLags,
    /// The leader of a member that lags dies, the other members pause, and the replicas outside the view return.
    LaggardRemains,
    /// A fault of whole nodes or of their controller, or an operator's command.
    Node(NodeFault),
}

/// Whether bits rot.
pub(crate) fn rots(faults: &[(Fault, u64)]) -> bool {
    faults.iter().any(|(fault, _)| matches!(fault, Fault::BitsRot | Fault::PowerCutAndRot))
}

impl World {
    pub(crate) fn fault(&mut self, fault: Fault) -> Checked {
        let number = self.drawn_faults;
        self.drawn_faults += 1;
        // While a replica lacks the end of its log, no fault may remove those that have it.
        if self.is_short() && !Self::spares_the_whole(fault) {
            return Ok(());
        }
        if self.config.left_out.checked_shr(number).is_some_and(|rest| rest & 1 == 1) {
            return Ok(());
        }
        self.faults.push(Happened { number, event: self.history.event, what: format!("{fault:?}") });
        self.counts.faults += 1;
        match fault {
            Fault::PowerCut => self.power_cut(),
            Fault::PowerCutAndOlderImage => {
                self.power_cut();
                let at = self.victim();
                self.machines[at].swap_in_image();
            }
            Fault::Kill => self.kill()?,
            Fault::PowerCutOne | Fault::KillOne => {
                let at = self.victim();
                self.end_one(at, fault == Fault::KillOne)?;
                // This may or may not be long enough to be dropped from the view.
                let events = if self.chooser.one_in(2) { 40 } else { 1500 * self.kind.outages };
                self.machines[at].down_until = self.history.event + self.chooser.below(events);
            }
            Fault::StandStill => {
                let until = self.history.event + self.chooser.between(20, 700 * self.kind.outages);
                if self.chooser.one_in(3) {
                    let place = self.any_place();
                    match self.address(place) {
                        Endpoint::Replica(at) => self.machines[at].still_until = until,
                        Endpoint::Position(at) => self.sequencers[at].still_until = until,
                    }
                } else {
                    let at = self.victim();
                    self.machines[at].still_until = until;
                }
            }
            Fault::SessionEnds => self.end_session()?,
            Fault::Discard => {
                let at = self.victim();
                self.discard_in_bulk(at)?;
            }
            Fault::MemberLags => self.member_lags(),
            Fault::LaggardRemains => self.laggard_remains(),
            Fault::Partition => self.partition(),
            Fault::LoseStream => self.break_link(),
            Fault::MetadataAway => self.net.away_until = self.history.event + self.chooser.between(20, 600),
            Fault::LeaderDies => {
                let place = self.any_place();
                self.position_dies(place);
            }
            Fault::PositionsDie => {
                let place = self.any_place();
                // Its ancestors die with it, and sometimes another position.
                let above: Vec<usize> = self.shape.above(place).collect();
                let all = above.len() > 2 && self.chooser.one_in(3);
                above.into_iter().take(if all { usize::MAX } else { 2 }).for_each(|place| self.position_dies(place));
                if self.chooser.one_in(3) {
                    let other = self.any_place();
                    self.position_dies(other);
                }
            }
            Fault::Wait => self.now = self.now.after(self.chooser.between(100_000, 7_000_000)),
            Fault::ClaimAgain => {
                let place = self.any_place();
                match self.holder(place).filter(|_| self.chooser.one_in(2)) {
                    Some(at) => self.drive_standby(at, standby::Input::Again)?,
                    None => {
                        // The holder and some of its followers do not learn of the claim for a while.
                        let unaware = self.address(place).site() | self.chooser.draw();
                        let events = self.chooser.below(1000);
                        self.net.lagging = (if self.is_short() { 0 } else { unaware }, self.history.event + events);
                        self.supplant(place)?;
                    }
                }
            }
            Fault::Stall => {
                let streams: Vec<_> = self.net.ready(self.history.event).map(|stream| (stream, 1)).collect();
                if let Some(stream) = self.chooser.weighted(&streams) {
                    let until = self.history.event + self.chooser.between(10, 300);
                    self.net.stall(stream, until);
                }
            }
            Fault::BreakMedium => {
                let at = self.victim();
                if !self.machines[at].armed {
                    self.machines[at].armed = true;
                    let machine = &self.machines[at];
                    match (self.chooser.below(7), &machine.ssd) {
                        (n @ (0 | 1), _) => machine.media.fail_fence(n + 1),
                        (5, Some(ssd)) => ssd.fail_sync(self.chooser.between(1, 4)),
                        (6, Some(ssd)) => ssd.fail_append(self.chooser.between(1, 4)),
                        (n, _) => machine.media.fail_write(n - 1),
                    }
                }
            }
            Fault::BitsRot => {
                let at = self.victim();
                self.bits_rot_at(at);
                if self.chooser.one_in(2) && self.runs(Endpoint::Replica(at)) {
                    self.scrub(at)?;
                }
            }
            Fault::PowerCutAndRot => {
                self.power_cut();
                (0..self.chooser.between(1, 6)).for_each(|_| self.bits_rot());
            }
            Fault::PowerCutAndEpochsAgain => {
                self.power_cut();
                // Earlier requests to the metadata are lost too.
                self.net.drop_streams(|_| true);
                // Epochs that clients have seen are not reused: only the metadata of that time keeps their knowledge
                // true.
                let back = self.metadata.epoch - self.chooser.below(u64::from(self.metadata.epoch.min(8))) as u32;
                self.metadata.epoch = back.max(self.history.told_epoch().0);
                self.metadata.holders.fill(None);
                self.history.forget_grants();
            }
            Fault::Node(fault) => self.node_fault(fault)?,
            Fault::LogLosesEnd => self.log_loses_end()?,
            Fault::LongIdle => self.now = self.now.after(flexlog_protocol::limits::SESSION_IDLE_MICROS + 1_000_000),
            Fault::LoseConnection => {
                let conns: Vec<_> = self.conns.keys().map(|conn| (*conn, 1)).collect();
                if let Some(conn) = self.chooser.weighted(&conns) {
                    self.disconnect(conn);
                }
            }
        }
        Ok(())
    }

    fn member_lags(&mut self) {
        let at = self.victim();
        let from = self.address(self.shape.shards[self.history.home(at)].place);
        let event = self.history.event + self.chooser.between(30, 250);
        self.net.stall(Stream::Link { from, to: Endpoint::Replica(at) }, event + 1);
        self.aiming.planned.push(Planned { event, fault: Fault::LaggardRemains, victim: Some(at) });
    }

    fn laggard_remains(&mut self) {
        let at = self.victim();
        let shard = self.shape.shards[self.history.home(at)].clone();
        let link = Stream::Link { from: self.address(shard.place), to: Endpoint::Replica(at) };
        self.position_dies(shard.place);
        self.net.drop_streams(|stream| stream == link);
        for other in shard.replicas.into_iter().filter(|other| *other != at) {
            let machine = &mut self.machines[other];
            if !self.history.of(at).view.contains(&other) {
                machine.down_until = 0;
                machine.still_until = 0;
            } else if !self.chooser.one_in(4) {
                machine.still_until = self.history.event + self.chooser.between(300, 1800);
            }
        }
    }

    /// A random position.
    pub(crate) fn any_place(&mut self) -> usize {
        let places = self.shape.places.len() as u64;
        if places > 1 { self.chooser.below(places) as usize } else { 0 }
    }

    /// Cuts the power everywhere. All processes end, and any subset of the unfenced writes survives.
    pub(crate) fn power_cut(&mut self) {
        self.end_cluster();
        (0..self.machines.len()).for_each(|at| self.cut_power(at));
    }

    pub(crate) fn cut_power(&mut self, at: usize) {
        // The writes went to the current media, not to an image that replaces them.
        self.machines[at].swap_out_image();
        self.machines[at].power_cut(self.chooser.draw());
        self.history.ledgers[at].process_ended();
    }

    /// Cuts the power of one machine. The unfenced cache lines whose bits are set in `kept` survive.
    pub(crate) fn power_cut_but_for(&mut self, at: usize, kept: u64) {
        self.counts.crashes += 1;
        self.machines[at].power_cut_but_for(kept);
        self.history.ledgers[at].process_ended();
        self.lose_process(at);
    }

    /// Kills all processes, as `kill -9` does. The media keep all writes.
    fn kill(&mut self) -> Checked {
        self.end_cluster();
        (0..self.machines.len()).try_for_each(|at| self.kill_process(at))
    }

    fn kill_process(&mut self, at: usize) -> Checked {
        if let Some(upto) = self.machines[at].kill() {
            self.history.durable_upto(at, upto)?;
        }
        self.history.ledgers[at].process_ended();
        Ok(())
    }

    /// Kills one replica's process or cuts its power. It restarts later.
    pub(crate) fn end_one(&mut self, at: usize, kill: bool) -> Checked {
        self.counts.crashes += 1;
        if kill {
            self.kill_process(at)?;
        } else {
            self.cut_power(at);
        }
        self.lose_process(at);
        Ok(())
    }

    /// The same, but it stays down until the caller brings it back.
    pub(crate) fn loses(&mut self, at: usize) -> Checked {
        let kill = self.chooser.one_in(2);
        self.end_one(at, kill)?;
        self.machines[at].down_until = u64::MAX;
        Ok(())
    }

    fn end_cluster(&mut self) {
        self.counts.crashes += 1;
        self.links.clear();
        (0..self.sequencers.len()).for_each(|at| self.stop(at));
        // Requests to the metadata may still be executed.
        self.net.drop_streams(|stream| !matches!(stream, Stream::ToMetadata { .. }));
        let conns: Vec<ConnId> = self.conns.keys().copied().collect();
        conns.into_iter().for_each(|conn| self.forget_connection(conn));
        self.machines.iter_mut().for_each(|machine| machine.still_until = 0);
    }
}
