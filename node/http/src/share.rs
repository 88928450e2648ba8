//! Buffers that count against a principal's share of the port's memory.

use bytes::Bytes;
use flexlog_service::share::Exhausted;
pub(crate) use flexlog_service::share::{Pool, Reservation, Share};

use crate::problem::{Code, Problem};

/// Bodies of up to this size are not counted, since the connection limit bounds their total.
const SMALL_BYTES: usize = 64 << 10;

impl From<Exhausted> for Problem {
    fn from(exhausted: Exhausted) -> Self {
        match exhausted {
            Exhausted::Share { .. } => Self::new(Code::OVER_LIMIT, exhausted),
            Exhausted::Pool { .. } => Self::unavailable(exhausted),
        }
    }
}

/// Bytes that count against a [`Share`] for as long as they are in memory.
#[derive(Default)]
pub(crate) struct Buffer {
    bytes: Vec<u8>,
    reserved: Option<Reservation>,
}

impl Buffer {
    pub(crate) fn of(bytes: Vec<u8>, share: &Share) -> Result<Bytes, Problem> {
        let reserved = (bytes.len() > SMALL_BYTES).then(|| share.take(bytes.len())).transpose()?;
        Ok(Bytes::from_owner(Self { bytes, reserved }))
    }

    /// Bytes are charged as they arrive, so merely announcing a large body reserves nothing.
    pub(crate) fn extend(&mut self, more: &[u8], share: &Share) -> Result<(), Problem> {
        let length = self.bytes.len() + more.len();
        if length > SMALL_BYTES {
            share.grow(&mut self.reserved, length)?;
        }
        self.bytes.extend_from_slice(more);
        Ok(())
    }

    /// Separates the bytes from their reservation, since the log may keep them after the request ends.
    pub(crate) fn split(mut self) -> (Bytes, Option<Reservation>) {
        self.bytes.shrink_to_fit();
        (self.bytes.into(), self.reserved)
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_caller_gets_half_and_small_buffers_are_free() {
        let pool = Pool::new("bytes", 4 * SMALL_BYTES);
        let [first, second, third] = [(); 3].map(|()| pool.share());
        let large = |share| Buffer::of(vec![0; 2 * SMALL_BYTES], share);
        let held = large(&first).unwrap();
        assert!(large(&first).unwrap_err().is(Code::OVER_LIMIT));
        let mut growing = Buffer::default();
        (0..4).for_each(|_| growing.extend(&[0; SMALL_BYTES / 2], &second).unwrap());
        assert!(growing.extend(b"x", &second).unwrap_err().is(Code::OVER_LIMIT));
        assert!(large(&third).unwrap_err().is(Code::UNAVAILABLE));
        assert!(Buffer::of(vec![0; SMALL_BYTES], &third).is_ok());
        drop(held);
        assert!(large(&third).is_ok());
    }
}
