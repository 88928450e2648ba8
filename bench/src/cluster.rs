//! Clusters of processes: a topology in a temporary folder, and its sequencers and replicas, each this program again as
//! the `flexlog` command.

use std::path::{Path, PathBuf};

use clap::ValueEnum;
use flexlog_client::{Client, ClientBuilder, Credentials, Log};
use flexlog_testkit::free_addresses;
use flexlog_testkit::group::Group;
use flexlog_testkit::topology::{Topology, certificate_commands, words};
use tempfile::TempDir;

use crate::Outcome;
use crate::measure::{folder_in, utf8};
use crate::servers::{self, ENDING, PATIENCE, Placement, again};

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
    /// The URL of the etcd that holds the metadata.
    pub(crate) etcd: Option<String>,
    /// More tables of the topology file.
    pub(crate) tables: String,
}

/// A cluster. Its processes end, and its folder goes, with it.
pub(crate) struct Cluster {
    /// Its processes, with names such as `root`, `root-standby-1` and `replica-1`.
    pub(crate) group: Group,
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
        let mut addresses = free_addresses(2 * specs.len() + count);
        let replicas = addresses.split_off(2 * specs.len());
        let standbys = addresses.split_off(specs.len());
        let traces = setup.traced.then(|| folder.path().join("traces"));
        traces.iter().try_for_each(std::fs::create_dir)?;
        let certificates = (setup.transport != Transport::Tcp).then(|| folder.path().join("certs"));
        let mut topology = Topology::new("bench", setup.transport.name());
        if let Some(url) = &setup.etcd {
            topology.etcd(url, "flexlog/bench");
        }
        topology.text += &format!("{}[storage]\nssd = false\n", setup.tables);
        let mut names = Vec::new();
        for ((spec, address), standby) in specs.iter().zip(&addresses).zip(&standbys) {
            topology.sequencer(&spec.name, address, spec.parent.as_deref(), spec.standby.then_some(standby.as_str()));
            names.extend((!spec.stand_in).then(|| spec.name.clone()));
        }
        let mut numbered = (1..).zip(&replicas);
        for (spec, shard) in specs.iter().filter(|spec| spec.replicas > 0).zip(1..) {
            topology.shard(shard, &spec.name, setup.min_view.unwrap_or(1));
            for (id, address) in numbered.by_ref().take(spec.replicas) {
                topology.replica(id, address);
                names.extend((!spec.stand_in).then(|| format!("replica-{id}")));
            }
        }
        if let Some(dir) = &certificates {
            issue_certificates(dir, &names)?;
        }
        let cluster = Self { group: Group::default(), addresses, replicas, certificates, traces, folder };
        std::fs::write(cluster.file(), topology.text)?;
        for name in &names {
            cluster.spawn(cluster.group.add_slot(name))?;
        }
        Ok(cluster)
    }

    pub(crate) fn file(&self) -> PathBuf {
        self.folder.path().join("cluster.toml")
    }

    fn spawn(&self, slot: usize) -> Outcome<()> {
        let mut command = again(&["flexlog"])?;
        command.args(words(&self.group.name(slot))).arg(self.file());
        command.envs(self.traces.iter().map(|folder| ("FLEXLOG_TRACE_APPENDS", folder)));
        Ok(self.group.spawn(slot, &mut command)?)
    }

    fn wait_until_ready(&self, slots: impl IntoIterator<Item = usize>) -> Outcome<()> {
        for slot in slots {
            self.group.process(slot).next_line("ready ", PATIENCE)?;
        }
        Ok(())
    }

    fn slot(&self, name: &str) -> Outcome<usize> {
        let slot = self.group.find(name).filter(|slot| self.group.is_started(*slot));
        Ok(slot.ok_or_else(|| format!("{name} is not running"))?)
    }

    /// Waits until all that were launched serve.
    pub(crate) fn ready(self) -> Outcome<Self> {
        self.wait_until_ready(self.group.all())?;
        Ok(self)
    }

    /// Starts one more process, and waits until it serves.
    pub(crate) fn start(&mut self, name: &str) -> Outcome<()> {
        let slot = self.group.find(name).unwrap_or_else(|| self.group.add_slot(name));
        self.spawn(slot)?;
        self.wait_until_ready([slot])
    }

    /// Stops one process with SIGTERM.
    pub(crate) fn end(&mut self, name: &str) -> Outcome<()> {
        self.group.terminate(&[self.slot(name)?], ENDING)?;
        Ok(())
    }

    /// Kills one process with SIGKILL.
    pub(crate) fn kill(&mut self, name: &str) -> Outcome<()> {
        self.group.kill(self.slot(name)?);
        Ok(())
    }

    /// Puts the sequencers of the positions `near` on the client's processor, and all others on the servers'.
    pub(crate) fn place(&self, placement: Placement, near: &[&str]) -> Outcome<()> {
        let [client, server] = placement.processors()?;
        for slot in self.group.running() {
            let is_near = near.contains(&self.group.name(slot).as_str());
            servers::bind(self.group.process(slot).id(), if is_near { &client } else { &server })?;
        }
        Ok(())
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
        self.group.terminate(&self.group.running(), ENDING)?;
        Ok(())
    }
}

/// Makes a CA in `dir`, and certificates for `client` and for these servers.
pub(crate) fn issue_certificates(dir: &Path, servers: &[String]) -> Outcome<()> {
    certificate_commands(utf8(dir)?, servers, &[]).iter().try_for_each(|words| run(words))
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
    output_of(again(&["flexlog"])?, args)
}

/// As [`output`], with this `flexlog` command.
pub(crate) fn output_of(mut flexlog: std::process::Command, args: &[&str]) -> Outcome<String> {
    let output = flexlog.args(args).output()?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    Err(format!("`flexlog {}`: {}", args.join(" "), String::from_utf8_lossy(&output.stderr)).into())
}
