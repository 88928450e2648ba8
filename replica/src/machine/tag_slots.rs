//! Read-only access to the shard's tag slots, for the server's quotas and its sweep of idempotency keys.

use flexlog_protocol::api::SpentTags;
use flexlog_protocol::transfer::Phase;
use flexlog_protocol::{Color, SeqNum, Tag, Token};

use super::Replica;
use crate::tags::Miss;

impl Replica {
    /// The number of occupied tag slots.
    #[must_use]
    pub fn tag_slots(&self) -> usize {
        self.state.tags.occupied_slots()
    }

    /// The number of tag slots that `color` occupies.
    #[must_use]
    pub fn tag_slots_of(&self, color: Color) -> usize {
        self.state.tags.occupied_slots_of(color)
    }

    /// Whether `number` is the last of a tag that has a slot, or would be after a rollback of uncommitted entries.
    /// `None` if the number is not settled here, or the color is not open.
    pub fn is_last_of_tag(&self, color: Color, tag: &Tag, number: SeqNum) -> Result<Option<bool>, Miss> {
        let is_known = number < self.stable(color) && self.phase(color) == Phase::Open;
        let lasts = [self.state.tags.committed_last(color, tag)?, self.state.tags.last(color, tag)?];
        Ok(is_known.then(|| lasts.contains(&Some(number))))
    }

    /// Whether appending a record with `tag` to `color` would occupy another slot.
    pub fn is_new_tag(&self, color: Color, tag: &Tag) -> Result<bool, Miss> {
        self.state.tags.is_new(color, tag)
    }

    /// Some tags of a color whose records are all trimmed, and its trim point.
    pub fn spent_tags(&self, color: Color) -> Result<SpentTags, Miss> {
        self.state.spent_tags(color, |_| true)
    }

    /// Whether the append is already staged or numbered.
    #[must_use]
    pub fn has_append(&self, token: Token) -> bool {
        self.state.sessions.slot(token).is_some()
    }

    /// Whether this member knows that no Kafka transaction of `color` is open below `tail`.
    #[must_use]
    pub fn is_committed_tail(&self, color: Color, tail: SeqNum) -> bool {
        self.state.is_committed_tail(color, tail)
    }

    /// The colors that occupy tag slots as of the commit, each with their number.
    pub fn tagged_colors(&self) -> impl Iterator<Item = (Color, usize)> {
        let tags = &self.state.tags;
        let lasts = tags.committed().totals_from(Color(0)).map(|(color, totals)| (color, totals.lasts.tags));
        let trims = tags.committed().trims_from(Color(0)).map(|(color, trims)| (color, trims.size.tags));
        let lasts = lasts.filter(|(color, count)| *count > tags.trimmed_count(*color));
        lasts.chain(trims.filter(|(color, count)| *count >= tags.committed().totals(*color).lasts.tags))
    }

    /// The colors from `from` on that have idempotency keys, ascending.
    pub fn keyed_colors(&self, from: Color) -> impl Iterator<Item = Color> {
        self.state.tags.committed().keyed_from(from)
    }

    /// The colors from `from` on that have tags or have released some, ascending. Each comes with [`Self::has_had_keys`].
    pub fn key_history(&self, from: Color) -> impl Iterator<Item = (Color, bool)> {
        self.state.tags.committed().totals_from(from).map(|(color, totals)| (color, totals.has_had_keys()))
    }

    /// Whether a color has idempotency keys, or untrimmed records whose tags were released.
    #[must_use]
    pub fn has_had_keys(&self, color: Color) -> bool {
        self.state.tags.committed().totals(color).has_had_keys()
    }

    /// The tags of `color` that have a slot and no number above `upto`, ascending from `from`, with their last numbers.
    /// Stop at a miss: a later listing gets further.
    pub fn idle_tags(
        &self,
        color: Color,
        from: &[u8],
        upto: SeqNum,
    ) -> impl Iterator<Item = Result<(Vec<u8>, SeqNum), Miss>> + use<'_> {
        self.state.tags.slots(color, from, upto)
    }

    /// The numbers whose records may be trimmed by tag and held only by released keys: those above the first, if any,
    /// up to the second. `expired_keys` is [`EXPIRED_KEYS_TAG`](flexlog_protocol::quota::EXPIRED_KEYS_TAG).
    #[must_use]
    pub fn held_by_released_keys(&self, color: Color, expired_keys: &Tag) -> Option<(Option<SeqNum>, SeqNum)> {
        let tags = &self.state.tags;
        let upto = tags.may_lack_upto(color).min(tags.released_upto(color))?;
        let done = tags.trim_point(color, expired_keys).max(self.trim_point(color));
        (done < Some(upto)).then_some((done, upto))
    }

    /// The committed holds of all open Kafka transactions, with their colors and numbers.
    pub fn holds(&self) -> impl Iterator<Item = (Color, Tag, SeqNum)> {
        let tags = &self.state.tags;
        let of_color = |&color: &Color| tags.holds(color).map(move |(tag, number)| (color, tag, number));
        tags.committed().held().iter().flat_map(of_color)
    }
}
