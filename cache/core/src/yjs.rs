//! The syntax of a Yjs update in its first encoding.
//!
//! Decoders of Yjs recurse as deep as an update says, and allocate as much. What passes here nests at most 64 deep, has all that it
//! announces, and has no clock that overflows. Whether it makes sense in its document is not known.

const MAX_DEPTH: usize = 64;
/// Client ids have 53 bits.
const MAX_CLIENT: u64 = (1 << 53) - 1;
const MAX_CLOCK: u64 = i32::MAX as u64;

/// Whether these bytes are an update, all of them.
#[must_use]
pub fn is_update(bytes: &[u8]) -> bool {
    shared_types(bytes).is_some()
}

/// How many shared types an update makes. A document nests no deeper than its updates have made types. None if it is no update.
#[must_use]
pub fn shared_types(bytes: &[u8]) -> Option<usize> {
    let mut reader = Reader(bytes, 0);
    reader.update().filter(|()| reader.0.is_empty()).map(|()| reader.1)
}

/// What is left to read, and the shared types so far.
struct Reader<'a>(&'a [u8], usize);

impl<'a> Reader<'a> {
    fn take(&mut self, count: usize) -> Option<&'a [u8]> {
        self.0.split_off(..count)
    }

    fn byte(&mut self) -> Option<u8> {
        self.0.split_off_first().copied()
    }

    fn number(&mut self, max: u64) -> Option<u64> {
        let mut number = 0;
        for shift in (0..63).step_by(7) {
            let byte = self.byte()?;
            number |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return (number <= max).then_some(number);
            }
        }
        None
    }

    /// A count of things that take a byte each at least.
    fn count(&mut self) -> Option<usize> {
        self.number(self.0.len() as u64).map(|count| count as usize)
    }

    fn buffer(&mut self) -> Option<&'a [u8]> {
        self.count().and_then(|length| self.take(length))
    }

    fn text(&mut self) -> Option<&'a str> {
        str::from_utf8(self.buffer()?).ok()
    }

    fn json(&mut self) -> Option<()> {
        serde_json::from_str::<serde_json::Value>(self.text()?).ok().map(drop)
    }

    fn id(&mut self) -> Option<()> {
        self.number(MAX_CLIENT)?;
        self.number(MAX_CLOCK).map(drop)
    }

    fn update(&mut self) -> Option<()> {
        for _ in 0..self.count()? {
            let structs = self.count()?;
            self.number(MAX_CLIENT)?;
            let mut clock = self.number(MAX_CLOCK)?;
            for _ in 0..structs {
                clock += self.item().filter(|length| (1..=MAX_CLOCK - clock).contains(length))?;
            }
        }
        // The deletions.
        for _ in 0..self.count()? {
            self.number(MAX_CLIENT)?;
            for _ in 0..self.count()? {
                let clock = self.number(MAX_CLOCK)?;
                self.number(MAX_CLOCK - clock)?;
            }
        }
        Some(())
    }

    /// Gives how many ticks of its client's clock it takes.
    fn item(&mut self) -> Option<u64> {
        let info = self.byte()?;
        // Collected or skipped.
        if matches!(info, 0 | 10) {
            return self.number(MAX_CLOCK);
        }
        let origins = (info & 0xc0).count_ones();
        (0..origins).try_for_each(|_| self.id())?;
        if origins == 0 {
            // Its parent, by name or by id, and its key there.
            if self.number(1)? == 1 { self.text().map(drop) } else { self.id() }?;
            if info & 0x20 != 0 {
                self.text()?;
            }
        }
        match info & 0x1f {
            1 => return self.number(MAX_CLOCK),
            3 => self.buffer().map(drop),
            4 => return self.text().map(|text| text.encode_utf16().count() as u64),
            5 => self.json(),
            6 => self.text().and_then(|_| self.json()),
            7 => {
                self.1 += 1;
                if matches!(self.number(6)?, 3 | 5) { self.text().map(drop) } else { Some(()) }
            }
            8 => return self.count().and_then(|count| (0..count).try_for_each(|_| self.any(0)).map(|()| count as u64)),
            9 => self.text().and_then(|_| self.any(0)),
            _ => None,
        }?;
        Some(1)
    }

    fn any(&mut self, depth: usize) -> Option<()> {
        match self.byte().filter(|_| depth < MAX_DEPTH)? {
            120 | 121 | 126 | 127 => Some(()),
            125 => self.number(u64::MAX).map(drop),
            124 => self.take(4).map(drop),
            122 | 123 => self.take(8).map(drop),
            119 => self.text().map(drop),
            118 => (0..self.count()?).try_for_each(|_| self.text().and_then(|_| self.any(depth + 1))),
            117 => (0..self.count()?).try_for_each(|_| self.any(depth + 1)),
            116 => self.buffer().map(drop),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Client 5 writes "hi" to the text "t".
    const HI: &[u8] = &[1, 1, 5, 0, 4, 1, 1, b't', 2, b'h', b'i', 0];

    #[test]
    fn only_a_whole_update_passes() {
        assert!(is_update(HI) && is_update(&[0, 0]));
        assert!((0..HI.len()).all(|length| !is_update(&HI[..length])));
        assert!(!is_update(&[HI, &[0]].concat()));
    }

    #[test]
    fn what_would_exhaust_a_decoder_does_not_pass() {
        let nested = |depth: usize| [&[1, 1, 5, 0, 8, 1, 1, b't', 1][..], &[117, 1].repeat(depth), &[126, 0]].concat();
        assert!(is_update(&nested(MAX_DEPTH - 1)) && !is_update(&nested(MAX_DEPTH)) && !is_update(&nested(400_000)));
        assert!(!is_update(&[0xff, 0xff, 0xff, 0xff, 0x07, 0]), "announces more clients than it has bytes");
        assert!(!is_update(&[1, 1, 5, 1, 0, 0xff, 0xff, 0xff, 0xff, 0x07, 0]), "its clock overflows");
    }
}
