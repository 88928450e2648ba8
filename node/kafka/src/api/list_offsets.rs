//! `ListOffsets`: a partition's first and end offsets, and offsets by time.

use std::rc::Rc;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use super::each_partition;
use super::metadata::NO_LEADER_EPOCH;
use crate::Right;
use crate::error::{Code, Error, Result};
use crate::partition::Partition;
use crate::record::NO_TIMESTAMP;
use crate::session::Session;
use crate::times::{self, Wanted};
use crate::wire::{Decoded, Reader, Writer};

const LATEST: i64 = -1;
const EARLIEST: i64 = -2;
const LARGEST_TIMESTAMP: i64 = -3;
/// Clients see no tiers, so all records are local.
const EARLIEST_LOCAL: i64 = -4;
const LATEST_TIERED: i64 = -5;
/// Below the clients' own timeouts, so that they retry, and the search continues.
const TIMEOUT: Duration = Duration::from_secs(20);

/// The offset and its timestamp.
async fn find(
    session: &Session,
    topic: &str,
    partition: Rc<Partition>,
    timestamp: i64,
    is_committed: bool,
) -> Result<(i64, i64)> {
    let wanted = match timestamp {
        LATEST if is_committed => return Ok((stable_end(&partition).await?, NO_TIMESTAMP)),
        LATEST => return Ok((partition.end().await?, NO_TIMESTAMP)),
        LATEST_TIERED => return Ok((-1, NO_TIMESTAMP)),
        EARLIEST | EARLIEST_LOCAL => return Ok((partition.bounds().await?.start, NO_TIMESTAMP)),
        LARGEST_TIMESTAMP => Wanted::Largest,
        0.. => Wanted::AtOrAfter(timestamp),
        _ => return Err(Code::UNSUPPORTED_VERSION.because("ask for a time, or the earliest or latest offset")),
    };
    session.authorize(Right::Read, "kafka-fetch", topic)?;
    let end = if is_committed { stable_end(&partition).await? } else { i64::MAX };
    let found = times::find(&partition, session.caller()?, wanted).await?;
    Ok(found.filter(|(offset, _)| *offset < end).unwrap_or((-1, NO_TIMESTAMP)))
}

async fn stable_end(partition: &Partition) -> Result<i64> {
    partition.end().await.map(|_| partition.known_stable())
}

pub(super) async fn list_offsets(session: &Session, r: &mut Reader, w: &mut Writer) -> Decoded<()> {
    let (_replica, is_committed) = (r.i32()?, r.since(2, Reader::bool)?.unwrap_or(false));
    let wanted = r.topics(|r| {
        let (index, leader_epoch, timestamp) = (r.i32()?, r.since(4, Reader::i32)?, r.i64()?);
        if r.version == 0 {
            let _max_offsets = r.i32()?;
        }
        Ok((index, leader_epoch.unwrap_or(NO_LEADER_EPOCH), timestamp))
    })?;
    let deadline = Instant::now() + TIMEOUT;
    let authorize = |topic: &str| session.authorize(Right::Describe, "kafka-describe", topic);
    let found = each_partition(wanted, authorize, async |topic, allowed, (index, leader_epoch, timestamp)| {
        let found = async {
            allowed.clone()?;
            session.check_epoch(topic, index, leader_epoch)?;
            let search = |partition| find(session, topic, partition, timestamp, is_committed);
            let found = timeout_at(deadline, session.gateway.topics.query(topic, index, search)).await;
            found
                .map_err(|_| Error::unavailable("an offset was not found within 20 s: a retry continues the search"))?
        };
        (index, found.await)
    });
    w.throttle(2).topics(found.await, |w, (index, found)| {
        let (offset, timestamp) = *found.as_ref().unwrap_or(&(-1, NO_TIMESTAMP));
        w.i32(index).code(&found);
        match w.version {
            0 => w.values(Some(offset).filter(|offset| *offset >= 0), Writer::i64),
            _ => w.i64(timestamp).i64(offset).since(4, |w| w.i32(NO_LEADER_EPOCH)),
        }
    });
    Ok(())
}
