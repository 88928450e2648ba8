//! Chaos on clusters of nodes. While clients of two releases work, nodes are killed, frozen, cut off, wiped, rolled
//! back, added, removed and updated, and whole zones are lost. No command repairs anything. Every history must be
//! linearizable, and in the end the cluster must be balanced and the stores of each shard must agree.
//!
//! An outage loses no data, so it may strike at any time, also during a repair or a move. Files are destroyed only in a
//! settled cluster, and only those of one node or one zone.
//!
//! A test injects each of its faults once, in an order that follows from `FLEXLOG_CHAOS_SEED`, and then goes on until
//! `FLEXLOG_CHAOS_SECONDS` have passed.

mod instances;
mod lasting;
mod product;

use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use flexlog_testkit::nodes::{Nodes, Plan, Workload, name};
use flexlog_testkit::{Seeded, binary, chaos_duration, chaos_seed, exclusive_turn, release};

use self::instances::Instances;

/// The number of members between which a cluster without zones grows and shrinks.
const FEWEST_NODES: usize = 3;
const MOST_NODES: usize = 6;
const ZONES: [&str; 3] = ["a", "b", "c"];

#[derive(Clone, Copy, Debug)]
enum Fault {
    /// One node is unavailable for a moment.
    Outage(Outage),
    /// All nodes are killed at once.
    Blackout,
    /// A node returns with an empty folder.
    Wipe,
    /// A node returns with an older copy of its folder.
    Rollback,
    /// A node stays away until it has been replaced.
    Absence,
    /// A node is added, and another has an outage while replicas move.
    Grow,
    /// A node is removed, and another has an outage while replicas move.
    Shrink,
    /// The nodes of a zone are unavailable until the others have gone on.
    ZoneOutage,
    /// The nodes of a zone return with empty folders.
    ZoneWipe,
}

#[derive(Clone, Copy, Debug)]
enum Outage {
    Kill,
    Terminate,
    Freeze,
    CutOff,
}

const OUTAGES: [Outage; 4] = [Outage::Kill, Outage::Terminate, Outage::Freeze, Outage::CutOff];

struct Chaos<'a> {
    nodes: &'a Nodes,
    workload: Workload,
    instances: Instances,
    random: Seeded,
    start: Instant,
}

impl<'a> Chaos<'a> {
    fn start(nodes: &'a Nodes, release: Option<&Path>, max_clones: u64) -> Self {
        let seed = chaos_seed();
        eprintln!("FLEXLOG_CHAOS_SEED={seed}");
        let workload = Workload::mixed(nodes, release);
        let instances = Instances::start(nodes, seed, max_clones);
        Self { nodes, workload, instances, random: Seeded::new(seed), start: Instant::now() }
    }

    fn log(&self, event: &str, nodes: &[usize]) {
        let names: Vec<String> = nodes.iter().copied().map(name).collect();
        eprintln!("{:7.3} {event} {}", self.start.elapsed().as_secs_f64(), names.join(" "));
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.random.below(choices.len() as u64) as usize]
    }

    fn pick_node(&mut self) -> usize {
        self.pick(&self.nodes.running())
    }

    fn pick_node_but(&mut self, excluded: usize) -> usize {
        let others: Vec<usize> = self.nodes.running().into_iter().filter(|node| *node != excluded).collect();
        self.pick(&others)
    }

    fn pick_zone(&mut self) -> Vec<usize> {
        let zone = self.pick(&ZONES);
        self.nodes.running().into_iter().filter(|node| self.nodes.zone(*node) == Some(zone)).collect()
    }

    fn pause(&mut self, most_millis: u64) {
        sleep(Duration::from_millis(self.random.below(most_millis)));
    }

    fn run(&mut self, faults: &[Fault]) {
        self.schedule(faults, Self::inject);
    }

    /// Injects each fault once, and then more of them for the rest of the test's duration.
    fn schedule<T: Copy>(&mut self, faults: &[T], inject: impl Fn(&mut Self, T)) {
        let mut remaining = faults.to_vec();
        while !remaining.is_empty() {
            let index = self.random.below(remaining.len() as u64) as usize;
            inject(self, remaining.swap_remove(index));
        }
        while self.start.elapsed() < chaos_duration(0) {
            let fault = self.pick(faults);
            inject(self, fault);
        }
    }

    fn inject(&mut self, fault: Fault) {
        match fault {
            Fault::Outage(outage) => {
                let node = self.pick_node();
                self.brief_outage(outage, node);
            }
            Fault::Blackout => self.blackout(),
            Fault::Wipe => {
                let node = self.pick_node();
                self.wipe(&[node]);
            }
            Fault::Rollback => self.roll_back(),
            Fault::Absence => self.absence(),
            Fault::Grow if self.nodes.running().len() == MOST_NODES => self.shrink(),
            Fault::Grow => self.grow(),
            Fault::Shrink => self.shrink(),
            Fault::ZoneOutage => {
                let zone = self.pick_zone();
                let outage = self.pick(&OUTAGES);
                self.settle();
                self.begin(outage, &zone);
                self.workload.grow(2);
                self.end(outage, &zone);
            }
            Fault::ZoneWipe => {
                let zone = self.pick_zone();
                self.wipe(&zone);
            }
        }
        self.workload.grow(1);
        self.instances.grow(self.nodes);
        self.nodes.assert_running();
    }

    fn settle(&self) {
        self.nodes.wait_until_settled();
        self.log("settled", &[]);
    }

    fn begin(&self, outage: Outage, victims: &[usize]) {
        self.log(&format!("{outage:?}"), victims);
        match outage {
            Outage::Terminate => self.nodes.stop(victims),
            Outage::Kill => victims.iter().for_each(|node| self.nodes.kill(*node)),
            Outage::CutOff if self.nodes.net.is_some() => victims.iter().for_each(|node| self.nodes.cut_off(*node)),
            Outage::Freeze | Outage::CutOff => victims.iter().for_each(|node| self.nodes.freeze(*node)),
        }
    }

    fn end(&self, outage: Outage, victims: &[usize]) {
        self.log("back:", victims);
        for &node in victims {
            match outage {
                Outage::Kill | Outage::Terminate => self.nodes.restart(node),
                Outage::CutOff if self.nodes.net.is_some() => self.nodes.reconnect(node),
                Outage::Freeze | Outage::CutOff => self.nodes.thaw(node),
            }
        }
    }

    fn brief_outage(&mut self, outage: Outage, node: usize) {
        self.begin(outage, &[node]);
        self.pause(3000);
        self.end(outage, &[node]);
    }

    /// Disturbs the repair or move that has just begun.
    fn disturb(&mut self, node: usize) {
        self.pause(1500);
        let outage = self.pick(&OUTAGES);
        self.brief_outage(outage, node);
    }

    fn blackout(&mut self) {
        let mut all = self.nodes.running();
        self.begin(Outage::Kill, &all);
        let first = self.random.below(all.len() as u64) as usize;
        all.rotate_left(first);
        for node in all {
            self.pause(700);
            self.end(Outage::Kill, &[node]);
        }
    }

    fn wipe(&mut self, victims: &[usize]) {
        self.settle();
        self.begin(Outage::Kill, victims);
        self.log("wiped:", victims);
        victims.iter().for_each(|node| self.nodes.wipe(*node));
        self.pause(1500);
        self.end(Outage::Kill, victims);
        let node = self.pick_node();
        self.disturb(node);
    }

    fn roll_back(&mut self) {
        let node = self.pick_node();
        self.log("copied:", &[node]);
        let snapshot = self.nodes.snapshot(node);
        self.workload.grow(2);
        self.settle();
        self.begin(Outage::Kill, &[node]);
        self.log("rolled back:", &[node]);
        self.nodes.restore(node, &snapshot);
        self.pause(1500);
        self.end(Outage::Kill, &[node]);
    }

    fn ensure_spare(&mut self) {
        if self.nodes.running().len() == FEWEST_NODES {
            self.grow();
        }
    }

    fn absence(&mut self) {
        self.ensure_spare();
        self.settle();
        let node = self.pick_node();
        let outage = self.pick(&OUTAGES);
        self.begin(outage, &[node]);
        self.nodes.wait_until_replaced(node);
        self.log("replaced:", &[node]);
        self.workload.grow(1);
        self.end(outage, &[node]);
    }

    /// Starts a removed node again, with or without its folder, or else a new one.
    fn grow(&mut self) {
        let running = self.nodes.running();
        let peer = self.pick(&running);
        let removed = self.nodes.all().find(|node| !running.contains(node));
        let node = removed.unwrap_or_else(|| self.nodes.prepare_node(peer));
        if self.random.below(2) == 0 {
            self.nodes.wipe(node);
        }
        self.log("added:", &[node]);
        self.nodes.set_peers(node, [peer]);
        self.nodes.restart(node);
        let disturbed = self.pick_node();
        self.disturb(disturbed);
    }

    fn shrink(&mut self) {
        self.ensure_spare();
        self.settle();
        let nodes = self.nodes;
        let node = self.pick_node();
        let disturbed = self.pick_node_but(node);
        self.log("removing", &[node]);
        let remove = || nodes.try_run(&["node", "remove", &name(node), "--yes", "--if-exists", "--timeout", "60s"]);
        std::thread::scope(|scope| {
            // The outage may break the command's connection. It is safe to repeat.
            scope.spawn(|| nodes.wait_until("the node is removed", remove));
            self.disturb(disturbed);
        });
        self.log("removed:", &[node]);
        nodes.stop(&[node]);
    }

    /// Restarts each node with this build, waiting only for `/ready`, as an orchestrator does.
    fn update(&mut self) {
        for node in self.nodes.running() {
            self.log("updating", &[node]);
            self.nodes.stop(&[node]);
            self.nodes.set_program(node, Path::new(binary()));
            self.nodes.restart(node);
            self.nodes.wait_until_ready(node);
            self.workload.grow(1);
        }
    }

    fn finish(self) {
        self.nodes.wait_until_balanced();
        self.log("balanced", &[]);
        eprintln!("{:?}", self.workload.finish());
        self.instances.finish(self.nodes);
        self.nodes.stop_and_compare_stores();
    }
}

#[test]
fn nodes_fail_join_and_leave() {
    let _turn = exclusive_turn();
    let release = release::previous();
    // Some outages outlast `--replace-after`, so nodes also return in the middle of their replacement.
    let nodes = Plan::new(FEWEST_NODES).partitionable().start(&["--shards", "2", "--replace-after", "2s"]);
    let mut chaos = Chaos::start(&nodes, release.as_deref(), 3);
    chaos.run(&[
        Fault::Outage(Outage::Kill),
        Fault::Outage(Outage::Freeze),
        Fault::Outage(Outage::CutOff),
        Fault::Blackout,
        Fault::Wipe,
        Fault::Rollback,
        Fault::Absence,
        Fault::Grow,
        Fault::Shrink,
    ]);
    chaos.finish();
}

#[test]
fn zones_are_lost_after_an_upgrade() {
    let _turn = exclusive_turn();
    let Some(previous) = release::previous() else { return };
    let nodes = Plan::new(5).zones(&ZONES).program(&previous).partitionable().start(&["--shards", "2"]);
    let status = nodes.wait_until("a status", || nodes.status());
    let positions = status["positions"].as_array().unwrap();
    for shard in status["shards"].as_array().unwrap() {
        let leaf = positions.iter().find(|position| position["name"] == shard["leaf"]).unwrap();
        assert!(leaf["parent"].as_str().is_some_and(|parent| parent.starts_with("zone-")), "{status}");
    }
    let mut chaos = Chaos::start(&nodes, Some(&previous), 0);
    chaos.update();
    chaos.run(&[Fault::ZoneOutage, Fault::ZoneWipe, Fault::Outage(Outage::Terminate)]);
    chaos.finish();
}
