//! Function instances that are cloned from a memory snapshot, frozen, or gone without closing their clients.

mod guest;
mod history;
mod network;
pub(super) mod platform;

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use flexlog_testkit::nodes::{Nodes, Plan};
use flexlog_testkit::process::Process;
use flexlog_testkit::{binary, json_lines, memory_folder, outcome, skipped, turn, until};

use self::platform::Platform;

fn on_three_nodes(test: impl FnOnce(&Nodes, &mut Platform)) {
    let _turn = turn();
    let nodes = Plan::new(3).start(&["--shards", "1"]);
    test(&nodes, &mut Platform::of(&nodes));
}

/// Instances append after their snapshots. Then `event` happens, and clones append equal or different bytes. Each case
/// has its own instance, because the first clone ends the shared session.
fn clones_append_after(event: impl FnOnce(&Nodes)) {
    on_three_nodes(|nodes, platform| {
        let mut cases = Vec::new();
        // A second append after the snapshot lets the shard forget the first.
        for (before, after) in [(1, 1), (0, 1), (1, 0), (1, 3), (0, 3)] {
            for payload in ["bob", "ann"] {
                let mut original = platform.start().unwrap();
                for _ in 0..before {
                    original.append("warm-up");
                }
                let snapshot = original.snapshot();
                for _ in 0..after {
                    original.append("ann");
                }
                let case = format!("'{payload}', with {before} appends before the snapshot and {after} after it");
                cases.push((case, original, snapshot, payload));
            }
        }
        event(nodes);
        for (case, mut original, mut snapshot, payload) in cases {
            eprintln!("{case}");
            snapshot.snapshot().append(payload);
            platform.check();
            original.append(payload);
            snapshot.append(payload);
            platform.check();
        }
    });
}

#[test]
fn clones_get_their_own_numbers() {
    clones_append_after(|_| {});
}

#[test]
fn clones_get_their_own_numbers_after_a_restart() {
    clones_append_after(|nodes| {
        for node in nodes.all() {
            nodes.kill(node);
        }
        for node in nodes.all() {
            nodes.restart(node);
        }
        nodes.wait_until_settled();
    });
}

#[test]
fn clones_get_their_own_numbers_after_a_failover() {
    clones_append_after(|nodes| {
        let leads = |node: &usize| nodes.listed(*node).is_ok_and(|entry| entry["leaders"] == 1);
        nodes.kill(nodes.wait_until("a leader", || nodes.all().find(leads)));
        nodes.wait_until("another leader", || nodes.running().into_iter().find(leads));
    });
}

#[test]
fn a_clone_appends_after_its_original_has_closed() {
    on_three_nodes(|_, platform| {
        let mut original = platform.start().unwrap();
        original.append("warm-up");
        let mut clone = original.snapshot();
        original.append("ann");
        original.close();
        clone.append("ann");
        assert_eq!(platform.check(), 3);
    });
}

#[test]
fn concurrent_clones_keep_the_order_of_their_pipelined_appends() {
    on_three_nodes(|_, platform| {
        let mut original = platform.start().unwrap();
        original.append("warm-up");
        let mut instances = [original.snapshot(), original.snapshot(), original.snapshot(), original];
        for first in [0, 100, 200] {
            for instance in &mut instances {
                instance.submit(first..first + 100);
            }
        }
        platform.finish(&mut instances).unwrap();
        assert_eq!(platform.check(), 1 + 4 * 300);
    });
}

#[test]
fn an_append_in_flight_during_a_snapshot_is_stored_at_most_once_for_each_clone() {
    on_three_nodes(|_, platform| {
        let mut original = platform.start().unwrap();
        for payload in ["without a session", "in a session"] {
            original.submit([payload]);
            let [mut early, mut late] = [original.snapshot(), original.snapshot()];
            early.append("after the snapshot");
            original.append("after the snapshot");
            late.submit(["after the snapshot"]);
            // `early` was the last to send the append in flight. If `original` has then let the shard forget it, no
            // member can tell its outcome: see "Closed sessions" in docs/internals/sessions.md.
            if let Err(failure) = platform.finish(&mut [late]) {
                assert!(failure.contains(r#""in a session", outcome: Unknown"#), "{failure}");
                assert!(failure.contains("expired before the answer"), "{failure}");
            }
            platform.check();
        }
    });
}

#[test]
fn clients_that_exit_without_closing_keep_no_writer_out() {
    on_three_nodes(|_, platform| {
        // Too short to wait until an idle session may be evicted.
        platform.timeout = Duration::from_secs(20);
        let mut survivor = platform.start().unwrap();
        survivor.append("before");
        for _ in 0..40 {
            let mut instances = platform.start_many(32).unwrap();
            for instance in &mut instances {
                instance.submit(["once"]);
            }
            platform.finish(&mut instances).unwrap();
        }
        survivor.append("after");
        assert_eq!(platform.check(), 2 + 40 * 32);
    });
}

#[test]
fn an_instance_appends_after_a_gateway_has_forgotten_its_connections() {
    on_three_nodes(|_, platform| {
        let mut instance = platform.start().unwrap();
        for _ in 0..2 {
            instance.submit(["in flight"]);
            instance.lose_connections();
            instance.append("behind it");
            instance.lose_connections();
            instance.append("alone");
        }
        assert_eq!(platform.check(), 6);
    });
}

/// It uses `up`, because a jump of the clock would make nodes fail over, which restarts the sessions' idle time.
#[test]
fn an_instance_appends_after_a_freeze_that_outlasts_its_session() {
    let library = format!("/usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1", std::env::consts::ARCH);
    if !Path::new(&library).exists() {
        return skipped("libfaketime is not installed: apt-get install faketime");
    }
    let folder = memory_folder();
    let [clock, later, data] = ["clock", "later", "data"].map(|name| folder.path().join(name));
    fs::write(&clock, "+0").unwrap();
    let with_clock = |program: &str| {
        let mut command = Command::new(program);
        command.env("LD_PRELOAD", &library).env("FAKETIME_TIMESTAMP_FILE", &clock);
        command.env("FAKETIME_NO_CACHE", "1").env("FAKETIME_DONT_FAKE_MONOTONIC", "0");
        command
    };
    let mut up = with_clock(binary());
    up.args(["up", "--shards", "1", "--replicas", "1", "--listen", "127.0.0.1:0", "--http", "none", "--dir"]).arg(data);
    let server = Process::start(up);
    let platform = Platform::with(server.address().to_owned(), with_clock);
    let mut instance = platform.start().unwrap();
    instance.append("before");
    let mut clone = instance.snapshot();
    instance.lose_connections();

    fs::write(&later, "+20m").unwrap();
    fs::rename(later, &clock).unwrap();
    until("the session expires", || {
        let mut status = Command::new(binary());
        status.args(["status", "--json", "--cluster", server.address()]);
        outcome(status, "").is_ok_and(|output| json_lines(&output)[0]["shards"][0]["sessions"] == 0)
    });
    instance.append("after");
    clone.append("after");
    assert_eq!(platform.check(), 3);
}
