//! Takes a backup: a cut, and those of its records that no earlier backup has.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::{Duration, Instant, SystemTime};

use flexlog_objects::ErrorKind;
use flexlog_protocol::checksum::crc32c;
use flexlog_protocol::transfer::{ColorImage, SNAPSHOT_IDLE_MICROS};
use flexlog_protocol::{ClusterId, Color, SeqNum};
use futures::future::LocalBoxFuture;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use tokio::time::sleep;
use uuid::Uuid;

use super::manifest::{Chunk, Entry, Manifest, Pack, Summary, first_unknown, with_cursors};
use super::repository::{manifest_name, pack_name};
use super::{Error, GIVE_UP_AFTER, RETRY_AFTER, Remarks, Repository, format};
use crate::Cluster;
use crate::cut::{Cut, CutColor};
use crate::snapshot::Snapshot;

/// Bytes at which a chunk is long enough, and a pack.
const CHUNK_BYTES: usize = 1 << 20;
const PACK_BYTES: usize = 8 << 20;
/// Colors that are read at once. A replica takes 16 reads, and moves need some.
const READERS: usize = 8;
const KEEP_ALIVE: Duration = Duration::from_micros(SNAPSHOT_IDLE_MICROS / 5);

/// Backs up the colors of these names with their cursors, or without a name all.
///
/// # Errors
/// [`Error`]. Earlier backups stay as they are.
pub async fn take(
    cluster: &Cluster,
    repository: &Repository,
    names: &[String],
    remark: Remarks<'_>,
) -> Result<Summary, Error> {
    // Before the cut, which pauses appends and bars earlier releases.
    for name in names {
        cluster.client().color_info(name).await?;
    }
    let (ids, of) = (repository.ids().await?, cluster.client().cluster());
    let id = ids.last().map_or(1, |last| last.saturating_add(1));
    let (entries, pack) = (earlier(repository, &ids, of, remark).await?, Pack(id, Uuid::new_v4().as_u64_pair().1, 0));
    let packer = Packer { repository, pack, object: format::begin(), upload: None, records: 0, bytes: 0 };
    let mut run = Run { cluster, entries, packer, goals: BTreeMap::new(), steps: 0 };
    let mut progress = (Instant::now(), 0);
    let time = loop {
        match run.copy_cut(names).await {
            Ok(time) => break time,
            Err(error) => {
                if run.steps > progress.1 {
                    progress = (Instant::now(), run.steps);
                }
                if !error.is_transient() || progress.0.elapsed() > GIVE_UP_AFTER {
                    return Err(error);
                }
                tracing::warn!(%error, "the backup goes on with a new cut");
                sleep(RETRY_AFTER).await;
            }
        }
    };
    let Run { entries, mut packer, .. } = run;
    packer.send().await?;
    packer.wait().await?;
    let summary = Summary {
        id,
        cluster: of,
        time_ms: time.duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64),
        is_whole: names.is_empty(),
        colors: entries.len() as u64,
        bytes: entries.values().flat_map(|entry| &entry.chunks).map(|chunk| u64::from(chunk.len)).sum(),
        new_records: packer.records,
        new_bytes: packer.bytes,
    };
    commit(repository, Manifest { summary, entries: entries.into_values().collect() }).await
}

/// Each color as the newest backup has it, if that is of this cluster and its packs are there. `keep` relies on this choice.
async fn earlier(
    repository: &Repository,
    ids: &[u64],
    cluster: ClusterId,
    remark: Remarks<'_>,
) -> Result<BTreeMap<String, Entry>, Error> {
    let (packs, mut newest, mut lost) = (repository.packs().await?, BTreeMap::new(), BTreeSet::new());
    for id in ids.iter().rev() {
        let Manifest { summary, entries } = match repository.manifest(*id).await {
            Err(error) if error.is_fault() => {
                remark(&format!("backup {id} is passed over: {error}"));
                continue;
            }
            manifest => manifest?,
        };
        for entry in entries {
            newest.entry(entry.name.clone()).or_insert((summary.cluster == cluster).then_some(entry));
        }
        if summary.is_whole {
            break;
        }
    }
    let mut entries: BTreeMap<_, _> = newest.into_iter().filter_map(|(name, entry)| Some((name, entry?))).collect();
    for entry in entries.values_mut() {
        if let Some(at) = entry.chunks.iter().position(|chunk| !is_there(&packs, chunk)) {
            lost.extend(entry.chunks.drain(at..).filter(|chunk| !is_there(&packs, chunk)).map(|chunk| chunk.pack));
            entry.settled = entry.settled.min(entry.chunks.last().map_or(SeqNum::MIN, |chunk| chunk.last.above()));
        }
    }
    for pack in lost {
        remark(&format!("{} is missing or cut short: its records are uploaded again", repository.describe(pack)));
    }
    Ok(entries)
}

fn is_there(packs: &BTreeMap<Pack, u64>, chunk: &Chunk) -> bool {
    packs.get(&chunk.pack).is_some_and(|len| *len >= chunk.range().end + format::TAIL as u64)
}

/// Writes the manifest, unless another backup has ended since this one began: then `keep` may have deleted packs of this one.
async fn commit(repository: &Repository, manifest: Manifest) -> Result<Summary, Error> {
    let (id, at) = (manifest.summary.id, repository.location());
    let overtaken = || Error::Impossible(format!("another backup to {at} has ended meanwhile: run this one again"));
    if repository.ids().await?.last() >= Some(&id) {
        return Err(overtaken());
    }
    match repository.create(manifest_name(id), manifest.to_object()?).await {
        Err(Error::Objects(error)) if error.kind() == ErrorKind::Exists => return Err(overtaken()),
        created => created?,
    }
    let packs = repository.packs().await?;
    if let Some(chunk) = manifest.entries.iter().flat_map(|it| &it.chunks).find(|chunk| !is_there(&packs, chunk)) {
        repository.delete(manifest_name(id)).await?;
        return Err(Error::Impossible(format!(
            "{} was deleted meanwhile: run this again",
            repository.describe(chunk.pack)
        )));
    }
    Ok(manifest.summary)
}

struct Run<'a> {
    cluster: &'a Cluster,
    /// What is stored of each color: by earlier backups, and from earlier cuts of this one.
    entries: BTreeMap<String, Entry>,
    packer: Packer<'a>,
    /// The end of each color in its first cut, and the steps towards those. Later appends would be progress for ever.
    goals: BTreeMap<String, SeqNum>,
    steps: u64,
}

/// What is to be read of a color: up to `settled.end` for good, and the rest for this cut alone.
struct Wanted<'a> {
    name: &'a str,
    color: Color,
    settled: Range<SeqNum>,
}

/// A chunk that is in no pack yet.
#[derive(Default)]
struct Piece {
    bytes: Vec<u8>,
    records: u64,
    last: SeqNum,
    last_crc: u32,
}

impl Run<'_> {
    /// Takes a cut, and makes the entries those of it. Gives its time.
    async fn copy_cut(&mut self, names: &[String]) -> Result<SystemTime, Error> {
        let chosen = Vec::from_iter(with_cursors(names));
        let cut = Cut::take(self.cluster, (!names.is_empty()).then_some(&chosen)).await?;
        let time = SystemTime::now();
        if let Some(name) = first_unknown(names, cut.colors.iter().map(|color| &color.info.name)) {
            return Err(Error::Impossible(format!("color '{name}' was deleted just now: leave it out")));
        }
        let keep_alive = async {
            loop {
                sleep(KEEP_ALIVE).await;
                if let Err(error) = cut.snapshot.keep_alive().await {
                    // Reads say so if they still need it, and an upload must not be cut off.
                    tracing::warn!(%error, "a replica may have let go of the cut");
                }
            }
        };
        tokio::select! {
            copied = self.copy(&cut) => copied.map(|()| time),
            never = keep_alive => never,
        }
    }

    async fn copy(&mut self, cut: &Cut) -> Result<(), Error> {
        let checks = stream::iter(&cut.colors).map(|color| self.is_continued(&cut.snapshot, color));
        let continued: Vec<bool> = checks.buffered(READERS).try_collect().await?;
        let (mut earlier, mut wanted) = (std::mem::take(&mut self.entries), Vec::new());
        for (CutColor { info, image }, is_continued) in cut.colors.iter().zip(continued) {
            let known = earlier.remove(&info.name).filter(|_| is_continued);
            let (from, mut chunks) = known.map(|entry| (entry.settled, entry.chunks)).unwrap_or_default();
            chunks.retain(|chunk| chunk.last < from && Some(chunk.last) > image.trim);
            let (name, owner, width) = (info.name.clone(), info.owner.clone(), info.shards.len() as u32);
            let (retention, image) = (info.retention, image.clone());
            self.goals.entry(name.clone()).or_insert(image.end);
            let settled = from..from.max(settled(&cut.snapshot, &image));
            wanted.push(Wanted { name: &info.name, color: info.color, settled });
            self.entries.insert(name.clone(), Entry { name, owner, width, retention, settled: from, chunks, image });
        }
        let mut pieces = stream::iter(&wanted)
            .map(|wanted| {
                let read = |numbers| pieces(&cut.snapshot, wanted.color, numbers);
                let both = read(wanted.settled.clone()).chain(read(wanted.settled.end..SeqNum::MAX));
                Box::pin(both.map_ok(move |piece| (wanted, piece)))
            })
            .flatten_unordered(READERS);
        while let Some((wanted, piece)) = pieces.try_next().await? {
            let chunk = self.packer.add(&piece).await?;
            if let Some(entry) = self.entries.get_mut(wanted.name) {
                entry.chunks.push(chunk);
                let before = std::mem::replace(&mut entry.settled, wanted.settled.end.min(chunk.last.above()));
                self.steps += u64::from(before < entry.settled && Some(&before) < self.goals.get(wanted.name));
            }
        }
        // Both are in the order of the names.
        self.entries.values_mut().zip(&wanted).for_each(|(entry, wanted)| entry.settled = wanted.settled.end);
        Ok(())
    }

    /// Whether what is stored under the name of a color is of that color.
    async fn is_continued(&self, snapshot: &Snapshot, CutColor { info, image }: &CutColor) -> Result<bool, Error> {
        let Some(entry @ Entry { image: before, .. }) = self.entries.get(&info.name) else { return Ok(false) };
        let is_same = if before.color == info.color {
            !has_gone_back(before, image)
        } else {
            // Both, since it may have been moved again after the cut.
            let (old, new) = (self.cluster.locate(before.color).await?, self.cluster.locate(info.color).await?);
            old.zip(new).is_some_and(|(old, new)| old.color == new.color)
        };
        // A cluster that has gone back gives the same numbers to other records.
        let last = entry.chunks.iter().rfind(|chunk| chunk.last < entry.settled);
        let Some(chunk) = last.filter(|chunk| is_same && Some(chunk.last) > image.trim) else { return Ok(is_same) };
        let now = snapshot.read(info.color, chunk.last, chunk.last.above()).next().await?.unwrap_or_default();
        let may_be_gone = || image.tags.iter().any(|tag| tag.trim >= Some(chunk.last));
        Ok(now.first().map_or_else(may_be_gone, |(_, record)| record.full_crc() == chunk.last_crc))
    }
}

/// Whether a color lacks numbers that it had: its cluster was started from older copies of its folders.
fn has_gone_back(before: &ColorImage, now: &ColorImage) -> bool {
    let is_reached = |end: &SeqNum| now.epochs.iter().any(|it| it.epoch() == end.epoch() && it >= end);
    let lacks_end = before.epochs.last().is_some_and(|end| end.below() > now.trim && !is_reached(end));
    now.end < before.end || now.trim < before.trim || lacks_end
}

/// Below this number no later cut has a record that this one lacks, or takes one for void that this one has.
fn settled(snapshot: &Snapshot, image: &ColorImage) -> SeqNum {
    let undecided = snapshot.parts(image.color).filter_map(|(_, part)| part.undecided.first());
    let end = if image.color.is_wide() { image.stable.min(image.end) } else { image.end };
    undecided.fold(end, |settled, (numbers, _)| settled.min(numbers.first))
}

fn pieces(snapshot: &Snapshot, color: Color, numbers: Range<SeqNum>) -> impl Stream<Item = Result<Piece, Error>> {
    stream::try_unfold(snapshot.read(color, numbers.start, numbers.end), |mut reader| async {
        let mut piece = Piece::default();
        while piece.bytes.len() < CHUNK_BYTES
            && let Some(records) = reader.next().await?
        {
            for (number, record) in records {
                format::put_record(&mut piece.bytes, number, &record);
                (piece.records, piece.last, piece.last_crc) = (piece.records + 1, number, record.full_crc());
            }
        }
        Ok((piece.records > 0).then_some((piece, reader)))
    })
}

/// Fills one pack while the one before it is written.
struct Packer<'a> {
    repository: &'a Repository,
    pack: Pack,
    object: Vec<u8>,
    upload: Option<LocalBoxFuture<'a, Result<(), Error>>>,
    /// Of all that was added.
    records: u64,
    bytes: u64,
}

impl Packer<'_> {
    async fn add(&mut self, Piece { bytes, records, last, last_crc }: &Piece) -> Result<Chunk, Error> {
        if self.object.len() + bytes.len() > PACK_BYTES {
            self.send().await?;
        }
        let (offset, len) = (self.object.len() as u32, bytes.len() as u32);
        self.object.extend_from_slice(bytes);
        (self.records, self.bytes) = (self.records + records, self.bytes + u64::from(len));
        Ok(Chunk { pack: self.pack, offset, len, crc: crc32c(bytes), last: *last, last_crc: *last_crc })
    }

    async fn send(&mut self) -> Result<(), Error> {
        if self.object.len() > format::HEAD {
            self.wait().await?;
            let object = format::seal(std::mem::replace(&mut self.object, format::begin()));
            self.upload = Some(Box::pin(self.repository.create(pack_name(self.pack), object)));
            self.pack.2 += 1;
        }
        Ok(())
    }

    async fn wait(&mut self) -> Result<(), Error> {
        let Some(upload) = self.upload.take() else { return Ok(()) };
        upload.await
    }
}
