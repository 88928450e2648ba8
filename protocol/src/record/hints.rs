//! What a sender knows about an append besides its content. None of it is stored, and a peer may ignore it.

use std::sync::Arc;

use bytes::Bytes;

/// The leading records of an append, compressed for the wire.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Compressed {
    pub(crate) count: usize,
    pub(crate) field: Bytes,
}

impl Compressed {
    /// Its size.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.field.len()
    }
}

/// How to send and admit an append.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct AppendHints {
    /// Unless it is 0, rate limits admit all appends with this id once they have admitted one.
    pub batch: u64,
    /// Sent in place of the records that it was made from, which must not have changed since.
    pub compressed: Option<Compressed>,
}

impl AppendHints {
    /// The form in which appends have them: `None` if there are none.
    #[must_use]
    #[inline]
    pub fn shared(self) -> Option<Arc<Self>> {
        (self.batch != 0 || self.compressed.is_some()).then(|| Arc::new(self))
    }
}
