//! Fills a color that has no name yet with records under given numbers.
//!
//! Each append names the end of the one before it, so a shard has all of its share up to its end, whatever has failed. After an error
//! an import is begun again, and goes on there.

use std::collections::VecDeque;

use flexlog_client::{ColorInfo, Pending};
use flexlog_protocol::limits::{MAX_RECORDS_PER_TOKEN, MAX_TOKEN_BYTES};
use flexlog_protocol::transfer::{ColorImage, Command, Finish, Phase, PhaseChange, Placement, Scope, TagState};
use flexlog_protocol::{Epoch, Position, SeqNum, ShardId};
use futures::future::try_join_all;

use crate::cluster::shards_of;
use crate::operation::{Operation, Transfer};
use crate::snapshot::{Records, Snapshot};
use crate::{Cluster, Error};

/// So many numbers in a row go to one shard of a wide color. It follows from the number alone, so all attempts agree.
const STRIPE: u32 = 1024;
/// Bytes at which an append is long enough. Other colors of the shard wait behind it.
const APPEND_BYTES: usize = 256 << 10;
const _: () = assert!(APPEND_BYTES <= MAX_TOKEN_BYTES / 2 && STRIPE as usize <= MAX_RECORDS_PER_TOKEN);
/// The most appends under way, and the most bytes in them.
const MAX_PENDING: (usize, usize) = (512, 1 << 20);
/// Commands with tags that are under way together.
const TAG_COMMANDS: usize = 64;

/// See the module.
#[derive(Debug)]
pub struct Import {
    cluster: Cluster,
    info: ColorInfo,
    attempt: u64,
    parts: Vec<Part>,
    /// With their bytes.
    pending: VecDeque<(Pending, usize)>,
    pending_bytes: usize,
}

#[derive(Debug)]
struct Part {
    shard: ShardId,
    /// The exclusive end of what it has, or was sent.
    end: SeqNum,
    /// An earlier attempt has finished there.
    is_finished: bool,
}

impl Import {
    /// Begins to fill the new color of a transfer, or goes on with that.
    ///
    /// # Errors
    /// Those of the requests; [`Error::Impossible`] where the transfer was given up.
    pub async fn begin(cluster: &Cluster, transfer: &Transfer) -> Result<Self, Error> {
        let (color, attempt) = (transfer.to, transfer.attempt);
        let given_up = || Error::Impossible(format!("filling '{}' was given up by another process", transfer.name));
        let info = cluster.locate(color).await?.filter(|info| info.color == color).ok_or_else(given_up)?;
        let (shards, command) = (shards_of(&info), PhaseChange { color, attempt, phase: Phase::Importing });
        let entered =
            try_join_all(shards.iter().map(|shard| cluster.try_command(*shard, Command::Enter(command)))).await?;
        let snapshot = Snapshot::take(cluster, &shards, Scope::Color(color), false).await?;
        let mut parts = Vec::new();
        for (shard, has_entered) in shards.into_iter().zip(entered) {
            let image = snapshot.parts(color).find(|(of, _)| *of == shard).map(|(_, image)| image);
            let image = image.filter(|image| has_entered || image.phase == Phase::Open).ok_or_else(given_up)?;
            parts.push(Part { shard, end: image.end, is_finished: image.phase == Phase::Open });
        }
        Ok(Self { cluster: cluster.clone(), info, attempt, parts, pending: VecDeque::new(), pending_bytes: 0 })
    }

    /// The new color.
    #[must_use]
    pub fn info(&self) -> &ColorInfo {
        &self.info
    }

    /// No record below this number is still needed.
    #[must_use]
    pub fn next_number(&self) -> SeqNum {
        self.parts.iter().map(|part| part.end).min().unwrap_or_default()
    }

    /// Sends the next records, and passes over those that the color has. It waits only while much is under way.
    ///
    /// # Errors
    /// Those of an append, perhaps an earlier one.
    pub async fn push(&mut self, records: Records) -> Result<(), Error> {
        let mut records = records.into_iter().peekable();
        while let Some((first, record)) = records.next() {
            let (stripe, count) = (first.counter() / STRIPE, self.parts.len());
            let Some(part) = self.parts.get_mut(stripe as usize % count).filter(|part| part.end <= first) else {
                continue;
            };
            let (mut bytes, mut run, mut end) = (record.encoded_len(), vec![record], first.above());
            while bytes < APPEND_BYTES
                && let Some((_, record)) =
                    records.next_if(|(number, _)| *number == end && end.counter() / STRIPE == stripe)
            {
                (bytes, end) = (bytes + record.encoded_len(), end.above());
                run.push(record);
            }
            let placement = Placement { after: std::mem::replace(&mut part.end, end), first };
            let pending = self.cluster.client().import(&self.info, part.shard, placement, run).await?;
            self.pending.push_back((pending, bytes));
            self.pending_bytes += bytes;
            self.wait_until(MAX_PENDING).await?;
        }
        Ok(())
    }

    /// Waits until all that was pushed is in the color.
    ///
    /// # Errors
    /// Those of an append.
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

    /// Flushes, and makes the tags' last numbers and trims those of `source`. Records do not tell of trimmed and forgotten ones.
    ///
    /// # Errors
    /// Those of the requests; [`Error::Impossible`] where the new color is wide, and would show what is trimmed under a tag.
    pub async fn copy_tags(&mut self, source: &ColorImage) -> Result<(), Error> {
        self.flush().await?;
        let (color, attempt) = (self.info.color, self.attempt);
        let [Part { shard, is_finished: false, .. }] = self.parts[..] else { return self.check_width(source) };
        if source.color.is_wide() {
            return Ok(());
        }
        let own = Snapshot::take(&self.cluster, &[shard], Scope::Color(color), false).await?.color(color);
        let changes = difference(&own.map(|image| image.tags).unwrap_or_default(), &source.tags);
        for some in changes.chunks(Command::MAX_TAGS * TAG_COMMANDS) {
            let commands =
                some.chunks(Command::MAX_TAGS).map(|tags| Command::SetTags { color, attempt, tags: tags.to_vec() });
            try_join_all(commands.map(|command| self.cluster.command(shard, command))).await?;
        }
        Ok(())
    }

    /// Checks that the new color can show what `source` does.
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
        Ok(())
    }

    /// Has the new color's owner count above `above`, and above all that the position `after` has counted.
    pub(crate) async fn renew(&self, above: Epoch, after: Option<Position>) -> Result<Epoch, Error> {
        self.cluster.renew(self.info.color.owner(), above, after).await
    }

    /// Gives the color the tags and the trim point of `source`, and its name. All records must have been pushed. `after` is the
    /// position that counted for `source`, if that is in this cluster.
    ///
    /// # Errors
    /// Those of the requests.
    pub async fn finish(mut self, source: &ColorImage, after: Option<Position>) -> Result<(), Error> {
        self.copy_tags(source).await?;
        let (color, attempt, trim) = (self.info.color, self.attempt, source.trim);
        let end = if let [part] = &self.parts[..] { part.end } else { source.end };
        let mut above = end.max(source.end).max(source.stable).max(trim.unwrap_or_default()).epoch();
        if after.is_none() {
            above = above.max(self.cluster.restore_epoch.get().await);
        }
        let next = self.renew(above, after).await?;
        let open = self.parts.iter().filter(|part| !part.is_finished).map(|part| {
            let finish = Finish { color, attempt, own_end: part.end, end, next, trim };
            self.cluster.command(part.shard, Command::Finish(finish))
        });
        try_join_all(open).await?;
        self.cluster.operate(&Operation::Finish { to: color, attempt }).await
    }
}

/// What must be set so that `own` tags are as `wanted`. Both ascend. A trim that only `own` has is below the color's trim point.
fn difference(own: &[TagState], wanted: &[TagState]) -> Vec<TagState> {
    let find = |among: &[TagState], state: &TagState| among.binary_search_by(|other| other.tag.cmp(&state.tag)).ok();
    let differs =
        |state: &&TagState| find(own, state).is_none_or(|at| own[at].last != state.last || own[at].trim < state.trim);
    let forgotten = own.iter().filter(|state| state.last.is_some() && find(wanted, state).is_none());
    let forgotten = forgotten.map(|state| TagState { tag: state.tag.clone(), last: None, trim: None });
    wanted.iter().filter(differs).cloned().chain(forgotten).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use flexlog_protocol::Tag;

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
