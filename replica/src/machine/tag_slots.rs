//! Read-only access to the shard's tag slots, for the server's quotas and its sweep of idempotency keys.

use flexlog_protocol::tag_map::TagId;
use flexlog_protocol::transfer::Phase;
use flexlog_protocol::{Color, SeqNum, Tag, Token};

use super::Replica;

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
    #[must_use]
    pub fn is_last_of_tag(&self, color: Color, tag: &Tag, number: SeqNum) -> Option<bool> {
        let is_known = number < self.stable(color) && self.phase(color) == Phase::Open;
        let tags = &self.state.tags;
        is_known.then(|| [tags.committed_last(color, tag), tags.last(color, tag)].contains(&Some(number)))
    }

    /// Whether appending a record with `tag` to `color` would occupy another slot.
    #[must_use]
    pub fn is_new_tag(&self, color: Color, tag: &Tag) -> bool {
        self.state.tags.is_new(color, tag)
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

    /// The colors that have idempotency keys, in no particular order.
    pub fn keyed_colors(&self) -> impl Iterator<Item = Color> {
        self.state.tags.keyed_colors()
    }

    /// The tags of `color` that have a slot and no number above `upto`, ascending from `from`, with their last numbers.
    pub fn idle_tags(&self, color: Color, from: &[u8], upto: SeqNum) -> impl Iterator<Item = (&[u8], SeqNum)> {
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

    /// The colors from `from` on that have tags, each with its lowest tag that has this prefix.
    pub fn lowest_tags(&self, from: Color, prefix: &str) -> impl Iterator<Item = (Color, Option<(Tag, SeqNum)>)> {
        let tags = &self.state.tags;
        tags.committed().colors.range(from..).map(move |(color, _)| (*color, tags.lowest(*color, prefix)))
    }

    /// Scans a color's slots from `from` on. Each slot yields its tag if that is an idempotency key whose records are
    /// all trimmed.
    pub fn spent_keys(&self, color: Color, from: TagId) -> impl Iterator<Item = Option<Tag>> {
        self.trim_point(color).into_iter().flat_map(move |point| self.state.tags.spent_keys(color, point, from))
    }
}
