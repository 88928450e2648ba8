//! A log, nodes on it, and an HTTP client.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU8, Ordering};

use flexlog_server::embedded::Embedded;
use flexlog_testkit::wait::PATIENCE;
pub use flexlog_testkit::wait::until;
use flexlog_testkit::{process, program};
use tempfile::TempDir;

pub const ANY: &str = "127.0.0.1:0";

/// The committed module, or a rebuilt one.
pub fn hotel() -> String {
    let committed = concat!(env!("CARGO_MANIFEST_DIR"), "/../../examples/hotel/hotel.wasm");
    std::env::var("FLEXLOG_HOTEL").unwrap_or_else(|_| committed.to_owned())
}

/// The committed module of the benchmarks, or a rebuilt one.
pub fn apps() -> String {
    let committed = concat!(env!("CARGO_MANIFEST_DIR"), "/../../bench/edge/apps.wasm");
    std::env::var("FLEXLOG_APPS").unwrap_or_else(|_| committed.to_owned())
}

pub fn command(args: &[&str]) -> Command {
    let mut command = Command::new(program("flexlog-edge"));
    command.args(args).env_clear().stdin(Stdio::null());
    command
}

/// A command's standard output, or its standard error if it fails.
pub fn run(args: &[&str]) -> Result<String, String> {
    let output = command(args).output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
}

/// A node, which is killed when this is dropped.
pub struct Process(process::Process);

impl Deref for Process {
    type Target = process::Process;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl DerefMut for Process {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

impl Process {
    pub fn start(args: &[&str]) -> Self {
        Self::of(command(args))
    }

    pub fn of(command: Command) -> Self {
        Self(process::Process::start(command))
    }

    /// Does not wait until it is ready.
    pub fn launch(args: &[&str]) -> Self {
        Self(process::Process::launch(command(args)))
    }

    pub fn printed_value(&self, word: &str) -> &str {
        self.announced(word)
    }

    /// The count of this event, summed over all domains.
    pub fn events(&self, event: &str) -> f64 {
        self.metric(&format!(r#"event="{event}""#))
    }

    /// Waits for a log line that contains `text`.
    #[track_caller]
    pub fn await_log(&self, text: &str) {
        assert!(self.logs(|line| line.contains(text)), "the process has exited without logging '{text}'");
    }

    /// Waits for the process to exit, and asserts that it succeeded.
    #[track_caller]
    pub fn assert_exits_cleanly(&mut self) {
        let (status, log) = self.wait();
        assert!(status.success(), "{status}: {log}");
    }

    /// The sum of the series that have this in their names or labels.
    pub fn metric(&self, part: &str) -> f64 {
        let page = request(self.printed_value("metrics"), "GET /metrics", "", b"").unwrap().body;
        let series = page.lines().filter(|line| !line.starts_with('#') && line.contains(part));
        series.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()).sum()
    }

    /// Asserts that the process has neither exited nor panicked.
    #[track_caller]
    pub fn assert_running(&mut self) {
        assert!(self.is_running() && !self.log().contains("panicked at"), "the process has exited or panicked");
    }

    pub fn post(&self, path: &str) -> Response {
        post(self.address(), path)
    }

    /// Calls a function until the edge's own run commits.
    pub fn warm(&self, path: &str) -> Response {
        warm(self.address(), path)
    }
}

pub struct Fixture {
    pub log: Option<Embedded>,
    pub address: String,
    pub folder: TempDir,
}

impl Fixture {
    pub fn new() -> Self {
        // An address of its own, so that no other socket takes the port while the log is down.
        static NEXT: AtomicU8 = AtomicU8::new(10);
        let [high, low] = (std::process::id() as u16).to_be_bytes();
        let address = format!("127.{high}.{low}.{}:0", NEXT.fetch_add(1, Ordering::Relaxed));
        let mut fixture = Self { log: None, address, folder: TempDir::new().unwrap() };
        fixture.start_log();
        fixture
    }

    pub fn start_log(&mut self) {
        let log = Embedded::builder(self.folder.path().join("log")).listen(&self.address).replicas(1).start().unwrap();
        self.address = log.ready().address.unwrap().to_string();
        self.log = Some(log);
    }

    pub fn primary(&self, more: &[&str]) -> Process {
        self.primary_at(ANY, more)
    }

    pub fn primary_at(&self, address: &str, more: &[&str]) -> Process {
        let mut primary = self.launch_primary(address, more);
        primary.wait_until_ready();
        primary
    }

    pub fn launch_primary(&self, address: &str, more: &[&str]) -> Process {
        Process::launch(
            &[&["primary", "--cluster", &self.address, "--listen", address, "--metrics", ANY], more].concat(),
        )
    }

    /// Starts `dev` with one edge, on a module in the rig's folder.
    pub fn dev(&self, file: &Path, more: &[&str]) -> Process {
        let folder = self.folder.path().join("dev");
        let addresses = ["--listen", ANY, "--primary", ANY, "--metrics", ANY];
        let own = ["dev", file.to_str().unwrap(), "--edges", "1", "--dir", folder.to_str().unwrap()];
        Process::start(&[&own[..], &addresses, more].concat())
    }

    /// Deploys [`greeter`] with this word.
    pub fn deploy_greeter(&self, primaries: &str, domain: &str, word: &str) -> String {
        deploy(primaries, domain, self.file(&format!("{word}.wasm"), &greeter(word, 0)), &[]).unwrap()
    }

    pub fn file(&self, name: &str, bytes: &[u8]) -> PathBuf {
        let path = self.folder.path().join(name);
        std::fs::write(&path, bytes).unwrap();
        path
    }
}

/// A module that compiles quickly, unless it has many `branches` in a function that is never called. `hello` replies
/// with `word`, `echo` with its input, and `open` with a CORS header.
pub fn greeter(word: &str, branches: usize) -> Vec<u8> {
    let reply = |headers: &[&str], body: &str| {
        let string = |text: &&str| [&(text.len() as u32).to_le_bytes(), text.as_bytes()].concat();
        let mut bytes = [200, headers.len() as u32].map(u32::to_le_bytes).concat();
        bytes.extend(headers.iter().chain([&body]).flat_map(string));
        (bytes.iter().map(|byte| format!("\\{byte:02x}")).collect::<String>(), bytes.len())
    };
    let (hello, hello_length) = reply(&[], word);
    let (open, open_length) = reply(&["access-control-allow-origin", "https://own.example"], "");
    let (echo, _) = reply(&[], "");
    let branch = "(if (i32.load (local.get 0)) (then (local.set 0 (i32.xor (local.get 0) (i32.load (i32.const 8))))))";
    let text = format!(
        r#"(module
            (import "edge1" "input" (func $input (result i32)))
            (import "edge1" "take" (func $take (param i32)))
            (import "edge1" "reply" (func $reply (param i32 i32)))
            (memory (export "memory") 8)
            (data (i32.const 0) "{hello}")
            (data (i32.const 200) "{open}")
            (data (i32.const 400) "{echo}")
            (func (export "edge1:hello") (call $reply (i32.const 0) (i32.const {hello_length})))
            (func (export "edge1:open") (call $reply (i32.const 200) (i32.const {open_length})))
            (func (export "edge1:echo")
                (i32.store (i32.const 408) (call $input))
                (call $take (i32.const 412))
                (call $reply (i32.const 400) (i32.add (i32.const 12) (i32.load (i32.const 408)))))
            (func (export "edge1:outside") (drop (i32.load (i32.const 100000000))))
            (func (export "unused") (param i32) (result i32) {} (local.get 0)))"#,
        branch.repeat(branches)
    );
    wat::parse_str(text).unwrap()
}

pub fn edge(primaries: &str, more: &[&str]) -> Process {
    Process::start(&[&["edge", "--primary", primaries, "--listen", ANY, "--metrics", ANY], more].concat())
}

pub fn deploy(primaries: &str, domain: &str, file: impl AsRef<Path>, more: &[&str]) -> Result<String, String> {
    run(&[&["deploy", domain, file.as_ref().to_str().unwrap(), "--primary", primaries], more].concat())
}

pub fn put_room(primaries: &str, room: &str, free: u32) {
    let (key, value) = (format!("room/{room}"), format!(r#"{{"free":{free},"codes":[]}}"#));
    run(&["put", "hotel", &key, &value, "--primary", primaries]).unwrap();
}

pub fn free_rooms(primaries: &str, room: &str) -> u64 {
    let value = run(&["get", "hotel", &format!("room/{room}"), "--primary", primaries]).unwrap();
    serde_json::from_str::<serde_json::Value>(&value).unwrap()["free"].as_u64().unwrap()
}

pub fn status(primary: &str) -> serde_json::Value {
    serde_json::from_str(&run(&["status", "--json", "--primary", primary]).unwrap()).unwrap()
}

#[derive(Debug, PartialEq, Eq)]
pub struct Response {
    pub status: u16,
    pub head: String,
    pub body: String,
}

impl Response {
    pub fn is_speculative(&self) -> bool {
        self.head.contains("flexlog-ran: edge")
    }

    #[track_caller]
    pub fn assert_matches(&self, status: u16, text: &str) {
        assert!(self.status == status && self.body.contains(text), "not {status} with '{text}': {self:?}");
    }
}

/// `None` if no response arrives.
pub fn request(address: &str, line: &str, headers: &str, body: &[u8]) -> Option<Response> {
    let host = if headers.contains("host:") { "" } else { "host: localhost\r\n" };
    let head = format!("{line} HTTP/1.1\r\n{host}connection: close\r\ncontent-length: {}\r\n{headers}\r\n", body.len());
    exchange(address, &[head.as_bytes(), body].concat())
}

/// Sends all bytes before it reads, as simple clients do. `None` if that fails, or no response arrives.
pub fn exchange(address: &str, request: &[u8]) -> Option<Response> {
    let mut stream = TcpStream::connect(address).ok()?;
    stream.set_read_timeout(Some(PATIENCE)).ok()?;
    stream.write_all(request).ok()?;
    let mut bytes = Vec::new();
    _ = stream.read_to_end(&mut bytes);
    let text = String::from_utf8_lossy(&bytes);
    let (head, body) = text.split_once("\r\n\r\n")?;
    Some(Response { status: head.get(9..12)?.parse().ok()?, head: head.to_owned(), body: body.to_owned() })
}

pub fn post(address: &str, path: &str) -> Response {
    request(address, &format!("POST {path}"), "", b"").unwrap()
}

pub fn warm(address: &str, path: &str) -> Response {
    until("the edge's own run commits", || Some(post(address, path)).filter(Response::is_speculative))
}
