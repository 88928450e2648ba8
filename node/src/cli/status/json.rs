//! A status for programs: one object, of the same form for one process and for many.

use flexlog_protocol::api::{LinkStatus, PositionInfo, ReplicaInfo, ShardPlace};
use flexlog_tree_config::topology::Topology;
use serde_json::{Value, json};

use super::report::{Process, Report};
use crate::cli::output::object;

pub(super) fn of(report: &Report) -> Value {
    let status = &report.asked;
    let (appends, rate) = report.appends();
    let (appends, connections) =
        if report.is_one_process() { (status.appends, status.connections) } else { (appends, report.connections()) };
    let tree = report.tree();
    let mut object = object!(Some(status) => version, process, directory;
        "cluster": status.cluster.to_string(),
        "uptime_s": status.uptime_micros as f64 / 1e6,
        "connections": connections,
        "colors": tree.stale.is_none().then_some(status.colors),
        "appends": appends,
        "appends_per_s": rate,
        "healthy": report.is_healthy(),
        "finalized": report.is_finalized,
        "upgrade": report.upgrade_advice(),
        "metadata_away": report.metadata_away(),
        "warnings": report.warnings(),
        "positions": tree.positions.iter().map(|info| position(report, info)).collect::<Vec<_>>(),
        "shards": tree.shards.iter().map(|place| shard(report, place)).collect::<Vec<_>>(),
        "processes": report.processes.iter().map(|each| process(report, each)).collect::<Vec<_>>(),
    );
    if let Some(list) = &report.nodes {
        object["nodes"] = json!(list.nodes);
        object["settled"] = json!(list.settled);
        object["placement"] = json!(list.placement);
        object["risks"] = json!(list.risks);
        if let Some(load) = &list.load {
            object["load"] = json!(load);
        }
        if let Some(outage) = &list.outage {
            object["outage"] = json!(outage);
        }
    }
    if !report.alarms.is_empty() {
        object["alarms"] = json!(report.alarms);
    }
    if let Some(why) = super::waiting(status) {
        object["waiting"] = json!(why);
    }
    object
}

fn position(report: &Report, info: &PositionInfo) -> Value {
    let parent = info.parent.and_then(|parent| report.tree().positions.iter().find(|p| p.position == parent));
    let (status, rate) = report.position(info.position).unzip();
    let (holder, address) = report.holder(info);
    let standby =
        |(name, address, away, state)| json!({ "name": name, "address": address, "away": away, "state": state });
    object!(status => serving, epoch, parent_epoch, colors, granted, under_way, ignored;
        "id": info.position.0,
        "name": info.name,
        "parent": parent.map(|parent| &parent.name),
        "address": address,
        "holder": (info.epoch.0 > 0).then_some(&holder),
        "holder_epoch": info.epoch.0,
        "standbys": Value::from_iter(report.standbys(info).map(standby)),
        "away": report.away(&holder),
        "state": status.map(|status| report.state(info, status)),
        "awaited": status.map(|status| report.awaited(status)),
        "granted_per_s": rate.flatten(),
    )
}

fn shard(report: &Report, place: &ShardPlace) -> Value {
    let shard = report.shard(place);
    let leaf = report.tree().positions.iter().find(|position| position.position == place.leaf);
    object!(shard => state, epoch, last, commit, sessions;
        "shard": place.shard.0,
        "leaf": leaf.map(|leaf| &leaf.name),
        "view": place.view.number.0,
        "members": place.view.members,
        "min_view": place.min_view,
        "tags": report.tags(place.shard),
        "replicas": place.replicas.iter().map(|info| replica(report, info)).collect::<Vec<_>>(),
    )
}

fn replica(report: &Report, info: &ReplicaInfo) -> Value {
    let status = report.replica(info.replica);
    object!(status =>
        state, path, device, used_bytes, limit_bytes, left_bytes, full, records, staged, index_bytes, opened,
        ssd_files, ssd_bytes, ssd_records, damaged, repaired, lost, scrubbed_bytes, scrub_passes;
        "replica": info.replica.0,
        "address": info.address,
        "away": report.away(&Topology::replica_name(info.replica)),
        "scrub_ended_secs": status.filter(|status| status.scrub_passes > 0).map(|status| status.scrub_ended_secs),
        "shortage": status.map(|status| &status.shortage).filter(|text| !text.is_empty()),
    )
}

fn process(report: &Report, process: &Process) -> Value {
    let status = process.status();
    let link = |link: &LinkStatus| object!(Some(link) => address, down, queued_bytes; "to": report.name_of(link.peer));
    object!(status => version, directory, connections, appends;
        "name": process.name,
        "address": process.address,
        "away": process.answer.as_ref().err(),
        "uptime_s": status.map(|status| status.uptime_micros as f64 / 1e6),
        "links": status.map(|status| Value::from_iter(status.links.iter().map(link))),
        "jobs": status.map(|status| Value::from_iter(status.jobs.iter().map(super::jobs::json))),
    )
}
