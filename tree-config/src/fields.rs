//! The optional fields of records, which are stored in [`More`].

use flexlog_protocol::{Color, Epoch, Labels, ReplicaId, ShardId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::name::ColorName;
use crate::nodes::recover::Recovery;
use crate::nodes::{Node, Settings};
use crate::operations::Reservation;
use crate::operations::topics::Unfinished;
use crate::record::{ClusterRecord, ColorRecord, More, PositionRecord, ReplicaRecord, ShardRecord};

/// The lifecycle stage of a position or shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Stage {
    /// Its processes may start. The position above does not wait for it, and it gets no colors.
    Joining,
    /// It is a full part of the tree.
    #[default]
    Active,
    /// It serves its colors, and gets no new ones.
    Leaving,
    /// Its record stays only so that its id is not used again.
    Removed,
}

/// A move or restore in progress, which fills a color that has no name yet.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Transfer {
    /// The name that the new color will get.
    pub name: ColorName,
    /// The color that has the name now; none in a restore.
    pub from: Option<Color>,
    /// The new color.
    pub to: Color,
    /// The only attempt that can finish it. Attempt numbers are unique in a cluster.
    pub attempt: u64,
    /// Why it failed, if it did. `from` must still be reopened.
    pub failure: Option<String>,
    /// In a restore: the random number of its run, by which a repeated request is recognized.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub run: Option<u64>,
}

/// The settings of automatic load balancing.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Balance {
    /// Whether colors are balanced over shards.
    pub colors: bool,
    /// Whether the holders of positions are balanced over hosts.
    pub leaders: bool,
    /// The period over which load is measured, in seconds.
    pub every_secs: u64,
}

fn get<T: DeserializeOwned + Default>(more: &More, name: &str) -> T {
    more.get(name).and_then(|value| T::deserialize(value).ok()).unwrap_or_default()
}

/// Default values are not stored.
fn set<T: Serialize + Default + PartialEq>(more: &mut More, name: &str, value: &T) {
    if *value == T::default() {
        more.remove(name);
    } else {
        more.insert(name.to_owned(), serde_json::json!(value));
    }
}

macro_rules! fields {
    ($($record:ty { $($(#[$doc:meta])* $name:ident, $with:ident: $type:ty;)+ })+) => {$(
        impl $record {$(
            $(#[$doc])*
            #[must_use]
            pub fn $name(&self) -> $type {
                get(&self.more, stringify!($name))
            }

            pub(crate) fn $with(mut self, value: $type) -> Self {
                set(&mut self.more, stringify!($name), &value);
                self
            }
        )+}
    )+};
}

fields! {
    ClusterRecord {
        /// The moves and restores in progress, oldest first.
        transfers, with_transfers: Vec<Transfer>;
        /// The last [`Transfer::attempt`] that was assigned.
        attempts, with_attempts: u64;
        /// Whether its shape was ever changed. If so, its processes' topology files may differ.
        is_reshaped, with_reshaped: bool;
        /// The highest `revision` among the topology files that it has had.
        file_revision, with_file_revision: Option<u64>;
        /// The shards in the topology file with that revision.
        file_shards, with_file_shards: Vec<ShardId>;
        /// Its load balancing settings.
        balance, with_balance: Balance;
        /// How many of its [`colors`](ClusterRecord::colors) have no record any more.
        forgotten, with_forgotten: u64;
        /// No forgotten color has a number in a later epoch.
        forgotten_epoch, with_forgotten_epoch: Epoch;
        /// The count in `next_color` when colors were last forgotten.
        forgotten_at, with_forgotten_at: u64;
        /// An upper bound of the epochs of the clusters whose backups were restored here.
        restored_epoch, with_restored_epoch: Epoch;
        /// The names that unfinished restores have reserved.
        reservations, with_reservations: Vec<Reservation>;
    }
    PositionRecord {
        /// Its lifecycle stage.
        stage, with_stage: Stage;
        /// Its standbys' addresses, once a change of shape has set them.
        standbys, with_standbys: Option<Vec<String>>;
        /// The addresses of the standbys that changes of shape have removed, oldest first.
        removed_standbys, with_removed_standbys: Vec<String>;
        /// Its holder must serve in this epoch or a later one, and record that.
        wanted_epoch, with_wanted_epoch: Epoch;
        /// It has served in this epoch, so it no longer assigns numbers of an earlier one.
        served_epoch, with_served_epoch: Epoch;
        /// The last epoch in which it served while shards were missing, and those shards.
        served_without, with_served_without: (Epoch, Vec<ShardId>);
        /// In the root's record: the cluster's nodes, ordered by name. They are not in the cluster's record, because
        /// every new color rewrites that.
        nodes, with_nodes: Vec<Node>;
        /// In the root's record: the settings of a cluster of nodes.
        settings, with_settings: Settings;
        /// In the root's record: a copy of [`ClusterRecord::next_replica`] that is never newer than the replicas of a
        /// tree, because the root is read first.
        next_replica, with_next_replica: ReplicaId;
        /// In the root's record: whether the cluster has at least level 1.
        is_finalized, with_finalized: bool;
        /// In the root's record: the cluster's [level](crate::level), or 0 if that is below 2.
        finalized_level, with_finalized_level: u32;
        /// In the root's record: the latest recovery from the loss of most voters.
        recovery, with_recovery: Recovery;
        /// The nodes that may hold it, if it leads no shard.
        hosts, with_hosts: Vec<String>;
        /// The zone in which its holder, and those of the positions below it, should run.
        zone, with_zone: Option<String>;
    }
    ReplicaRecord {
        /// The name of its node, in a cluster of nodes.
        node, with_node: Option<String>;
        /// The replica that is retired once this one is in the view.
        replaces, with_replaces: Option<ReplicaId>;
        /// Whether its store may know more than the metadata, because it was not opened since a recovery.
        may_be_ahead, with_may_be_ahead: bool;
    }
    ShardRecord {
        /// Its lifecycle stage.
        stage, with_stage: Stage;
        /// How often it was given up with its colors. Only a single-process cluster keeps the shard afterwards.
        times_given_up, with_times_given_up: u32;
    }
    ColorRecord {
        /// In a tombstone: the color that it was moved to.
        moved_to, with_moved_to: Option<Color>;
        /// Why its last move failed.
        move_failure, with_move_failure: Option<String>;
        /// Its labels.
        labels, with_labels: Labels;
        /// The random number of the request that created it, by which a retry is recognized.
        creator, with_creator: Option<u64>;
        /// The random number of the last change of its labels, by which a retry is recognized.
        label_change, with_label_change: Option<u64>;
        /// In the first color of a Kafka topic: what remains to be done to the others.
        unfinished, with_unfinished: Option<Unfinished>;
    }
}
