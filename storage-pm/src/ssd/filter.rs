//! A Bloom filter over the colors of a file: whether the file may hold a color, in at most [`MAX_BYTES`] of memory.
//!
//! About 10 bits a color and two hash functions, both from one 64-bit mix, give some 3 % false positives. Above 52,000
//! colors in a file the filter grows no further, and that rate rises.

use flexlog_protocol::Color;

/// The maximum size of a filter.
pub(crate) const MAX_BYTES: usize = 64 << 10;
const BITS_PER_COLOR: usize = 10;

/// A Bloom filter over the colors of an SSD file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Filter {
    words: Box<[u64]>,
}

/// The finalizer of SplitMix64: every bit of the color reaches every bit of the hash.
fn mix(color: Color) -> u64 {
    let mut z = color.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

impl Filter {
    /// Builds a filter of these colors.
    pub(crate) fn of(colors: impl ExactSizeIterator<Item = Color>) -> Self {
        let words = (colors.len() * BITS_PER_COLOR).div_ceil(64).clamp(1, MAX_BYTES / 8);
        let mut filter = Self { words: vec![0; words].into() };
        for color in colors {
            for bit in filter.bits(color) {
                filter.words[bit / 64] |= 1 << (bit % 64);
            }
        }
        filter
    }

    /// Decodes a filter. `None` if its length is invalid.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let is_valid = !bytes.is_empty() && bytes.len() <= MAX_BYTES && bytes.len().is_multiple_of(8);
        is_valid.then(|| Self { words: bytes.as_chunks().0.iter().copied().map(u64::from_le_bytes).collect() })
    }

    fn bits(&self, color: Color) -> [usize; 2] {
        let hash = mix(color);
        let bits = self.words.len() as u64 * 64;
        // The high half of a product spreads 32 bits evenly over any range.
        [hash as u32, (hash >> 32) as u32].map(|half| ((u64::from(half) * bits) >> 32) as usize)
    }

    /// Whether the color may be in the filter. There are no false negatives.
    pub(crate) fn may_have(&self, color: Color) -> bool {
        self.bits(color).iter().all(|bit| self.words[bit / 64] >> (bit % 64) & 1 == 1)
    }

    /// Memory usage in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.words.len() * 8
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_color_is_found_and_few_others() {
        let colors = (0..1000u32).map(|n| Color(u64::from(n) * 3));
        let filter = Filter::of(colors.clone());
        assert!(colors.clone().all(|color| filter.may_have(color)));
        let false_positives = (0..10_000).filter(|n| n % 3 != 0 && filter.may_have(Color(*n))).count();
        assert!(false_positives < 500, "{false_positives} of 6,667");
        let bytes: Vec<u8> = filter.words.iter().flat_map(|word| word.to_le_bytes()).collect();
        assert_eq!(Filter::decode(&bytes), Some(filter));
    }

    #[test]
    fn size_is_bounded_and_invalid_lengths_are_refused() {
        let filter = Filter::of((0..100_000u32).map(|n| Color(n.into())));
        assert_eq!(filter.bytes(), MAX_BYTES);
        assert!((0..100_000).all(|n| filter.may_have(Color(n))));
        assert!(Filter::of(std::iter::empty()).bits(Color(7)).iter().all(|bit| *bit < 64));
        for len in [0, 7, 12, MAX_BYTES + 8] {
            assert_eq!(Filter::decode(&vec![0; len]), None);
        }
    }
}
