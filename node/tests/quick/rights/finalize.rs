//! New clusters compress from the start, and others once an admin has finalized them.

use flexlog_protocol::ClusterId;
use flexlog_tree_config::operations::{Layout, create_cluster};

use super::*;

fn is_compressing(data: &Path) -> bool {
    let mut inspect = Command::new(binary());
    inspect.args(["inspect", "--json"]).arg(data);
    flexlog_testkit::outcome(inspect, "").unwrap().contains(r#""version":12"#)
}

fn finalized(user: &User) -> serde_json::Value {
    json_lines(&user.run("status --json --check"))[0]["finalized"].clone()
}

#[tokio::test]
async fn a_new_cluster_is_finalized_also_after_its_metadata_is_rebuilt() {
    let Some(new) = Up::start(&["--replicas", "1"]) else { return };
    let data = new.data();
    assert_eq!(finalized(&new.nobody()), true);
    assert!(is_compressing(&data) && !new.nobody().run("status").contains("finalize"));
    flexlog_server::embedded::finalize(&new.nobody().client().await).await.unwrap();
    new.server.terminate();
    std::fs::remove_dir_all(data.join("metadata")).unwrap();
    let server = up(&data, "127.0.0.1:0", &["--rebuild-metadata"]).unwrap();
    assert_eq!(finalized(&User::at(&server.address, &[])), true);
}

#[tokio::test]
async fn only_an_admin_finalizes_and_that_is_audited() {
    let folder = flexlog_testkit::memory_folder();
    let data = folder.path();
    // The metadata as earlier releases create it.
    let metadata = flexlog_tree_config::Embedded::open(data.join("metadata")).unwrap();
    create_cluster(&metadata, ClusterId(uuid::Uuid::from_u128(1)), &Layout::single(1, 1)).await.unwrap();
    drop(metadata);
    let server = up(data, "127.0.0.1:0", &[]).unwrap();
    let admin = User::at(&server.address, &[]).with_token_of("rights enable");
    let tenant = admin.principal("tenant", &["admin shop/"]);
    tenant.fails("cluster finalize --yes", "permission denied");
    admin.fails("cluster finalize", "--yes");
    assert_eq!(finalized(&tenant), false);
    assert!(!is_compressing(data) && tenant.run("status").contains("`flexlog cluster finalize`"));

    admin.run("cluster finalize --yes");
    assert_eq!(finalized(&tenant), true);
    assert!(is_compressing(data));
    let entries = admin.audit("");
    for outcome in ["denied", "allowed"] {
        assert!(entries.iter().any(|it| it["action"] == "finalize" && it["outcome"] == outcome), "{entries:?}");
    }
}
