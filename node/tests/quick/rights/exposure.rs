//! An address beyond loopback without rights gets a warning; for HTTP it is refused.

use std::fs;

use flexlog_server::context::Context;
use flexlog_server::embedded::up::{Security, run};
use flexlog_server::options::Options;
use flexlog_testkit::cluster::{Cluster, Plan};
use flexlog_testkit::{On, folder};

use super::cluster::PLAN;
use super::{User, up};

/// The system takes this name for 127.0.0.1, and the program believes no name but `localhost`. So nothing leaves the machine.
const BEYOND: &str = "127.1:0";
const DANGER: &str = "everybody who reaches it may read, append, trim and delete everything";

#[test]
fn up_warns_beyond_loopback_and_refuses_open_http() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let data = folder.path().join("data");
    let said = |listen, more: &[&str]| up(&data, listen, more).unwrap().terminate().1;
    let server = up(&data, BEYOND, &[]).unwrap();
    let status = server.run(&["status", "--json", "--check"]);
    assert!(status.contains(DANGER) && status.contains("--access rights"), "{status}");
    assert!(server.terminate().1.contains(DANGER));
    assert!(!said("127.0.0.1:0", &[]).contains(DANGER));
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
fn a_cluster_warns_beyond_loopback_unless_it_has_rights() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let file = Plan { sequencers: &[("leaf", None)], with_standby: &[], replicas: 1, ..PLAN }.write(folder.path());
    let text = fs::read_to_string(&file.path).unwrap().replace("127.0.0.1:", "127.1:");
    let start = |line: &str| {
        fs::write(&file.path, format!("{line}\n{text}")).unwrap();
        Cluster::spawn(file.up()).map_err(|(_, said)| said)
    };
    let said = start("").unwrap().stop();
    assert!(said.contains(DANGER) && said.contains("access = \"open\""), "{said}");
    assert!(start("access = \"open\"").unwrap().stop().contains(DANGER));
    let _cluster = start("access = \"rights\"").unwrap();
    User::at(file.address("replica-1"), &[]).fails("colors", "not authenticated");
    let key = folder.path().join("data/node.key");
    User::at(file.address("replica-1"), &["--token-file", key.to_str().unwrap()]).run_with("append a", "x\n");
}

#[tokio::test]
async fn a_strict_program_refuses_an_address_that_it_never_served_without_rights() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let start = |listen: &str| {
        let options =
            Options { listen: Some(listen.into()), replicas: Some(1), ..Options::new(folder.path().join("data")) };
        run(options, Context::default(), Security { is_strict: true, ..Security::default() }, drop, async {})
    };
    assert!(start(BEYOND).await.unwrap_err().to_string().contains(DANGER));
    start("127.0.0.1:0").await.unwrap();
    assert!(start(BEYOND).await.unwrap_err().to_string().contains(DANGER));
}
