//! A process that serves: started, awaited until it says that it is ready, and ended.

use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::thread::JoinHandle;

use rustix::process::{Pid, Signal, kill_process};

/// How a process ended, and what it said on standard error.
pub type Ended = (ExitStatus, String);

/// A process that is ready. It is killed when this is dropped.
pub struct Process {
    child: Child,
    /// Its first lines on standard output.
    pub said: String,
    /// `None` once it has ended.
    errors: Option<JoinHandle<String>>,
}

impl Process {
    /// Starts `command`, and waits for so many `lines`, which begin with "ready"; else for its end.
    pub fn spawn(mut command: Command, lines: usize) -> Result<Self, Ended> {
        let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let (mut stdout, mut stderr) = (BufReader::new(child.stdout.take().unwrap()), child.stderr.take().unwrap());
        let errors = std::thread::spawn(move || {
            let mut text = String::new();
            let _ = stderr.read_to_string(&mut text);
            text
        });
        let mut process = Self { child, said: String::new(), errors: Some(errors) };
        for _ in 0..lines {
            if stdout.read_line(&mut process.said).unwrap() == 0 || !process.said.starts_with("ready") {
                return Err(process.wait());
            }
        }
        // The rest is human-readable output; it must be drained, or the process blocks.
        std::thread::spawn(move || std::io::copy(&mut stdout, &mut std::io::sink()));
        Ok(process)
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// The processes that it has started.
    pub fn children(&self) -> Vec<Pid> {
        let id = self.id();
        let children = fs::read_to_string(format!("/proc/{id}/task/{id}/children")).unwrap();
        children.split_whitespace().map(|child| Pid::from_raw(child.parse().unwrap()).unwrap()).collect()
    }

    pub fn is_running(&mut self) -> bool {
        self.child.try_wait().unwrap().is_none()
    }

    /// Whether its end was awaited.
    pub fn has_ended(&self) -> bool {
        self.errors.is_none()
    }

    /// Sends `signal` unless it has ended by itself, and waits for its end.
    pub fn end(&mut self, signal: Signal) -> Ended {
        if self.is_running() {
            kill_process(Pid::from_child(&self.child), signal).unwrap();
        }
        self.wait()
    }

    /// Waits for its end, and for that of all processes that share its standard error.
    pub fn wait(&mut self) -> Ended {
        let status = self.child.wait().unwrap();
        (status, self.errors.take().unwrap().join().unwrap())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
