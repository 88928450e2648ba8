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
