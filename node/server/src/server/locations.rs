//! The addresses that a gateway gives to clients.
//!
//! A client from before `flexlog serve` cannot dial `HOST:PORT/NAME`. It gets the nodes' addresses, and their gateways
//! relay its requests (`relay.rs`).

use flexlog_protocol::Color;
use flexlog_protocol::address;
use flexlog_protocol::api::{ColorInfo, Retention, ShardInfo, Status};
use flexlog_protocol::internal::Answer;

use super::requests::Client;

const STATUS_WARNING: &str = "this program is older than the cluster, and lists the sequencers and replicas inside its \
                              nodes as unreachable even while they serve: update the program";

impl Client {
    /// Sends an answer that may contain addresses, in the form that this client can dial.
    pub(super) fn send_with_addresses(&self, mut answer: Answer) {
        if self.auth.needs_relay() {
            remove_server_names(&mut answer);
        }
        self.outbox.send([answer]);
    }

    /// Sends a shard's location unasked. Clients of every release learn it from any description of a color, and no
    /// request has the id 0.
    pub(super) fn send_location(&self, shard: ShardInfo) {
        let info = ColorInfo {
            color: Color::default(),
            name: String::new(),
            shards: vec![shard],
            owner: String::new(),
            retention: Retention::default(),
        };
        self.send_with_addresses(Answer::Color { id: 0, info });
    }
}

fn remove_server_names(answer: &mut Answer) {
    match answer {
        Answer::Color { info, .. } => from_color(info),
        Answer::Colors { colors, .. } => colors.iter_mut().for_each(from_color),
        Answer::Status { status, .. } => from_status(status),
        _ => {}
    }
}

fn from_color(info: &mut ColorInfo) {
    info.shards.iter_mut().flat_map(|shard| &mut shard.addresses).for_each(from_address);
}

fn from_status(status: &mut Status) {
    for position in &mut status.tree.positions {
        from_address(&mut position.address);
        from_address(&mut position.holder);
        position.standbys.iter_mut().for_each(from_address);
    }
    for replica in status.tree.shards.iter_mut().flat_map(|shard| &mut shard.replicas) {
        from_address(&mut replica.address);
    }
    status.warnings.push(STATUS_WARNING.to_owned());
}

fn from_address(text: &mut String) {
    let (node, _) = address::split(text);
    text.truncate(node.len());
}
