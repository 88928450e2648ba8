//! What goes wrong in a run, and how: only what the cluster must survive.

use flexlog_engine::standby;
use flexlog_protocol::SeqNum;
use flexlog_replica::ConnId;
use flexlog_storage_pm::device::Fences;

use crate::bug::Bug;
use crate::invariants::Checked;
use crate::net::{Node, Stream};
use crate::schedule::Chooser;
use crate::world::World;
use crate::{Config, Happened};

/// One thing that can go wrong.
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
    /// A process of a replica stands still for a while, and goes on.
    StandStill,
    /// Some processes do not hear from others for a while, or no more of each other.
    Partition,
    /// A connection between two processes goes silent, and its stream may be lost.
    LoseStream,
    MetadataAway,
    /// Much time passes.
    Wait,
    /// A position is claimed again, by its holder or by another process.
    ClaimAgain,
    Stall,
    BreakMedium,
    LongIdle,
    LoseConnection,
    /// Bits of settled records change on one machine's media.
    BitsRot,
    /// They do so on some of them while the power is gone everywhere.
    PowerCutAndRot,
    /// The power is gone everywhere, and metadata is put back from an earlier copy: it gives epochs out again.
    PowerCutAndEpochsAgain,
    /// A replica comes back without the end of its log.
    LogLosesEnd,
}

/// How a run is: drawn once, so that runs differ in kind.
#[derive(Debug)]
pub(crate) struct Kind {
    pub(crate) fences: Fences,
    pub(crate) numbers_per_epoch: u32,
    pub(crate) colors: u64,
    pub(crate) payload: u64,
    /// A fault comes once in so many events.
    pub(crate) fault_every: u64,
    pub(crate) faults: Vec<(Fault, u64)>,
    /// The view stays as it is. Only then do some clients send different records under one token: a replica that joins may
    /// have others staged than those that were numbered, and an entry does not say which those are.
    pub(crate) fixed: bool,
    /// Each position has a standby.
    pub(crate) standbys: bool,
    /// Replicas that are not in the first view.
    pub(crate) outside: usize,
    pub(crate) min_view: u32,
    /// After so many microseconds a member that owes something is dropped.
    pub(crate) replica_timeout: u64,
    /// One in so many appends has a condition; none where it is 0.
    pub(crate) conditions: u64,
    /// Clients that append to several colors at once.
    pub(crate) initiators: u64,
    /// Users of the client's own core.
    pub(crate) applications: u64,
    /// They ask when some of their appends are durable.
    pub(crate) wants_durable: bool,
    /// Colors are moved, and cuts taken.
    pub(crate) transfers: bool,
    /// Areas have three or four segments and unlimited SSDs, and clients append in bulk.
    pub(crate) small_areas: bool,
    /// Before the faults end.
    pub(crate) events: u64,
    /// How often stores are read through, beside the other things that happen: 0 for never before the end.
    pub(crate) scrubs: u64,
}

impl Kind {
    pub(crate) fn draw(chooser: &mut Chooser, config: Config) -> Self {
        let all = [
            (Fault::PowerCut, 4),
            (Fault::PowerCutAndOlderImage, 1),
            (Fault::Kill, 3),
            (Fault::PowerCutOne, 4),
            (Fault::KillOne, 4),
            (Fault::LeaderDies, 2),
            (Fault::PositionsDie, if config.tree { 3 } else { 0 }),
            (Fault::StandStill, 4),
            (Fault::Partition, 6),
            (Fault::LoseStream, 4),
            (Fault::MetadataAway, 2),
            (Fault::Wait, 4),
            (Fault::ClaimAgain, 4),
            (Fault::Stall, 10),
            (Fault::BreakMedium, 4),
            (Fault::LongIdle, 2),
            (Fault::LoseConnection, 6),
        ];
        // A run in which some faults never come goes further in between than one that has all of them.
        let mut faults: Vec<_> = all.into_iter().filter(|_| !chooser.one_in(4)).collect();
        if !config.views {
            use Fault::{LoseStream, MetadataAway, Partition, StandStill};
            faults.retain(|(fault, _)| !matches!(fault, StandStill | Partition | LoseStream | MetadataAway));
        }
        let mut fences = if chooser.one_in(3) { Fences::AtOnce } else { Fences::WhenTold };
        match config.bug {
            Some(Bug::LyingFences) => fences = Fences::Lying,
            Some(Bug::OlderImage) => faults.push((Fault::PowerCutAndOlderImage, 6)),
            _ => {}
        }
        // Drawn apart: where nothing rots a seed is the run that it would be without.
        let mut apart = chooser.fork();
        let mut rot = vec![(Fault::BitsRot, 12), (Fault::PowerCutAndRot, 2)];
        rot.retain(|_| !apart.one_in(4));
        match config.bug {
            None => {
                faults.extend(rot);
                faults.extend(apart.one_in(2).then_some((Fault::PowerCutAndEpochsAgain, 2)));
                faults.extend(config.views.then_some((Fault::LogLosesEnd, 8)).filter(|_| apart.fork().one_in(2)));
            }
            Some(Bug::BelievesOlderMetadata) => faults.push((Fault::PowerCutAndEpochsAgain, 8)),
            Some(
                Bug::EarlyDamageForgotten
                | Bug::LosesRepairs
                | Bug::MendsWithOtherBytes
                | Bug::RotNotLookedFor
                | Bug::RottenBytesShown,
            ) => faults.push((Fault::BitsRot, 20)),
            Some(Bug::NeededLogsLeftOut) => faults.push((Fault::LogLosesEnd, 40)),
            // It has its run for itself.
            Some(_) => {}
        }
        // Some planted faults show only where appends have conditions, are decided, or come from the client's own core.
        let is_any = |bugs: &[Bug]| config.bug.is_some_and(|bug| bugs.contains(&bug));
        let of_lasts = is_any(&[Bug::CheckpointLosesLasts, Bug::LastsNotTakenBack, Bug::LearnerLosesLasts]);
        let of_conditions = of_lasts || is_any(&[Bug::VoidShownByTag, Bug::VoidToldAsCounting]);
        let of_decisions = is_any(&[Bug::DecidedAsWished, Bug::PassesWhatWaits]);
        let of_durable = is_any(&[Bug::DurableByOne, Bug::DurableDiesWithItsClient]);
        let of_client =
            of_durable || is_any(&[Bug::LostConnectionNotTold, Bug::OneAnswerIsEnough, Bug::RepeatsWhatIsUnknown]);
        let of_transfers =
            is_any(&[Bug::ClosesWithoutDraining, Bug::ImportsWithoutChain, Bug::CutWithoutHold, Bug::TrimsNotDeferred]);
        let of_transfers = of_transfers || is_any(&[Bug::RecreatedFromZero, Bug::RecreatedInOlderEpoch]);
        let is_plain = config.bug.is_none() && config.scenario.is_none();
        let transfers = of_transfers || config.transfers || is_plain && chooser.fork().one_in(16);
        let of_space = is_any(&[Bug::FullWhileFreeingSpace, Bug::StagedAppendsPinSegments]);
        let small_areas = of_space || config.small_areas || is_plain && !transfers && chooser.fork().below(16) == 1;
        // A move or a cut takes many round trips, with every member there.
        let stretch = if transfers || small_areas { 3 } else { 1 };
        let members = config.members as u32;
        let fixed = chooser.one_in(5) || !config.views;
        let min_view = if fixed { members } else { chooser.pick(&[1, 2]).min(members) };
        Self {
            fixed,
            standbys: config.views && chooser.one_in(3),
            outside: if fixed { 0 } else { chooser.pick(&[0, 0, 1, 1, 2]) },
            min_view,
            // Longer than a leader waits before it has a member get what that lacks.
            replica_timeout: chooser.pick(&[70_000, 150_000, 400_000]),
            fences,
            numbers_per_epoch: chooser.pick(&[20, 60, SeqNum::MAX_COUNT]),
            colors: chooser.between(1, 4),
            payload: chooser.pick(if small_areas { &[1000, 2000, 3000] } else { &[64, 200, 600] }),
            conditions: if of_conditions { 3 } else { chooser.pick(&[0, 3, 6]) },
            initiators: if of_decisions { 2 } else { chooser.pick(&[0, 0, 1, 2]) },
            applications: if of_client { 2 } else { chooser.pick(&[0, 1, 1, 2]) },
            wants_durable: of_durable || is_plain,
            transfers,
            small_areas,
            events: config.events.saturating_mul(stretch),
            // So many in a run, however long it is: a longer run is to go further in between.
            fault_every: chooser.pick(&[25, 60, 150, 400]) * stretch * (config.events / 3000).max(1),
            scrubs: if rots(&faults) { apart.pick(&[0, 0, 1, 2]) } else { 0 },
            faults,
        }
    }
}

/// Whether bits rot.
pub(crate) fn rots(faults: &[(Fault, u64)]) -> bool {
    faults.iter().any(|(fault, _)| matches!(fault, Fault::BitsRot | Fault::PowerCutAndRot))
}

impl World {
    pub(crate) fn fault(&mut self, fault: Fault) -> Checked {
        let number = self.drawn_faults;
        self.drawn_faults += 1;
        // Nothing takes those away that have what another one lost.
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
                let at = self.chooser.index(self.machines.len());
                self.machines[at].swap_in_image();
            }
            Fault::Kill => self.kill()?,
            Fault::PowerCutOne | Fault::KillOne => {
                let at = self.chooser.index(self.machines.len());
                self.end_one(at, fault == Fault::KillOne)?;
                // Long enough to be dropped from the view, or not.
                let events = if self.chooser.one_in(2) { 40 } else { 1500 };
                self.machines[at].down_until = self.history.event + self.chooser.below(events);
            }
            Fault::StandStill => {
                let until = self.history.event + self.chooser.between(20, 700);
                if self.chooser.one_in(3) {
                    let place = self.any_place();
                    self.sequencers[self.metadata.addresses[place]].still_until = until;
                } else {
                    let at = self.chooser.index(self.machines.len());
                    self.machines[at].still_until = until;
                }
            }
            Fault::Partition => self.partition(),
            Fault::LoseStream => self.break_link(),
            Fault::MetadataAway => self.net.away_until = self.history.event + self.chooser.between(20, 600),
            Fault::LeaderDies => {
                let place = self.any_place();
                self.position_dies(place);
            }
            Fault::PositionsDie => {
                let place = self.any_place();
                // With those above it, or any others.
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
                        // The holder, and some that follow it, go on for a while as if nothing had happened.
                        let unaware = Node::Position(self.metadata.addresses[place]).site() | self.chooser.draw();
                        self.net.lagging = (unaware, self.history.event + self.chooser.below(1000));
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
                let at = self.chooser.index(self.machines.len());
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
            Fault::BitsRot => self.bits_rot(),
            Fault::PowerCutAndRot => {
                self.power_cut();
                (0..self.chooser.between(1, 6)).for_each(|_| self.bits_rot());
            }
            Fault::PowerCutAndEpochsAgain => {
                self.power_cut();
                // Nor does anybody hear of what was asked before.
                self.net.drop_streams(|_| true);
                // Not those that clients were told of: what they know stays so only with the metadata of that time.
                let back = self.metadata.epoch - self.chooser.below(u64::from(self.metadata.epoch.min(8))) as u32;
                self.metadata.epoch = back.max(self.history.told_epoch().0);
                self.metadata.holders.fill(None);
                self.history.forget_grants();
            }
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

    /// Any position.
    pub(crate) fn any_place(&mut self) -> usize {
        let places = self.shape.places.len() as u64;
        if places > 1 { self.chooser.below(places) as usize } else { 0 }
    }

    /// The power is gone everywhere: no process is left, and of what was not fenced any part.
    pub(crate) fn power_cut(&mut self) {
        self.end_cluster();
        (0..self.machines.len()).for_each(|at| self.cut_power(at));
    }

    fn cut_power(&mut self, at: usize) {
        // What lies in the place of a medium is not what it was written to.
        self.machines[at].swap_out_image();
        self.machines[at].power_cut(self.chooser.draw());
        self.history.ledgers[at].process_ended();
    }

    /// The power is gone at one machine, and of what was not fenced some lines stay, as `kept` says.
    pub(crate) fn power_cut_but_for(&mut self, at: usize, kept: u64) {
        self.counts.crashes += 1;
        self.machines[at].power_cut_but_for(kept);
        self.history.ledgers[at].process_ended();
        self.lose_process(at);
    }

    /// `kill -9`: no process is left, the media are as written.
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

    /// One machine is gone for a while, and comes back.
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

    /// A replica's process is gone, or its power, until somebody has it come back.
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
        // What metadata was asked for may still be done.
        self.net.drop_streams(|stream| !matches!(stream, Stream::ToMetadata { .. }));
        let conns: Vec<ConnId> = self.conns.keys().copied().collect();
        conns.into_iter().for_each(|conn| self.forget_connection(conn));
        self.machines.iter_mut().for_each(|machine| machine.still_until = 0);
    }
}
