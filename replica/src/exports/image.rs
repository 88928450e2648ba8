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
use crate::tags::{Committed, Miss, Scan, split_key};

/// The approximate number of bytes in one answer.
const IMAGE_CHUNK_BYTES: usize = 128 << 10;
/// The encoded bytes before a tag, and of each of its numbers.
const TAG_HEAD: usize = 4;
const NUMBER: usize = 9;

/// The most tags that one step visits.
const MAX_VISITED: usize = 16_384;

/// A tag, its last number and its trim point.
type Merged = (Vec<u8>, [Option<SeqNum>; 2]);

/// The last numbers and the trim points of one color, ascending.
struct Merge {
    lasts: Option<Scan>,
    next_last: Option<(Vec<u8>, Option<SeqNum>)>,
    points: Peekable<Box<dyn Iterator<Item = (Vec<u8>, SeqNum)> + Send + Sync>>,
}

impl Merge {
    fn of(color: Color, tags: &Committed) -> Self {
        let points = tags.trims(color).map(|trims| trims.ascending(SeqNum::MAX)).into_iter().flatten();
        let points: Box<dyn Iterator<Item = _> + Send + Sync> = Box::new(points);
        Self { lasts: Some(tags.lasts.scan_color(color)), next_last: None, points: points.peekable() }
    }

    fn next(&mut self) -> Result<Option<Merged>, Miss> {
        if let (Some(lasts), None) = (&mut self.lasts, &self.next_last) {
            self.next_last = lasts.next_entry()?.and_then(|(key, last)| Some((split_key(key)?.1.to_vec(), last)));
            self.lasts.take_if(|_| self.next_last.is_none());
        }
        Ok(match self.next_last.take_if(|(tag, _)| self.points.peek().is_none_or(|(other, _)| *tag <= *other)) {
            Some((tag, last)) => {
                let point = self.points.next_if(|(other, _)| *other == tag).map(|(_, point)| point);
                Some((tag, [last, point]))
            }
            None => self.points.next().map(|(tag, point)| (tag, [None, Some(point)])),
        })
    }
}

fn put_tag(into: &mut Vec<u8>, (tag, numbers): &Merged) {
    let len = numbers.iter().flatten().count() * NUMBER;
    if len > 0 {
        into.extend_from_slice(&[0x3a, (2 + tag.len() + len) as u8, 0x0a, tag.len() as u8]);
        into.extend_from_slice(tag);
    }
    for (number, key) in numbers.iter().zip([0x11, 0x19]) {
        into.extend(number.iter().flat_map(|number| [key].into_iter().chain(number.to_raw().to_le_bytes())));
    }
}

/// The tags of one color that are not encoded yet.
struct ColorTags {
    /// The color's other fields, until their length and that of the tags is encoded.
    fields: Option<Vec<u8>>,
    /// The length of the encoding of all tags, or of those that `uncounted` has passed.
    len: usize,
    /// Only a pass can tell which tags have both numbers.
    uncounted: Option<Merge>,
    tags: Merge,
}

impl ColorTags {
    fn of(color: Color, tags: &Committed) -> Option<Self> {
        let (lasts, has_trims) = (tags.totals(color).lasts, tags.trims(color).is_some());
        let len = if has_trims { 0 } else { Some(lasts.with(TAG_HEAD + NUMBER)).filter(|len| *len > 0)? };
        Some(Self {
            fields: None,
            len,
            uncounted: has_trims.then(|| Merge::of(color, tags)),
            tags: Merge::of(color, tags),
        })
    }

    /// Continues a chunk, as long as `visits` are left. Returns whether all tags are encoded. It stops to set `head`,
    /// which must precede them.
    fn put(&mut self, chunk: &mut Vec<u8>, visits: &mut usize, head: &mut Bytes) -> Result<bool, Miss> {
        while *visits > 0 && chunk.len() < IMAGE_CHUNK_BYTES {
            *visits -= 1;
            if let Some(uncounted) = &mut self.uncounted {
                let start = chunk.len();
                match uncounted.next()? {
                    Some(tag) => put_tag(chunk, &tag),
                    None => self.uncounted = None,
                }
                self.len += chunk.drain(start..).len();
            } else if let Some(fields) = self.fields.take() {
                *head = head_of(&fields, self.len);
                break;
            } else if let Some(tag) = self.tags.next()? {
                put_tag(chunk, &tag);
            } else {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// What precedes the tags of a color.
fn head_of(fields: &[u8], tags_len: usize) -> Bytes {
    let mut head = vec![0x0a];
    encode_varint((fields.len() + tags_len) as u64, &mut head);
    head.extend_from_slice(fields);
    head.into()
}

/// The result of a read of an image.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum ImageRead {
    /// Empty beyond the end.
    Bytes(Bytes),
    /// Read again in a later step.
    Later,
    /// These bytes have been discarded.
    Gone,
}

/// Encoded bytes, and the tags that follow them.
type Part = (Bytes, Option<ColorTags>);

/// An image that is read once, in order. The latest chunk can be read again.
pub(super) struct ImageReader {
    parts: Peekable<Box<dyn Iterator<Item = Part> + Send + Sync>>,
    chunk: Bytes,
    chunk_offset: u64,
    /// The start of the next chunk, and the page that its rest needs.
    next: Vec<u8>,
    miss: Miss,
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
        let now = state.clock.time;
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
                image.ages = now.map(|now| known.ages().export(now)).unwrap_or_default();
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
        let colors = colors.map(|(color, tags)| match tags {
            Some(tags) => (Bytes::new(), Some(ColorTags { fields: Some(color.to_vec()), ..tags })),
            None => (head_of(&color.to_vec(), 0), None),
        });
        let without_tags = |bytes| std::iter::once((bytes, None));
        let suffix = Image { colors: Vec::new(), commits }.to_bytes();
        let parts: Box<dyn Iterator<Item = Part> + Send + Sync> =
            Box::new(without_tags(prefix).chain(colors).chain(without_tags(suffix)));
        Self { parts: parts.peekable(), chunk: Bytes::new(), chunk_offset: 0, next: Vec::new(), miss: Miss::default() }
    }

    /// Some bytes from `offset` on, or none beyond those read so far.
    pub(super) fn read(&mut self, offset: u64) -> ImageRead {
        if offset == self.chunk_offset + self.chunk.len() as u64 && self.parts.peek().is_some() {
            let chunk = self.next_chunk();
            if chunk.len() < IMAGE_CHUNK_BYTES && self.parts.peek().is_some() {
                self.next = chunk;
                return ImageRead::Later;
            }
            (self.chunk, self.chunk_offset) = (chunk.into(), offset);
        }
        let skipped = offset.checked_sub(self.chunk_offset).map(|skipped| skipped.min(self.chunk.len() as u64));
        skipped.map_or(ImageRead::Gone, |skipped| ImageRead::Bytes(self.chunk.slice(skipped as usize..)))
    }

    fn next_chunk(&mut self) -> Vec<u8> {
        let (mut chunk, mut visits) = (std::mem::take(&mut self.next), MAX_VISITED);
        while chunk.len() < IMAGE_CHUNK_BYTES
            && let Some((head, tags)) = self.parts.peek_mut()
        {
            let len = head.len().min(IMAGE_CHUNK_BYTES - chunk.len());
            chunk.extend_from_slice(&head[..len]);
            head.advance(len);
            if !head.is_empty() {
                break;
            }
            if let Some(tags) = tags {
                match tags.put(&mut chunk, &mut visits, head) {
                    Ok(true) => {}
                    Ok(false) if !head.is_empty() => continue,
                    Ok(false) => break,
                    Err(miss) => {
                        self.miss = miss;
                        break;
                    }
                }
            }
            self.parts.next();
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
        while let ImageRead::Bytes(chunk) = reader.read(bytes.len() as u64)
            && !chunk.is_empty()
        {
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
            loop {
                let read = reader.read(bytes.len() as u64);
                assert!(take_visits() < 2 * MAX_VISITED);
                let ImageRead::Bytes(chunk) = &read else { continue };
                if chunk.is_empty() {
                    break;
                }
                assert_eq!(reader.read(u64::MAX), ImageRead::Bytes(Bytes::new()));
                assert_eq!(reader.read(bytes.len() as u64), read);
                bytes.extend_from_slice(chunk);
            }
            for color in &mut image.colors {
                color.tags = states.clone().collect();
            }
            assert_eq!((Image::from_bytes(bytes.into()).unwrap(), reader.read(0)), (image, ImageRead::Gone));
        }
    }
}
