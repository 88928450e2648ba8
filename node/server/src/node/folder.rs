//! A node's folder, and the identity that it keeps there.
//!
//! | path | content |
//! |---|---|
//! | `node.json` | the [`Identity`] |
//! | `node.json.new` | never read; it has the space for the next identity, and then the two exchange their names |
//! | `node.lock` | empty; locked by the process that uses the folder |
//! | `metadata/` | the node's copy of the metadata, if it votes |
//! | `replica-ID/` | the store of each replica |
//! | `node-NAME/` | the folder of another node that was started with the same `--dir` |

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, TryLockError};
use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use flexlog_net as net;
use flexlog_protocol::disk::{private, space};
use flexlog_protocol::{ClusterId, ReplicaId, address, disk};
use flexlog_tree_config::record::Voter;
use serde::{Deserialize, Serialize};

use super::Options;
use crate::access::exposure::is_loopback;
use crate::error::StartError;
use crate::full_disk::free_space_for_metadata;
use crate::logging;
use crate::options::NODE_IDENTITY_FILE as IDENTITY_FILE;
use crate::rollback::{Rollback, is_missing};

const LOCK_FILE: &str = "node.lock";
const SPARE_FILE: &str = "node.json.new";
/// The space that is allocated for the next identity.
const IDENTITY_BYTES: u64 = 4096;
/// The format of the identity file. Format 1 has the same content.
const FORMAT: u32 = 2;

/// A node's identity, and the last known addresses of its cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Identity {
    format: u32,
    pub(super) name: String,
    /// The address that it last advertised.
    pub(super) address: String,
    /// `None` until the node has joined a cluster.
    #[serde(default)]
    pub(super) cluster: Option<ClusterId>,
    #[serde(default)]
    pub(super) voters: Vec<Voter>,
    /// The addresses of the cluster's nodes.
    #[serde(default)]
    pub(super) nodes: Vec<String>,
    /// The IP addresses of their host names, for a start without DNS. The ports are 0.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    hosts: BTreeMap<String, Vec<SocketAddr>>,
}

impl Identity {
    /// The identity of a node that has no cluster.
    pub(super) fn new(name: &str, address: &str) -> Self {
        let name = name.to_owned();
        Self {
            format: FORMAT,
            name,
            address: address.to_owned(),
            cluster: None,
            voters: Vec::new(),
            nodes: Vec::new(),
            hosts: BTreeMap::new(),
        }
    }

    /// Records the cached IP addresses of the nodes, and of the host that this one listens on.
    pub(super) fn record_hosts(&mut self, listen: &str) {
        let names: BTreeSet<&str> = self.nodes.iter().map(String::as_str).chain([listen]).map(address::host).collect();
        self.hosts.retain(|name, _| names.contains(name.as_str()));
        for name in names {
            let found = net::cached_addresses(name);
            // DNS may rotate its answers, which must not cause writes.
            let is_known = |known: &Vec<SocketAddr>| BTreeSet::from_iter(known) == BTreeSet::from_iter(&found);
            if !found.is_empty() && !self.hosts.get(name).is_some_and(is_known) {
                self.hosts.insert(name.to_owned(), found);
            }
        }
    }

    /// Records the node's cluster, which must be migrated. Programs that cannot run it then refuse the folder.
    pub(super) fn join(&mut self, cluster: ClusterId) {
        self.cluster = Some(cluster);
        self.format = FORMAT;
    }

    /// Reads the identity in a folder; `None` if it has none.
    pub(super) fn read(folder: &Path) -> Result<Option<Self>, StartError> {
        #[derive(Deserialize)]
        struct Header {
            format: u32,
        }
        let file = folder.join(IDENTITY_FILE);
        let unreadable = |why: String| {
            StartError::Topology(format!(
                "cannot read {}: {why}. Nothing was changed: put the file back, or start the node with an empty \
                 folder, which its cluster then refills",
                file.display()
            ))
        };
        let bytes = match disk::read(&file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read.map_err(|error| unreadable(error.to_string()))?,
        };
        let Header { format } = serde_json::from_slice(&bytes).map_err(|error| unreadable(error.to_string()))?;
        if format > FORMAT {
            return Err(StartError::Topology(format!(
                "{} has format {format}, and this program reads only up to format {FORMAT}. Nothing was \
                 changed: start the newer program that wrote it",
                file.display()
            )));
        }
        serde_json::from_slice(&bytes).map(Some).map_err(|error| unreadable(error.to_string()))
    }

    /// Replaces the identity in a folder, atomically and durably.
    pub(super) fn write(&self, folder: &Path) -> Result<(), StartError> {
        let path = folder.join(IDENTITY_FILE);
        let write = || {
            let text = serde_json::to_string_pretty(self)? + "\n";
            // An earlier exchange must be durable before its old file is overwritten.
            disk::sync_folder(folder)?;
            let mut spare = open_spare(folder)?;
            disk::drop_caches(&spare)?;
            spare.write_all(text.as_bytes())?;
            spare.set_len(text.len() as u64)?;
            spare.sync_all()?;
            space::exchange(&folder.join(SPARE_FILE), &path)?;
            disk::sync_folder(folder)
        };
        write().map_err(|error| unwritable(&path, &error))
    }
}

fn open_spare(folder: &Path) -> io::Result<File> {
    private::open(&folder.join(SPARE_FILE))
}

/// The error for a file in a node's folder that cannot be changed.
pub(super) fn unwritable(path: &Path, error: &io::Error) -> StartError {
    StartError::Topology(format!("cannot write {}: {error}. Check the folder's owner and free space", path.display()))
}

/// The folder of this node, locked for as long as this lives.
pub(super) struct Folder {
    path: PathBuf,
    identity: RefCell<Identity>,
    _lock: File,
}

impl Folder {
    /// Finds or creates the folder of the node that advertises `address`.
    pub(super) fn open(options: &Options, address: &str) -> Result<Self, StartError> {
        let top = &options.storage.directory;
        Rollback::default().create_folder(top)?;
        let _choosing = lock_shared(top)?;
        let (path, stored) = choose(options, address)?;
        disk::make_folder(&path).map_err(|source| StartError::Folder { path: path.clone(), source })?;
        let lock = try_lock(&path)?.ok_or_else(|| {
            let path = path.display();
            StartError::Topology(format!("{path} is in use by another process: stop that one, or use another --name"))
        })?;
        let identity = match stored.clone() {
            Some(stored) if stored.cluster.is_some() || !is_missing(&path.join("metadata")) => {
                check_name(options, &path, &stored)?;
                Identity { address: address.to_owned(), ..stored }
            }
            _ => Identity::new(options.name.as_deref().unwrap_or(address), address),
        };
        crate::permissions::tighten_data_folder(&path);
        free_space_for_metadata(&path);
        if stored.as_ref() != Some(&identity) {
            identity.write(&path)?;
        }
        // Without the space, only a later change on a full disk fails, and reports that.
        let _ = open_spare(&path).and_then(|spare| space::allocate(&spare, IDENTITY_BYTES));
        Ok(Self { path, identity: RefCell::new(identity), _lock: lock })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn identity(&self) -> Identity {
        self.identity.borrow().clone()
    }

    /// Changes the identity, and writes it if it differs.
    pub(super) fn update(&self, change: impl FnOnce(&mut Identity)) -> Result<(), StartError> {
        let mut identity = self.identity();
        change(&mut identity);
        if identity != *self.identity.borrow() {
            identity.write(&self.path)?;
            self.identity.replace(identity);
        }
        Ok(())
    }

    /// The replicas that have a folder here.
    pub(super) fn replicas(&self) -> Vec<ReplicaId> {
        replicas_in(&self.path)
    }
}

/// The entries of a folder whose names begin with `prefix`, each with the rest of its name.
fn entries(folder: &Path, prefix: &str) -> Vec<(String, PathBuf)> {
    let all = fs::read_dir(folder).into_iter().flatten().flatten();
    let named =
        |entry: fs::DirEntry| Some((entry.file_name().to_str()?.strip_prefix(prefix)?.to_owned(), entry.path()));
    let mut found: Vec<_> = all.filter_map(named).filter(|(_, path)| path.is_dir()).collect();
    found.sort();
    found
}

pub(super) fn replicas_in(folder: &Path) -> Vec<ReplicaId> {
    entries(folder, "replica-").into_iter().filter_map(|(id, _)| id.parse().ok().map(ReplicaId)).collect()
}

/// Locks a node's folder; `None` if another process has it.
fn try_lock(folder: &Path) -> Result<Option<File>, StartError> {
    let path = folder.join(LOCK_FILE);
    let file = private::open(&path).map_err(|error| unwritable(&path, &error))?;
    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(unwritable(&path, &error)),
    }
}

/// Locks `--dir`, so that the nodes that share it inspect their folders one after the other.
fn lock_shared(top: &Path) -> Result<File, StartError> {
    File::open(top).and_then(|folder| folder.lock().map(|()| folder)).map_err(|error| unwritable(top, &error))
}

/// The folders of all nodes in `--dir`.
fn node_folders(top: &Path) -> Result<Vec<(PathBuf, Identity)>, StartError> {
    let mut existing = Vec::new();
    for path in [top.to_owned()].into_iter().chain(entries(top, "node-").into_iter().map(|(_, path)| path)) {
        existing.extend(Identity::read(&path)?.map(|identity| (path, identity)));
    }
    Ok(existing)
}

/// Gives the resolver the IP addresses that the nodes in `--dir` have recorded.
pub(super) fn restore_hosts(top: &Path) {
    // Opening the folder reports an unreadable identity.
    for (_, identity) in node_folders(top).unwrap_or_default() {
        for (name, addresses) in identity.hosts {
            net::restore_addresses(&name, addresses);
        }
    }
}

/// The addresses of the nodes that have a folder in `--dir`.
pub(super) fn addresses_in(top: &Path) -> Result<Vec<String>, StartError> {
    Ok(node_folders(top)?.into_iter().map(|(_, identity)| identity.address).collect())
}

/// Fails if `--dir` has a cluster's data that no process uses. The nodes that should continue it have then started as
/// new ones, because their addresses have changed.
pub(super) fn check_no_idle_cluster(top: &Path) -> Result<(), StartError> {
    let _choosing = lock_shared(top)?;
    for (path, identity) in node_folders(top)? {
        if let Some(cluster) = identity.cluster
            && try_lock(&path)?.is_some()
        {
            return Err(StartError::Topology(format!(
                "{} has the data of node '{}' of cluster {cluster}. Continue that node with --name {1}, or start the \
                 new cluster with another --dir",
                path.display(),
                identity.name
            )));
        }
    }
    Ok(())
}

/// Chooses between `--dir` itself and its subfolders, and returns the choice with its identity.
fn choose(options: &Options, address: &str) -> Result<(PathBuf, Option<Identity>), StartError> {
    let top = &options.storage.directory;
    let existing = node_folders(top)?;
    let by_name = existing.iter().find(|(_, identity)| Some(&identity.name) == options.name.as_ref());
    let by_address = existing.iter().find(|(_, identity)| identity.address == address);
    if let Some((path, identity)) = by_name.or(by_address) {
        return Ok((path.clone(), Some(identity.clone())));
    }
    // A node that does not run may be this one, from before it got a new address.
    let mut idle = Vec::new();
    for (path, identity) in &existing {
        if try_lock(path)?.is_some() {
            idle.push((path, identity));
        }
    }
    if let ([(path, identity)], 1, None) = (&idle[..], existing.len(), &options.name)
        && !(options.peers.contains(&identity.address) && is_same_machine(&identity.address, address))
    {
        return Ok(((*path).clone(), Some((*identity).clone())));
    }
    for (path, Identity { name, .. }) in idle.into_iter().filter(|(_, identity)| identity.cluster.is_some()) {
        logging::warn!(
            "this starts as a new node, although {} has the data of node '{name}': to continue that one, start with \
             --name {name}",
            path.display()
        );
    }
    if existing.iter().all(|(path, _)| path != top) {
        check_unused(top)?;
        return Ok((top.clone(), None));
    }
    let plain = |letter: char| if letter.is_ascii_alphanumeric() || letter == '.' { letter } else { '-' };
    let stem: String = options.name.as_deref().unwrap_or(address).chars().map(plain).collect();
    let mut path = top.join(format!("node-{stem}"));
    // A node that has moved keeps the folder that is named after its first address.
    while existing.iter().any(|(taken, _)| *taken == path) {
        path.as_mut_os_string().push("-");
    }
    check_unused(&path)?;
    Ok((path, None))
}

/// Whether two addresses may be those of nodes that share a folder.
fn is_same_machine(one: &str, other: &str) -> bool {
    let host = |address: &str| address.rsplit_once(':').map(|(host, _)| host.to_owned());
    host(one) == host(other) || (is_loopback(one) && is_loopback(other))
}

fn check_name(options: &Options, path: &Path, stored: &Identity) -> Result<(), StartError> {
    match &options.name {
        Some(name) if *name != stored.name => Err(StartError::Topology(format!(
            "{} belongs to node '{}', and a node cannot be renamed to '{name}': start with --name {1}, or with another \
             folder",
            path.display(),
            stored.name
        ))),
        _ => Ok(()),
    }
}

/// Refuses a folder that has no identity, but the data of another kind of cluster.
fn check_unused(folder: &Path) -> Result<(), StartError> {
    let has = |path: &str| !is_missing(&folder.join(path));
    let has_replicas = !replicas_in(folder).is_empty();
    let advice = match (has("metadata/journal"), has_replicas) {
        _ if !has("area") && !has("metadata/journal") && !has_replicas => return Ok(()),
        _ if has(LOCK_FILE) => format!(
            "a node, but no {IDENTITY_FILE}: put that file back, or start the node with an empty folder, which its \
             cluster then refills"
        ),
        (true, true) => "`flexlog up`: add --convert once to make it the first node of a cluster, or choose another \
                         folder"
            .to_owned(),
        _ => {
            "a cluster with a topology file: start its processes as before, or choose another folder. `flexlog backup` \
              and `flexlog restore` copy its colors"
                .to_owned()
        }
    };
    Err(StartError::Topology(format!("{} has the data of {advice}. Nothing was changed", folder.display())))
}
