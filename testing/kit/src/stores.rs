//! The comparison of a shard's stores, by the reports of `flexlog verify --json`.

use std::path::Path;
use std::process::Command;

use serde_json::Value;

use crate::{binary, json_lines, outcome};

/// Runs `flexlog verify` on the store of a stopped replica, and returns its report.
pub(crate) fn verify(store: &Path) -> Value {
    let mut command = Command::new(binary());
    command.arg("verify").arg(store).arg("--json");
    let output = outcome(command, "").unwrap_or_else(|output| panic!("{}: {output}", store.display()));
    json_lines(&output).pop().unwrap()["replicas"][0].clone()
}

/// Asserts that the members of a shard hold the same records of each untrimmed color: the same first and last sequence
/// number, and the same count.
#[track_caller]
pub fn assert_same_records(shard: u64, reports: &[&Value]) {
    // A replica that was refilled reports a trim only after its next checkpoint.
    let all_colors = reports.iter().flat_map(|report| colors(report));
    let trimmed: Vec<u64> = all_colors.filter(|color| !color["trim"].is_null()).map(id).collect();
    let records = |report| {
        let untrimmed = colors(report).iter().filter(|color| !trimmed.contains(&id(color)));
        let summary = |color: &Value| ["first", "last", "records"].map(|field| color["records"][field].clone());
        let mut records: Vec<_> = untrimmed.map(|color| (id(color), summary(color))).collect();
        records.sort_unstable_by_key(|(color, _)| *color);
        records
    };
    for other in &reports[1..] {
        assert_eq!(records(reports[0]), records(other), "members of shard {shard} hold different records");
    }
}

fn colors(report: &Value) -> &[Value] {
    report["colors"].as_array().unwrap()
}

fn id(color: &Value) -> u64 {
    color["color"].as_u64().unwrap()
}
