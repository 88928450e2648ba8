//! Numbers and versions as text that sorts as they do, for servers that compare text.

use flexlog_protocol::SeqNum;

/// Such as `0000000003.0000000017`.
pub(super) fn number(number: SeqNum) -> String {
    format!("{:010}.{:010}", number.epoch().0, number.counter())
}

/// The number, then the count: at or above the number's own text.
pub(super) fn version((at, count): (SeqNum, u32)) -> String {
    format!("{}.{count:010}", number(at))
}

pub(super) fn read_number(text: &str) -> Result<SeqNum, String> {
    text.parse().map_err(damaged)
}

pub(super) fn read_version(text: &str) -> Result<(SeqNum, u32), String> {
    let (number, count) = text.rsplit_once('.').unwrap_or((text, ""));
    let count = count.parse().map_err(|_| damaged(format!("'{text}' is no version")))?;
    Ok((read_number(number)?, count))
}

/// What the server says is none of ours.
pub(super) fn damaged(why: impl std::fmt::Display) -> String {
    format!("its data is damaged ({why}): put a backup back")
}
