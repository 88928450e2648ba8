//! The crate as a user builds it: outside the workspace, where no other crate turns on features of serde_json.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use flexlog_testkit::process::Process;
use flexlog_testkit::{Server, http, memory_folder, outcome, text, until};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

/// Builds `outside/program.rs` with serde_json's feature `preserve_order`; the workspace's own tests replay maps
/// without it. The build stays in the target folder for the next run.
fn build() -> PathBuf {
    let project = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join("outside");
    fs::create_dir_all(&folder).unwrap();
    let manifest = include_str!("outside/Cargo.toml.in").replace("PROJECT", project.to_str().unwrap());
    fs::write(folder.join("Cargo.toml"), manifest).unwrap();
    fs::copy(project.join("Cargo.lock"), folder.join("Cargo.lock")).unwrap();
    let mut cargo = Command::new(env!("CARGO"));
    cargo.current_dir(&folder).env("CARGO_INCREMENTAL", "0").args(["build", "--quiet", "--target-dir", "target"]);
    outcome(cargo, "").unwrap();
    folder.join("target/debug/outside")
}

fn request(worker: &Process, line: &str, body: &Value) -> Value {
    let response = http::request(worker.address(), line, "", body.to_string().as_bytes()).unwrap();
    assert!(response.status < 300, "{line}: {} {}", response.status, text(&response.body));
    serde_json::from_slice(&response.body).unwrap_or_default()
}

fn check(program: &Path) {
    let folder = memory_folder();
    let log = Server::start(&folder.path().join("log"));
    let start = || {
        let mut command = Command::new(program);
        command.arg(&log.address).arg(folder.path().join("store.redb"));
        Process::start(command)
    };
    let mut worker = start();

    assert_eq!(request(&worker, "POST /errors", &json!(1.5f64.to_bits())), json!([null, null, null, null]));
    for number in [f64::INFINITY, f64::NEG_INFINITY, f64::NAN] {
        let errors = request(&worker, "POST /errors", &json!(number.to_bits()));
        for error in errors.as_array().unwrap() {
            assert!(error.as_str().is_some_and(|error| error.contains("cannot be written as JSON")), "{errors}");
        }
    }

    let mut random = StdRng::seed_from_u64(1);
    let drawn = (0..2000).map(|_| f64::from_bits(random.random())).filter(|number| number.is_finite());
    let prices = (0..2000).map(|cents| f64::from(cents) * 0.01 + 50.0);
    let extremes = [0.0, -0.0, f64::MAX, f64::MIN, f64::MIN_POSITIVE, f64::EPSILON, 5e-324];
    let bits = json!(drawn.chain(prices).chain(extremes).map(f64::to_bits).collect::<Vec<_>>());
    let counts = json!((1..=20).map(|count| (format!("item {count}"), count)).collect::<BTreeMap<_, _>>());
    let calls = [("floats", &bits, &bits), ("maps", &counts, &json!(210))];
    let ids = calls.map(|(name, input, _)| request(&worker, &format!("POST /{name}?wait=no"), input)["id"].take());
    let promises = until("both calls pause", || {
        let output = worker.output();
        let promises: Vec<_> =
            output.lines().filter_map(|line| line.strip_prefix("paused ").map(str::to_owned)).collect();
        (promises.len() == calls.len()).then_some(promises)
    });

    worker.kill();
    let worker = start();
    for promise in promises {
        request(&worker, &format!("POST /promises/{promise}"), &json!({ "done": null }));
    }
    for (id, (name, _, expected)) in ids.iter().zip(calls) {
        let result = request(&worker, &format!("GET /calls/{}", id.as_str().unwrap()), &Value::Null);
        assert!(result == *expected, "{name} returned {:.300}", result.to_string());
    }
}

#[test]
fn floats_and_maps_survive_a_kill_in_a_users_crate() {
    check(&build());
}
