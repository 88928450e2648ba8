//! The real programs: a worker on a secured cluster, and the behaviour that all four programs share.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::server::{folder, skipped};
use crate::valkey;

const UP: &str = "flexlog up --dir log --listen 127.0.0.1:0 --http none --replicas 1 --shards 1 --segment 8MiB";
const SERVE: &str = "flexlog-functions serve --listen 127.0.0.1:0";

/// Cargo puts programs in the folder above that of the test executables.
fn program(name: &str) -> PathBuf {
    std::env::current_exe().unwrap().parent().unwrap().with_file_name(name)
}

fn are_built(names: &[&str]) -> bool {
    let missing = names.iter().find(|name| !program(name).exists());
    missing.inspect(|name| skipped(&format!("no `{name}` beside the tests: cargo build --bin {name}"))).is_none()
}

/// A command line with an empty environment, except for its leading `NAME=VALUE` words.
fn command(folder: &Path, line: &str) -> Command {
    let words: Vec<_> = line.split_whitespace().collect();
    let variables: Vec<_> = words.iter().map_while(|word| word.split_once('=')).collect();
    let words = &words[variables.len()..];
    let mut command = Command::new(program(words[0]));
    command.args(&words[1..]).env_clear().envs(variables).current_dir(folder).stdin(Stdio::null());
    command
}

fn run(folder: &Path, line: &str) -> String {
    let output = command(folder, line).output().unwrap();
    assert!(output.status.success(), "{line}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// A server, which is killed when this is dropped.
struct Running {
    child: Child,
    address: String,
    log: tempfile::NamedTempFile,
}

impl Running {
    /// Waits for `ready ADDRESS`. If the program ends instead, the error is its standard error.
    fn start(folder: &Path, line: &str) -> Result<Self, String> {
        let log = tempfile::NamedTempFile::new().unwrap();
        let child = command(folder, line).stdout(Stdio::piped()).stderr(File::create(&log).unwrap()).spawn().unwrap();
        let mut running = Self { child, address: String::new(), log };
        let mut lines = BufReader::new(running.child.stdout.as_mut().unwrap()).lines().map(Result::unwrap);
        let address = lines.find_map(|line| Some(line.strip_prefix("ready ")?.to_owned()));
        let address = address.ok_or_else(|| fs::read_to_string(&running.log).unwrap())?;
        running.address = address.trim_start_matches("ws://").trim_end_matches("/cache").to_owned();
        Ok(running)
    }

    /// Checks that the signal ends it with status 0, and returns its log.
    fn stop(mut self, signal: Signal) -> String {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
        let status = self.child.wait().unwrap();
        let log = fs::read_to_string(&self.log).unwrap();
        assert_eq!(status.code(), Some(0), "{log}");
        log
    }

    fn connect(&self) -> TcpStream {
        let stream = TcpStream::connect(&self.address).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(15))).unwrap();
        stream
    }

    /// The whole response to a request without a body.
    fn ask(&self, request: &str, headers: &str) -> String {
        let mut stream = self.connect();
        stream.write_all(format!("{request} HTTP/1.1\r\nConnection: close\r\n{headers}\r\n").as_bytes()).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        response
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        _ = self.child.kill();
        _ = self.child.wait();
    }
}

/// Starts a worker, and checks that it can append a call to the log. The call is delayed, so its URL is never used.
fn accepts_a_call(folder: &Path, line: &str) {
    let worker = Running::start(folder, &format!("{line} --function greet=http://127.0.0.1:1/greet")).unwrap();
    let response = worker.ask("POST /greet?wait=no&after=1d", "");
    assert!(response.starts_with("HTTP/1.1 202"), "{line}: {response}");
    assert!(worker.ask("GET /ready", "").ends_with(r#"{"ok":true}"#));
    worker.stop(Signal::TERM);
}

/// Turns rights on, and writes a worker's token to the file `token`. `to_cluster` has the options for connecting.
fn enable_rights(folder: &Path, to_cluster: &str) {
    run(folder, &format!("flexlog rights enable --out admin {to_cluster}"));
    for words in ["role grant worker read,append,trim functions", "token create worker --out token"] {
        run(folder, &format!("flexlog {words} --token-file admin {to_cluster}"));
    }
}

#[test]
fn a_worker_takes_its_token_from_a_flag_a_file_or_a_variable() {
    let Some(store) = valkey::server().filter(|_| are_built(&["flexlog"])) else { return };
    let here = store.folder.path();
    let log = Running::start(here, UP).unwrap();
    enable_rights(here, &format!("--cluster {}", log.address));
    let token = fs::read_to_string(here.join("token")).unwrap();
    let without_cluster = format!("{SERVE} --store {}", valkey::address(here));
    let serve = format!("{without_cluster} --cluster {}", log.address);

    assert!(Running::start(here, &serve).err().unwrap().contains("--token"));
    assert!(Running::start(here, &without_cluster).err().unwrap().contains("--cluster"));
    accepts_a_call(here, &format!("{serve} --token {token}"));
    accepts_a_call(here, &format!("{serve} --token-file token"));
    accepts_a_call(here, &format!("FLEXLOG_TOKEN={token} {serve}"));
    accepts_a_call(here, &format!("FLEXLOG_TOKEN_FILE=token FLEXLOG_CLUSTER={} {without_cluster}", log.address));
    // Without a store the variable does not apply.
    accepts_a_call(here, &format!("FLEXLOG_CLUSTER={} {SERVE}", log.address));
}

#[test]
fn a_worker_connects_with_a_certificate_or_with_a_ca_and_a_token() {
    let Some(store) = valkey::server().filter(|_| are_built(&["flexlog"])) else { return };
    let here = store.folder.path();
    run(here, "flexlog cert init --dir certs");
    for name in ["root", "client"] {
        run(here, &format!("flexlog cert issue {name} --dir certs"));
    }
    let log = Running::start(here, &format!("{UP} --certs certs")).unwrap();
    let serve = format!("{SERVE} --store {} --cluster {}", valkey::address(here), log.address);
    accepts_a_call(here, &format!("{serve} --certs certs"));
    enable_rights(here, &format!("--cluster {} --certs certs", log.address));
    accepts_a_call(here, &format!("{serve} --ca certs/ca.pem --token-file token"));
}

/// A cluster, and the command lines of a worker, a cache site and an edge that use it or a log of their own.
fn layers(here: &Path) -> Option<(Running, [String; 3])> {
    if !are_built(&["flexlog", "flexlog-cache-site", "flexlog-edge"]) {
        return None;
    }
    let log = Running::start(here, UP).unwrap();
    fs::write(here.join("key"), [b'k'; 32]).unwrap();
    run(here, &format!("flexlog-cache-site init --cluster {}", log.address));
    let site = format!("flexlog-cache-site up --listen 127.0.0.1:0 --key key --log {}", log.address);
    // An edge serves, and answers 503, while its primary is unreachable.
    let edge = "flexlog-edge edge --listen 127.0.0.1:0 --primary 127.0.0.1:1".to_owned();
    Some((log, [SERVE.to_owned(), site, edge]))
}

#[test]
fn all_four_programs_obey_the_log_variables_and_end_with_0_on_both_signals() {
    let folder = folder();
    let here = folder.path();
    let Some((_log, layers)) = layers(here) else { return };
    for line in layers.iter().chain([&UP.replace("--dir log", "--dir other")]) {
        let start = |variables: &str| Running::start(here, &format!("{variables} {line}")).unwrap();
        for (signal, name) in [(Signal::TERM, "SIGTERM"), (Signal::INT, "SIGINT")] {
            let log = start("RUST_LOG=off FLEXLOG_LOG=info FLEXLOG_LOG_FORMAT=json").stop(signal);
            let events: Vec<Value> = log.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
            assert!(events.iter().any(|event| event["level"] == "INFO" && event["signal"] == name), "{line}: {log}");
        }
        assert_eq!(start("RUST_LOG=info FLEXLOG_LOG=off").stop(Signal::TERM), "", "{line}");
    }
}

#[test]
fn the_layers_bound_their_connections_and_check_hosts_and_origins_only_on_request() {
    let folder = folder();
    let here = folder.path();
    let Some((_log, layers)) = layers(here) else { return };
    let foreign = ["Host: proxy.example\r\n", "Origin: https://other.example\r\n"];
    for line in layers {
        let server = Running::start(here, &format!("{line} --connections 2")).unwrap();
        let [mut oldest, _second] = [server.connect(), server.connect()];
        assert!(server.ask("GET /a", &foreign.concat()).starts_with("HTTP/1.1 40"), "{line}");
        assert_eq!(oldest.read(&mut [0]).unwrap(), 0, "{line}: the third connection evicts the first");
        assert!(!server.ask("GET /a", &foreign.concat()).starts_with("HTTP/1.1 403"), "{line}");
        assert!(server.stop(Signal::TERM).contains("limit of connections"), "{line}");

        let strict = format!("{line} --http-host app.example --http-origin https://app.example");
        let server = Running::start(here, &strict).unwrap();
        for header in foreign {
            assert!(server.ask("GET /a", header).starts_with("HTTP/1.1 403"), "{line}: {header}");
        }
        let listed = server.ask("GET /a", "Host: app.example\r\nOrigin: https://app.example\r\n");
        assert!(listed.starts_with("HTTP/1.1 40") && !listed.starts_with("HTTP/1.1 403"), "{line}: {listed}");
        server.stop(Signal::TERM);
    }
}
