//! The level and the format of the log are those that were asked for.

use flexlog_testkit::cluster::{Cluster, Plan};
use flexlog_testkit::{On, Server, folder, json_lines, run, text};

use super::scrape::{Port, up};

#[test]
fn the_option_counts_before_our_variable_and_that_before_rust_log() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let said = |more: &[&str], variables: &[(&str, &str)]| {
        let mut command = up(folder.path(), &Port::free(), &[more, &["--replicas", "1"]].concat());
        command.envs(variables.iter().copied());
        let server = Server::spawn(command).unwrap();
        server.run(&["colors"]);
        server.terminate().1
    };
    let levels = |said: String| [" INFO ", " DEBUG "].map(|level| said.contains(level));
    assert_eq!(levels(said(&[], &[])), [false, false]);
    assert_eq!(levels(said(&[], &[("RUST_LOG", "debug"), ("FLEXLOG_LOG", "")])), [true, true]);
    assert_eq!(levels(said(&[], &[("RUST_LOG", "debug"), ("FLEXLOG_LOG", "info")])), [true, false]);
    assert_eq!(levels(said(&["--log-level", "WARN"], &[("FLEXLOG_LOG", "info")])), [false, false]);

    let lines = json_lines(&said(&["--log-level", "debug"], &[("FLEXLOG_LOG_FORMAT", "JSON")]));
    let start = lines.iter().find(|line| line["message"] == "starting").unwrap();
    assert!(start["level"] == "INFO" && start["version"] == env!("CARGO_PKG_VERSION"), "{start}");
    assert!(lines.iter().all(|line| line["timestamp"].as_str().unwrap().parse::<jiff::Timestamp>().is_ok()));

    let complaints = said(&[], &[("RUST_LOG", "loud"), ("FLEXLOG_LOG_FORMAT", "xml")]);
    assert!(complaints.contains("RUST_LOG is 'loud'") && complaints.contains("write text or json"), "{complaints}");
    let refused = run(up(folder.path(), &Port::free(), &["--log-level", "loud"]), b"");
    assert!(refused.status.code() == Some(2) && text(&refused.stderr).contains("write error, warn"), "{refused:?}");
}

#[test]
fn a_cluster_on_one_machine_logs_json_with_the_name_of_each_process() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let plan = Plan {
        sequencers: &[("leaf", None)],
        with_standby: &[],
        replicas: 1,
        is_quic: false,
        etcd: None,
        settings: "",
    };
    let mut command = plan.write(folder.path()).up();
    command.args(["--log-level", "info", "--log-format", "json"]);
    let lines = json_lines(&Cluster::start(command).stop());
    for name in ["leaf", "replica-1"] {
        assert!(lines.iter().any(|line| line["source"] == name && line["message"] == "starting"), "{lines:?}");
    }
}
