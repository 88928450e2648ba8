//! Benchmarks from end to end. The tests check that they work, and not how fast anything is.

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
        let (found, said) = quick(|command| command.arg("--plot").arg(&plot));
        let (systems, skipped) = (found["systems"].as_array().unwrap(), found["skipped"].as_array().unwrap());
        if !skipped.is_empty() {
            assert!(std::env::var("FLEXLOG_REQUIRE_ALL").as_deref() != Ok("1"), "{said}");
            // The harness hides what a test that passes prints by the macro.
            std::io::stderr().write_all(said.as_bytes()).unwrap();
        }
        assert_eq!(systems.len() + skipped.len(), 5);
        for system in systems {
            let ratio = &system["flexlog_tcp_is_times_better"]["p50"];
            for figure in [&system["p50_us"], &system["appends_per_s"], ratio, &system["sweep"][1]["p99_us"]] {
                assert!(figure["median"].as_f64().unwrap() > 0.0, "{system}");
            }
        }
        assert_eq!(std::fs::read_to_string(plot).unwrap().matches("<circle").count(), 2 * systems.len());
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
        let (found, said) = quick(|command| command.env("PATH", empty.path()));
        assert!(said.contains("SKIPPED: etcd") && said.contains("apt-get install etcd-server"), "{said}");
        assert!(found["skipped"].as_array().unwrap().iter().any(|peer| peer["name"] == "etcd, three members"));
    }
}
