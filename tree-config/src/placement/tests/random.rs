//! Seeded runs with random sizes, zones and faults.

use std::collections::{BTreeMap, BTreeSet};

use flexlog_protocol::ReplicaId;
use proptest::prelude::RngExt;
use proptest::test_runner::{RngAlgorithm, TestRng};

use super::checks;
use super::model::{Bug, Outcome, World, node, settings};
use crate::fields::Stage;
use crate::nodes::{self, Node};
use crate::placement::{Action, Planner};

const MAX_MACHINES: usize = 9;
const FAULTY_STEPS: usize = 50;
/// Longer than the planner's longest backoff.
const SLOW_STEPS: usize = 400;
/// The zones that the nodes of a run are drawn from.
const ZONES: [&str; 11] = [
    "-",
    "-",
    "a b",
    "a b c",
    "a a b c",
    "a b c d",
    "- a b",
    "a/x a/y b/x b/y c/x",
    "a/x/1 a/x/2 a/y/1 a/z/1",
    "a a/x a/x/1 a/x/1/i b -",
    "a/x/1 a/x/1 a/y b/x",
];

fn seeds() -> std::ops::Range<u64> {
    0..48
}

fn seeded(seed: u64) -> TestRng {
    TestRng::from_seed(RngAlgorithm::ChaCha, &seed.to_le_bytes().repeat(4))
}

fn pick<T: Copy>(rng: &mut TestRng, choices: &[T]) -> T {
    choices[rng.random_range(0..choices.len())]
}

struct Run {
    rng: TestRng,
    zones: Vec<&'static str>,
    has_equal_nodes: bool,
    world: World,
    /// The volumes that were taken out of machines, and may return.
    shelved: BTreeMap<usize, BTreeSet<ReplicaId>>,
}

fn random_node(rng: &mut TestRng, index: usize, zones: &[&str], is_equal: bool) -> Node {
    let cores = if is_equal { 1 } else { pick(rng, &[2, 4, 8]) };
    Node { cores, ..node(index, pick(rng, zones)) }
}

impl Run {
    fn new(seed: u64) -> Self {
        let mut rng = seeded(seed);
        let zones: Vec<&str> = pick(&mut rng, &ZONES).split(' ').collect();
        let has_equal_nodes = rng.random_bool(0.75);
        let count = rng.random_range(1..=6);
        let nodes: Vec<Node> = (0..count).map(|index| random_node(&mut rng, index, &zones, has_equal_nodes)).collect();
        let shards = rng.random_bool(0.5).then(|| rng.random_range(1..=10));
        let mut world = World::of(&nodes, settings(pick(&mut rng, &[1, 2, 3, 3, 3, 3, 5]), shards));
        world.copy_steps = rng.random_range(1..=4);
        world.has_appends = rng.random_bool(0.7);
        Self { rng, zones, has_equal_nodes, world, shelved: BTreeMap::new() }
    }

    fn add_node(&mut self) {
        let node = random_node(&mut self.rng, self.world.machines.len(), &self.zones, self.has_equal_nodes);
        self.world.join(node);
    }

    /// Whether every shard that may have records has a member's store on a running machine other than this one.
    fn is_dispensable(&self, machine: usize) -> bool {
        let tree = self.world.tree();
        let used = tree.shards.iter().filter(|shard| tree.position(shard.leaf).unwrap().stage() == Stage::Active);
        let is_elsewhere = |member: &ReplicaId| self.world.host(*member).is_some_and(|host| host != machine);
        used.into_iter().all(|shard| shard.view.members.iter().any(is_elsewhere))
    }

    fn inject_fault(&mut self) {
        let machine = self.rng.random_range(0..self.world.machines.len());
        match self.rng.random_range(0..12) {
            0 | 1 => self.world.stop(machine),
            2 | 3 => self.world.start(machine),
            4 | 5 if self.is_dispensable(machine) => _ = self.shelved.insert(machine, self.world.wipe(machine)),
            6 if self.is_dispensable(machine) => {
                if let Some(volume) = self.shelved.remove(&machine) {
                    self.world.swap_volume(machine, volume);
                }
            }
            7 if self.world.machines.len() < MAX_MACHINES => self.add_node(),
            8 => {
                let staying = nodes::nodes(self.world.tree()).iter().filter(|node| !node.is_leaving).count();
                let is_leaving = staying > 1 && !self.world.machines[machine].node.is_leaving;
                self.world.set_leaving(machine, is_leaving);
            }
            9 => self.world.machines[machine].is_cut_off ^= true,
            10 => self.world.planner = Planner::new(),
            11 if self.rng.random_bool(0.3) => {
                let shards = nodes::settings(self.world.tree()).shards;
                self.world.set_settings(settings(self.rng.random_range(1..=5), shards));
            }
            _ => {}
        }
    }

    /// Ends the faults. Some stopped machines never return, and new ones are added until enough nodes stay.
    fn recover(&mut self) {
        for machine in 0..self.world.machines.len() {
            self.world.machines[machine].is_cut_off = false;
            let is_dead = self.is_dispensable(machine) && self.rng.random_bool(0.5);
            if !self.world.machines[machine].is_up && !is_dead {
                self.world.start(machine);
            }
        }
        let needed = nodes::settings(self.world.tree()).replicas.max(3) as usize;
        let stays = |world: &World| world.machines.iter().filter(|it| it.is_up && !it.node.is_leaving).count();
        while stays(&self.world) < self.world.machines.len() && stays(&self.world) < needed {
            self.add_node();
        }
    }
}

fn run_with_faults(seed: u64, bug: Option<Bug>) -> Outcome {
    let mut run = Run::new(seed);
    run.world.bug = bug;
    for _ in 0..FAULTY_STEPS {
        while run.rng.random_bool(0.3) {
            run.inject_fault();
        }
        run.world.step()?;
        // A deposed controller's action arrives late.
        if !run.world.log.is_empty() && run.rng.random_bool(0.2) {
            let stale = run.world.log[run.rng.random_range(0..run.world.log.len())].clone();
            run.world.execute(&stale);
            checks::is_safe(&run.world)?;
        }
    }
    run.recover();
    run.world.run_until_silent()?;
    checks::is_healed(&run.world)
}

#[test]
fn a_cluster_heals_after_random_faults() {
    let failed = |seed| run_with_faults(seed, None).err().map(|why| format!("seed {seed}: {why}"));
    assert_eq!(seeds().filter_map(failed).collect::<Vec<_>>(), Vec::<String>::new());
}

/// Nodes turn slow among the other faults, and stay so while the cluster removes and replaces others.
fn run_with_slow_nodes(seed: u64, bug: Option<Bug>) -> Outcome {
    let mut run = Run::new(seed);
    run.world.bug = bug;
    for _ in 0..FAULTY_STEPS {
        if run.rng.random_bool(0.3) {
            run.inject_fault();
        }
        if run.rng.random_bool(0.1) {
            let machine = run.rng.random_range(0..run.world.machines.len());
            run.world.machines[machine].is_slow ^= true;
        }
        run.world.step()?;
    }
    run.recover();
    let needed = nodes::settings(run.world.tree()).replicas.max(3) as usize;
    while run.world.machines.iter().filter(|it| it.is_up && !it.is_slow && !it.node.is_leaving).count() < needed {
        run.add_node();
    }
    for _ in 0..SLOW_STEPS {
        if checks::has_no_departing_node(&run.world).is_ok() {
            break;
        }
        run.world.step()?;
    }
    checks::has_no_departing_node(&run.world)?;
    for machine in &mut run.world.machines {
        machine.is_slow = false;
    }
    run.world.run_until_silent()?;
    checks::is_healed(&run.world)
}

#[test]
fn slow_nodes_block_no_removal_or_replacement() {
    let failed = |seed| run_with_slow_nodes(seed, None).err().map(|why| format!("seed {seed}: {why}"));
    assert_eq!(seeds().take(24).filter_map(failed).collect::<Vec<_>>(), Vec::<String>::new());
    let is_blocked = |why: String| why.contains("is still");
    assert!(seeds().any(|seed| run_with_slow_nodes(seed, Some(Bug::HidesSlowness)).is_err_and(is_blocked)));
}

#[test]
fn a_new_cluster_is_balanced_and_copies_nothing() {
    for seed in seeds() {
        let mut run = Run::new(seed);
        let actions = run.world.run(6);
        assert!(actions.iter().all(|action| matches!(action, Action::MoveLeader { .. })), "seed {seed}: {actions:?}");
        assert_eq!(checks::is_healed(&run.world), Ok(()), "seed {seed}");
    }
}

#[test]
fn growth_never_takes_a_copy_or_a_zone_from_a_shard() {
    for seed in seeds().take(seeds().count() / 3) {
        let mut run = Run::new(seed);
        let wanted = nodes::settings(run.world.tree()).replicas as usize;
        let mut highest = BTreeMap::new();
        for step in 0..60 {
            if step < 20 && run.rng.random_bool(0.15) {
                run.add_node();
            }
            run.world.step().unwrap();
            for shard in run.world.tree().shards.iter().filter(|shard| shard.stage() == Stage::Active) {
                let copies = run.world.running_members(shard).len().min(wanted);
                let zones = checks::zones_of(&run.world, shard);
                let (had_copies, had_zones) = highest.entry(shard.shard).or_insert((copies, zones));
                assert!(copies >= *had_copies && zones >= *had_zones, "seed {seed}, step {step}: {shard:?}");
                *had_copies = copies;
                // During a move, the shard is briefly in one more zone than it will be.
                if run.world.tree().replicas_of(shard.shard).count() <= wanted {
                    *had_zones = zones;
                }
            }
        }
    }
}

#[test]
fn planted_bugs_are_found() {
    let expected = [
        (Bug::RemovesLostMembers, "was removed"),
        (Bug::DrainsEarly, "copies stay"),
        (Bug::ActivatesEarly, "never served"),
        (Bug::LowersMinView, "no majority"),
        (Bug::HidesLosses, "copies stay|and the view|runs on fewer"),
        (Bug::IgnoresZones, "zone"),
        (Bug::ForgetsTimers, "still leaving|instead of"),
        (Bug::SkipsHandovers, "does not converge|leaders|outside its zone"),
    ];
    for (bug, symptoms) in expected {
        let has_symptom = |why: String| symptoms.split('|').any(|symptom| why.contains(symptom));
        assert!(seeds().any(|seed| run_with_faults(seed, Some(bug)).is_err_and(has_symptom)), "{bug:?}");
    }
}
