//! An address beyond loopback needs rights, or an option.

use std::fs;

use flexlog_testkit::cluster::{Cluster, Plan};
use flexlog_testkit::{On, folder};

use super::cluster::PLAN;
use super::{User, up};

/// The system takes this name for 127.0.0.1, and the program believes no name but `localhost`. So nothing leaves the machine.
const BEYOND: &str = "127.1:0";
const DANGER: &str = "everybody who reaches it may read, append, trim and delete everything";

#[test]
fn up_is_open_beyond_loopback_only_if_told_so_or_if_it_was() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let data = folder.path().join("data");
    let refusal = || up(&data, BEYOND, &[]).err().unwrap();
    let said = |listen, more: &[&str]| up(&data, listen, more).unwrap().terminate().1;
    assert!(refusal().contains(DANGER) && refusal().contains("--access rights") && !data.exists());
    assert!(!said("127.0.0.1:0", &[]).contains(DANGER));
    assert!(refusal().contains("--access open"), "it has only run on loopback");
    assert!(up(&data, "127.0.0.1:0", &["--http", BEYOND]).err().unwrap().contains(DANGER));
    assert!(said(BEYOND, &["--access", "open"]).contains(DANGER));
    // As a folder of an earlier release does.
    assert!(said(BEYOND, &[]).contains(DANGER));

    assert!(said(BEYOND, &["--access", "rights"]).contains("not encrypted"));
    let server = up(&data, BEYOND, &[]).unwrap();
    let node = User::at(&server.address, &["--token-file", data.join("node.key").to_str().unwrap()]);
    node.fails("rights disable", "start with --access open first");
}

#[test]
fn a_cluster_is_open_beyond_loopback_only_if_its_file_says_so_or_if_it_was() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let file = Plan { sequencers: &[("leaf", None)], with_standby: &[], replicas: 1, ..PLAN }.write(folder.path());
    let text = fs::read_to_string(&file.path).unwrap().replace("127.0.0.1:", "127.1:");
    let start = |line: &str| {
        fs::write(&file.path, format!("{line}\n{text}")).unwrap();
        Cluster::spawn(file.up()).map_err(|(_, said)| said)
    };
    let said = start("").err().unwrap();
    assert!(said.contains(DANGER) && said.contains("access = \"open\""), "{said}");
    for line in ["access = \"open\"", ""] {
        assert!(start(line).unwrap().stop().contains(DANGER));
    }
    let _cluster = start("access = \"rights\"").unwrap();
    User::at(file.address("replica-1"), &[]).fails("colors", "not authenticated");
    let key = folder.path().join("data/node.key");
    User::at(file.address("replica-1"), &["--token-file", key.to_str().unwrap()]).run_with("append a", "x\n");
}
