//! The layout of an HTTP request in a call's [`Input`].
//!
//! ```text
//! u64 time | u64 seed | STRING method | LIST arguments | LIST query | LIST headers | STRING body | Origin | random
//! ```
//!
//! Numbers are little-endian. A STRING is a `u32` length and that many bytes; a LIST is a `u32` count and that many
//! STRINGs. Everything up to the body is what a module gets as its input. The [`Origin`] is in postcard, and 32 random
//! bytes follow it. A stored intent may end after the body, or after the origin.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::call::Input;
use crate::limits::INPUT_BYTES;
use crate::record::to_bytes;
use crate::reserved::millis;
use crate::system::once_key;

/// The header that makes a request safe to repeat.
pub const IDEMPOTENCY_KEY: &str = "idempotency-key";

/// A decoded request.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct HttpRequest<'a> {
    /// The time of arrival at the edge, since 1970.
    pub time: Duration,
    /// A random number for the function.
    pub seed: u64,
    /// `GET`, `POST` and so on.
    pub method: &'a str,
    /// The path segments that are passed to the function.
    pub args: Vec<&'a str>,
    /// The names and values of the query parameters, in order.
    pub query: Vec<(&'a str, &'a str)>,
    /// The lower-case names and the values of the headers.
    pub headers: Vec<(&'a str, &'a str)>,
    /// The request body.
    pub body: &'a [u8],
    /// Details of the request that are not part of the module's input.
    pub origin: Origin<'a>,
    /// Secret random bits for the function; a stored intent may have none.
    pub random: Option<[u8; 32]>,
}

/// Details of a request that are not part of the module's input. A stored intent may have none of them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Origin<'a> {
    /// The path and query, exactly as the client sent them.
    #[serde(borrow)]
    pub target: Option<&'a str>,
    /// The IP address and port of the connection's peer.
    #[serde(borrow)]
    pub client: Option<&'a str>,
    /// The host, in lower case and without its port, if the request has matched a route for that host.
    #[serde(borrow)]
    pub routed_host: Option<&'a str>,
}

impl<'a> HttpRequest<'a> {
    /// The input of a call of `function`; `None` if the request exceeds [`INPUT_BYTES`]. `idempotency_key` is the raw
    /// value of the first such header.
    #[must_use]
    pub fn input(&self, function: &str, idempotency_key: Option<&[u8]>) -> Option<Input> {
        let mut bytes = [millis(self.time), self.seed].map(u64::to_le_bytes).concat();
        put_string(&mut bytes, self.method.as_bytes());
        put_count(&mut bytes, self.args.len());
        self.args.iter().for_each(|arg| put_string(&mut bytes, arg.as_bytes()));
        for pairs in [&self.query, &self.headers] {
            put_count(&mut bytes, 2 * pairs.len());
            pairs
                .iter()
                .flat_map(|(name, value)| [name, value])
                .for_each(|text| put_string(&mut bytes, text.as_bytes()));
        }
        put_string(&mut bytes, self.body);
        if bytes.len() > INPUT_BYTES {
            return None;
        }
        bytes.extend(to_bytes(&self.origin));
        if let Some(random) = self.random {
            bytes.extend(random);
        }
        // Stored replies are under exactly this key.
        let target = self.origin.target.unwrap_or_default();
        let once = idempotency_key.map(|key| once_key([key, self.method.as_bytes(), target.as_bytes(), self.body]));
        Some(Input { function: function.into(), once, time: self.time, bytes: bytes.into() })
    }

    /// The reverse of [`HttpRequest::input`]; `None` if the bytes are not a request.
    #[must_use]
    pub fn parse(mut bytes: &'a [u8]) -> Option<Self> {
        let rest = &mut bytes;
        Some(Self {
            time: Duration::from_millis(take_u64(rest)?),
            seed: take_u64(rest)?,
            method: take_text(rest)?,
            args: take_list(rest)?,
            query: take_pairs(rest)?,
            headers: take_pairs(rest)?,
            body: take_string(rest)?,
            origin: Origin::decode(rest),
            random: random_after_origin(rest),
        })
    }

    /// All values of a header.
    pub(crate) fn header(&self, name: &str) -> impl Iterator<Item = &'a str> {
        self.headers.iter().filter(move |(found, _)| *found == name).map(|(_, value)| *value)
    }
}

impl<'a> Origin<'a> {
    /// Decodes the second half of [`split`].
    #[must_use]
    pub fn decode(bytes: &'a [u8]) -> Self {
        postcard::from_bytes(bytes).unwrap_or_default()
    }
}

/// Splits a request into the module's input and the encoded [`Origin`]; `None` if the bytes are not a request.
#[must_use]
pub fn split(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut rest = bytes.get(16..)?;
    take_string(&mut rest)?;
    for _list in 0..3 {
        for _ in 0..take_count(&mut rest)? {
            take_string(&mut rest)?;
        }
    }
    take_string(&mut rest)?;
    Some(bytes.split_at(bytes.len() - rest.len()))
}

fn random_after_origin(bytes: &[u8]) -> Option<[u8; 32]> {
    let (_, rest) = postcard::take_from_bytes::<Origin<'_>>(bytes).ok()?;
    rest.first_chunk().copied()
}

/// The random bits of a call, which its edge has chosen. An alarm has none. Only a primary runs that, and derives the
/// bits from its `secret` and the input, which the time and the seed make unique.
#[must_use]
pub fn random_bits(input: &Input, secret: &[u8; 32]) -> [u8; 32] {
    let chosen = split(&input.bytes).and_then(|(_, origin)| random_after_origin(origin));
    chosen.unwrap_or_else(|| blake3::keyed_hash(secret, &input.bytes).into())
}

/// Appends the count of a LIST.
pub fn put_count(out: &mut Vec<u8>, count: usize) {
    out.extend((count as u32).to_le_bytes());
}

/// Appends a STRING.
pub fn put_string(out: &mut Vec<u8>, bytes: &[u8]) {
    put_count(out, bytes.len());
    out.extend_from_slice(bytes);
}

/// Removes a `u64` from the front of `bytes`.
pub fn take_u64(bytes: &mut &[u8]) -> Option<u64> {
    Some(u64::from_le_bytes(bytes.split_off(..8)?.try_into().ok()?))
}

/// Removes a `u32` from the front of `bytes`.
pub fn take_count(bytes: &mut &[u8]) -> Option<usize> {
    Some(u32::from_le_bytes(bytes.split_off(..4)?.try_into().ok()?) as usize)
}

/// Removes a STRING from the front of `bytes`.
pub fn take_string<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = take_count(bytes)?;
    bytes.split_off(..length)
}

/// Removes a STRING of UTF-8 from the front of `bytes`.
pub fn take_text<'a>(bytes: &mut &'a [u8]) -> Option<&'a str> {
    str::from_utf8(take_string(bytes)?).ok()
}

/// Removes a LIST of UTF-8 from the front of `bytes`.
pub fn take_list<'a>(bytes: &mut &'a [u8]) -> Option<Vec<&'a str>> {
    (0..take_count(bytes)?).map(|_| take_text(bytes)).collect()
}

fn take_pairs<'a>(bytes: &mut &'a [u8]) -> Option<Vec<(&'a str, &'a str)>> {
    (0..take_count(bytes)? / 2).map(|_| Some((take_text(bytes)?, take_text(bytes)?))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn random_bits_are_the_edges_or_else_depend_on_a_secret() {
        let origin = Origin { target: Some("/"), ..Origin::default() };
        let request = |seed, random| HttpRequest { seed, origin, random, ..HttpRequest::default() };
        let input = request(1, Some([7; 32])).input("f", None).unwrap();
        assert_eq!(HttpRequest::parse(&input.bytes), Some(request(1, Some([7; 32]))));
        assert_eq!(random_bits(&input, &[1; 32]), [7; 32]);
        let derived = |seed, secret| random_bits(&request(seed, None).input("f", None).unwrap(), &[secret; 32]);
        assert_ne!(derived(1, 1), derived(1, 2));
        assert_ne!(derived(1, 1), derived(2, 1));
    }
}
