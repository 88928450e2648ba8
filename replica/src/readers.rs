//! The clients that read: queries (reads, tails, trims), subscriptions, and requests for notes.
//!
//! [`ReadHandler`] serves them from read-only state. No answer depends on an unsettled number (I3).

mod backpressure;
mod by_color;
mod holds;
mod lookup;
mod notes;
mod query;
mod sleepers;
mod stats;
mod subscriptions;
mod trims;

use std::ops::Range;

use flexlog_planted::planted_bug;
use flexlog_protocol::api::Failure;
use flexlog_protocol::block::Block;
use flexlog_protocol::{Color, SeqNum, Tag, Time};
use rustc_hash::FxHashMap;

use crate::io::{Caller, Io};
use crate::message::{ConnId, Damage, FetchId, Records};
use crate::state::State;
use backpressure::{Backpressure, QueuedRead};
use notes::Notes;
pub(crate) use query::QueryKind;
use query::{Queries, Query};
use stats::Tallies;
pub(crate) use stats::{Count, Goal};
use subscriptions::Subscriptions;

/// The client request that a fetch serves.
#[derive(Debug)]
pub(crate) enum ClientFetch {
    /// The record with this number is the answer.
    Record {
        query: Query,
        number: SeqNum,
    },
    /// The answer depends on the store's records below `upto`.
    Search {
        query: Query,
        upto: SeqNum,
    },
    Subscription {
        caller: Caller,
        serial: u64,
        upto: SeqNum,
    },
}

impl ClientFetch {
    pub(crate) fn caller(&self) -> Caller {
        match self {
            Self::Record { query, .. } | Self::Search { query, .. } => query.caller,
            Self::Subscription { caller, .. } => *caller,
        }
    }
}

/// All outstanding requests of readers.
#[derive(Debug, Default)]
pub(crate) struct Readers {
    pub(crate) queries: Queries,
    pub(crate) subscriptions: Subscriptions,
    pub(crate) notes: Notes,
    pub(crate) backpressure: Backpressure,
    pub(crate) tallies: Tallies,
    /// Whether a leader has accepted this member's log since its start. See [`ReadHandler::doubts_absence`].
    pub(crate) is_confirmed: bool,
    fetches: FxHashMap<FetchId, ClientFetch>,
}

impl Readers {
    pub(crate) fn next_deadline(&self) -> Option<Time> {
        let deadlines = [self.queries.next_deadline(), self.notes.next_deadline(), self.subscriptions.next_deadline()];
        deadlines.into_iter().flatten().min()
    }

    /// Whether any reader waits on `color`.
    pub(crate) fn are_waiting_on(&self, color: Color) -> bool {
        self.queries.by_color.has(color) || self.subscriptions.by_color.has(color)
    }

    /// Whether a reader may need the next commit of `color`. A sleeping subscription does not.
    pub(crate) fn need_commit_of(&self, color: Color) -> bool {
        self.queries.by_color.has(color) || self.subscriptions.awake.has(color)
    }

    /// The colors that readers wait on, in no particular order.
    pub(crate) fn colors(&self) -> impl Iterator<Item = Color> {
        self.queries.by_color.colors().chain(self.subscriptions.by_color.colors())
    }

    pub(crate) fn unsubscribe(&mut self, caller: Caller) {
        if self.subscriptions.remove(caller).is_some_and(|subscription| subscription.is_queued) {
            self.backpressure.remove_subscription(caller);
        }
    }

    pub(crate) fn disconnect(&mut self, conn: ConnId) {
        self.notes.disconnect(conn);
        self.queries.disconnect(conn);
        self.subscriptions.disconnect(conn);
        self.backpressure.disconnect(conn);
    }

    /// Forgets every request, and returns them in an order that does not depend on hashing.
    pub(crate) fn take_all(&mut self) -> Vec<Caller> {
        // The next state may be a donor's, with trims that were not seen here.
        self.tallies.clear();
        let queries = self.queries.ids().into_iter().filter_map(|id| self.queries.remove(id));
        let mut callers: Vec<Caller> = queries.map(|query| query.caller).collect();
        let fetches = self.fetches.extract_if(|_, read| !matches!(read, ClientFetch::Subscription { .. }));
        let mut fetches: Vec<_> = fetches.map(|(fetch, read)| (fetch.0, read.caller())).collect();
        fetches.sort_unstable();
        for (fetch, caller) in fetches {
            self.backpressure.on_read_finished(caller.0, FetchId(fetch));
            callers.push(caller);
        }
        callers.extend(self.backpressure.take_queries());
        callers.extend(self.subscriptions.take_all());
        callers.extend(self.notes.take_if(|_, _| true));
        callers
    }

    fn start_fetch(&mut self, fetch: FetchId, read: ClientFetch) {
        self.backpressure.on_read_started(read.caller().0);
        self.fetches.insert(fetch, read);
    }

    pub(crate) fn finish_fetch(&mut self, fetch: FetchId) -> Option<ClientFetch> {
        self.fetches.remove(&fetch).inspect(|read| self.backpressure.on_read_finished(read.caller().0, fetch))
    }

    /// The tag that a read filters by.
    pub(crate) fn tag_of(&mut self, read: &ClientFetch) -> Option<Tag> {
        match read {
            ClientFetch::Record { .. } => None,
            ClientFetch::Search { query, .. } => query.tag.clone(),
            ClientFetch::Subscription { caller, .. } => self.subscriptions.get_mut(*caller)?.tag.clone(),
        }
    }
}

/// Serves readers. Its methods for queries are in `lookup`, those for subscriptions in `subscriptions`.
pub(crate) struct ReadHandler<'a> {
    pub(crate) readers: &'a mut Readers,
    pub(crate) state: &'a State,
    pub(crate) io: &'a mut Io,
}

impl ReadHandler<'_> {
    /// Starts as many of a client's queued reads as may run now.
    pub(crate) fn start_queued_reads(&mut self, conn: ConnId) {
        while let Some(read) = self.readers.backpressure.dequeue(conn) {
            match read {
                QueuedRead::Query(query) => self.serve(*query),
                QueuedRead::Subscription(id) => {
                    self.feed_after((conn, id), |subscription| subscription.is_queued = false)
                }
            }
        }
    }

    /// Lets a client's other reads pass one that has reached the archive.
    pub(crate) fn on_archive_read(&mut self, fetch: FetchId) {
        if let Some((conn, _)) = self.readers.fetches.get(&fetch).map(ClientFetch::caller) {
            self.readers.backpressure.on_archive_read(conn, fetch);
            self.start_queued_reads(conn);
        }
    }

    /// Handles the records that a read found, locally or on another member.
    pub(crate) fn on_found(&mut self, read: ClientFetch, records: Records) {
        match read {
            _ if self.readers.subscriptions.is_stale(&read) => {}
            // The remaining records of a dropped color are meaningless.
            ClientFetch::Record { query, .. } | ClientFetch::Search { query, .. } if self.is_dropped(query.color) => {
                self.serve(query);
            }
            ClientFetch::Search { ref query, .. }
                if self.doubts_absence() && (records.is_empty() || !matches!(query.kind, QueryKind::Read(_))) =>
            {
                self.fail(&read, self.unconfirmed())
            }
            ClientFetch::Record { query, number } => self.on_record(query, number, records),
            ClientFetch::Search { query: query @ Query { kind: QueryKind::Stats(_), .. }, upto } => {
                self.on_counted(query, upto, records);
            }
            ClientFetch::Search { query, upto } => self.on_searched(query, upto, records),
            ClientFetch::Subscription { caller, upto, .. } => self.deliver(caller, upto, Block::from_iter(records)),
        }
    }

    /// Handles the records that a subscription's scan found.
    pub(crate) fn on_scanned(&mut self, fetch: FetchId, records: Block) {
        let Some(read @ ClientFetch::Subscription { caller, upto, .. }) = self.readers.finish_fetch(fetch) else {
            return;
        };
        if !self.readers.subscriptions.is_stale(&read) {
            self.deliver(caller, upto, records);
        }
        self.start_queued_reads(caller.0);
    }

    /// Handles a read that found damage. Returns the read if it needs a repair, which it does not if the records are
    /// trimmed or about to be.
    pub(crate) fn on_damaged(&mut self, read: ClientFetch, damage: &Damage) -> Option<ClientFetch> {
        let state = self.state;
        match read {
            ClientFetch::Record { query, number } if state.log.will_trim(query.color, number) => self.park(query),
            ClientFetch::Search { query, upto }
                if query.starts_at_or_below(state.trim_horizon_of(query.color, query.tag.as_ref())) =>
            {
                self.on_searched(query, upto, Vec::new());
            }
            // The trim will wake it.
            ClientFetch::Subscription { caller, .. } if state.log.will_trim(damage.color, damage.number) => {
                if !self.readers.subscriptions.is_stale(&read) {
                    self.readers.subscriptions.get_mut(caller)?.is_fetching = false;
                }
            }
            read => return Some(read),
        }
        None
    }

    /// Restarts a read: its numbers were trimmed meanwhile, or repaired.
    pub(crate) fn retry(&mut self, read: ClientFetch) {
        match read {
            _ if self.readers.subscriptions.is_stale(&read) => {}
            ClientFetch::Record { query, .. } | ClientFetch::Search { query, .. } => self.serve(query),
            ClientFetch::Subscription { caller, .. } => self.feed_after(caller, |it| it.is_fetching = false),
        }
    }

    /// Continues a read after `gap`, which has no records.
    pub(crate) fn skip(&mut self, read: ClientFetch, gap: Range<SeqNum>) {
        let tag = self.readers.tag_of(&read);
        let (color, upto, limit) = match read {
            _ if self.readers.subscriptions.is_stale(&read) => return,
            ClientFetch::Search { query: Query { kind: QueryKind::Prev(_), color, .. }, .. } => {
                return self.readers.start_fetch(self.io.fetch_prev(color, tag, gap.start), read);
            }
            ClientFetch::Search { ref query, upto } => (query.color, upto, (1, 1)),
            ClientFetch::Record { ref query, number } => (query.color, number.above(), (1, 1)),
            ClientFetch::Subscription { caller, upto, .. } => {
                let Some(subscription) = self.readers.subscriptions.get_mut(caller) else { return };
                (subscription.color, upto, subscription.fetch_limit())
            }
        };
        self.readers.start_fetch(self.io.fetch(color, tag, gap.end.min(upto)..upto, limit), read);
    }

    pub(crate) fn fail(&mut self, read: &ClientFetch, why: Failure) {
        if self.readers.subscriptions.is_stale(read) || self.skip_unreadable(read) {
            return;
        }
        if let ClientFetch::Subscription { caller, .. } = *read {
            self.readers.unsubscribe(caller);
        }
        self.io.fail(read.caller(), why);
    }

    /// Fails all subscriptions and waiting queries of a color.
    pub(crate) fn fail_all(&mut self, color: Color, why: &Failure) {
        for caller in self.readers.subscriptions.by_color.get(color) {
            self.readers.unsubscribe(caller);
            self.io.fail(caller, why.clone());
        }
        for id in self.readers.queries.by_color.get(color) {
            self.readers.queries.remove(id).into_iter().for_each(|query| self.io.fail(query.caller, why.clone()));
        }
        self.readers.notes.take_trims(color).into_iter().for_each(|caller| self.io.fail(caller, why.clone()));
    }

    /// Whether the member must conclude nothing from a record that its store lacks. Its disk may have lost the end of
    /// its log, with the trim that freed the record, and only a leader would find that out.
    fn doubts_absence(&self) -> bool {
        planted_bug!(UnconfirmedMemberReportsLoss => return false);
        !self.readers.is_confirmed
    }

    fn unconfirmed(&self) -> Failure {
        Failure::NotReady(format!(
            "replica {} has had no leader since its start, so it cannot tell whether records were trimmed: if this \
             lasts, follow the advice of `flexlog status`",
            self.io.id
        ))
    }

    fn not_found(&self, color: Color, number: SeqNum) -> Failure {
        if self.doubts_absence() {
            return self.unconfirmed();
        }
        Failure::Unreadable(format!(
            "replica {} does not find the record {color}/{number}, which is settled",
            self.io.id
        ))
    }
}
