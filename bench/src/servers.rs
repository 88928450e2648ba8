//! Processes that are measured, most of them this program again as a server, and the processors that they run on.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;
use std::time::Duration;

use flexlog_testkit::process::Process;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustix::thread::{CpuSet, Pid, sched_getaffinity, sched_setaffinity};
use tokio::time::{sleep, timeout};

use crate::Outcome;
use crate::measure::during;

/// How long a process may take to serve, and a worker to answer.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);
/// How long one attempt to reach it may take.
const ATTEMPT: Duration = Duration::from_secs(3);
/// How long it may take to end.
pub(crate) const ENDING: Duration = Duration::from_secs(15);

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

/// The number of files that a process has open.
pub(crate) fn descriptors(process: u32) -> Outcome<u64> {
    Ok(std::fs::read_dir(format!("/proc/{process}/fd"))?.count() as u64)
}

/// Raises the limit on open files as far as allowed, also for the processes that are started later.
pub(crate) fn raise_open_files() -> Outcome<()> {
    let most = getrlimit(Resource::Nofile).maximum;
    Ok(setrlimit(Resource::Nofile, Rlimit { current: most, maximum: most })?)
}

/// A counter of `/proc/PID/io`.
pub(crate) fn io_counter(process: u32, name: &str) -> Outcome<u64> {
    let path = format!("/proc/{process}/io");
    let counters = std::fs::read_to_string(&path)?;
    let value = counters.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
    Ok(value.ok_or_else(|| format!("{path} has no {name}"))?.parse()?)
}

/// Seconds of processor time that these have used.
pub(crate) fn cpu_s(processes: impl IntoIterator<Item = Pid>) -> Outcome<f64> {
    let mut ticks = 0;
    for process in processes {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", process.as_raw_pid()))?;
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

/// This program again, with these arguments. `FLEXLOG_PROGRAM` names another program for the subcommand `flexlog`.
pub(crate) fn again(args: &[&str]) -> Outcome<Command> {
    let (program, args) = match (args, std::env::var_os("FLEXLOG_PROGRAM")) {
        (["flexlog", rest @ ..], Some(other)) => (other.into(), rest),
        _ => (std::env::current_exe()?, args),
    };
    let mut command = Command::new(program);
    command.args(args);
    Ok(command)
}

pub(crate) fn find_program(name: &str) -> Option<PathBuf> {
    // Debian puts nats-server where only root's PATH looks.
    let path = std::env::var_os("PATH").unwrap_or_default();
    let folders = std::env::split_paths(&path).chain([PathBuf::from("/usr/sbin")]);
    folders.map(|folder| folder.join(name)).find(|file| file.is_file())
}

/// Starts a process where the calling thread may run, without waiting for it.
pub(crate) fn spawn(command: &mut Command) -> std::io::Result<Process> {
    Process::try_launch(command.stdout(Stdio::piped()))
}

/// Waits until a process prints `ready ADDRESS`.
pub(crate) fn when_ready(mut process: Process) -> Outcome<Process> {
    process.announcement = process.next_line("ready ", PATIENCE)?;
    Ok(process)
}

/// Tries until a system that was just started, or was disturbed, serves.
pub(crate) async fn once_it_serves<T>(name: &str, attempt: impl AsyncFn() -> Outcome<T>) -> Outcome<T> {
    let mut why = String::new();
    for () in during(PATIENCE) {
        match timeout(ATTEMPT, attempt()).await {
            Ok(Ok(found)) => return Ok(found),
            Ok(Err(error)) => why = error.to_string(),
            Err(_) => "no answer".clone_into(&mut why),
        }
        sleep(Duration::from_millis(100)).await;
    }
    Err(format!("{name} does not serve within {} s: {why}", PATIENCE.as_secs()).into())
}

/// Starts this program with `args` as a server, and waits until it serves.
pub(crate) fn start(args: &[&str]) -> Outcome<Process> {
    when_ready(spawn(&mut again(args)?)?)
}

/// Starts `flexlog up` in `folder`, with this many shards of three replicas.
pub(crate) fn up(folder: &Path, shards: usize) -> Outcome<Process> {
    let folder = crate::measure::utf8(folder)?;
    start(&["flexlog", "up", "--shards", &shards.to_string(), "--listen", "127.0.0.1:0", "--dir", folder])
}

/// Starts this program with `args` as a worker, which answers each line of JSON with one. It is not ready yet.
pub(crate) fn worker(args: &[&str]) -> Outcome<Process> {
    Ok(spawn(again(args)?.stdin(Stdio::piped()))?)
}

/// Sends a request to a worker.
pub(crate) fn send(worker: &mut Process, request: &impl serde::Serialize) -> Outcome<()> {
    let stdin = worker.stdin.as_mut().ok_or("a worker has no standard input")?;
    Ok(writeln!(stdin, "{}", serde_json::to_string(request)?)?)
}

/// Waits for a worker's next answer.
pub(crate) fn receive<T: serde::de::DeserializeOwned>(worker: &mut Process) -> Outcome<T> {
    Ok(serde_json::from_str(&worker.next_line("", PATIENCE)?)?)
}
