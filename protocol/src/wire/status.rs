//! The status of a process on the wire.

use super::convert::Wire;
use super::{WireError, proto};
use crate::api::{
    JobStatus, LinkStatus, PositionInfo, PositionStatus, ReplicaInfo, ReplicaStatus, ShardPlace, ShardStatus, Status,
    TreeInfo,
};
use crate::ids::{Lsn, Position, ShardId};
use crate::peer::{Child, Peer};

wire! {
    Status {
        cluster, version, directory, uptime_micros, connections, colors, appends, shards, process, position, links, tree,
        warnings, jobs,
    }
}
wire! { JobStatus { name, success_ago_micros, error_ago_micros, error, failures } }

// The generated answer type boxes the status.
impl Wire<Box<proto::Status>> for Status {
    fn to_wire(&self) -> Box<proto::Status> {
        Box::new(self.to_wire())
    }

    fn from_wire(wire: Box<proto::Status>) -> Result<Self, WireError> {
        Wire::from_wire(*wire)
    }
}

wire! {
    ShardStatus as proto::ShardStatus;
    Self { shard, epoch, view, state, last: Lsn(last), commit: Lsn(commit), sessions, tags, replicas }
        <=> Proto { shard, epoch, view, state, last, commit, sessions, tags, replicas };
}

wire! {
    ReplicaStatus {
        replica, state, path, device, used_bytes, limit_bytes, records, staged, index_bytes, opened, ssd_files, ssd_bytes,
        ssd_records, damaged, repaired, lost, scrubbed_bytes, scrub_passes, scrub_ended_secs, left_bytes, full, shortage,
    }
}

wire! {
    PositionStatus as proto::PositionStatus;
    Self { position, name, epoch, serving, awaited, parent_epoch, colors, granted, under_way, ignored, standby }
        <=> Proto {
            position, name, epoch, serving, awaited_positions, awaited_shards, parent_epoch, colors, granted, under_way,
            ignored, standby,
        },
        split awaited into (awaited_positions, awaited_shards);
}

/// Children are encoded as two lists: the positions and the shards.
impl Wire<(Vec<u32>, Vec<u32>)> for Vec<Child> {
    fn to_wire(&self) -> (Vec<u32>, Vec<u32>) {
        let (mut positions, mut shards) = (Vec::new(), Vec::new());
        for child in self {
            match child {
                Child::Position(position) => positions.push(position.0),
                Child::Shard(shard) => shards.push(shard.0),
            }
        }
        (positions, shards)
    }

    fn from_wire((positions, shards): (Vec<u32>, Vec<u32>)) -> Result<Self, WireError> {
        let positions = positions.into_iter().map(Position).map(Child::Position);
        Ok(positions.chain(shards.into_iter().map(ShardId).map(Child::Shard)).collect())
    }
}

wire! { LinkStatus { peer, address, down, queued_bytes } }

wire! {
    Peer as proto::link_status::Peer, required: "unknown type of link peer";
    Self::Position(position) <=> Proto::Position(position);
    Self::Replica(replica) <=> Proto::Replica(replica);
}

wire! { TreeInfo { stale, positions, shards } }
defaulted!(TreeInfo as proto::TreeInfo, |_| true);

wire! { PositionInfo { position, name, parent, address, epoch, holder, standbys } }
wire! { ShardPlace { shard, leaf, view, min_view, replicas } }
wire! { ReplicaInfo { replica, address } }
