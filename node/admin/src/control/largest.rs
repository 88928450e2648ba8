//! The largest instance of each operation must fit into a request, and that of each paged reply into a frame.

use std::collections::BTreeSet;
use std::num::NonZeroU64;

use flexlog_protocol::api::{Request, Retention};
use flexlog_protocol::limits::{MAX_COLOR_NAME_BYTES, MAX_FRAME_BYTES, MAX_LABEL_BYTES, MAX_LABELS, MAX_VIEW_MEMBERS};
use flexlog_protocol::topic::{Definition, TopicPage, TopicRecord};
use flexlog_protocol::{Color, labels};
use flexlog_tree_config::nodes::{MAX_NODES, MAX_SHARDS};
use flexlog_tree_config::operations::Reservation;
use flexlog_tree_config::record::{MAX_ADDRESS_BYTES, MAX_POSITION_NAME_BYTES};
use serde_json::{Value, json};

use super::Control;
use super::decode::{name_of, variant_names};

/// The operations that have only numbers, of which there are at most a few dozen.
const FIXED: &str = "prepare balance epoch renew survey claim finish abandon drain-from \
    take-over-from give-up given-up drained probe-holder reservations describe init list configure includes \
    levels has-level4 finalize alarms tag-limit pending-parts \
    stores orphans delete-orphan delete-topic";
/// A restore sizes these itself, and tests that.
const BATCHED: &str = "begin-restores finish-restores";

/// A text without control characters, each of whose bytes takes two in JSON.
pub(crate) fn text(bytes: usize) -> String {
    "\"".repeat(bytes)
}

pub(crate) fn name() -> String {
    text(MAX_COLOR_NAME_BYTES)
}

/// A control character takes six bytes in JSON.
pub(crate) fn definition() -> Definition {
    let value = "\u{1}".repeat(MAX_LABEL_BYTES / MAX_LABELS - 1);
    let labels = ('A'..).take(MAX_LABELS).map(|name| (name.to_string(), value.clone())).collect();
    labels::check(&labels).unwrap();
    let most = Some(NonZeroU64::MAX);
    Definition { labels, retention: Retention { max_age_secs: most, max_bytes: most } }
}

fn topic() -> TopicRecord {
    TopicRecord { name: name(), color: Color(u64::MAX), definition: definition() }
}

fn operations() -> Vec<Value> {
    let (most, id) = (u64::MAX, u32::MAX);
    let address = "a".repeat(MAX_ADDRESS_BYTES);
    let target =
        json!({ "owner": text(MAX_POSITION_NAME_BYTES), "width": id, "shards": vec![id; MAX_SHARDS as usize] });
    let why = "\u{1}".repeat(flexlog_tree_config::operations::MAX_REASON_CHARS);
    let transfer = json!({ "name": name(), "from": most, "to": most, "attempt": most, "failure": why, "run": most });
    let mut names = Vec::from_iter((0..100_000).map(|nth| nth.to_string()));
    names.push(name());
    let reservation = Reservation::of(&Vec::from_iter(names.iter().map(String::as_str)));
    let node = json!({ "name": address, "address": address, "zone": address, "cores": id, "is_leaving": false });
    let shard = json!({ "shard": id, "replicas": vec![id; MAX_VIEW_MEMBERS / 2], "in_view": false });
    let plan = json!({
        "cluster": flexlog_protocol::ClusterId::default(), "node": address, "previous": most,
        "lost": vec![node; MAX_NODES - 1], "shards": vec![shard; MAX_SHARDS as usize],
    });
    vec![
        json!({ "move": { "name": name(), "target": target } }),
        json!({ "restore": { "name": name(), "target": target, "run": most } }),
        json!({ "fail": { "to": most, "attempt": most, "why": why } }),
        json!({ "await": transfer }),
        json!({ "reserve": [reservation, id] }),
        json!({ "release": reservation }),
        json!({ "introduce": address }),
        json!({ "remove": address }),
        json!({ "keep": address }),
        json!({ "recovery": { "execute": plan } }),
        json!({ "get-topic": name() }),
        json!({ "peek-topic": name() }),
        json!({ "list-topics": { "after": name() } }),
        json!({ "describe-topic": topic() }),
        json!({ "create-topic": { "name": name(), "definition": definition() } }),
        json!({ "change-topic": { "expected": topic(), "definition": definition() } }),
    ]
}

#[test]
fn the_largest_instance_of_each_operation_fits() {
    let mut untested = BTreeSet::from_iter(variant_names::<Control>().iter().copied());
    untested.retain(|name| !FIXED.split(' ').chain(BATCHED.split(' ')).any(|exempt| exempt == *name));
    for operation in operations() {
        let json = Control::decode(operation.to_string().as_bytes()).unwrap().encode();
        let name = name_of(&json).unwrap();
        assert_eq!(Request::Operation { id: 1, json }.check_size(), Ok(()), "{name}");
        untested.remove(name.as_str());
    }
    assert!(untested.is_empty(), "add the largest instances of {untested:?}, or list them as FIXED");
}

#[test]
fn the_largest_page_of_topics_fits() {
    let page = TopicPage { topics: vec![topic(); TopicPage::MAX_COLORS], next: Some(name()) };
    assert!(serde_json::to_vec(&page).unwrap().len() < MAX_FRAME_BYTES - 1024);
}
