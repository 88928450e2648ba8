//! Storage that fills: appends wait while records can move to SSD files, the operator is warned before there is no
//! room, and a shard that holds more than an area gets its redundancy back.

use std::process::Command;
use std::time::{Duration, Instant};

use flexlog_testkit::{On, Server, binary, folder, run, text};

/// Longer than anything here takes on a busy machine.
const PATIENCE: Duration = Duration::from_secs(120);
/// The smallest area that works.
const SMALL: [&str; 4] = ["--area-limit", "25MiB", "--segment", "8MiB"];

/// So many MB, in lines of 10 kB that tell which they are.
fn lines(mb: usize) -> String {
    (0..mb * 100).map(|i| format!("{i:<9999}\n")).collect()
}

fn sorted(text: &str) -> Vec<&str> {
    let mut lines: Vec<&str> = text.lines().collect();
    lines.sort_unstable();
    lines
}

fn replicas(server: &Server) -> Vec<serde_json::Value> {
    let status: serde_json::Value = serde_json::from_str(&server.run(&["status", "--json"])).unwrap();
    status["shards"][0]["replicas"].as_array().unwrap().clone()
}

/// What `status --check` ends with, and prints.
fn check(server: &Server) -> (Option<i32>, String) {
    let output = run(server.command(&["status", "--check"]), b"");
    (output.status.code(), text(&output.stdout))
}

#[test]
fn several_times_an_area_goes_through_it() {
    let Some(folder) = folder(On::Disk) else { return };
    let server = Server::start_at(folder.path(), "127.0.0.1:0", &SMALL);
    let input = lines(60);
    let output = run(server.command(&["append", "large"]), input.as_bytes());
    assert!(output.status.success(), "{}", text(&output.stderr));
    assert!(sorted(&server.run(&["read", "large"])) == sorted(&input), "each line is there once");
    assert_eq!(check(&server).0, Some(0));
}

#[test]
fn an_area_that_cannot_work_is_refused_with_the_smallest_that_does() {
    let Some(folder) = folder(On::Disk) else { return };
    let mut command = Command::new(binary());
    command.args(["up", "--listen", "127.0.0.1:0", "--area-limit", "24MiB", "--segment", "8MiB", "--dir"]);
    let Err((status, said)) = Server::spawn({
        command.arg(folder.path());
        command
    }) else {
        panic!("it starts")
    };
    assert!(status.code() == Some(1) && said.contains("the smallest that works has 25MiB"), "{said}");
}

#[test]
fn status_tells_that_storage_is_nearly_full_before_it_is() {
    let Some(folder) = folder(On::Disk) else { return };
    let options = ["--area-limit", "129MiB", "--segment", "8MiB", "--ssd", "none", "--replicas", "2"];
    let server = Server::start_at(folder.path(), "127.0.0.1:0", &options);
    assert_eq!(check(&server).0, Some(0));
    let (input, mut warned) = (lines(2), 0);
    loop {
        let output = run(server.command(&["append", "large"]), input.as_bytes());
        let (code, said) = check(&server);
        let all = replicas(&server);
        if !output.status.success() {
            assert!(text(&output.stderr).contains("storage is full"), "{}", text(&output.stderr));
            assert!(code == Some(1) && said.contains("it refuses appends. Trim colors"), "{said}");
            assert!(all.iter().all(|replica| replica["full"] == true && replica["state"] == "ok"), "{all:?}");
            assert!(server.fails(&["append", "new"], b"x\n", 1).contains("storage is full"));
            assert!(!server.run(&["colors"]).contains("new"));
            break;
        }
        if code == Some(1) {
            assert!(said.contains("nearly full") && said.contains("Trim colors"), "{said}");
            assert!(all.iter().any(|replica| replica["full"] == false && replica["shortage"].is_string()), "{all:?}");
            warned += 1;
        }
    }
    assert!(warned >= 2, "{warned} times");
    let last = server.run(&["tail", "large", "--last", "1", "--json"]);
    let last = flexlog_testkit::json_lines(&last)[0]["number"].as_str().unwrap().to_owned();
    server.run(&["trim", "large", &last]);
    let began = Instant::now();
    while check(&server).0 != Some(0) {
        assert!(began.elapsed() < PATIENCE, "{}", check(&server).1);
    }
    server.run_with(&["append", "large"], b"again\n");
    let (_, errors) = server.terminate();
    // Whether it was looked at before it was full is up to how fast that went.
    assert!(errors.contains("its storage is full"), "{errors}");
}

#[test]
fn new_replicas_copy_more_than_an_area_holds_once() {
    let Some(folder) = folder(On::Disk) else { return };
    let server = Server::start_at(folder.path(), "127.0.0.1:0", &SMALL);
    let input = lines(60);
    server.run_with(&["append", "large"], input.as_bytes());
    server.terminate();
    for lost in [1, 2] {
        std::fs::remove_dir_all(folder.path().join(format!("replica-{lost}"))).unwrap();
    }
    let server = Server::start_at(folder.path(), "127.0.0.1:0", &SMALL);
    let began = Instant::now();
    let count = |replica: &serde_json::Value| {
        replica["records"].as_u64().unwrap_or(0) + replica["ssd_records"].as_u64().unwrap_or(0)
    };
    loop {
        let all = replicas(&server);
        let counts: Vec<u64> = all.iter().map(count).collect();
        if counts.len() == 3 && counts.iter().all(|count| *count == 6000) {
            break;
        }
        assert!(began.elapsed() < PATIENCE, "{all:#?}");
    }
    assert!(sorted(&server.run(&["read", "large"])) == sorted(&input));
}
