//! Which systems take part: those that were chosen and are installed.

use std::path::{Path, PathBuf};
use std::process::Command;

use clap::ValueEnum;
use futures::future::try_join_all;
use serde::Serialize;

use super::network::Network;
use super::systems::{Etcd, FlexLog, Nats, Peer, System};
use crate::Outcome;
use crate::cluster::Transport;
use crate::servers::find_program;

/// The first version of nats-server with `sync_interval`.
const NATS_WITH_SYNC: [u32; 2] = [2, 10];

/// A system in one configuration.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Kind {
    /// Three `flexlog serve` nodes, by TCP.
    Flexlog,
    /// The same by TLS.
    FlexlogTls,
    /// A sequencer and three replicas from a topology file, by QUIC, which `serve` does not have.
    FlexlogQuic,
    /// NATS JetStream with its defaults, which does not sync before it acknowledges.
    Nats,
    /// NATS JetStream with `sync_interval: always`; only on the disk, and from version 2.10 on.
    NatsSync,
    /// etcd with its defaults.
    Etcd,
}

impl Kind {
    /// Each of the three systems with its defaults.
    pub(super) const PLAIN: [Self; 3] = [Self::Flexlog, Self::Nats, Self::Etcd];
    pub(super) const IN_MEMORY: [Self; 5] =
        [Self::Flexlog, Self::FlexlogTls, Self::FlexlogQuic, Self::Nats, Self::Etcd];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Flexlog => "FlexLog, TCP",
            Self::FlexlogTls => "FlexLog, TLS",
            Self::FlexlogQuic => "FlexLog, QUIC",
            Self::Nats => "NATS JetStream R3",
            Self::NatsSync => "NATS JetStream R3, sync always",
            Self::Etcd => "etcd, three members",
        }
    }
}

/// A peer that is not installed, or is too old.
#[derive(Serialize)]
pub(super) struct Skipped {
    pub(super) name: &'static str,
    pub(super) reason: String,
    pub(super) install: &'static str,
}

/// The chosen systems, split into those that can run here and the others.
pub(super) struct Lineup {
    available: Vec<Kind>,
    skipped: Vec<Skipped>,
    nats_server: Option<PathBuf>,
}

impl Lineup {
    #[expect(clippy::print_stderr, reason = "a missing peer is reported at once, and with --json too")]
    pub(super) fn find(chosen: &[Kind]) -> Self {
        let mut lineup = Self { available: Vec::new(), skipped: Vec::new(), nats_server: find_program("nats-server") };
        for &kind in chosen {
            match lineup.obstacle(kind) {
                Some(skipped) => {
                    eprintln!("SKIPPED: {}, as {}: {}", skipped.name, skipped.reason, skipped.install);
                    lineup.skipped.push(skipped);
                }
                None => lineup.available.push(kind),
            }
        }
        lineup
    }

    fn obstacle(&self, kind: Kind) -> Option<Skipped> {
        let skip = |reason: String, install| Some(Skipped { name: kind.name(), reason, install });
        let newer_nats = "put nats-server 2.10 or later on PATH";
        match (kind, &self.nats_server) {
            (Kind::Nats, None) => skip("there is no nats-server".to_owned(), "apt-get install nats-server"),
            (Kind::NatsSync, None) => skip("there is no nats-server".to_owned(), newer_nats),
            (Kind::NatsSync, Some(program)) => match nats_version(program) {
                Some(version) if version >= NATS_WITH_SYNC => None,
                Some([major, minor]) => skip(format!("nats-server {major}.{minor} has no sync_interval"), newer_nats),
                None => skip(format!("`{} --version` prints no version", program.display()), newer_nats),
            },
            (Kind::Etcd, _) if find_program("etcd").is_none() => {
                skip("there is no etcd".to_owned(), "apt-get install etcd-server")
            }
            _ => None,
        }
    }

    /// Those of `kinds` that take part, in the order of `kinds`.
    pub(super) fn available(&self, kinds: &[Kind]) -> Vec<Kind> {
        kinds.iter().copied().filter(|kind| self.available.contains(kind)).collect()
    }

    /// Those of `kinds` that were chosen and cannot run.
    pub(super) fn skipped(&self, kinds: &[Kind]) -> Vec<&Skipped> {
        self.skipped.iter().filter(|skipped| kinds.iter().any(|kind| kind.name() == skipped.name)).collect()
    }

    /// Starts those of `kinds` that take part, all at once, with their files in `parent`.
    pub(super) async fn start(&self, kinds: &[Kind], parent: &str, network: &Network) -> Outcome<Vec<Box<dyn System>>> {
        try_join_all(self.available(kinds).into_iter().map(|kind| self.start_one(kind, parent, network))).await
    }

    async fn start_one(&self, kind: Kind, parent: &str, network: &Network) -> Outcome<Box<dyn System>> {
        Ok(match kind {
            Kind::Flexlog => Box::new(FlexLog::start(parent, Transport::Tcp, network).await?),
            Kind::FlexlogTls => Box::new(FlexLog::start(parent, Transport::Tls, network).await?),
            Kind::FlexlogQuic => Box::new(FlexLog::start(parent, Transport::Quic, network).await?),
            Kind::Nats | Kind::NatsSync => Box::new(self.start_nats(kind, parent, network).await?),
            Kind::Etcd => Box::new(Etcd::start(parent, network).await?),
        })
    }

    /// Starts etcd or NATS.
    pub(super) async fn start_peer(&self, kind: Kind, parent: &str, network: &Network) -> Outcome<Box<dyn Peer>> {
        Ok(match kind {
            Kind::Etcd => Box::new(Etcd::start(parent, network).await?),
            _ => Box::new(self.start_nats(kind, parent, network).await?),
        })
    }

    async fn start_nats(&self, kind: Kind, parent: &str, network: &Network) -> Outcome<Nats> {
        Nats::start(self.nats_server.as_deref().ok_or("there is no nats-server")?, kind, parent, network).await
    }
}

fn nats_version(program: &Path) -> Option<[u32; 2]> {
    let output = Command::new(program).arg("--version").output().ok()?;
    parse_version(&String::from_utf8_lossy(&output.stdout))
}

/// The major and minor version in a line such as `nats-server: v2.10.27`.
fn parse_version(line: &str) -> Option<[u32; 2]> {
    let mut numbers = line.split_whitespace().last()?.trim_start_matches('v').split('.');
    Some([numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_compared_as_numbers() {
        assert!(parse_version("nats-server: v2.9.10\n").unwrap() < NATS_WITH_SYNC);
        assert_eq!(parse_version("nats-server: v2.10.27\n"), Some(NATS_WITH_SYNC));
        assert_eq!(parse_version("unknown flag"), None);
    }
}
