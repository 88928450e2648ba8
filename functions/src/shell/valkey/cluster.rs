//! The nodes to connect to: those of the URL, and those that their cluster has named.

use std::time::{Duration, Instant};

use redis::aio::MultiplexedConnection;
use redis::{ConnectionAddr, Value};

use super::connection::Failure;
use super::durability::query_if_allowed;

/// Nodes come and go while a connection lasts.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);

pub(super) struct Nodes {
    /// Those of the URL come first, and are never forgotten.
    known: Vec<ConnectionAddr>,
    in_url: usize,
    turn: usize,
    /// When the cluster was last asked for its nodes. `None` if the server is in no cluster.
    asked: Option<Instant>,
}

impl Nodes {
    /// `in_url` is not empty.
    pub fn new(in_url: Vec<ConnectionAddr>) -> Self {
        Self { in_url: in_url.len(), known: in_url, turn: 0, asked: None }
    }

    /// Each node in turn, so that none that is dead or cut off hides the others.
    pub fn take_turn(&mut self) -> ConnectionAddr {
        let turn = self.turn % self.known.len();
        self.turn = turn + 1;
        self.known[turn].clone()
    }

    /// Replaces the nodes that were learned before. A node that has not joined its cluster names none.
    pub fn learn(&mut self, members: Vec<ConnectionAddr>) {
        self.asked = Some(Instant::now());
        if !members.is_empty() {
            self.known.truncate(self.in_url);
        }
        for member in members {
            if !self.known.contains(&member) {
                self.known.push(member);
            }
        }
    }

    /// Whether the caller is to ask the cluster again. True once in each interval.
    pub fn claim_refresh(&mut self) -> bool {
        let is_due = self.asked.is_some_and(|asked| asked.elapsed() >= REFRESH_INTERVAL);
        if is_due {
            self.asked = Some(Instant::now());
        }
        is_due
    }
}

/// The address of a node that `asked` has named. An empty host stands for its own.
pub(super) fn named_by(asked: &ConnectionAddr, named_host: &str, named_port: u16) -> ConnectionAddr {
    let mut address = asked.clone();
    if let ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. } = &mut address {
        if !named_host.is_empty() {
            named_host.clone_into(host);
        }
        *port = named_port;
    }
    address
}

/// The primaries and replicas of a node's cluster. `None` if it is in no cluster, or this user may not ask.
pub(super) async fn members(
    connection: &mut MultiplexedConnection,
    asked: &ConnectionAddr,
) -> Result<Option<Vec<ConnectionAddr>>, Failure> {
    let ranges: Option<Value> = query_if_allowed(connection, redis::cmd("CLUSTER").arg("SLOTS")).await?;
    let Some(ranges) = ranges.as_ref().and_then(Value::as_sequence) else { return Ok(None) };
    // A range is its first and last slot, and then a list for each of its nodes.
    let nodes = ranges.iter().filter_map(Value::as_sequence).flatten().filter_map(Value::as_sequence);
    let address = |node: &[Value]| {
        let host: Option<String> = redis::from_redis_value_ref(node.first()?).ok()?;
        let port = redis::from_redis_value_ref(node.get(1)?).ok()?;
        Some(named_by(asked, &host.unwrap_or_default(), port))
    };
    Ok(Some(nodes.filter_map(address).collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_nodes_take_turns_and_those_of_the_url_stay() {
        let node = |port| ConnectionAddr::Tcp("127.0.0.1".to_owned(), port);
        let mut nodes = Nodes::new(vec![node(1)]);
        nodes.learn(vec![node(2), node(3)]);
        nodes.learn(vec![node(3), node(4), node(3)]);
        nodes.learn(Vec::new());
        assert_eq!([(); 4].map(|()| nodes.take_turn()), [1, 3, 4, 1].map(node));
    }
}
