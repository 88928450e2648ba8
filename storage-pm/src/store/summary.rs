//! Totals and searches by time: from the sums of the SSD files, and above them from the area's [zones](crate::index::zones).

use std::ops::Range;

use flexlog_protocol::SeqNum;
use flexlog_protocol::api::Tally;
use flexlog_protocol::media::Device;
use flexlog_protocol::quota::EXPIRED_KEYS_TAG;
use flexlog_protocol::summary::{Hidden, Summarizing, Summary, SummaryQuery, Totals, Wanted};

use super::ReplicaStore;
use crate::index::ColorIndex;
use crate::index::zones::{AppendSums, Zone};

/// The maximum number of zones that one summary passes, since it runs on the store's thread.
const MAX_ZONES: usize = 16 << 10;
/// The maximum number of adjacent zones with removed records that the caller is told to read at once.
const MAX_READ_ZONES: usize = 32;

impl<D: Device> ReplicaStore<D> {
    /// Implements `LogStore::summarize`.
    pub(super) fn start_summary(&self, query: &SummaryQuery) -> Option<Summarizing> {
        let SummaryQuery { color, numbers: Range { start, end }, .. } = *query;
        if self.index.trim_point(color) >= Some(start) {
            return None;
        }
        let index = self.index.get(color);
        let files = self.offload.as_ref().and_then(|offload| Some((offload, offload.tier.highest(color)?)));
        let Some((offload, highest)) = files.filter(|(_, highest)| *highest >= start) else {
            let mut summary = summarize_zones(index?, query);
            let Tally { first, last, .. } = &mut summary.totals.tally;
            for (number, time) in first.iter_mut().chain(last) {
                *time = self.read_at(color, *number, index?.find(*number)?).ok()?.attributes().time;
            }
            return Some(Summarizing::Done(summary));
        };
        let numbers = start..index.and_then(|index| index.first(start, end)).map_or(end, |(first, _)| first);
        if numbers.is_empty() {
            // A file may or may not have the area's records too.
            let to_read = start..end.min(highest.above());
            return Some(Summarizing::Done(Summary { totals: Totals::default(), to_read }));
        }
        let tier = offload.tier.clone();
        let query = SummaryQuery { numbers, ..query.clone() };
        Some(Summarizing::Later(Box::new(move || tier.summarize(&query))))
    }
}

/// Passes zones until one must be read, or a record is in none. The times of the first and last record are left out.
fn summarize_zones(index: &ColorIndex, query: &SummaryQuery) -> Summary {
    let Range { mut start, end } = query.numbers;
    let mut totals = Totals::default();
    let (suspect, unlisted_upto) = match &query.wanted {
        Wanted::Totals(hidden) => (first_suspect(index, hidden, start).min(end), hidden.unlisted_upto),
        Wanted::SkipBefore(_) => (end, None),
    };
    let is_inexact = |zone: &Zone| zone.has_removed || zone.sums.is_tagged && Some(zone.first) <= unlisted_upto;
    let mut zones = index.zones.iter_from(start);
    for _ in 0..MAX_ZONES {
        let Some((next, _)) = index.first(start, end) else { return Summary { totals, to_read: end..end } };
        let read_upto = move |upto: SeqNum| Summary { totals, to_read: next..upto.min(end) };
        let Some(zone @ &Zone { first, last, records, sums, .. }) = zones.next() else { return read_upto(end) };
        let AppendSums { payload, max_time, is_tagged } = sums;
        match query.wanted {
            _ if next < first => return read_upto(first),
            Wanted::SkipBefore(time) if max_time >= Some(time) => return read_upto(last.above()),
            Wanted::SkipBefore(_) => {}
            Wanted::Totals(_) if first < next || suspect <= last || is_inexact(zone) => {
                let inexact = zones.take(MAX_READ_ZONES).take_while(|zone| is_inexact(zone));
                return read_upto(inexact.last().map_or(last, |zone| zone.last).above());
            }
            Wanted::Totals(_) => {
                let (first, last) = (Some((first, None)), Some((last, None)));
                let tally = Tally { records: records.into(), bytes: payload.into(), first, last };
                totals.add(&Totals { tally, max_time, is_tagged, cost: 0 });
            }
        }
        start = last.above().min(end);
    }
    Summary { totals, to_read: start..start }
}

/// The first record from `start` on that may be hidden even if the index has not removed it yet.
fn first_suspect(index: &ColorIndex, hidden: &Hidden, start: SeqNum) -> SeqNum {
    let void = hidden.holes.iter().find_map(|hole| index.first(start.max(hole.start), hole.end));
    let tags = hidden.tags.iter().filter(|(_, point)| start <= *point);
    let trimmed = tags.filter_map(|(tag, point)| index.range_tagged(tag, start, point.above()).next());
    let expired =
        hidden.tags.iter().find(|(tag, point)| start <= *point && tag.as_bytes() == EXPIRED_KEYS_TAG.as_bytes());
    let held = expired.and_then(|(_, point)| index.tagged()?.first_held_by_keys(start..=*point));
    trimmed.chain(void).map(|(number, _)| number).chain(held).min().unwrap_or(SeqNum::MAX)
}
