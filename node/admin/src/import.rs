//! Imports records with their original numbers into a color that has no name yet.
//!
//! Each append names the end of its predecessor, so a shard's share has no gaps, whatever fails. After an error, a new
//! import resumes at each shard's end.

mod removals;
mod slots;

use std::collections::{BTreeSet, VecDeque};

use flexlog_client::{ColorInfo, Pending};
use flexlog_protocol::holes::NumberSet;
use flexlog_protocol::limits::{MAX_RECORDS_PER_TOKEN, MAX_TOKEN_BYTES};
use flexlog_protocol::quota::{INLINE_DIGEST_PREFIX, producer_of_state};
use flexlog_protocol::transaction::{producer_of_hold, remove_hold};
use flexlog_protocol::transfer::{ColorImage, Command, Finish, Phase, PhaseChange, Placement, Scope, TagState};
use flexlog_protocol::{Epoch, Position, Record, SeqNum, ShardId, Tag};
use futures::future::try_join_all;

pub(crate) use self::removals::epoch_extents;
use self::slots::Slots;
use crate::cluster::shards_of;
use crate::control::Control;
use crate::operation::Transfer;
use crate::snapshot::{Records, Snapshot};
use crate::{Cluster, Error};

/// Consecutive numbers that go to one shard of a wide color. The shard depends only on the number, so all attempts
/// agree.
const STRIPE: u32 = 1024;
/// The target size of an append, in bytes. The shard's other colors wait while it is written.
const APPEND_BYTES: usize = 256 << 10;
const _: () = assert!(APPEND_BYTES <= MAX_TOKEN_BYTES / 2 && STRIPE as usize <= MAX_RECORDS_PER_TOKEN);
/// The most appends in flight, and their total bytes.
const MAX_PENDING: (usize, usize) = (512, 1 << 20);
/// The most `SetTags` commands in flight.
const TAG_COMMANDS: usize = 64;

/// One attempt to fill the new color of a move or restore.
#[derive(Debug)]
pub struct Import {
    cluster: Cluster,
    info: ColorInfo,
    attempt: u64,
    parts: Vec<Part>,
    /// The appends in flight, with their sizes in bytes.
    pending: VecDeque<(Pending, usize)>,
    pending_bytes: usize,
    /// Pushed tags that the source has released, and that still have a slot here.
    released: BTreeSet<Tag>,
    /// The tags of the new color, while the pushed records alone determine them.
    slots: Option<Slots>,
    /// Holes of the source that are known to have no record here.
    excluded: NumberSet,
    /// The edges of the source's removed extents that are still to be imported, ascending.
    edges: VecDeque<SeqNum>,
    /// Stand-ins for the first and last records of epochs, in case those are trimmed by their tags. Ascending.
    stand_ins: VecDeque<(SeqNum, Record)>,
}

#[derive(Debug)]
struct Part {
    shard: ShardId,
    /// The exclusive end of the numbers that the shard has or was sent.
    end: SeqNum,
    /// An earlier attempt finished the import on this shard.
    is_finished: bool,
}

impl Import {
    /// Starts or resumes the import into a transfer's new color.
    ///
    /// # Errors
    /// A request failed; [`Error::Impossible`] if the transfer was abandoned.
    pub async fn begin(cluster: &Cluster, transfer: &Transfer) -> Result<Self, Error> {
        let color = transfer.to;
        let attempt = transfer.attempt;
        let given_up =
            || Error::Impossible(format!("another process cancelled the move or restore of '{}'", transfer.name));
        let info = cluster.locate(color).await?.filter(|info| info.color == color).ok_or_else(given_up)?;
        let shards = shards_of(&info);
        let command = PhaseChange { color, attempt, phase: Phase::Importing };
        let entered =
            try_join_all(shards.iter().map(|shard| cluster.try_command(*shard, Command::Enter(command)))).await?;
        let snapshot = Snapshot::take(cluster, &shards, Scope::Color(color), false).await?;
        let mut parts = Vec::new();
        for (shard, has_entered) in shards.into_iter().zip(entered) {
            let image = snapshot.parts(color).find(|(of, _)| *of == shard).map(|(_, image)| image);
            let image = image.filter(|image| has_entered || image.phase == Phase::Open).ok_or_else(given_up)?;
            parts.push(Part { shard, end: image.end, is_finished: image.phase == Phase::Open });
        }
        // A hole of a wide color may not have reached the shard with its record.
        let excluded = if color.is_wide() { NumberSet::new() } else { snapshot.compacted(color).holes.clone() };
        Ok(Self { excluded, ..Self::new(cluster, info, attempt, parts) })
    }

    /// Starts the first attempt, which needs no snapshot: nothing was ever sent to the color.
    pub(crate) async fn begin_empty(cluster: &Cluster, info: ColorInfo, attempt: u64) -> Result<Self, Error> {
        cluster.enter(&info, attempt, Phase::Importing).await?;
        let parts = shards_of(&info).into_iter().map(|shard| Part { shard, end: SeqNum::MIN, is_finished: false });
        Ok(Self { slots: Some(Slots::default()), ..Self::new(cluster, info, attempt, parts.collect()) })
    }

    fn new(cluster: &Cluster, info: ColorInfo, attempt: u64, parts: Vec<Part>) -> Self {
        Self {
            cluster: cluster.clone(),
            info,
            attempt,
            parts,
            pending: VecDeque::new(),
            pending_bytes: 0,
            released: BTreeSet::new(),
            slots: None,
            excluded: NumberSet::new(),
            edges: VecDeque::new(),
            stand_ins: VecDeque::new(),
        }
    }

    pub(crate) fn attempt(&self) -> u64 {
        self.attempt
    }

    /// The new color.
    #[must_use]
    pub fn info(&self) -> &ColorInfo {
        &self.info
    }

    /// The number at which to resume: all records below it are imported.
    #[must_use]
    pub fn next_number(&self) -> SeqNum {
        self.parts.iter().map(|part| part.end).min().unwrap_or_default()
    }

    fn part_of(&self, number: SeqNum) -> usize {
        (number.counter() / STRIPE) as usize % self.parts.len()
    }

    /// Sends the next records, skipping those already imported. Waits only while too much is in flight.
    ///
    /// # Errors
    /// This append or an earlier one failed.
    pub async fn push(&mut self, records: Records) -> Result<(), Error> {
        let mut records = records.into_iter().peekable();
        while let Some((first, record)) = records.next() {
            let stripe = first.counter() / STRIPE;
            let nth = self.part_of(first);
            let Some(part) = self.parts.get_mut(nth).filter(|part| part.end <= first) else {
                continue;
            };
            let mut bytes = record.encoded_len();
            let mut run = vec![record];
            let mut end = first.above();
            while bytes < APPEND_BYTES
                && let Some((_, record)) =
                    records.next_if(|(number, _)| *number == end && end.counter() / STRIPE == stripe)
            {
                bytes += record.encoded_len();
                end = end.above();
                run.push(record);
            }
            self.slots = self.slots.take().and_then(|slots| slots.with_records(first, &run));
            let placement = Placement { after: std::mem::replace(&mut part.end, end), first };
            let pending = self.cluster.client().import(&self.info, part.shard, placement, run).await?;
            self.pending.push_back((pending, bytes));
            self.pending_bytes += bytes;
            self.wait_until(MAX_PENDING).await?;
        }
        Ok(())
    }

    /// Like [`Import::push`], and frees the slots of the tags that `source` has released: its records may have more
    /// tags than a shard has slots.
    pub(crate) async fn push_from(&mut self, source: &ColorImage, mut records: Records) -> Result<(), Error> {
        if source.color.is_wide() {
            // It has no open transaction, and no slots to tell which tags are released. A hold would get a slot again.
            for (_, record) in &mut records {
                remove_hold(record).map_err(|error| Error::Impossible(error.to_string()))?;
            }
        }
        let [Part { shard, is_finished: false, .. }] = self.parts[..] else {
            return self.push_with_edges(records).await;
        };
        for (number, record) in &records {
            self.released.extend(record.tags().iter().filter(|tag| is_released(source, tag, *number)).cloned());
        }
        self.push_with_edges(records).await?;
        if self.released.len() >= Command::MAX_TAGS * TAG_COMMANDS {
            self.flush().await?;
            let released = std::mem::take(&mut self.released).into_iter();
            let changes: Vec<_> = released.map(|tag| TagState { tag, last: None, trim: None }).collect();
            self.set_tags(shard, &changes).await?;
        }
        Ok(())
    }

    /// Waits until all pushed records are acknowledged.
    ///
    /// # Errors
    /// An append failed.
    pub async fn flush(&mut self) -> Result<(), Error> {
        self.wait_until((0, 0)).await
    }

    async fn wait_until(&mut self, (appends, bytes): (usize, usize)) -> Result<(), Error> {
        while (self.pending.len() > appends || self.pending_bytes > bytes)
            && let Some((pending, bytes)) = self.pending.pop_front()
        {
            self.pending_bytes -= bytes;
            pending.await?;
        }
        Ok(())
    }

    /// Flushes, then copies the tags' last numbers and trim points from `source`. The records alone do not show trimmed
    /// or forgotten tags.
    ///
    /// # Errors
    /// A request failed; [`Error::Impossible`] if the new color is wide and `source` has trimmed tags.
    pub async fn copy_tags(&mut self, source: &ColorImage) -> Result<(), Error> {
        self.flush().await?;
        let color = self.info.color;
        let [Part { shard, is_finished: false, .. }] = self.parts[..] else { return self.check_width(source) };
        if source.color.is_wide() {
            return Ok(());
        }
        let changes = match self.slots.take() {
            Some(slots) => difference(&slots.into_states(), &source.tags),
            None => {
                let own = Snapshot::take(&self.cluster, &[shard], Scope::Color(color), false).await?;
                let tags = own.parts(color).next().map(|(_, image)| image.tags.as_slice()).unwrap_or_default();
                difference(tags, &source.tags)
            }
        };
        self.released.clear();
        self.set_tags(shard, &changes).await
    }

    async fn set_tags(&mut self, shard: ShardId, changes: &[TagState]) -> Result<(), Error> {
        self.slots = None;
        let color = self.info.color;
        let attempt = self.attempt;
        for some in changes.chunks(Command::MAX_TAGS * TAG_COMMANDS) {
            let commands =
                some.chunks(Command::MAX_TAGS).map(|tags| Command::SetTags { color, attempt, tags: tags.to_vec() });
            try_join_all(commands.map(|command| self.cluster.command(shard, command))).await?;
        }
        Ok(())
    }

    /// In a cluster that is not finalized, the records age from their import.
    async fn copy_ages(&self, source: &ColorImage) -> Result<(), Error> {
        if source.ages.is_empty() || !self.cluster.has_clocks().await? {
            return Ok(());
        }
        let color = self.info.color;
        for ages in source.ages.chunks(Command::MAX_AGES) {
            let set =
                |part: &Part| self.cluster.try_command(part.shard, Command::SetAges { color, ages: ages.to_vec() });
            try_join_all(self.parts.iter().map(set)).await?;
        }
        Ok(())
    }

    /// Checks that the new color's width supports the tag trims of `source`.
    ///
    /// # Errors
    /// [`Error::Impossible`].
    pub fn check_width(&self, source: &ColorImage) -> Result<(), Error> {
        if self.info.color.is_wide() && source.tags.iter().any(|tag| tag.trim.is_some()) {
            return Err(Error::Impossible(format!(
                "'{}' is trimmed by tags, which a color on several shards cannot be: keep its width 1",
                self.info.name
            )));
        }
        if self.info.color.is_wide() && has_open_transaction(source) {
            return Err(Error::Impossible(format!(
                "'{}' has an open Kafka transaction, which a color on several shards cannot have: try again after its end",
                self.info.name
            )));
        }
        Ok(())
    }

    /// Moves the new color's owner to an epoch above `above`, and above that of the position `after`.
    pub(crate) async fn renew(&self, above: Epoch, after: Option<Position>) -> Result<Epoch, Error> {
        self.cluster.renew(self.info.color.owner(), above, after).await
    }

    /// Ends a move: [opens](Import::open) the new color, and names it. `source` must be closed.
    ///
    /// # Errors
    /// A request failed.
    pub async fn finish(mut self, source: &ColorImage) -> Result<(), Error> {
        let above = self.parts.iter().map(|part| part.end.epoch()).fold(last_epoch(source), Epoch::max);
        let next = self.renew(above, Some(source.color.owner())).await?;
        self.open(source, next).await?;
        self.cluster.control(&Control::Finish { to: self.info.color, attempt: self.attempt }).await
    }

    /// Copies the tags, the ages and the trim point of `source`, and opens the color. All records must have been pushed. Its
    /// owner must serve in the epoch `next`, which must be above all numbers of `source`.
    ///
    /// # Errors
    /// A request failed.
    pub async fn open(&mut self, source: &ColorImage, next: Epoch) -> Result<(), Error> {
        let stand_ins = std::mem::take(&mut self.stand_ins);
        self.push_with_edges(stand_ins.into_iter().collect()).await?;
        while let Some(edge) = self.edges.pop_front() {
            self.push_edge(edge).await?;
        }
        self.copy_tags(source).await?;
        self.copy_ages(source).await?;
        let color = self.info.color;
        let attempt = self.attempt;
        let trim = source.trim;
        let end = if let [part] = &self.parts[..] { part.end } else { source.end };
        let open = self.parts.iter().filter(|part| !part.is_finished).map(|part| {
            let finish = Finish { color, attempt, own_end: part.end, end, next, trim };
            self.cluster.command(part.shard, Command::Finish(finish))
        });
        try_join_all(open).await.map(drop)
    }
}

/// The latest epoch in which a color has a number.
pub(crate) fn last_epoch(image: &ColorImage) -> Epoch {
    image.end.max(image.stable).max(image.trim.unwrap_or_default()).epoch()
}

/// Whether the record at `number` is visible under `tag`, although the tag has given up its slot.
fn is_released(image: &ColorImage, tag: &Tag, number: SeqNum) -> bool {
    // Its slot follows that of its producer's own tag.
    if producer_of_state(tag.as_bytes()).is_some() {
        return false;
    }
    let state = image.tags.binary_search_by(|state| state.tag.cmp(tag)).ok().map(|at| &image.tags[at]);
    let had_slot = !image.color.is_wide() && !tag.as_bytes().starts_with(INLINE_DIGEST_PREFIX.as_bytes());
    had_slot && Some(number) > image.trim && state.is_none_or(|state| state.last.is_none() && Some(number) > state.trim)
}

/// The changes that turn `own` into `wanted`; both are sorted. A trim that only `own` has is below the color's trim
/// point.
fn difference(own: &[TagState], wanted: &[TagState]) -> Vec<TagState> {
    let mut own = own.iter().peekable();
    let forgotten = |state: &TagState| state.last.map(|_| TagState { tag: state.tag.clone(), last: None, trim: None });
    let (mut changes, mut removals) = (Vec::new(), Vec::new());
    for state in wanted {
        while let Some(other) = own.next_if(|other| other.tag < state.tag) {
            removals.extend(forgotten(other));
        }
        let same = own.next_if(|other| other.tag == state.tag);
        if same.is_none_or(|same| same.last != state.last || same.trim < state.trim) {
            changes.push(state.clone());
        }
    }
    changes.extend(removals.into_iter().chain(own.filter_map(forgotten)));
    changes
}

pub(crate) fn has_open_transaction(image: &ColorImage) -> bool {
    image.tags.iter().any(|it| it.last.is_some() && producer_of_hold(it.tag.as_bytes()).is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_tags_that_differ_are_set() {
        let state = |tag: &'static str, last: Option<u64>, trim: Option<u64>| TagState {
            tag: Tag::new(tag).unwrap(),
            last: last.map(SeqNum::from_raw),
            trim: trim.map(SeqNum::from_raw),
        };
        let own = [
            state("a", Some(1), None),
            state("b", Some(2), Some(1)),
            state("c", Some(3), None),
            state("d", Some(4), None),
        ];
        let wanted = [
            state("a", Some(1), None),
            state("b", Some(2), None),
            state("d", Some(4), Some(4)),
            state("e", Some(0), None),
        ];
        assert_eq!(difference(&own, &wanted), [wanted[2].clone(), wanted[3].clone(), state("c", None, None)]);
    }
}
