//! PostgreSQL and Valkey or Redis servers. Each has its own folder, and listens only on a Unix socket in it.

use std::fs;
use std::os::unix::fs::chown;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::geteuid;
use tempfile::TempDir;

use crate::process::{Process, Signal};
use crate::{memory_folder, outcome, skipped, tool, until};

/// The user `nobody`. PostgreSQL refuses to run as root.
const NOBODY: u32 = 65534;

#[derive(Clone, Copy)]
enum Kind {
    Postgres,
    Redis,
}

/// A running database server. It is shut down when dropped.
pub struct Database {
    /// The server process.
    pub process: Process,
    kind: Kind,
    folder: TempDir,
}

impl Database {
    /// Starts PostgreSQL. Reports the test as skipped if it is not installed.
    pub fn postgres() -> Option<Self> {
        if postgres_program("initdb").is_none() || postgres_program("postgres").is_none() {
            skipped("PostgreSQL is not installed: apt-get install postgresql");
            return None;
        }
        let folder = memory_folder();
        if geteuid().is_root() {
            chown(folder.path(), Some(NOBODY), Some(NOBODY)).unwrap();
        }
        let mut initdb = postgres_command("initdb", folder.path());
        // LATIN1 lacks most characters, which shows that users' text does not depend on the database's encoding.
        initdb.args(["-U", "flexlog", "-A", "trust", "-E", "LATIN1", "--no-locale", "--no-sync"]);
        outcome(initdb, "").unwrap();
        Some(Self::start(Kind::Postgres, folder))
    }

    /// Starts Valkey or Redis, syncing every write. Reports the test as skipped if neither is installed.
    pub fn redis() -> Option<Self> {
        if redis_program().is_none() {
            skipped("neither Valkey nor Redis is installed: apt-get install redis-server");
            return None;
        }
        Some(Self::start(Kind::Redis, memory_folder()))
    }

    fn start(kind: Kind, folder: TempDir) -> Self {
        Self { process: serve(kind, folder.path(), &[]), kind, folder }
    }

    /// The folder with its data and its socket.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// The connection string. PostgreSQL's includes the password `secret`, so that tests can check that no error shows it.
    pub fn address(&self) -> String {
        let folder = self.folder().display();
        match self.kind {
            Kind::Postgres => format!("host={folder} user=flexlog password=secret dbname=postgres"),
            Kind::Redis => format!("redis+unix://{folder}/socket"),
        }
    }

    /// Shuts the server down cleanly, unless it was killed.
    pub fn stop(&mut self) {
        self.process.stop(Signal::INT);
    }

    /// Starts a stopped or killed server with further settings, each `name=value`.
    pub fn start_again(&mut self, settings: &[&str]) {
        self.process = serve(self.kind, self.folder.path(), settings);
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Starts a server, and waits until it is ready. Retries, since the children of a killed server may still hold its files.
fn serve(kind: Kind, folder: &Path, settings: &[&str]) -> Process {
    let is_ready = |line: &str| line.to_lowercase().contains("ready to accept connections");
    until("the database starts", || {
        let process = Process::launch(server_command(kind, folder, settings));
        let started = match kind {
            Kind::Postgres => process.logs(is_ready),
            Kind::Redis => process.prints(is_ready),
        };
        if started { Ok(process) } else { Err(process.output() + &process.log()) }
    })
}

fn server_command(kind: Kind, folder: &Path, settings: &[&str]) -> Command {
    match kind {
        Kind::Postgres => {
            let mut command = postgres_command("postgres", folder);
            command.arg("-k").arg(folder).args(["-c", "listen_addresses="]);
            command.args(settings.iter().flat_map(|setting| ["-c", setting]));
            command
        }
        Kind::Redis => {
            let mut command = Command::new(redis_program().unwrap());
            command.current_dir(folder).args(["--port", "0", "--unixsocket"]).arg(folder.join("socket"));
            command.args(["--appendonly", "yes", "--appendfsync", "always"]);
            for setting in settings {
                let (name, value) = setting.split_once('=').unwrap();
                command.args([&format!("--{name}"), value]);
            }
            command
        }
    }
}

fn redis_program() -> Option<PathBuf> {
    tool("valkey-server").or_else(|| tool("redis-server"))
}

/// Debian installs the server's programs outside of `PATH`.
fn postgres_program(name: &str) -> Option<PathBuf> {
    let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    tool(name).or_else(|| versions.map(|version| version.path().join("bin").join(name)).find(|path| path.is_file()))
}

fn postgres_command(name: &str, folder: &Path) -> Command {
    let mut command = Command::new(postgres_program(name).unwrap());
    if geteuid().is_root() {
        command.uid(NOBODY).gid(NOBODY);
    }
    command.current_dir(folder).env("LC_ALL", "C").arg("-D").arg(folder.join("data"));
    command
}
