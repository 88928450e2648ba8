//! Kafka's record batches, format 2.
//!
//! ```text
//! batch    base offset 8 | length of the rest 4 | leader epoch 4 | format 1 | CRC32C of the rest 4 | attributes 2
//!          | last offset delta 4 | base timestamp 8 | largest timestamp 8 | producer id 8 | producer epoch 2
//!          | base sequence 4 | count 4 | records, possibly compressed
//! record   length | attributes 1 | timestamp delta | offset delta | key | value | count | each header: name, value
//! ```
//!
//! A record's integers are zigzag varints, and its bytes follow such a length, which is -1 for null.

mod codec;
mod compression;
mod decode;
mod encode;
#[cfg(test)]
mod tests;
mod workers;

pub(crate) use self::codec::{Codec, add_notes, notes_len};
pub(crate) use self::compression::Compression;
pub(crate) use self::decode::Batch;
pub(crate) use self::encode::{Draft, Run, record_size};
pub(crate) use self::workers::encode_all;
use crate::error::{Code, Error};

/// The most bytes of a batch's records after decompression.
pub(crate) const MAX_BATCH_BYTES: usize = 32 << 20;

const FORMAT: u8 = 2;
const FORMAT_AT: usize = 16;
/// Where the bytes that the length counts begin, and those that the checksum covers.
const LENGTH_END: usize = 12;
const CRC_END: usize = 21;
const HEADER_BYTES: usize = 61;

fn batch_too_large() -> Error {
    Code::MESSAGE_TOO_LARGE.because("the batch exceeds 32 MiB when it is decoded: lower batch.size")
}
