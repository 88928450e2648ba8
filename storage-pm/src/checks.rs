//! Validation of [`Options`](crate::Options).

use flexlog_protocol::limits;

use crate::layout::HEAD_BYTES;
use crate::open::{MAX_SEGMENT_BYTES, MIN_SEGMENT_BYTES, OpenError};

pub(crate) fn check_segment(what: &str, bytes: u64) -> Result<(), OpenError> {
    if (MIN_SEGMENT_BYTES..=MAX_SEGMENT_BYTES).contains(&bytes) && bytes.is_multiple_of(4096) {
        return Ok(());
    }
    let why = format!(
        "a segment of {bytes} bytes is not possible: it is a multiple of 4096 from {MIN_SEGMENT_BYTES} to {MAX_SEGMENT_BYTES}"
    );
    Err(OpenError::BadOptions { what: what.to_owned(), why })
}

/// An index holds the place of an entry in 40 bits, in units of 8 bytes.
pub(crate) fn check_limit(what: &str, bytes: u64) -> Result<(), OpenError> {
    if bytes <= 1 << 43 {
        return Ok(());
    }
    let why = format!("an area of {bytes} bytes is not possible: it has at most 8 TiB; use more shards, or SSD files");
    Err(OpenError::BadOptions { what: what.to_owned(), why })
}

/// With fewer segments no append would ever be taken.
pub(crate) fn check_room(what: &str, segment: u64, bytes: u64) -> Result<(), OpenError> {
    let least = HEAD_BYTES + limits::MIN_AREA_SEGMENTS * segment;
    if bytes >= least {
        return Ok(());
    }
    let (count, mib) = (limits::MIN_AREA_SEGMENTS, least.div_ceil(1 << 20));
    let why = format!(
        "an area of {bytes} bytes has no room for {count} segments of {segment}: the smallest that works has {mib}MiB"
    );
    Err(OpenError::BadOptions { what: what.to_owned(), why })
}

pub(crate) fn check_mark(what: &str, percent: u8) -> Result<(), OpenError> {
    if (1..=99).contains(&percent) {
        return Ok(());
    }
    let why = format!("a high mark of {percent} percent is not possible: it is from 1 to 99");
    Err(OpenError::BadOptions { what: what.to_owned(), why })
}
