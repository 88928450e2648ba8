//! `flexlog config`: validates and describes a topology file.
//!
//! Exit codes: 0 the file is good, 1 it is not, or cannot be read.

use std::path::PathBuf;

use clap::Subcommand;
use flexlog_server::access::exposure::{ModeOption, is_loopback};
use flexlog_server::process::built_without;
use flexlog_server::rollback::check_folder;
use flexlog_tree_config::access::AccessMode;
use flexlog_tree_config::topology::{
    Device, MetadataPlace, Sequencer, Shard, Topology, TopologyError, Transport, host_of,
};
use serde_json::{Value, json};

use super::output::{Output, object};
use super::{Stop, count};

/// Arguments of `flexlog config`.
#[derive(Subcommand)]
pub(crate) enum ConfigCommand {
    /// Validate a topology file and print its tree, without starting or changing anything.
    Check {
        /// The topology file.
        #[arg(value_name = "FILE")]
        file: PathBuf,
        /// Print one JSON object.
        #[arg(long)]
        json: bool,
    },
}

pub(crate) fn run(command: &ConfigCommand) -> Result<(), Stop> {
    let ConfigCommand::Check { file, json } = command;
    let output = Output::new(*json);
    let (file, errors, text) = match Topology::load(file) {
        Ok(topology) => match check_start(&topology) {
            Ok(()) => {
                warn_of_hosts(&topology);
                return output.result(&as_json(&topology), describe(&topology));
            }
            Err(Stop::Failed(why)) if *json => (json!(topology.file), json!([{ "line": null, "message": why }]), None),
            refused => return refused,
        },
        Err(TopologyError::Wrong(found)) => {
            let errors = found.problems.iter().map(|problem| object!(Some(problem) => line, message;));
            (json!(found.file), errors.collect(), Some(found.to_string()))
        }
        Err(error) => return Err(error.into()),
    };
    output.result(&json!({ "good": false, "file": file, "errors": errors }), text).and(Err(Stop::Told))
}

/// Names each host whose loss stops something, unless the whole cluster is on one loopback address.
fn warn_of_hosts(topology: &Topology) {
    let root = &topology.root().address;
    if is_loopback(root) && topology.addresses().all(|address| host_of(address) == host_of(root)) {
        return;
    }
    for (host, parts) in topology.single_points_of_failure() {
        let parts = parts.join(", ");
        super::note(&format!("warning: the loss of host {host} stops {parts}: add or move processes to other hosts"));
    }
}

/// Runs those startup checks of the file's processes that are possible on this machine.
fn check_start(topology: &Topology) -> Result<(), Stop> {
    let lacks = |needs, feature| Err(built_without(topology, needs, feature).into());
    check_folder(&topology.data)?;
    if let Some(Err(error)) = topology.storage.archive.as_deref().map(flexlog_objects::Location::parse) {
        return Err(Stop::Failed(format!("{}: archive: {error}", topology.file.display())));
    }
    let is_guarded = topology.access().is_some() || topology.transport != Transport::Tcp;
    if let Some(address) = topology.addresses().find(|address| !is_guarded && !is_loopback(address)) {
        let refusal = ModeOption::File(topology.file.clone()).refusal(address);
        super::note(&refusal.to_string());
    }
    if let (Transport::Quic { .. }, false) = (&topology.transport, cfg!(feature = "quic")) {
        return lacks("uses QUIC", "quic");
    }
    if let (MetadataPlace::Etcd { .. }, false) = (&topology.metadata, cfg!(feature = "etcd")) {
        return lacks("keeps its metadata in etcd", "etcd");
    }
    if let (Some(Device::Pmem2), false) = (topology.storage.device, cfg!(feature = "pmem2")) {
        return lacks("uses the device pmem2", "pmem2");
    }
    #[cfg(feature = "quic")]
    if let Transport::Quic { certificates } = &topology.transport {
        let dir = certificates.display();
        if !certificates.exists() {
            let advice = "create it with `flexlog cert init`";
            super::note(&format!("{dir} does not exist, and each process needs it to start: {advice}"));
            return Ok(());
        }
        let missing = super::cluster::missing_certificates(topology, certificates)?;
        if !missing.is_empty() {
            let missing = missing.join(", ");
            super::note(&format!("{dir} has no certificate for {missing}: each is needed where its process runs"));
        }
    }
    Ok(())
}

/// How many processes and shards a cluster has, in words.
pub(super) fn census(topology: &Topology) -> String {
    let (standbys, shards) = (topology.standbys().count(), topology.shards());
    let standbys = if standbys == 0 { String::new() } else { format!("{}, ", count(standbys, "standby")) };
    let replicas = count(shards.iter().map(|shard| shard.replicas.len()).sum::<usize>(), "replica");
    let (sequencers, shards) = (count(topology.sequencers().len(), "sequencer"), count(shards.len(), "shard"));
    format!("{sequencers}, {standbys}{shards}, {replicas}")
}

fn voter_names(topology: &Topology) -> Vec<&str> {
    topology.voters().iter().map(|voter| voter.name.as_str()).collect()
}

fn describe(topology: &Topology) -> Vec<String> {
    let mut lines = vec![
        format!("cluster {}: {}", topology.cluster.as_deref().unwrap_or("without a name"), census(topology)),
        match &topology.transport {
            Transport::Tcp => "transport tcp".to_owned(),
            Transport::Quic { certificates } => {
                format!("transport {}, certificates in {}", encrypted_transport(topology), certificates.display())
            }
        },
        match &topology.metadata {
            MetadataPlace::Embedded if !topology.voters().is_empty() => {
                format!("metadata embedded, replicated over {}", voter_names(topology).join(", "))
            }
            MetadataPlace::Embedded => format!("metadata embedded, kept by {}", topology.root().name),
            MetadataPlace::Etcd { endpoints, prefix } => {
                format!("metadata in etcd {} below {prefix}", endpoints.join(", "))
            }
        },
        format!("data in {}", topology.data.display()),
    ];
    lines.extend(topology.access().map(|mode| match mode {
        AccessMode::Rights => "rights are turned on at the start".to_owned(),
        AccessMode::Open => "open to everybody who reaches it, while rights are off".to_owned(),
    }));
    if topology.standbys().next().is_some() {
        lines.push(format!("a standby takes over after {} ms of silence", topology.detect_ms));
    }
    // The tree may be deep, so this uses an explicit stack.
    let mut next = vec![(0, topology.root())];
    while let Some((depth, sequencer)) = next.pop() {
        let indent = "  ".repeat(depth);
        let linger = match sequencer.linger_micros {
            0 => String::new(),
            micros => format!(", lingers {micros} µs"),
        };
        lines.push(format!("{indent}{} at {}{linger}", sequencer.name, sequencer.address));
        for (number, address) in (1..).zip(&sequencer.standbys) {
            lines.push(format!("{indent}  {} at {address}", Topology::standby_name(&sequencer.name, number)));
        }
        for shard in topology.shards_of(&sequencer.name) {
            lines.push(format!("{indent}  shard {}, views of {} or more", shard.id, shard.min_view));
            for replica in &shard.replicas {
                lines.push(format!("{indent}    replica {} at {}", replica.id, replica.address));
            }
        }
        let children: Vec<&Sequencer> = topology.children(&sequencer.name).collect();
        next.extend(children.into_iter().rev().map(|child| (depth + 1, child)));
    }
    lines
}

/// The name of the transport in a file that has certificates.
fn encrypted_transport(topology: &Topology) -> &'static str {
    if topology.is_tls_over_tcp() { "tls" } else { "quic" }
}

fn as_json(topology: &Topology) -> Value {
    let transport = match &topology.transport {
        Transport::Tcp => json!({ "kind": "tcp" }),
        Transport::Quic { certificates } => {
            json!({ "kind": encrypted_transport(topology), "certificates": certificates })
        }
    };
    let metadata = match &topology.metadata {
        MetadataPlace::Embedded => {
            json!({ "backend": "embedded", "sequencer": topology.root().name, "voters": voter_names(topology) })
        }
        MetadataPlace::Etcd { endpoints, prefix } => {
            json!({ "backend": "etcd", "endpoints": endpoints, "prefix": prefix })
        }
    };
    let sequencer = |it: &Sequencer| {
        let depth = topology.depth(&it.name);
        object!(Some(it) => name, parent, address, linger_micros, standbys; "depth": depth)
    };
    let shard = |shard: &Shard| {
        let replicas = shard.replicas.iter().map(|it| object!(Some(it) => id, address;));
        object!(Some(shard) => id, leaf, min_view; "replicas": Value::from_iter(replicas))
    };
    let hosts =
        topology.single_points_of_failure().into_iter().map(|(host, stops)| json!({ "host": host, "stops": stops }));
    object!(Some(topology) => cluster, data, detect_ms, replica_timeout_ms;
        "good": true,
        "single_points_of_failure": Value::from_iter(hosts),
        "transport": transport,
        "metadata": metadata,
        "sequencers": Value::from_iter(topology.sequencers().iter().map(sequencer)),
        "shards": Value::from_iter(topology.shards().iter().map(shard)),
    )
}
