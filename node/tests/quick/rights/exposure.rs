//! What strangers can reach: addresses beyond loopback, and files.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use flexlog_server::embedded::Embedded;
use flexlog_testkit::cluster::{Cluster, Plan};
use flexlog_testkit::{On, folder};

use super::cluster::PLAN;
use super::{User, up};

/// The system takes this name for 127.0.0.1, and the program believes no name but `localhost`. So nothing leaves the machine.
const BEYOND: &str = "127.1:0";
const DANGER: &str = "everybody who reaches it may read, append, trim and delete everything";

#[test]
fn up_refuses_an_address_beyond_loopback_unless_it_has_rights_or_is_open() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let data = folder.path().join("data");
    let said = |listen, more: &[&str]| up(&data, listen, more).unwrap().terminate().1;
    let refusal = up(&data, BEYOND, &[]).err().unwrap();
    assert!(refusal.contains(DANGER) && refusal.contains("--access rights") && !data.exists(), "{refusal}");
    assert!(!said("127.0.0.1:0", &[]).contains(DANGER));
    assert!(up(&data, BEYOND, &[]).err().unwrap().contains(DANGER), "nor does an existing folder start");
    assert!(up(&data, "127.0.0.1:0", &["--http", BEYOND]).err().unwrap().contains(DANGER));
    let server = up(&data, BEYOND, &["--access", "open"]).unwrap();
    assert!(!server.run(&["status", "--json"]).contains(DANGER), "the operator chose it");
    assert!(server.terminate().1.contains(DANGER));

    assert!(said(BEYOND, &["--access", "rights"]).contains("not encrypted"));
    let server = up(&data, BEYOND, &[]).unwrap();
    let node = User::at(&server.address, &["--token-file", data.join("node.key").to_str().unwrap()]);
    node.fails("rights disable", "start with --access open first");
}

#[test]
fn a_cluster_refuses_an_address_beyond_loopback_unless_it_has_rights_or_is_open() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let file = Plan { sequencers: &[("leaf", None)], with_standby: &[], replicas: 1, ..PLAN }.write(folder.path());
    let text = fs::read_to_string(&file.path).unwrap().replace("127.0.0.1:", "127.1:");
    let start = |line: &str| {
        fs::write(&file.path, format!("{line}\n{text}")).unwrap();
        Cluster::spawn(file.up()).map_err(|(_, said)| said)
    };
    let said = start("").err().unwrap();
    assert!(said.contains(DANGER) && said.contains("access = \"open\""), "{said}");
    assert!(start("access = \"open\"").unwrap().stop().contains(DANGER));
    let _cluster = start("access = \"rights\"").unwrap();
    User::at(file.address("replica-1"), &[]).fails("colors", "not authenticated");
    let key = folder.path().join("data/node.key");
    User::at(file.address("replica-1"), &["--token-file", key.to_str().unwrap()]).run_with("append a", "x\n");
}

#[test]
fn an_embedded_cluster_must_be_declared_open_beyond_loopback() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let builder = || Embedded::builder(folder.path().join("data")).replicas(1).listen(BEYOND);
    let refusal = builder().start().err().unwrap().to_string();
    assert!(refusal.contains(DANGER) && refusal.contains("open_access"), "{refusal}");
    drop(builder().open_access().start().unwrap());
}

/// The path, and all paths below it.
fn tree(path: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(path).into_iter().flatten();
    entries.flat_map(|entry| tree(&entry.unwrap().path())).chain([path.to_owned()]).collect()
}

fn open_paths(path: &Path) -> Vec<PathBuf> {
    tree(path).into_iter().filter(|path| fs::metadata(path).unwrap().permissions().mode() & 0o077 != 0).collect()
}

#[test]
fn data_and_backups_are_private_and_a_start_tightens_only_its_own_files() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let [data, backups] = ["data", "backups"].map(|name| folder.path().join(name));
    let append_and_back_up = || {
        let server = up(&data, "127.0.0.1:0", &["--shards", "2", "--replicas", "1"]).unwrap();
        User::at(&server.address, &[]).run_with("append a", "x\n");
        server.run(&["backup", backups.to_str().unwrap()]);
        server.terminate();
    };
    append_and_back_up();
    assert_eq!([open_paths(&data), open_paths(&backups)].concat(), Vec::<PathBuf>::new());

    let notes = data.join("notes.txt");
    fs::write(&notes, "the user's own").unwrap();
    for path in [tree(&data), tree(&backups)].concat() {
        fs::set_permissions(path, Permissions::from_mode(0o755)).unwrap();
    }
    append_and_back_up();
    assert_eq!(open_paths(&data), [notes, data.clone()]);
    assert_eq!(open_paths(&backups), [backups.as_path()]);
}
