//! Snapshots of some shards, and the records of their colors.
//!
//! A snapshot is held by one member of each shard. Reading fails if that member is lost. What was read before stays
//! valid, since a number always identifies the same record.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use flexlog_client::Failure;
use flexlog_protocol::api::Answer;
use flexlog_protocol::holes::{Compacted, NumberSet, PackedHoles, counted};
use flexlog_protocol::peer::Range;
use flexlog_protocol::quota::is_removed_by_tags;
use flexlog_protocol::transfer::{Ask, ColorImage, Command, Image, Phase, Scope};
use flexlog_protocol::{Color, Record, SeqNum, ShardId, Token};
use futures::future::{join_all, try_join_all};
use parking_lot::Mutex;
use uuid::Uuid;

use crate::ranges::Ranges;
use crate::{Cluster, Error};

/// A snapshot also ends with its connection, which the client closes after an idle minute.
const KEEP_ALIVE: Duration = Duration::from_secs(15);
/// Larger images are decoded on another thread.
const INLINE_BYTES: usize = 256 << 10;

/// Records in the order of their numbers.
pub type Records = Vec<(SeqNum, Record)>;

pub(crate) type ReadStart = (ShardId, Color, SeqNum);

/// A point-in-time view of some shards. The members retain trimmed records for it until it is dropped.
#[derive(Debug)]
pub struct Snapshot {
    cluster: Cluster,
    id: u64,
    images: BTreeMap<ShardId, Image>,
    /// The holes that the images do not list, merged over the shards.
    packed: PackedHoles,
    /// The starts of the reads that have failed, or were not answered.
    unfinished: Mutex<BTreeSet<ReadStart>>,
}

impl Drop for Snapshot {
    fn drop(&mut self) {
        // The request is sent without being awaited. If it is lost, the snapshot expires.
        self.images.keys().for_each(|shard| drop(self.cluster.client().ask_shard(*shard, Ask::Release(self.id))));
    }
}

impl Snapshot {
    /// Takes a snapshot of each shard; the client must know their addresses. With `is_held`, appends pause so that all
    /// snapshots are of one moment.
    ///
    /// # Errors
    /// A request fails, or [`Error::Refused`] if a shard resumed before all were paused.
    pub async fn take(cluster: &Cluster, shards: &[ShardId], scope: Scope, is_held: bool) -> Result<Self, Error> {
        let (id, images) = (Uuid::new_v4().as_u64_pair().1, shards.iter().map(|shard| (*shard, Image::default())));
        let mut snapshot = Self {
            cluster: cluster.clone(),
            id,
            images: images.collect(),
            packed: PackedHoles::default(),
            unfinished: Mutex::default(),
        };
        let everywhere =
            |command: Command| join_all(shards.iter().map(move |it| cluster.command(*it, command.clone())));
        let held = if is_held { everywhere(Command::Hold(id)).await } else { Vec::new() };
        // Sent after a failure too, because it resumes the shards.
        let taken = everywhere(Command::Snapshot { id, scope, is_held }).await;
        held.into_iter().chain(taken).collect::<Result<(), Error>>()?;
        let images = try_join_all(shards.iter().map(|shard| snapshot.fetch_image(*shard))).await?;
        let is_large = images.iter().map(Bytes::len).sum::<usize>() > INLINE_BYTES;
        let decoded = if is_large { off_thread(move || decode(images)).await? } else { decode(images) };
        let (images, packed) = decoded.ok_or_else(|| Error::Unexpected(cluster.client().address()))?;
        snapshot.packed = packed;
        snapshot.images.extend(shards.iter().copied().zip(images));
        Ok(snapshot)
    }

    async fn fetch_image(&self, shard: ShardId) -> Result<Bytes, Error> {
        let (client, mut bytes) = (self.cluster.client(), Vec::new());
        loop {
            match client.ask_shard(shard, Ask::Image { id: self.id, offset: bytes.len() as u64 }).await? {
                Answer::Aux { value: Some(piece), .. } if !piece.is_empty() => bytes.extend_from_slice(&piece),
                _ => return Ok(bytes.into()),
            }
        }
    }

    /// Runs `work`, and keeps the snapshot from expiring meanwhile.
    pub(crate) async fn keep_during<T>(&self, work: impl Future<Output = T>) -> T {
        let touch =
            |shard: &ShardId| self.cluster.client().ask_shard(*shard, Ask::Image { id: self.id, offset: u64::MAX });
        let keep_alive = async {
            loop {
                tokio::time::sleep(KEEP_ALIVE).await;
                if let Err(error) = try_join_all(self.images.keys().map(touch)).await {
                    // Not fatal: a read that still needs the snapshot fails by itself, and an upload must finish.
                    tracing::warn!(%error, "a replica may have released the cut");
                }
            }
        };
        tokio::select! {
            done = work => done,
            never = keep_alive => never,
        }
    }

    /// Each shard's image.
    pub fn images(&self) -> impl Iterator<Item = (ShardId, &Image)> {
        self.images.iter().map(|(shard, image)| (*shard, image))
    }

    /// A color's image on each shard that has it.
    pub fn parts(&self, color: Color) -> impl Iterator<Item = (ShardId, &ColorImage)> {
        self.images().filter_map(move |(shard, Image { colors, .. })| {
            Some((shard, colors.get(colors.binary_search_by_key(&color, |image| image.color).ok()?)?))
        })
    }

    /// A color's image, merged over its shards; `None` if no shard has it.
    #[must_use]
    pub fn color(&self, color: Color) -> Option<ColorImage> {
        self.parts(color).map(|(_, image)| image.clone()).reduce(|mut whole, part| {
            // An import ends, and a drop begins, at one shard after the other.
            let is_importing = [whole.phase, part.phase].contains(&Phase::Importing);
            whole.phase = if is_importing { Phase::Importing } else { whole.phase.max(part.phase) };
            whole.end = whole.end.max(part.end);
            whole.stable = whole.stable.min(part.stable);
            whole.trim = whole.trim.max(part.trim);
            whole.ages.extend(part.ages);
            whole.holes.extend(part.holes);
            whole.holes.sort_unstable();
            whole
        })
    }

    /// The holes of a color from which records were removed, which its image omits. Empty for any other color.
    pub(crate) fn compacted(&self, color: Color) -> &Compacted {
        static NONE: Compacted = Compacted { holes: NumberSet::new(), extents: NumberSet::new() };
        self.packed.0.get(&color).unwrap_or(&NONE)
    }

    /// The starts of the reads that have failed, or were not answered.
    pub(crate) fn unfinished_reads(&self) -> BTreeSet<ReadStart> {
        self.unfinished.lock().clone()
    }

    /// Whether a decision was a commit; `None` if its shard is not among these.
    #[must_use]
    pub fn is_commit(&self, decision: Token) -> Option<bool> {
        Some(self.images.get(&decision.shard)?.commits.contains(&decision))
    }

    /// Reads the records of a color in `from..upto` that its image [`shows`], including undecided ones.
    #[must_use]
    pub fn read(&self, color: Color, from: SeqNum, upto: SeqNum) -> Reader<'_> {
        let trim = self.parts(color).map(|(_, image)| image.trim).max().flatten();
        let from = trim.map_or(from, |trim| from.max(trim.above()));
        let part = |(shard, image): (ShardId, &'_ ColorImage)| (shard, image.end.min(upto));
        let parts = self.parts(color).map(|found| {
            let ((shard, upto), image) = (part(found), found.1);
            let may_lack = image.tags.iter().filter_map(|tag| tag.trim).max();
            Part {
                shard,
                image,
                packed: &self.compacted(color).holes,
                next: from,
                upto,
                may_lack,
                read: VecDeque::new(),
            }
        });
        Reader { snapshot: self, parts: parts.collect() }
    }
}

fn decode(encoded: Vec<Bytes>) -> Option<(Vec<Image>, PackedHoles)> {
    let mut images = Vec::new();
    let mut packed = PackedHoles::default();
    for mut bytes in encoded {
        packed.merge(PackedHoles::take_prefix(&mut bytes)?);
        images.push(Image::from_bytes(bytes).ok()?);
    }
    Some((images, packed))
}

/// Runs a long computation on another thread, since a move shares its thread with a server.
pub(crate) async fn off_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, Error> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|error| Error::Impossible(format!("a thread has failed, so try again: {error}")))
}

/// Whether a record is visible in the image: not trimmed, not void, and not trimmed under all of its tags.
/// The image of a compacted color lists no holes; a [`Reader`] leaves them out.
#[must_use]
pub fn shows(image: &ColorImage, number: SeqNum, record: &Record) -> bool {
    let is_trimmed = |tag: &[u8]| {
        let found = image.tags.binary_search_by(|state| state.tag.as_bytes()[..].cmp(tag));
        found.is_ok_and(|at| Some(number) <= image.tags[at].trim)
    };
    let is_gone = is_removed_by_tags(record.tags().iter().map(|tag| &tag.as_bytes()[..]), is_trimmed);
    Some(number) > image.trim && !is_gone && range_of(&image.holes, |range| *range, number).is_none()
}

/// Finds the range that contains `number` in a sorted list.
fn range_of<T>(all: &[T], range: impl Fn(&T) -> Range, number: SeqNum) -> Option<Range> {
    let at = all.partition_point(|it| range(it).end() <= number);
    all.get(at).map(range).filter(|range| range.first <= number)
}

/// Reads a color from a snapshot.
#[derive(Debug)]
pub struct Reader<'a> {
    snapshot: &'a Snapshot,
    parts: Vec<Part<'a>>,
}

#[derive(Debug)]
struct Part<'a> {
    shard: ShardId,
    image: &'a ColorImage,
    packed: &'a NumberSet,
    /// Everything below was read.
    next: SeqNum,
    upto: SeqNum,
    /// Records up to this number may have been trimmed by their tags.
    may_lack: Option<SeqNum>,
    read: VecDeque<(SeqNum, Record)>,
}

impl Reader<'_> {
    /// The next records, at least one; `None` at the end.
    ///
    /// # Errors
    /// Those of the requests; [`Error::Missing`].
    pub async fn next(&mut self) -> Result<Option<Records>, Error> {
        self.advance(None).await
    }

    /// Like [`Reader::next`], but skips the records without an intact copy, and adds their numbers to `lost`.
    pub(crate) async fn next_intact(&mut self, lost: &mut Ranges) -> Result<Option<Records>, Error> {
        self.advance(Some(lost)).await
    }

    async fn advance(&mut self, mut lost: Option<&mut Ranges>) -> Result<Option<Records>, Error> {
        let snapshot = self.snapshot;
        loop {
            let drained = self.parts.iter_mut().filter(|part| part.read.is_empty() && part.next < part.upto);
            let skipped = try_join_all(drained.map(|part| part.fill(snapshot, lost.is_some()))).await?;
            if let Some(lost) = &mut lost {
                for numbers in skipped.into_iter().flatten() {
                    lost.insert(numbers);
                }
            }
            // An unfinished part may still yield any number from its `next` on.
            let bound = self.parts.iter().filter(|part| part.next < part.upto).map(|part| part.next).min();
            let mut records = Records::new();
            for Part { read, .. } in &mut self.parts {
                let known = read.partition_point(|(number, _)| bound.is_none_or(|bound| *number < bound));
                records.extend(read.drain(..known));
            }
            records.sort_by_key(|(number, _)| *number);
            if !records.is_empty() || bound.is_none() {
                return Ok(Some(records).filter(|records| !records.is_empty()));
            }
        }
    }
}

impl Part<'_> {
    /// Reads the next records. With `may_skip`, it returns their numbers instead of failing if they are lost.
    async fn fill(&mut self, snapshot: &Snapshot, may_skip: bool) -> Result<Option<std::ops::Range<SeqNum>>, Error> {
        let client = snapshot.cluster.client();
        let ask = Ask::Records { id: snapshot.id, color: self.image.color, from: self.next, upto: self.upto };
        let start = (self.shard, self.image.color, self.next);
        snapshot.unfinished.lock().insert(start);
        let answer = client.ask_shard(self.shard, ask).await?;
        snapshot.unfinished.lock().remove(&start);
        let (records, upto) = match answer {
            Answer::Delivered { records, upto, .. } => (records, upto),
            Answer::Lost { numbers, .. } if may_skip && numbers.start >= self.next => {
                self.pass(numbers.start)?;
                self.next = numbers.end;
                return Ok(Some(numbers));
            }
            Answer::Lost { why, .. } => return Err(Error::Failed(Failure::Unreadable(why))),
            _ => return Err(Error::Unexpected(client.address())),
        };
        let mut holes = self.packed.probe();
        for (number, record) in records.to_records() {
            self.pass(number)?;
            self.next = number.above();
            if !holes.contains(number) && shows(self.image, number, &record) {
                self.read.push_back((number, record));
            }
        }
        self.pass(upto).map(|()| None)
    }

    /// Advances to `upto`, and checks that no record is skipped. Only a narrow color's image lists its numbers.
    fn pass(&mut self, upto: SeqNum) -> Result<(), Error> {
        let (image, mut number) = (self.image, self.may_lack.map_or(self.next, |gone| self.next.max(gone.above())));
        while number < upto
            && let Some(end) = image.epochs.get(image.epochs.partition_point(|end| *end <= number))
        {
            number = number.max(SeqNum::first_of(end.epoch()));
            let waiting = || range_of(&image.undecided, |(range, _)| *range, number);
            let packed = || self.packed.run_at(number).map(counted);
            match range_of(&image.holes, |range| *range, number).or_else(packed).or_else(waiting) {
                Some(range) => number = range.end(),
                None if number < upto.min(*end) => return Err(Error::Missing { shard: self.shard, number }),
                None => {}
            }
        }
        self.next = upto;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flexlog_protocol::Epoch;

    fn n(epoch: u32, counter: u32) -> SeqNum {
        SeqNum::new(Epoch(epoch), counter)
    }

    #[test]
    fn a_record_that_the_store_leaves_out_is_noticed_and_holes_are_not_taken_for_one() {
        let holes = vec![Range { first: n(1, 3), count: 2 }, Range { first: n(4, 0), count: 1 }];
        let image = ColorImage { epochs: vec![n(1, 5), n(4, 3)], holes, ..ColorImage::default() };
        let packed = &NumberSet::new();
        let missing = |next, upto, may_lack| {
            let mut part =
                Part { shard: ShardId(1), image: &image, packed, next, upto, may_lack, read: VecDeque::new() };
            part.pass(upto)
                .err()
                .map(|error| if let Error::Missing { number, .. } = error { number } else { SeqNum::MAX })
        };
        assert_eq!(missing(SeqNum::MIN, n(1, 0), None), None);
        assert_eq!(missing(n(1, 3), n(4, 1), None), None);
        assert_eq!(missing(n(4, 3), SeqNum::MAX, None), None);
        assert_eq!(missing(n(1, 2), n(4, 1), None), Some(n(1, 2)));
        assert_eq!(missing(n(1, 3), n(4, 2), None), Some(n(4, 1)));
        assert_eq!(missing(SeqNum::MIN, n(4, 3), Some(n(4, 1))), Some(n(4, 2)));
    }
}
