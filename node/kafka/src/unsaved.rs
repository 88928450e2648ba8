//! Rows of offsets that were used before the metadata could save them, kept as records of an internal color.
//!
//! Every gateway derives the same row as long as its records are untrimmed. A gateway stores the row here and then
//! checks that they still are, so another that finds them trimmed also finds the row.
//!
//! A record is `COLOR_ID FIRST OFFSET`. Its tag is a hash of the color's name and of `from`, the first number after the
//! previous row's epoch.

use flexlog_client::{Client, Log, SeqNum, Tag};
use flexlog_protocol::Color;

use crate::error::{Error, Result};
use crate::internal::{self, UNSAVED_OFFSETS};
use crate::offsets::Row;

fn tag_of(log: &Log, from: SeqNum) -> Result<Tag> {
    let hash = blake3::hash(format!("{from} {}", log.name()).as_bytes());
    Ok(Tag::new(hash.to_hex()[..32].to_owned())?)
}

fn decode(payload: &[u8]) -> Option<(Color, Row)> {
    let mut fields = str::from_utf8(payload).ok()?.split(' ');
    let color = Color(fields.next()?.parse().ok()?);
    Some((color, Row::parse(fields.next()?, fields.next()?)?))
}

/// Stores a row of `log`. Returns `false` if the cluster has no color for that.
pub(crate) async fn store(client: &Client, log: &Log, from: SeqNum, row: Row) -> Result<bool> {
    let Some(rows) = internal::open(client, UNSAVED_OFFSETS).await? else { return Ok(false) };
    let tagged = rows.tag(tag_of(log, from)?);
    let number = tagged.append(format!("{} {} {}", log.color().0, row.first, row.offset)).await?;
    // Only conditions need the tag's slot.
    if let Err(error) = tagged.release(number).await {
        tracing::warn!(%error, "a row of Kafka offsets keeps its tag slot");
    }
    Ok(true)
}

/// The stored row of the first epoch of `log` from `from` on.
pub(crate) async fn find(client: &Client, log: &Log, from: SeqNum) -> Result<Option<Row>> {
    let Some(rows) = internal::open(client, UNSAVED_OFFSETS).await? else { return Ok(None) };
    // The absence of this color must not look like that of the topic.
    let last = rows.tag(tag_of(log, from)?).last().await.map_err(Error::unavailable)?;
    let Some((number, record)) = last else { return Ok(None) };
    let Some((color, row)) = decode(record.payload()).filter(|(_, row)| row.first >= from) else {
        return Err(Error::unavailable(format!("record {number} of '{UNSAVED_OFFSETS}' is invalid: trim it")));
    };
    Ok(log.is_same_color(color).await?.then_some(row))
}
