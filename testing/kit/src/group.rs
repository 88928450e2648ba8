//! The processes of one cluster, and the faults that can be injected into them. Each kind of cluster adds its commands.
//!
//! A process runs in a *slot*, which stays when the process is restarted. Methods take a slot by its zero-based index.
//! They take `&self`, so that a workload can run on other threads meanwhile.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};

use crate::namespaces::Net;
use crate::process::{Pid, Process, Signal, last_lines};
use crate::{copy_folder, text};

/// The number of log lines that a failing test shows for each process.
const LINES_SHOWN: usize = 25;

#[derive(Default)]
struct Slot {
    /// The name of its network namespace.
    host: String,
    /// The name of its current process and of that process's log.
    name: String,
    process: Option<Process>,
    /// The length of the log when the process was last started.
    log_start: usize,
    /// Whether it is frozen or cut off.
    is_unreachable: bool,
}

/// Its processes are killed when it is dropped. By default they run on loopback, their standard output is captured, and
/// they share this program's standard error.
#[derive(Default)]
pub struct Group {
    slots: Mutex<Vec<Slot>>,
    logs: Option<PathBuf>,
    /// The network namespaces, if each slot has one.
    pub net: Option<Net>,
}

impl Group {
    /// A group whose output goes to files in the new folder `logs`. A failing test shows their ends, and copies them to
    /// `FLEXLOG_CHAOS_KEEP` if that is set.
    pub fn with_logs(logs: PathBuf, net: Option<Net>) -> Self {
        fs::create_dir(&logs).unwrap();
        Self { slots: Mutex::default(), logs: Some(logs), net }
    }

    /// Adds a slot in the network namespace of the same name, and returns its index.
    pub fn add_slot(&self, name: &str) -> usize {
        let mut slots = self.slots.lock();
        slots.push(Slot { host: name.to_owned(), name: name.to_owned(), ..Slot::default() });
        slots.len() - 1
    }

    fn slot(&self, slot: usize) -> MappedMutexGuard<'_, Slot> {
        MutexGuard::map(self.slots.lock(), |slots| &mut slots[slot])
    }

    /// The name of the process in a slot.
    pub fn name(&self, slot: usize) -> String {
        self.slot(slot).name.clone()
    }

    /// Names the next process of a slot. The network namespace stays.
    pub fn rename(&self, slot: usize, name: String) {
        self.slot(slot).name = name;
    }

    /// Exchanges the network namespaces of two slots, for their next processes.
    pub fn exchange_hosts(&self, one: usize, other: usize) {
        let mut slots = self.slots.lock();
        let [one, other] = slots.get_disjoint_mut([one, other]).unwrap();
        std::mem::swap(&mut one.host, &mut other.host);
    }

    /// The slot of the named process.
    pub fn find(&self, name: &str) -> Option<usize> {
        self.slots.lock().iter().position(|slot| slot.name == name)
    }

    /// All slots that the group has ever had.
    pub fn all(&self) -> Range<usize> {
        0..self.slots.lock().len()
    }

    /// Whether a slot's process was started, and not killed or stopped since.
    pub fn is_started(&self, slot: usize) -> bool {
        self.slot(slot).process.is_some()
    }

    /// Whether a slot's process is started, and neither frozen nor cut off.
    pub fn is_reachable(&self, slot: usize) -> bool {
        self.is_started(slot) && !self.slot(slot).is_unreachable
    }

    /// The slots that are [started](Self::is_started).
    pub fn running(&self) -> Vec<usize> {
        self.all().filter(|slot| self.is_started(*slot)).collect()
    }

    /// The ids of the started processes, in the order of their slots.
    pub fn pids(&self) -> Vec<Pid> {
        self.slots.lock().iter().filter_map(|slot| Some(slot.process.as_ref()?.pid())).collect()
    }

    /// The process of a started slot. The group is locked while it is held.
    pub fn process(&self, slot: usize) -> MappedMutexGuard<'_, Process> {
        MappedMutexGuard::map(self.slot(slot), |Slot { name, process, .. }| {
            process.as_mut().unwrap_or_else(|| panic!("{name} is not running"))
        })
    }

    /// Removes the process from a started slot.
    pub fn take(&self, slot: usize) -> Process {
        let mut slot = self.slot(slot);
        slot.process.take().unwrap_or_else(|| panic!("{} is not running", slot.name))
    }

    /// A command that runs a program in a slot's network namespace.
    pub fn command_in(&self, slot: usize, program: &str) -> Command {
        match &self.net {
            Some(net) => net.command(&self.slot(slot).host, program),
            None => Command::new(program),
        }
    }

    /// Starts a process in an empty slot, without waiting for it.
    pub fn spawn(&self, slot: usize, command: &mut Command) -> io::Result<()> {
        let mut slot = self.slot(slot);
        assert!(slot.process.is_none(), "{} is already running", slot.name);
        if let Some(logs) = &self.logs {
            let log = File::options().create(true).append(true).open(logs.join(&slot.name))?;
            slot.log_start = log.metadata()?.len() as usize;
            command.stdout(log.try_clone()?).stderr(log);
        } else {
            command.stdout(Stdio::piped());
        }
        slot.process = Some(Process::try_launch(command.stdin(Stdio::null()))?);
        Ok(())
    }

    /// The status of a started process that has exited by itself.
    pub fn exit_status(&self, slot: usize) -> Option<ExitStatus> {
        self.slot(slot).process.as_mut()?.try_wait().unwrap()
    }

    /// Asserts that no process has exited by itself.
    pub fn assert_running(&self) {
        for slot in self.all() {
            if let Some(status) = self.exit_status(slot) {
                panic!("{} exited by itself: {status}", self.name(slot));
            }
        }
    }

    /// Sends SIGKILL, and waits for the exit.
    pub fn kill(&self, slot: usize) {
        drop(self.take(slot));
    }

    /// Sends SIGTERM to these processes at once, and returns their statuses. Fails if one does not exit within `limit`.
    pub fn terminate(&self, slots: &[usize], limit: Duration) -> io::Result<Vec<ExitStatus>> {
        let mut processes: Vec<Process> = slots.iter().map(|slot| self.take(*slot)).collect();
        for process in &processes {
            process.signal(Signal::TERM);
        }
        processes.iter_mut().map(|process| process.exit_within(limit)).collect()
    }

    /// Sends a signal to a running process.
    pub fn signal(&self, slot: usize, signal: Signal) {
        self.process(slot).signal(signal);
    }

    /// Sends SIGSTOP, and waits until all threads of the process have stopped.
    pub fn freeze(&self, slot: usize) {
        self.process(slot).pause();
        self.slot(slot).is_unreachable = true;
    }

    /// Resumes a frozen process.
    pub fn thaw(&self, slot: usize) {
        self.signal(slot, Signal::CONT);
        self.slot(slot).is_unreachable = false;
    }

    /// Partitions a slot from all others and from the clients. Needs [`Group::net`].
    pub fn cut_off(&self, slot: usize) {
        self.net.as_ref().unwrap().link(&self.slot(slot).host, "down");
        self.slot(slot).is_unreachable = true;
    }

    /// Ends the partition of a slot.
    pub fn reconnect(&self, slot: usize) {
        self.net.as_ref().unwrap().link(&self.slot(slot).host, "up");
        self.slot(slot).is_unreachable = false;
    }

    /// [`Net::block`] for two slots.
    pub fn block(&self, from: usize, to: usize, is_blocked: bool) {
        let slots = self.slots.lock();
        self.net.as_ref().unwrap().block(&slots[from].host, &slots[to].host, is_blocked);
    }

    /// The file for the output of the named process or command.
    pub fn log_file(&self, name: &str) -> PathBuf {
        self.logs.as_ref().expect("a group with logs").join(name)
    }

    /// Both output streams of a process since its last start.
    pub fn log(&self, slot: usize) -> String {
        let slot = self.slot(slot);
        text(&fs::read(self.log_file(&slot.name)).unwrap()[slot.log_start..])
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        self.slots.get_mut().clear();
        if let Some(logs) = &self.logs
            && std::thread::panicking()
        {
            show_logs(logs);
        }
    }
}

fn show_logs(folder: &Path) {
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        let all = fs::read_to_string(entry.path()).unwrap_or_default();
        eprintln!("--- {} logged:\n{}", entry.file_name().to_string_lossy(), last_lines(&all, LINES_SHOWN));
    }
    if let Some(keep) = std::env::var_os("FLEXLOG_CHAOS_KEEP") {
        let _ = fs::remove_dir_all(&keep);
        copy_folder(folder, Path::new(&keep));
    }
}
