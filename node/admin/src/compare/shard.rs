//! Compares the replicas of one shard, a page at a time.

use std::collections::{BTreeMap, BTreeSet};

use flexlog_client::ColorInfo;
use flexlog_client::status::ShardPlace;
use flexlog_protocol::{ReplicaId, SeqNum};
use futures::future::join_all;

use super::reader::{Page, ReadError, Reader};
use super::{Event, Events, ShardReport, Version};
use crate::Cluster;

/// How often a record must differ. A trim or a removal that only some replicas had applied at one reading is applied by
/// all at the next, or if it was not committed yet, at the one after.
const READINGS: usize = 3;

/// The color was moved or deleted.
pub(super) struct Gone;

type Pages = Vec<(ReplicaId, Page)>;

pub(super) struct ShardComparison<'a> {
    pub(super) report: ShardReport,
    readers: Vec<Reader<'a>>,
    /// Those that cannot read the current color.
    skipping: Vec<Reader<'a>>,
    events: Events<'a>,
}

impl<'a> ShardComparison<'a> {
    pub(super) fn new(cluster: &'a Cluster, place: &'a ShardPlace, events: Events<'a>) -> Self {
        let report = ShardReport::new(place.clone());
        let mut shard = Self { report, readers: Vec::new(), skipping: Vec::new(), events };
        for info in &place.replicas {
            if place.replicas.len() == 1 {
                shard.unread(info.replica, None, "it is the only one of its shard");
            } else if info.address.is_empty() {
                let why = "the replicas of `flexlog up` share one address: compare `flexlog inspect --records` of each";
                shard.unread(info.replica, None, why);
            } else if place.view.members.contains(&info.replica) {
                shard.readers.push(Reader::new(cluster, info));
            } else {
                let why = format!("it is outside its shard's view: check {} with `flexlog status`", info.address);
                shard.unread(info.replica, None, &why);
            }
        }
        shard
    }

    fn unread(&mut self, replica: ReplicaId, color: Option<&ColorInfo>, why: &str) {
        self.report.unread.insert(replica);
        (self.events)(Event::Unread { replica: Some(replica), color, why });
    }

    /// Compares the shard's part of a color, up to its present end.
    pub(super) async fn compare(&mut self, color: &ColorInfo) -> Result<(), Gone> {
        self.readers.append(&mut self.skipping);
        self.readers.sort_by_key(|reader| reader.replica);
        let end = self.end(color).await?;
        let mut from = SeqNum::MIN;
        while from < end && self.readers.len() > 1 {
            from = self.compare_page(color, from, end).await?;
        }
        Ok(())
    }

    /// Returns the number at which the next page starts.
    async fn compare_page(&mut self, color: &ColorInfo, from: SeqNum, mut upto: SeqNum) -> Result<SeqNum, Gone> {
        let mut pages = self.pages(color, from, &mut upto).await?;
        let mut differing = differences(&pages);
        for _ in 1..READINGS {
            if differing.is_empty() {
                break;
            }
            self.end(color).await?;
            pages = self.pages(color, from, &mut upto).await?;
            let earlier = std::mem::replace(&mut differing, differences(&pages));
            differing.retain(|number, _| earlier.contains_key(number));
        }
        for (number, versions) in &differing {
            self.report.note(versions);
            (self.events)(Event::Differs { shard: self.report.place.shard, color, number: *number, versions });
        }
        let records = pages.iter().map(|(_, page)| page.records.len() as u64).max().unwrap_or(0);
        (self.events)(Event::Compared { records, with_other_times: count_other_times(&pages) });
        Ok(upto)
    }

    async fn end(&mut self, color: &ColorInfo) -> Result<SeqNum, Gone> {
        let ends = join_all(self.readers.iter_mut().map(|reader| reader.end(color))).await;
        Ok(self.successes(color, ends)?.into_iter().map(|(_, end)| end).max().unwrap_or(SeqNum::MIN))
    }

    /// Reads a page from each replica, and lowers `upto` to the end of the shortest.
    async fn pages(&mut self, color: &ColorInfo, from: SeqNum, upto: &mut SeqNum) -> Result<Pages, Gone> {
        let pages = join_all(self.readers.iter_mut().map(|reader| reader.page(color, from))).await;
        let mut pages = self.successes(color, pages)?;
        *upto = pages.iter().map(|(_, page)| page.upto).fold(*upto, SeqNum::min);
        for (_, page) in &mut pages {
            page.records.split_off(upto);
        }
        Ok(pages)
    }

    /// Takes one outcome for each reader. Reports those that have failed, and continues without them.
    fn successes<T>(
        &mut self,
        color: &ColorInfo,
        outcomes: Vec<Result<T, ReadError>>,
    ) -> Result<Vec<(ReplicaId, T)>, Gone> {
        let mut values = Vec::new();
        let mut is_gone = false;
        for (reader, outcome) in std::mem::take(&mut self.readers).into_iter().zip(outcomes) {
            match outcome {
                Ok(value) => {
                    values.push((reader.replica, value));
                    self.readers.push(reader);
                }
                Err(ReadError::Gone) => {
                    is_gone = true;
                    self.skipping.push(reader);
                }
                Err(ReadError::Color(why)) => {
                    self.unread(reader.replica, Some(color), &why);
                    self.skipping.push(reader);
                }
                Err(ReadError::Replica(why)) => {
                    self.unread(reader.replica, None, &format!("it failed at color '{}': {why}", color.name));
                }
            }
        }
        if is_gone { Err(Gone) } else { Ok(values) }
    }
}

/// The versions of each record that differs, the most common one first.
fn differences(pages: &Pages) -> BTreeMap<SeqNum, Vec<Version>> {
    let mut found = BTreeMap::new();
    if pages.windows(2).all(|pair| pair[0].1.records == pair[1].1.records) {
        return found;
    }
    let numbers: BTreeSet<SeqNum> = pages.iter().flat_map(|(_, page)| page.records.keys().copied()).collect();
    for number in numbers {
        let mut versions: Vec<Version> = Vec::new();
        for (replica, page) in pages {
            let record = page.records.get(&number);
            match versions.iter_mut().find(|version| version.record.as_ref() == record) {
                Some(version) => version.replicas.push(*replica),
                None => versions.push(Version { replicas: vec![*replica], record: record.cloned() }),
            }
        }
        if versions.len() > 1 {
            versions.sort_by_key(|version| std::cmp::Reverse(version.replicas.len()));
            found.insert(number, versions);
        }
    }
    found
}

/// The number of records that differ only in their times or trace contexts.
fn count_other_times(pages: &Pages) -> u64 {
    let Some(((_, first), others)) = pages.split_first() else { return 0 };
    let differing = first.records.iter().filter(|(number, record)| {
        let mut copies = others.iter().filter_map(|(_, page)| page.records.get(number));
        copies.any(|copy| copy.attributes() != record.attributes() && copy == *record)
    });
    differing.count() as u64
}

#[cfg(test)]
mod tests {
    use flexlog_client::status::ReplicaInfo;
    use flexlog_protocol::{Position, Record, ShardId, View, ViewNumber};

    use super::*;

    /// The replicas to replace. Each has a text with one character for each record, and `-` for a missing one.
    fn outvoted(logs: &[&str]) -> Option<Vec<u32>> {
        let page = |log: &&str| {
            let present = (0..).zip(log.bytes()).filter(|(_, byte)| *byte != b'-');
            let records = present.map(|(at, byte)| (SeqNum::from_raw(at), Record::new(vec![byte]).unwrap())).collect();
            Page { records, upto: SeqNum::MAX }
        };
        let pages: Pages = (1..).map(ReplicaId).zip(logs.iter().map(page)).collect();
        let replicas = pages.iter().map(|(id, _)| ReplicaInfo { replica: *id, address: String::new() }).collect();
        let view = View { number: ViewNumber(1), members: Vec::new() };
        let mut report =
            ShardReport::new(ShardPlace { shard: ShardId(1), leaf: Position(1), view, min_view: 2, replicas });
        for versions in differences(&pages).values() {
            report.note(versions);
        }
        Some(report.outvoted()?.iter().map(|replica| replica.0).collect())
    }

    #[test]
    fn wrong_and_missing_records_are_outvoted() {
        assert_eq!(outvoted(&["a-c", "a-c", "a-c"]), Some(vec![]));
        assert_eq!(outvoted(&["xbc", "abc", "abc"]), Some(vec![1]));
        assert_eq!(outvoted(&["abc", "a-c", "ab-"]), Some(vec![2, 3]));
    }

    #[test]
    fn no_replica_is_blamed_without_a_majority_or_for_having_the_only_copy() {
        for logs in [&["a", "b"][..], &["a", "b", "c"], &["a", "-", "-"], &["xbc", "axc", "abx"]] {
            assert_eq!(outvoted(logs), None, "{logs:?}");
        }
    }
}
