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

/// Whether the process of the server at `address` has a replica outside its view. Its own faults may then make a holder
/// seem silent.
pub fn has_dropped_replica(tree: &Tree, address: &str) -> bool {
    let process = process_of(address);
    let mut own = tree.replicas.iter().filter(|it| it.addresses.iter().any(|other| process_of(other) == process));
    own.any(|it| tree.shard(it.shard).is_some_and(|shard| !shard.view.members.contains(&it.replica)))
}

/// A server of a node has the address `HOST:PORT/NAME`.
fn process_of(address: &str) -> String {
    address.split_once('/').map_or(address, |(node, _)| node).to_owned()
}

#[cfg(test)]
mod tests {
    use flexlog_protocol::ClusterId;
    use flexlog_tree_config::nodes::{self, Node, Settings};
    use uuid::Uuid;

    use super::*;

    #[test]
    fn only_the_node_of_a_dropped_replica_distrusts_its_own_view_of_a_silence() {
        let nodes = [1, 2, 3].map(|index| Node::new(format!("n{index}"), format!("10.0.0.{index}:7481")));
        let cluster = ClusterId(Uuid::from_u128(1));
        let (_, mut tree) = nodes::first_records(cluster, "n1", &nodes, Settings::default()).unwrap();
        let distrusts =
            |tree: &Tree| [1, 2, 3].map(|index| has_dropped_replica(tree, &format!("10.0.0.{index}:7481/root")));
        assert_eq!(distrusts(&tree), [false; 3]);
        let dropped = tree.replicas.iter().find(|it| it.addresses[0].starts_with("10.0.0.2:")).unwrap().replica;
        tree.shards.iter_mut().for_each(|shard| shard.view.members.retain(|member| *member != dropped));
        assert_eq!(distrusts(&tree), [false, true, false]);
    }
}
