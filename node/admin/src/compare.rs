//! Compares the records that the replicas of each shard return to readers.
//!
//! It sends only reads that every release knows. It holds one page of colors, and for a few shards one page of records
//! from each replica. Whatever it cannot read is reported.

mod reader;
mod shard;

use std::collections::{BTreeMap, BTreeSet};

use flexlog_client::ColorInfo;
use flexlog_client::status::{ReplicaInfo, ShardPlace, TreeInfo};
use flexlog_protocol::{Color, Record, ReplicaId, SeqNum, ShardId};
use futures::future::join_all;
use futures::{StreamExt, stream};

use self::shard::ShardComparison;
use crate::control::Control;
use crate::{Cluster, Error};

const CONCURRENT_SHARDS: usize = 8;

/// What some replicas have under one number.
#[derive(Debug)]
pub struct Version {
    pub replicas: Vec<ReplicaId>,
    pub record: Option<Record>,
}

/// A finding, or progress.
#[derive(Clone, Copy, Debug)]
pub enum Event<'a> {
    Compared {
        records: u64,
        with_other_times: u64,
    },
    Differs {
        shard: ShardId,
        color: &'a ColorInfo,
        number: SeqNum,
        versions: &'a [Version],
    },
    /// Something was not compared. `None` stands for all.
    Unread {
        replica: Option<ReplicaId>,
        color: Option<&'a ColorInfo>,
        why: &'a str,
    },
}

pub type Events<'a> = &'a dyn Fn(Event<'_>);

/// The result for one shard.
#[derive(Debug)]
pub struct ShardReport {
    pub place: ShardPlace,
    /// The number of records that differ.
    pub differences: u64,
    /// The replicas that were not read completely.
    unread: BTreeSet<ReplicaId>,
    /// The replicas that differ from a majority; `None` if a record has none.
    minority: Option<BTreeSet<ReplicaId>>,
}

impl ShardReport {
    fn new(place: ShardPlace) -> Self {
        Self { place, differences: 0, unread: BTreeSet::new(), minority: Some(BTreeSet::new()) }
    }

    fn note(&mut self, versions: &[Version]) {
        self.differences += 1;
        // A majority that lacks a record does not outvote its last copy.
        let wins =
            |version: &Version| version.record.is_some() && version.replicas.len() > self.place.replicas.len() / 2;
        match (versions, &mut self.minority) {
            ([first, others @ ..], Some(minority)) if wins(first) => {
                minority.extend(others.iter().flat_map(|version| &version.replicas));
            }
            _ => self.minority = None,
        }
    }

    /// Whether every replica was read completely.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.unread.is_empty()
    }

    /// The replicas to replace; `None` unless another has the majority's version of every record.
    #[must_use]
    pub fn outvoted(&self) -> Option<&BTreeSet<ReplicaId>> {
        let minority = self.minority.as_ref()?;
        let is_right = |info: &ReplicaInfo| !minority.contains(&info.replica) && !self.unread.contains(&info.replica);
        self.place.replicas.iter().any(is_right).then_some(minority)
    }
}

/// The result of a comparison.
#[derive(Debug)]
pub struct Report {
    pub colors: u64,
    pub shards: Vec<ShardReport>,
}

/// Roughly the number of records that [`compare`] will read.
pub async fn estimate(cluster: &Cluster, tree: &TreeInfo) -> u64 {
    let records = async |place: &ShardPlace| {
        let member = place.replicas.iter().find(|info| place.view.members.contains(&info.replica))?;
        let status = cluster.status_at(&member.address).await?;
        let own = status.shards.iter().flat_map(|shard| &shard.replicas).find(|it| it.replica == member.replica)?;
        Some(own.records + own.ssd_records)
    };
    join_all(tree.shards.iter().map(&records)).await.into_iter().flatten().sum()
}

/// Compares all colors at the replicas of `tree`.
///
/// # Errors
/// The colors cannot be listed, or the caller is not an admin of all.
pub async fn compare(cluster: &Cluster, tree: &TreeInfo, events: Events<'_>) -> Result<Report, Error> {
    // Only an admin may ask this. For others, the list would omit colors without saying so.
    cluster.control::<serde::de::IgnoredAny>(&Control::Survey).await?;
    let mut shards: Vec<_> = tree.shards.iter().map(|place| ShardComparison::new(cluster, place, events)).collect();
    let mut colors = 0;
    let mut after = None;
    loop {
        let mut page = cluster.client().colors_after(after).await?;
        let Some(last) = page.last() else { break };
        after = Some(last.name.clone());
        colors += page.len() as u64;
        while !page.is_empty() {
            page = compare_colors(cluster, &mut shards, &page, events).await?;
        }
    }
    Ok(Report { colors, shards: shards.into_iter().map(|shard| shard.report).collect() })
}

/// Returns the new locations of the colors that were moved meanwhile.
async fn compare_colors(
    cluster: &Cluster,
    shards: &mut [ShardComparison<'_>],
    colors: &[ColorInfo],
    events: Events<'_>,
) -> Result<Vec<ColorInfo>, Error> {
    let unread = |color, why| events(Event::Unread { replica: None, color: Some(color), why });
    let known: BTreeSet<ShardId> = shards.iter().map(|shard| shard.report.place.shard).collect();
    for color in colors {
        if color.shards.is_empty() || color.shards.iter().any(|part| !known.contains(&part.shard)) {
            unread(color, "its shard was added during the comparison");
        }
    }
    let parts = stream::iter(shards).map(|shard| async move {
        let id = shard.report.place.shard;
        let mut gone = Vec::new();
        for color in colors.iter().filter(|color| color.shards.iter().any(|part| part.shard == id)) {
            if shard.compare(color).await.is_err() {
                gone.push((color.color, color));
            }
        }
        gone
    });
    let gone: BTreeMap<Color, &ColorInfo> =
        parts.buffer_unordered(CONCURRENT_SHARDS).concat().await.into_iter().collect();
    let mut moved = Vec::new();
    for (id, color) in gone {
        match cluster.locate(id).await? {
            Some(current) if current.color == id => unread(color, "a replica says that it does not exist"),
            current => moved.extend(current),
        }
    }
    Ok(moved)
}
