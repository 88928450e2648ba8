//! The nodes of a cluster as text.

use flexlog_admin::node::{NodeInfo, NodeList};

use super::text::{Lines, add, style_of};
use crate::cli::terminal::{PLAIN, TROUBLE, WARNING};

const TITLES: [&str; 8] = ["name", "address", "zone", "state", "version", "replicas", "leaders", "voter"];

fn cells(list: &NodeList, node: &NodeInfo) -> [String; TITLES.len()] {
    // A node that waits for the metadata knows neither the settings nor who has which replicas.
    let share = |count: usize| if list.replicas_per_shard == 0 { "-".to_owned() } else { count.to_string() };
    let optional = |text: &Option<String>| text.clone().unwrap_or_else(|| "-".to_owned());
    let cells = [
        node.name.clone(),
        node.address.clone(),
        optional(&node.zone),
        node.state.clone(),
        optional(&node.version),
        share(node.replicas),
        share(node.leaders),
        (if node.voter { "yes" } else { "no" }).to_owned(),
    ];
    // They come from other processes, and must not be able to move the cursor.
    cells.map(|cell| cell.replace(char::is_control, ""))
}

/// A header, and a line for each node.
pub(in crate::cli) fn table(list: &NodeList) -> Lines {
    let mut rows = vec![(PLAIN, TITLES.map(str::to_owned))];
    rows.extend(list.nodes.iter().map(|node| (style_of(node.away.is_none()), cells(list, node))));
    let width = |column: usize| rows.iter().map(|(_, cells)| cells[column].chars().count()).max().unwrap_or_default();
    let widths: [usize; TITLES.len()] = std::array::from_fn(width);
    let line = |cells: &[String]| {
        let padded = Vec::from_iter(cells.iter().zip(widths).map(|(cell, width)| format!("{cell:<width$}")));
        padded.join("  ").trim_end().to_owned()
    };
    rows.iter().map(|(style, cells)| (*style, line(cells))).collect()
}

/// Why nodes are down or behind, what placement does, and the single points of failure.
pub(super) fn remarks(list: &NodeList) -> Lines {
    let mut lines = vec![(PLAIN, String::new())];
    for node in &list.nodes {
        if let Some(why) = &node.away {
            add(TROUBLE, "down       ", &format!("{}: {why}", node.name), &mut lines);
        }
        if let Some(why) = &node.behind {
            add(TROUBLE, "behind     ", &format!("{}: {why}", node.name), &mut lines);
        }
    }
    if list.placement.is_empty() && !list.stale {
        add(PLAIN, "placement  ", if list.settled { "settled" } else { "not settled yet" }, &mut lines);
    }
    list.placement.iter().for_each(|text| add(PLAIN, "placement  ", text, &mut lines));
    list.risks.iter().for_each(|text| add(WARNING, "risk       ", text, &mut lines));
    lines
}
