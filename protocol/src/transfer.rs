//! Getting a color out of a shard and into one, with its numbers: what backups, restores and moves are made of.
//!
//! A [`Command`] is an entry of the shard log that an operator's tool asks for. The leader judges it, and members apply what it
//! writes. A *snapshot* is a member's [`Image`] as of one such entry; the member keeps the records of an image until it is released.
//!
//! ```text
//!        Enter(Importing)            Finish            Enter(Closed)          no staged append is left
//! (new) ─────────────────▶ Importing ──────▶ Open ─────────────────▶ Closing ─────────────────────────▶ Closed
//!                                             ▲──────────────── Enter(Open) ────────────────────────────────┘
//!                                                           from any phase but Open, by Enter(Dropped):  Dropped
//! ```

use bytes::Bytes;

use crate::conditions::{Extended, Guard};
use crate::ids::{Color, Epoch, SeqNum, ShardId, Token};
use crate::peer::Range;
use crate::record::{Condition, Tag};

/// The version of the protocol that has all this.
pub const WIRE_VERSION: u32 = 7;
/// The version of a store that has had a command.
pub const STORE_VERSION: u32 = 8;
/// The longest that a shard numbers nothing for a [`Command::Hold`], in microseconds.
pub const HOLD_MICROS: u64 = 250_000;
/// A snapshot that is not read from for so long is released, in microseconds.
pub const SNAPSHOT_IDLE_MICROS: u64 = 300_000_000;

/// What a shard does with a color. One that it was told nothing of is open.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum Phase {
    /// It takes appends with a [`Placement`] alone, and its owner hears nothing of it.
    Importing,
    /// As any color.
    #[default]
    Open,
    /// New appends, trims and reads of its tail wait. What is staged still gets its numbers, since it may have been called durable.
    Closing,
    /// As `Closing`, and nothing of it changes any more.
    Closed,
    /// It is elsewhere now, or deleted: its records and tags are gone, and every request is refused for good.
    /// The trim that frees its room is the next entry, and a failover can lose that one alone: a repeated command writes it again.
    Dropped,
}

/// A color's phase.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct PhaseChange {
    /// The color.
    pub color: Color,
    /// Counts the attempts to move it. Commands of an earlier one are refused. It MUST go on rising from one move to
    /// the next, and from an import to a later move of that color.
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

/// What a shard knows of a tag.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct TagState {
    /// The tag.
    pub tag: Tag,
    /// The number of its last record.
    pub last: Option<SeqNum>,
    /// Up to here its records are gone under it.
    pub trim: Option<SeqNum>,
}

/// The end of an import at one shard.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Finish {
    /// The color.
    pub color: Color,
    /// As in [`PhaseChange`].
    pub attempt: u64,
    /// The exclusive end of what this shard has imported.
    pub own_end: SeqNum,
    /// The same over all of the color's shards. For a wide color it may be higher, and MUST be the same in every attempt.
    pub end: SeqNum,
    /// The color goes on in this epoch or a later one. Its owner MUST serve in such an epoch already. In a move it
    /// MUST be above the epoch that the source's owner had once the source was closed: a tail leaves no trace in an image.
    pub next: Epoch,
    /// Its trim point.
    pub trim: Option<SeqNum>,
}

/// What an image is of.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Scope {
    /// All colors of the shard.
    All,
    /// One color.
    Color(Color),
    /// How far each color has come, and nothing else. No records are kept for it.
    Ends,
}

/// A step of a backup, restore or move, as an entry of the shard log. Each is safe to repeat.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Command {
    /// A color enters a phase. Only a leader writes [`Phase::Closing`], on the way to [`Phase::Closed`].
    Enter(PhaseChange),
    /// Tags of a color that is being imported are so, whatever its records say.
    SetTags {
        /// The color.
        color: Color,
        /// As in [`PhaseChange`].
        attempt: u64,
        /// At most [`Command::MAX_TAGS`].
        tags: Vec<TagState>,
    },
    /// An imported color is open.
    Finish(Finish),
    /// The leader numbers and notes nothing new until the snapshot of this id, or for [`HOLD_MICROS`]. Snapshots of shards that
    /// were all held at one moment are a consistent cut.
    Hold(u64),
    /// The member that was asked for this takes an image.
    Snapshot {
        /// Drawn by the client.
        id: u64,
        /// Of what.
        scope: Scope,
        /// It is refused unless the shard is still held for it, and that hold was not repeated.
        is_held: bool,
    },
}

impl Command {
    /// The most tags of a [`Command::SetTags`]: so many fit into a request.
    pub const MAX_TAGS: usize = 40;

    /// The phase that it leaves a color in.
    #[must_use]
    pub fn phase_change(&self) -> Option<PhaseChange> {
        match *self {
            Self::Enter(change) => Some(change),
            Self::Finish(Finish { color, attempt, .. }) => Some(PhaseChange { color, attempt, phase: Phase::Open }),
            Self::SetTags { .. } | Self::Hold(_) | Self::Snapshot { .. } => None,
        }
    }
}

/// The numbers that an imported append is to get. It is refused unless the color ends at `after` in its shard, so an import has no
/// gap that was not meant.
///
/// It travels as two conditions on the tail. In a color that is not being imported, such an append is void.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Placement {
    /// The exclusive end of the append before it; the least number for the first.
    pub after: SeqNum,
    /// Its first number.
    pub first: SeqNum,
}

impl Placement {
    /// The guard that carries it.
    #[must_use]
    pub fn to_guard(self) -> Guard {
        Guard::Extended(Extended::All(vec![Condition::Tail(self.after), Condition::Tail(self.first)]))
    }

    /// The one that a guard carries, if it does.
    #[must_use]
    pub fn of(guard: &Guard) -> Option<Self> {
        let [Condition::Tail(after), Condition::Tail(first)] = *guard.conditions() else { return None };
        Some(Self { after, first })
    }
}

/// A request to one member of a shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ShardRequest {
    /// The shard.
    pub shard: ShardId,
    /// What for.
    pub ask: Ask,
}

/// What a [`ShardRequest`] is for. A snapshot is known only to the connection that asked for it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Ask {
    /// Answered by `Noted`: `true` once it is committed, `false` if the leader refuses it.
    Command(Command),
    /// The next bytes of a snapshot's image. Answered by `Aux`, with none at the end.
    Image {
        /// The snapshot.
        id: u64,
        /// How many the client has.
        offset: u64,
    },
    /// Some of the records that the store has in `from..upto`, void and trimmed ones too. Answered by `Delivered`.
    Records {
        /// The snapshot.
        id: u64,
        /// The color.
        color: Color,
        /// Inclusive.
        from: SeqNum,
        /// Exclusive.
        upto: SeqNum,
    },
    /// The snapshot of this id is not needed any more. Answered by `Noted`.
    Release(u64),
}

/// What a shard had committed at one entry, records aside.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Image {
    /// Ascending.
    pub colors: Vec<ColorImage>,
    /// The decisions that were commits, and are not forgotten.
    pub commits: Vec<Token>,
}

/// A color in an [`Image`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ColorImage {
    /// The color.
    pub color: Color,
    /// What the shard does with it.
    pub phase: Phase,
    /// No number of this shard is at or above this one.
    pub end: SeqNum,
    /// Everything below is settled on all of its shards.
    pub stable: SeqNum,
    /// Its trim point.
    pub trim: Option<SeqNum>,
    /// Of a narrow color: the exclusive end of each epoch that has numbers.
    pub epochs: Vec<SeqNum>,
    /// Numbers that name no record, ascending.
    pub holes: Vec<Range>,
    /// Ascending.
    pub tags: Vec<TagState>,
    /// Records that wait for a decision, ascending.
    pub undecided: Vec<(Range, Token)>,
}

/// Asks any node where a color is by now. Answered by `Color`: of the color itself, or of the one that it was moved to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Locate {
    /// The id that the client knows.
    pub color: Color,
}

/// A request of the program `flexlog` to any node, about the cluster as a whole. It is JSON, and so is the `Aux` that answers it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Operation(pub Bytes);
