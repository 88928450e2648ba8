//! A model of a Yjs text, without order: a set of characters, each identified by a client id and a clock. Updates use
//! Yjs's encoding.

use std::collections::BTreeSet;

use flexlog_cache_core::{Blob, Scope, frame};

use crate::commits::CommitSet;

/// The bytes after a character's id: the string "x" in the root type "t".
const CONTENT: [u8; 6] = [4, 1, 1, b't', 1, b'x'];
const CHARACTER_BYTES: usize = 5 + CONTENT.len();

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Character {
    pub(crate) client: u16,
    pub(crate) clock: u16,
}

/// The author of a document's edits.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Author {
    pub(crate) next: Character,
    /// The commit of its last character. Yjs shows none of a client's characters before the earlier ones.
    pub(crate) last: CommitSet,
}

/// A live document.
pub(crate) struct Document {
    pub(crate) hold: Scope,
    pub(crate) author: Author,
    pub(crate) characters: BTreeSet<Character>,
}

/// A variable-length integer, always in two bytes.
fn number(number: u16) -> [u8; 2] {
    [number as u8 | 0x80, (number >> 7) as u8]
}

pub(crate) fn update(characters: &[Character]) -> Blob {
    let mut bytes = number(characters.len() as u16).to_vec();
    for character in characters {
        bytes.extend([&[1][..], &number(character.client), &number(character.clock), &CONTENT].concat());
    }
    bytes.push(0);
    Blob(bytes.into())
}

/// An update with one character and a binary value of another client, which makes it longer than a record of the log.
/// The model ignores that value, and a merge drops it.
pub(crate) fn large_update(character: Character) -> Blob {
    const PADDING_BYTES: usize = 1_100_000;
    let small = update(&[character]);
    let padding = [&[1, 0, 0, 3, 1, 1, b't'][..], &frame::encode(&PADDING_BYTES), &vec![0; PADDING_BYTES]].concat();
    Blob([&number(2)[..], &small.0[2..2 + CHARACTER_BYTES], &padding, &[0]].concat().into())
}

pub(crate) fn characters(update: &Blob) -> impl Iterator<Item = Character> {
    let number = |low: u8, high: u8| u16::from(low & 0x7f) | u16::from(high) << 7;
    let characters = update
        .0
        .get(2..)
        .unwrap_or_default()
        .as_chunks::<CHARACTER_BYTES>()
        .0
        .iter()
        .take_while(|bytes| bytes.ends_with(&CONTENT));
    characters.map(move |bytes| Character { client: number(bytes[1], bytes[2]), clock: number(bytes[3], bytes[4]) })
}

pub(crate) fn merge(updates: &[Blob]) -> Blob {
    update(&updates.iter().flat_map(characters).collect::<Vec<_>>())
}
