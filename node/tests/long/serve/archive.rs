//! Archived objects that no replica owns are named and deleted, and all others stay.

use std::fs;

use flexlog_storage_pm::inspect::identity_of;
use flexlog_testkit::nodes::Plan;
use flexlog_testkit::turn;

#[test]
fn only_objects_without_an_owner_are_pruned() {
    let _turn = turn();
    let archive = tempfile::tempdir().unwrap();
    let nodes = Plan::new(3).options(&["--archive", archive.path().to_str().unwrap()]).start(&["--shards", "1"]);
    let prune = |option| nodes.try_run(&["cluster", "prune-archive", option]);
    let warnings = || nodes.status().map(|status| status["warnings"].to_string());
    let put = |folder: String, name| {
        let folder = archive.path().join(folder);
        fs::create_dir_all(&folder).unwrap();
        fs::write(folder.join(name), "records").unwrap();
        folder.join(name)
    };
    let identities = [0, 1, 2].map(|node| identity_of(&nodes.stores(node)[0]).unwrap().unwrap());
    let prefixes =
        identities.map(|(owner, store)| format!("{}/replica-{}/{}", owner.cluster.0, owner.replica, store.0));
    let [wiped, second, third] = prefixes.clone().map(|prefix| put(prefix, "0000000009.ssd"));
    let (owner, store) = identities[0];
    let other_cluster = put(format!("{0}/replica-{1}/{0}", store.0, owner.replica), "0000000009.ssd");
    let unassigned = put(format!("{}/replica-99/{}", owner.cluster.0, store.0), "0000000009.ssd");
    let foreign = put(prefixes[0].clone(), "notes.txt");

    nodes.stop(&[0]);
    assert!(nodes.wait_until("the root answers", || prune("--yes")).contains("deleted 0"));
    nodes.wipe(0);
    nodes.restart(0);
    nodes.wait_until("the status names them", || warnings().is_ok_and(|text| text.contains(&prefixes[0])));
    nodes.wait_until_settled();
    assert!(prune("--dry-run").unwrap().contains("would delete 1 archived object"));
    assert!(prune("--json").unwrap_err().contains("--yes"));

    // A node may keep a copy, which is unknown while it is stopped.
    let kept = nodes.dir(1).join(format!("diverged-replica-{}.2", owner.replica));
    fs::create_dir(&kept).unwrap();
    assert!(prune("--yes").unwrap().contains("deleted 0"));
    nodes.stop(&[1]);
    nodes.wait_until("the deletion is refused", || prune("--yes").is_err_and(|why| why.contains("may keep a copy")));
    assert!(wiped.exists());

    fs::remove_dir(kept).unwrap();
    nodes.restart(1);
    nodes.wait_until_settled();
    assert!(prune("--yes").unwrap().contains("deleted 1 archived object"));
    assert!(!wiped.exists());
    nodes.wait_until("the warning ends", || warnings().is_ok_and(|text| !text.contains("prune-archive")));
    for object in [second, third, other_cluster, unassigned, foreign] {
        assert!(object.exists(), "{}", object.display());
    }
}
