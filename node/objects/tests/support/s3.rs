//! A real S3 server for tests: MinIO on a free port of loopback, with one bucket, and credentials that it checks.
//!
//! Tests of other crates include this file by `#[path]`; it needs `flexlog-objects` and `tempfile`.

#![allow(
    dead_code,
    clippy::unwrap_used,
    clippy::print_stderr,
    reason = "each test uses a part, and helpers of tests are tests"
)]

use std::fs::{self, File};
use std::net::TcpListener;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use flexlog_objects::{Credentials, Location, Objects, Settings};
use tempfile::TempDir;

pub const BUCKET: &str = "flexlog";
pub const KEY_ID: &str = "flexlog-test";
pub const SECRET: &str = "only-for-this-test";
const REGION: &str = "us-east-1";

/// The server. It is killed when this is dropped.
pub struct S3Server {
    folder: TempDir,
    port: u16,
    child: Option<Child>,
}

impl S3Server {
    /// Starts one and waits until it serves. `None`, and a line that says so, where `minio` is not installed.
    pub fn start() -> Option<Self> {
        if let Err(error) = minio().arg("--version").output() {
            let why = format!("SKIPPED: no minio ({error}): install conda-forge's minio-server, as .ci/run does");
            assert!(std::env::var("FLEXLOG_REQUIRE_ALL").as_deref() != Ok("1"), "{why}");
            eprintln!("{why}");
            return None;
        }
        let folder = tempfile::tempdir().unwrap();
        // MinIO takes a folder for a bucket.
        fs::create_dir_all(folder.path().join("data").join(BUCKET)).unwrap();
        let mut server = Self { folder, port: free_port(), child: None };
        server.resume();
        Some(server)
    }

    /// Kills the server. Its objects stay.
    pub fn stop(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// Starts a stopped server again, at the same address, and waits until it serves.
    pub fn resume(&mut self) {
        self.stop();
        let (folder, address) = (self.folder.path(), format!("127.0.0.1:{}", self.port));
        let log = File::create(folder.join("log")).unwrap();
        let mut command = minio();
        command.args(["server", "--quiet", "--address", &address]).arg(folder.join("data")).env("HOME", folder);
        self.child = Some(command.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap());
        // The pause between two attempts sets the pace.
        let asked = Objects::open_with(&self.location(""), &Settings { attempts: 2, ..self.settings() }).unwrap();
        let deadline = Instant::now() + Duration::from_secs(60);
        while let Err(error) = asked.list("none") {
            let runs = self.child.as_mut().unwrap().try_wait().unwrap().is_none();
            let log = fs::read_to_string(self.folder.path().join("log")).unwrap();
            assert!(runs && Instant::now() < deadline, "minio does not serve: {error}\n{log}");
        }
    }

    /// `s3://flexlog/PREFIX`.
    pub fn address(&self, prefix: &str) -> String {
        format!("s3://{BUCKET}/{prefix}")
    }

    pub fn location(&self, prefix: &str) -> Location {
        Location::parse(&self.address(prefix)).unwrap()
    }

    pub fn endpoint(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    pub fn settings(&self) -> Settings {
        let credentials = Credentials { key_id: KEY_ID.to_owned(), secret: SECRET.to_owned(), session_token: None };
        let (region, endpoint) = (REGION.to_owned(), Some(self.endpoint()));
        Settings { credentials: Some(credentials), region, endpoint, ..Settings::default() }
    }

    pub fn objects(&self, prefix: &str) -> Objects {
        Objects::open_with(&self.location(prefix), &self.settings()).unwrap()
    }

    /// For `Command::envs`: every variable that `Settings::from_env` would prefer, so that a process reaches this server alone.
    pub fn env(&self) -> Vec<(&'static str, String)> {
        vec![
            ("AWS_ACCESS_KEY_ID", KEY_ID.to_owned()),
            ("AWS_SECRET_ACCESS_KEY", SECRET.to_owned()),
            ("AWS_SESSION_TOKEN", String::new()),
            ("AWS_REGION", REGION.to_owned()),
            ("AWS_ENDPOINT_URL", self.endpoint()),
            ("AWS_ENDPOINT_URL_S3", self.endpoint()),
        ]
    }
}

impl Drop for S3Server {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Below the ports that the system hands out, so that none takes it while the server is stopped; and above those of node's tests.
fn free_port() -> u16 {
    const COUNT: u32 = 768;
    static GIVEN: AtomicU32 = AtomicU32::new(0);
    let place = || std::process::id().wrapping_mul(31).wrapping_add(GIVEN.fetch_add(1, Ordering::Relaxed));
    let mut ports = (0..COUNT).map(|_| (32_000 + place() % COUNT) as u16);
    ports.find(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok()).unwrap()
}

/// Without its web page, and without asking its makers for updates or telling them anything.
fn minio() -> Command {
    let mut command = Command::new("minio");
    command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path))).stdin(Stdio::null());
    command.envs([("MINIO_BROWSER", "off"), ("MINIO_UPDATE", "off"), ("MINIO_CALLHOME_ENABLE", "off")]);
    // `CI` has it reserve little memory, and take a folder on the system's disk.
    command.envs([("MINIO_ROOT_USER", KEY_ID), ("MINIO_ROOT_PASSWORD", SECRET), ("MINIO_CI_CD", "on")]);
    command
}
