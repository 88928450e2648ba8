//! Trims colors and tags, and frees tag slots. A trim completes when all shards of the color have applied it.

mod release;
mod removal;

use std::sync::Arc;

use flexlog_protocol::api::{Answer, Failure, Request, SpentTags};
use flexlog_protocol::{Note, SeqNum, Tag};

use crate::core::moves::ColorLocation;
use crate::error::{CallError, ReadError, TrimError};
use crate::log::Log;

/// The most tag trims in flight.
const TAGS_AT_ONCE: usize = 1024;

impl Log {
    /// Removes all records up to and including `upto`, which must be below the tail. Returns the trim point, which is
    /// above `upto` if an earlier trim went further.
    ///
    /// # Errors
    /// [`TrimError`]. Some shards of a wide color may have applied the trim. Retrying is safe.
    pub async fn trim(&self, upto: SeqNum) -> Result<SeqNum, TrimError> {
        self.following(|location| self.trim_at(location, upto)).await.map_err(|error| self.trim_error(error, upto))
    }

    async fn trim_at(&self, location: Arc<ColorLocation>, upto: SeqNum) -> Result<SeqNum, CallError> {
        let (mut least, color) = (SeqNum::MAX, location.color);
        for answer in self.ask_all(&location, self.handle().deadline(), |id| Request::Trim { id, color, upto }).await {
            let Answer::TrimDone { point, .. } = answer? else { return Err(CallError::Unexpected) };
            least = least.min(point);
        }
        Ok(least)
    }

    /// Lists up to 4096 of the color's tags whose records are all trimmed, with the trim point.
    /// [Forget](Log::forget_tags) them up to that point to free their slots, and call again until the list is empty.
    ///
    /// # Errors
    /// [`ReadError`].
    pub async fn spent_tags(&self) -> Result<SpentTags, ReadError> {
        // Only narrow colors occupy slots, so the first shard is enough.
        let spent = match self.ask(0, |id, color| Request::SpentTags { id, color }).await {
            Ok(Answer::SpentTags { spent, .. }) => Ok(spent),
            other => Err(CallError::of(other)),
        };
        spent.map_err(|error| self.read_error(error, "the tags without records"))
    }

    /// The number of occupied tag slots at the color's shard, over all colors of that shard.
    ///
    /// # Errors
    /// [`ReadError`].
    pub async fn tags_in_use(&self) -> Result<u64, ReadError> {
        // Detects a move of the color, which a status request would not.
        let _ = self.ask_tail().await;
        let tags = match self.ask(0, |id, _| Request::Status { id }).await {
            Ok(Answer::Status { status, .. }) => {
                let shard = status.shards.iter().find(|of| of.shard == self.location().nth_shard(0));
                shard.map(|shard| shard.tags).ok_or(CallError::Unexpected)
            }
            other => Err(CallError::of(other)),
        };
        tags.map_err(|error| self.read_error(error, "the count of tags"))
    }

    /// As [`Tagged::forget`](crate::Tagged::forget) for many tags at once.
    ///
    /// # Errors
    /// [`TrimError`]. Some tags may have been forgotten. Retrying is safe.
    pub async fn forget_tags(&self, tags: impl IntoIterator<Item = Tag>, upto: SeqNum) -> Result<(), TrimError> {
        self.trim_tags(tags, upto, true).await
    }

    /// Fails for a wide color.
    pub(crate) async fn trim_tags(
        &self,
        tags: impl IntoIterator<Item = Tag>,
        upto: SeqNum,
        forget: bool,
    ) -> Result<(), TrimError> {
        let mut tags = tags.into_iter();
        loop {
            let some: Vec<_> = tags.by_ref().take(TAGS_AT_ONCE).collect();
            if some.is_empty() {
                return Ok(());
            }
            let trimmed = self.following(|location| self.trim_tags_at(location, &some, upto, forget));
            trimmed.await.map_err(|error| self.trim_error(error, upto))?;
        }
    }

    async fn trim_tags_at(
        &self,
        location: Arc<ColorLocation>,
        tags: &[Tag],
        upto: SeqNum,
        forget: bool,
    ) -> Result<(), CallError> {
        let (color, deadline) = (location.color, self.handle().deadline());
        let note =
            |tag| self.handle().note(deadline, location.nth_shard(0), Note::TrimTag { color, tag, upto, forget });
        let calls: Vec<_> = tags.iter().cloned().map(note).collect();
        for call in calls {
            call.await?;
        }
        Ok(())
    }

    async fn require_below_tail(&self, upto: SeqNum) -> Result<(), TrimError> {
        let error = match self.ask(0, |id, color| Request::Tail { id, color }).await {
            Ok(Answer::Tail { tail, .. }) if upto < tail => return Ok(()),
            Ok(Answer::Tail { tail, .. }) => CallError::Failed(Failure::TrimBeyondTail { upto, tail }),
            other => CallError::of(other),
        };
        Err(self.trim_error(error, upto))
    }

    fn trim_error(&self, error: CallError, upto: SeqNum) -> TrimError {
        TrimError::new(error, self.handle().address(), self.name().to_owned(), upto)
    }
}
