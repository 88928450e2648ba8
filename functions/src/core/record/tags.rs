//! The tags of an application's color. The first byte is the kind.

use flexlog_protocol::Tag;

use super::{Id, hash};

fn tag(kind: u8, rest: &[u8]) -> Tag {
    let mut bytes = vec![kind];
    bytes.extend_from_slice(rest);
    Tag::new(bytes).unwrap_or_else(|_| unreachable!("these tags have at most 17 bytes"))
}

/// A call's journal.
pub(crate) fn journal(id: Id) -> Tag {
    tag(b's', &id.0.to_be_bytes())
}

/// The writes of one key.
pub(crate) fn object(table: &str, key: &str) -> Tag {
    tag(b'k', &hash(&[table, key]).to_be_bytes())
}

/// The writes of a table. Other tables may share the tag.
pub(crate) fn table(name: &str) -> Tag {
    tag(b't', &(hash(&[name]) as u64).to_be_bytes())
}

/// The records that every worker follows.
pub(crate) fn index() -> Tag {
    tag(b'i', &[])
}

/// Changes of modes.
pub(crate) fn modes() -> Tag {
    tag(b'm', &[])
}

/// Changes of the settings or cursors that share a stripe.
pub(crate) fn stripe(stripe: u16) -> Tag {
    tag(b'c', &stripe.to_be_bytes())
}

/// Whether a tag is never forgotten, because a late append on its condition must still fail.
pub(crate) fn is_permanent(tag: &Tag) -> bool {
    matches!(tag.as_bytes().first(), Some(b'm' | b'c'))
}

/// Whether a tag has a form of which every record of an application has one.
pub(crate) fn is_own(tag: &Tag) -> bool {
    let bytes = tag.as_bytes();
    matches!((bytes.first(), bytes.len()), (Some(b's' | b'k'), 17) | (Some(b't'), 9) | (Some(b'i' | b'm'), 1))
}
