//! A log, processes on it, and a user.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::{Duration, Instant};

use flexlog_server::embedded::{Embedded, Options};
use flexlog_testkit::program;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::{NamedTempFile, TempDir};

pub const APPS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../bench/edge/apps.wasm");
pub const ANY: &str = "127.0.0.1:0";

/// The committed module, or one that was built anew.
pub fn hotel() -> String {
    let committed = concat!(env!("CARGO_MANIFEST_DIR"), "/../../examples/hotel/hotel.wasm");
    std::env::var("FLEXLOG_HOTEL").unwrap_or_else(|_| committed.to_owned())
}

fn command(args: &[&str]) -> Command {
    let mut command = Command::new(program("flexlog-edge"));
    command.args(args).env_clear().stdin(Stdio::null());
    command
}

/// What a command prints, or what it fails with.
pub fn run(args: &[&str]) -> Result<String, String> {
    let output = command(args).output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
}

#[track_caller]
pub fn until<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(found) = look() {
            return found;
        }
        assert!(start.elapsed() < Duration::from_secs(90), "never: {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

pub struct Process {
    child: Child,
    /// What it has printed up to `ready`.
    lines: Vec<String>,
    log: NamedTempFile,
}

impl Process {
    pub fn start(args: &[&str]) -> Self {
        Self::of(command(args))
    }

    pub fn of(mut command: Command) -> Self {
        let log = NamedTempFile::new().unwrap();
        let mut child = command.stdout(Stdio::piped()).stderr(log.reopen().unwrap()).spawn().unwrap();
        let mut printed = BufReader::new(child.stdout.take().unwrap()).lines();
        let mut process = Self { child, lines: Vec::new(), log };
        while !process.lines.last().is_some_and(|line| line.starts_with("ready ")) {
            process.lines.push(printed.next().unwrap_or_else(|| panic!("{command:?} has ended")).unwrap());
        }
        process
    }

    pub fn printed(&self, word: &str) -> &str {
        self.lines.iter().find_map(|line| line.strip_prefix(word)).unwrap().trim()
    }

    pub fn address(&self) -> &str {
        self.printed("ready")
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(self.log.path()).unwrap()
    }

    /// The sum of the series that have this in their names or labels.
    pub fn metric(&self, part: &str) -> f64 {
        let page = request(self.printed("metrics"), "GET /metrics", "", b"").unwrap().body;
        let series = page.lines().filter(|line| !line.starts_with('#') && line.contains(part));
        series.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()).sum()
    }

    /// Neither it nor a thread of it has ended by itself.
    #[track_caller]
    pub fn assert_runs(&mut self) {
        assert!(self.child.try_wait().unwrap().is_none() && !self.log().contains("panicked at"), "it has ended");
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }

    pub fn post(&self, path: &str) -> Response {
        post(self.address(), path)
    }

    /// Calls a function until the edge's own run counts.
    pub fn warm(&self, path: &str) -> Response {
        warm(self.address(), path)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        _ = self.child.kill();
        _ = self.child.wait();
        if std::thread::panicking() {
            println!("--- {:?} said:\n{}", self.lines, self.log());
        }
    }
}

pub struct Rig {
    pub log: Option<Embedded>,
    pub address: String,
    pub folder: TempDir,
}

impl Rig {
    pub fn new() -> Self {
        // An address of its own, so that no other socket takes the port while the log is down.
        static NEXT: AtomicU8 = AtomicU8::new(10);
        let [high, low] = (std::process::id() as u16).to_be_bytes();
        let address = format!("127.{high}.{low}.{}:0", NEXT.fetch_add(1, Ordering::Relaxed));
        let mut rig = Self { log: None, address, folder: TempDir::new().unwrap() };
        rig.start_log();
        rig
    }

    pub fn start_log(&mut self) {
        let (listen, folder) = (Some(self.address.clone()), self.folder.path().join("log"));
        let log =
            Embedded::start(Options { listen, replicas: Some(1), shards: Some(1), ..Options::new(folder) }).unwrap();
        self.address = log.ready().address.unwrap().to_string();
        self.log = Some(log);
    }

    pub fn primary(&self, more: &[&str]) -> Process {
        self.primary_at(ANY, more)
    }

    pub fn primary_at(&self, address: &str, more: &[&str]) -> Process {
        Process::start(&[&["primary", "--log", &self.address, "--listen", address, "--metrics", ANY], more].concat())
    }

    pub fn file(&self, name: &str, bytes: &[u8]) -> PathBuf {
        let path = self.folder.path().join(name);
        std::fs::write(&path, bytes).unwrap();
        path
    }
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
    pub fn is(&self, status: u16, text: &str) {
        assert!(self.status == status && self.body.contains(text), "not {status} with '{text}': {self:?}");
    }
}

/// `None` without a whole response.
pub fn request(address: &str, line: &str, headers: &str, body: &[u8]) -> Option<Response> {
    let mut stream = TcpStream::connect(address).ok()?;
    stream.set_read_timeout(Some(Duration::from_secs(60))).ok()?;
    let head = format!(
        "{line} HTTP/1.1\r\nhost: edge\r\nconnection: close\r\ncontent-length: {}\r\n{headers}\r\n",
        body.len()
    );
    // A refusal may come before all is sent.
    _ = stream.write_all(&[head.as_bytes(), body].concat());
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
    until("a run of the edge counts", || Some(post(address, path)).filter(Response::is_speculative))
}
