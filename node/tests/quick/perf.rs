//! `flexlog perf` stays within its limits, and leaves no color behind.

use std::process::Command;

use flexlog_testkit::process::{Process, Signal};
use flexlog_testkit::{On, Server, folder, json_lines, run, text, until};

const UNOPTIMIZED: &str = "flexlog: this build is not optimized: for full speed, use `cargo run --release`\n";

#[test]
fn an_unoptimized_server_says_so_once_in_the_format_of_its_log() {
    for (name, format) in [("up", "text"), ("up", "json"), ("serve", "text"), ("serve", "json")] {
        let folder = flexlog_testkit::memory_folder();
        let mut command = Command::new(flexlog_testkit::binary());
        command.args([name, "--listen", "127.0.0.1:0", "--log-format", format, "--dir"]).arg(folder.path());
        let mut server = Process::launch(command);
        assert!(server.prints(|line| line.starts_with("ready") || line.starts_with("waiting")));
        let (_, errors) = server.end(Signal::TERM);
        assert_eq!(errors.matches("is not optimized").count(), usize::from(cfg!(unoptimized)), "{name}: {errors}");
        if format == "json" {
            assert!(json_lines(&errors).iter().all(serde_json::Value::is_object), "{errors}");
        }
    }
}

#[test]
fn perf_ends_at_the_first_limit() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = Server::start(folder.path());
    for (option, value, expected) in
        [("--records", "70", 70..=70), ("--max-bytes", "1KiB", 4..=4), ("--duration", "1ms", 1..=10_000)]
    {
        let output = server.run_with(&["perf", "--json", option, value], b"");
        let report = &json_lines(&text(&output.stdout))[0];
        assert!(expected.contains(&report["append"]["records"].as_u64().unwrap()), "{report}");
        assert_eq!(report["scan"]["records"], report["append"]["records"]);
        assert!(report["read"]["latency_ms"]["p50"].as_f64().unwrap() > 0.0, "{report}");
    }
    let output = server.run_with(&["perf", "--records", "1"], b"");
    assert_eq!(text(&output.stderr), if cfg!(unoptimized) { UNOPTIMIZED } else { "" });
    let table = text(&output.stdout);
    assert!(table.contains(" 1 in flight") && table.contains("reached --records"), "{table}");
    assert!(table.lines().any(|line| line.starts_with("phase") && line.len() <= 80), "{table}");
    for (option, value) in [("--size", "7"), ("--size", "2MiB"), ("--max-bytes", "9"), ("--concurrency", "0")] {
        assert!(server.fails(&["perf", option, value], b"", 2).contains(option));
    }
    assert_eq!(server.run(&["colors", "--json"]), "");
}

#[test]
fn perf_spreads_records_over_colors_and_counts_latency_from_the_due_time() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = Server::start(folder.path());
    let report = |options: &str| json_lines(&server.run(&Vec::from_iter(options.split(' ')))).remove(0);
    let spread = report("perf --json --records 50 --colors 7 --tags 3 --rate 500");
    assert_eq!([&spread["append"]["records"], &spread["scan"]["records"], &spread["colors"]], [50, 50, 7]);
    assert!(spread["append"]["secs"].as_f64().unwrap() >= 0.1, "{spread}");
    assert_eq!(report("perf --json --records 50 --conditional")["scan"]["records"], 50);
    // All are due at once, and go one at a time. So the last has waited for nearly the whole run.
    let behind = &report("perf --json --records 50 --concurrency 1 --rate 10000000")["append"];
    assert!(behind["latency_ms"]["max"].as_f64().unwrap() > 500.0 * behind["secs"].as_f64().unwrap(), "{behind}");
    assert_eq!(server.run(&["colors", "--json"]), "");
}

#[test]
fn perf_does_not_fill_a_small_cluster() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let options = ["--replicas", "1", "--area-limit", "64MiB", "--segment", "8MiB", "--ssd", "none"];
    let server = Server::start_at(folder.path(), "127.0.0.1:0", &options);
    let output = server.run_with(&["perf", "--size", "1MiB", "--json"], b"");
    assert!(text(&output.stderr).contains("a quarter of the free space"), "{output:?}");
    assert!(json_lines(&text(&output.stdout))[0]["append"]["records"].as_u64().unwrap() < 16, "{output:?}");
}

#[test]
fn perf_deletes_its_color_after_a_signal() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = Server::start(folder.path());
    for signal in [Signal::INT, Signal::TERM, Signal::HUP] {
        let inner = server.command(&["perf", "--duration", "10m", "--concurrency", "1", "--size", "8"]);
        // The tests themselves may run under `nohup`.
        let mut command = Command::new("env");
        command.arg("--default-signal=HUP").arg(inner.get_program()).args(inner.get_args());
        let mut perf = Process::launch(command);
        until("the color exists", || server.run(&["colors", "--json"]).contains("perf-"));
        let (status, errors) = perf.end(signal);
        assert!(status.code() == Some(1) && errors.contains("interrupted"), "{status}: {errors}");
        assert_eq!(server.run(&["color", "ls", "--json"]), "");
    }
}

#[test]
fn perf_creates_no_color_that_it_may_not_delete() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = Server::start(folder.path());
    let admin = server.run(&["rights", "enable"]);
    let shop = server.run(&["token", "create", "shop", "--token", admin.trim()]);
    let anonymous = server.fails(&["perf"], b"", 1);
    assert!(anonymous.contains("--token") && !anonymous.contains("--prefix"), "{anonymous}");
    assert!(server.fails(&["perf", "--token", shop.trim()], b"", 1).contains("The prefix 'perf-' is enough"));
    for (roles, code) in [("read,append", 1), ("admin", 0)] {
        server.run(&["role", "grant", "shop", roles, "shop/", "--token", admin.trim()]);
        let output = run(server.command(&["perf", "--records", "5", "--prefix", "shop/", "--token", shop.trim()]), b"");
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        assert_eq!(server.run(&["colors", "--json", "--token", admin.trim()]), "");
    }
}
