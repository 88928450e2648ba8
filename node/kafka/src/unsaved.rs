//! Rows of offsets that were used before the metadata could save them, kept as records of an internal color.
//!
//! Every gateway derives the same row as long as its records are untrimmed. A gateway stores the row here and then
//! checks that they still are, so another that finds them trimmed also finds the row.
//!
//! A record is `COLOR_ID FIRST OFFSET`. Its tag is a hash of the color's name and of `from`, the first number after the
//! previous row's epoch. It is trimmed once its row is saved: a gateway that then derives another fails to save that.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use flexlog_client::{Client, Log, NextOutcome, SeqNum, Tag};
use flexlog_protocol::Color;
use tokio::time::sleep;

use crate::error::{Error, Result};
use crate::internal::{self, UNSAVED_OFFSETS};
use crate::offsets::{Row, Table};

const TRIM_EVERY: Duration = Duration::from_secs(300);
/// The most unsaved rows that one trim carries forward.
const MAX_CARRIED: usize = 1 << 16;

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
    append(&rows, tag_of(log, from)?, format!("{} {} {}", log.color().0, row.first, row.offset).into()).await?;
    Ok(true)
}

async fn append(rows: &Log, tag: Tag, payload: Bytes) -> Result<()> {
    let tagged = rows.tag(tag);
    let number = tagged.append(payload).await?;
    // Only conditions need the tag's slot.
    if let Err(error) = tagged.release(number).await {
        tracing::warn!(%error, "a row of Kafka offsets keeps its tag slot");
    }
    Ok(())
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

/// Keeps the color at less than twice its unsaved rows, apart from recent records.
pub(crate) async fn keep_trimmed(client: &Client) -> ! {
    let mut old_tail = SeqNum::MIN;
    loop {
        sleep(TRIM_EVERY).await;
        match trim_unsaved_offsets(client, old_tail).await {
            Ok(tail) => old_tail = tail,
            Err(error) => tracing::warn!(%error, "cannot trim '{UNSAVED_OFFSETS}' now; will retry"),
        }
    }
}

/// Trims the records below `end` if at most half are needed, and appends those again first. Returns the tail.
///
/// # Errors
/// The log or the metadata is unavailable.
pub async fn trim_unsaved_offsets(client: &Client, end: SeqNum) -> Result<SeqNum, String> {
    trim_below(client, end).await.map_err(|error| error.message)
}

async fn trim_below(client: &Client, end: SeqNum) -> Result<SeqNum> {
    let Some(rows) = internal::open(client, UNSAVED_OFFSETS).await? else { return Ok(SeqNum::MIN) };
    let (mut from, mut last, mut count) = (SeqNum::MIN, None, 0);
    let mut needed = BTreeSet::new();
    while needed.len() < MAX_CARRIED {
        match rows.read_next(from).await? {
            NextOutcome::Trimmed { point } => from = point.above(),
            NextOutcome::Record { number, record } if number < end => {
                if let Some(tag) = record.tags().first()
                    && is_needed(client, record.payload()).await?
                {
                    needed.insert((tag.clone(), record.payload().to_vec()));
                }
                (from, last) = (number.above(), Some(number));
                count += 1;
            }
            NextOutcome::Record { .. } | NextOutcome::NotYet { .. } => break,
        }
    }
    if let Some(last) = last
        && (2 * needed.len() <= count || needed.len() == MAX_CARRIED)
    {
        for (tag, payload) in needed {
            append(&rows, tag, payload.into()).await?;
        }
        rows.trim(last).await?;
    }
    Ok(rows.tail().await?)
}

/// Whether a record's color still exists, and lacks its row.
async fn is_needed(client: &Client, payload: &[u8]) -> Result<bool> {
    let Some((color, row)) = decode(payload) else { return Ok(true) };
    match client.labels_of(&color.to_string(), color).await {
        Err(error) if error.is_no_such_color() => Ok(false),
        labels => Ok(Table::of(&labels?).next_from() <= row.first),
    }
}
