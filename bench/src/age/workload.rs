//! What is appended and trimmed, and the ledgers against which every read is checked.
//!
//! One large color with tags gets 85 % of the bytes, a color with a retention 5 %, and many small colors the rest.

use std::collections::VecDeque;
use std::num::NonZeroU64;
use std::path::Path;
use std::time::SystemTime;

use flexlog_client::{
    BoundChange, Client, ColorStats, Event, Log, Pending, ReadOutcome, Record, RetentionChange, SeqNum, Tag,
};
use flexlog_protocol::limits::MAX_RECORDS_PER_TOKEN;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tokio::time::timeout;

use super::rig::{TIMEOUT, until};
use super::{Sizes, disk};
use crate::Outcome;
use crate::lines::Lines;

pub(super) const LARGE: &str = "large";
const EXPIRING: &str = "expiring";
const LARGE_BATCH_BYTES: u64 = 256 << 10;
const SMALL_BATCH_BYTES: u64 = 4 << 10;
/// The bytes in flight, in large batches.
const WINDOW_BATCHES: u64 = 32;
const COMMON_TAGS: usize = 100;
/// Of so many records of the large color, one has a common tag.
const TAG_INTERVAL: usize = 64;
const SPACE_CHECK_BYTES: u64 = 64 << 20;
const CONCURRENT_COLORS: usize = 16;

/// One append of consecutive lines.
#[derive(Clone, Copy)]
pub(super) struct Batch {
    pub(super) first: SeqNum,
    /// No record has an earlier time.
    pub(super) submitted: SystemTime,
    line: usize,
    size: Size,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(super) struct Size {
    pub(super) records: u64,
    pub(super) bytes: u64,
}

impl Size {
    fn plus(self, other: Self) -> Self {
        Self { records: self.records + other.records, bytes: self.bytes + other.bytes }
    }
}

impl Batch {
    fn number(&self, index: u64) -> SeqNum {
        SeqNum::from_raw(self.first.to_raw() + index)
    }
}

/// What one color must hold.
pub(super) struct Ledger<'a> {
    pub(super) name: String,
    lines: &'a Lines,
    next_line: usize,
    /// Those that are acknowledged and not trimmed, in the order of their numbers.
    pub(super) batches: Vec<Batch>,
}

impl Ledger<'_> {
    /// The next lines, of at least so many bytes if one append can hold them. The batch has no number yet.
    fn next_batch(&mut self, bytes: u64) -> (Batch, Vec<Record>) {
        let (line, mut size, mut records) = (self.next_line, Size::default(), Vec::new());
        while size.bytes < bytes && records.len() < MAX_RECORDS_PER_TOKEN {
            let record = self.lines.get(self.next_line);
            size = size.plus(Size { records: 1, bytes: record.payload().len() as u64 });
            records.push(record.clone());
            self.next_line += 1;
        }
        (Batch { first: SeqNum::MIN, submitted: SystemTime::now(), line, size }, records)
    }

    fn size(&self) -> Size {
        self.batches.iter().map(|batch| batch.size).fold(Size::default(), Size::plus)
    }

    /// The batch after this percentage of all.
    pub(super) fn batch_at(&self, percent: usize) -> Batch {
        self.batches[self.batches.len() * percent / 100]
    }

    /// The number of the live record with this index.
    pub(super) fn number_at(&self, mut index: u64) -> Option<SeqNum> {
        for batch in &self.batches {
            match index.checked_sub(batch.size.records) {
                Some(rest) => index = rest,
                None => return Some(batch.number(index)),
            }
        }
        None
    }

    /// Checks that a record is the one at `index` in a batch.
    pub(super) fn check(&self, batch: &Batch, index: u64, number: SeqNum, record: &Record) -> Outcome<()> {
        let (wanted, line) = (batch.number(index), self.lines.get(batch.line + index as usize).payload());
        if number != wanted || record.payload() != line {
            let (name, found) = (&self.name, record.payload());
            return Err(format!("'{name}' returned {found:?} at {number}; expected {line:?} at {wanted}").into());
        }
        Ok(())
    }

    pub(super) fn check_stats(&self, stats: &ColorStats) -> Outcome<()> {
        let size = self.size();
        if (stats.count, stats.bytes) != (size.records, size.bytes) {
            return Err(format!("'{}' has {stats:?}; expected {size:?}", self.name).into());
        }
        Ok(())
    }

    /// Reads and checks the first record of a batch.
    pub(super) async fn read_first(&self, log: &Log, batch: &Batch) -> Outcome<()> {
        self.check(batch, 0, batch.first, &read(log, batch.first).await?)
    }

    /// Reads and checks the oldest records, up to about `limit` bytes. Returns their bytes.
    pub(super) async fn scan(&self, log: &Log, limit: u64) -> Outcome<u64> {
        let Some(oldest) = self.batches.first() else { return Ok(0) };
        let (mut events, mut bytes) = (log.subscribe(oldest.first), 0);
        for batch in &self.batches {
            let receive = async {
                let mut index = 0;
                while index < batch.size.records {
                    if let Event::Record { number, record } = events.next().await.ok_or("the subscription ended")?? {
                        self.check(batch, index, number, &record)?;
                        index += 1;
                    }
                }
                Outcome::Ok(())
            };
            let silent = |_| format!("'{}' did not deliver the records from {} on", self.name, batch.first);
            timeout(TIMEOUT, receive).await.map_err(silent)??;
            bytes += batch.size.bytes;
            if bytes >= limit {
                break;
            }
        }
        Ok(bytes)
    }

    /// Trims the oldest batches.
    pub(super) async fn trim(&mut self, client: &Client, batches: usize) -> Outcome<()> {
        let newest = self.batches.drain(..batches).next_back();
        if let Some(batch) = newest {
            client.existing_color(&self.name).await?.trim(batch.number(batch.size.records - 1)).await?;
        }
        Ok(())
    }
}

pub(super) async fn read(log: &Log, number: SeqNum) -> Outcome<Record> {
    match log.read(number).await? {
        ReadOutcome::Record(record) => Ok(record),
        other => Err(format!("'{}' returned {other:?} at {number}; expected a record", log.name()).into()),
    }
}

/// An append in flight.
struct Submitted {
    color: usize,
    batch: Batch,
    pending: Pending,
    rare_tag: Option<Tag>,
}

/// Colors are indexed in the order of the fields.
pub(super) struct Workload<'a> {
    pub(super) large: Ledger<'a>,
    expiring: Ledger<'a>,
    pub(super) small: Vec<Ledger<'a>>,
    /// A tag that only the first record of this batch of the large color has.
    pub(super) rare: Option<(Tag, Batch)>,
    batch_bytes: u64,
    retention_bytes: u64,
    appended: u64,
    appended_expiring: u64,
    appended_small: u64,
    small_batches: usize,
}

impl<'a> Workload<'a> {
    pub(super) fn new(lines: &'a Lines, sizes: Sizes) -> Self {
        // Colors start far apart in the lines, so that neighbours in a block do not repeat each other.
        let ledger = |name: &str, index| Ledger { name: name.into(), lines, next_line: index * 7919, batches: vec![] };
        Self {
            large: ledger(LARGE, 0),
            expiring: ledger(EXPIRING, 1),
            small: (0..sizes.small_colors).map(|index| ledger(&format!("small-{index}"), 2 + index)).collect(),
            rare: None,
            batch_bytes: LARGE_BATCH_BYTES.min(sizes.segment / 8),
            retention_bytes: 0,
            appended: 0,
            appended_expiring: 0,
            appended_small: 0,
            small_batches: 0,
        }
    }

    fn ledgers(&self) -> impl Iterator<Item = &Ledger<'a>> {
        [&self.large, &self.expiring].into_iter().chain(&self.small)
    }

    fn ledger(&mut self, color: usize) -> &mut Ledger<'a> {
        match color {
            0 => &mut self.large,
            1 => &mut self.expiring,
            _ => &mut self.small[color - 2],
        }
    }

    pub(super) fn appended(&self) -> u64 {
        self.appended
    }

    pub(super) fn live(&self) -> Size {
        self.ledgers().map(Ledger::size).fold(Size::default(), Size::plus)
    }

    /// Opens all colors, and sets a retention that keeps half of its color's share of the next `bytes`.
    pub(super) async fn prepare(&mut self, client: &Client, bytes: u64) -> Outcome<Vec<Log>> {
        let opening = stream::iter(self.ledgers()).map(|ledger| client.color(&ledger.name));
        let logs = opening.buffered(CONCURRENT_COLORS).try_collect().await?;
        self.retention_bytes = bytes / 40;
        let max_bytes = BoundChange::Set(NonZeroU64::MIN.saturating_add(self.retention_bytes));
        client.set_retention(EXPIRING, RetentionChange { max_bytes, ..RetentionChange::default() }).await?;
        Ok(logs)
    }

    /// The next append, to a color that is behind its share.
    fn next_append(&mut self) -> (usize, Batch, Vec<Record>) {
        let (color, bytes) = if !self.small.is_empty() && self.appended_small < self.appended / 10 {
            self.small_batches += 1;
            (2 + (self.small_batches - 1) % self.small.len(), SMALL_BATCH_BYTES)
        } else {
            (usize::from(self.appended_expiring < self.appended / 20), self.batch_bytes)
        };
        let (batch, records) = self.ledger(color).next_batch(bytes);
        self.appended += batch.size.bytes;
        match color {
            0 => {}
            1 => self.appended_expiring += batch.size.bytes,
            _ => self.appended_small += batch.size.bytes,
        }
        (color, batch, records)
    }

    /// Appends until `total` bytes have been appended in all. Fails before the disk of `folder` is full.
    pub(super) async fn append(&mut self, logs: &[Log], total: u64, folder: &Path) -> Outcome<()> {
        let common = (0..COMMON_TAGS).map(|index| Tag::new(format!("user-{index}"))).collect::<Result<Vec<_>, _>>()?;
        let (mut rare, middle) = (Some(Tag::new(format!("rare-{total}"))?), self.appended.midpoint(total));
        let (mut window, mut acknowledged, mut next_check) = (VecDeque::new(), self.appended, 0);
        while self.appended < total || rare.is_some() {
            let (color, batch, mut records) = self.next_append();
            if color == 0 {
                for index in (batch.line.wrapping_neg() % TAG_INTERVAL..records.len()).step_by(TAG_INTERVAL) {
                    let tag = &common[(batch.line + index) / TAG_INTERVAL % COMMON_TAGS];
                    records[index] = records[index].clone().with_tag(tag.clone())?;
                }
            }
            let rare_tag = rare.take_if(|_| color == 0 && self.appended >= middle);
            if let Some(tag) = &rare_tag {
                records[0] = records[0].clone().with_tag(tag.clone())?;
            }
            window.push_back(Submitted { color, batch, pending: logs[color].submit_batch(records).await?, rare_tag });
            while self.appended - acknowledged > WINDOW_BATCHES * self.batch_bytes
                && let Some(oldest) = window.pop_front()
            {
                acknowledged += oldest.batch.size.bytes;
                self.acknowledge(oldest).await?;
            }
            if self.appended >= next_check {
                disk::require_space(folder, 0)?;
                next_check = self.appended + SPACE_CHECK_BYTES;
            }
        }
        for submitted in window {
            self.acknowledge(submitted).await?;
        }
        Ok(())
    }

    async fn acknowledge(&mut self, Submitted { color, batch, pending, rare_tag }: Submitted) -> Outcome<()> {
        let batch = Batch { first: pending.await?, ..batch };
        if let Some(tag) = rare_tag {
            self.rare = Some((tag, batch));
        }
        // Appends that are in flight together may be numbered in any order.
        let batches = &mut self.ledger(color).batches;
        batches.insert(batches.partition_point(|other| other.first < batch.first), batch);
        Ok(())
    }

    /// Waits until the retention has trimmed its color, and checks that it has not trimmed too much.
    pub(super) async fn await_retention(&mut self, client: &Client) -> Outcome<()> {
        let log = client.existing_color(EXPIRING).await?;
        // A retention is late by a part of its bound, and by a burst.
        let most = self.retention_bytes * 5 / 4 + (2 << 20) + WINDOW_BATCHES * self.batch_bytes;
        let is_trimmed = async || match log.stats().await? {
            stats if stats.bytes <= most => Ok(stats),
            stats => Err(format!("'{EXPIRING}' has {} bytes; expected at most {most}", stats.bytes).into()),
        };
        let stats = until("the retention", is_trimmed).await?;
        if stats.bytes < self.retention_bytes.min(self.expiring.size().bytes) {
            return Err(format!("a retention of {} bytes has kept only {}", self.retention_bytes, stats.bytes).into());
        }
        self.expiring.batches.retain(|batch| Some(batch.first) >= stats.first);
        Ok(())
    }

    /// Leaves the last hundredth of the large color, and one small color in ten.
    pub(super) async fn trim_most(&mut self, client: &Client) -> Outcome<()> {
        self.large.trim(client, self.large.batches.len() * 99 / 100).await?;
        let trimmed = self.small.chunks_mut(10).flat_map(|ten| &mut ten[1..]).chain([&mut self.expiring]);
        let trims = stream::iter(trimmed).map(|ledger| ledger.trim(client, ledger.batches.len()));
        trims.buffer_unordered(CONCURRENT_COLORS).try_collect().await
    }

    /// Checks the size and a hundred records of the large color, and all records of three lasting small ones.
    pub(super) async fn verify(&self, client: &Client) -> Outcome<()> {
        let log = client.existing_color(LARGE).await?;
        self.large.check_stats(&log.stats().await?)?;
        for batch in self.large.batches.iter().step_by(self.large.batches.len() / 100 + 1) {
            self.large.read_first(&log, batch).await?;
        }
        for ledger in self.small.iter().step_by(10).take(3) {
            ledger.scan(&client.existing_color(&ledger.name).await?, u64::MAX).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::age::Form;

    #[test]
    fn a_record_with_another_number_or_payload_is_refused() {
        let lines = Lines::random(100).unwrap();
        let mut ledger = Workload::new(&lines, Form::Small.sizes()).large;
        let (batch, records) = ledger.next_batch(300);
        let accepts = |number, record: usize| ledger.check(&batch, 1, batch.number(number), &records[record]).is_ok();
        assert_eq!([accepts(1, 1), accepts(2, 1), accepts(1, 2)], [true, false, false]);
    }
}
