//! Releases the slots of tags whose records stay, on request or after a lifetime.

use std::num::NonZeroU64;
use std::time::Duration;

use flexlog_protocol::api::{Answer, BoundChange, Request};
use flexlog_protocol::quota::MAX_RELEASED_TAGS;
use flexlog_protocol::{SeqNum, Tag, labels};

use crate::error::{CallError, ColorError, ReadError, TrimError};
use crate::log::Log;

impl Log {
    /// As [`Tagged::release`](crate::Tagged::release) for many tags at once.
    ///
    /// # Errors
    /// [`TrimError`]. Some tags may have been released. Retrying is safe.
    pub async fn release_tags(&self, tags: impl IntoIterator<Item = Tag>, upto: SeqNum) -> Result<(), TrimError> {
        let tags = Vec::from_iter(tags);
        // With a higher bound, a late duplicate of a request could release a later use of a tag.
        self.require_below_tail(upto).await?;
        for some in tags.chunks(MAX_RELEASED_TAGS) {
            match self.ask(0, |id, color| Request::ReleaseTags { id, color, tags: some.to_vec(), upto }).await {
                Ok(Answer::Noted { .. }) => {}
                other => return Err(self.trim_error(CallError::of(other), upto)),
            }
        }
        Ok(())
    }

    /// Whether a tag has a slot; `None` if the node does not say. Only a hint, since the member may be behind.
    #[doc(hidden)]
    pub async fn has_tag_slot(&self, tag: Tag) -> Option<bool> {
        match self.ask(0, |id, color| Request::TagSlot { id, color, tag: tag.clone() }).await {
            Ok(Answer::Noted { commit, .. }) => Some(commit),
            _ => None,
        }
    }

    /// The state tag and the number of the last record of a Kafka producer's tag, even if that record is gone.
    ///
    /// # Errors
    /// [`ReadError`].
    #[doc(hidden)]
    pub async fn producer_state(&self, tag: Tag) -> Result<Option<(Tag, SeqNum)>, ReadError> {
        match self.ask(0, |id, color| Request::ProducerState { id, color, tag: tag.clone() }).await {
            Ok(Answer::ProducerState { state, .. }) => Ok(state),
            other => Err(self.read_error(CallError::of(other), "the state of a Kafka producer")),
        }
    }

    /// The lifetime of the color's idempotency keys. Without one, a key lasts until its records are trimmed.
    ///
    /// # Errors
    /// [`ColorError`].
    pub async fn key_lifetime(&self) -> Result<Option<Duration>, ColorError> {
        Ok(labels::key_lifetime(&self.labels().await?).map(|seconds| Duration::from_secs(seconds.get())))
    }

    /// Sets or removes the [lifetime](Log::key_lifetime) of the color's idempotency keys, also of existing ones. It is
    /// rounded up to whole seconds.
    ///
    /// # Errors
    /// As [`Log::replace_labels`], since it is stored as a label.
    pub async fn set_key_lifetime(&self, lifetime: Option<Duration>) -> Result<(), ColorError> {
        let change = lifetime.map_or(BoundChange::Remove, |lifetime| {
            let seconds = lifetime.as_secs().saturating_add((lifetime.subsec_nanos() > 0).into());
            BoundChange::Set(NonZeroU64::new(seconds).unwrap_or(NonZeroU64::MIN))
        });
        self.change_key_lifetime(change).await
    }

    /// Like [`Log::set_key_lifetime`]. [`BoundChange::Keep`] sends no request.
    #[doc(hidden)]
    pub async fn change_key_lifetime(&self, change: BoundChange) -> Result<(), ColorError> {
        if change != BoundChange::Keep {
            self.update_labels(|all| labels::change_key_lifetime(all, change)).await?;
        }
        Ok(())
    }
}
