//! A status as text, in lines of at most [`WIDTH`] columns.

use std::collections::BTreeSet;

use clap::builder::styling::Style;
use flexlog_admin::node::NodeList;
use flexlog_protocol::api::{PositionInfo, ReplicaInfo, ReplicaStatus, ShardPlace, Status};
use flexlog_tree_config::topology::Topology;

use super::nodes;
use super::report::{Report, is_well};
use crate::cli::count;
use crate::cli::terminal::{PLAIN, TROUBLE, WARNING};

/// The maximum line width.
const WIDTH: usize = 100;

/// Lines, and the style of each on a terminal.
pub(super) type Lines = Vec<(Style, String)>;

/// `with_tree` applies only to a cluster of nodes. All others show their tree.
pub(super) fn of(report: &Report, with_tree: bool) -> Lines {
    let status = &report.asked;
    if let Some(why) = super::waiting(status) {
        let mut lines = Lines::new();
        add(PLAIN, "node       ", &format!("{} (flexlog {})", status.process, status.version), &mut lines);
        add(WARNING, "waiting    ", &why, &mut lines);
        if let Some(list) = report.nodes.as_ref().filter(|list| !list.nodes.is_empty()) {
            lines.push((PLAIN, String::new()));
            lines.extend(nodes::table(list));
            lines.extend(nodes::remarks(list));
        }
        return lines;
    }
    if report.is_one_process() {
        return one_process(report);
    }
    let mut lines = head(report);
    if let Some(list) = &report.nodes {
        lines.extend(nodes::table(list));
        lines.extend(nodes::remarks(list));
    }
    if report.nodes.is_none() || with_tree {
        tree(report, &mut lines);
    } else {
        problems(report, &mut lines);
    }
    broken_links(report, &mut lines);
    lines
}

/// Like [`wrapped`], in a style.
pub(super) fn add(style: Style, before: &str, words: &str, lines: &mut Lines) {
    let mut more = Vec::new();
    wrapped(before, words, &mut more);
    lines.extend(more.into_iter().map(|line| (style, line)));
}

/// Only problems are highlighted.
pub(super) fn style_of(is_well: bool) -> Style {
    if is_well { PLAIN } else { TROUBLE }
}

fn warnings(report: &Report, lines: &mut Lines) {
    if let Some(advice) = report.upgrade_advice() {
        add(PLAIN, "upgrade    ", advice, lines);
    }
    for alarm in &report.alarms {
        add(TROUBLE, "alarm      ", alarm, lines);
    }
    report.warnings().iter().for_each(|warning| add(WARNING, "warning    ", warning, lines));
}

/// Nodes send paths only to admins.
fn shown(path: &str) -> &str {
    if path.is_empty() { "(a path that only admins see)" } else { path }
}

fn one_process(report: &Report) -> Lines {
    let status = &report.asked;
    let head = [
        format!("cluster    {} (flexlog {})", status.cluster, status.version),
        format!("directory  {}", shown(&status.directory)),
        format!("up for     {:.0} s", status.uptime_micros as f64 / 1e6),
        format!("clients    {}", status.connections),
        format!("colors     {}", status.colors),
        format!("appends    {} since the start{}", status.appends, per_second(report.appends().1)),
    ];
    let mut lines = Lines::from(head.map(|line| (PLAIN, line)));
    warnings(report, &mut lines);
    for shard in &status.shards {
        let line = format!(
            "shard {}    {}: epoch {}, view {}, log at {} (committed {}), {} sessions",
            shard.shard, shard.state, shard.epoch, shard.view, shard.last, shard.commit, shard.sessions
        );
        lines.push((style_of(shard.is_serving()), line));
        if let Some(low) = report.tags_low(shard.shard) {
            add(WARNING, "  ", &low, &mut lines);
        }
        for replica in &shard.replicas {
            // Its store did not open, so it has no figures.
            if replica.opened == 0 {
                lines.push((TROUBLE, format!("  replica {}  {}", replica.replica, replica.state)));
                continue;
            }
            let ReplicaStatus { replica: id, records, staged, opened, ssd_records, ssd_files, .. } = replica;
            let (used, limit, index) = (replica.used_bytes >> 20, replica.limit_bytes >> 20, replica.index_bytes >> 10);
            let line = format!(
                "  replica {id}  {}: {used} of {limit} MiB used, {records} records, {staged} staged, index {index} KiB, \
                 opened {}",
                state(replica),
                count(*opened, "time"),
            );
            lines.push((style_of(is_well(replica)), line));
            lines.push((PLAIN, format!("             {} at {}", replica.device, shown(&replica.path))));
            if *ssd_files > 0 {
                let size = replica.ssd_bytes >> 20;
                lines
                    .push((PLAIN, format!("             SSD: {ssd_records} records in {ssd_files} files, {size} MiB")));
            }
            lines.extend(damage(replica).into_iter().map(|text| (PLAIN, format!("             {text}"))));
            if !replica.shortage.is_empty() {
                add(WARNING, "             ", &replica.shortage, &mut lines);
            }
        }
    }
    lines
}

/// A line of the tree: a position, a standby, a shard or a replica.
struct Row {
    depth: usize,
    name: String,
    address: String,
    words: String,
    is_well: bool,
}

/// The totals and warnings of a cluster of several processes.
fn head(report: &Report) -> Lines {
    let Status { cluster, version, colors, tree, process, .. } = &report.asked;
    let (appends, rate) = report.appends();
    let answering = match &report.nodes {
        Some(NodeList { nodes, .. }) => {
            ("nodes", format!("{} of {} answer", nodes.iter().filter(|it| it.away.is_none()).count(), nodes.len()))
        }
        None => {
            let answering = report.processes.iter().filter(|process| process.answer.is_ok()).count();
            ("processes", format!("{answering} of {} answer", report.processes.len()))
        }
    };
    let head = [
        ("cluster", format!("{cluster} (flexlog {version})")),
        answering,
        ("clients", count(report.connections(), "connection")),
        ("colors", if tree.stale.is_some() { "unknown".to_owned() } else { colors.to_string() }),
        ("appends", format!("{appends} since the start{}", per_second(rate))),
    ];
    let mut lines = Vec::new();
    for (name, words) in head {
        add(PLAIN, &format!("{name:<11}"), &words, &mut lines);
    }
    if let Some(why) = report.metadata_away() {
        add(TROUBLE, "metadata   ", &format!("away: {why}. Showing the last state known to '{process}'"), &mut lines);
    } else if tree.stale.is_some() {
        add(WARNING, "metadata   ", "slow: if that lasts, check the load, disks and network of the voters", &mut lines);
    }
    if let Some(outage) = report.nodes.as_ref().and_then(|list| list.outage.as_ref()) {
        add(TROUBLE, "outage     ", outage, &mut lines);
    }
    warnings(report, &mut lines);
    lines.push((PLAIN, String::new()));
    lines
}

/// The rows of the tree that need attention, except those that a node's being down explains.
fn problems(report: &Report, lines: &mut Lines) {
    for Row { name, address, words, is_well, .. } in rows(report) {
        match report.node_at(&address) {
            _ if is_well => {}
            Some(node) if node.away.is_some() => {}
            Some(node) => add(TROUBLE, "problem    ", &format!("{name} on {}: {words}", node.name), lines),
            None => add(TROUBLE, "problem    ", &format!("{name}: {words}"), lines),
        }
    }
    for ShardPlace { shard, .. } in &report.tree().shards {
        if let Some(low) = report.tags_low(*shard) {
            add(WARNING, "warning    ", &format!("shard {shard} has {low}"), lines);
        }
    }
}

fn tree(report: &Report, lines: &mut Lines) {
    if report.nodes.is_some() {
        lines.push((PLAIN, String::new()));
    }
    let rows = rows(report);
    let names = rows.iter().map(|row| 2 * row.depth + row.name.chars().count()).max().unwrap_or_default();
    let addresses = rows.iter().map(|row| row.address.chars().count()).max().unwrap_or_default();
    for Row { depth, name, address, words, is_well } in rows {
        let name = format!("{}{name}", "  ".repeat(depth));
        // A shard has no address, and its text needs the space.
        let before =
            if address.is_empty() { format!("{name}  ") } else { format!("{name:<names$}  {address:<addresses$}  ") };
        add(style_of(is_well), &before, &words, lines);
    }
}

fn broken_links(report: &Report, lines: &mut Lines) {
    let mut broken = report.broken_links().peekable();
    if broken.peek().is_some() {
        lines.push((PLAIN, String::new()));
        lines.push((TROUBLE, "links that are down".to_owned()));
    }
    // All links between two nodes fail together.
    let mut shown = BTreeSet::new();
    for (from, to, link, down) in broken {
        let to = report.node_at(&link.address).map_or(to, |node| node.name.clone());
        if !shown.insert((from, to.clone())) {
            continue;
        }
        let waiting = if link.queued_bytes > 0 { format!(", {} B wait", link.queued_bytes) } else { String::new() };
        add(PLAIN, &format!("  {from} to {to}  "), &format!("{}: {down}{waiting}", link.address), lines);
    }
}

fn rows(report: &Report) -> Vec<Row> {
    let tree = report.tree();
    let mut rows = Vec::new();
    // The tree may be deep, so this uses an explicit stack.
    let mut next: Vec<(usize, &PositionInfo)> =
        tree.positions.iter().filter(|position| position.parent.is_none()).map(|root| (0, root)).collect();
    while let Some((depth, info)) = next.pop() {
        let words = position(report, info);
        let (_, address) = report.holder(info);
        rows.push(Row { depth, name: info.name.clone(), address, words, is_well: report.position_serves(info) });
        // On nodes, the standbys of a leaf are its shard's replicas, which have their own rows.
        let has_own_row =
            |address: &str| tree.shards.iter().flat_map(|it| &it.replicas).any(|it| it.address == address);
        for (name, address, away, state) in report.standbys(info).filter(|(_, address, ..)| !has_own_row(address)) {
            rows.push(Row {
                depth: depth + 1,
                name: short_name(report, name, &address),
                address,
                words: format!("standby, {state}"),
                is_well: away.is_none(),
            });
        }
        for place in tree.shards.iter().filter(|place| place.leaf == info.position) {
            let name = format!("shard {}", place.shard);
            let (words, is_well) = (shard(report, place), report.shard_serves(place));
            rows.push(Row { depth: depth + 1, name, address: String::new(), words, is_well });
            for info in &place.replicas {
                let name = format!("replica {}", info.replica);
                let words = replica(report, place, info);
                let is_well = place.view.members.contains(&info.replica) && report.replica_is_well(info.replica);
                rows.push(Row { depth: depth + 2, name, address: info.address.clone(), words, is_well });
            }
        }
        let children = tree.positions.iter().filter(|child| child.parent == Some(info.position));
        next.extend(children.rev().map(|child| (depth + 1, child)));
    }
    rows
}

/// A process's name, with its node's name in place of the node's address.
fn short_name(report: &Report, name: String, address: &str) -> String {
    match name.split_once('@').zip(report.node_at(address)) {
        Some(((server, _), node)) => format!("{server}@{}", node.name),
        None => name,
    }
}

fn position(report: &Report, info: &PositionInfo) -> String {
    let (holder, address) = report.holder(info);
    if let Some(why) = report.away(&holder) {
        return match info.epoch.0 {
            0 => format!("away: {why}"),
            epoch => format!("away (epoch {epoch} was its last): {why}"),
        };
    }
    let Some((status, rate)) = report.position(info.position) else { return "not known".to_owned() };
    let mut words = report.state(info, status);
    if holder != info.name {
        words.push_str(&format!(", held by {}", short_name(report, holder, &address)));
    }
    if status.epoch.0 > 0 {
        let colors = count(status.colors, "active color");
        words.push_str(&format!("; {colors}, {} granted{}", status.granted, per_second(rate)));
    }
    if status.under_way > 0 {
        let above = info.parent.map(|parent| format!(" to {}", report.position_name(parent))).unwrap_or_default();
        words.push_str(&format!(", {} under way{above}", count(status.under_way, "request")));
    }
    words
}

fn shard(report: &Report, place: &ShardPlace) -> String {
    let members: Vec<String> = place.view.members.iter().map(ToString::to_string).collect();
    let view = format!("view {} of {} (at least {})", place.view.number, members.join(", "), place.min_view);
    match report.shard(place) {
        None => format!("{view}, nobody answers for it"),
        Some(shard) => {
            let sessions = count(shard.sessions, "session");
            let behind = if shard.last == shard.commit { String::new() } else { format!(" of {}", shard.last) };
            let tags = report.tags_low(place.shard).map(|low| format!("; {low}")).unwrap_or_default();
            let leader = if shard.state == "following" { " a leader that does not answer" } else { "" };
            format!("{}{leader}, {view}, committed {}{behind}, {sessions}{tags}", shard.state, shard.commit)
        }
    }
}

fn replica(report: &Report, place: &ShardPlace, info: &ReplicaInfo) -> String {
    let outside = if place.view.members.contains(&info.replica) { "" } else { "not in the view, " };
    if let Some(why) = report.away(&Topology::replica_name(info.replica)) {
        return format!("{outside}away: {why}");
    }
    match report.replica(info.replica) {
        None => format!("{outside}not known"),
        Some(status) => format!("{outside}{}", store(status)),
    }
}

fn store(status: &ReplicaStatus) -> String {
    let ReplicaStatus { used_bytes, limit_bytes, records, .. } = status;
    let mut words = format!("{}; {} of {} MiB, {records} records", state(status), used_bytes >> 20, limit_bytes >> 20);
    if status.ssd_files > 0 {
        words.push_str(&format!(", SSD {} MiB, {} records", status.ssd_bytes >> 20, status.ssd_records));
    }
    for text in damage(status) {
        words.push_str(&format!("; {text}"));
    }
    if !status.shortage.is_empty() {
        words.push_str(&format!("; {}", status.shortage));
    }
    words
}

/// `ok`, or the replica's problem.
fn state(status: &ReplicaStatus) -> &str {
    match status.state.as_str() {
        _ if status.is_ok() && status.full => "full",
        _ if status.is_ok() && !status.shortage.is_empty() => "nearly full",
        state => state,
    }
}

/// The damage found, and the age of the last complete scrub.
fn damage(status: &ReplicaStatus) -> Vec<String> {
    let mut texts = Vec::new();
    if status.damaged > 0 {
        let lost = if status.lost > 0 { format!(", {} lost", status.lost) } else { String::new() };
        texts.push(format!("{} found damaged, {} repaired{lost}", count(status.damaged, "record"), status.repaired));
    }
    if status.scrub_passes > 0 {
        texts.push(format!("last scrub finished {} min ago", status.scrub_ended_secs / 60));
    }
    texts
}

fn per_second(rate: Option<f64>) -> String {
    match rate {
        None => String::new(),
        Some(rate) if rate > 0.0 && rate < 10.0 => format!(", {rate:.1}/s"),
        Some(rate) => format!(", {rate:.0}/s"),
    }
}

/// Appends `words` after the prefix `before`, wrapped and indented to the end of that prefix.
fn wrapped(before: &str, words: &str, lines: &mut Vec<String>) {
    let mut indent = before.chars().count();
    let mut line = before.to_owned();
    if indent > WIDTH / 2 {
        lines.push(before.trim_end().to_owned());
        indent = before.chars().take_while(|c| *c == ' ').count() + 4;
        line = " ".repeat(indent);
    }
    let mut used = indent;
    // Reasons come from other processes: they must not be able to move the cursor.
    for word in words.split_whitespace() {
        let word: String = word.chars().filter(|c| !c.is_control()).collect();
        let len = word.chars().count();
        if used > indent && used + 1 + len > WIDTH {
            lines.push(std::mem::replace(&mut line, " ".repeat(indent)));
            used = indent;
        }
        if used > indent {
            line.push(' ');
            used += 1;
        }
        line.push_str(&word);
        used += len;
    }
    lines.push(line.trim_end().to_owned());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_are_wrapped_below_where_they_begin() {
        let mut lines = Vec::new();
        wrapped("  left  ", &"word ".repeat(30), &mut lines);
        assert_eq!(lines.len(), 2);
        assert!(lines[0].starts_with("  left  word word") && lines[0].chars().count() <= WIDTH, "{lines:?}");
        assert!(lines[1].starts_with("        word"), "{lines:?}");
        assert_eq!(lines.concat().matches("word").count(), 30);
    }

    #[test]
    fn text_after_a_long_prefix_starts_on_the_next_line() {
        let mut lines = Vec::new();
        wrapped(&format!("  {}  ", "x".repeat(60)), "serving \u{1b}[2J", &mut lines);
        assert_eq!(lines, [format!("  {}", "x".repeat(60)), "      serving [2J".to_owned()]);
    }
}
