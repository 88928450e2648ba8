//! Searches ended calls, newest first, with bounded work for each page.
//!
//! The calls above the store's floor are only in the log. A search reads the index backwards, in windows, down to the
//! floor, and continues in the store. A cell has the number of its record, so the cells that the collector adds
//! between two pages are recognized and skipped: every call that had ended before the first page is listed once.

use std::fmt;
use std::str::FromStr;

use flexlog_protocol::SeqNum;
use futures::StreamExt;
use serde::{Deserialize, Serialize};

use super::{ENDED, Ended, EndedCall, Outcome, key_prefix, time_of_key};
use crate::core::admin::Admin;
use crate::core::calling::CallError;
use crate::core::collect::RESULT_MILLIS;
use crate::core::engine::Engine;
use crate::core::outside::{Followed, Last};
use crate::core::record::{Entry, Id, tags};

/// The windows that one page may read. It ends sooner once it has read [`MAX_BYTES`].
const MAX_WINDOWS: usize = 16;
const MAX_BYTES: usize = 16 << 20;
/// How far the times of records may be out of order, because workers' clocks differ or an append was delayed.
const MAX_DISORDER_MILLIS: u64 = 5 * 60 * 1000;

/// Selects ended calls. The default selects the newest 100. Times are in milliseconds since 1970.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Search {
    /// Only calls of this function.
    pub function: Option<String>,
    /// Only calls with this key. The first 256 bytes are compared.
    pub key: Option<String>,
    /// Only calls with this outcome.
    pub outcome: Option<Outcome>,
    /// Only calls that ended at or after this time.
    pub since: Option<u64>,
    /// Only calls that ended at or before this time.
    pub until: Option<u64>,
    /// Only the call with this id.
    pub id: Option<Id>,
    /// The most calls on the page, up to [`Search::MAX_LIMIT`].
    pub limit: Option<usize>,
    /// The [`EndedCalls::next`] of the previous page.
    pub cursor: Option<SearchCursor>,
}

impl Search {
    /// The most calls that one page can have.
    pub const MAX_LIMIT: usize = 1000;
    const DEFAULT_LIMIT: usize = 100;

    fn matches(&self, call: &EndedCall) -> bool {
        let is_preview_of = |preview: &str, text: &str| {
            let is_cut = |kept: &&str| kept.len() + 4 > super::RESULT_BYTES;
            preview == text || preview.strip_suffix('…').filter(is_cut).is_some_and(|kept| text.starts_with(kept))
        };
        self.function.as_ref().is_none_or(|function| is_preview_of(&call.function, function))
            && self.key.as_ref().is_none_or(|key| call.key.as_ref().is_some_and(|own| is_preview_of(own, key)))
            && self.outcome.is_none_or(|outcome| outcome == call.outcome)
            && self.since.is_none_or(|since| since <= call.ended)
            && self.until.is_none_or(|until| call.ended <= until)
    }
}

/// A page of ended calls.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct EndedCalls {
    /// The matching calls, newest first.
    pub calls: Vec<EndedCall>,
    /// Where the search continues. `None`: there are no older calls.
    pub next: Option<SearchCursor>,
}

/// The position of a search. It converts to and from text, and is valid at every worker of the application.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct SearchCursor {
    /// The calls whose last records are at or above this number have been examined.
    below: SeqNum,
    /// The last key that was examined in the store. `None`: the search is still in the log.
    after: Option<String>,
}

impl fmt::Display for SearchCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.below.to_raw())?;
        self.after.iter().try_for_each(|after| write!(f, "-{after}"))
    }
}

impl FromStr for SearchCursor {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (below, after) = text.split_once('-').map_or((text, None), |(below, after)| (below, Some(after)));
        let is_key = |key: &str| key.len() <= 44 && key.bytes().all(|byte| byte.is_ascii_hexdigit());
        let below = u64::from_str_radix(below, 16).ok().filter(|_| after.is_none_or(is_key));
        let below = below.ok_or_else(|| format!("invalid cursor '{text:.80}': pass `next` of the previous page"))?;
        Ok(Self { below: SeqNum::from_raw(below), after: after.map(str::to_owned) })
    }
}

impl From<SearchCursor> for String {
    fn from(cursor: SearchCursor) -> Self {
        cursor.to_string()
    }
}

impl TryFrom<String> for SearchCursor {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

/// One page of a search, while it is being filled.
struct Scan<'a> {
    engine: &'a Engine,
    search: &'a Search,
    /// The time of the oldest calls that can match.
    since: u64,
    limit: usize,
    calls: Vec<EndedCall>,
    cursor: SearchCursor,
    bytes: usize,
    is_complete: bool,
}

impl Scan<'_> {
    fn is_full(&self) -> bool {
        self.calls.len() >= self.limit
    }

    fn continue_in_store(&mut self) {
        self.cursor.after = Some(self.search.until.map(key_prefix).unwrap_or_default());
    }

    /// The number and the time of the last index record below `number`, if the log has one.
    async fn record_below(&self, number: SeqNum) -> Option<(SeqNum, u64)> {
        let Last::Record(number, payload) = self.engine.log.last(&tags::index(), number.below()?).await else {
            return None;
        };
        Some((number, Entry::of(&payload).ok()?.at))
    }

    /// Examines the next window of the log.
    async fn read_log(&mut self) -> Result<(), CallError> {
        // The log is read first: what it no longer has is below the floor by then.
        let last = self.record_below(self.cursor.below).await;
        let (_, floor) = self.engine.tables.get(ENDED, "", SeqNum::MIN).await;
        let Some((last, at)) = last.filter(|(last, _)| *last >= floor) else {
            self.cursor.below = self.cursor.below.min(floor);
            self.continue_in_store();
            return Ok(());
        };
        if at.saturating_add(MAX_DISORDER_MILLIS) < self.since {
            self.is_complete = true;
            return Ok(());
        }
        if let Some(until) = self.search.until
            && self.record_below(floor).await.is_some_and(|(_, at)| at > until.saturating_add(MAX_DISORDER_MILLIS))
        {
            self.cursor.below = floor;
            return Ok(());
        }
        let first =
            SeqNum::from_raw(last.to_raw().saturating_sub((self.engine.timing.search_window - 1).into())).max(floor);
        let Some(found) = self.matches_between(first, last).await? else { return Ok(()) };
        for (number, call) in found.into_iter().rev() {
            if self.is_full() {
                return Ok(());
            }
            self.calls.push(call);
            self.cursor.below = number;
        }
        self.cursor.below = first;
        Ok(())
    }

    /// The matches from `first` to the index record `last`. `None`: the log was trimmed meanwhile.
    async fn matches_between(
        &mut self,
        first: SeqNum,
        last: SeqNum,
    ) -> Result<Option<Vec<(SeqNum, EndedCall)>>, CallError> {
        let mut records = self.engine.log.follow(Some(&tags::index()), first);
        let mut found = Vec::new();
        while let Some(Followed::Record(number, payload)) = records.next().await {
            self.bytes += payload.len();
            let entry = Entry::of(&payload).map_err(CallError::Stopped)?;
            let ended = Ended::of_event(entry.id, entry.at, &entry.event).filter(|_| number <= last);
            found.extend(ended.map(|ended| (number, ended.call)).filter(|(_, call)| self.search.matches(call)));
            if number >= last {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    /// Examines the next window of the store.
    async fn read_store(&mut self, after: &str) -> Result<(), CallError> {
        let listed = self
            .engine
            .tables
            .health
            .watch(self.engine.tables.store.list(ENDED, after, self.engine.timing.search_window as usize))
            .await;
        let (cells, _) = listed.map_err(|error| CallError::Unavailable(error.to_string()))?;
        let is_last_window = cells.len() < self.engine.timing.search_window as usize;
        for (key, cell) in cells {
            if time_of_key(&key).is_some_and(|ended| ended < self.since) {
                self.is_complete = true;
                return Ok(());
            }
            if self.is_full() {
                return Ok(());
            }
            if let Some(json) = cell.value.filter(|_| cell.version.0 < self.cursor.below) {
                self.bytes += json.len();
                let damaged = || format!("the cell {key} of {ENDED} is damaged: search with an earlier `until`");
                let call = Ended::of_cell(&key, &json).ok_or_else(|| CallError::Conflict(damaged()))?.call;
                self.calls.extend(self.search.matches(&call).then_some(call));
            }
            self.cursor.after = Some(key);
        }
        self.is_complete = is_last_window;
        Ok(())
    }
}

impl Admin<'_> {
    pub async fn search(self, search: &Search) -> Result<EndedCalls, CallError> {
        self.engine.check_running()?;
        if let Some(id) = search.id {
            let call = self.engine.ended_call(id).await?.map(|ended| ended.call).filter(|call| search.matches(call));
            return Ok(EndedCalls { calls: call.into_iter().collect(), next: None });
        }
        let mut scan = Scan {
            engine: self.engine,
            search,
            since: search.since.unwrap_or(0).max(self.engine.host.now().saturating_sub(RESULT_MILLIS)),
            limit: search.limit.unwrap_or(Search::DEFAULT_LIMIT).clamp(1, Search::MAX_LIMIT),
            calls: Vec::new(),
            cursor: search.cursor.clone().unwrap_or(SearchCursor { below: SeqNum::MAX, after: None }),
            bytes: 0,
            is_complete: false,
        };
        for _ in 0..MAX_WINDOWS {
            if scan.is_complete || scan.is_full() || scan.bytes >= MAX_BYTES {
                break;
            }
            match scan.cursor.after.clone() {
                None => scan.read_log().await?,
                Some(after) => scan.read_store(&after).await?,
            }
        }
        Ok(EndedCalls { calls: scan.calls, next: (!scan.is_complete).then_some(scan.cursor) })
    }
}
