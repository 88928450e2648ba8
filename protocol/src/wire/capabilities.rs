//! The parts of the protocol that each side names in its handshake.

/// A set of capabilities. Each is one bit of the hello's field `capabilities`, and keeps that bit for good.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Capabilities(u64);

impl Capabilities {
    /// Those that every program of 0.1.3 names, and no older one names in full. A peer without them is refused.
    pub const REQUIRED: Self = Self(0x0331_11df);
    /// The packed records of a large append can be compressed.
    pub const COMPRESSED_APPENDS: Self = Self(1 << 17);
    /// An operation can be larger than an auxiliary value.
    pub const LARGE_OPERATIONS: Self = Self(1 << 26);
    /// The request that creates a color with all its settings, and tells who has created it.
    pub const CREATE_COLOR: Self = Self(1 << 29);
    /// Those of this program.
    pub const ALL: Self = Self(
        Self::REQUIRED.0
            | Self::LARGE_OPERATIONS.0
            | Self::CREATE_COLOR.0
            | if cfg!(feature = "zstd") { Self::COMPRESSED_APPENDS.0 } else { 0 },
    );

    /// The capabilities among a peer's `bits` that this program has too.
    pub(super) fn from_bits(bits: u64) -> Self {
        Self(Self::ALL.0 & bits)
    }

    pub(super) fn bits(self) -> u64 {
        self.0
    }

    /// Whether the set has all of `needed`.
    #[must_use]
    #[inline]
    pub fn has(self, needed: Self) -> bool {
        self.0 & needed.0 == needed.0
    }
}
