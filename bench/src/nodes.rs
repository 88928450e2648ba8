//! Clusters of `flexlog serve` nodes with default settings, each node this program again as the `flexlog` command.

use std::path::PathBuf;
use std::time::Duration;

use flexlog_testkit::group::Group;
use flexlog_testkit::wait::poll;
use flexlog_testkit::{Endpoint, free_addresses};
use tempfile::TempDir;

use crate::Outcome;
use crate::cluster;
use crate::measure::{folder_in, utf8};
use crate::servers::{ENDING, PATIENCE, again};

/// The pause between two attempts of a command.
const RETRY_AFTER: Duration = Duration::from_millis(200);

/// The nodes of a cluster. They end, and their folder goes, with it.
pub(crate) struct Nodes {
    /// In the order of the endpoints.
    pub(crate) group: Group,
    pub(crate) endpoints: Vec<Endpoint>,
    /// Where each node serves HTTP.
    pub(crate) http: Vec<String>,
    /// With TLS, the folder of the certificates `node` and `client`.
    pub(crate) certificates: Option<PathBuf>,
    folder: TempDir,
}

impl Nodes {
    /// Starts a node at each endpoint, in a folder in `parent`. They wait for [`Operator::init`].
    pub(crate) fn launch(parent: &str, endpoints: Vec<Endpoint>, uses_tls: bool) -> Outcome<Self> {
        let folder = folder_in(parent)?;
        let certificates = uses_tls.then(|| folder.path().join("certs"));
        if let Some(dir) = &certificates {
            cluster::issue_certificates(dir, &["node".to_owned()])?;
        }
        let http = free_addresses(endpoints.len());
        let nodes = Self { group: Group::default(), endpoints, http, certificates, folder };
        for endpoint in &nodes.endpoints {
            nodes.spawn(nodes.group.add_slot(&endpoint.listen))?;
        }
        Ok(nodes)
    }

    fn spawn(&self, node: usize) -> Outcome<()> {
        let Endpoint { listen, advertised } = &self.endpoints[node];
        let mut command = again(&["flexlog", "serve", "--listen", listen, "--advertise", advertised])?;
        command.args(["--peers", &self.addresses(), "--http", &self.http[node]]);
        command.arg("--dir").arg(self.folder.path().join(listen));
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

    pub(crate) fn operator(&self) -> Outcome<Operator> {
        let mut options = vec!["--cluster".to_owned(), self.addresses()];
        if let Some(dir) = &self.certificates {
            options.extend(["--certs".to_owned(), utf8(dir)?.to_owned()]);
        }
        Ok(Operator { options })
    }
}

/// Runs `flexlog` commands against one cluster. Its calls block.
pub(crate) struct Operator {
    options: Vec<String>,
}

impl Operator {
    /// Creates the cluster, and waits until it is whole.
    pub(crate) fn init(&self) -> Outcome<()> {
        self.retry(&["cluster", "init"], |_| true)?;
        self.wait_until_whole()
    }

    /// Waits until all nodes serve and all replicas are in their views.
    pub(crate) fn wait_until_whole(&self) -> Outcome<()> {
        self.retry(&["status", "--check", "--interval", "0"], |_| true)
    }

    /// Repeats a command until it succeeds and `is_done` accepts its output, for at most a minute.
    pub(crate) fn retry(&self, command: &[&str], is_done: impl Fn(&str) -> bool) -> Outcome<()> {
        let mut words = command.to_vec();
        words.extend(self.options.iter().map(String::as_str));
        let attempt = || match cluster::output(&words)? {
            output if is_done(&output) => Outcome::Ok(()),
            output => Err(format!("`flexlog {}` still prints: {output}", command.join(" ")).into()),
        };
        Ok(poll(PATIENCE, RETRY_AFTER, attempt)?)
    }
}
