//! `flexlog perf` stays within its limits, and leaves no color behind.

use flexlog_testkit::process::{Process, Signal};
use flexlog_testkit::{On, Server, folder, json_lines, run, text, until};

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
    assert_eq!(text(&server.run_with(&["perf", "--records", "1"], b"").stderr), "");
    for (option, value) in [("--size", "7"), ("--size", "2MiB"), ("--max-bytes", "9"), ("--concurrency", "0")] {
        assert!(server.fails(&["perf", option, value], b"", 2).contains(option));
    }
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
    for signal in [Signal::INT, Signal::TERM] {
        let mut perf =
            Process::launch(server.command(&["perf", "--duration", "10m", "--concurrency", "1", "--size", "8"]));
        until("the color exists", || server.run(&["colors", "--json"]).contains("perf-"));
        let (status, errors) = perf.end(signal);
        assert!(status.code() == Some(1) && errors.contains("interrupted"), "{status}: {errors}");
        assert_eq!(server.run(&["colors", "--json"]), "");
    }
}

#[test]
fn perf_creates_no_color_that_it_may_not_delete() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = Server::start(folder.path());
    let admin = server.run(&["rights", "enable"]);
    let shop = server.run(&["token", "create", "shop", "--token", admin.trim()]);
    for (roles, code) in [("read,append", 1), ("admin", 0)] {
        server.run(&["role", "grant", "shop", roles, "shop/", "--token", admin.trim()]);
        let output = run(server.command(&["perf", "--records", "5", "--prefix", "shop/", "--token", shop.trim()]), b"");
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        assert_eq!(server.run(&["colors", "--json", "--token", admin.trim()]), "");
    }
}
