//! New clusters are finalized, and only an admin may ask for it.

use super::*;

fn finalized(user: &User) -> serde_json::Value {
    json_lines(&user.run("status --json --check"))[0]["finalized"].clone()
}

#[tokio::test]
async fn a_new_cluster_is_finalized_also_after_its_metadata_is_rebuilt() {
    let Some(new) = Up::start(&["--replicas", "1"]) else { return };
    let data = new.data();
    assert_eq!(finalized(&new.nobody()), true);
    assert!(!new.nobody().run("status").contains("finalize"));
    flexlog_server::embedded::finalize(&new.nobody().client().await).await.unwrap();
    new.server.terminate();
    std::fs::remove_dir_all(data.join("metadata")).unwrap();
    let server = up(&data, "127.0.0.1:0", &["--rebuild-metadata"]).unwrap();
    assert_eq!(finalized(&User::at(&server.address, &[])), true);
}

#[tokio::test]
async fn only_an_admin_finalizes_and_that_is_audited() {
    let Some(new) = Up::start(&["--replicas", "1"]) else { return };
    let admin = new.nobody().with_token_of("rights enable");
    let tenant = admin.principal("tenant", &["admin shop/"]);
    tenant.fails("cluster finalize --yes", "permission denied");
    assert_eq!(finalized(&tenant), true);
    admin.run("cluster finalize");
    let entries = admin.audit("");
    for outcome in ["denied", "allowed"] {
        assert!(entries.iter().any(|it| it["action"] == "finalize" && it["outcome"] == outcome), "{entries:?}");
    }
}
