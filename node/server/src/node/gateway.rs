//! Joins a node to the cluster that it has found: registers it in the metadata, and starts its gateway.

use std::rc::Rc;
use std::sync::Arc;

use flexlog_tree_config::nodes::Node;
use flexlog_tree_config::nodes::recover::Recovery;
use flexlog_tree_config::operations::{self, OperationError};
use flexlog_tree_config::record::Voter;
use flexlog_tree_config::{Key, Metadata, nodes};

use super::{Ended, Event, LocalNode, Phase, discovery, sole_voter};
use crate::access::exposure::{ModeOption, is_loopback};
use crate::access::{Access, Setup};
use crate::clustered::{links, read_tree, retry};
use crate::error::StartError;
use crate::metadata_host::MetadataHost;
use crate::migrate::migrate_cluster;
use crate::port_dialer::{LocalServers, PortDialer};
use crate::server::{Dialer, Mode, Opened, Peers, Server};
use crate::stores::Stores;

/// Waits for the metadata, and starts the gateway. Returns a reason if the node must end instead.
pub(super) async fn join(node: &Rc<LocalNode>) -> Result<Option<Ended>, StartError> {
    node.voter.serve_unreplicated().await?;
    sole_voter::confirm(node).await;
    let cluster = node.connector.cluster();
    let (_, tree) = read_tree(&*node.metadata).await?;
    node.connector.key.observe_level(tree.level());
    node.lineage.join(&Recovery::of(&tree).history());
    if node.lineage.is_ended() {
        return Ok(Some(Ended::Replace));
    }
    let known = nodes::nodes(&tree);
    // A node that was named after an earlier address has lost that name with its folder.
    let is_nameless = node.options.name.is_none() && node.folder.identity().cluster.is_none();
    if let Some(former) = known.iter().find(|it| is_nameless && it.address == node.address && it.name != node.name) {
        node.folder.update(|identity| {
            identity.name.clone_from(&former.name);
            identity.cluster = Some(cluster);
        })?;
        return Ok(Some(Ended::Restart));
    }
    if let Some(namesake) = known.iter().find(|it| it.name == node.name && it.address != node.address) {
        check_gone(node, &namesake.address).await?;
    }
    check_reachable(node, &known)?;
    check_nested_zone(node, &known).await?;
    let dialer = Dialer::new(node.connector.transport.clone(), node.connector.key.clone(), cluster);
    migrate_cluster(&*node.metadata, &dialer, &node.address, None).await?;
    retry(async || Ok(register(node).await?)).await?;
    node.folder.update(|identity| identity.join(cluster))?;
    start(node).await?;
    Ok(None)
}

/// Fails if a new node advertises a loopback address to a cluster of other machines, which could never reach it.
fn check_reachable(node: &LocalNode, known: &[Node]) -> Result<(), StartError> {
    let is_remote = |other: &Node| other.name != node.name && !is_loopback(&other.address);
    if !is_loopback(&node.address) || known.is_empty() || !known.iter().all(is_remote) {
        return Ok(());
    }
    Err(StartError::Topology(format!(
        "the cluster's nodes are on other machines, and cannot reach this one at {}: give --listen or --advertise an \
         address of this machine",
        node.address
    )))
}

/// Fails if this node brings a nested zone to a cluster in which another node's planner would misplace it.
async fn check_nested_zone(node: &LocalNode, known: &[Node]) -> Result<(), StartError> {
    let own = node.record();
    if !own.has_nested_zone() || known.iter().any(|it| it.name == own.name && it.zone == own.zone) {
        return Ok(());
    }
    let answers = discovery::ask(node, known.iter().map(|it| it.address.clone())).await;
    let states = answers.iter().filter_map(|(_, answer)| answer.as_ref().ok());
    Ok(nodes::check_know_nested_zones(states)?)
}

/// Fails if a process with this node's name still runs at `address`.
async fn check_gone(node: &LocalNode, address: &str) -> Result<(), StartError> {
    match node.describe(address).await {
        Ok(other) if other.node.name == node.name && other.process != node.process && other.cluster.is_some() => {
            Err(StartError::Topology(format!(
                "node '{}' runs at {address} already: stop that process first, or give this one another --name and an \
                 empty folder",
                node.name
            )))
        }
        _ => Ok(()),
    }
}

async fn register(node: &LocalNode) -> Result<(), OperationError> {
    let metadata = &*node.metadata;
    nodes::register(metadata, &node.record()).await?;
    // An export names no voters, and other nodes find the metadata only through them.
    let own = Voter { name: node.name.clone(), address: node.address.clone() };
    operations::set_voters(metadata, |present| if present.is_empty() { vec![own.clone()] } else { present.to_vec() })
        .await?;
    if let Some(replace_after) = node.options.replace_after {
        let mut settings = nodes::settings(&operations::tree(metadata).await?);
        if settings.replace_after_secs != replace_after.as_secs() {
            settings.replace_after_secs = replace_after.as_secs();
            nodes::set_settings(metadata, settings).await?;
        }
    }
    Ok(())
}

async fn open_access(node: &LocalNode) -> Result<Arc<Access>, StartError> {
    let setup = Setup {
        name: node.name.clone(),
        folder: node.folder.path().to_owned(),
        key: node.connector.key.clone(),
        mode: node.options.access,
        option: ModeOption::Flag,
    };
    let access = retry(async || Access::open(&setup, &*node.metadata).await).await?;
    let is_encrypted = node.connector.transport.has_certificates();
    access.check_address(&node.options.listen, is_encrypted)?;
    node.options.http.iter().chain(&node.options.kafka).try_for_each(|port| access.check_http(port))?;
    Ok(access)
}

async fn start(node: &Rc<LocalNode>) -> Result<(), StartError> {
    let metadata: Arc<dyn Metadata> = node.metadata.clone();
    let cluster = node.connector.cluster();
    let access = open_access(node).await?;
    retry(async || Ok(access.mirror.load(&*metadata, Some(&*node.voter)).await?)).await?;
    let local = access.mirror.store(None);
    let (revision, tree) = read_tree(&*local).await?;
    let deleted = operations::tombstones(&*local).await?;
    let record = retry(async || Ok(operations::cluster(&*metadata).await?)).await?;
    node.voter.locator().learn(record.ok_or(OperationError::Missing(Key::Cluster))?.voters());

    let transport = node.connector.transport.clone();
    let links = links(&tree, Vec::new(), transport.clone(), node.connector.key.clone(), cluster);
    let mode = Mode::Gateway {
        peers: Peers::new(links, revision),
        dialer: Dialer::new(transport, access.key.clone(), cluster),
        host: Arc::clone(&node.voter) as Arc<dyn MetadataHost>,
        directory: Arc::clone(&node.supervisor.directory),
        node: Rc::<LocalNode>::downgrade(node),
        needs_proof: node.options.needs_proof(),
    };
    let opened = Opened {
        name: node.name.clone(),
        cluster,
        metadata,
        access: Arc::clone(&access),
        tree,
        stores: Stores::default(),
        settings: Vec::new(),
        deleted,
        candidacy: None,
        mode,
    };
    let server = Server::start(&crate::options::Options::new(node.folder.path()), &node.context, opened, None)?;
    let (_, connector) = server.node_connector();
    let local = LocalServers {
        address: node.address.clone(),
        hello: server.hello(),
        directory: Arc::clone(&node.supervisor.directory),
        access: Arc::downgrade(&access),
    };
    node.gateway.get_or_init(|| (server, connector));
    node.phase.send_replace(Phase::Running);
    let dialer = PortDialer::new(node.dialer(), local, node.connector.transport.has_certificates().then_some(access));
    (node.on_event)(Event::Serving(dialer, node.address.clone()));
    Ok(())
}
