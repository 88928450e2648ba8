//! Decides about the colors of a backup whose names the cluster has. A restored copy is recognized by its records.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

use flexlog_client::ColorInfo;
use flexlog_protocol::compaction::POLICY_LABEL;
use flexlog_protocol::transfer::Scope;
use flexlog_protocol::{Record, SeqNum};
use flexlog_tree_config::access::composed;
use futures::{StreamExt, TryStreamExt, stream};

use super::reading::{self, Loaded};
use super::{retry, retry_call};
use crate::Cluster;
use crate::backup::manifest::Entry;
use crate::backup::{Error, Remarks, Repository, select};
use crate::cluster::shards_of;
use crate::control::Control;
use crate::snapshot::{Records, Snapshot, shows};

/// Colors compared concurrently. A replica allows 16 reads of snapshots.
const READERS: usize = 8;
/// Colors whose chunks are loaded together, and lookups in flight.
const GROUP: usize = 64;

/// A color of the backup, and the cluster's color of that name.
pub(super) type Pair<'a> = (&'a Entry, &'a ColorInfo);

pub(super) struct Existing<'a> {
    pub cluster: &'a Cluster,
    pub repository: &'a Repository,
    pub remark: Remarks<'a>,
    /// Whether the backup is of this cluster.
    pub is_origin: bool,
}

impl Existing<'_> {
    /// Fails unless an earlier run has restored all these colors from backup `id`.
    pub(super) async fn require_restored(&self, id: u64, pairs: &[Pair<'_>]) -> Result<(), Error> {
        let mut other = self.originals(pairs).await?.iter().position(|is_original| *is_original);
        if other.is_none() {
            other = self.restored(pairs).await?.iter().position(|is_restored| !is_restored);
        }
        let Some(index) = other else { return Ok(()) };
        Err(Error::Impossible(format!(
            "color '{}' exists, and was not restored from backup {id}, so nothing was changed: delete it, choose \
             others with --color or --missing, or restore it under another name with --color and --rename",
            pairs[index].0.name
        )))
    }

    /// Takes from `missing` what belongs to a color whose name a different color has now. A cursor, for example, would
    /// skip records there.
    pub(super) async fn skip_families(&self, pairs: &[Pair<'_>], missing: &mut Vec<&Entry>) -> Result<(), Error> {
        let mut wanted: BTreeSet<String> = missing.iter().map(|entry| composed(&entry.name)).collect();
        let (mut heads, mut families) = (Vec::new(), Vec::new());
        for (pair @ (Entry { name, labels, .. }, _), is_original) in pairs.iter().zip(self.originals(pairs).await?) {
            if is_original {
                continue;
            }
            if self.is_origin {
                (self.remark)(&format!(
                    "color '{name}' is skipped, though it was deleted and created again: unless a restore did that, \
                     get its old records with --color and --rename"
                ));
            }
            let family = select::family_suffixes(labels).map(|suffix| composed(&format!("{name}{suffix}")));
            let family: Vec<String> = family.filter(|member| wanted.contains(member)).collect();
            if !family.is_empty() {
                heads.push(*pair);
                families.push((name, family));
            }
        }
        for ((name, family), is_restored) in families.into_iter().zip(self.restored(&heads).await?) {
            for member in family {
                if !is_restored && wanted.remove(&member) {
                    (self.remark)(&format!(
                        "color '{member}' is skipped, as the cluster's '{name}' differs from the backup's: to restore \
                         it all the same, name only it with --color"
                    ));
                }
            }
        }
        missing.retain(|entry| wanted.contains(&composed(&entry.name)));
        Ok(())
    }

    /// For each pair, whether the cluster has the very color that was backed up, though it may have moved.
    async fn originals(&self, pairs: &[Pair<'_>]) -> Result<Vec<bool>, Error> {
        let is_original = async |(entry, info): &Pair<'_>| {
            if !self.is_origin || info.color == entry.image.color {
                return Ok(self.is_origin);
            }
            let now = retry_call(async || self.cluster.locate(entry.image.color).await).await?;
            Ok(now.is_some_and(|now| now.color == info.color))
        };
        stream::iter(pairs).map(is_original).buffered(GROUP).try_collect().await
    }

    /// For each pair, whether the cluster's color is a restored copy. One snapshot serves all, until it fails.
    async fn restored(&self, pairs: &[Pair<'_>]) -> Result<Vec<bool>, Error> {
        if pairs.is_empty() {
            return Ok(Vec::new());
        }
        let shards = Vec::from_iter(BTreeSet::from_iter(pairs.iter().flat_map(|(_, info)| shards_of(info))));
        let verdicts = RefCell::new(Vec::new());
        let compared = Cell::new(0);
        let compare_rest = async || {
            self.cluster.control::<()>(&Control::Prepare).await?;
            let snapshot = Snapshot::take(self.cluster, &shards, Scope::All, false).await?;
            for group in pairs[compared.get()..].chunks(GROUP) {
                let entries = Vec::from_iter(group.iter().map(|(entry, _)| *entry));
                let loaded = reading::load_small(self.repository, &entries).await?;
                let mut results = stream::iter(group.iter().zip(loaded))
                    .map(|(pair, loaded)| self.is_restored(&snapshot, *pair, loaded))
                    .buffered(READERS);
                while let Some(is_restored) = results.try_next().await? {
                    verdicts.borrow_mut().push(is_restored);
                    compared.set(compared.get() + 1);
                }
            }
            Ok(())
        };
        retry(&compared, compare_rest).await?;
        Ok(verdicts.into_inner())
    }

    /// Whether a color is a restored copy of `entry`. It may since have been appended to, in a later epoch, and trimmed
    /// by its retention.
    async fn is_restored(
        &self,
        snapshot: &Snapshot,
        (entry, info): Pair<'_>,
        loaded: Option<Loaded>,
    ) -> Result<bool, Error> {
        let (image, Entry { image: wanted, retention, .. }) = (snapshot.color(info.color).unwrap_or_default(), entry);
        let may_be_trimmed = !retention.is_unlimited() && *retention == info.retention;
        if image.trim < wanted.trim || image.trim > wanted.trim && !may_be_trimmed {
            return Ok(false);
        }
        let upto = match wanted.end.epoch().next() {
            Some(next) if wanted.end > SeqNum::MIN => SeqNum::first_of(next),
            _ => SeqNum::MAX,
        };
        let (mut reader, mut read) = (snapshot.read(info.color, SeqNum::MIN, upto), Records::new().into_iter());
        let mut next = async || -> Result<Option<(SeqNum, Record)>, Error> {
            if read.len() == 0 {
                read = reader.next().await?.unwrap_or_default().into_iter();
            }
            Ok(read.next())
        };
        let is_trimmed = |number: SeqNum, record: &Record| {
            // The cleaner may have run since.
            let is_removed =
                entry.labels.contains_key(POLICY_LABEL) && snapshot.compacted(info.color).holes.contains(number);
            is_removed || Some(number) <= image.trim || !record.tags().is_empty() && !shows(&image, number, record)
        };
        let mut chunks = reading::records(self.repository, entry, loaded, image.trim.unwrap_or_default());
        while let Some(records) = chunks.try_next().await? {
            for (number, record) in records.iter().filter(|(number, record)| !is_trimmed(*number, record)) {
                let is_same = |(at, own): (SeqNum, Record)| (at, own.full_crc()) == (*number, record.full_crc());
                if !next().await?.is_some_and(is_same) {
                    return Ok(false);
                }
            }
        }
        Ok(next().await?.is_none())
    }
}
