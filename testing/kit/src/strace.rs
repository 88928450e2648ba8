//! Failures and delays of system calls, injected into a running process by strace.

use std::path::PathBuf;
use std::process::Command;

use crate::process::{Process, Signal};
use crate::{require, skipped};

/// strace cannot attach to a process while one of its threads is exiting, so it is tried this many times.
const ATTEMPTS: usize = 5;

/// An attached strace. The fault lasts until this is stopped or dropped.
pub struct Fault(Process);

impl Fault {
    /// Changes the system calls of process `pid` that refer to one of `paths`. `inject` has the syntax of strace's
    /// `-e inject=`. Reports the test as skipped if strace is missing or not allowed to attach.
    pub fn start(pid: u32, paths: &[PathBuf], inject: &str) -> Option<Self> {
        let strace = require("strace", "strace")?;
        let calls = inject.split(':').next().unwrap();
        let mut refusal = String::new();
        for _ in 0..ATTEMPTS {
            let mut command = Command::new(&strace);
            command.args(["-f", "-o", "/dev/null", "-e", &format!("trace={calls}"), "-e", &format!("inject={inject}")]);
            for path in paths {
                command.arg("-P").arg(path);
            }
            command.args(["-p", &pid.to_string()]);
            let process = Process::launch(command);
            if process.logs(|line| line.contains("attached")) {
                return Some(Self(process));
            }
            refusal = process.log();
        }
        skipped(&format!("no permission to trace a process: {refusal}"));
        None
    }

    /// Detaches strace. The traced process continues with its system calls unchanged.
    pub fn stop(mut self) {
        self.0.stop(Signal::INT);
    }
}
