//! Modules are compiled ahead of their calls, within limits.

use std::fs;
use std::process::Command;

use flexlog_testkit::program;
use rustix::process::{Pid, Signal, kill_process};

use crate::fixture::{ANY, Fixture, Process, deploy, edge, greeter, run, until};

/// This many branches take several seconds and much memory to compile.
const BRANCHES: usize = if cfg!(debug_assertions) { 5_000 } else { 150_000 };

/// A compiler process of this node that is running now.
fn compiler_of(node: &Process) -> Option<Pid> {
    let threads = fs::read_dir(format!("/proc/{}/task", node.id())).unwrap().flatten();
    let children: String =
        threads.filter_map(|thread| fs::read_to_string(thread.path().join("children")).ok()).collect();
    // Before it has executed the program, stopping it would stop the parent's thread too.
    let has_started = |child: &&str| {
        fs::read_to_string(format!("/proc/{child}/cmdline")).is_ok_and(|line| line.contains("\0compile\0"))
    };
    Pid::from_raw(children.split_whitespace().find(has_started)?.parse().unwrap())
}

#[test]
fn calls_and_other_domains_go_on_while_a_module_is_compiled() {
    let fixture = Fixture::new();
    let primary = fixture.primary(&[]);
    let at = primary.address();
    let edge = edge(at, &[]);
    fixture.deploy_greeter(at, "d", "old");
    let file = fixture.file("slow.wasm", &greeter("new", BRANCHES));
    let mut deployment = Process::launch(&["deploy", "d", file.to_str().unwrap(), "--primary", at]);
    let compiler = until("the primary compiles", || compiler_of(&primary));
    kill_process(compiler, Signal::STOP).unwrap();

    edge.post("/d/hello").assert_matches(200, "old");
    run(&["put", "d", "key", "value", "--primary", at]).unwrap();
    fixture.deploy_greeter(at, "e", "other");
    edge.post("/e/hello").assert_matches(200, "other");
    assert!(deployment.is_running());

    // As if the machine had run out of memory.
    kill_process(compiler, Signal::KILL).unwrap();
    let (status, error) = deployment.wait();
    assert!(!status.success() && error.contains("It was not deployed"), "{error}");
    edge.post("/d/hello").assert_matches(200, "old");
}

#[test]
fn a_module_beyond_the_limits_is_refused_and_the_old_one_stays() {
    for (option, limit) in [("--compile-seconds", "1"), ("--compile-mib", "8")] {
        let fixture = Fixture::new();
        let primary = fixture.primary(&[option, limit]);
        let at = primary.address();
        let edge = edge(at, &[]);
        fixture.deploy_greeter(at, "d", "old");
        let error = deploy(at, "d", fixture.file("slow.wasm", &greeter("new", BRANCHES)), &[]).unwrap_err();
        assert!(error.contains(option) && error.contains("It was not deployed"), "{error}");
        edge.post("/d/hello").assert_matches(200, "old");
        fixture.deploy_greeter(at, "d", "next");
        edge.post("/d/hello").assert_matches(200, "next");
    }
}

#[test]
fn standbys_and_restarted_primaries_compile_before_any_call() {
    let fixture = Fixture::new();
    let leader = fixture.primary(&[]);
    fixture.deploy_greeter(leader.address(), "d", "one");
    assert_eq!(leader.events("compiled"), 1.0);
    let standby = fixture.primary(&["--site", "far"]);
    assert_eq!(standby.events("compiled"), 1.0);
    let both = [leader.address(), standby.address()].join(",");
    fixture.deploy_greeter(&both, "d", "two");
    until("the standby has compiled it", || standby.events("compiled") == 2.0);

    until("the domain moves", || run(&["move", "d", "--to", standby.address(), "--primary", &both]));
    drop(leader);
    let edge = edge(standby.address(), &[]);
    until("the domain serves calls", || edge.post("/d/hello").body == "two");
    assert_eq!(standby.events("compiled"), 2.0);

    drop(standby);
    let restarted = fixture.primary(&[]);
    assert_eq!(restarted.events("compiled"), 1.0);
}

/// The node, with its address space limited to `gib` GiB.
fn limited(gib: u64, args: &[&str]) -> Command {
    let mut command = Command::new("/bin/sh");
    command.env_clear().args(["-c", r#"ulimit -v "$0" && exec "$@""#, &(gib << 20).to_string()]);
    // The runtime's threads and their heaps would otherwise depend on the machine.
    command.env("TOKIO_WORKER_THREADS", "2").env("MALLOC_ARENA_MAX", "2").arg(program("flexlog-edge")).args(args);
    command
}

fn address_gib(node: &Process) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", node.id())).unwrap();
    let size = status.lines().find_map(|line| line.strip_prefix("VmSize:")).unwrap();
    size.trim_end_matches("kB").trim().parse::<u64>().unwrap() >> 20
}

#[test]
fn address_space_follows_the_runs_and_the_limit() {
    let fixture = Fixture::new();
    let primary = Process::of(limited(16, &["primary", "--cluster", &fixture.address, "--listen", ANY]));
    let at = primary.address();
    fixture.deploy_greeter(at, "d", "hi");
    let args = ["edge", "--primary", at, "--listen", ANY];
    let few = Process::of(limited(512, &[&args[..], &["--runs", "4"]].concat()));
    let compact = Process::of(limited(16, &args));
    assert!((32..40).contains(&address_gib(&few)), "{} GiB", address_gib(&few));
    compact.await_log("check their memory accesses");
    for edge in [&few, &compact] {
        edge.warm("/d/hello").assert_matches(200, "hi");
        edge.warm("/d/outside").assert_matches(500, "out of bounds");
    }
    let refused = limited(4, &args).output().unwrap();
    assert!(String::from_utf8_lossy(&refused.stderr).contains("Lower --runs"), "{refused:?}");
}
