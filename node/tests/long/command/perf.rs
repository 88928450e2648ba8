//! `flexlog perf` on a cluster that dies during the measurement.

use std::time::Duration;

use flexlog_testkit::process::Process;
use flexlog_testkit::until;

use super::cluster;

#[test]
fn perf_gives_up_on_a_dead_cluster_before_an_append_would() {
    let Some((server, _folder)) = cluster() else { return };
    let mut perf = Process::launch(server.command(&["perf", "--duration", "10m", "--concurrency", "1", "--size", "8"]));
    until("the color exists", || server.run(&["colors", "--json"]).contains("perf-"));
    server.kill();
    perf.exit_within(Duration::from_secs(29)).unwrap();
    let (status, errors) = perf.wait();
    assert!(status.code() == Some(1) && errors.contains("flexlog color delete 'perf-"), "{status}: {errors}");
}

#[test]
fn perf_waits_for_a_low_rate_limit() {
    let folder = flexlog_testkit::memory_folder();
    let server = flexlog_testkit::Server::start(folder.path());
    let admin = server.run(&["rights", "enable"]);
    let shop = server.run(&["token", "create", "shop", "--token", admin.trim()]);
    server.run(&["role", "grant", "shop", "admin", "perf-*", "--token", admin.trim()]);
    server.run(&["limit", "set", "--principal", "shop", "--rate", "20", "--token", admin.trim()]);
    let output = server.run_with(&["perf", "--records", "64", "--token", shop.trim()], b"");
    assert!(output.status.success(), "{output:?}");
    assert_eq!(server.run(&["colors", "--json", "--token", admin.trim()]), "");
}
