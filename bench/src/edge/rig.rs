//! A log of three replicas and a primary, with an edge beside them and others on demand: all processes on loopback.

use flexlog_testkit::process::Process;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use super::EdgeArgs;
use super::http::Connection;
use super::load::Site;
use crate::Outcome;
use crate::measure::{folder_in, utf8};
use crate::servers;

const MODULE: &[u8] = include_bytes!("../../edge/apps.wasm");
const NODE: [&str; 5] = ["--listen", "127.0.0.1:0", "--runs", "512", "--allow-pause"];
/// A call may touch 256.
const KEYS_A_CALL: usize = 250;

/// Its fields are in the order in which they must end.
pub(super) struct Rig {
    /// An edge without delay, for calls that run at the primary's side.
    pub(super) beside: Process,
    primary: Process,
    _log: Process,
    program: PathBuf,
    pub(super) folder: tempfile::TempDir,
}

impl Rig {
    pub(super) fn start(args: &EdgeArgs) -> Outcome<Self> {
        let (flexlog, program) =
            (find(args.flexlog.as_deref(), "flexlog")?, find(args.program.as_deref(), "flexlog-edge")?);
        let folder = folder_in(&args.dir)?;
        let data = folder.path().join("log");
        let up = ["up", "--shards", "1", "--listen", "127.0.0.1:0", "--http", "none", "--dir", utf8(&data)?];
        let log = servers::when_ready(servers::spawn(Command::new(flexlog).args(up))?)?;
        let primary = node(&program, &["primary", "--cluster", log.address()])?;
        let beside = node(&program, &["edge", "--primary", primary.address()])?;
        Ok(Self { beside, primary, _log: log, program, folder })
    }

    /// An edge that is a round trip away from the primary.
    pub(super) fn edge(&self, trip_ms: u64) -> Outcome<Process> {
        node(&self.program, &["edge", "--primary", self.primary.address(), "--rtt", &format!("{trip_ms}ms")])
    }

    /// Clients that are a round trip away from the edge beside the primary.
    pub(super) fn afar(&self, trip_ms: u64, clients: usize) -> Site<'_> {
        Site { address: self.beside.address(), trip: Duration::from_millis(trip_ms), clients }
    }

    /// Makes a domain with the functions and these values.
    pub(super) async fn deploy(&self, domain: &str, values: &[(String, String)]) -> Outcome<()> {
        let module = self.folder.path().join("apps.wasm");
        std::fs::write(&module, MODULE)?;
        let args = ["deploy", domain, utf8(&module)?, "--primary", self.primary.address(), "--allow-pause"];
        let deployed = Command::new(&self.program).args(args).output()?;
        if !deployed.status.success() {
            return Err(format!("cannot deploy {domain}: {}", String::from_utf8_lossy(&deployed.stderr)).into());
        }
        let mut connection = Connection::open(self.beside.address()).await?;
        for values in values.chunks(KEYS_A_CALL) {
            connection.post(&format!("/{domain}/load"), &serde_json::to_string(values)?).await?;
        }
        Ok(())
    }
}

/// Clients next to an edge.
pub(super) fn near(edge: &Process, clients: usize) -> Site<'_> {
    Site { address: edge.address(), trip: Duration::ZERO, clients }
}

/// Returns once the edges have the domain's module, and the current value of each of these keys.
pub(super) async fn warm<'a>(
    edges: impl IntoIterator<Item = &'a Process>,
    domain: &str,
    values: &[(String, String)],
) -> Outcome<()> {
    let (keys, path) = (Vec::from_iter(values.iter().map(|(key, _)| key)), format!("/{domain}/touch"));
    let fill = async |edge: &Process| {
        let (mut connection, start) = (Connection::open(edge.address()).await?, std::time::Instant::now());
        for keys in keys.chunks(KEYS_A_CALL) {
            let keys = serde_json::to_string(keys)?;
            while !connection.post(&path, &keys).await?.is_valid {
                if start.elapsed() > Duration::from_secs(120) {
                    return Err(format!("an edge does not come to run {path} itself").into());
                }
            }
        }
        Outcome::Ok(())
    };
    futures::future::try_join_all(edges.into_iter().map(&fill)).await.map(drop)
}

fn node(program: &Path, args: &[&str]) -> Outcome<Process> {
    servers::when_ready(servers::spawn(Command::new(program).args(args).args(NODE))?)
}

fn find(given: Option<&Path>, name: &str) -> Outcome<PathBuf> {
    let path = given.map_or(std::env::current_exe()?.with_file_name(name), Path::to_owned);
    path.canonicalize().map_err(|error| {
        format!("{}: {error}. Run: cargo build --release -p flexlog-node -p flexlog-edge-node", path.display()).into()
    })
}
