//! A wrong storage option is reported as that, and costs no replica.

use std::fs;
use std::process::Command;

use flexlog_testkit::nodes::Plan;
use flexlog_testkit::process::Process;
use flexlog_testkit::{On, binary, folder, turn};

fn assert_refused(command: Command, text: &str) {
    let (status, errors) = Process::launch(command).wait();
    assert!(status.code() == Some(1) && errors.contains(text), "{status}: {errors}");
    assert!(errors.contains("No store was changed"), "{errors}");
}

#[test]
fn a_node_refuses_wrong_options_but_replaces_lost_ssd_files() {
    let _turn = turn();
    let nodes = Plan::new(3).start(&["--shards", "1"]);
    nodes.run_with(&["append", "orders"], "tea\n");
    nodes.stop(&[0]);
    let stores = nodes.stores(0);
    let area = fs::read(stores[0].join("area")).unwrap();
    let elsewhere = nodes.scratch().join("elsewhere");
    for ssd in ["none", elsewhere.to_str().unwrap()] {
        let mut command = nodes.serve_command(0);
        command.args(["--ssd", ssd]);
        assert_refused(command, "Start with --ssd beside");
    }
    let mut command = nodes.serve_command(0);
    command.env("FLEXLOG_FLUSH", "quickly");
    assert_refused(command, "FLEXLOG_FLUSH");
    assert!(!elsewhere.exists() && fs::read(stores[0].join("area")).unwrap() == area);
    nodes.restart(0);
    nodes.wait_until_settled();
    assert_eq!(nodes.stores(0), stores);

    nodes.stop(&[0]);
    fs::remove_dir_all(stores[0].join("ssd")).unwrap();
    nodes.restart(0);
    nodes.wait_for_log(0, "this replica is lost");
    nodes.wait_until_settled();
}

#[test]
fn a_wrong_device_is_refused_for_new_and_existing_stores() {
    let _turn = turn();
    let Some(disk) = folder(On::Disk) else { return };
    let command = |words: &[&str]| {
        let mut command = Command::new(binary());
        command.args(words).args(["--listen", "127.0.0.1:0", "--http", "none", "--segment", "8MiB", "--dir"]);
        command.arg(disk.path().join(words[0]));
        command
    };
    let wrong = "wrong option: --device mmap";
    assert_refused(command(&["serve", "--device", "mmap"]), wrong);
    assert_refused(command(&["up", "--device", "mmap"]), wrong);
    drop(Process::start(command(&["up", "--shards", "1"])));
    assert_refused(command(&["up", "--device", "mmap"]), wrong);

    let nodes = Plan::new(1).options(&["--dir", disk.path().join("node").to_str().unwrap()]).start(&[]);
    nodes.run_with(&["append", "orders"], "tea\n");
    nodes.stop(&[0]);
    let mut command = nodes.serve_command(0);
    command.args(["--device", "mmap"]);
    assert_refused(command, wrong);
    nodes.restart(0);
    nodes.wait_until_settled();
    assert_eq!(nodes.run(&["read", "orders"]), "tea\n");
}
