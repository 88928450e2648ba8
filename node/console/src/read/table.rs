//! Prints a span so that it lacks no key of a compacted color, or fails. [`ReadEnd`] has the reasoning.

use flexlog_client::{ColorStats, Event, Log, ReadEnd, ReadError};
use flexlog_protocol::SeqNum;

use super::{Output, Span, Stop, Stream};
use crate::note;

/// A color before a read. It tells old gaps from new ones, so that a read that has missed nothing keeps its end.
struct Baseline {
    stats: ColorStats,
    /// How many of its records were printed.
    printed: u64,
}

impl Baseline {
    /// `None` if compaction has left no gaps yet.
    async fn take(log: &Log) -> Result<Option<Self>, ReadError> {
        if log.removed_extents().await?.is_empty() || log.has_only_aborts().await {
            return Ok(None);
        }
        // Counting may fail at a damaged record that the read does not need.
        Ok(log.stats().await.ok().map(|stats| Self { stats, printed: 0 }))
    }

    /// Whether all its records were printed, or all still exist.
    async fn is_intact(&self, log: &Log) -> Result<bool, ReadError> {
        let absent = |stats: &ColorStats| end_of(stats).to_raw().saturating_sub(stats.count);
        Ok(self.printed == self.stats.count || absent(&log.stats().await?) == absent(&self.stats))
    }
}

fn end_of(stats: &ColorStats) -> SeqNum {
    stats.last.map_or(SeqNum::MIN, SeqNum::above)
}

/// Prints `span`, which ends at the tail, but nothing above `to`. Returns the number to continue from.
pub(super) async fn print(
    stream: &Stream,
    mut span: Span,
    to: Option<SeqNum>,
    output: &mut Output,
) -> Result<SeqNum, Stop> {
    let log = &stream.log;
    let color = log.name();
    let bound = to.map_or(SeqNum::MAX, SeqNum::above);
    let mut baseline = Baseline::take(log).await?;
    if let Some(baseline) = &baseline {
        // Statistics count open transactions, which the read must not wait for. Compaction never passes those.
        let readable = if stream.mode.uncommitted { SeqNum::MAX } else { log.tail().await? };
        span.end = span.end.max(end_of(&baseline.stats).min(readable));
    }
    // The shards of a wide color count at different moments, so prefer another round.
    if log.color().is_wide() && to.is_none() {
        baseline = None;
    }
    for _ in 0..ReadEnd::MAX_ROUNDS {
        span.end = span.end.min(bound).max(span.from);
        let mut round = ReadEnd::new(span.from..span.end);
        let mut limit = span.limit;
        let visit = |event| {
            if let Event::Record { number, .. } = event {
                round.on_record(number);
                limit = limit.map(|left| left - 1);
                if let Some(baseline) = &mut baseline {
                    baseline.printed += u64::from(Some(number) <= baseline.stats.last);
                }
            }
            stream.print(output, event)
        };
        span.walk(stream, visit).await?;
        output.flush()?;

        // Decide whether later records may have replaced some that the round has missed.
        let next = if limit == Some(0) { None } else { round.next_round(log).await? };
        let Some(next) = next else { return Ok(span.end) };
        if let Some(baseline) = baseline.take()
            && baseline.is_intact(log).await?
        {
            if bound < end_of(&baseline.stats) {
                note(&format!(
                    "{color} is compacted, so keys that changed after --to may be missing: omit it for all keys"
                ));
            }
            return Ok(span.end);
        }
        if next.end > bound {
            return Err(Stop::Failed(format!(
                "{color} was compacted while it was read, so keys that changed after --to may be missing: omit --to, \
                 or read the rest with `--from {}`",
                next.start
            )));
        }
        span = Span { from: next.start, end: next.end, limit };
    }
    Err(Stop::Failed(format!(
        "{color} is compacted faster than it is read, so keys may be missing: print to a file, or allow more time with \
         `flexlog color set '{color}' --compact --min-lag 1h`"
    )))
}
