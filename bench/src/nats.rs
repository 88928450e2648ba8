//! A cluster of NATS servers with JetStream. Servers are named by their index.

use std::fmt::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};

use flexlog_testkit::group::Group;
use flexlog_testkit::{Endpoint, free_addresses};
use tempfile::TempDir;

use crate::Outcome;
use crate::measure::folder_in;

/// The servers end, and their folder goes, with it.
pub(crate) struct NatsServers {
    pub(crate) group: Group,
    /// Of each server.
    #[cfg_attr(not(feature = "peers"), expect(dead_code, reason = "only `http` uses them"))]
    pub(crate) websockets: Vec<String>,
    _folder: TempDir,
}

impl NatsServers {
    /// Starts a server for each pair of endpoints, in a folder in `parent`, without waiting until they serve.
    pub(crate) fn launch(
        program: &Path,
        parent: &str,
        for_clients: &[Endpoint],
        for_routes: &[Endpoint],
        syncs_always: bool,
    ) -> Outcome<Self> {
        let folder = folder_in(parent)?;
        let websockets = free_addresses(for_clients.len());
        let routes: Vec<_> = for_routes.iter().map(|route| format!("nats://{}", route.advertised)).collect();
        let group = Group::default();
        for (nth, (Endpoint { listen, advertised }, route)) in for_clients.iter().zip(for_routes).enumerate() {
            let (host, port) = listen.split_once(':').ok_or("an address has a port")?;
            let mut text = format!("websocket {{ listen: \"{}\", no_tls: true }}\n", websockets[nth]);
            if syncs_always {
                writeln!(text, "jetstream {{ sync_interval: always }}")?;
            }
            let config = folder.path().join(format!("{nth}.conf"));
            std::fs::write(&config, text)?;
            let mut other_routes = routes.clone();
            other_routes.remove(nth);
            let mut command = Command::new(program);
            command.arg("--config").arg(config);
            command
                .args(["--name", &nth.to_string(), "--addr", host, "--port", port, "--client_advertise", advertised])
                .args(["--jetstream", "--store_dir"])
                .arg(folder.path().join(nth.to_string()))
                .args(["--cluster_name", "bench", "--cluster", &format!("nats://{}", route.listen)])
                .args(["--cluster_advertise", &route.advertised, "--routes", &other_routes.join(",")]);
            group
                .spawn(group.add_slot(listen), command.stderr(Stdio::null()))
                .map_err(|error| format!("{} cannot be started: {error}", program.display()))?;
        }
        Ok(Self { group, websockets, _folder: folder })
    }
}
