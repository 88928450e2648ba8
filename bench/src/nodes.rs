//! Clusters of `flexlog serve` nodes with default settings, each node this program again as the `flexlog` command.

use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use tempfile::TempDir;

use crate::Outcome;
use crate::cluster::{self, Endpoint, free_addresses};
use crate::measure::{folder_in, utf8};
use crate::servers::{Process, again};

/// How long a command is repeated, and the pause between two attempts.
const PATIENCE: Duration = Duration::from_secs(60);
const RETRY_AFTER: Duration = Duration::from_millis(200);

/// The nodes of a cluster. They end, and their folder goes, with it.
pub(crate) struct Nodes {
    /// In the order of the endpoints.
    pub(crate) processes: Vec<Process>,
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
            cluster::issue_certificates(dir, ["node"])?;
        }
        let http = free_addresses(endpoints.len())?;
        let mut nodes = Self { processes: Vec::new(), endpoints, http, certificates, folder };
        nodes.processes = (0..nodes.endpoints.len()).map(|node| nodes.spawn(node)).collect::<Outcome<_>>()?;
        Ok(nodes)
    }

    fn spawn(&self, node: usize) -> Outcome<Process> {
        let Endpoint { listen, advertised } = &self.endpoints[node];
        let mut command = again(&["flexlog", "serve", "--listen", listen, "--advertise", advertised])?;
        command.args(["--peers", &self.addresses(), "--http", &self.http[node]]);
        command.arg("--dir").arg(self.folder.path().join(listen));
        if let Some(dir) = &self.certificates {
            for (option, file) in [("--cert", "node.pem"), ("--key", "node.key"), ("--ca", "ca.pem")] {
                command.arg(option).arg(dir.join(file));
            }
        }
        Ok(Process::spawn(&mut command)?)
    }

    /// The advertised addresses, separated by commas.
    pub(crate) fn addresses(&self) -> String {
        Vec::from_iter(self.endpoints.iter().map(|endpoint| endpoint.advertised.as_str())).join(",")
    }

    /// Stops a node with SIGTERM and starts it again, without waiting until it serves.
    pub(crate) fn restart(&mut self, node: usize) -> Outcome<()> {
        let process = self.processes.remove(node);
        process.ask_to_end()?;
        process.ended()?;
        self.processes.insert(node, self.spawn(node)?);
        Ok(())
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
        let begun = Instant::now();
        loop {
            let error = match cluster::output(&words) {
                Ok(output) if is_done(&output) => return Ok(()),
                Ok(output) => format!("`flexlog {}` still prints: {output}", command.join(" ")).into(),
                Err(error) => error,
            };
            if begun.elapsed() > PATIENCE {
                return Err(error);
            }
            thread::sleep(RETRY_AFTER);
        }
    }
}
