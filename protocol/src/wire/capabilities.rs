//! The optional parts of the protocol, on which two sides agree in their handshake.

/// A set of capabilities. Each is one bit of the hello's field `capabilities`, and keeps that bit for good.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Capabilities(u64);

impl Capabilities {
    /// Those of a peer that names none.
    pub const NONE: Self = Self(0);
    /// The fast path's offers and notices have their own messages.
    pub const FAST_PATH_MESSAGES: Self = Self(1 << 0);
    /// Answers that report a failure have a code.
    pub const FAILURE_CODES: Self = Self(1 << 1);
    /// A replica finds records by their times.
    pub const SEEK_TIME: Self = Self(1 << 2);
    /// A learner can get its donor's SSD files in file order.
    pub const REFILL: Self = Self(1 << 3);
    /// A member can include the times of records in its digests.
    pub const COMPARE_TIMES: Self = Self(1 << 4);
    /// A learner asks for its donor's state chunk by chunk.
    pub const PACED_STATE: Self = Self(1 << 7);
    /// A peer names the append that precedes a pulled one.
    pub const PULL_ORDER: Self = Self(1 << 8);
    /// A tag's slot can be released while its records stay.
    pub const TAG_RELEASE: Self = Self(1 << 6);
    /// The records of a large append can be one field.
    pub const PACKED_APPENDS: Self = Self(1 << 16);
    /// That field can be compressed.
    pub const COMPRESSED_APPENDS: Self = Self(1 << 17);
    /// A delivery carries its records in their stored form.
    pub const BLOCKS: Self = Self(1 << 12);
    /// Records can be removed from within a color.
    pub const REMOVAL: Self = Self(1 << 20);
    /// A read of a snapshot is told which records are lost.
    pub const LOST_RECORDS: Self = Self(1 << 21);
    /// A member keeps the state of each Kafka producer in a tag slot.
    pub const PRODUCER_STATES: Self = Self(1 << 24);
    /// A member tells up to where Kafka's transactions have ended.
    pub const TRANSACTIONS: Self = Self(1 << 25);
    /// Those of this program.
    pub const ALL: Self = Self(
        Self::FAST_PATH_MESSAGES.0
            | Self::FAILURE_CODES.0
            | Self::SEEK_TIME.0
            | Self::BLOCKS.0
            | Self::REFILL.0
            | Self::PACKED_APPENDS.0
            | if cfg!(feature = "zstd") { Self::COMPRESSED_APPENDS.0 } else { 0 }
            | Self::COMPARE_TIMES.0
            | Self::TAG_RELEASE.0
            | Self::REMOVAL.0
            | Self::PRODUCER_STATES.0
            | Self::TRANSACTIONS.0
            | Self::LOST_RECORDS.0
            | Self::PULL_ORDER.0
            | Self::PACED_STATE.0,
    );

    /// The capabilities among a peer's `bits` that this program has too.
    #[must_use]
    pub fn from_bits(bits: u64) -> Self {
        Self::ALL.common(Self(bits))
    }

    pub(super) fn bits(self) -> u64 {
        self.0
    }

    /// The capabilities that are in both sets.
    #[must_use]
    pub fn common(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    /// Whether the set has all of `needed`.
    #[must_use]
    #[inline]
    pub fn has(self, needed: Self) -> bool {
        self.0 & needed.0 == needed.0
    }
}
