//! An upgrade trims nothing that 0.1.2 has kept under a bound on size.

use flexlog_testkit::nodes::Plan;
use flexlog_testkit::{json_lines, release};

use super::*;

#[test]
fn records_from_before_a_bound_stay_until_as_many_bytes_follow_or_it_changes() {
    let _turn = turn();
    let Some(folder) = folder(On::Disk) else { return };
    let Some(old) = release::flexlog(release::V0_1_2, folder.path()) else { return };
    let nodes = Plan::new(3).program(&old).start(&["--shards", "1"]);
    let append = |color: &str, count: usize| nodes.run_with(&["append", color], &format!("{:1000}\n", 0).repeat(count));
    let count = |color: &str| json_lines(&nodes.run(&["info", color, "--json"]))[0]["count"].clone();
    for color in ["idle", "slow", "busy", "changed"] {
        append(color, 500);
        nodes.run(&["color", "set", color, "--max-bytes", "50kB"]);
    }
    for node in nodes.all() {
        nodes.stop(&[node]);
        nodes.set_program(node, Path::new(binary()));
        nodes.restart(node);
        nodes.wait_until_settled();
    }
    nodes.run(&["cluster", "finalize", "--yes"]);

    append("slow", 49);
    append("busy", 50);
    nodes.wait_until("appends push the old records out", || count("busy") == 50);
    nodes.run(&["color", "set", "changed", "--max-bytes", "60kB"]);
    nodes.wait_until("a new bound acts", || count("changed") == 60);
    assert_eq!(["idle", "slow"].map(count), [500, 549]);
}
