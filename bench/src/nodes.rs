//! Clusters of `flexlog serve` nodes, each node this program again as the `flexlog` command.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use async_trait::async_trait;
use flexlog_client::status::ReplicaStatus;
use flexlog_client::{Client, ClientBuilder, ClientConnection, Connect, ConnectError, Dialer, Hello, ShardInfo};
use flexlog_net::tcp;
use flexlog_protocol::address::split;
use flexlog_testkit::group::Group;
use flexlog_testkit::wait::poll;
use flexlog_testkit::{Endpoint, free_addresses};
use serde_json::Value;
use tempfile::TempDir;

use crate::Outcome;
use crate::cluster;
use crate::measure::{folder_in, utf8};
use crate::servers::{ENDING, PATIENCE, again};

/// The pause between two attempts of a command.
const RETRY_AFTER: Duration = Duration::from_millis(200);

/// Adds settings to the command of the node with this index.
type Configure = dyn Fn(usize, &mut Command) + Send + Sync;

/// The nodes of a cluster. They end, and their folder goes, with it.
pub(crate) struct Nodes {
    /// In the order of the endpoints.
    pub(crate) group: Group,
    pub(crate) endpoints: Vec<Endpoint>,
    /// Where each node serves HTTP.
    pub(crate) http: Vec<String>,
    /// With TLS, the folder of the certificates `node` and `client`.
    pub(crate) certificates: Option<PathBuf>,
    pub(crate) folder: TempDir,
    configure: Box<Configure>,
    program: Option<PathBuf>,
}

/// The `flexlog` command of another program, or else of this one.
fn flexlog(program: Option<&Path>) -> Outcome<Command> {
    program.map_or_else(|| again(&["flexlog"]), |program| Ok(Command::new(program)))
}

impl Nodes {
    /// Starts a node at each endpoint, in a folder in `parent`. They wait for [`Operator::init`].
    pub(crate) fn launch(parent: &str, endpoints: Vec<Endpoint>, uses_tls: bool) -> Outcome<Self> {
        Self::launch_with(parent, endpoints, uses_tls, |_, _| {})
    }

    /// As [`Nodes::launch`], with other settings than the defaults.
    pub(crate) fn launch_with(
        parent: &str,
        endpoints: Vec<Endpoint>,
        uses_tls: bool,
        configure: impl Fn(usize, &mut Command) + Send + Sync + 'static,
    ) -> Outcome<Self> {
        Self::launch_program(None, parent, endpoints, uses_tls, configure)
    }

    /// As [`Nodes::launch_with`]. The nodes and their operator use `program`, if there is one.
    pub(crate) fn launch_program(
        program: Option<&Path>,
        parent: &str,
        endpoints: Vec<Endpoint>,
        uses_tls: bool,
        configure: impl Fn(usize, &mut Command) + Send + Sync + 'static,
    ) -> Outcome<Self> {
        let folder = folder_in(parent)?;
        let certificates = uses_tls.then(|| folder.path().join("certs"));
        if let Some(dir) = &certificates {
            cluster::issue_certificates(dir, &["node".to_owned()])?;
        }
        let http = free_addresses(endpoints.len());
        let nodes = Self {
            group: Group::default(),
            endpoints,
            http,
            certificates,
            folder,
            configure: Box::new(configure),
            program: program.map(Path::to_owned),
        };
        for endpoint in &nodes.endpoints {
            nodes.spawn(nodes.group.add_slot(&endpoint.listen))?;
        }
        Ok(nodes)
    }

    pub(crate) fn is_other_release(&self) -> bool {
        self.program.is_some()
    }

    pub(crate) fn folder_of(&self, node: usize) -> PathBuf {
        self.folder.path().join(&self.endpoints[node].listen)
    }

    /// Starts a stopped node, without waiting until it serves.
    pub(crate) fn spawn(&self, node: usize) -> Outcome<()> {
        let Endpoint { listen, advertised } = &self.endpoints[node];
        let mut command = flexlog(self.program.as_deref())?;
        command.args(["serve", "--listen", listen, "--advertise", advertised]);
        command.args(["--peers", &self.addresses(), "--http", &self.http[node]]);
        command.arg("--dir").arg(self.folder_of(node));
        (self.configure)(node, &mut command);
        if let Some(dir) = &self.certificates {
            for (option, file) in [("--cert", "node.pem"), ("--key", "node.key"), ("--ca", "ca.pem")] {
                command.arg(option).arg(dir.join(file));
            }
        }
        Ok(self.group.spawn(node, &mut command)?)
    }

    /// The advertised addresses, separated by commas.
    pub(crate) fn addresses(&self) -> String {
        Vec::from_iter(self.endpoints.iter().map(|endpoint| endpoint.advertised.as_str())).join(",")
    }

    /// Stops a node with SIGTERM and starts it again, without waiting until it serves.
    pub(crate) fn restart(&mut self, node: usize) -> Outcome<()> {
        self.group.terminate(&[node], ENDING)?;
        self.spawn(node)
    }

    /// A client by TCP that reaches only one node, and so reads there. It cannot append.
    pub(crate) async fn connect_only(&self, node: usize, builder: ClientBuilder) -> Outcome<Client> {
        let address = &self.endpoints[node].advertised;
        Ok(builder.dialer(OnlyNode(address.clone())).connect(address).await?)
    }

    /// The status of a node's replica in the view of a shard.
    pub(crate) async fn replica(&self, node: usize, shard: &ShardInfo) -> Outcome<ReplicaStatus> {
        let own = &self.endpoints[node].advertised;
        let missing = || format!("the node {own} has no replica in the view of shard {}", shard.shard);
        let address = shard.addresses.iter().find(|address| split(address).0 == own).ok_or_else(missing)?;
        let status = Client::connect(address).await?.status().await?;
        let mut replicas = status.shards.into_iter().flat_map(|shard| shard.replicas);
        Ok(replicas.find(|status| shard.view.members.contains(&status.replica)).ok_or_else(missing)?)
    }

    pub(crate) fn operator(&self) -> Outcome<Operator> {
        let mut options = vec!["--cluster".to_owned(), self.addresses()];
        if let Some(dir) = &self.certificates {
            options.extend(["--certs".to_owned(), utf8(dir)?.to_owned()]);
        }
        Ok(Operator { options, program: self.program.clone() })
    }
}

/// Dials only the servers of the node at this address.
#[derive(Debug)]
struct OnlyNode(String);

/// An address that is not dialed.
struct Excluded(String);

impl Dialer for OnlyNode {
    fn dial(&self, address: &str) -> Box<dyn Connect> {
        if split(address).0 == self.0 {
            Box::new(tcp::Connector::new(address.to_owned(), PATIENCE))
        } else {
            Box::new(Excluded(address.to_owned()))
        }
    }
}

#[async_trait]
impl Connect for Excluded {
    async fn connect(&self, _: &Hello) -> Result<ClientConnection, ConnectError> {
        Err(ConnectError::Unreachable { address: self.address(), source: std::io::ErrorKind::HostUnreachable.into() })
    }

    fn address(&self) -> String {
        self.0.clone()
    }
}

/// Runs `flexlog` commands against one cluster. Its calls block.
pub(crate) struct Operator {
    options: Vec<String>,
    program: Option<PathBuf>,
}

impl Operator {
    /// Creates the cluster, and waits until it is whole.
    pub(crate) fn init(&self) -> Outcome<()> {
        self.init_with(&[])
    }

    /// As [`Operator::init`], with options of `flexlog cluster init`.
    pub(crate) fn init_with(&self, options: &[&str]) -> Outcome<()> {
        self.retry(&[&["cluster", "init"], options].concat(), |_| true)?;
        self.wait_until_whole()
    }

    /// Waits until all nodes serve and all replicas are in their views.
    pub(crate) fn wait_until_whole(&self) -> Outcome<()> {
        self.retry(&["status", "--check", "--interval", "0"], |_| true)
    }

    /// Waits until placement has nothing left to move, and the cluster is whole.
    pub(crate) fn wait_until_settled(&self) -> Outcome<()> {
        let is_settled = |list: &str| serde_json::from_str(list).is_ok_and(|list: Value| list["settled"] == true);
        self.retry(&["node", "ls", "--json"], is_settled)?;
        self.wait_until_whole()
    }

    /// Runs a command once, and returns its output.
    pub(crate) fn run(&self, command: &[&str]) -> Outcome<String> {
        let mut words = command.to_vec();
        words.extend(self.options.iter().map(String::as_str));
        cluster::output_of(flexlog(self.program.as_deref())?, &words)
    }

    /// Repeats a command until it succeeds and `is_done` accepts its output, for at most a minute.
    pub(crate) fn retry(&self, command: &[&str], is_done: impl Fn(&str) -> bool) -> Outcome<()> {
        let attempt = || match self.run(command)? {
            output if is_done(&output) => Outcome::Ok(()),
            output => Err(format!("`flexlog {}` still prints: {output}", command.join(" ")).into()),
        };
        Ok(poll(PATIENCE, RETRY_AFTER, attempt)?)
    }
}
