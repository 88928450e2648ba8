//! Merges the subscriptions of a topic's partitions.
//!
//! Adding partitions moves keys, so the unread records of a key may be in several. A consumer then begins again, and
//! reads its backlog in the order of the records' times. Later records come as they arrive.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use flexlog_protocol::SeqNum;
use futures::StreamExt;
use futures::future::{Either, select};
use futures::stream::{self, SelectAll};

use super::consuming::{Event, Events};
use super::environment::{Source, SourceEvent, time_of};
use crate::core::outside::Host;

/// A subscription that is silent for this long may have only holes left in its backlog.
const SILENCE: Duration = Duration::from_millis(50);

pub(super) struct Partition {
    pub source: Box<dyn Source>,
    pub events: Events,
    /// The unread numbers that are merged by time.
    pub backlog: Range<SeqNum>,
}

impl Partition {
    /// `None` at the end of the backlog.
    async fn next_of_backlog(&mut self, host: &dyn Host) -> Result<Option<Event>, String> {
        while !self.backlog.is_empty() {
            if let Either::Left((event, _)) = select(self.events.next(), host.sleep(SILENCE)).await {
                let event = event.transpose()?;
                if let Some(Event::Source(_, event)) = &event {
                    self.backlog.start = self.backlog.start.max(match event {
                        SourceEvent::Record(number, _) | SourceEvent::Trimmed(number) => number.above(),
                        SourceEvent::Progress(upto) => *upto,
                    });
                }
                return Ok(event);
            }
            if self.source.backlog(self.backlog.start).await.map_err(|error| error.to_string())?.records == 0 {
                break;
            }
        }
        Ok(None)
    }
}

struct Merge {
    host: Arc<dyn Host>,
    /// The partitions whose next event is unknown.
    unread: Vec<Partition>,
    /// The next event of each other partition with a backlog, by time and partition.
    heads: BTreeMap<(Option<u64>, u32), (SourceEvent, Partition)>,
    caught_up: SelectAll<Events>,
}

impl Merge {
    async fn next_event(&mut self) -> Result<Option<Event>, String> {
        while let Some(mut partition) = self.unread.pop() {
            let Some(Event::Source(index, event)) = partition.next_of_backlog(&*self.host).await? else {
                self.caught_up.push(partition.events);
                continue;
            };
            let time = if let SourceEvent::Record(_, record) = &event { time_of(record) } else { None };
            self.heads.insert((time, index), (event, partition));
        }
        let Some(((_, index), (event, partition))) = self.heads.pop_first() else {
            return self.caught_up.next().await.transpose();
        };
        self.unread.push(partition);
        Ok(Some(Event::Source(index, event)))
    }
}

pub(super) fn merge(host: Arc<dyn Host>, partitions: Vec<Partition>) -> Events {
    let state = Merge { host, unread: partitions, heads: BTreeMap::new(), caught_up: SelectAll::new() };
    let events = stream::unfold(state, |mut state| async move {
        let event = state.next_event().await.transpose()?;
        Some((event, state))
    });
    events.boxed()
}
