//! Fields of records that a cluster has once it is [prepared](crate::operations::prepare) for changes. They are kept in [`More`].

use flexlog_protocol::{Color, Epoch, ShardId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::name::ColorName;
use crate::record::{ClusterRecord, ColorRecord, More, PositionRecord, ShardRecord};

/// How far a position or a shard is part of the tree.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Stage {
    /// Its processes may start. The position above does not wait for it, and it gets no colors.
    Joining,
    /// It is.
    #[default]
    Active,
    /// It serves its colors, and gets no new ones.
    Leaving,
    /// Its record stays only so that its id is not used again.
    Removed,
}

/// A color that is being filled, and has no name yet: by a move, or by a restore.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Transfer {
    /// The name that it is to get.
    pub name: ColorName,
    /// The color that has the name now; none in a restore.
    pub from: Option<Color>,
    /// The new color.
    pub to: Color,
    /// Only this attempt can end it. No two of a cluster have the same number.
    pub attempt: u64,
    /// Why it is given up, if it is. `from` is yet to be opened again.
    pub failure: Option<String>,
}

/// What a cluster spreads by load, on its own.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Balance {
    /// Colors over shards.
    pub colors: bool,
    /// The holders of positions over hosts.
    pub leaders: bool,
    /// Over how many seconds load is measured.
    pub every_secs: u64,
}

fn get<T: DeserializeOwned + Default>(more: &More, name: &str) -> T {
    more.get(name).and_then(|value| T::deserialize(value).ok()).unwrap_or_default()
}

/// A default is left out.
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
        /// The moves and restores that are under way, oldest first.
        transfers, with_transfers: Vec<Transfer>;
        /// The last [`Transfer::attempt`] that was given.
        attempts, with_attempts: u64;
        /// Whether its shape was ever changed. Then the files of its processes may be of different times.
        is_reshaped, with_reshaped: bool;
        /// The highest `revision` among the topology files that it has had.
        file_revision, with_file_revision: Option<u64>;
        /// What it spreads by load.
        balance, with_balance: Balance;
        /// How many of its [`colors`](ClusterRecord::colors) have no record any more.
        forgotten, with_forgotten: u64;
        /// No forgotten color has a number in a later epoch.
        forgotten_epoch, with_forgotten_epoch: Epoch;
        /// An upper bound of the epochs of the clusters whose backups were restored here.
        restored_epoch, with_restored_epoch: Epoch;
    }
    PositionRecord {
        /// How far it is part of the tree.
        stage, with_stage: Stage;
        /// Where its standbys listen, once a change of shape has said so.
        standbys, with_standbys: Option<Vec<String>>;
        /// Its holder is to serve in this epoch or a later one, and to say so.
        wanted_epoch, with_wanted_epoch: Epoch;
        /// It has served in this epoch, so it gives no number of an earlier one any more.
        served_epoch, with_served_epoch: Epoch;
        /// The last epoch in which it served while shards were missing, and those shards.
        served_without, with_served_without: (Epoch, Vec<ShardId>);
    }
    ShardRecord {
        /// How far it is part of the tree.
        stage, with_stage: Stage;
        /// Whether an operator has begun to give it up, with its colors.
        is_given_up, with_given_up: bool;
    }
    ColorRecord {
        /// Of a tombstone: the color that it goes on as.
        moved_to, with_moved_to: Option<Color>;
        /// Why its last move was given up.
        move_failure, with_move_failure: Option<String>;
    }
}
