//! Encodes a snapshot's [`Image`] while it is read, so that no step takes time in proportion to its tags.
//!
//! ```text
//! color   0x0a, length | its fields other than tags | each tag, ascending
//! tag     0x3a, length | 0x0a, length, tag | 0x11, last number (if any) | 0x19, trim point (if any)
//! ```

use std::collections::VecDeque;

use bytes::{Buf, Bytes};
use flexlog_protocol::SeqNum;
use flexlog_protocol::transfer::{ColorImage, Image};
use prost::encoding::encode_varint;

use crate::tags::ColorTags;

/// The approximate number of bytes in one answer.
const CHUNK_BYTES: usize = 512 << 10;
/// The encoded bytes before a tag, and of each of its numbers.
const TAG_HEAD: usize = 4;
const NUMBER: usize = 9;

/// An image that is read once, in order. The latest chunk can be read again.
#[derive(Debug, Default)]
pub(super) struct ImageReader {
    /// Encoded bytes, each with the tags that follow them.
    parts: VecDeque<(Bytes, ColorTags)>,
    /// The next tag of the first part.
    tag: Vec<u8>,
    chunk: Bytes,
    chunk_offset: u64,
}

impl ImageReader {
    /// `image` has no tags; `tags_of` supplies them.
    pub(super) fn new(prefix: Bytes, mut image: Image, tags_of: impl Fn(&ColorImage) -> ColorTags) -> Self {
        let mut parts = VecDeque::from([(prefix, ColorTags::default())]);
        for color in std::mem::take(&mut image.colors) {
            let tags = tags_of(&color);
            let fields = color.to_vec();
            let len = fields.len() + tags.distinct_bytes(TAG_HEAD) + NUMBER * (tags.lasts.len() + tags.trims.len());
            let mut head = vec![0x0a];
            encode_varint(len as u64, &mut head);
            head.extend(fields);
            parts.push_back((head.into(), tags));
        }
        parts.push_back((image.to_bytes(), ColorTags::default()));
        Self { parts, ..Self::default() }
    }

    /// Some bytes from `offset` on, or none beyond those read so far. `None` if they have been discarded.
    pub(super) fn read(&mut self, offset: u64) -> Option<Bytes> {
        if offset == self.chunk_offset + self.chunk.len() as u64 && !self.parts.is_empty() {
            self.chunk = self.next_chunk().into();
            self.chunk_offset = offset;
        }
        let skipped = offset.checked_sub(self.chunk_offset)?.min(self.chunk.len() as u64);
        Some(self.chunk.slice(skipped as usize..))
    }

    fn next_chunk(&mut self) -> Vec<u8> {
        let mut chunk = Vec::new();
        while chunk.len() < CHUNK_BYTES
            && let Some((head, tags)) = self.parts.front_mut()
        {
            let len = head.len().min(CHUNK_BYTES - chunk.len());
            chunk.extend_from_slice(&head[..len]);
            head.advance(len);
            if !head.is_empty() {
                break;
            }
            let next = put_tags(tags, &self.tag, &mut chunk);
            if next.is_none() {
                self.parts.pop_front();
            }
            self.tag = next.unwrap_or_default();
        }
        chunk
    }
}

/// Fills a chunk with the tags from `from` on, and frees them. Returns the next tag.
fn put_tags(tags: &mut ColorTags, from: &[u8], chunk: &mut Vec<u8>) -> Option<Vec<u8>> {
    let mut scans = [&tags.lasts, &tags.trims].map(|table| table.scan(from, SeqNum::MAX).peekable());
    let mut counts = [0; 2];
    let next = loop {
        let tag = scans.iter_mut().filter_map(|scan| Some(scan.peek()?.0)).min()?;
        if chunk.len() >= CHUNK_BYTES {
            break tag.to_vec();
        }
        let start = chunk.len();
        chunk.extend_from_slice(&[0x3a, 0, 0x0a, tag.len() as u8]);
        chunk.extend_from_slice(tag);
        for (nth, key) in [0x11, 0x19].into_iter().enumerate() {
            if let Some((_, number)) = scans[nth].next_if(|(other, _)| *other == tag) {
                chunk.push(key);
                chunk.extend_from_slice(&number.to_raw().to_le_bytes());
                counts[nth] += 1;
            }
        }
        chunk[start + 1] = (chunk.len() - start - 2) as u8;
    };
    tags.lasts.drop_first(counts[0]);
    tags.trims.drop_first(counts[1]);
    Some(next)
}

#[cfg(test)]
mod tests {
    use flexlog_protocol::transfer::TagState;
    use flexlog_protocol::{Color, Tag, Token};

    use super::*;
    use crate::tags::{Tags, VISITED};

    #[test]
    fn an_image_is_encoded_in_bounded_steps() {
        for count in [5000, 50_000] {
            let state = |at: u64| TagState {
                tag: Tag::new(format!("{at:060}")).unwrap(),
                last: (at % 3 != 1).then_some(SeqNum::from_raw(at)),
                trim: (at % 3 != 2).then_some(SeqNum::from_raw(at / 2)),
            };
            let states = (0..count).map(state);
            let lasts = states.clone().filter_map(|it| Some((Color(1), it.tag, it.last?)));
            let tags = Tags::restore(lasts, states.clone().filter_map(|it| Some((Color(1), it.tag, it.trim?))));
            let color = ColorImage { epochs: vec![SeqNum::MAX; 1000], ..ColorImage::default() };
            let mut image = Image { colors: vec![color; 2], commits: vec![Token::default()] };
            VISITED.set(0);
            let mut reader =
                ImageReader::new(Bytes::new(), image.clone(), |_| tags.committed().colors[&Color(1)].clone());
            let mut bytes = Vec::new();
            while let Some(chunk) = reader.read(bytes.len() as u64).filter(|chunk| !chunk.is_empty()) {
                assert!(VISITED.replace(0) < 15_000);
                assert_eq!(reader.read(u64::MAX), Some(Bytes::new()));
                assert_eq!(reader.read(bytes.len() as u64).as_ref(), Some(&chunk));
                bytes.extend_from_slice(&chunk);
            }
            for color in &mut image.colors {
                color.tags = states.clone().collect();
            }
            assert_eq!((Image::from_bytes(bytes.into()).unwrap(), reader.read(0)), (image, None));
        }
    }
}
