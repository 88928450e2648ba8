//! Draws the parameters of a run, each from its own stream. A run has few kinds of faults and a lopsided load: an even
//! mix of everything keeps the cluster from getting deep into any state.

use flexlog_protocol::SeqNum;
use flexlog_storage_pm::device::Fences;

use crate::Config;
use crate::bug::Bug;
use crate::faults::{Fault, rots};
use crate::nodes::NodeFault;
use crate::schedule::Chooser;

/// Above the default a leader drops no member for its lateness or a refused connection, but only by the timeout.
const RAISED_TIMEOUT_MICROS: u64 = flexlog_protocol::limits::REPLICA_TIMEOUT_MICROS + 100_000;

/// How likely each kind of fault is to be among those of a run.
const FAULTS: [(Fault, u64); 24] = [
    (Fault::PowerCut, 3),
    (Fault::PowerCutAndOlderImage, 1),
    (Fault::PowerCutAndEpochsAgain, 1),
    (Fault::PowerCutAndRot, 2),
    (Fault::Kill, 2),
    (Fault::PowerCutOne, 8),
    (Fault::KillOne, 8),
    (Fault::LeaderDies, 3),
    (Fault::PositionsDie, 2),
    (Fault::StandStill, 4),
    (Fault::Partition, 6),
    (Fault::LoseStream, 3),
    (Fault::MetadataAway, 2),
    (Fault::Wait, 4),
    (Fault::ClaimAgain, 4),
    (Fault::Stall, 4),
    (Fault::BreakMedium, 3),
    (Fault::LongIdle, 2),
    (Fault::Discard, 4),
    (Fault::SessionEnds, 4),
    (Fault::LoseConnection, 3),
    (Fault::BitsRot, 10),
    (Fault::LogLosesEnd, 8),
    (Fault::MemberLags, 8),
];

/// The mix of the users' requests.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Load {
    /// The weights of a client's turn, an application's and a reader's.
    pub(crate) clients: u64,
    pub(crate) applications: u64,
    pub(crate) readers: u64,
    /// A factor for the chance that an unruly client appends or waits, instead of misbehaving.
    pub(crate) patience: u64,
    /// One in this many records has tags.
    pub(crate) tagged: u64,
    /// Readers carry out one in this many of the trims of colors that they draw.
    pub(crate) trims: u64,
}

impl Load {
    /// The load that scripts are written for.
    pub(crate) const EVEN: Self = Self { clients: 3, applications: 4, readers: 3, patience: 0, tagged: 6, trims: 1 };

    fn draw(mut chooser: Chooser) -> Self {
        Self {
            clients: chooser.pick(&[1, 2, 4]),
            applications: chooser.pick(&[2, 4, 8]),
            readers: chooser.pick(&[1, 1, 3]),
            patience: chooser.pick(&[0, 2, 8]),
            tagged: chooser.pick(&[1, 2, 6]),
            trims: chooser.pick(&[1, 1, 4, 1000]),
        }
    }
}

/// The parameters of a run. They are drawn once, so that runs differ in kind.
#[derive(Debug)]
pub(crate) struct Kind {
    /// Always set, except for some scripts and planted bugs, which need the reports and syncs that it omits.
    pub(crate) fast_path: bool,
    /// The leaders are of 0.1.3, from before the cluster was finalized, so members compare no times.
    pub(crate) is_upgrading: bool,
    /// The event from which members leave idle colors out of their reports, checkpoints and snapshots.
    pub(crate) omits_idle_from: u64,
    /// Hardly any color stays active at a member, or loaded at a leader.
    pub(crate) has_idle_colors: bool,
    /// The layout of `serve`: each shard has three replicas and its own leaf, whose candidates share their processes.
    pub(crate) is_serve: bool,
    /// Most of the cores' limits are tiny.
    pub(crate) tiny_limits: bool,
    /// The limit on a session's open appends is not among them, because tools and probes ignore it.
    pub(crate) keeps_window: bool,
    pub(crate) load: Load,
    /// The chance, in quarters, that another routine action follows one without a new look at all options.
    pub(crate) eagerness: u64,
    /// The weight of a step of the clock, for each degree of eagerness.
    pub(crate) time_weight: u64,
    /// The share of the marks that faults are aimed at.
    pub(crate) aimed_percent: u64,
    /// A factor for the length of outages.
    pub(crate) outages: u64,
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
    /// They are cloned and frozen, and vanish.
    pub(crate) clones: bool,
    /// Leaders keep time, and the replicas run the background jobs.
    pub(crate) jobs: bool,
    /// Colors are moved, and cuts taken.
    pub(crate) transfers: bool,
    /// Areas have three or four segments and unlimited SSDs, and clients append in bulk.
    pub(crate) small_areas: bool,
    /// Records move at once and clients append in bulk, so that there are enough SSD files to be merged.
    pub(crate) many_files: bool,
    /// Areas are small and have no SSDs, and clients append in bulk, so that only trims free space.
    pub(crate) full_stores: bool,
    /// Stores postpone their checkpoints, so that they recover long logs.
    pub(crate) rare_checkpoints: bool,
    /// The number of events before the faults end.
    pub(crate) events: u64,
    /// The weight of scrubs among the actions; 0 for none before the end of the run.
    pub(crate) scrubs: u64,
}

impl Kind {
    pub(crate) fn draw(chooser: &Chooser, config: Config) -> Self {
        let of = |name| chooser.stream(name);
        // Bugs that are planted to test a checker get the runs that show them.
        let needs = |need: fn(Bug) -> bool| config.bug.is_some_and(need);
        let needs_clones = needs(Bug::needs_clones);
        let is_plain = config.bug.is_none() && config.scenario.is_none();
        let is_free = is_plain && !config.nodes;

        // The modes. Nodes have areas of the usual size, whose segments are too small for a bulk load.
        let transfers = needs(Bug::needs_transfers) || config.transfers || is_free && of("transfers").one_in(12);
        let may_be_bulk = is_free && !transfers && !config.many_files;
        let small_areas =
            needs(Bug::needs_small_areas) || config.small_areas || may_be_bulk && of("small areas").one_in(10);
        let many_files = needs(Bug::needs_rewrites) || config.many_files || may_be_bulk && of("many files").one_in(4);
        let many_files = many_files && !small_areas;
        let full_stores = may_be_bulk && !small_areas && !many_files && of("full stores").one_in(4);
        let payloads = match (small_areas, many_files) {
            (true, _) => [1000, 2000, 3000],
            (_, true) => [600, 1000, 1200],
            _ if full_stores => [500, 600, 700],
            _ => [64, 200, 600],
        };

        // The cluster.
        let is_default = config.bug.is_none() && of("defaults").one_in(2);
        let is_serve = is_default && is_free && config.views && config.members == 3;
        let needs_fast_path = needs_clones || needs(Bug::needs_removals) || config.bug == Some(Bug::DigestsDropped);
        let fast_path = config.bug.is_none() || needs_fast_path || of("fast path").one_in(2);
        let members = config.members as u32;
        let fixed = !config.views || !is_serve && !config.nodes && of("fixed").one_in(6);
        let min_view = if is_serve { 2 } else { of("min view").pick(&[1, 2, 2, 3]).min(members) };
        let has_short_epochs = !is_serve && !config.nodes && of("short epochs").one_in(3);
        let is_patient = !is_serve && of("raised timeout").one_in(5);
        let clones = needs_clones || is_plain && of("clones").one_in(3);

        let jobs = needs(Bug::needs_jobs) || config.jobs || is_plain && of("jobs").one_in(3);
        let mut load = Load::draw(of("load"));
        // Jobs have most to do where users trim nothing and few tags pin records.
        let is_left_to_jobs = jobs && (config.bug.is_some() || of("load of jobs").one_in(2));
        if is_left_to_jobs {
            load = Load { tagged: 16, trims: 1000, patience: 8, ..load };
        }

        let faults = draw_faults(of("faults"), config);
        Self {
            fast_path,
            is_upgrading: !needs_clones && !is_default && of("upgrade").one_in(2),
            omits_idle_from: if needs(Bug::needs_idle_colors) {
                0
            } else {
                of("level").pick(&[0, 0, 0, 0, 1500, u64::MAX])
            },
            has_idle_colors: needs(Bug::needs_idle_colors) || config.bug.is_none() && !of("idle colors").one_in(3),
            is_serve,
            tiny_limits: config.bug.is_none() && of("tiny limits").one_in(2),
            keeps_window: transfers || !is_free,
            load,
            eagerness: of("eagerness").pick(&[0, 1, 2, 2, 3, 3, 3, 3]),
            time_weight: if is_left_to_jobs { 6 } else { of("time").pick(&[1, 3, 6]) },
            aimed_percent: of("aimed").pick(&[0, 3, 6, 10]),
            outages: of("outages").pick(&[1, 1, 3]),
            clones,
            fixed,
            standbys: is_serve || config.nodes || config.views && of("standbys").one_in(3),
            outside: if fixed { 0 } else { of("outside").pick(if is_serve { &[0, 0, 0, 1] } else { &[0, 1, 1, 2] }) },
            min_view: if fixed { members } else { min_view },
            // Longer than a leader waits before it makes a member fetch a missing record.
            replica_timeout: if is_patient {
                RAISED_TIMEOUT_MICROS
            } else {
                of("timeout").pick(&[70_000, 150_000, 400_000])
            },
            fences: match config.bug {
                Some(Bug::LyingFences) => Fences::Lying,
                _ => of("fences").pick(&[Fences::AtOnce, Fences::WhenTold, Fences::WhenTold]),
            },
            numbers_per_epoch: if has_short_epochs { of("epochs").pick(&[20, 60]) } else { SeqNum::MAX_COUNT },
            colors: of("colors").between(1, 4),
            payload: if is_left_to_jobs { payloads[0] } else { of("payload").pick(&payloads) },
            conditions: if needs(Bug::needs_conditions) { 3 } else { of("conditions").pick(&[0, 1, 2, 3, 6]) },
            initiators: if needs(Bug::needs_decisions) { 2 } else { of("initiators").pick(&[0, 0, 0, 1, 2]) },
            applications: if needs(Bug::needs_applications) || clones { 2 } else { of("applications").below(3) },
            jobs,
            transfers,
            small_areas,
            many_files,
            full_stores,
            rare_checkpoints: is_free && of("checkpoints").one_in(3),
            events: config.events.saturating_mul(3),
            // A longer run has the same number of faults, so that it makes more progress between them.
            fault_every: of("interval").pick(&[150, 400, 800, 1500]) * (config.events / 3000).max(1),
            scrubs: if rots(&faults) { of("scrubs").pick(&[0, 0, 1, 2]) } else { 0 },
            faults,
        }
    }
}

/// Two to five kinds of faults, with their weights.
fn draw_faults(mut chooser: Chooser, config: Config) -> Vec<(Fault, u64)> {
    let mut kinds = FAULTS.to_vec();
    kinds.retain(|(fault, _)| is_allowed(*fault, config));
    if config.nodes {
        kinds.extend(NodeFault::WEIGHTS.map(|(fault, weight)| (Fault::Node(fault), weight)));
    }
    let mut faults = Vec::new();
    for _ in 0..chooser.between(2, 5) {
        let Some(fault) = chooser.weighted(&kinds) else { break };
        kinds.retain(|(other, _)| *other != fault);
        faults.push((fault, chooser.between(1, 8)));
    }
    faults.extend(config.bug.and_then(Bug::revealing_fault).map(|fault| (fault, 8)));
    faults
}

fn is_allowed(fault: Fault, config: Config) -> bool {
    match fault {
        Fault::Stall | Fault::LoseConnection | Fault::Wait => true,
        Fault::LoseStream => config.views,
        // Only the end of a run makes up for a broken medium, rot or lost writes, and a script does not wait for it.
        Fault::BreakMedium => config.scenario.is_none(),
        _ if config.nodes => false,
        Fault::StandStill | Fault::Partition | Fault::MetadataAway | Fault::MemberLags => config.views,
        Fault::LogLosesEnd if !config.views => false,
        Fault::Discard
        | Fault::BitsRot
        | Fault::PowerCutAndRot
        | Fault::PowerCutAndEpochsAgain
        | Fault::LogLosesEnd => config.bug.is_none() && config.scenario.is_none(),
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn half_of_the_runs_are_like_serve_and_combine_everything() {
        let kinds = (0..4000).map(|seed| Kind::draw(&Chooser::new(seed), Config::default()));
        let served: Vec<Kind> = kinds.filter(|kind| kind.is_serve).collect();
        assert!((1850..2150).contains(&served.len()), "{}", served.len());
        assert!(served.iter().all(|kind| (2..=5).contains(&kind.faults.len()) && kind.min_view == 2));
        let rotting = || served.iter().filter(|kind| rots(&kind.faults) && kind.tiny_limits);
        assert!(rotting().any(|kind| kind.transfers) && rotting().any(|kind| kind.small_areas));
    }
}
