//! Decompression of record batches, with a bound on the output.

use std::fmt::Display;
use std::io::Read;

use ruzstd::decoding::StreamingDecoder;

use super::{MAX_BATCH_BYTES, batch_too_large};
use crate::error::{Code, Error, Result};

/// Java's clients frame Snappy's blocks: this, two versions of four bytes, then each block after its length.
const SNAPPY_FRAMING: &[u8] = b"\x82SNAPPY\0";
/// The window that zstd's highest level asks for. It is allocated only as output is produced.
const MAX_ZSTD_WINDOW_BYTES: u64 = 128 << 20;

#[derive(Clone, Copy, Debug)]
pub(super) enum Compression {
    Gzip,
    Snappy,
    Lz4,
    Zstd,
}

fn damaged(why: impl Display) -> Error {
    Code::INVALID_RECORD.because(format_args!("the batch cannot be decompressed: {why}"))
}

/// Appends all of `from`, unless the output would exceed its limit.
fn read_bounded(from: impl Read, into: &mut Vec<u8>) -> Result<()> {
    from.take((MAX_BATCH_BYTES + 1 - into.len()) as u64).read_to_end(into).map_err(damaged)?;
    if into.len() > MAX_BATCH_BYTES { Err(batch_too_large()) } else { Ok(()) }
}

fn snappy_block(block: &[u8], into: &mut Vec<u8>) -> Result<()> {
    let (start, length) = (into.len(), snap::raw::decompress_len(block).map_err(damaged)?);
    if length > MAX_BATCH_BYTES - start {
        return Err(batch_too_large());
    }
    into.resize(start + length, 0);
    snap::raw::Decoder::new().decompress(block, &mut into[start..]).map(drop).map_err(damaged)
}

fn snappy(from: &[u8], into: &mut Vec<u8>) -> Result<()> {
    let Some(framed) = from.strip_prefix(SNAPPY_FRAMING) else { return snappy_block(from, into) };
    let truncated = || damaged("a block of Snappy is truncated");
    let mut rest = framed.get(8..).ok_or_else(truncated)?;
    while !rest.is_empty() {
        let (length, after) = rest.split_first_chunk().ok_or_else(truncated)?;
        let (block, after) = after.split_at_checked(u32::from_be_bytes(*length) as usize).ok_or_else(truncated)?;
        snappy_block(block, into)?;
        rest = after;
    }
    Ok(())
}

impl Compression {
    /// The compression that a batch's attributes name, if any.
    pub fn of(bits: i16) -> Result<Option<Self>> {
        Ok(Some(match bits {
            0 => return Ok(None),
            1 => Self::Gzip,
            2 => Self::Snappy,
            3 => Self::Lz4,
            4 => Self::Zstd,
            _ => return Err(Code::UNSUPPORTED_COMPRESSION_TYPE.because("use gzip, snappy, lz4, zstd or none")),
        }))
    }

    pub fn decompress(self, mut from: &[u8]) -> Result<Vec<u8>> {
        let mut into = Vec::new();
        match self {
            Self::Gzip => read_bounded(flate2::bufread::MultiGzDecoder::new(from), &mut into)?,
            Self::Snappy => snappy(from, &mut into)?,
            Self::Lz4 => read_bounded(lz4_flex::frame::FrameDecoder::new(from), &mut into)?,
            Self::Zstd => {
                while !from.is_empty() {
                    let frame = StreamingDecoder::new_with_max_window_size(&mut from, MAX_ZSTD_WINDOW_BYTES);
                    read_bounded(frame.map_err(damaged)?, &mut into)?;
                }
            }
        }
        into.shrink_to_fit();
        Ok(into)
    }
}
