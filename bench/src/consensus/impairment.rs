//! The ways in which one server of any system is made slow.

use std::collections::{BTreeMap, BTreeSet};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use clap::ValueEnum;
use flexlog_testkit::process::Guard;
use rustix::process::{Pid, Signal, kill_process};
use serde::Serialize;
use tokio::time::sleep;

use crate::Outcome;
use crate::servers::find_program;

const STALL: Duration = Duration::from_millis(200);
const LINK_DELAY: Duration = Duration::from_millis(50);
/// Linux's shortest retransmission timeout. Loopback loses nothing, so a proxy holds a stream back for this long.
const RETRANSMISSION: Duration = Duration::from_millis(200);
const LOSE_ONE_IN: u64 = 20;

/// What is wrong with the victim.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Impairment {
    /// Each sync takes 100 ms longer. It needs strace.
    SlowSyncs,
    /// Each sync takes a second longer. It needs strace.
    VerySlowSyncs,
    /// The process stands still for 200 ms in each second.
    Stalls,
    /// Its connections take 50 ms each way.
    SlowLink,
    /// Its connections need a retransmission for one write in twenty.
    LossyLink,
}

impl Impairment {
    pub(super) fn text(self) -> &'static str {
        match self {
            Self::SlowSyncs => "syncs of 100 ms",
            Self::VerySlowSyncs => "syncs of 1 s",
            Self::Stalls => "stalls of 200 ms each second",
            Self::SlowLink => "a link of 50 ms",
            Self::LossyLink => "a loss of 5 %",
        }
    }

    pub(super) fn needs_proxies(self) -> bool {
        matches!(self, Self::SlowLink | Self::LossyLink)
    }

    /// Impairs the victim until the future is dropped. The process may then be left stopped.
    pub(super) async fn apply(self, victim: Pid, links: &Links) -> Outcome<!> {
        let _tracer = match self {
            Self::SlowSyncs => Some(delay_syncs(victim, Duration::from_millis(100))?),
            Self::VerySlowSyncs => Some(delay_syncs(victim, Duration::from_secs(1))?),
            Self::Stalls => loop {
                kill_process(victim, Signal::STOP)?;
                sleep(STALL).await;
                kill_process(victim, Signal::CONT)?;
                sleep(Duration::from_secs(1) - STALL).await;
            },
            Self::SlowLink | Self::LossyLink => {
                links.state().victim = Some((victim, self));
                None
            }
        };
        std::future::pending().await
    }
}

/// A preloaded library would not reach the peers, which are written in Go.
fn delay_syncs(victim: Pid, delay: Duration) -> Outcome<Guard> {
    let mut command = Command::new(find_program("strace").ok_or("slow syncs need strace: apt-get install strace")?);
    command.args(["-f", "-qq", "-o", "/dev/null", "-e", "trace=fsync,fdatasync", "-e"]);
    command.arg(format!("inject=fsync,fdatasync:delay_exit={}", delay.as_micros()));
    command.args(["-p", &victim.as_raw_pid().to_string()]);
    Ok(Guard::spawn(command.stdout(Stdio::null())))
}

/// Decides the delays of the connections that pass the proxies.
#[derive(Clone, Default)]
pub(super) struct Links(Arc<Mutex<LinkState>>);

#[derive(Default)]
struct LinkState {
    victim: Option<(Pid, Impairment)>,
    /// Whether each known port is the victim's. Listing them stops all proxies for milliseconds.
    ports: BTreeMap<u16, bool>,
    writes: u64,
}

impl Links {
    fn state(&self) -> std::sync::MutexGuard<'_, LinkState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The delay of the next write on the connection between a dialer's port and a listener's.
    pub(super) fn delay(&self, ports: [u16; 2]) -> Duration {
        let state = &mut *self.state();
        let Some((victim, impairment)) = state.victim else { return Duration::ZERO };
        if ports.iter().any(|port| !state.ports.contains_key(port)) {
            state.ports = list_ports(victim).unwrap_or_default();
        }
        if ports.map(|port| *state.ports.entry(port).or_default()) == [false; 2] {
            return Duration::ZERO;
        }
        state.writes += 1;
        // A fixed period could match that of the messages.
        let is_lost = (state.writes.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32).is_multiple_of(LOSE_ONE_IN);
        match impairment {
            Impairment::SlowLink => LINK_DELAY,
            _ if is_lost => RETRANSMISSION,
            _ => Duration::ZERO,
        }
    }
}

/// The local ports of all TCP sockets, and whether the process has each.
fn list_ports(process: Pid) -> std::io::Result<BTreeMap<u16, bool>> {
    let files = std::fs::read_dir(format!("/proc/{}/fd", process.as_raw_pid()))?;
    let targets: BTreeSet<_> = files.filter_map(|file| std::fs::read_link(file.ok()?.path()).ok()).collect();
    let parse = |line: &str| {
        let fields = Vec::from_iter(line.split_whitespace());
        let is_own = targets.contains(std::path::Path::new(&format!("socket:[{}]", fields.get(9)?)));
        Some((u16::from_str_radix(fields[1].split_once(':')?.1, 16).ok()?, is_own))
    };
    let mut ports = BTreeMap::new();
    for (port, is_own) in std::fs::read_to_string("/proc/net/tcp")?.lines().filter_map(parse) {
        *ports.entry(port).or_default() |= is_own;
    }
    Ok(ports)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_victims_connections_are_delayed() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let links = Links::default();
        assert_eq!(links.delay([1, port]), Duration::ZERO);
        links.state().victim = Some((rustix::process::getpid(), Impairment::SlowLink));
        assert_eq!(
            [[1, port], [port, 1], [1, 2]].map(|ports| links.delay(ports)),
            [LINK_DELAY, LINK_DELAY, Duration::ZERO]
        );
    }
}
