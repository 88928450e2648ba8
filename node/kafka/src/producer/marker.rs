//! Appends the marker of an aborted transaction. It has the producer's tag, so it voids the batches that are late.

use flexlog_client::{AppendError, Condition, Log, Record, SeqNum};
use flexlog_planted::planted_bug;
use flexlog_protocol::transaction::{Kind, Note};

use super::history::History;
use super::{MAX_CONFLICTS, state_tag};
use crate::error::{Error, Result};

/// Returns the number of the marker of the producer's transaction `count`; `None` unless `is_due` holds, given the
/// note on the producer's last record.
pub(crate) async fn append(
    log: &Log,
    producer: i64,
    count: u64,
    is_due: impl AsyncFn(Option<Note>) -> Result<bool>,
) -> Result<Option<SeqNum>> {
    let (history, note) = (History::new(log, producer)?, Note { transaction: count, kind: Kind::Marker });
    for _ in 0..MAX_CONFLICTS {
        // T1: the tag is read before the check, so the marker precedes every batch of a later transaction.
        let state = history.load().await?;
        let last_note = history.note_at(state.last).await?;
        if !is_due(last_note).await? {
            return Ok(None);
        }
        if last_note == Some(note) {
            return Ok(state.last);
        }
        let (empty, mark) = (note.put_on(&Record::new("")?)?, state.mark);
        planted_bug!(MarkerLacksSequence => let mark = None);
        let marker = match mark {
            Some(mark) => mark.put_on(&empty)?.with_tag(state_tag::encode(mark)?)?,
            None => empty.with_tag(history.tag.clone())?,
        };
        match log.append_if(marker, Condition::Tag { tag: history.tag.clone(), last: state.slot() }).await {
            Err(AppendError::ConditionFailed { .. }) => {}
            number => return Ok(Some(number?)),
        }
    }
    Err(Error::unavailable("batches keep preceding the marker of their transaction: stop their producer"))
}
