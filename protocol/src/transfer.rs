//! Exporting and importing a color with its numbers: the basis of backups, restores and moves.
//!
//! A [`Command`] is a shard log entry that an operator's tool requests. The leader validates it, and members apply it.
//! A *snapshot* is a member's [`Image`] as of one such entry. The member keeps the image's records until it is
//! released.
//!
//! ```text
//!        Enter(Importing)            Finish            Enter(Closed)          no staged append is left
//! (new) ─────────────────▶ Importing ──────▶ Open ─────────────────▶ Closing ─────────────────────────▶ Closed
//!                                             ▲──────────────── Enter(Open) ────────────────────────────────┘
//!                                                           from any phase but Open, by Enter(Dropped):  Dropped
//! ```

use crate::ages::{Age, ClockReading};
use crate::ids::{Color, Epoch, SeqNum, ShardId, Token};
use crate::peer::Range;
use crate::record::Tag;

/// The longest that a shard numbers nothing for a [`Command::Hold`], in microseconds.
pub const HOLD_MICROS: u64 = 250_000;
/// The idle time after which an unread snapshot is released, in microseconds.
pub const SNAPSHOT_IDLE_MICROS: u64 = 300_000_000;

/// A color's phase at a shard. The default is open.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum Phase {
    /// The color accepts only appends with a [`Placement`], and its owner is not involved.
    Importing,
    /// Normal operation.
    #[default]
    Open,
    /// New appends, trims and tail queries wait. Staged appends are still numbered, since they may have been reported
    /// as durable.
    Closing,
    /// Like `Closing`, but the color no longer changes.
    Closed,
    /// The color was moved or deleted. Its records and tags are gone, and every request is refused permanently. The
    /// trim that frees its space is the next entry. A failover can lose that entry alone, and repeating the command
    /// writes it again.
    Dropped,
}

/// A color's phase.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct PhaseChange {
    /// The color.
    pub color: Color,
    /// Numbers the attempts to move the color. Commands of an earlier attempt are refused. It MUST keep increasing from
    /// one move to the next, and from an import to a later move of that color.
    pub attempt: u64,
    /// The phase.
    pub phase: Phase,
}

impl PhaseChange {
    /// The change that makes a shard discard all state of a dropped color, including its phase. Stores see it as a trim
    /// up to [`SeqNum::MAX`]. From then on only the servers refuse the color, because the metadata does not list it.
    #[must_use]
    pub const fn forget(color: Color) -> Self {
        Self { color, attempt: u64::MAX, phase: Phase::Dropped }
    }

    /// Whether this is a [`PhaseChange::forget`].
    #[must_use]
    pub fn is_forget(self) -> bool {
        self == Self::forget(self.color)
    }
}

/// A tag's state at a shard.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct TagState {
    /// The tag.
    pub tag: Tag,
    /// The number of the tag's last record.
    pub last: Option<SeqNum>,
    /// The tag's trim point.
    pub trim: Option<SeqNum>,
}

/// The end of an import at one shard.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Finish {
    /// The color.
    pub color: Color,
    /// The number of the attempt, as in [`PhaseChange`].
    pub attempt: u64,
    /// The exclusive end of what this shard has imported.
    pub own_end: SeqNum,
    /// The exclusive end of the import over all of the color's shards. For a wide color it may be above `own_end`, and
    /// MUST be the same in every attempt.
    pub end: SeqNum,
    /// The color continues in this epoch or a later one. Its owner MUST already serve in such an epoch. In a move it
    /// MUST be above the epoch that the source's owner had once the source was closed, since a tail leaves no trace in
    /// an image.
    pub next: Epoch,
    /// The color's trim point.
    pub trim: Option<SeqNum>,
}

impl Finish {
    /// Whether the color continues in a later epoch than all of its numbers.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let is_below = |number: SeqNum| number.epoch() < self.next;
        self.own_end <= self.end && is_below(self.end) && self.trim.is_none_or(is_below)
    }
}

/// The part of a shard that an image covers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Scope {
    /// All colors of the shard.
    All,
    /// One color.
    Color(Color),
    /// Only the end of each color. No records are retained.
    Ends,
}

/// A step of a backup, restore or move, or of keeping [time](crate::ages), as an entry of the shard log. Each is safe to repeat.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Command {
    /// A color enters a phase. Only a leader writes [`Phase::Closing`], on the way to [`Phase::Closed`].
    Enter(PhaseChange),
    /// Sets the state of tags, regardless of their records. A tool may request it only for a color that is being
    /// imported. The leader also writes it to release tags.
    SetTags {
        /// The color.
        color: Color,
        /// The number of the attempt, as in [`PhaseChange`].
        attempt: u64,
        /// The tags' states, at most [`Command::MAX_TAGS`].
        tags: Vec<TagState>,
    },
    /// Ends an import, and opens the color.
    Finish(Finish),
    /// The leader writes no new assignments or notes until the snapshot with this id, or for [`HOLD_MICROS`]. Snapshots
    /// of shards that were all held at one moment are a consistent cut.
    Hold(u64),
    /// The member that received the request takes an image.
    Snapshot {
        /// Chosen at random by the client.
        id: u64,
        /// The part of the shard to cover.
        scope: Scope,
        /// If set, the snapshot is refused unless the shard is still held for it, and that hold was requested on
        /// the same connection and not repeated.
        is_held: bool,
    },
    /// The leader's clock. Only a leader writes it.
    Clock(ClockReading),
    /// Has no effect but the [`Command::Clock`] that precedes any command. Its sender chooses the number at random. A
    /// leader without a clock refuses it.
    ReadClock(u64),
    /// Raises the ages of records that exist. A leader without a clock refuses it.
    SetAges {
        /// The color.
        color: Color,
        /// At most [`Command::MAX_AGES`].
        ages: Vec<Age>,
    },
}

impl Command {
    /// The most tags of a [`Command::SetTags`], so that the command fits into a request.
    pub const MAX_TAGS: usize = 40;
    /// The most ages of a [`Command::SetAges`], for the same reason.
    pub const MAX_AGES: usize = 128;

    /// The phase change that the command causes, if any.
    #[must_use]
    pub fn phase_change(&self) -> Option<PhaseChange> {
        match *self {
            Self::Enter(change) => Some(change),
            Self::Finish(Finish { color, attempt, .. }) => Some(PhaseChange { color, attempt, phase: Phase::Open }),
            Self::SetTags { .. } | Self::Hold(_) | Self::Snapshot { .. } => None,
            Self::Clock(_) | Self::ReadClock(_) | Self::SetAges { .. } => None,
        }
    }

    /// The color whose phase or tags it changes.
    #[must_use]
    pub fn color(&self) -> Option<Color> {
        if let Self::SetTags { color, .. } = self { Some(*color) } else { Some(self.phase_change()?.color) }
    }
}

/// The numbers for an imported append. It is refused unless the color ends at `after` in its shard, so an import has no
/// unintended gap.
///
/// It travels as two conditions on the tail. In a color that is not being imported, such an append is void.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Placement {
    /// The exclusive end of the previous append; the minimum number for the first append.
    pub after: SeqNum,
    /// The append's first number.
    pub first: SeqNum,
}

/// A request to one member of a shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ShardRequest {
    /// The shard.
    pub shard: ShardId,
    /// The operation.
    pub ask: Ask,
}

/// The operation of a [`ShardRequest`]. A snapshot is visible only to the connection that requested it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Ask {
    /// Runs a command. Answered by `Noted`: `true` once it is committed, `false` if the leader refuses it.
    Command(Command),
    /// The next bytes of a snapshot's image. Answered by `Aux`, with none at the end.
    Image {
        /// The snapshot.
        id: u64,
        /// The number of bytes that the client already has.
        offset: u64,
    },
    /// Some of the records that the store has in `from..upto`, void and trimmed ones too. Answered by `Delivered`.
    Records {
        /// The snapshot.
        id: u64,
        /// The color.
        color: Color,
        /// The lower bound, inclusive.
        from: SeqNum,
        /// The upper bound, exclusive.
        upto: SeqNum,
    },
    /// Releases the snapshot with this id. Answered by `Noted`.
    Release(u64),
}

/// A shard's committed state at one entry, without records.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Image {
    /// The colors, in ascending order.
    pub colors: Vec<ColorImage>,
    /// The decisions that committed and are not forgotten yet.
    pub commits: Vec<Token>,
}

/// A color in an [`Image`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ColorImage {
    /// The color.
    pub color: Color,
    /// The color's phase at the shard.
    pub phase: Phase,
    /// The exclusive end of the color's numbers on this shard.
    pub end: SeqNum,
    /// The stable mark: every number below it is settled on all of the color's shards.
    pub stable: SeqNum,
    /// The color's trim point.
    pub trim: Option<SeqNum>,
    /// Of a narrow color: the exclusive end of each epoch that has numbers.
    pub epochs: Vec<SeqNum>,
    /// Numbers that name no record, ascending.
    pub holes: Vec<Range>,
    /// The tags' states, in ascending order.
    pub tags: Vec<TagState>,
    /// Records that wait for a decision, ascending.
    pub undecided: Vec<(Range, Token)>,
    /// The ages of its records when the image was taken.
    pub ages: Vec<Age>,
}
