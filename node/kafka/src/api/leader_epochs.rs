//! `OffsetForLeaderEpoch`. A new leader has every record of the old one, so each epoch ends where the partition does.

use super::each_partition;
use crate::Right;
use crate::error::Result;
use crate::session::Session;
use crate::wire::{Decoded, Reader, Writer};

pub(super) async fn end_offsets(session: &Session, r: &mut Reader, w: &mut Writer) -> Decoded<()> {
    let _replica = r.since(3, Reader::i32)?;
    let wanted = r.topics(|r| {
        let (index, _current_epoch, epoch) = (r.i32()?, r.since(2, Reader::i32)?, r.i32()?);
        Ok((index, epoch))
    })?;
    let authorize = |topic: &str| session.authorize(Right::Describe, "kafka-describe", topic);
    let found = each_partition(wanted, authorize, async |topic, allowed, (index, epoch)| {
        let end = async {
            allowed.clone()?;
            session.gateway.topics.query(topic, index, |it| async move { it.end().await }).await
        };
        let end: Result<i64> = end.await;
        (index, epoch, end)
    });
    w.throttle(2).topics(found.await, |w, (index, epoch, end)| {
        // Clients take a negative epoch for a truncation.
        let (epoch, offset) = end.as_ref().map_or((-1, -1), |end| (i32::max(epoch, 0), *end));
        w.code(&end).i32(index).since(1, |w| w.i32(epoch)).i64(offset)
    });
    Ok(())
}
