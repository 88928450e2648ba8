//! The bytes between a node and a module, as the crate `edge_fn` describes them.

use flexlog_edge::Reply;
use hyper::header::{HeaderName, HeaderValue};

/// Appends a STRING: its length, and its bytes.
pub(crate) fn put(out: &mut Vec<u8>, bytes: &[u8]) {
    out.extend((bytes.len() as u32).to_le_bytes());
    out.extend(bytes);
}

/// Appends a LIST: its count, and its STRINGs.
pub(crate) fn put_list(out: &mut Vec<u8>, texts: &[String]) {
    out.extend((texts.len() as u32).to_le_bytes());
    texts.iter().for_each(|text| put(out, text.as_bytes()));
}

fn take_number(bytes: &mut &[u8]) -> Option<u32> {
    Some(u32::from_le_bytes(bytes.split_off(..4)?.try_into().ok()?))
}

fn take<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = take_number(bytes)?;
    bytes.split_off(..length as usize)
}

pub(super) fn take_list<'a>(bytes: &mut &'a [u8]) -> Option<Vec<&'a str>> {
    (0..take_number(bytes)?).map(|_| str::from_utf8(take(bytes)?).ok()).collect()
}

/// `None` unless HTTP can carry it.
pub(super) fn reply(mut bytes: &[u8]) -> Option<Reply> {
    let status = u16::try_from(take_number(&mut bytes)?).ok().filter(|status| (200..600).contains(status))?;
    let header = |pair: &[&str]| match *pair {
        [name, value] if HeaderName::try_from(name).is_ok() && HeaderValue::try_from(value).is_ok() => {
            Some((name.to_owned(), value.to_owned()))
        }
        _ => None,
    };
    let headers = take_list(&mut bytes)?.chunks(2).map(header).collect::<Option<_>>()?;
    Some(Reply { status, headers, body: take(&mut bytes)?.into() })
}
