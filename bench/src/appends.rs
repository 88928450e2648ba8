//! The two loads that a log is measured with: one append at a time, and a window of them.

use std::collections::VecDeque;
use std::time::Instant;

use flexlog_client::{Log, Pending, Record, SeqNum};

use crate::Outcome;
use crate::measure::Latencies;

/// As many appends as the client allows to be under way.
pub(crate) const CLIENT_WINDOW: usize = flexlog_protocol::limits::TOKEN_WINDOW as usize;

/// Appends once for each of `times`, one at a time, and adds the latencies to `to`.
pub(crate) async fn alone(log: &Log, payload: &[u8], times: impl Iterator, to: &mut Latencies) -> Outcome<()> {
    for _ in times {
        let start = Instant::now();
        log.append(payload).await?;
        to.add(start.elapsed());
    }
    Ok(())
}

/// As [`alone`], with the time until each is durable. Its number is awaited too, so that the next one is alone as well.
pub(crate) async fn durable(log: &Log, payload: &[u8], times: impl Iterator, to: &mut Latencies) -> Outcome<()> {
    for _ in times {
        let start = Instant::now();
        let mut pending = log.submit(Record::new(payload.to_vec())?).await?;
        pending.durable().await?;
        to.add(start.elapsed());
        pending.await?;
    }
    Ok(())
}

/// Appends a copy of `payload` for each of `times`, `window` at once. Gives their count and the number of the last.
pub(crate) async fn pipelined(
    log: &Log,
    payload: &[u8],
    times: impl Iterator,
    window: usize,
) -> Outcome<(u64, Option<SeqNum>)> {
    let (mut window, mut count) = (Window::new(window), 0);
    for _ in times {
        window.push(log.submit(Record::new(payload.to_vec())?).await?).await?;
        count += 1;
    }
    Ok((count, window.finish().await?))
}

/// Appends that are under way, the oldest first.
pub(crate) struct Window {
    open: VecDeque<Pending>,
    most: usize,
}

impl Window {
    pub(crate) fn new(most: usize) -> Self {
        Self { open: VecDeque::new(), most }
    }

    /// Adds one, and waits until there is room for the next.
    pub(crate) async fn push(&mut self, pending: Pending) -> Outcome<()> {
        self.open.push_back(pending);
        if self.open.len() >= self.most
            && let Some(oldest) = self.open.pop_front()
        {
            oldest.await?;
        }
        Ok(())
    }

    /// Waits for all that are open; gives the number of the last of them.
    pub(crate) async fn finish(self) -> Outcome<Option<SeqNum>> {
        let mut last = None;
        for pending in self.open {
            last = Some(pending.await?);
        }
        Ok(last)
    }
}
