//! The place of a record in a distributed trace, as [W3C Trace Context](https://www.w3.org/TR/trace-context/) names it.

use std::fmt;
use std::str::FromStr;

/// A `traceparent`: the trace, and the span in it that appended a record. It is parsed from the header's text, and
/// displayed as that. Vendors' `tracestate` is no part of it.
///
/// ```
/// use flexlog_protocol::TraceContext;
///
/// let header = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
/// let context: TraceContext = header.parse().unwrap();
/// assert!(context.is_sampled() && context.to_string() == header);
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct TraceContext {
    trace_id: [u8; 16],
    parent_id: [u8; 8],
    flags: u8,
}

/// The text is not a valid `traceparent`. The error does not quote it, since it may be of any length.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "not a W3C traceparent: write 00-TRACE-SPAN-FLAGS, with 32, 16 and 2 lowercase hex digits, and ids that are not all zeros"
)]
#[non_exhaustive]
pub struct ParseTraceContextError;

impl TraceContext {
    /// The size of the binary form, in bytes.
    pub(crate) const BYTES: usize = 25;

    /// Creates a trace context. Returns `None` if an id is all zeros, which means no trace.
    #[must_use]
    pub fn new(trace_id: [u8; 16], parent_id: [u8; 8], flags: u8) -> Option<Self> {
        (trace_id != [0; 16] && parent_id != [0; 8]).then_some(Self { trace_id, parent_id, flags })
    }

    /// The id of the whole trace.
    #[must_use]
    pub fn trace_id(&self) -> [u8; 16] {
        self.trace_id
    }

    /// The id of the span.
    #[must_use]
    pub fn parent_id(&self) -> [u8; 8] {
        self.parent_id
    }

    /// The trace flags.
    #[must_use]
    pub fn flags(&self) -> u8 {
        self.flags
    }

    /// Whether the writer may have recorded its span.
    #[must_use]
    pub fn is_sampled(&self) -> bool {
        self.flags & 1 != 0
    }

    /// Encodes the trace id, the parent id and the flags, in that order.
    pub(crate) fn to_bytes(self) -> [u8; Self::BYTES] {
        let mut bytes = [self.flags; Self::BYTES];
        bytes[..16].copy_from_slice(&self.trace_id);
        bytes[16..24].copy_from_slice(&self.parent_id);
        bytes
    }

    pub(crate) fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (trace_id, rest) = bytes.split_first_chunk()?;
        let (parent_id, &[flags]) = rest.split_first_chunk()? else { return None };
        Self::new(*trace_id, *parent_id, flags)
    }

    fn parse(text: &str) -> Option<Self> {
        let mut fields = text.split('-');
        let mut hex = |digits: usize| {
            let is_hex = |field: &&str| field.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
            u128::from_str_radix(fields.next().filter(is_hex).filter(|field| field.len() == digits)?, 16).ok()
        };
        let (version, trace_id, parent_id, flags) = (hex(2)?, hex(32)?, hex(16)? as u64, hex(2)? as u8);
        // Later versions begin alike, and may have more fields.
        let is_known = version != 0xff && (version > 0 || fields.next().is_none());
        Self::new(trace_id.to_be_bytes(), parent_id.to_be_bytes(), flags).filter(|_| is_known)
    }
}

impl FromStr for TraceContext {
    type Err = ParseTraceContextError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::parse(text).ok_or(ParseTraceContextError)
    }
}

impl fmt::Display for TraceContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (trace_id, parent_id) = (u128::from_be_bytes(self.trace_id), u64::from_be_bytes(self.parent_id));
        write!(f, "00-{trace_id:032x}-{parent_id:016x}-{:02x}", self.flags)
    }
}

impl fmt::Debug for TraceContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEADER: &str = "00-0af7651916cd43dd8448eb211c80319c-00f067aa0ba902b7-01";

    #[test]
    fn header_round_trips_through_text_and_bytes() {
        let context: TraceContext = HEADER.parse().unwrap();
        assert_eq!(context.to_string(), HEADER);
        assert_eq!((context.trace_id()[0], context.parent_id()[7], context.flags()), (0x0a, 0xb7, 1));
        assert_eq!(TraceContext::from_bytes(&context.to_bytes()), Some(context));
        assert_eq!(TraceContext::from_bytes(&context.to_bytes()[1..]), None);
        assert_eq!(format!("01{}-more", &HEADER[2..]).parse(), Ok(context));
    }

    #[test]
    fn invalid_headers_are_refused() {
        for text in [
            String::new(),
            HEADER.to_uppercase(),
            format!("ff{}", &HEADER[2..]),
            format!("{HEADER}-more"),
            format!("{HEADER}0"),
            HEADER.replace("-01", "-+1"),
            HEADER.replace("-01", ""),
            HEADER.replace("00f067aa0ba902b7", "0000000000000000"),
            HEADER.replace("0af7651916cd43dd8448eb211c80319c", &"0".repeat(32)),
        ] {
            assert_eq!(text.parse::<TraceContext>(), Err(ParseTraceContextError), "{text}");
        }
    }
}
