//! The faults of a run. The cluster must survive all of them.

use flexlog_engine::standby;
use flexlog_protocol::SeqNum;
use flexlog_replica::ConnId;
use flexlog_storage_pm::device::Fences;

use crate::bug::Bug;
use crate::invariants::Checked;
use crate::net::{Endpoint, Stream};
use crate::nodes::NodeFault;
use crate::schedule::Chooser;
use crate::versions::Versions;
use crate::world::World;
use crate::{Config, Happened};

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
    LoseConnection,
    /// Bits of settled records change on one machine's media.
    BitsRot,
    /// The same on several machines, during a power cut.
    PowerCutAndRot,
    /// A power cut, after which the metadata is restored from an earlier copy and assigns epochs again.
    PowerCutAndEpochsAgain,
    /// A replica comes back without the end of its log.
    LogLosesEnd,
    /// A fault of whole nodes or of their controller, or an operator's command.
    Node(NodeFault),
}

/// The parameters of a run. They are drawn once, so that runs differ in kind.
#[derive(Debug)]
pub(crate) struct Kind {
    pub(crate) versions: Versions,
    pub(crate) fences: Fences,
    pub(crate) numbers_per_epoch: u32,
    pub(crate) colors: u64,
    pub(crate) payload: u64,
    /// The mean number of events between faults.
    pub(crate) fault_every: u64,
    pub(crate) faults: Vec<(Fault, u64)>,
    /// Whether views never change. Only then do unruly clients send different records under one token: a joining
    /// replica may have staged another variant than the numbered one, and an entry does not identify the variant.
    pub(crate) fixed: bool,
    /// Each position has a standby.
    pub(crate) standbys: bool,
    /// Replicas that are not in the first view.
    pub(crate) outside: usize,
    pub(crate) min_view: u32,
    /// How long a member may leave a request unanswered before it is dropped, in microseconds.
    pub(crate) replica_timeout: u64,
    /// One in this many appends has a condition; 0 for none.
    pub(crate) conditions: u64,
    /// Clients that append to several colors at once.
    pub(crate) initiators: u64,
    /// Clients that use the production client's core.
    pub(crate) applications: u64,
    /// They ask when some of their appends are durable.
    pub(crate) wants_durable: bool,
    /// Most of them use the internal messages.
    pub(crate) current_clients: bool,
    /// They are cloned and frozen, and vanish.
    pub(crate) clones: bool,
    /// Leaders have their members compare the records' times, as in a finalized cluster.
    pub(crate) compares_times: bool,
    /// Colors are moved, and cuts taken.
    pub(crate) transfers: bool,
    /// Areas have three or four segments and unlimited SSDs, and clients append in bulk.
    pub(crate) small_areas: bool,
    /// Records move at once and clients append in bulk, so that there are enough SSD files to be merged.
    pub(crate) many_files: bool,
    /// Decides when each store starts to compress, with two bits for each.
    compression: u64,
    /// The number of events before the faults end.
    pub(crate) events: u64,
    /// The weight of scrubs among the actions; 0 for none before the end of the run.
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
        // A run without some kinds of faults makes more progress between faults.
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
        // A separate source, so that these draws do not change the runs without bit rot.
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
                | Bug::RewriteHidesDamage
                | Bug::RotNotLookedFor
                | Bug::RottenBytesShown,
            ) => faults.push((Fault::BitsRot, 20)),
            Some(Bug::NeededLogsLeftOut) => faults.push((Fault::LogLosesEnd, 40)),
            // Other planted bugs get no additional faults.
            Some(_) => {}
        }
        // Some planted bugs show only with conditions, with atomic appends, or with the production client's core.
        let is_any = |bugs: &[Bug]| config.bug.is_some_and(|bug| bugs.contains(&bug));
        let of_lasts = is_any(&[
            Bug::CheckpointLosesLasts,
            Bug::JournalLosesLasts,
            Bug::LastsNotTakenBack,
            Bug::LearnerLosesLasts,
        ]);
        let of_conditions = of_lasts || is_any(&[Bug::VoidShownByTag, Bug::VoidToldAsCounting]);
        let of_decisions = is_any(&[Bug::DecidedAsWished, Bug::PassesWhatWaits]);
        let of_durable = is_any(&[Bug::DurableByOne, Bug::DurableDiesWithItsClient]);
        let of_client =
            of_durable || is_any(&[Bug::LostConnectionNotTold, Bug::OneAnswerIsEnough, Bug::RepeatsWhatIsUnknown]);
        let of_transfers =
            is_any(&[Bug::ClosesWithoutDraining, Bug::ImportsWithoutChain, Bug::CutWithoutHold, Bug::TrimsNotDeferred]);
        let of_transfers = of_transfers || is_any(&[Bug::RecreatedFromZero, Bug::RecreatedInOlderEpoch]);
        let of_transfers = of_transfers || is_any(&[Bug::MoveKeepsRemoved]);
        let is_plain = config.bug.is_none() && config.scenario.is_none();
        let transfers = of_transfers || config.transfers || is_plain && chooser.fork().one_in(16);
        let of_space = is_any(&[Bug::FullWhileFreeingSpace, Bug::StagedAppendsPinSegments]);
        let small_areas = of_space || config.small_areas || is_plain && !transfers && chooser.fork().below(16) == 1;
        // Nodes have areas of the usual size, whose segments are too small for a bulk load.
        let small_areas = small_areas && !config.nodes;
        let mut of_files = apart.fork().fork();
        let of_rewrites = is_any(&[Bug::RewriteDropsFirstLiveRecord, Bug::RewriteHidesDamage]);
        let many_files = of_rewrites || config.many_files || is_plain && !transfers && of_files.one_in(8);
        let many_files = many_files && !small_areas && !config.nodes;
        // A move or a cut takes many round trips, with every member there.
        let stretch = if transfers || small_areas || many_files { 3 } else { 1 };
        let members = config.members as u32;
        let fixed = chooser.one_in(5) || !config.views;
        let min_view = if fixed { members } else { chooser.pick(&[1, 2]).min(members) };
        let payloads = match (small_areas, many_files) {
            (true, _) => [1000, 2000, 3000],
            (_, true) => [600, 1000, 1200],
            _ => [64, 200, 600],
        };
        let versions = Versions::draw(chooser, config);
        let of_clones = config.bug.is_some_and(Bug::needs_clones);
        let is_new = is_plain && versions == Versions::New;
        let of_removals = config.bug.is_some_and(Bug::needs_removals) || is_new && of_files.fork().one_in(2);
        let mut of_instances = chooser.fork().fork();
        let kind = Self {
            versions,
            current_clients: of_clones || is_plain,
            clones: of_clones || is_new && of_instances.one_in(3),
            compares_times: of_clones || is_new && !of_instances.one_in(4),
            fixed,
            standbys: config.views && chooser.one_in(3),
            outside: if fixed { 0 } else { chooser.pick(&[0, 0, 1, 1, 2]) },
            min_view,
            // Longer than a leader waits before it makes a member fetch a missing record.
            replica_timeout: chooser.pick(&[70_000, 150_000, 400_000]),
            fences,
            numbers_per_epoch: chooser.pick(&[20, 60, SeqNum::MAX_COUNT]),
            colors: chooser.between(1, 4),
            payload: chooser.pick(&payloads),
            conditions: if of_conditions { 3 } else { chooser.pick(&[0, 3, 6]) },
            initiators: if of_decisions { 2 } else { chooser.pick(&[0, 0, 1, 2]) },
            applications: if of_client || of_clones { 2 } else { chooser.pick(&[0, 1, 1, 2]) },
            wants_durable: of_durable || is_plain,
            transfers,
            small_areas,
            many_files,
            compression: if of_removals {
                u64::MAX
            } else if is_plain || many_files {
                of_files.draw()
            } else if is_any(&[Bug::JournalLosesLasts]) {
                u64::MAX
            } else {
                0
            },
            events: config.events.saturating_mul(stretch),
            // A longer run has the same number of faults, so that it makes more progress between them.
            fault_every: chooser.pick(&[25, 60, 150, 400]) * stretch * (config.events / 3000).max(1),
            scrubs: if rots(&faults) { apart.pick(&[0, 0, 1, 2]) } else { 0 },
            faults,
        };
        if config.nodes { kind.for_nodes(chooser, config) } else { kind }
    }

    /// Whether a replica's store is told to compress, after it was opened `opened` times.
    pub(crate) fn compresses(&self, at: usize, opened: u64) -> bool {
        match self.compression.rotate_right(2 * at as u32) % 4 {
            0 => false,
            1 => opened >= 2,
            _ => true,
        }
    }

    /// Whether all stores compress from the start, as in a new cluster.
    pub(crate) fn always_compresses(&self) -> bool {
        self.compression == u64::MAX
    }

    /// Adapts a kind to a run of nodes, whose servers fail together and whose copies take many events.
    fn for_nodes(self, chooser: &mut Chooser, config: Config) -> Self {
        use Fault::{BreakMedium, LoseConnection, LoseStream, Stall, Wait};
        let shared = [(LoseStream, 3), (Stall, 3), (LoseConnection, 2), (Wait, 1), (BreakMedium, 2)];
        let nodes = NodeFault::WEIGHTS.map(|(fault, weight)| (Fault::Node(fault), weight));
        let mut faults: Vec<_> = shared.into_iter().chain(nodes).filter(|_| !chooser.one_in(4)).collect();
        let revealing = match config.bug {
            Some(Bug::RemovedWithoutDrain | Bug::LostReplicaNotReported) => Some(NodeFault::Wipe),
            Some(Bug::FoldersDeletedAtStart) => Some(NodeFault::CrashAll),
            Some(Bug::HandoverIgnored | Bug::ProcessIdChanges) => Some(NodeFault::Add),
            _ => None,
        };
        faults.extend(revealing.map(|fault| (Fault::Node(fault), 20)));
        Self {
            faults,
            fixed: false,
            standbys: true,
            numbers_per_epoch: SeqNum::MAX_COUNT,
            transfers: false,
            scrubs: 0,
            events: config.events.saturating_mul(3),
            fault_every: chooser.pick(&[150, 300, 600]) * (config.events / 3000).max(1),
            ..self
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
                let at = self.chooser.index(self.machines.len());
                self.machines[at].swap_in_image();
            }
            Fault::Kill => self.kill()?,
            Fault::PowerCutOne | Fault::KillOne => {
                let at = self.chooser.index(self.machines.len());
                self.end_one(at, fault == Fault::KillOne)?;
                // This may or may not be long enough to be dropped from the view.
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
                        let unaware = Endpoint::Position(self.metadata.addresses[place]).site() | self.chooser.draw();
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

    fn cut_power(&mut self, at: usize) {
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
