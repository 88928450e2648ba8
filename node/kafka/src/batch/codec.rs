//! Chooses the codec of a fetched batch, so that a consumer needs an optional one only for records sent with it.
//!
//! The log stores records and not batches. So some records of a compressed append get a *note*, which is the header
//! `kafka.producer` with the value `CODEC BEFORE AFTER`: that many records on each side were sent with the same codec.

use flexlog_client::Record;

use super::compression::Compression;
use crate::config::CODECS;
use crate::record::PRODUCER;

/// The bytes between two notes. A fetch may begin and end within an append.
pub(super) const NOTE_EVERY_BYTES: usize = 16 << 10;
/// An upper bound of what a note adds to a record.
const NOTE_BYTES: usize = 48;

/// How a topic's fetches are compressed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Codec {
    Fixed(Option<Compression>),
    /// `compresses_all`: the topic may have records that were sent compressed to a release that wrote no notes.
    AsSent {
        compresses_all: bool,
        allows_zstd: bool,
    },
}

impl Codec {
    /// For a version of `Fetch` from before zstd.
    pub fn without_zstd(self) -> Self {
        match self {
            Self::Fixed(compression) => Self::Fixed(compression.filter(|it| *it != Compression::Zstd)),
            Self::AsSent { compresses_all, .. } => Self::AsSent { compresses_all, allows_zstd: false },
        }
    }

    /// Mixed records get gzip, which every client has.
    pub(super) fn choose(self, sent: &Sent) -> Option<Compression> {
        match (self, sent.compression) {
            (Self::Fixed(compression), _) => compression,
            (Self::AsSent { compresses_all: false, .. }, None) => None,
            (Self::AsSent { allows_zstd: false, .. }, Some(Compression::Zstd)) => Some(Compression::Gzip),
            (_, Some(compression)) if !sent.is_mixed && sent.first_unknown.is_none() => Some(compression),
            _ => Some(Compression::Gzip),
        }
    }
}

/// An upper bound of what notes add to an append of this size.
pub(crate) fn notes_len(bytes: usize) -> usize {
    (bytes / NOTE_EVERY_BYTES + 2) * NOTE_BYTES
}

/// Adds notes to the records of one append. A record that would exceed `max_record_bytes` gets none.
pub(crate) fn add_notes(records: &mut [Record], compression: Compression, max_record_bytes: usize) {
    let (name, count) = (CODECS[compression as usize], records.len());
    let mut bytes = 0;
    for (before, record) in records.iter_mut().enumerate() {
        let after = count - 1 - before;
        bytes += record.read_len();
        if before > 0 && after > 0 && bytes < NOTE_EVERY_BYTES {
            continue;
        }
        let note = format!("{name} {before} {after}");
        if let Ok(noted) = record.clone().with_headers(record.headers().chain([(PRODUCER, Some(note.as_bytes()))]))
            && noted.read_len() <= max_record_bytes
        {
            *record = noted;
            bytes = 0;
        }
    }
}

fn parse(note: &[u8]) -> Option<(Compression, u32, u32)> {
    let mut fields = str::from_utf8(note).ok()?.split(' ');
    let name = fields.next()?;
    let compression = Compression::of(CODECS.iter().position(|codec| *codec == name)? as i16).ok()??;
    Some((compression, fields.next()?.parse().ok()?, fields.next()?.parse().ok()?))
}

/// What the notes among some records say about them all.
#[derive(Default)]
pub(super) struct Sent {
    compression: Option<Compression>,
    is_mixed: bool,
    /// The offset after the last note's append, and the first record from there on.
    known_end: i64,
    first_unknown: Option<i64>,
}

impl Sent {
    /// Takes the next record, with the first of its headers `kafka.producer`.
    #[inline]
    pub fn add(&mut self, offset: i64, header: Option<&[u8]>) {
        if let Some((compression, before, after)) = header.and_then(parse) {
            self.is_mixed |= self.compression.replace(compression).is_some_and(|other| other != compression);
            self.is_mixed |= self.first_unknown.take().is_some_and(|first| first < offset - i64::from(before));
            self.known_end = offset + i64::from(after) + 1;
        } else if offset >= self.known_end {
            self.first_unknown.get_or_insert(offset);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Compression::{Gzip, Snappy, Zstd};
    use super::*;

    #[test]
    fn an_optional_codec_is_used_only_if_all_records_were_sent_with_it() {
        let mut log = Vec::new();
        for compression in [None, Some(Zstd), Some(Zstd), Some(Snappy), None, Some(Snappy)] {
            let mut records = vec![Record::new(vec![0; NOTE_EVERY_BYTES / 3 + 1]).unwrap(); 8];
            let plain = 8 * records[0].encoded_len();
            if let Some(compression) = compression {
                add_notes(&mut records, compression, usize::MAX);
            }
            assert!(records.iter().map(Record::encoded_len).sum::<usize>() <= plain + notes_len(plain));
            log.extend(records.into_iter().map(|record| (record, compression)));
        }
        assert_eq!(log[11].0.header(PRODUCER), Some(&b"zstd 3 4"[..]));
        let codec = Codec::AsSent { compresses_all: false, allows_zstd: true };
        // A longer step stands for compaction.
        for (first, step) in (0..log.len()).flat_map(|first| [1, 2, 5].map(|step| (first, step))) {
            let (mut sent, mut expected) = (Sent::default(), log[first].1);
            for offset in (first..log.len()).step_by(step) {
                sent.add(offset as i64, log[offset].0.header(PRODUCER));
                if log[offset].1 != expected {
                    expected = Some(Gzip);
                }
                let chosen = codec.choose(&sent);
                let may_lack_notes = step > 1 || offset - first < 2;
                assert!(
                    chosen == expected || may_lack_notes && matches!(chosen, None | Some(Gzip)),
                    "{first} {offset}"
                );
                assert_ne!(codec.without_zstd().choose(&sent), Some(Zstd));
            }
        }
    }
}
