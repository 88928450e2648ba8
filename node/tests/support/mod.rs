//! What the whole-binary tests share: a server process, commands, folders on tmpfs and on disk, seeded lines.

#![allow(dead_code, reason = "each test file uses its own part")]

pub mod cluster;
#[cfg(feature = "quic")]
pub mod fleet;
#[cfg(feature = "quic")]
pub mod history;
#[cfg(feature = "quic")]
pub mod load;
pub mod net;
pub mod process;
pub mod release;

use std::fmt::Write as _;
use std::fs;
use std::io::Write;
use std::net::{TcpListener, UdpSocket};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};

use flexlog_storage_pm::device::SplitMix;
use flexlog_storage_pm::inspect;
use rustix::process::{Signal, kill_process};
use tempfile::TempDir;

use self::process::{Ended, Process};

pub const BINARY: &str = env!("CARGO_BIN_EXE_flexlog");

/// What a test needs is not there: said loudly, and a failure where everything must be there.
pub fn skipped(what: &str) {
    assert!(std::env::var_os("FLEXLOG_REQUIRE_ALL").is_none(), "{what}, and FLEXLOG_REQUIRE_ALL is set");
    eprintln!("SKIPPED: {what}");
}

/// How often something is repeated: `all` times under `FLEXLOG_EXHAUSTIVE=1`, else a tenth of that.
pub fn rounds(all: usize) -> usize {
    if std::env::var_os("FLEXLOG_EXHAUSTIVE").is_some() { all } else { all / 10 }
}

/// Where a test's folders are.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum On {
    Tmpfs,
    Disk,
}

/// A folder that goes with the test; `None` where the machine has no such file system.
pub fn folder(on: On) -> Option<TempDir> {
    let made = match on {
        On::Tmpfs => tempfile::Builder::new().prefix("flexlog-test-").tempdir_in("/dev/shm"),
        On::Disk => tempfile::Builder::new().prefix("flexlog-test-").tempdir_in(env!("CARGO_TARGET_TMPDIR")),
    };
    match made {
        Ok(folder) => Some(folder),
        Err(error) => {
            skipped(&format!("no folder on {on:?}: {error}"));
            None
        }
    }
}

/// What a replica's log loses while no process has its folder open.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Lost {
    /// So many of its last entries, staged records among them.
    Entries(usize),
    /// Its newest segment.
    Segment,
}

/// Bytes of a segment of a replica's area, and where the entries of its log are: in the area, and in their segments.
fn log_of(folder: &Path) -> (u64, Vec<(u64, u64)>) {
    let report = inspect::inspect(folder, None).unwrap();
    let segment_bytes = report.identity.as_ref().unwrap().segment_bytes;
    let mut entries = Vec::new();
    let mut note = |line: &inspect::EntryLine| {
        entries.push((line.offset, u64::from(line.at)));
        true
    };
    inspect::entries(folder, &report, &mut note).unwrap();
    (segment_bytes, entries)
}

/// The replica's log is damaged in the middle, in more than a record: its store does not open.
pub fn damage_log(folder: &Path) {
    let (_, entries) = log_of(folder);
    let area = fs::File::options().write(true).open(folder.join("area")).unwrap();
    area.write_all_at(&[0xa5; 16], entries[entries.len() / 2].0).unwrap();
}

/// The end of a replica's log is gone: zeros stand in its place.
pub fn lose_end(folder: &Path, lost: Lost) {
    let (segment_bytes, entries) = log_of(folder);
    let first = match lost {
        Lost::Entries(count) => entries.len().checked_sub(count).unwrap(),
        Lost::Segment => entries.iter().rposition(|(_, at)| *at == 0).unwrap(),
    };
    let area = fs::File::options().write(true).open(folder.join("area")).unwrap();
    let behind = entries.iter().enumerate().skip(first).filter(|(nth, (_, at))| *nth == first || *at == 0);
    for (_, (offset, at)) in behind {
        area.write_all_at(&vec![0; (segment_bytes - at) as usize], *offset).unwrap();
    }
}

/// A running `flexlog up`.
pub struct Server {
    process: Process,
    pub address: String,
}

impl Server {
    pub fn start(folder: &Path) -> Self {
        Self::start_at(folder, "127.0.0.1:0", &[])
    }

    pub fn start_at(folder: &Path, listen: &str, more: &[&str]) -> Self {
        let mut command = Command::new(BINARY);
        command.args(["up", "--listen", listen, "--dir"]).arg(folder).args(more);
        Self::spawn(command).unwrap_or_else(|(status, errors)| panic!("`up` ended with {status}: {errors}"))
    }

    /// Starts `command`, which must be an `up`, and waits until it is ready; else gives how it ended and what it said.
    ///
    /// It has one shard on any machine, unless the command gives `--shards`, or sets or removes the variable.
    pub fn spawn(mut command: Command) -> Result<Self, Ended> {
        if command.get_envs().all(|(name, _)| name != "FLEXLOG_SHARDS") {
            command.env("FLEXLOG_SHARDS", "1");
        }
        let process = Process::spawn(command, 1)?;
        let address = process.said.trim_end().strip_prefix("ready ").unwrap().to_owned();
        Ok(Self { process, address })
    }

    pub fn pid(&self) -> u32 {
        self.process.id()
    }

    /// `kill -9`.
    pub fn kill(self) {
        drop(self);
    }

    /// SIGTERM; gives how it ended.
    pub fn terminate(mut self) -> Ended {
        self.process.end(Signal::TERM)
    }

    /// Waits until it ends by itself; gives how it did.
    pub fn wait(mut self) -> Ended {
        self.process.wait()
    }

    /// As [`Server::terminate`] for a server that a tracer started: the tracer ends with it.
    pub fn terminate_child(self) -> Ended {
        kill_process(self.process.children()[0], Signal::TERM).unwrap();
        self.wait()
    }

    pub fn is_running(&mut self) -> bool {
        self.process.is_running()
    }

    /// A command for this cluster.
    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(BINARY);
        command.args(args).args(["--cluster", &self.address]);
        command
    }

    /// Runs a command to its end, which must be a good one.
    pub fn run(&self, args: &[&str]) -> String {
        String::from_utf8(self.run_with(args, b"").stdout).unwrap()
    }

    /// Runs a command over this input to its end, which must be a good one.
    pub fn run_with(&self, args: &[&str], input: &[u8]) -> Output {
        let output = run(self.command(args), input);
        assert!(output.status.success(), "{args:?}: {} {}", output.status, text(&output.stderr));
        output
    }

    /// Runs a command that must fail with `code`; gives what it says.
    pub fn fails(&self, args: &[&str], input: &[u8], code: i32) -> String {
        let output = run(self.command(args), input);
        assert_eq!(output.status.code(), Some(code), "{args:?}: {}", text(&output.stderr));
        text(&output.stderr)
    }
}

pub fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Runs a command over this input to its end.
pub fn run(mut command: Command, input: &[u8]) -> Output {
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut stdin = child.stdin.take().unwrap();
    let input = input.to_vec();
    // A command that fails does not read its input to the end.
    let writer = std::thread::spawn(move || {
        let _ = stdin.write_all(&input);
    });
    let output = child.wait_with_output().unwrap();
    writer.join().unwrap();
    output
}

/// A loopback port that is free for TCP and UDP, and below the ephemeral range: the system hands out ports from 32768
/// on, also between this check and the server's start.
pub fn free_port() -> u16 {
    const FIRST: u32 = 10_000;
    const COUNT: u32 = 22_000;
    // Each once in a process, and processes begin at places of their own.
    static GIVEN: AtomicU32 = AtomicU32::new(0);
    let free =
        |port: u16| TcpListener::bind(("127.0.0.1", port)).is_ok() && UdpSocket::bind(("127.0.0.1", port)).is_ok();
    (0..COUNT)
        .map(|_| std::process::id().wrapping_mul(257).wrapping_add(GIVEN.fetch_add(1, Ordering::Relaxed)))
        .map(|place| (FIRST + place % COUNT) as u16)
        .find(|port| free(*port))
        .unwrap()
}

/// So many addresses of loopback, each with a [`free_port`] of its own.
pub fn free_addresses(count: usize) -> Vec<String> {
    (0..count).map(|_| format!("127.0.0.1:{}", free_port())).collect()
}

/// A seeded generator: the same lines for the same seed, everywhere.
pub struct Seeded(SplitMix);

impl Seeded {
    pub fn new(seed: u64) -> Self {
        Self(SplitMix(seed))
    }

    pub fn draw(&mut self) -> u64 {
        self.0.draw()
    }

    pub fn below(&mut self, n: u64) -> u64 {
        self.draw() % n
    }
}

/// `epoch.counter` of each line.
pub fn numbers(output: &str) -> Vec<(u32, u32)> {
    output
        .lines()
        .map(|line| {
            let (epoch, counter) = line.split_once('.').unwrap_or_else(|| panic!("'{line}' is no number"));
            (epoch.parse().unwrap(), counter.parse().unwrap())
        })
        .collect()
}

/// Asserts that the numbers are those from `first` on in one epoch.
pub fn assert_contiguous(numbers: &[(u32, u32)], first: u32) {
    for (i, number) in numbers.iter().enumerate() {
        assert_eq!(*number, (numbers[0].0, first + i as u32), "place {i}");
    }
}

/// The fields of one JSON object a line that a test asks for, as strings.
pub fn json_lines(output: &str) -> Vec<serde_json::Value> {
    output.lines().map(|line| serde_json::from_str(line).unwrap_or_else(|e| panic!("{e} in {line}"))).collect()
}

/// Where `name` is found on this machine's path.
pub fn tool(name: &str) -> Option<PathBuf> {
    std::env::split_paths(&std::env::var_os("PATH")?).map(|folder| folder.join(name)).find(|path| path.is_file())
}

/// Where cargo puts examples; it builds them for `cargo test`, and this does for a run of one test alone.
pub fn example(name: &str) -> PathBuf {
    let path = PathBuf::from(BINARY).with_file_name("examples").join(name);
    if !path.exists() {
        let mut build = Command::new(env!("CARGO"));
        let built = build.args(["build", "-p", "flexlog-client", "--example", name]).status().unwrap();
        assert!(built.success() && path.exists(), "no example {name} at {}", path.display());
    }
    path
}

/// Bytes as hex, for names that cannot collide.
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    })
}

/// Heavy tests of one file take turns: the machine has two cores.
pub static TURN: Mutex<()> = Mutex::new(());

pub fn turn() -> std::sync::MutexGuard<'static, ()> {
    TURN.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

pub fn copy_folder(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        match entry.file_type().unwrap().is_dir() {
            true => copy_folder(&entry.path(), &target),
            false => {
                fs::copy(entry.path(), target).unwrap();
            }
        }
    }
}
