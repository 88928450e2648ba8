//! Processes that are measured, most of them this program again as a server, and the processors that they run on.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use rustix::process::{Signal, kill_process};
use rustix::thread::{CpuSet, Pid, sched_getaffinity, sched_setaffinity};

use crate::Outcome;

/// How long a process may take to serve, and a worker to answer.
const PATIENCE: Duration = Duration::from_secs(60);
/// How long it may take to end.
const ENDING: Duration = Duration::from_secs(15);

/// Where client and servers run, ours and baselines alike.
#[derive(Clone, Copy)]
pub(crate) enum Placement {
    /// The client on one processor, the servers on another: as between two machines, each wakes the other's.
    TwoCores,
    /// All on the same processor: no core is woken from idle.
    OneCore,
    /// Wherever the scheduler likes, which changes from run to run.
    Anywhere,
}

impl Placement {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::TwoCores => "two cores",
            Self::OneCore => "one core",
            Self::Anywhere => "unpinned",
        }
    }

    /// The processors of the client and of the servers, out of those that this program was started on.
    pub(crate) fn processors(self) -> Outcome<[CpuSet; 2]> {
        static AT_START: OnceLock<CpuSet> = OnceLock::new();
        let now = sched_getaffinity(None)?;
        let all = *AT_START.get_or_init(|| now);
        let mut each = (0..CpuSet::MAX_CPU).filter(|cpu| all.is_set(*cpu)).map(|cpu| {
            let mut one = CpuSet::new();
            one.set(cpu);
            one
        });
        Ok(match (self, each.next(), each.next()) {
            (Self::TwoCores, Some(first), Some(second)) => [first, second],
            (Self::OneCore, Some(first), _) => [first; 2],
            _ => [all; 2],
        })
    }

    /// Puts these servers in their place, and the calling thread, with all that it starts later, in the client's.
    pub(crate) fn apply<'a>(self, servers: impl IntoIterator<Item = &'a Process>) -> Outcome<()> {
        let [client, server] = self.processors()?;
        sched_setaffinity(None, &client)?;
        servers.into_iter().try_for_each(|process| bind(process.id(), &server))
    }
}

/// Binds the threads of a process to some processors.
pub(crate) fn bind(process: u32, processors: &CpuSet) -> Outcome<()> {
    for task in std::fs::read_dir(format!("/proc/{process}/task"))? {
        let id: i32 = task?.file_name().to_string_lossy().parse()?;
        sched_setaffinity(Pid::from_raw(id), processors)?;
    }
    Ok(())
}

/// Bytes of memory that belong to a process alone.
pub(crate) fn anonymous_bytes(process: u32) -> Outcome<u64> {
    let status = std::fs::read_to_string(format!("/proc/{process}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).ok_or("no RssAnon in /proc")?;
    let kib: u64 = line.trim().trim_end_matches("kB").trim().parse()?;
    Ok(kib << 10)
}

/// Seconds of processor time that these have used.
pub(crate) fn cpu_s<'a>(processes: impl IntoIterator<Item = &'a Process>) -> Outcome<f64> {
    let mut ticks = 0;
    for process in processes {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", process.id()))?;
        // Behind the name, which may hold anything, fields 14 and 15 of the whole are user and system ticks.
        let fields = stat.rsplit_once(')').ok_or("no process in /proc")?.1;
        ticks += fields.split_whitespace().skip(11).take(2).map(|field| field.parse().unwrap_or(0)).sum::<u64>();
    }
    Ok(ticks as f64 / rustix::param::clock_ticks_per_second() as f64)
}

/// Says that a server serves.
pub(crate) fn ready(address: &str) {
    let mut out = std::io::stdout().lock();
    // The parent process reads this, or has gone.
    let _ = writeln!(out, "ready {address}").and_then(|()| out.flush());
}

/// This program again, with these arguments.
pub(crate) fn again(args: &[&str]) -> Outcome<Command> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(args);
    Ok(command)
}

/// A process, killed with this. It starts where the calling thread may run.
pub(crate) struct Process {
    child: Child,
    /// Its arguments, for errors.
    what: String,
    lines: Receiver<String>,
    /// Known once it has said `ready ADDRESS`.
    pub(crate) address: String,
}

impl Process {
    /// Starts a process, without waiting for it.
    pub(crate) fn spawn(command: &mut Command) -> std::io::Result<Self> {
        let mut child = command.stdout(Stdio::piped()).spawn()?;
        let (say, lines) = channel();
        if let Some(stdout) = child.stdout.take() {
            std::thread::spawn(move || {
                BufReader::new(stdout).lines().map_while(Result::ok).try_for_each(|line| say.send(line))
            });
        }
        let args: Vec<_> = command.get_args().map(|arg| arg.to_string_lossy()).collect();
        Ok(Self { child, what: args.join(" "), lines, address: String::new() })
    }

    /// Starts this program with `args` as a server, and waits until it serves.
    pub(crate) fn start(args: &[&str]) -> Outcome<Self> {
        Self::spawn(&mut again(args)?)?.ready()
    }

    /// Starts this program with `args` as a worker, which does what it is told, line by line. It is not ready yet.
    pub(crate) fn worker(args: &[&str]) -> Outcome<Self> {
        Ok(Self::spawn(again(args)?.stdin(Stdio::piped()))?)
    }

    /// Starts `flexlog up`, with one shard of three replicas in `folder`.
    pub(crate) fn up(folder: &std::path::Path) -> Outcome<Self> {
        Self::up_with(folder, 1)
    }

    /// The same with so many shards.
    pub(crate) fn up_with(folder: &std::path::Path, shards: usize) -> Outcome<Self> {
        let (shards, folder) = (shards.to_string(), crate::measure::utf8(folder)?);
        Self::start(&["flexlog", "up", "--shards", &shards, "--listen", "127.0.0.1:0", "--dir", folder])
    }

    /// Waits until it serves.
    pub(crate) fn ready(mut self) -> Outcome<Self> {
        let line = self.lines.recv_timeout(PATIENCE).unwrap_or_default();
        let Some(said) = line.trim_end().strip_prefix("ready ") else {
            let why = match self.child.try_wait()? {
                Some(status) => format!("it ended: {status}"),
                None => format!("it did not say so within {} s; try again with FLEXLOG_LOG=info", PATIENCE.as_secs()),
            };
            return Err(format!("`bench {}` does not serve: {why}", self.what).into());
        };
        // A process of a cluster says its name before the address.
        said.rsplit(' ').next().unwrap_or_default().clone_into(&mut self.address);
        Ok(self)
    }

    /// The rest of its next line that begins with `word`.
    pub(crate) fn announced(&self, word: &str) -> Outcome<String> {
        let mut lines = std::iter::from_fn(|| self.lines.recv_timeout(PATIENCE).ok());
        let rest = lines.find_map(|line| line.strip_prefix(word).map(str::to_owned));
        Ok(rest.ok_or_else(|| format!("`bench {}` did not print '{word}'", self.what))?)
    }

    /// Has a worker begin something.
    pub(crate) fn begin(&mut self, what: &impl serde::Serialize) -> Outcome<()> {
        let stdin = self.child.stdin.as_mut().ok_or("a worker has no standard input")?;
        Ok(writeln!(stdin, "{}", serde_json::to_string(what)?)?)
    }

    /// What came of it.
    pub(crate) fn end<T: serde::de::DeserializeOwned>(&mut self) -> Outcome<T> {
        match self.lines.recv_timeout(PATIENCE) {
            Ok(line) => Ok(serde_json::from_str(&line)?),
            Err(_) => Err(format!("`bench {}` gave no answer: its words are above", self.what).into()),
        }
    }

    /// Its number in the system.
    pub(crate) fn id(&self) -> u32 {
        self.child.id()
    }

    /// Asks it to end.
    pub(crate) fn ask_to_end(&self) -> Outcome<()> {
        self.signal(Signal::TERM)
    }

    pub(crate) fn signal(&self, signal: Signal) -> Outcome<()> {
        Ok(kill_process(Pid::from_child(&self.child), signal)?)
    }

    /// Waits until it has ended, as it was asked to.
    pub(crate) fn ended(mut self) -> Outcome<()> {
        let begin = Instant::now();
        while self.child.try_wait()?.is_none() {
            if begin.elapsed() > ENDING {
                let (id, seconds) = (self.id(), ENDING.as_secs());
                return Err(format!("process {id} did not end within {seconds} s of SIGTERM").into());
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        Ok(())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // It may have ended by itself.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
