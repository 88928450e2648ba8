//! Colors that cannot be read, or whose shard is unavailable or was given up.
//!
//! Each manifest lists them with the last backup that has them, which `keep` then retains. A color stays on the list
//! until a backup has its records again: neither deleting it nor reusing its name removes it.

use std::collections::BTreeSet;

use flexlog_protocol::{Color, ShardId};
use serde::{Deserialize, Serialize};

use super::Error;
use super::base::Base;
use super::manifest::{Chunk, Entry};
use crate::Cluster;
use crate::control::Control;
use crate::cut::{Cut, Gaps};
use crate::operation::Survey;
use crate::ranges::Ranges;

/// What a manifest records about lost shards.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Losses {
    pub colors: Vec<LostColor>,
    /// The given-up shards that `colors` already accounts for.
    given_up: Vec<ShardId>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct LostColor {
    pub name: String,
    /// The id of the last backup that has it.
    pub backup: u64,
    color: Color,
    shards: Vec<ShardId>,
    /// Its last settled chunk there, by whose last record a restored copy is recognized.
    last: Option<Chunk>,
}

impl LostColor {
    pub fn new(entry: &Entry, backup: u64) -> Self {
        let last = entry.chunks.iter().rfind(|chunk| chunk.last < entry.settled).or(entry.chunks.last()).copied();
        Self { name: entry.name.clone(), backup, color: entry.image.color, shards: entry.shards.clone(), last }
    }

    /// Whether the cut has this color or a restored copy.
    async fn is_in(&self, cluster: &Cluster, cut: &Cut) -> Result<bool, Error> {
        let Ok(index) = cut.colors.binary_search_by(|color| color.info.name.cmp(&self.name)) else { return Ok(false) };
        let color = cut.colors[index].info.color;
        let Some(Chunk { last, last_crc, .. }) = self.last else { return Ok(true) };
        if cluster.locate(self.color).await?.is_some_and(|now| now.color == color) {
            return Ok(true);
        }
        let mut reader = cut.snapshot.read(color, last, last.above());
        let records = reader.next_intact(&mut Ranges::default()).await?.unwrap_or_default();
        Ok(records.first().is_some_and(|(_, record)| record.full_crc() == last_crc))
    }
}

/// The lost colors as of `cut`.
pub(super) async fn find(cluster: &Cluster, base: &Base, cut: &Cut, gaps: &Gaps) -> Result<Losses, Error> {
    let shards = cluster.client().find_shards().await.map_err(crate::Error::from)?;
    let mut given_up = crate::lost::given_up(cluster).await?;
    let active = cluster.control::<Survey>(&Control::Survey).await?.shards;
    let times = |all: &[ShardId], shard: &ShardId| all.iter().filter(|other| *other == shard).count();
    // A color may have moved since its backup, so any that has vanished may have been on a newly given-up shard.
    let has_new_loss = given_up.iter().any(|shard| times(&given_up, shard) > times(&base.lost.given_up, shard));
    // One that is still leaving the tree has further colors to lose.
    given_up.retain(|shard| !shards.contains(shard) || active.iter().any(|(other, _)| other == shard));
    let present: BTreeSet<Color> = cut.colors.iter().map(|color| color.info.color).collect();
    let mut candidates: Vec<&LostColor> = base.lost.colors.iter().collect();
    for color in base.backed_up.iter().filter(|color| !present.contains(&color.color)) {
        let may_be_on = |shard| color.shards.is_empty() || color.shards.contains(shard);
        let lacks_shard = has_new_loss || gaps.shards.iter().any(may_be_on);
        if gaps.colors.contains(&color.name) || lacks_shard && cluster.locate(color.color).await?.is_none() {
            candidates.push(color);
        }
    }
    let mut seen = BTreeSet::new();
    let mut lost = Vec::new();
    for color in candidates {
        if seen.insert(color.color) && !color.is_in(cluster, cut).await? {
            lost.push(color.clone());
        }
    }
    Ok(Losses { colors: lost, given_up })
}
