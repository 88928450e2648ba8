//! Three identical `flexlog serve` commands and one `cluster init` make a cluster.

use std::process::Command;

use flexlog_testkit::process::Process;
use flexlog_testkit::{binary, free_addresses, json_lines, memory_folder, outcome, until};

#[test]
fn three_identical_commands_and_an_init_make_a_cluster() {
    let folder = memory_folder();
    let addresses = free_addresses(3);
    let peers = addresses.join(",");
    let serve = |address: &String| {
        let mut command = Command::new(binary());
        command.args(["serve", "--dir", "data", "--listen", address, "--peers", &peers]).current_dir(folder.path());
        // The defaults would size the cluster for the whole machine, and take ports that other tests may want.
        command.env("FLEXLOG_CORES", "1").env("FLEXLOG_AREA_LIMIT", "64MiB").env("FLEXLOG_SEGMENT", "8MiB");
        command.env("FLEXLOG_HTTP", "none");
        // On a busy machine, a process that waits for the processor must not be declared dead all the time.
        command.env("FLEXLOG_DETECT", "3s").env("FLEXLOG_REPLICA_TIMEOUT", "6s");
        Process::launch(command)
    };
    let flexlog = |node: usize, words: &[&str], input: &str| {
        let mut command = Command::new(binary());
        command.args(words).args(["--cluster", &addresses[node]]);
        outcome(command, input)
    };
    let cluster_id = |node| json_lines(&flexlog(node, &["status", "--json"], "").unwrap())[0]["cluster"].clone();

    let mut nodes: Vec<Process> = addresses.iter().map(serve).collect();
    for (node, address) in nodes.iter().zip(&addresses) {
        until("the node says what it waits for", || (node.output() + &node.log()).contains("cluster init"));
        assert!(!node.output().contains("ready"), "{address} is ready without a cluster");
    }

    flexlog(0, &["cluster", "init", "--timeout", "5m"], "").unwrap();
    for (node, address) in nodes.iter_mut().zip(&addresses) {
        node.wait_until_ready();
        assert_eq!(node.address(), address);
    }
    flexlog(1, &["append", "orders"], "tea\n").unwrap();
    assert_eq!(flexlog(2, &["read", "orders"], "").unwrap(), "tea\n");
    assert_eq!(json_lines(&flexlog(0, &["status", "--json", "--interval", "0"], "").unwrap())[0]["appends"], 1);
    // These make a node ask all others for their version.
    flexlog(1, &["append", "orders", "--header", "k=v"], "cake\n").unwrap();
    flexlog(0, &["color", "labels", "orders", "--set", "team=shop"], "").unwrap();
    assert!(flexlog(2, &["read", "orders", "--json"], "").unwrap().contains("headers"));
    assert_eq!(flexlog(2, &["color", "labels", "orders"], "").unwrap(), "team=shop\n");

    assert_eq!(json_lines(&flexlog(1, &["status", "--json"], "").unwrap())[0]["finalized"], true);
    let error = flexlog(0, &["color", "move", "orders", "--shard", "99"], "").unwrap_err();
    assert!(error.contains("cannot be moved") && error.contains("status --tree"), "{error}");

    let first = cluster_id(0);
    flexlog(2, &["cluster", "init"], "").unwrap();
    assert_eq!(cluster_id(2), first, "a second init created another cluster");
    let list = flexlog(0, &["node", "ls"], "").unwrap();
    assert!(addresses.iter().all(|address| list.contains(address)), "{list}");

    // Without a majority, a node names the missing ones, whether it still runs or has started again.
    let explains = |words: &[&str]| {
        let output = flexlog(0, words, "").unwrap_or_else(|output| output);
        let output = Vec::from_iter(output.split_whitespace()).join(" ");
        let is_named = |address: &String| output.contains(&format!("{address} is down"));
        if addresses[1..].iter().all(is_named) && output.contains("cluster recover") { Ok(()) } else { Err(output) }
    };
    nodes.truncate(1);
    until("the running node explains the outage", || explains(&["node", "ls", "--json"]));
    nodes.clear();
    let _waiting = serve(&addresses[0]);
    for words in [&["status"][..], &["status", "--json", "--check"], &["node", "ls"]] {
        until("the waiting node explains the outage", || explains(words));
        assert!(flexlog(0, words, "").is_err(), "{words:?} succeeds although no node serves");
    }
}

#[test]
fn an_invalid_zone_or_transport_is_refused_before_the_folder_is_created() {
    let folder = memory_folder();
    for (option, value, expected) in [
        ("--zone", "eu//fra", "invalid zone 'eu//fra'"),
        ("--zone", "a/b/c/d/e", "at most 4 levels"),
        #[cfg(feature = "quic")]
        ("--transport", "quic", "--cert"),
    ] {
        let mut command = Command::new(binary());
        command.args(["serve", "--dir", "data", "--listen", "127.0.0.1:0", "--http", "none", option, value]);
        command.current_dir(folder.path());
        let error = outcome(command, "").unwrap_err();
        assert!(error.contains(expected) && !folder.path().join("data").exists(), "{error}");
    }
}
