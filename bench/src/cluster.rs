//! Clusters of processes: a topology in a temporary folder, and its sequencers and replicas, each this program again as
//! the `flexlog` command.

use std::collections::VecDeque;
use std::fmt::Write as _;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use clap::ValueEnum;
use flexlog_client::{Client, ClientBuilder, Credentials, Log};
use tempfile::TempDir;

use crate::Outcome;
use crate::measure::{folder_in, utf8};
use crate::servers::{self, Placement, Process, again};

/// How processes and clients are connected.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, ValueEnum)]
pub(crate) enum Transport {
    #[default]
    Tcp,
    Tls,
    Quic,
}

impl Transport {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Tls => "tls",
            Self::Quic => "quic",
        }
    }
}

/// A position, and how many replicas its shard has; those without have no shard.
pub(crate) struct PositionSpec {
    pub(crate) name: String,
    pub(crate) parent: Option<String>,
    pub(crate) replicas: usize,
    /// A stand-in takes its place: its process and its replicas are not started.
    pub(crate) stand_in: bool,
    pub(crate) standby: bool,
}

impl PositionSpec {
    /// A position without a shard.
    pub(crate) fn position(name: &str, parent: Option<&str>) -> Self {
        Self { name: name.to_owned(), parent: parent.map(str::to_owned), replicas: 0, stand_in: false, standby: false }
    }

    /// A position below another one, which the bench holds itself.
    pub(crate) fn stand_in(name: &str, parent: &str) -> Self {
        Self { replicas: 1, stand_in: true, ..Self::position(name, Some(parent)) }
    }
}

/// What holds for a whole cluster.
#[derive(Default)]
pub(crate) struct Setup {
    pub(crate) transport: Transport,
    /// The processes note when appends pass.
    pub(crate) traced: bool,
    /// The fewest members of a view, if more than one.
    pub(crate) min_view: Option<usize>,
    /// More tables of the topology file.
    pub(crate) tables: String,
}

/// A cluster. Its processes end, and its folder goes, with it.
pub(crate) struct Cluster {
    /// By the words that they were started with, such as `sequencer root` and `replica 1`.
    processes: Vec<(String, Process)>,
    /// The words of those that were stopped.
    stopped: Vec<String>,
    /// Of all positions, in the order of their specs.
    pub(crate) addresses: Vec<String>,
    /// Of all replicas.
    pub(crate) replicas: Vec<String>,
    /// The certificates, with TLS or QUIC.
    certificates: Option<PathBuf>,
    /// Where the processes leave the times of appends, if they do.
    pub(crate) traces: Option<PathBuf>,
    folder: TempDir,
}

/// How many of the last ports [`free_addresses`] avoids, because their servers may not listen yet.
const REMEMBERED_PORTS: usize = 256;

/// Unused addresses on this machine.
pub(crate) fn free_addresses(count: usize) -> Outcome<Vec<String>> {
    static RECENT: Mutex<VecDeque<u16>> = Mutex::new(VecDeque::new());
    let mut recent = RECENT.lock().unwrap_or_else(PoisonError::into_inner);
    let mut addresses = Vec::new();
    while addresses.len() < count {
        let address = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
        if !recent.contains(&address.port()) {
            recent.push_front(address.port());
            addresses.push(address.to_string());
        }
    }
    recent.truncate(REMEMBERED_PORTS);
    Ok(addresses)
}

/// Where a server listens, and where others reach it. The two differ behind a proxy.
pub(crate) struct Endpoint {
    pub(crate) listen: String,
    pub(crate) advertised: String,
}

impl Endpoint {
    /// Unused addresses that are reached directly.
    pub(crate) fn direct(count: usize) -> Outcome<Vec<Self>> {
        Ok(free_addresses(count)?.into_iter().map(|listen| Self { advertised: listen.clone(), listen }).collect())
    }
}

impl Cluster {
    /// A root that leads a shard of so many replicas, all of them serving.
    pub(crate) fn shard(parent: &str, replicas: usize, transport: Transport, traced: bool) -> Outcome<Self> {
        let root = PositionSpec { replicas, ..PositionSpec::position("root", None) };
        Self::launch(parent, &[root], &Setup { transport, traced, ..Setup::default() })?.ready()
    }

    /// Starts the processes of `specs`, except for standbys, in a folder in `parent`; the root is the first.
    pub(crate) fn launch(parent: &str, specs: &[PositionSpec], setup: &Setup) -> Outcome<Self> {
        let folder = folder_in(parent)?;
        let count: usize = specs.iter().map(|spec| spec.replicas).sum();
        let mut addresses = free_addresses(2 * specs.len() + count)?;
        let replicas = addresses.split_off(2 * specs.len());
        let standbys = addresses.split_off(specs.len());
        let traces = setup.traced.then(|| folder.path().join("traces"));
        traces.iter().try_for_each(std::fs::create_dir)?;
        let certificates = (setup.transport != Transport::Tcp).then(|| folder.path().join("certs"));
        let mut text = format!("cluster = \"bench\"\ntransport = \"{}\"\ndata = \"data\"\n", setup.transport.name());
        if certificates.is_some() {
            text.push_str("[certificates]\ndirectory = \"certs\"\n");
        }
        writeln!(text, "{}[storage]\nssd = false", setup.tables)?;
        // The name in the certificate of each process, and the words that start it.
        let mut names = Vec::new();
        for ((spec, address), standby) in specs.iter().zip(&addresses).zip(standbys) {
            writeln!(text, "[[sequencer]]\nname = \"{}\"\naddress = \"{address}\"", spec.name)?;
            if let Some(parent) = &spec.parent {
                writeln!(text, "parent = \"{parent}\"")?;
            }
            if spec.standby {
                writeln!(text, "standbys = [\"{standby}\"]")?;
            }
            names.extend((!spec.stand_in).then(|| (spec.name.clone(), format!("sequencer {}", spec.name))));
        }
        let (mut numbered, min_view) = ((1..).zip(&replicas), setup.min_view.unwrap_or(1));
        for (spec, shard) in specs.iter().filter(|spec| spec.replicas > 0).zip(1..) {
            writeln!(text, "[[shard]]\nid = {shard}\nleaf = \"{}\"\nmin_view = {min_view}", spec.name)?;
            for (id, address) in numbered.by_ref().take(spec.replicas) {
                writeln!(text, "[[shard.replica]]\nid = {id}\naddress = \"{address}\"")?;
                names.extend((!spec.stand_in).then(|| (format!("replica-{id}"), format!("replica {id}"))));
            }
        }
        std::fs::write(folder.path().join("cluster.toml"), text)?;
        if let Some(dir) = &certificates {
            issue_certificates(dir, names.iter().map(|(name, _)| name.as_str()))?;
        }
        let mut cluster =
            Self { processes: Vec::new(), stopped: Vec::new(), addresses, replicas, certificates, traces, folder };
        for (_, words) in names {
            let process = cluster.spawn(&words)?;
            cluster.processes.push((words, process));
        }
        Ok(cluster)
    }

    pub(crate) fn file(&self) -> PathBuf {
        self.folder.path().join("cluster.toml")
    }

    /// Stops one process with SIGTERM.
    pub(crate) fn end(&mut self, words: &str) -> Outcome<()> {
        let at = self.processes.iter().position(|(other, _)| other == words).ok_or("it does not run")?;
        let (_, process) = self.processes.swap_remove(at);
        process.ask_to_end()?;
        process.ended()
    }

    fn spawn(&self, words: &str) -> Outcome<Process> {
        let mut command = again(&["flexlog"])?;
        command.args(words.split(' ')).arg("--config").arg(self.file());
        Ok(Process::spawn(command.envs(self.traces.iter().map(|folder| ("FLEXLOG_TRACE_APPENDS", folder))))?)
    }

    /// Waits until all that were launched serve.
    pub(crate) fn ready(mut self) -> Outcome<Self> {
        let ready = self.processes.drain(..).map(|(words, process)| Ok((words, process.ready()?)));
        self.processes = ready.collect::<Outcome<_>>()?;
        Ok(self)
    }

    /// Starts one more process with these words, and waits until it serves.
    pub(crate) fn start(&mut self, words: String) -> Outcome<()> {
        let process = self.spawn(&words)?.ready()?;
        self.processes.push((words, process));
        Ok(())
    }

    /// Kills the process that was started with these words, by SIGKILL.
    pub(crate) fn kill(&mut self, words: &str) -> Outcome<()> {
        let at = self.processes.iter().position(|(other, _)| other == words).ok_or("it does not run")?;
        drop(self.processes.swap_remove(at));
        Ok(())
    }

    pub(crate) fn processes(&self) -> impl Iterator<Item = &Process> {
        self.processes.iter().map(|(_, process)| process)
    }

    /// Puts the sequencers of the positions `near` on the client's processor, and all others on the servers'.
    pub(crate) fn place(&self, placement: Placement, near: &[&str]) -> Outcome<()> {
        let [client, server] = placement.processors()?;
        self.processes.iter().try_for_each(|(words, process)| {
            let is_near = words.strip_prefix("sequencer ").is_some_and(|name| near.contains(&name));
            servers::bind(process.id(), if is_near { &client } else { &server })
        })
    }

    /// A color, by a client of its own.
    pub(crate) async fn connect(&self) -> Outcome<Log> {
        Ok(self.client().await?.color("bench").await?)
    }

    /// A new client.
    pub(crate) async fn client(&self) -> Outcome<Client> {
        Ok(client_builder(self.certificates.as_deref())?.connect_any(&self.replicas).await?)
    }

    /// Asks all processes to end, and waits until they have. The folder is kept until this is dropped.
    pub(crate) fn stop(&mut self) -> Outcome<()> {
        self.processes().try_for_each(Process::ask_to_end)?;
        self.stopped = self.processes.iter().map(|(words, _)| words.clone()).collect();
        self.processes.drain(..).try_for_each(|(_, process)| process.ended())
    }

    /// Starts all that were stopped, and waits until they serve.
    pub(crate) fn start_again(&mut self) -> Outcome<()> {
        let spawned = self.stopped.iter().map(|words| self.spawn(words)).collect::<Outcome<Vec<_>>>()?;
        for (words, process) in self.stopped.drain(..).zip(spawned) {
            self.processes.push((words, process.ready()?));
        }
        Ok(())
    }
}

/// Makes a CA in `dir`, and certificates for `client` and for these servers.
pub(crate) fn issue_certificates<'a>(dir: &'a Path, servers: impl IntoIterator<Item = &'a str>) -> Outcome<()> {
    run(&["cert", "init", "--dir", utf8(dir)?])?;
    let mut issue = vec!["cert", "issue", "client", "--dir", utf8(dir)?];
    issue.extend(servers);
    run(&issue)
}

/// A builder that presents the certificate `client`, if there is a folder of certificates.
pub(crate) fn client_builder(certificates: Option<&Path>) -> Outcome<ClientBuilder> {
    Ok(match certificates {
        Some(dir) => Client::builder().certificate(Credentials::load(dir, "client")?),
        None => Client::builder(),
    })
}

pub(crate) fn run(args: &[&str]) -> Outcome<()> {
    output(args).map(drop)
}

/// The standard output of a `flexlog` command that succeeds.
pub(crate) fn output(args: &[&str]) -> Outcome<String> {
    let output = again(&["flexlog"])?.args(args).output()?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    Err(format!("`flexlog {}`: {}", args.join(" "), String::from_utf8_lossy(&output.stderr)).into())
}
