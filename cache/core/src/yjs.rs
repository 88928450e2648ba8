//! Validates and merges Yjs updates in their first encoding (V1).
//!
//! Validation accepts everything that Yjs 13.6 produces and can apply. It refuses what would make Yjs throw, and what
//! announces more content than it has, since decoders allocate as much as an update announces. It sees one update at a
//! time, so it cannot tell whether the update makes sense in its document.
//!
//! Nothing here decodes a value: contents are checked and copied as bytes.

mod json;
mod merge;
mod orphans;
mod read;
mod resolve;
#[cfg(test)]
mod tests;

pub use self::merge::merge;
pub(crate) use self::orphans::{Parents, deletion, has_deletion, orphaned_ticks, orphans_content};
use self::read::{CONTENT_BITS, Id, Kind, Part, read_update};

/// How deep arrays and objects may nest within one value. Yjs recurses, and overflows the stack of V8 a little later.
pub const MAX_DEPTH: usize = 4096;

/// Whether `bytes` are exactly one valid update.
#[must_use]
pub fn is_update(bytes: &[u8]) -> bool {
    read_update(bytes, &mut |_| {}).is_some()
}

/// How many shared types an update creates, or `None` if it is invalid.
#[must_use]
pub fn shared_types(bytes: &[u8]) -> Option<usize> {
    measure(bytes).map(|measures| measures.shared_types)
}

/// The size and depth that a decoder must support to read an update.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Measures {
    /// How many shared types it creates. A document nests no deeper than the sum over its updates.
    pub shared_types: usize,
    /// The deepest nesting of arrays and objects within one value.
    pub depth: usize,
    /// The highest clock that it mentions.
    pub clock: u64,
}

/// Measures an update, or returns `None` if it is invalid.
#[must_use]
pub fn measure(bytes: &[u8]) -> Option<Measures> {
    read_update(bytes, &mut |_| {})
}

/// Calls `each` with the id of each client that has structs in a valid update, and the clock after its last one.
pub(crate) fn clock_ends(bytes: &[u8], each: &mut dyn FnMut(u64, u64)) {
    let mut last: Option<Id> = None;
    read_update(bytes, &mut |part| {
        if let Part::Struct(item, _) = part
            && let Some(previous) = last.replace(item.end())
            && previous.client != item.id.client
        {
            each(previous.client, previous.clock);
        }
    });
    if let Some(last) = last {
        each(last.client, last.clock);
    }
}

/// The content of an item, in the encoding of Yjs.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Content {
    /// The reference number of its kind in Yjs, such as 6 for a format attribute.
    pub kind: u8,
    /// The bytes that follow the item's header.
    pub bytes: Vec<u8>,
}

impl Content {
    /// A content of the kind with this reference number.
    #[must_use]
    pub fn new(kind: u8, bytes: Vec<u8>) -> Self {
        Self { kind, bytes }
    }
}

/// Copies an update, with other contents for some items. Returns `None` if the update is invalid.
///
/// `replace` gets the kind and the bytes of each item's [`Content`]. A replacement must span as many clock ticks.
#[must_use]
pub fn replace_contents(update: &[u8], mut replace: impl FnMut(u8, &[u8]) -> Option<Content>) -> Option<Vec<u8>> {
    let mut output = Vec::with_capacity(update.len());
    let mut copied = 0;
    read_update(update, &mut |part| {
        let Part::Struct(item, span) = part else { return };
        if item.kind == Kind::Collected {
            return;
        }
        let info = update[span.info];
        let Some(content) = replace(info & CONTENT_BITS, &update[span.content..span.end]) else { return };
        output.extend_from_slice(&update[copied..span.info]);
        output.push(info & !CONTENT_BITS | content.kind);
        output.extend_from_slice(&update[span.info + 1..span.content]);
        output.extend_from_slice(&content.bytes);
        copied = span.end;
    })?;
    output.extend_from_slice(&update[copied..]);
    Some(output)
}
