//! Takes a backup: a cut, and those of its records that are not stored yet.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::{Duration, Instant, SystemTime};

use flexlog_protocol::api::{cursors_of, functions_state_of};
use flexlog_protocol::holes::Compacted;
use flexlog_protocol::transfer::ColorImage;
use flexlog_protocol::{Color, Labels, SeqNum};
use futures::{Stream, StreamExt, TryStreamExt, stream};
use tokio::time::sleep;
use uuid::Uuid;

use super::base::Base;
use super::commit::commit;
use super::lost::{self, Losses};
use super::manifest::{Entry, Manifest, Pack, Summary};
use super::packer::{Packer, Piece};
use super::{Error, GIVE_UP_AFTER, LostRecords, RETRY_AFTER, Remarks, Repository, compressed, damage};
use crate::Cluster;
use crate::cluster::shards_of;
use crate::cut::{Cut, CutColor, Gaps};
use crate::ranges::Ranges;
use crate::snapshot::{ReadStart, Records, Snapshot, off_thread};

/// The size at which a chunk is closed.
const CHUNK_BYTES: usize = 1 << 20;
/// Colors read concurrently. A replica allows 16 reads, and moves need some.
const READERS: usize = 8;
/// The most requests for labels in flight.
const LABEL_READERS: usize = 64;

/// A finished backup.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Taken {
    /// Its id, time and size.
    pub summary: Summary,
    /// The colors that it lacks, wholly or in part, because no replica served them.
    pub omitted: Vec<String>,
    /// The records that it lacks of its other colors.
    pub lost_records: Vec<LostRecords>,
}

/// Backs up the named colors and their cursors, or all colors if `names` is empty.
///
/// # Errors
/// [`Error`]. Earlier backups stay as they are.
pub async fn take(
    cluster: &Cluster,
    repository: &Repository,
    names: &[String],
    remark: Remarks<'_>,
) -> Result<Summary, Error> {
    Ok(back_up(cluster, repository, names, None, remark).await?.summary)
}

/// Like [`take`], but leaves out lost records, and the colors that stay unavailable for `wait`.
///
/// # Errors
/// As [`take`], also if that leaves no color.
pub async fn take_available(
    cluster: &Cluster,
    repository: &Repository,
    names: &[String],
    wait: Duration,
    remark: Remarks<'_>,
) -> Result<Taken, Error> {
    back_up(cluster, repository, names, Some(wait), remark).await
}

async fn back_up(
    cluster: &Cluster,
    repository: &Repository,
    typed_names: &[String],
    wait: Option<Duration>,
    remark: Remarks<'_>,
) -> Result<Taken, Error> {
    // Checked before the cut, which pauses appends.
    let mut names = Vec::new();
    for name in typed_names {
        let info = cluster.client().color_info(name).await?;
        for suffix in super::topics::partition_suffixes(&cluster.client().labels_of(&info.name, info.color).await?) {
            match cluster.client().color_info(&format!("{}{suffix}", info.name)).await {
                Err(error) if error.is_no_such_color() => {
                    remark(&format!("a partition of '{name}' is missing: {error}"))
                }
                partition => names.push(partition?.name),
            }
        }
        names.push(info.name);
    }
    let mut base = Base::load(repository, cluster.client().cluster(), remark).await?;
    let mode = repository.probe_write_mode().await?;
    let id = base.last_id.saturating_add(1);
    let empty = Summary {
        id,
        cluster: cluster.client().cluster(),
        time_ms: 0,
        is_whole: false,
        colors: 0,
        bytes: 0,
        new_records: 0,
        new_bytes: 0,
    };
    let packer = Packer::new(repository, mode, empty, Pack(id, Uuid::new_v4().as_u64_pair().1, base.next_pack));
    let entries = std::mem::take(&mut base.entries);
    let mut run = Run {
        cluster,
        base: &base,
        wait,
        remark,
        unreadable: BTreeSet::new(),
        unfinished: BTreeSet::new(),
        entries,
        packer,
        goals: BTreeMap::new(),
        steps: 0,
    };
    let Copied { time, colors, gaps, lost } = run.copy_with_retries(&names).await?;

    let mut summary = run.packer.finish(&run.entries).await?;
    let entries: Vec<Entry> = run.entries.into_values().filter(|entry| colors.contains(&entry.name)).collect();
    for shard in &gaps.shards {
        remark(&format!("shard {shard} is unavailable, and was left out: see `flexlog status`"));
    }
    let lost_record = entries.iter().flat_map(LostRecords::of).next();
    if let (Some(records), None) = (&lost_record, wait) {
        return Err(Error::Impossible(format!("no replica has an intact copy of {records}: trim the color past that")));
    }
    let omitted = Vec::from_iter(gaps.colors);
    summary.time_ms = time.duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64);
    summary.is_whole = names.is_empty() && omitted.is_empty() && lost_record.is_none();
    summary.colors = entries.len() as u64;
    summary.bytes = entries.iter().map(Entry::stored_bytes).sum();
    let manifest = Manifest { summary, entries, omitted, lost };
    let details = manifest.details();
    Ok(Taken { summary: commit(repository, mode, base.last_id, manifest).await?, ..details })
}

/// A cut whose records are all in packs.
struct Copied {
    time: SystemTime,
    colors: BTreeSet<String>,
    gaps: Gaps,
    lost: Losses,
}

struct Run<'a> {
    cluster: &'a Cluster,
    base: &'a Base,
    /// How long to wait for a shard before leaving it out. `None`: all are required.
    wait: Option<Duration>,
    remark: Remarks<'a>,
    /// The colors that are left out, because no replica served one of their records for `wait`.
    unreadable: BTreeSet<Color>,
    /// The reads that were in flight when earlier cuts failed.
    unfinished: BTreeSet<ReadStart>,
    /// What is stored of each color: by earlier backups, and from earlier cuts of this one.
    entries: BTreeMap<String, Entry>,
    packer: Packer<'a>,
    /// Each color's end in its first cut, and the number of chunks copied below those ends. Only these count as
    /// progress, since new appends would otherwise keep a failing backup retrying forever.
    goals: BTreeMap<String, SeqNum>,
    steps: u64,
}

/// The numbers to read of a color. Those in `settled` are final; later ones are valid for this cut only.
struct Wanted<'a> {
    name: &'a str,
    color: Color,
    settled: Range<SeqNum>,
}

impl Run<'_> {
    async fn copy_with_retries(&mut self, names: &[String]) -> Result<Copied, Error> {
        let mut last_progress = Instant::now();
        loop {
            let steps_before = self.steps;
            let outcome = self.copy_cut(names).await;
            if self.steps > steps_before {
                last_progress = Instant::now();
            }
            match outcome {
                Err(error) if error.is_transient() && last_progress.elapsed() <= GIVE_UP_AFTER => {
                    tracing::warn!(%error, "the backup continues with a new cut");
                    sleep(RETRY_AFTER).await;
                }
                outcome => return outcome,
            }
        }
    }

    /// Takes a cut, and updates the entries of its colors.
    async fn copy_cut(&mut self, names: &[String]) -> Result<Copied, Error> {
        let chosen: Vec<String> =
            names.iter().flat_map(|name| [name.clone(), cursors_of(name), functions_state_of(name)]).collect();
        let (mut cut, mut gaps) =
            Cut::take_available(self.cluster, (!names.is_empty()).then_some(&chosen), self.wait).await?;
        let time = SystemTime::now();
        let unreadable = cut.colors.extract_if(.., |color| self.unreadable.contains(&color.info.color));
        gaps.colors.extend(unreadable.map(|color| color.info.name));
        let colors: BTreeSet<String> = cut.colors.iter().map(|color| color.info.name.clone()).collect();
        if let Some(shard) = gaps.shards.first().filter(|_| colors.is_empty() && !gaps.colors.is_empty()) {
            return Err(crate::Error::NoCut(*shard).into());
        }
        if colors.is_empty() && !gaps.colors.is_empty() {
            return Err(Error::Impossible("none of the colors can be read: see `flexlog status`".to_owned()));
        }
        if let Some(name) = names.iter().find(|name| !colors.contains(*name) && !gaps.colors.contains(*name)) {
            return Err(Error::Impossible(format!("color '{name}' was deleted just now: leave it out")));
        }
        let copy = async {
            let lost = lost::find(self.cluster, self.base, &cut, &gaps).await?;
            self.copy(&cut).await.map(|()| lost)
        };
        let outcome = cut.snapshot.keep_during(copy).await;
        if outcome.as_ref().is_err_and(Error::is_transient) {
            self.leave_out_unreadable(&cut).await;
        }
        outcome.map(|lost| Copied { time, colors, gaps, lost })
    }

    async fn leave_out_unreadable(&mut self, cut: &Cut) {
        let Some(wait) = self.wait else { return };
        // One failure may have interrupted a read that would have skipped a lost record.
        let mut reads = cut.snapshot.unfinished_reads();
        let repeated = reads.intersection(&self.unfinished).copied().collect();
        self.unfinished.append(&mut reads);
        let causes = damage::unreadable_colors(self.cluster, repeated, wait).await;
        for CutColor { info, .. } in &cut.colors {
            if let Some(cause) = causes.get(&info.color) {
                (self.remark)(&format!("color '{}' cannot be read, and is left out: {cause}", info.name));
                self.unreadable.insert(info.color);
                self.steps += 1;
            }
        }
    }

    async fn copy(&mut self, cut: &Cut) -> Result<(), Error> {
        let checks = stream::iter(&cut.colors).map(|color| self.is_continued(&cut.snapshot, color));
        let continued: Vec<bool> = checks.buffered(READERS).try_collect().await?;
        let client = self.cluster.client();
        let labels = stream::iter(&cut.colors).map(async |CutColor { info, .. }| {
            match client.labels_of(&info.name, info.color).await {
                // It was deleted after the cut.
                Err(error) if error.is_no_such_color() => Ok(Labels::new()),
                labels => labels,
            }
        });
        let labels: Vec<Labels> = labels.buffered(LABEL_READERS).try_collect().await?;
        let mut wanted = Vec::new();
        for ((CutColor { info, image }, is_continued), labels) in cut.colors.iter().zip(continued).zip(labels) {
            if is_continued && let Some(entry) = self.entries.get_mut(&info.name) {
                damage::recheck(&cut.snapshot, info.color, entry).await?;
            }
            let known = self.entries.remove(&info.name).filter(|_| is_continued);
            let compacted = cut.snapshot.compacted(info.color).clone();
            let known = known.and_then(|entry| unless_mostly_removed(entry, &compacted));
            let Entry { settled: from, mut chunks, removed, lost_records, .. } = known.unwrap_or_default();
            chunks.retain(|chunk| chunk.last < from && Some(chunk.last) > image.trim);
            self.goals.entry(info.name.clone()).or_insert(image.end);
            let settled = from..from.max(settled(&cut.snapshot, image));
            wanted.push(Wanted { name: &info.name, color: info.color, settled });
            let entry = Entry {
                name: info.name.clone(),
                owner: info.owner.clone(),
                width: info.shards.len() as u32,
                shards: shards_of(info),
                retention: info.retention,
                labels,
                settled: from,
                chunks,
                image: image.clone(),
                compacted,
                removed,
                lost_records,
            };
            self.entries.insert(info.name.clone(), entry);
        }
        let mut pieces = stream::iter(&wanted)
            .map(|wanted| {
                let read = |numbers| pieces(&cut.snapshot, wanted.color, numbers);
                let both = read(wanted.settled.clone()).chain(read(wanted.settled.end..SeqNum::MAX));
                Box::pin(both.map_ok(move |piece| (wanted, piece)))
            })
            .flatten_unordered(READERS);
        while let Some((wanted, piece)) = pieces.try_next().await? {
            if let Some(entry) = self.entries.get_mut(wanted.name) {
                for numbers in piece.lost.iter() {
                    entry.lost_records.insert(numbers);
                }
            }
            if piece.records == 0 {
                continue;
            }
            let chunk = self.packer.add(&piece, &self.entries).await?;
            if let Some(entry) = self.entries.get_mut(wanted.name) {
                entry.chunks.push(chunk);
                let before = std::mem::replace(&mut entry.settled, wanted.settled.end.min(chunk.last.above()));
                self.steps += u64::from(before < entry.settled && Some(&before) < self.goals.get(wanted.name));
            }
        }
        for wanted in &wanted {
            if let Some(entry) = self.entries.get_mut(wanted.name) {
                entry.settled = wanted.settled.end;
            }
        }
        Ok(())
    }

    /// Whether the chunks stored under a color's name belong to that color's history.
    async fn is_continued(&self, snapshot: &Snapshot, CutColor { info, image }: &CutColor) -> Result<bool, Error> {
        let Some(entry @ Entry { image: before, .. }) = self.entries.get(&info.name) else { return Ok(false) };
        let holes = &snapshot.compacted(info.color).holes;
        let is_same = if before.color == info.color {
            !was_rolled_back(before, image)
        } else if info.color.is_wide() && !holes.is_empty() {
            // It has no holes for the records that were removed before its move.
            false
        } else {
            // Locate both, since it may have moved again after the cut.
            let (old, new) = (self.cluster.locate(before.color).await?, self.cluster.locate(info.color).await?);
            old.zip(new).is_some_and(|(old, new)| old.color == new.color)
        };
        // A cluster that was rolled back reuses numbers for other records.
        let last = entry.chunks.iter().rfind(|chunk| chunk.last < entry.settled);
        let Some(chunk) = last.filter(|chunk| is_same && Some(chunk.last) > image.trim) else { return Ok(is_same) };
        let mut lost = Ranges::default();
        let mut reader = snapshot.read(info.color, chunk.last, chunk.last.above());
        let now = reader.next_intact(&mut lost).await?.unwrap_or_default();
        let may_be_gone = || {
            !lost.is_empty() || holes.contains(chunk.last) || image.tags.iter().any(|tag| tag.trim >= Some(chunk.last))
        };
        Ok(now.first().map_or_else(may_be_gone, |(_, record)| record.full_crc() == chunk.last_crc))
    }
}

/// Counts the records removed since `entry` was stored. Returns `None` if its color is to be stored afresh, so
/// that backups follow the size of the live records.
fn unless_mostly_removed(mut entry: Entry, now: &Compacted) -> Option<Entry> {
    let new = now.holes.difference(&entry.compacted.holes);
    entry.removed += now.extents.iter().map(|it| new.count_in(it.start..it.end.min(entry.settled))).sum::<u64>();
    let stored: u64 = entry.chunks.iter().map(|chunk| chunk.records).sum();
    (entry.removed <= stored / 2).then_some(entry)
}

/// Whether a color lacks numbers that it had: its cluster was started from older copies of its folders.
fn was_rolled_back(before: &ColorImage, now: &ColorImage) -> bool {
    let is_reached = |end: &SeqNum| now.epochs.iter().any(|it| it.epoch() == end.epoch() && it >= end);
    let lacks_end = before.epochs.last().is_some_and(|end| end.below() > now.trim && !is_reached(end));
    now.end < before.end || now.trim < before.trim || lacks_end
}

/// The number below which all later cuts agree with this one on which records exist.
fn settled(snapshot: &Snapshot, image: &ColorImage) -> SeqNum {
    let undecided = snapshot.parts(image.color).filter_map(|(_, part)| part.undecided.first());
    let end = if image.color.is_wide() { image.stable.min(image.end) } else { image.end };
    undecided.fold(end, |settled, (numbers, _)| settled.min(numbers.first))
}

/// Reads and encodes `numbers`. The last piece may have only lost records.
fn pieces(snapshot: &Snapshot, color: Color, numbers: Range<SeqNum>) -> impl Stream<Item = Result<Piece, Error>> {
    let start = (snapshot.read(color, numbers.start, numbers.end), Records::new().into_iter());
    stream::try_unfold(start, move |(mut reader, mut batch)| async move {
        let mut piece = Piece::default();
        let mut records = Records::new();
        let mut bytes = 0;
        while bytes < CHUNK_BYTES && records.len() < compressed::MAX_RECORDS {
            if batch.len() == 0 {
                batch = reader.next_intact(&mut piece.lost).await?.unwrap_or_default().into_iter();
            }
            let Some((number, record)) = batch.next() else { break };
            bytes += record.encoded_len();
            piece.records += 1;
            piece.last = number;
            piece.last_crc = record.full_crc();
            records.push((number, record));
        }
        if records.is_empty() && piece.lost.is_empty() {
            return Ok(None);
        }
        let encoded = off_thread(move || compressed::encode(&records)).await?;
        piece.bytes = encoded.ok_or_else(|| {
            Error::Impossible(format!("cannot compress the records of the color with id {color}: report this as a bug"))
        })?;
        Ok(Some((piece, (reader, batch))))
    })
}
