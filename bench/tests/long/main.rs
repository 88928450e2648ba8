//! Benchmarks from end to end. The tests check that they work, and not how fast anything is.

#[cfg(test)]
mod age;
#[cfg(test)]
mod functions;

#[cfg(test)]
#[cfg(feature = "peers")]
mod tests {
    use std::io::Write;
    use std::process::Command;

    use serde_json::Value;

    /// A quick run: its JSON, and what it said on standard error.
    fn quick(change: impl FnOnce(&mut Command) -> &mut Command) -> (Value, String) {
        let mut command = Command::new(env!("CARGO_BIN_EXE_bench"));
        let output = change(command.args(["consensus", "--quick", "--runs", "1", "--json"])).output().unwrap();
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.success(), "{said}");
        (serde_json::from_slice(&output.stdout).unwrap(), said)
    }

    #[test]
    fn every_system_is_measured_and_drawn() {
        let folder = tempfile::tempdir().unwrap();
        let plot = folder.path().join("plot.svg");
        // No system reaches the second rate.
        let options = ["--rates", "50,1000000000", "--slice-ms", "50", "--disk", env!("CARGO_TARGET_TMPDIR")];
        let (found, said) = quick(|command| command.args(options).arg("--plot").arg(&plot));
        let (systems, skipped) = (list(&found["systems"]), list(&found["skipped"]));
        if !skipped.is_empty() {
            assert!(std::env::var("FLEXLOG_REQUIRE_ALL").as_deref() != Ok("1"), "{said}");
            // The harness hides what a test that passes prints by the macro.
            std::io::stderr().write_all(said.as_bytes()).unwrap();
        }
        check_medium(&found, 5);
        // NATS that syncs may be skipped anywhere, because Debian 12's version is too old.
        check_medium(&found["disk"], 6);
        assert_eq!(std::fs::read_to_string(plot).unwrap().matches("<circle").count(), 2 * systems.len());

        let delayed = list(&found["round_trip"]["systems"]);
        assert_eq!(delayed.len() + skipped.len(), 3);
        assert!(median(&found["round_trip"]["echo_p50_us"]) >= 1000.0, "{found}");
        // No system replicates in fewer than three hops, so a shorter time means that a connection has no proxy.
        assert!(delayed.iter().all(|system| median(&system["p50_us"]) >= 1500.0), "{found}");

        let pauses = list(&found["pauses"]);
        assert_eq!(pauses.iter().filter(|pause| pause["fault"] == "kill").count(), delayed.len());
        assert!(pauses.iter().any(|pause| pause["fault"] == "freeze"), "{found}");
        for pause in pauses {
            assert!(pause["longest_wait_ms"].as_f64().unwrap() > 0.0 && pause["led_log"].is_boolean(), "{pause}");
            assert_eq!(pause["verified_appends"].as_u64() > Some(0), pause["name"] == "FlexLog, TCP", "{pause}");
        }
    }

    #[test]
    fn a_steady_load_is_counted_in_turns() {
        let (found, _) = quick(|command| command.args(["--steady", "1", "--no-disk"]));
        assert!(found["turns"] == 1 && found["per_s"].as_f64() > Some(0.0) && found["changes"].is_u64(), "{found}");
    }

    #[test]
    fn every_layout_of_a_sustained_load_is_stored_whole() {
        let (found, said) = quick(|command| command.args(["--sustained", "1", "--disk", env!("CARGO_TARGET_TMPDIR")]));
        let rows = list(&found["sustained"]);
        assert_eq!(rows.len(), 3 * (3 - said.matches("SKIPPED").count()), "{found}");
        assert!(rows.iter().all(|row| median(&row["flexlog_is_times_faster"]) > 0.0), "{found}");
    }

    #[test]
    fn a_slow_node_is_measured_in_each_role_and_drawn() {
        let folder = tempfile::tempdir().unwrap();
        let plot = folder.path().join("plot.svg");
        let options = ["--slow-node", "2", "--impairments", "slow-link", "--systems", "flexlog", "--no-disk"];
        let (found, _) = quick(|command| command.args(options).arg("--plot").arg(&plot));
        let rows = list(&found["slow_node"]);
        assert_eq!(Vec::from_iter(rows.iter().map(|row| &row["role"])), ["follower", "leader", "metadata-leader"]);
        // The first appends after the fault wait for the slow link.
        assert!(rows.iter().all(|row| row["failures"] == 0 && row["longest_ms"].as_f64() >= Some(50.0)), "{found}");
        assert!(std::fs::read_to_string(plot).unwrap().contains("a link of 50 ms"));
    }

    fn list(value: &Value) -> &[Value] {
        value.as_array().unwrap()
    }

    fn median(spread: &Value) -> f64 {
        spread["median"].as_f64().unwrap()
    }

    /// Checks that each of `count` systems is skipped, or has all figures of one medium.
    fn check_medium(medium: &Value, count: usize) {
        let (systems, subscribers) = (list(&medium["systems"]), list(&medium["subscribers"]));
        assert_eq!(systems.len() + list(&medium["skipped"]).len(), count);
        assert_eq!(subscribers.len(), systems.len());
        for system in systems {
            let ratio = &system["flexlog_tcp_is_times_better"]["p50"];
            for figure in [&system["p50_us"], &system["appends_per_s"], ratio, &system["sweep"][1]["p99_us"]] {
                assert!(median(figure) > 0.0, "{system}");
            }
            let rates = list(&system["rates"]);
            assert_eq!(rates.len(), usize::from(median(&system["appends_per_s"]) >= 50.0), "{system}");
            assert!(rates.iter().all(|point| point["offered_per_s"] == 50.0 && median(&point["p50_us"]) > 0.0));
        }
        assert!(subscribers.iter().all(|system| median(&system["p99_us"]) > 0.0), "{medium}");
    }

    #[test]
    fn every_gateway_is_measured() {
        let words = ["http", "--runs", "1", "--slice-ms", "100", "--connections", "4", "--json"];
        let output = Command::new(env!("CARGO_BIN_EXE_bench")).args(words).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let found: Value = serde_json::from_slice(&output.stdout).unwrap();
        let systems = found["systems"].as_array().unwrap();
        // The test above says what is skipped.
        assert_eq!(systems.len() + found["skipped"].as_array().unwrap().len(), 3);
        assert_eq!(systems[0]["name"], "FlexLog, HTTP");
        assert!(systems.iter().all(|system| system["appends_per_s"]["median"].as_f64().unwrap() > 0.0), "{found}");
    }

    #[test]
    fn a_peer_that_is_not_installed_is_skipped_with_its_install_line() {
        let empty = tempfile::tempdir().unwrap();
        let options = ["--only", "closed", "--systems", "flexlog-quic,etcd", "--tmpfs", "/dev/shm"];
        let (found, said) = quick(|command| command.args(options).env("PATH", empty.path()));
        assert!(found["disk"].is_null() && found["round_trip"].is_null(), "{found}");
        assert_eq!(list(&found["systems"]).len(), 1);
        assert!(said.contains("SKIPPED: etcd") && said.contains("apt-get install etcd-server"), "{said}");
        assert!(found["skipped"].as_array().unwrap().iter().any(|peer| peer["name"] == "etcd, three members"));
    }
}
