//! Child processes that do not outlive their test: starting, watching, signalling and stopping them.

use std::fs;
use std::io::{self, BufRead, BufReader, Read};
use std::ops::{Deref, DerefMut};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
pub use rustix::process::{Pid, Signal};
use rustix::process::{WaitOptions, kill_process, waitpid};

use crate::text;
use crate::wait::poll;

/// The exit status of a process and its standard error.
pub type Ended = (ExitStatus, String);

/// The number of lines of standard error that a failing test shows for each process.
const LINES_SHOWN: usize = 100;
/// How often a wait with a limit checks for the exit.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A child that is killed when dropped. The caller chooses its streams; [`Process`] captures them.
pub struct Guard(Child);

impl Guard {
    /// Starts the command.
    #[track_caller]
    pub fn spawn(command: &mut Command) -> Self {
        match command.spawn() {
            Ok(child) => Self(child),
            Err(error) => panic!("cannot start {command:?}: {error}"),
        }
    }

    /// The process id.
    pub fn pid(&self) -> Pid {
        Pid::from_child(&self.0)
    }

    /// The processes that its main thread has started.
    pub fn children(&self) -> Vec<Pid> {
        let id = self.id();
        let children = fs::read_to_string(format!("/proc/{id}/task/{id}/children")).unwrap();
        children.split_whitespace().map(|child| Pid::from_raw(child.parse().unwrap()).unwrap()).collect()
    }

    /// Whether it has not exited yet.
    pub fn is_running(&mut self) -> bool {
        self.0.try_wait().unwrap().is_none()
    }

    /// Sends a signal. The process must not have been awaited.
    pub fn signal(&self, signal: Signal) {
        kill_process(self.pid(), signal).unwrap();
    }

    /// Sends SIGSTOP, and waits until all its threads have stopped.
    pub fn pause(&self) {
        self.signal(Signal::STOP);
        let (_, status) = waitpid(Some(self.pid()), WaitOptions::UNTRACED).unwrap().unwrap();
        assert!(status.stopped(), "{status:?}");
    }

    /// Sends a signal unless it has exited already, and waits for its exit.
    pub fn stop(&mut self, signal: Signal) -> ExitStatus {
        if self.is_running() {
            self.signal(signal);
        }
        self.0.wait().unwrap()
    }

    /// Sends SIGKILL, and waits for its exit.
    pub fn kill(&mut self) {
        self.stop(Signal::KILL);
    }
}

impl Deref for Guard {
    type Target = Child;

    fn deref(&self) -> &Child {
        &self.0
    }
}

impl DerefMut for Guard {
    fn deref_mut(&mut self) -> &mut Child {
        &mut self.0
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// One output stream of a process. A thread drains it, so that the process never blocks on a full pipe.
#[derive(Default)]
struct Capture {
    state: Mutex<Captured>,
    changed: Condvar,
}

#[derive(Default)]
struct Captured {
    /// With their line ends.
    lines: Vec<String>,
    is_closed: bool,
}

impl Capture {
    fn start(stream: Option<impl Read + Send + 'static>) -> Arc<Self> {
        let capture = Arc::new(Self::default());
        let Some(stream) = stream else {
            capture.state.lock().is_closed = true;
            return capture;
        };
        let shared = Arc::clone(&capture);
        std::thread::spawn(move || {
            let mut stream = BufReader::new(stream);
            let mut line = Vec::new();
            while stream.read_until(b'\n', &mut line).is_ok_and(|length| length > 0) {
                shared.state.lock().lines.push(text(&line));
                shared.changed.notify_all();
                line.clear();
            }
            shared.state.lock().is_closed = true;
            shared.changed.notify_all();
        });
        capture
    }

    /// Waits for the line with this index. `None` if the stream closes first.
    fn line(&self, index: usize) -> Option<String> {
        self.line_within(index, Duration::MAX)
    }

    fn line_within(&self, index: usize, limit: Duration) -> Option<String> {
        let mut state = self.state.lock();
        self.changed.wait_while_for(&mut state, |state| state.lines.len() <= index && !state.is_closed, limit);
        state.lines.get(index).cloned()
    }

    /// Waits for the first line that matches, and returns its index. `None` if the stream closes first.
    fn position(&self, matches: impl Fn(&str) -> bool) -> Option<usize> {
        (0..).map_while(|index| self.line(index)).position(|line| matches(&line))
    }

    fn text(&self) -> String {
        self.state.lock().lines.concat()
    }
}

/// A child whose output is captured. It is killed when dropped, and its standard error is shown if the test is failing.
pub struct Process {
    guard: Guard,
    command: String,
    stdout: Arc<Capture>,
    stderr: Arc<Capture>,
    /// The number of lines that [`Process::next_line`] has returned.
    lines_read: usize,
    /// The lines of standard output that were awaited at its start.
    pub announcement: String,
}

impl Process {
    /// Starts the command without waiting for it.
    #[track_caller]
    pub fn launch(mut command: Command) -> Self {
        match Self::try_launch(command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped())) {
            Ok(process) => process,
            Err(error) => panic!("cannot start {command:?}: {error}"),
        }
    }

    /// Starts the command with the streams that the caller chose, and captures the piped ones of its output.
    pub fn try_launch(command: &mut Command) -> io::Result<Self> {
        let mut guard = Guard(command.spawn()?);
        let stdout = Capture::start(guard.stdout.take());
        let stderr = Capture::start(guard.stderr.take());
        let words = [command.get_program()].into_iter().chain(command.get_args());
        let command = words.map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ");
        Ok(Self { guard, command, stdout, stderr, lines_read: 0, announcement: String::new() })
    }

    /// Waits for the next line of standard output that begins with `prefix`. Fails if the process exits, or prints
    /// nothing for `limit`.
    pub fn next_line(&mut self, prefix: &str, limit: Duration) -> io::Result<String> {
        while let Some(line) = self.stdout.line_within(self.lines_read, limit) {
            self.lines_read += 1;
            if line.starts_with(prefix) {
                return Ok(line);
            }
        }
        let why = match self.try_wait()? {
            Some(status) => format!("ended with {status}"),
            None => format!("did not answer within {limit:?}"),
        };
        Err(io::Error::other(format!("`{}` {why}; try again with FLEXLOG_LOG=info", self.command)))
    }

    /// Waits for its exit. Fails after `limit`.
    pub fn exit_within(&mut self, limit: Duration) -> io::Result<ExitStatus> {
        let exit = poll(limit, EXIT_POLL_INTERVAL, || self.try_wait().transpose());
        exit.map_err(|_| io::Error::other(format!("`{}` did not exit within {limit:?}", self.command)))?
    }

    /// Starts a server, and waits for this many lines, of which the first must begin with `ready`. Otherwise waits for
    /// its exit, and returns that as the error.
    pub fn spawn(command: Command, lines: usize) -> Result<Self, Ended> {
        let mut process = Self::launch(command);
        for index in 0..lines {
            match process.stdout.line(index) {
                Some(line) if index > 0 || line.starts_with("ready") => process.announcement += &line,
                _ => return Err(process.wait()),
            }
        }
        Ok(process)
    }

    /// Starts a server, and [waits until it is ready](Self::wait_until_ready).
    #[track_caller]
    pub fn start(command: Command) -> Self {
        let mut process = Self::launch(command);
        process.wait_until_ready();
        process
    }

    /// Waits for a line of standard output that begins with `ready`. Fails the test if the process exits instead.
    #[track_caller]
    pub fn wait_until_ready(&mut self) {
        let Some(ready) = self.stdout.position(|line| line.starts_with("ready")) else {
            let (status, errors) = self.wait();
            panic!("`{}` exited with {status} before it was ready: {errors}", self.command);
        };
        self.announcement = (0..=ready).filter_map(|index| self.stdout.line(index)).collect();
    }

    /// Waits for a line of standard output that matches. `false` if the process exits first.
    pub fn prints(&self, matches: impl Fn(&str) -> bool) -> bool {
        self.stdout.position(matches).is_some()
    }

    /// Waits for a line of standard error that matches. `false` if the process exits first.
    pub fn logs(&self, matches: impl Fn(&str) -> bool) -> bool {
        self.stderr.position(matches).is_some()
    }

    /// The rest of the announcement's line that begins with `word`.
    #[track_caller]
    pub fn announced(&self, word: &str) -> &str {
        let rest = self.announcement.lines().find_map(|line| line.strip_prefix(word));
        rest.unwrap_or_else(|| panic!("no line begins with '{word}' in: {}", self.announcement)).trim()
    }

    /// The address in its line `ready ADDRESS`.
    #[track_caller]
    pub fn address(&self) -> &str {
        self.announced("ready ")
    }

    /// Its standard output so far.
    pub fn output(&self) -> String {
        self.stdout.text()
    }

    /// Its standard error so far.
    pub fn log(&self) -> String {
        self.stderr.text()
    }

    /// Sends a signal unless it has exited already, and [waits](Self::wait) for its exit.
    pub fn end(&mut self, signal: Signal) -> Ended {
        self.stop(signal);
        self.wait()
    }

    /// Waits for its exit, and for the exit of all processes that share its standard error.
    pub fn wait(&mut self) -> Ended {
        let status = self.guard.wait().unwrap();
        self.stderr.line(usize::MAX);
        (status, self.log())
    }
}

impl Deref for Process {
    type Target = Guard;

    fn deref(&self) -> &Guard {
        &self.guard
    }
}

impl DerefMut for Process {
    fn deref_mut(&mut self) -> &mut Guard {
        &mut self.guard
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if std::thread::panicking() && !self.log().is_empty() {
            eprintln!("--- the log of `{}`:\n{}", self.command, last_lines(&self.log(), LINES_SHOWN));
        }
    }
}

pub(crate) fn last_lines(text: &str, count: usize) -> String {
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(count)..].join("\n")
}
