//! Chooses the servers that a standby asks about a holder which it cannot reach.

use std::collections::BTreeSet;

use flexlog_protocol::Position;
use flexlog_tree_config::operations::Tree;

const MAX_WITNESSES: usize = 5;

/// The addresses of servers in other processes than those at `ends`, one for each process. The position's own replicas
/// come first.
pub fn witnesses(tree: &Tree, position: Position, ends: [&str; 2]) -> Vec<String> {
    let own = tree.led_by(position).flat_map(|shard| tree.replicas_of(shard.shard));
    let replicas = own.chain(&tree.replicas).flat_map(|record| &record.addresses);
    let servers = replicas.chain(tree.positions.iter().map(|record| &record.address));
    let mut processes = BTreeSet::from(ends.map(process_of));
    servers.filter(|address| processes.insert(process_of(address))).take(MAX_WITNESSES).cloned().collect()
}

/// A server of a node has the address `HOST:PORT/NAME`.
fn process_of(address: &str) -> String {
    address.split_once('/').map_or(address, |(node, _)| node).to_owned()
}
