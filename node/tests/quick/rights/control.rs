//! A server enforces and audits the pinned right of every control operation.

use std::collections::BTreeMap;

use super::*;

#[tokio::test]
async fn every_operation_needs_its_pinned_right_and_has_its_audit_name() {
    let Some(up) = Up::start(&["--replicas", "1"]) else { return };
    let admin = up.admin();
    let mut clients = BTreeMap::new();
    for action in ["status", "look", "manage", "finalize", "recover"] {
        clients.insert(action, admin.principal(action, &["admin shop/"]).client().await);
    }
    let anonymous = up.nobody().client().await;
    let operator = admin.client().await;
    for row in include_str!("../../../admin/src/control/golden.tsv").lines() {
        let [right, action, json] = Vec::from_iter(row.split('\t')).try_into().unwrap();
        let refusal = async |client: &Client| client.operate(json.into()).await.err()?.access_refusal();
        assert_eq!(refusal(&anonymous).await, UNAUTHENTICATED, "{json}");
        assert_eq!(refusal(&clients[action]).await, if right == "Admin" { DENIED } else { None }, "{json}");
        if let Err(error) = operator.operate(json.into()).await {
            let text = error.to_string();
            assert!(error.access_refusal().is_none() && !text.contains("update the node"), "{json}: {text}");
        }
    }
    // Each principal is named after the action of all its operations.
    let entries = admin.audit("");
    assert!(entries.iter().any(|entry| entry["action"] == "recover" && entry["detail"] == "from node n1, without []"));
    for principal in clients.into_keys() {
        let own = Vec::from_iter(
            entries.iter().filter(|entry| entry["principal"] == principal && entry["action"] != "connect"),
        );
        assert!(!own.is_empty() && own.iter().all(|entry| entry["action"] == principal), "{own:?}");
    }
}

#[tokio::test]
async fn a_malformed_request_is_called_malformed() {
    let Some(up) = Up::start(&["--replicas", "1"]) else { return };
    for has_rights in [false, true] {
        let client = if has_rights { up.admin() } else { up.nobody() }.client().await;
        for (json, expected) in
            [("{", "is malformed"), (r#"{"await":"x"}"#, "'await' is malformed"), (r#""new""#, "update the node")]
        {
            for error in
                [client.operate(json.into()).await, client.administer(json.into()).await].map(Result::unwrap_err)
            {
                assert!(error.to_string().contains(expected), "{json}: {error}");
            }
        }
    }
}
