//! A real S3 server: MinIO on a free loopback port, with one bucket and checked credentials.

mod minimal;

use std::fs;
use std::process::Command;

use flexlog_objects::{Credentials, Location, Objects, Settings};
use tempfile::TempDir;

use crate::process::Process;
use crate::{free_port, skipped, tool, until};
pub use minimal::MinimalS3;

/// The name of the bucket.
pub const BUCKET: &str = "flexlog";
/// The access key id.
pub const KEY_ID: &str = "flexlog-test";
/// The secret access key.
pub const SECRET: &str = "only-for-this-test";
const REGION: &str = "us-east-1";

/// A running server. It is killed when dropped.
pub struct S3Server {
    folder: TempDir,
    port: u16,
    process: Option<Process>,
}

impl S3Server {
    /// Starts a server, and waits until it serves. Reports the test as skipped if `minio` is not installed.
    pub fn start() -> Option<Self> {
        if tool("minio").is_none() {
            skipped("`minio` is not installed: install conda-forge's minio-server, as ci/tools does");
            return None;
        }
        let folder = tempfile::tempdir().unwrap();
        // MinIO treats each folder as a bucket.
        fs::create_dir_all(folder.path().join("data").join(BUCKET)).unwrap();
        let mut server = Self { folder, port: free_port(), process: None };
        server.resume();
        Some(server)
    }

    /// Kills the server. Its objects stay.
    pub fn stop(&mut self) {
        self.process = None;
    }

    /// Starts a stopped server again, at the same address, and waits until it serves.
    pub fn resume(&mut self) {
        self.stop();
        let (folder, address) = (self.folder.path(), format!("127.0.0.1:{}", self.port));
        let mut command = minio();
        command.args(["server", "--quiet", "--address", &address]).arg(folder.join("data")).env("HOME", folder);
        let mut process = Process::launch(command);
        let client = Objects::open_with(&self.location(""), &Settings { attempts: 2, ..self.settings() }).unwrap();
        until("minio serves", || {
            assert!(process.is_running(), "minio has exited: {}", process.output());
            client.list("none")
        });
        self.process = Some(process);
    }

    /// `s3://flexlog/PREFIX`.
    pub fn address(&self, prefix: &str) -> String {
        format!("s3://{BUCKET}/{prefix}")
    }

    /// The location of a prefix in the bucket.
    pub fn location(&self, prefix: &str) -> Location {
        Location::parse(&self.address(prefix)).unwrap()
    }

    /// The URL of the server.
    pub fn endpoint(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    /// The settings and credentials for this server.
    pub fn settings(&self) -> Settings {
        let credentials = Credentials { key_id: KEY_ID.to_owned(), secret: SECRET.to_owned(), session_token: None };
        let (region, endpoint) = (REGION.to_owned(), Some(self.endpoint()));
        Settings { credentials: Some(credentials), region, endpoint, ..Settings::default() }
    }

    /// Opens a prefix of the bucket.
    pub fn objects(&self, prefix: &str) -> Objects {
        Objects::open_with(&self.location(prefix), &self.settings()).unwrap()
    }

    /// For `Command::envs`: overrides every variable that `Settings::from_env` reads, so that a process reaches only
    /// this server.
    pub fn env(&self) -> Vec<(&'static str, String)> {
        env(&self.endpoint())
    }
}

fn env(endpoint: &str) -> Vec<(&'static str, String)> {
    vec![
        ("AWS_ACCESS_KEY_ID", KEY_ID.to_owned()),
        ("AWS_SECRET_ACCESS_KEY", SECRET.to_owned()),
        ("AWS_SESSION_TOKEN", String::new()),
        ("AWS_REGION", REGION.to_owned()),
        ("AWS_ENDPOINT_URL", endpoint.to_owned()),
        ("AWS_ENDPOINT_URL_S3", endpoint.to_owned()),
        ("no_proxy", "*".to_owned()),
    ]
}

/// The command, with its web console, update checks and telemetry turned off.
fn minio() -> Command {
    let mut command = Command::new("minio");
    command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
    command.envs([("MINIO_BROWSER", "off"), ("MINIO_UPDATE", "off"), ("MINIO_CALLHOME_ENABLE", "off")]);
    // `MINIO_CI_CD` makes it reserve little memory and accept a folder on the system disk.
    command.envs([("MINIO_ROOT_USER", KEY_ID), ("MINIO_ROOT_PASSWORD", SECRET), ("MINIO_CI_CD", "on")]);
    command
}
