//! The codecs of record batches. Decompression has a bound on its output.

use std::cell::RefCell;
use std::fmt::Display;
use std::io::{self, Read, Write as _};

use lz4_flex::frame::{BlockSize, FrameEncoder, FrameInfo};
use zstd::bulk::Compressor;
use zstd::zstd_safe::{DCtx, ResetDirective};

use super::{MAX_BATCH_BYTES, batch_too_large};
use crate::error::{Code, Error, Result};

/// Java's clients frame Snappy's blocks: this, two versions of four bytes, then each block after its length.
const SNAPPY_FRAMING: &[u8] = b"\x82SNAPPY\0";
const ZSTD_LEVEL: i32 = 1;
/// A thread keeps no larger decompressor. A frame may ask for a window of 128 MiB, which is touched only as output is
/// produced.
const KEPT_ZSTD_BYTES: usize = 4 << 20;

thread_local! {
    // Setting one up costs as much as a small batch.
    static COMPRESSOR: RefCell<Option<Compressor<'static>>> = const { RefCell::new(None) };
    static DECOMPRESSOR: RefCell<Option<DCtx<'static>>> = const { RefCell::new(None) };
}

/// A codec, with its number in a batch's attributes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Compression {
    Gzip = 1,
    Snappy = 2,
    Lz4 = 3,
    Zstd = 4,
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

    pub fn decompress(self, from: &[u8]) -> Result<Vec<u8>> {
        let mut into = Vec::new();
        match self {
            Self::Gzip => read_bounded(flate2::bufread::MultiGzDecoder::new(from), &mut into)?,
            Self::Snappy => snappy(from, &mut into)?,
            Self::Lz4 => read_bounded(lz4_flex::frame::FrameDecoder::new(from), &mut into)?,
            Self::Zstd => {
                let mut context = DECOMPRESSOR.take().unwrap_or_else(DCtx::create);
                read_bounded(zstd::stream::read::Decoder::with_context(from, &mut context), &mut into)?;
                if context.sizeof() <= KEPT_ZSTD_BYTES && context.reset(ResetDirective::SessionOnly).is_ok() {
                    DECOMPRESSOR.set(Some(context));
                }
            }
        }
        into.shrink_to_fit();
        Ok(into)
    }

    /// Fills an empty vector, in a form that all clients read.
    pub(super) fn compress(self, plain: &[u8], into: &mut Vec<u8>) -> io::Result<()> {
        match self {
            Self::Gzip => {
                let mut encoder = flate2::write::GzEncoder::new(into, flate2::Compression::fast());
                encoder.write_all(plain)?;
                encoder.finish()?;
            }
            Self::Snappy => {
                into.resize(snap::raw::max_compress_len(plain.len()), 0);
                let length = snap::raw::Encoder::new().compress(plain, into)?;
                into.truncate(length);
            }
            Self::Lz4 => {
                let mut encoder = FrameEncoder::with_frame_info(FrameInfo::new().block_size(BlockSize::Max64KB), into);
                encoder.write_all(plain)?;
                encoder.finish()?;
            }
            Self::Zstd => {
                let mut compressor = COMPRESSOR.take().map_or_else(|| Compressor::new(ZSTD_LEVEL), Ok)?;
                into.reserve(zstd::zstd_safe::compress_bound(plain.len()));
                compressor.compress_to_buffer(plain, into)?;
                COMPRESSOR.set(Some(compressor));
            }
        }
        Ok(())
    }
}
