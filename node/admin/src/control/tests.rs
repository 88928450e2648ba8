//! Pins each operation's right, audit name and bytes. A row of `golden.tsv` never changes once it is released.

use std::collections::BTreeSet;

use super::decode::{name_of, variant_names};
use super::*;

fn golden_rows() -> impl Iterator<Item = [&'static str; 3]> {
    include_str!("golden.tsv").lines().map(|line| Vec::from_iter(line.split('\t')).try_into().unwrap())
}

#[test]
fn every_operation_keeps_its_bytes_right_and_audit_name() {
    let mut unpinned = BTreeSet::from_iter(variant_names::<Control>().iter().copied());
    assert!(unpinned.contains("finalize"));
    for [right, action, json] in golden_rows() {
        let control = Control::decode(json.as_bytes()).unwrap();
        assert_eq!(control.encode(), json);
        assert_eq!(format!("{:?}", control.access().0), right, "{json}");
        assert_eq!(control.access().1, action, "{json}");
        unpinned.remove(name_of(json.as_bytes()).unwrap().as_str());
    }
    assert!(unpinned.is_empty(), "add rows for {unpinned:?} to golden.tsv");
}

#[test]
fn malformed_and_unknown_operations_are_told_apart() {
    let refusal = |json: &str| Control::decode(json.as_bytes()).unwrap_err().to_string();
    for json in [r#""defragment""#, r#"{"defragment":{"shard":1}}"#] {
        assert_eq!(refusal(json), "this version does not support this operation: update the node");
    }
    let long = format!(r#"{{"claim":"{}"}}"#, "x".repeat(50_000));
    let deep = "[".repeat(50_000);
    for json in ["", "list", "7", "{}", r#""move""#, r#""list" x"#, r#"{"list":null,"finalize":null}"#, &long, &deep] {
        let text = refusal(json);
        assert!(text.starts_with("invalid request") && text.contains("is malformed") && text.len() < 400, "{text}");
    }
    assert!(refusal(r#"{"finish":{"to":7}}"#).contains("'finish' is malformed (missing field `attempt`"));
}
