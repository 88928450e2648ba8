//! CRC32C (Castagnoli), the one checksum of the system: on the wire, on the media and end to end.
//!
//! Short inputs use the processor's CRC32C instruction, and long ones use carry-less multiplication. With AVX-512 this
//! module implements the latter itself, because `crc-fast`, which serves all other processors, is tuned for far longer
//! inputs and processes up to 450 trailing bytes a word at a time.
#![allow(unsafe_code)]

use crc_fast::{CrcAlgorithm, Digest};

/// Below this many bytes the CRC32C instruction is faster than carry-less multiplication. Measured: equal at 256 bytes,
/// twice as fast at 64 and below.
#[cfg(target_arch = "x86_64")]
const SHORT_INPUT_BYTES: usize = 256;
/// Below this many bytes the library spends much of its time on computing its factors.
#[cfg(target_arch = "x86_64")]
const LONG_INPUT_BYTES: usize = 2048;

/// Extends `crc`, the CRC32C of the preceding bytes (0 at the start), over `bytes`.
#[must_use]
#[inline]
pub fn crc32c_append(crc: u32, bytes: &[u8]) -> u32 {
    // Otherwise nearly every input of the fuzzer would end at its first checksum.
    if cfg!(all(flexlog_fuzz, debug_assertions)) {
        return 0;
    }
    #[cfg(target_arch = "x86_64")]
    {
        use std::arch::is_x86_feature_detected as has;
        if bytes.len() < SHORT_INPUT_BYTES && has!("sse4.2") {
            // SAFETY: the processor has SSE 4.2.
            return unsafe { crc_with_instruction(crc, bytes) };
        }
        if has!("avx512f") && has!("vpclmulqdq") {
            // SAFETY: the processor has AVX-512F and VPCLMULQDQ.
            return unsafe { crc_with_avx512(crc, bytes) };
        }
        if bytes.len() < LONG_INPUT_BYTES && has!("sse4.2") && has!("pclmulqdq") {
            // SAFETY: the processor has SSE 4.2 and PCLMULQDQ.
            return unsafe { crc_interleaved(crc, bytes) };
        }
    }
    crc_with_library(crc, bytes)
}

#[inline(never)]
fn crc_with_library(crc: u32, bytes: &[u8]) -> u32 {
    let mut digest = Digest::new_with_init_state(CrcAlgorithm::Crc32Iscsi, u64::from(!crc));
    digest.update(bytes);
    digest.finalize() as u32
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "sse4.2")]
#[inline]
fn crc_with_instruction(crc: u32, bytes: &[u8]) -> u32 {
    use std::arch::x86_64::{_mm_crc32_u8, _mm_crc32_u32, _mm_crc32_u64};

    let (words, mut rest) = bytes.as_chunks::<8>();
    let mut state = u64::from(!crc);
    for word in words {
        state = _mm_crc32_u64(state, u64::from_le_bytes(*word));
    }
    let mut crc = state as u32;
    if let Some((half, tail)) = rest.split_first_chunk::<4>() {
        crc = _mm_crc32_u32(crc, u32::from_le_bytes(*half));
        rest = tail;
    }
    for byte in rest {
        crc = _mm_crc32_u8(crc, *byte);
    }
    !crc
}

/// Runs the instruction on three parts at once, which hides its latency, and moves the first two results ahead.
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "sse4.2,pclmulqdq")]
fn crc_interleaved(crc: u32, bytes: &[u8]) -> u32 {
    use std::arch::x86_64::{_mm_clmulepi64_si128, _mm_crc32_u64, _mm_cvtsi64_si128, _mm_cvtsi128_si64};

    const WORDS: usize = 10;
    let multiply = |state: u64, [_, factor]: [i64; 2]| {
        _mm_cvtsi128_si64(_mm_clmulepi64_si128::<0>(_mm_cvtsi64_si128(state as i64), _mm_cvtsi64_si128(factor))) as u64
    };
    let (blocks, tail) = bytes.as_chunks::<{ 3 * 8 * WORDS }>();
    let mut state = u64::from(!crc);
    for block in blocks {
        let words = block.as_chunks::<8>().0;
        let (mut a, mut b, mut c) = (state, 0, 0);
        for at in 0..WORDS {
            a = _mm_crc32_u64(a, u64::from_le_bytes(words[at]));
            b = _mm_crc32_u64(b, u64::from_le_bytes(words[WORDS + at]));
            c = _mm_crc32_u64(c, u64::from_le_bytes(words[2 * WORDS + at]));
        }
        let a = multiply(a, const { fold_factors(16 * WORDS as u32) });
        let b = multiply(b, const { fold_factors(8 * WORDS as u32) });
        state = _mm_crc32_u64(0, a ^ b) ^ c;
    }
    crc_with_instruction(!(state as u32), tail)
}

/// The factors that move the two halves of 16 bytes ahead by `bytes`: powers of x modulo the polynomial, bits
/// reflected.
#[cfg(target_arch = "x86_64")]
const fn fold_factors(bytes: u32) -> [i64; 2] {
    const fn power(mut exponent: u32) -> i64 {
        let mut rest: u32 = 1 << 31;
        while exponent > 0 {
            rest = (rest >> 1) ^ (0x82f6_3b78 * (rest & 1));
            exponent -= 1;
        }
        rest as i64
    }
    [power(8 * bytes + 31), power(8 * bytes - 33)]
}

/// Computes the checksum by folding: a block is multiplied so that it stands for the same remainder further ahead, and
/// is added to the block there. The final 16 bytes have the same checksum as the whole input.
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx512f,vpclmulqdq")]
fn crc_with_avx512(crc: u32, bytes: &[u8]) -> u32 {
    use std::arch::x86_64::*;

    // SAFETY: the block has the 64 bytes that are read, and they need not be aligned.
    let load = |block: &[u8; 64]| unsafe { _mm512_loadu_si512(block.as_ptr().cast()) };
    let fold = |from: __m512i, [low, high]: [i64; 2], onto: __m512i| {
        let by = _mm512_set4_epi64(high, low, high, low);
        let halves = (_mm512_clmulepi64_epi128::<0x00>(from, by), _mm512_clmulepi64_epi128::<0x11>(from, by));
        _mm512_xor_si512(_mm512_xor_si512(halves.0, onto), halves.1)
    };
    let (blocks, tail) = bytes.as_chunks::<64>();
    // Process four blocks at a time, to hide the latency of the multiplications.
    let ([first, rows @ ..], blocks) = blocks.as_chunks::<4>() else { return crc_with_instruction(crc, bytes) };
    let mut sums = [load(&first[0]), load(&first[1]), load(&first[2]), load(&first[3])];
    sums[0] = _mm512_xor_si512(sums[0], _mm512_zextsi128_si512(_mm_cvtsi32_si128(!crc as i32)));
    for row in rows {
        for (sum, block) in sums.iter_mut().zip(row) {
            *sum = fold(*sum, const { fold_factors(256) }, load(block));
        }
    }
    let [a, b, c, d] = sums;
    let mut sum = fold(
        a,
        const { fold_factors(192) },
        fold(b, const { fold_factors(128) }, fold(c, const { fold_factors(64) }, d)),
    );
    for block in blocks {
        sum = fold(sum, const { fold_factors(64) }, load(block));
    }
    // Fold the lower half onto the upper one, then likewise the two remaining quarters. Only the lowest lanes matter.
    sum = fold(sum, const { fold_factors(32) }, _mm512_shuffle_i64x2::<0b1110>(sum, sum));
    sum = fold(sum, const { fold_factors(16) }, _mm512_shuffle_i64x2::<0b01>(sum, sum));
    let last = _mm512_castsi512_si128(sum);
    let crc = _mm_crc32_u64(_mm_crc32_u64(0, _mm_cvtsi128_si64(last) as u64), _mm_extract_epi64::<1>(last) as u64);
    crc_with_instruction(!(crc as u32), tail)
}

/// CRC32C of `bytes`.
#[must_use]
pub fn crc32c(bytes: &[u8]) -> u32 {
    crc32c_append(0, bytes)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn known_vectors() {
        // RFC 3720, appendix B.4.
        assert_eq!(crc32c(&[0; 32]), 0x8a91_36aa);
        assert_eq!(crc32c(&[0xff; 32]), 0x62a8_ab43);
        assert_eq!(crc32c_append(crc32c(b"12345"), b"6789"), 0xe306_9283);
    }

    /// The bitwise reference implementation.
    fn reference_crc(crc: u32, bytes: &[u8]) -> u32 {
        !bytes.iter().fold(!crc, |crc, byte| {
            (0..8).fold(crc ^ u32::from(*byte), |crc, _| (crc >> 1) ^ (0x82f6_3b78 & (crc & 1).wrapping_neg()))
        })
    }

    #[test]
    fn every_length_matches_the_reference() {
        let bytes: Vec<u8> = (0..1100_u32).map(|at| (at.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
        let mut expected = 7;
        for len in 1..=bytes.len() {
            expected = reference_crc(expected, &bytes[len - 1..len]);
            assert_eq!(crc32c_append(7, &bytes[..len]), expected, "{len} bytes");
        }
    }

    proptest! {
        #[test]
        fn all_implementations_match_the_reference(
            crc: u32, bytes in proptest::collection::vec(any::<u8>(), 0..1200), cut in 0usize..1200,
        ) {
            let expected = reference_crc(crc, &bytes);
            prop_assert_eq!(crc32c_append(crc, &bytes), expected);
            prop_assert_eq!(crc_with_library(crc, &bytes), expected);
            let (head, tail) = bytes.split_at(cut.min(bytes.len()));
            prop_assert_eq!(crc32c_append(crc32c_append(crc, head), tail), expected);
        }
    }
}
