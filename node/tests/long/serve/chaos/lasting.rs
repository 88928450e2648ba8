//! Faults that last until the cluster has shown that it serves in spite of them, for running and for new clients.

use flexlog_testkit::exclusive_turn;
use flexlog_testkit::nodes::{Degradation, Liveness, Plan};

use super::{Chaos, FEWEST_NODES, Outage};
use crate::serve::degraded::MAX_FAILOVERS;

/// Each kind of degradation, for two different nodes.
const DEGRADATIONS: [fn(usize, usize) -> Degradation; 9] = [
    Degradation::BrokenLink,
    Degradation::OneWayLink,
    |node, _| Degradation::ClosedPort(node),
    |node, _| Degradation::Isolated(node),
    |node, _| Degradation::SlowDisk(node),
    |node, _| Degradation::FullDisk(node),
    |_, _| Degradation::SlowDisks,
    |_, _| Degradation::SlowLookups,
    |_, _| Degradation::SilentLookups,
];

impl Chaos<'_> {
    fn degrade(&mut self, liveness: &Liveness<'_>, kind: fn(usize, usize) -> Degradation) {
        self.settle();
        let node = self.pick_node();
        let fault = kind(node, self.pick_node_but(node));
        // Only a new connection needs a lookup, and only a restart or a new file needs space.
        let crashes = matches!(fault, Degradation::SlowLookups | Degradation::SilentLookups);
        let restarts = matches!(fault, Degradation::FullDisk(_));
        self.log(&format!("{fault:?}; the metadata's leader is"), &[self.nodes.wait_for_controller()]);
        let failovers = liveness.check(|| {
            self.nodes.degrade(fault);
            if crashes || restarts {
                self.begin(Outage::Kill, &[node]);
            }
            if restarts {
                self.end(Outage::Kill, &[node]);
            }
        });
        if matches!(fault, Degradation::BrokenLink(..) | Degradation::OneWayLink(..)) {
            assert!(failovers <= MAX_FAILOVERS, "{failovers} failovers of one position after {fault:?}");
        }
        self.workload.grow(1);
        self.nodes.end_degradations();
        if crashes {
            self.end(Outage::Kill, &[node]);
        }
        self.instances.grow(self.nodes);
    }
}

#[test]
fn a_majority_keeps_serving() {
    let _turn = exclusive_turn();
    let Some(plan) = Plan::new(FEWEST_NODES).degradable() else { return };
    let nodes = plan.start(&["--shards", "2"]);
    let liveness = Liveness::new(&nodes);
    let mut chaos = Chaos::start(&nodes, None, 0);
    liveness.check(|| chaos.roll_back());
    chaos.schedule(&DEGRADATIONS, |chaos, kind| chaos.degrade(&liveness, kind));
    chaos.finish();
}
