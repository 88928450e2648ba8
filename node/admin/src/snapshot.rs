//! Snapshots of some shards, and the records of their colors.
//!
//! A snapshot is at one member of each shard. Reading fails if that member is lost; what was read before stays true, since a number
//! names one record for good.

use std::collections::{BTreeMap, VecDeque};

use flexlog_client::transport::Answer;
use flexlog_protocol::peer::Range;
use flexlog_protocol::transfer::{Ask, ColorImage, Command, Image, Phase, Scope};
use flexlog_protocol::{Color, Record, SeqNum, ShardId, Tag, Token};
use futures::future::{join_all, try_join_all};
use uuid::Uuid;

use crate::{Cluster, Error};

/// Records in the order of their numbers.
pub type Records = Vec<(SeqNum, Record)>;

/// See the module. The members keep trimmed records for it until it is dropped.
#[derive(Debug)]
pub struct Snapshot {
    cluster: Cluster,
    id: u64,
    images: BTreeMap<ShardId, Image>,
}

impl Drop for Snapshot {
    fn drop(&mut self) {
        // The request is under way without being awaited. If it is lost, the member lets the snapshot expire.
        self.images.keys().for_each(|shard| drop(self.cluster.client().ask_shard(*shard, Ask::Release(self.id))));
    }
}

impl Snapshot {
    /// Takes one of each shard, whose places are known. With `is_held` they are of one moment.
    ///
    /// # Errors
    /// Those of the requests; [`Error::Refused`] where a shard was not held until all were.
    pub async fn take(cluster: &Cluster, shards: &[ShardId], scope: Scope, is_held: bool) -> Result<Self, Error> {
        let (id, images) = (Uuid::new_v4().as_u64_pair().1, shards.iter().map(|shard| (*shard, Image::default())));
        let mut snapshot = Self { cluster: cluster.clone(), id, images: images.collect() };
        let everywhere =
            |command: Command| join_all(shards.iter().map(move |it| cluster.command(*it, command.clone())));
        let held = if is_held { everywhere(Command::Hold(id)).await } else { Vec::new() };
        // Also after a failure: it ends the holds.
        let taken = everywhere(Command::Snapshot { id, scope, is_held }).await;
        held.into_iter().chain(taken).collect::<Result<(), Error>>()?;
        let images = try_join_all(shards.iter().map(|shard| snapshot.fetch_image(*shard))).await?;
        snapshot.images.extend(shards.iter().copied().zip(images));
        Ok(snapshot)
    }

    async fn fetch_image(&self, shard: ShardId) -> Result<Image, Error> {
        let (client, mut bytes) = (self.cluster.client(), Vec::new());
        loop {
            match client.ask_shard(shard, Ask::Image { id: self.id, offset: bytes.len() as u64 }).await? {
                Answer::Aux { value: Some(piece), .. } if !piece.is_empty() => bytes.extend_from_slice(&piece),
                _ => return Image::from_bytes(bytes.into()).map_err(|_| Error::Outdated(client.address())),
            }
        }
    }

    /// Keeps the members from releasing it, which they do after some minutes without a read.
    ///
    /// # Errors
    /// One has released it, or does not answer.
    pub async fn keep_alive(&self) -> Result<(), Error> {
        let touch =
            |shard: &ShardId| self.cluster.client().ask_shard(*shard, Ask::Image { id: self.id, offset: u64::MAX });
        Ok(try_join_all(self.images.keys().map(touch)).await.map(drop)?)
    }

    /// Each shard's image.
    pub fn images(&self) -> impl Iterator<Item = (ShardId, &Image)> {
        self.images.iter().map(|(shard, image)| (*shard, image))
    }

    /// A color at each shard that knows it.
    pub fn parts(&self, color: Color) -> impl Iterator<Item = (ShardId, &ColorImage)> {
        self.images().filter_map(move |(shard, Image { colors, .. })| {
            Some((shard, colors.get(colors.binary_search_by_key(&color, |image| image.color).ok()?)?))
        })
    }

    /// A color over all of its shards; `None` if none knows it.
    #[must_use]
    pub fn color(&self, color: Color) -> Option<ColorImage> {
        self.parts(color).map(|(_, image)| image.clone()).reduce(|mut whole, part| {
            // An import ends, and a drop begins, at one shard after the other.
            let is_importing = [whole.phase, part.phase].contains(&Phase::Importing);
            whole.phase = if is_importing { Phase::Importing } else { whole.phase.max(part.phase) };
            (whole.end, whole.stable) = (whole.end.max(part.end), whole.stable.min(part.stable));
            whole.trim = whole.trim.max(part.trim);
            whole.holes.extend(part.holes);
            whole.holes.sort_unstable();
            whole
        })
    }

    /// Whether a decision was a commit; `None` if its shard is not among these.
    #[must_use]
    pub fn is_commit(&self, decision: Token) -> Option<bool> {
        Some(self.images.get(&decision.shard)?.commits.contains(&decision))
    }

    /// Reads the records of a color in `from..upto` that its image [`shows`], those that wait for a decision too.
    #[must_use]
    pub fn read(&self, color: Color, from: SeqNum, upto: SeqNum) -> Reader<'_> {
        let trim = self.parts(color).map(|(_, image)| image.trim).max().flatten();
        let from = trim.map_or(from, |trim| from.max(trim.above()));
        let part = |(shard, image): (ShardId, &'_ ColorImage)| (shard, image.end.min(upto));
        let parts = self.parts(color).map(|found| {
            let ((shard, upto), image) = (part(found), found.1);
            let may_lack = image.tags.iter().filter_map(|tag| tag.trim).max();
            Part { shard, image, next: from, upto, may_lack, read: VecDeque::new() }
        });
        Reader { snapshot: self, parts: parts.collect() }
    }
}

/// Whether a reader of the image would get this record: it is neither trimmed, nor void, nor gone under all of its tags.
#[must_use]
pub fn shows(image: &ColorImage, number: SeqNum, record: &Record) -> bool {
    let is_trimmed = |tag: &Tag| {
        let found = image.tags.binary_search_by(|state| state.tag.cmp(tag));
        found.is_ok_and(|at| Some(number) <= image.tags[at].trim)
    };
    let is_gone = !record.tags().is_empty() && record.tags().iter().all(is_trimmed);
    Some(number) > image.trim && !is_gone && range_of(&image.holes, |range| *range, number).is_none()
}

/// The range that has this number, among ascending ones.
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
    /// Everything below was read.
    next: SeqNum,
    upto: SeqNum,
    /// Up to here a record may be gone under its tags.
    may_lack: Option<SeqNum>,
    read: VecDeque<(SeqNum, Record)>,
}

impl Reader<'_> {
    /// The next records, at least one; `None` at the end.
    ///
    /// # Errors
    /// Those of the requests; [`Error::Missing`].
    pub async fn next(&mut self) -> Result<Option<Records>, Error> {
        let snapshot = self.snapshot;
        loop {
            let hungry = self.parts.iter_mut().filter(|part| part.read.is_empty() && part.next < part.upto);
            try_join_all(hungry.map(|part| part.fill(snapshot))).await?;
            // A part that is not through may have any number from its next on.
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
    async fn fill(&mut self, Snapshot { cluster, id, .. }: &Snapshot) -> Result<(), Error> {
        let ask = Ask::Records { id: *id, color: self.image.color, from: self.next, upto: self.upto };
        let Answer::Delivered { records, upto, .. } = cluster.client().ask_shard(self.shard, ask).await? else {
            return Err(Error::Outdated(cluster.client().address()));
        };
        for (number, record) in records {
            self.pass(number)?;
            self.next = number.above();
            self.read.extend(shows(self.image, number, &record).then_some((number, record)));
        }
        self.pass(upto)
    }

    /// Goes on to `upto`, and checks that no record is left out. Only of a narrow color does the image say which there are.
    fn pass(&mut self, upto: SeqNum) -> Result<(), Error> {
        let (image, mut number) = (self.image, self.may_lack.map_or(self.next, |gone| self.next.max(gone.above())));
        while number < upto
            && let Some(end) = image.epochs.get(image.epochs.partition_point(|end| *end <= number))
        {
            number = number.max(SeqNum::first_of(end.epoch()));
            let waiting = || range_of(&image.undecided, |(range, _)| *range, number);
            match range_of(&image.holes, |range| *range, number).or_else(waiting) {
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
        let missing = |next, upto, may_lack| {
            let mut part = Part { shard: ShardId(1), image: &image, next, upto, may_lack, read: VecDeque::new() };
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
