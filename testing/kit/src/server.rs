//! A log server in one process, and client commands against it.

use std::path::Path;
use std::process::{Command, Output};

use rustix::process::kill_process;

use crate::process::{Ended, Process, Signal};
use crate::{binary, run, text};

/// A running `flexlog up`. It is killed when dropped.
pub struct Server {
    process: Process,
    /// The address that clients connect to.
    pub address: String,
}

impl Server {
    /// Starts a server with its data in `folder`, on any port.
    pub fn start(folder: &Path) -> Self {
        Self::start_at(folder, "127.0.0.1:0", &[])
    }

    /// Starts a server at this address, with further options.
    pub fn start_at(folder: &Path, listen: &str, options: &[&str]) -> Self {
        let mut command = Command::new(binary());
        command.args(["up", "--listen", listen, "--dir"]).arg(folder).args(options);
        Self::spawn(command).unwrap_or_else(|(status, errors)| panic!("`up` exited with {status}: {errors}"))
    }

    /// Starts `command`, and waits until it is ready. Returns its exit as the error if it refuses to start.
    ///
    /// It has one shard on any machine, unless the command passes `--shards`, or sets or removes `FLEXLOG_SHARDS`.
    pub fn spawn(mut command: Command) -> Result<Self, Ended> {
        if command.get_envs().all(|(name, _)| name != "FLEXLOG_SHARDS") {
            command.env("FLEXLOG_SHARDS", "1");
        }
        let process = Process::spawn(command, 1)?;
        Ok(Self { address: process.address().to_owned(), process })
    }

    /// The process id.
    pub fn pid(&self) -> u32 {
        self.process.id()
    }

    /// Sends SIGKILL, and waits for its exit.
    pub fn kill(self) {
        drop(self);
    }

    /// Sends SIGTERM, and waits for its exit.
    pub fn terminate(mut self) -> Ended {
        self.process.end(Signal::TERM)
    }

    /// Waits until it exits by itself.
    pub fn wait(mut self) -> Ended {
        self.process.wait()
    }

    /// Like [`Server::terminate`], for a server that is the child of a tracer. The tracer exits with it.
    pub fn terminate_child(self) -> Ended {
        kill_process(self.process.children()[0], Signal::TERM).unwrap();
        self.wait()
    }

    /// Whether it has not exited yet.
    pub fn is_running(&mut self) -> bool {
        self.process.is_running()
    }

    /// A client command for this server.
    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(binary());
        command.args(args).args(["--cluster", &self.address]);
        command
    }

    /// Runs a client command that must succeed, and returns its standard output.
    pub fn run(&self, args: &[&str]) -> String {
        String::from_utf8(self.run_with(args, b"").stdout).unwrap()
    }

    /// Runs a client command that must succeed, with this standard input.
    pub fn run_with(&self, args: &[&str], input: &[u8]) -> Output {
        let output = run(self.command(args), input);
        assert!(output.status.success(), "{args:?}: {} {}", output.status, text(&output.stderr));
        output
    }

    /// Runs a client command that must exit with `code`, and returns its standard error.
    pub fn fails(&self, args: &[&str], input: &[u8], code: i32) -> String {
        let output = run(self.command(args), input);
        assert_eq!(output.status.code(), Some(code), "{args:?}: {}", text(&output.stderr));
        text(&output.stderr)
    }
}
