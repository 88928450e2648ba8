//! The real programs: a worker on a secured cluster, and the behaviour that all four programs share.

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use flexlog_testkit::process::{Process, Signal};
use flexlog_testkit::{free_port, program, require, until};
use serde_json::Value;

use crate::handlers::mock::Mock;
use crate::server::folder;
use crate::valkey;

const UP: &str = "flexlog up --dir log --listen 127.0.0.1:0 --http none --replicas 1 --shards 1 --segment 8MiB";
const SERVE: &str = "flexlog-functions serve --listen 127.0.0.1:0";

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
    process: Process,
    address: String,
}

impl Running {
    /// Waits for `ready ADDRESS`. If the program ends instead, the error is its standard error.
    fn start(folder: &Path, line: &str) -> Result<Self, String> {
        let mut process = Process::launch(command(folder, line));
        if !process.prints(|line| line.starts_with("ready ")) {
            return Err(process.wait().1);
        }
        process.wait_until_ready();
        let address = process.address().rsplit("://").next().unwrap().trim_end_matches("/cache").to_owned();
        Ok(Self { process, address })
    }

    /// Checks that the signal ends it with status 0, and returns its log.
    fn stop(mut self, signal: Signal) -> String {
        let (status, log) = self.process.end(signal);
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
        ask(self.connect(), request, headers)
    }
}

fn ask(stream: TcpStream, request: &str, headers: &str) -> String {
    try_ask(stream, request, headers).unwrap()
}

fn try_ask(mut stream: TcpStream, request: &str, headers: &str) -> io::Result<String> {
    stream.write_all(format!("{request} HTTP/1.1\r\nConnection: close\r\n{headers}\r\n").as_bytes())?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response)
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
    let Some(store) = valkey::server() else { return };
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
}

#[test]
fn a_worker_uses_the_cluster_of_the_variable_unless_it_has_a_local_log() {
    let folder = folder();
    let here = folder.path();
    let log = Running::start(here, UP).unwrap();
    let serve = format!("FLEXLOG_CLUSTER={} {SERVE}", log.address);
    accepts_a_call(here, &serve);
    run(here, &format!("flexlog info functions --cluster {}", log.address));
    assert!(!here.join("functions-data").exists());

    accepts_a_call(here, SERVE);
    let error = Running::start(here, &serve).err().unwrap();
    assert!(error.contains("--data functions-data"), "{error}");
    accepts_a_call(here, &format!("{serve} --data functions-data"));
    accepts_a_call(here, &format!("{serve} --cluster {}", log.address));
}

#[test]
fn the_layers_need_credentials_or_open_access_beyond_loopback() {
    // The system takes this name for 127.0.0.1, but the programs do not. So nothing leaves the machine.
    const BEYOND: &str = "127.1:0";
    let folder = folder();
    let here = folder.path();
    let log = Running::start(here, UP).unwrap();
    run(here, "flexlog cert init --dir certs");
    run(here, "flexlog cert issue primary edge --dir certs");
    let auth = format!("--auth {}", log.address);
    let primary = format!("flexlog-edge primary --listen {BEYOND} --cluster {}", log.address);
    let lines = [
        (format!("flexlog-functions serve --listen {BEYOND}"), Some(auth.as_str())),
        (format!("{SERVE} --admin {BEYOND}"), Some(auth.as_str())),
        (primary, Some("--certs certs")),
        (format!("flexlog-edge edge --listen {BEYOND} --primary 127.0.0.1:1"), Some("--certs certs")),
        (format!("flexlog-cache-site demo --sites 1 --listen {BEYOND}"), None),
    ];
    for (line, _) in &lines {
        let error = Running::start(here, line).err().unwrap();
        assert!(error.contains("is beyond loopback") && error.contains("--access open"), "{line}: {error}");
        let warnings = Running::start(here, &format!("{line} --access open")).unwrap().stop(Signal::TERM);
        assert!(warnings.contains("is open"), "{line}: {warnings}");
    }
    enable_rights(here, &format!("--cluster {}", log.address));
    for (line, credentials) in lines {
        let Some(credentials) = credentials else { continue };
        Running::start(here, &format!("FLEXLOG_TOKEN_FILE=admin {line} {credentials}")).unwrap().stop(Signal::TERM);
    }
}

#[test]
fn a_worker_connects_with_a_certificate_or_with_a_ca_and_a_token() {
    let Some(store) = valkey::server() else { return };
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
fn layers(here: &Path) -> (Running, [String; 3]) {
    let log = Running::start(here, UP).unwrap();
    fs::write(here.join("key"), [b'k'; 32]).unwrap();
    run(here, &format!("flexlog-cache-site init --cluster {}", log.address));
    let site = format!("flexlog-cache-site up --listen 127.0.0.1:0 --key key --cluster {}", log.address);
    // An edge serves, and answers 503, while its primary is unreachable.
    let edge = "flexlog-edge edge --listen 127.0.0.1:0 --primary 127.0.0.1:1".to_owned();
    (log, [SERVE.to_owned(), site, edge])
}

#[test]
fn all_four_programs_obey_the_log_variables_and_end_with_0_on_both_signals() {
    let folder = folder();
    let here = folder.path();
    let (_log, layers) = layers(here);
    for line in layers.iter().chain([&UP.replace("--dir log", "--dir other")]) {
        let start = |variables: &str| Running::start(here, &format!("{variables} {line}")).unwrap();
        for (signal, name) in [(Signal::TERM, "SIGTERM"), (Signal::INT, "SIGINT")] {
            let server = start("RUST_LOG=off FLEXLOG_LOG=info FLEXLOG_LOG_FORMAT=json");
            if line.starts_with("flexlog up") {
                // It handles Ctrl-C from when it serves.
                run(here, &format!("flexlog status --cluster {}", server.address));
            }
            let log = server.stop(signal);
            let events: Vec<Value> = log.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
            assert!(events.iter().any(|event| event["level"] == "INFO" && event["signal"] == name), "{line}: {log}");
        }
        let log = start("RUST_LOG=info FLEXLOG_LOG=off").stop(Signal::TERM);
        // That note is for the terminal, and no part of the log.
        assert!(log.lines().all(|line| line.starts_with("flexlog: this build is not optimized")), "{line}: {log}");
    }
}

#[test]
fn the_layers_bound_their_connections_and_check_hosts_and_on_request_origins() {
    let folder = folder();
    let here = folder.path();
    let (_log, layers) = layers(here);
    let foreign = ["Host: proxy.example\r\n", "Origin: https://other.example\r\n"];
    for line in layers {
        let server = Running::start(here, &format!("{line} --connections 2")).unwrap();
        let [mut oldest, _second] = [server.connect(), server.connect()];
        // An edge closes new connections until an old one has been idle for a second.
        let is_served = |response: io::Result<String>| response.is_ok_and(|text| text.starts_with("HTTP/1.1 40"));
        until("a third connection is served", || is_served(try_ask(server.connect(), "GET /a", foreign[1])));
        assert_eq!(oldest.read(&mut [0]).unwrap(), 0, "{line}: the third connection evicts the first");
        assert!(!server.ask("GET /a", foreign[1]).starts_with("HTTP/1.1 403"), "{line}");
        assert!(server.ask("GET /a", foreign[0]).contains("--http-host"), "{line}");
        assert!(server.stop(Signal::TERM).contains("limit of connections"), "{line}");

        let strict = format!("{line} --http-host app.example --http-origin https://app.example");
        let server = Running::start(here, &strict).unwrap();
        for header in foreign {
            assert!(server.ask("GET /a", header).starts_with("HTTP/1.1 403"), "{line}: {header}");
        }
        let probe = server.ask("GET /ready", foreign[0]);
        assert!(probe.ends_with(r#"{"ok":true}"#) || probe.ends_with(r#"{"ok":false}"#), "{line}: {probe}");
        let listed = server.ask("GET /a", "Host: app.example\r\nOrigin: https://app.example\r\n");
        assert!(listed.starts_with("HTTP/1.1 40") && !listed.starts_with("HTTP/1.1 403"), "{line}: {listed}");
        server.stop(Signal::TERM);
    }
}

#[test]
fn all_four_programs_notify_systemd() {
    let folder = folder();
    let here = folder.path();
    let (_log, layers) = layers(here);
    let socket = UnixDatagram::bind(here.join("notify")).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(15))).unwrap();
    let next = || {
        let mut message = [0; 64];
        let length = socket.recv(&mut message).unwrap();
        String::from_utf8_lossy(&message[..length]).trim().to_owned()
    };
    for line in layers.iter().chain([&UP.replace("--dir log", "--dir other")]) {
        let server = Running::start(here, &format!("NOTIFY_SOCKET={}/notify {line}", here.display())).unwrap();
        assert_eq!(next(), "READY=1", "{line}");
        server.stop(Signal::TERM);
        assert_eq!(next(), "STOPPING=1", "{line}");
    }
}

#[test]
fn the_layers_refuse_a_blank_token_file() {
    let folder = folder();
    let here = folder.path();
    let (log, [_, site, _]) = layers(here);
    let primary = format!("flexlog-edge primary --listen 127.0.0.1:0 --cluster {}", log.address);
    fs::write(here.join("blank"), "\n").unwrap();
    for line in [site, primary, format!("{SERVE} --cluster {}", log.address)] {
        let error = Running::start(here, &format!("{line} --token-file blank")).err().unwrap();
        assert!(error.contains("it is empty"), "{line}: {error}");
    }
}

#[test]
fn the_layers_close_idle_connections_after_the_chosen_time() {
    let folder = folder();
    let here = folder.path();
    let (_log, layers) = layers(here);
    for line in layers {
        let server = Running::start(here, &format!("{line} --http-idle-timeout 1s")).unwrap();
        assert_eq!(server.connect().read(&mut [0]).unwrap(), 0, "{line}");
    }
}

#[test]
fn a_site_and_a_primary_take_the_same_credentials_as_a_worker() {
    let folder = folder();
    let here = folder.path();
    fs::write(here.join("key"), [b'k'; 32]).unwrap();
    run(here, "flexlog cert init --dir certs");
    run(here, "flexlog cert issue root other --dir certs");
    run(here, "flexlog cert issue client --dir certs");
    let log = Running::start(here, &format!("{UP} --certs certs")).unwrap();
    let cluster = format!("--cluster {}", log.address);
    run(here, &format!("flexlog-cache-site init {cluster} --certs certs"));
    let site = format!("flexlog-cache-site up --listen 127.0.0.1:0 --key key {cluster}");
    let primary = format!("flexlog-edge primary --listen 127.0.0.1:0 {cluster}");
    let starts = |line: String| drop(Running::start(here, &line).unwrap().stop(Signal::TERM));
    starts(format!("{site} --certs certs --as other"));
    starts(format!("{primary} --log-certs certs --log-as other"));
    let error = Running::start(here, &format!("{primary} --certs certs --as other")).err().unwrap();
    assert!(error.contains("give --log-certs"), "{error}");

    run(here, &format!("flexlog rights enable --out admin {cluster} --certs certs"));
    let token = fs::read_to_string(here.join("admin")).unwrap();
    starts(format!("{site} --ca certs/ca.pem --token {token}"));
    starts(format!("FLEXLOG_CERTS=missing {site} --ca certs/ca.pem --token-file admin"));
    starts(format!("{primary} --ca certs/ca.pem --token wrong --token-file admin"));
}

#[test]
fn the_layers_serve_health_and_metrics() {
    let folder = folder();
    let here = folder.path();
    let (_log, [worker, site, edge]) = layers(here);
    let worker = Running::start(here, &worker).unwrap();
    assert!(worker.ask("GET /health", "").ends_with(r#"{"ok":true}"#));
    assert!(worker.ask("PUT /health", "").contains("functions are called by POST"));
    for (line, metric) in [(site, "flexlog_cache_serving 1"), (edge, "text/plain; version=0.0.4")] {
        let address = format!("127.0.0.1:{}", free_port());
        let _server = Running::start(here, &format!("{line} --metrics {address}")).unwrap();
        let get = |path: &str| ask(TcpStream::connect(&address).unwrap(), &format!("GET {path}"), "");
        assert!(get("/health").starts_with("HTTP/1.1 200"), "{line}");
        until("/ready succeeds", || get("/ready").starts_with("HTTP/1.1 200"));
        assert!(get("/metrics").contains(metric), "{line}");
    }
}

#[test]
fn the_layers_serve_tls_and_reload_their_certificate() {
    let Some(curl) = require("curl", "curl") else { return };
    let folder = folder();
    let here = folder.path();
    let (_log, layers) = layers(here);
    for ca in ["old", "new"] {
        run(here, &format!("flexlog cert init --dir {ca}"));
        run(here, &format!("flexlog cert issue web --host 127.0.0.1 --dir {ca}"));
    }
    let install = |ca: &str| {
        for file in ["web.pem", "web.key"] {
            fs::copy(here.join(ca).join(file), here.join(file)).unwrap();
        }
    };
    for line in layers {
        install("old");
        let server = Running::start(here, &format!("{line} --tls-cert web.pem --tls-key web.key")).unwrap();
        let is_trusted_by = |ca: &str| {
            let mut request = Command::new(&curl);
            request.args(["-q", "--noproxy", "*", "--cacert"]).arg(here.join(ca).join("ca.pem"));
            request.arg(format!("https://{}/a", server.address)).output().unwrap().status.success()
        };
        assert!(is_trusted_by("old") && !is_trusted_by("new"), "{line}");
        install("new");
        until("the new certificate is served", || is_trusted_by("new"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_worker_serves_a_deployment() {
    let Some(store) = valkey::server() else { return };
    let here = store.folder.path();
    let log = Running::start(here, UP).unwrap();
    let serve = format!("{SERVE} --store {} --cluster {}", valkey::address(here), log.address);
    let [first, second] = [(); 2].map(|()| Running::start(here, &serve).unwrap());
    let handler = Mock::start(true).await;
    run(here, &format!("flexlog-functions --worker {} deploy {}", first.address, handler.url()));
    first.stop(Signal::TERM);
    let later = Running::start(here, &serve).unwrap();
    for worker in [&second, &later] {
        until("it serves the function", || worker.ask("GET /openapi.json", "").contains("\"/run\""));
        let response = crate::support::ask(&worker.address, "POST /run", &[], b"[]");
        assert_eq!(response, Some((200, r#"["mock",[]]"#.to_owned())));
    }
    run(here, &format!("flexlog-functions --worker {} undeploy 1", later.address));
    until("no worker serves it", || !second.ask("GET /openapi.json", "").contains("\"/run\""));
}

#[test]
fn a_worker_waits_for_its_log_and_its_store() {
    let folder = tempfile::tempdir().unwrap();
    let here = folder.path();
    let address = format!("127.0.0.1:{}", free_port());
    let mut worker = Process::launch(command(here, &format!("{SERVE} --cluster {address}")));
    assert!(worker.logs(|line| line.contains("waiting for the log")));
    let _log = Running::start(here, &UP.replace("127.0.0.1:0", &address)).unwrap();
    worker.wait_until_ready();
    for scheme in ["redis"].into_iter().chain(cfg!(feature = "postgres").then_some("postgresql")) {
        let line = format!("{SERVE} --cluster {address} --store {scheme}://ann@127.0.0.1:{}", free_port());
        let mut worker = Process::launch(command(here, &line));
        assert!(worker.logs(|line| line.contains("waiting for the store")), "{scheme}");
        assert_eq!(worker.end(Signal::TERM).0.code(), Some(0));
    }
}
