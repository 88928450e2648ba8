//! Encodes a snapshot's [`Image`] while it is read, so that no step takes time in proportion to its colors or tags.
//!
//! ```text
//! color   0x0a, length | its fields other than tags | each tag, ascending
//! tag     0x3a, length | 0x0a, length, tag | 0x11, last number (if any) | 0x19, trim point (if any)
//! ```

use std::collections::BTreeMap;
use std::fmt;
use std::iter::Peekable;

use bytes::{Buf, Bytes};
use flexlog_protocol::holes::PackedHoles;
use flexlog_protocol::peer::Range;
use flexlog_protocol::transfer::{ColorImage, Image, Scope};
use flexlog_protocol::{Color, SeqNum, Token};
use prost::encoding::encode_varint;

use crate::state::State;
use crate::tags::Committed;

/// The approximate number of bytes in one answer.
const IMAGE_CHUNK_BYTES: usize = 128 << 10;
/// The encoded bytes before a tag, and of each of its numbers.
const TAG_HEAD: usize = 4;
const NUMBER: usize = 9;

type Sorted = Peekable<Box<dyn Iterator<Item = (Vec<u8>, SeqNum)> + Send + Sync>>;

/// The tags of one color that are not encoded yet: their last numbers, and their trim points.
struct ColorTags {
    sorted: [Sorted; 2],
    /// The length of the encoding of all.
    len: usize,
}

impl ColorTags {
    fn of(color: Color, tags: &Committed) -> Option<Self> {
        let (lasts, trims) = (tags.totals(color).lasts, tags.trims(color));
        let trim_bytes = trims.map_or(0, |it| it.size.with(TAG_HEAD + NUMBER) - it.with_last.with(TAG_HEAD));
        let len = Some(lasts.with(TAG_HEAD + NUMBER) + trim_bytes).filter(|len| *len > 0)?;
        let points = trims.map(|trims| trims.ascending(SeqNum::MAX)).into_iter().flatten();
        let sorted: [Box<dyn Iterator<Item = _> + Send + Sync>; 2] =
            [Box::new(tags.lasts(color, &[], SeqNum::MAX)), Box::new(points)];
        Some(Self { sorted: sorted.map(Iterator::peekable), len })
    }

    /// Fills a chunk. Returns whether no tag is left.
    fn put(&mut self, chunk: &mut Vec<u8>) -> bool {
        while let Some(tag) = self.sorted.iter_mut().filter_map(|tags| Some(&tags.peek()?.0)).min().cloned() {
            if chunk.len() >= IMAGE_CHUNK_BYTES {
                return false;
            }
            let start = chunk.len();
            chunk.extend_from_slice(&[0x3a, 0, 0x0a, tag.len() as u8]);
            chunk.extend_from_slice(&tag);
            for (tags, key) in self.sorted.iter_mut().zip([0x11, 0x19]) {
                if let Some((_, number)) = tags.next_if(|(other, _)| *other == tag) {
                    chunk.push(key);
                    chunk.extend_from_slice(&number.to_raw().to_le_bytes());
                }
            }
            chunk[start + 1] = (chunk.len() - start - 2) as u8;
        }
        true
    }
}

/// Encoded bytes, and the tags that follow them.
type Part = (Bytes, Option<ColorTags>);

/// An image that is read once, in order. The latest chunk can be read again.
pub(super) struct ImageReader {
    parts: Peekable<Box<dyn Iterator<Item = Part> + Send + Sync>>,
    chunk: Bytes,
    chunk_offset: u64,
}

impl fmt::Debug for ImageReader {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("ImageReader").field("chunk_offset", &self.chunk_offset).finish_non_exhaustive()
    }
}

impl ImageReader {
    /// The image of `scope` as of the commit.
    pub(super) fn of(state: &State, scope: Scope) -> Self {
        let (phases, tags) = (state.phases.freeze(), state.tags.committed().clone());
        let only = if let Scope::Color(color) = scope { Some(color) } else { None };
        let colors = state.colors.states().iter_from(only.unwrap_or_default());
        let colors = colors.take_while(move |(color, _)| only.is_none_or(|only| only == *color));
        let mut undecided = BTreeMap::<_, Vec<_>>::new();
        for (color, first, count, decision) in state.undecided.list() {
            undecided.entry(color).or_default().push((Range { first, count }, decision));
        }
        let images = colors.map(move |(color, known)| {
            let mut image = ColorImage {
                color,
                phase: phases.committed(color),
                end: known.end().map_or(SeqNum::MIN, |(end, _)| end),
                stable: known.stable(),
                trim: known.trim_point(),
                ..ColorImage::default()
            };
            if scope != Scope::Ends {
                let spans = known.narrow().into_iter().flat_map(|narrow| &narrow.spans);
                image.epochs = spans.map(|span| SeqNum::new(span.epoch, span.end)).collect();
                image.holes = known.settled().listed_holes().collect();
                image.undecided = undecided.remove(&color).unwrap_or_default();
            }
            (image, if scope == Scope::Ends { None } else { ColorTags::of(color, &tags) })
        });
        let commits = state.decisions.list().filter(|(_, commit)| *commit && scope != Scope::Ends);
        let packed = match scope {
            Scope::All => state.colors.packed(..),
            Scope::Color(color) => state.colors.packed(color..=color),
            Scope::Ends => PackedHoles::default(),
        };
        Self::new(packed.image_prefix().into(), images, commits.map(|(decision, _)| decision).collect())
    }

    /// The images of `colors` have no tags.
    fn new(
        prefix: Bytes,
        colors: impl Iterator<Item = (ColorImage, Option<ColorTags>)> + Send + Sync + 'static,
        commits: Vec<Token>,
    ) -> Self {
        let colors = colors.map(|(color, tags)| {
            let fields = color.to_vec();
            let len = fields.len() + tags.as_ref().map_or(0, |tags| tags.len);
            let mut head = vec![0x0a];
            encode_varint(len as u64, &mut head);
            head.extend(fields);
            (head.into(), tags)
        });
        let without_tags = |bytes| std::iter::once((bytes, None));
        let suffix = Image { colors: Vec::new(), commits }.to_bytes();
        let parts: Box<dyn Iterator<Item = Part> + Send + Sync> =
            Box::new(without_tags(prefix).chain(colors).chain(without_tags(suffix)));
        Self { parts: parts.peekable(), chunk: Bytes::new(), chunk_offset: 0 }
    }

    /// Some bytes from `offset` on, or none beyond those read so far. `None` if they have been discarded.
    pub(super) fn read(&mut self, offset: u64) -> Option<Bytes> {
        if offset == self.chunk_offset + self.chunk.len() as u64 && self.parts.peek().is_some() {
            self.chunk = self.next_chunk().into();
            self.chunk_offset = offset;
        }
        let skipped = offset.checked_sub(self.chunk_offset)?.min(self.chunk.len() as u64);
        Some(self.chunk.slice(skipped as usize..))
    }

    fn next_chunk(&mut self) -> Vec<u8> {
        let mut chunk = Vec::new();
        while chunk.len() < IMAGE_CHUNK_BYTES
            && let Some((head, tags)) = self.parts.peek_mut()
        {
            let len = head.len().min(IMAGE_CHUNK_BYTES - chunk.len());
            chunk.extend_from_slice(&head[..len]);
            head.advance(len);
            if !head.is_empty() {
                break;
            }
            if tags.as_mut().is_none_or(|tags| tags.put(&mut chunk)) {
                self.parts.next();
            }
        }
        chunk
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    use flexlog_protocol::Tag;
    use flexlog_protocol::probes::take_visits;
    use flexlog_protocol::transfer::TagState;

    use super::*;
    use crate::tags::Tags;

    #[test]
    fn a_step_encodes_only_the_colors_of_its_chunk() {
        let encoded = Arc::new(AtomicU64::new(0));
        let counter = Arc::clone(&encoded);
        let colors = (0..300_000).map(move |nth| {
            counter.fetch_add(1, Ordering::Relaxed);
            (ColorImage { color: Color(nth), end: SeqNum::MAX, ..ColorImage::default() }, None)
        });
        let (mut reader, mut bytes) = (ImageReader::new(Bytes::new(), colors, Vec::new()), Vec::new());
        while let Some(chunk) = reader.read(bytes.len() as u64).filter(|chunk| !chunk.is_empty()) {
            assert!(encoded.swap(0, Ordering::Relaxed) < 50_000);
            bytes.extend_from_slice(&chunk);
        }
        assert_eq!(Image::from_bytes(bytes.into()).unwrap().colors.len(), 300_000);
    }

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
            take_visits();
            let colors =
                image.colors.clone().into_iter().zip([(); 2].map(|()| ColorTags::of(Color(1), tags.committed())));
            let mut reader = ImageReader::new(Bytes::new(), colors, image.commits.clone());
            let mut bytes = Vec::new();
            while let Some(chunk) = reader.read(bytes.len() as u64).filter(|chunk| !chunk.is_empty()) {
                assert!(take_visits() < 15_000);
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
