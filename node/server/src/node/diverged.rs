//! Keeps the copies that have committed data which the cluster has lost, as after other nodes were restored from
//! snapshots (I24).
//!
//! Such a folder is renamed to `diverged-NAME`. That needs no free space, no release opens or deletes a folder of that
//! name, and the cluster replaces the copy like any missing one. The folder itself is the alarm, until the operator
//! takes it away.

use std::fs;
use std::path::Path;

use flexlog_admin::control::Control;
use flexlog_protocol::{ReplicaId, ShardId, disk};
use flexlog_replica::Replica;
use flexlog_replica::history::{History, Term};
use flexlog_storage_pm::inspect;
use flexlog_tree_config::nodes;
use flexlog_tree_config::operations::Tree;
use tokio::task::spawn_blocking;

use super::LocalNode;
use super::folder::unwritable;
use super::requests::Channel;
use crate::error::StartError;
use crate::options::SsdPlace;
use crate::rollback::is_missing;
use crate::stores::replica_folder;
use crate::{commit_file, logging};

const PREFIX: &str = "diverged-";

/// The names of the kept copies in a node's folder, sorted.
fn list(data: &Path) -> Vec<String> {
    let folders = fs::read_dir(data).into_iter().flatten().flatten().filter(|entry| entry.path().is_dir());
    let mut names: Vec<String> = folders.filter_map(|entry| entry.file_name().into_string().ok()).collect();
    names.retain(|name| name.starts_with(PREFIX));
    names.sort();
    names
}

/// Raises or clears the node's alarm according to its folder, and logs a new one.
pub(super) fn update_alarm(node: &LocalNode) {
    let names = list(node.folder.path());
    let alarm = (!names.is_empty()).then(|| {
        let step = if names.iter().any(|name| name.contains("replica-")) {
            "Save each replica's records with `flexlog inspect --records`"
        } else {
            "Look for lost colors and rights in the text file `journal` there"
        };
        format!(
            "the cluster was rolled back, and may lack committed data that this node keeps in {}. A copy that cannot \
             be compared is kept too. {step}, then remove these folders; see docs/operate/snapshots.md",
            names.join(", ")
        )
    });
    if node.supervisor.alarm.replace(alarm.clone()) != alarm
        && let Some(alarm) = alarm
    {
        logging::error!(folder = %node.folder.path().display(), "{alarm}");
    }
}

/// The replicas of which a copy is kept.
pub(super) fn replicas(data: &Path) -> Vec<ReplicaId> {
    let id_in = |name: &String| name[PREFIX.len()..].strip_prefix("replica-")?.split('.').next()?.parse().ok();
    list(data).iter().filter_map(id_in).map(ReplicaId).collect()
}

/// Whether a copy of this replica is kept.
pub(super) fn has_replica(data: &Path, replica: ReplicaId) -> bool {
    replicas(data).contains(&replica)
}

/// Sets the store of a replica aside. It must be closed.
pub(super) fn keep_replica(data: &Path, ssd: &SsdPlace, replica: ReplicaId, why: &str) -> Result<(), StartError> {
    let name = format!("replica-{replica}");
    match ssd {
        SsdPlace::In(parent) => keep(&[data, parent.as_path()], &name, why),
        SsdPlace::Beside | SsdPlace::Nowhere => keep(&[data], &name, why),
    }
}

/// Gives the folder `name` in each of `parents` one new name, which no earlier copy has.
pub(super) fn keep(parents: &[&Path], name: &str, why: &str) -> Result<(), StartError> {
    let mut kept = format!("{PREFIX}{name}");
    let mut count = 1;
    while parents.iter().any(|parent| parent.join(&kept).exists()) {
        count += 1;
        kept = format!("{PREFIX}{name}.{count}");
    }
    for parent in parents.iter().filter(|parent| !is_missing(&parent.join(name))) {
        rename(parent, name, &kept)?;
    }
    logging::warn!(why, "the folder {name} was renamed to {kept}");
    Ok(())
}

/// Renames the SSD folders that a crash in [`keep_replica`] has left under their old names.
pub(super) fn finish_renames(data: &Path, ssd: &SsdPlace) -> Result<(), StartError> {
    let SsdPlace::In(parent) = ssd else { return Ok(()) };
    for kept in list(data).iter().rev() {
        let Some(name) = kept[PREFIX.len()..].split('.').next().filter(|it| it.starts_with("replica-")) else {
            continue;
        };
        if is_missing(&data.join(name)) && is_missing(&parent.join(kept)) && parent.join(name).exists() {
            rename(parent, name, kept)?;
        }
    }
    Ok(())
}

fn rename(parent: &Path, from: &str, to: &str) -> Result<(), StartError> {
    let renamed = fs::rename(parent.join(from), parent.join(to)).and_then(|()| disk::sync_folder(parent));
    renamed.map_err(|error| unwritable(parent, &error))
}

/// Whether a store that no longer serves has records, and commits that its shard lacks or that cannot be compared.
/// `None` if no member can tell now. `tree` must be current.
pub(super) async fn is_diverged(node: &LocalNode, tree: &Tree, replica: ReplicaId) -> Option<bool> {
    let folder = replica_folder(node.folder.path(), replica);
    let ssd = match &node.options.storage.ssd {
        SsdPlace::In(parent) => Some(replica_folder(parent, replica)),
        SsdPlace::Beside | SsdPlace::Nowhere => None,
    };
    let mut history = commit_file::try_read(&folder).ok()?;
    let mut is_comparable = true;
    if history.terms.is_empty() && !is_missing(&folder.join("area")) {
        let (folder, ssd) = (folder.clone(), ssd.clone());
        let views: Vec<_> = tree.shards.iter().map(|it| (it.shard, it.view.members.clone())).collect();
        let shard_of = move |member: &ReplicaId| views.iter().find(|(_, all)| all.contains(member)).map(|(id, _)| *id);
        let rebuilt = spawn_blocking(move || rebuild_history(&folder, ssd.as_deref(), shard_of));
        match rebuilt.await.ok()? {
            Some(rebuilt) => history = rebuilt,
            None => is_comparable = false,
        }
    }
    if is_comparable && shard_includes(node, tree, &history).await? {
        return Some(false);
    }
    // Placement may discard a shard that never had a color.
    let report = spawn_blocking(move || inspect::inspect(&folder, ssd.as_deref())).await.ok()?;
    Some(!report.is_ok_and(|report| report.is_sound() && report.records() == 0))
}

/// The commits in a store's own log. `None` if it does not open, or no member of its last view identifies its shard.
fn rebuild_history(
    folder: &Path,
    ssd: Option<&Path>,
    shard_of: impl Fn(&ReplicaId) -> Option<ShardId>,
) -> Option<History> {
    let (_, recovered) = inspect::open_read_only(folder, ssd, &|_, _| None).ok()?;
    let (replica, _) = Replica::restore(ReplicaId::default(), ShardId::default(), recovered).ok()?;
    if replica.history().terms.is_empty() {
        return Some(History::default());
    }
    let shard = replica.view()?.members.iter().find_map(shard_of)?;
    let history = History { shard, ..replica.history() };
    // The file only saves reading the log again if no member answers now.
    let _ = commit_file::write(folder, &history);
    Some(history)
}

async fn shard_includes(node: &LocalNode, tree: &Tree, history: &History) -> Option<bool> {
    let Some(&Term { epoch, last, leader }) = history.terms.last() else { return Some(true) };
    let Some(shard) = tree.shard(history.shard) else { return Some(false) };
    if tree.replicas_of(shard.shard).next().is_none() {
        // The operator has removed the shard.
        return Some(true);
    }
    if tree.position(shard.leaf)?.holder.as_ref()?.epoch < epoch {
        return Some(false);
    }
    let all = nodes::nodes(tree);
    for &replica in &shard.view.members {
        let name = tree.replica(replica).and_then(|record| record.node());
        let Some(host) = all.iter().find(|other| Some(&other.name) == name.as_ref()) else { continue };
        let question = Control::Includes { replica, epoch, lsn: last.0, leader };
        if let Ok(Some(answer)) = Channel::new(node, &host.address).ask::<Option<bool>>(&question).await {
            return Some(answer);
        }
    }
    None
}

/// Answers another node's question whether the log of a replica here includes one that ends with `end`.
pub(super) fn includes(node: &LocalNode, replica: ReplicaId, end: Term) -> Option<bool> {
    // Only a running replica's folder has passed its identity check.
    if !node.supervisor.directory.running().contains(&format!("replica-{replica}")) {
        return None;
    }
    commit_file::read(&replica_folder(node.folder.path(), replica)).includes(end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interrupted_rename_is_finished_unless_the_id_is_in_use_again() {
        let (data, ssd) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        for name in ["diverged-replica-1.2", "diverged-replica-2", "replica-2"] {
            fs::create_dir(data.path().join(name)).unwrap();
        }
        for name in ["replica-1", "replica-2"] {
            fs::create_dir(ssd.path().join(name)).unwrap();
        }
        finish_renames(data.path(), &SsdPlace::In(ssd.path().to_owned())).unwrap();
        assert_eq!(list(ssd.path()), ["diverged-replica-1.2"]);
    }

    #[test]
    fn a_wiped_or_damaged_store_has_no_history() {
        let folder = tempfile::tempdir().unwrap();
        assert_eq!(rebuild_history(folder.path(), None, |_| Some(ShardId(1))), None);
        fs::write(folder.path().join("area"), vec![7_u8; 1 << 16]).unwrap();
        assert_eq!(rebuild_history(folder.path(), None, |_| Some(ShardId(1))), None);
    }

    #[test]
    fn a_kept_copy_takes_its_ssd_files_along_and_replaces_no_other() {
        let (data, ssd) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        for _ in 0..2 {
            for parent in [&data, &ssd] {
                fs::create_dir(parent.path().join("replica-12")).unwrap();
            }
            keep_replica(data.path(), &SsdPlace::In(ssd.path().to_owned()), ReplicaId(12), "a test").unwrap();
        }
        assert_eq!(list(data.path()), ["diverged-replica-12", "diverged-replica-12.2"]);
        assert_eq!(list(ssd.path()), list(data.path()));
        assert!(has_replica(data.path(), ReplicaId(12)) && !has_replica(data.path(), ReplicaId(1)));
    }
}
