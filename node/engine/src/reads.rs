//! Reads records from the members' stores, at once or on another thread, and bounds the searches by tag in one run.

use std::collections::VecDeque;
use std::sync::Arc;

use flexlog_protocol::block::Block;
use flexlog_protocol::journal::{Page, PageReader};
use flexlog_protocol::media::{
    FileScrub, Late, LaterRead, LaterScrub, LogStore, Query, ReadError, Reading, Scanned, Scanning,
};
use flexlog_protocol::summary::{Summarizing, SummaryQuery};
use flexlog_protocol::{Record, SeqNum, Time, limit, mark};
use flexlog_replica::{Damage, Fetch, FetchId, Input};

use crate::Member;
use crate::large_records::LargeRecords;
use crate::refill::ChunkRead;
use crate::router::Router;

/// The most searches by tag in one call of [`Engine::run`](crate::Engine::run).
const MAX_SEARCHES: usize = 64;

/// The reason for a read of a store.
pub(crate) enum Purpose {
    Fetch(Fetch),
    Scrub,
}

/// A read that may block on a disk, and so must run off the engine's thread.
pub struct SlowRead {
    index: usize,
    fetch: Option<FetchId>,
    read: Box<dyn FnOnce() -> ReadResult + Send>,
}

/// The result of a [`SlowRead`], for [`Engine::read_done`](crate::Engine::read_done).
pub struct ReadDone {
    index: usize,
    result: ReadResult,
}

enum ReadResult {
    Records(Purpose, Late),
    Block(FetchId, Block),
    Chunk(ChunkRead),
    Scrub(FileScrub),
    Input(Box<Input>),
}

impl SlowRead {
    pub(crate) fn of_records(index: usize, purpose: Purpose, read: LaterRead) -> Self {
        let fetch = if let Purpose::Fetch(fetch) = &purpose { Some(fetch.id) } else { None };
        Self { index, fetch, read: Box::new(move || ReadResult::Records(purpose, read())) }
    }

    pub(crate) fn of_chunk(index: usize, read: impl FnOnce() -> ChunkRead + Send + 'static) -> Self {
        Self { index, fetch: None, read: Box::new(move || ReadResult::Chunk(read())) }
    }

    pub(crate) fn of_scrub(index: usize, check: LaterScrub) -> Self {
        Self { index, fetch: None, read: Box::new(move || ReadResult::Scrub(check())) }
    }

    pub(crate) fn of_pages(index: usize, reader: Arc<dyn PageReader>, pages: Vec<Page>) -> Self {
        let read = move || ReadResult::Input(Box::new(Input::Pages(reader.read(&pages))));
        Self { index, fetch: None, read: Box::new(read) }
    }

    /// What to pass to [`Engine::read_done`](crate::Engine::read_done) when the read reaches the archive, before its result.
    #[must_use]
    pub fn take_archive_notice(&mut self) -> Option<ReadDone> {
        Some(ReadDone {
            index: self.index,
            result: ReadResult::Input(Box::new(Input::ReadsArchive(self.fetch.take()?))),
        })
    }

    /// Performs the read. Call it on another thread.
    #[must_use]
    pub fn run(self) -> ReadDone {
        ReadDone { index: self.index, result: (self.read)() }
    }
}

#[derive(Default)]
pub(crate) struct Reads {
    /// Searches by tag deferred to the next run, with their members' indexes; and the number done in this run.
    searches: VecDeque<(usize, Fetch)>,
    searched: usize,
    large_records: LargeRecords,
}

impl Reads {
    /// Runs a bounded number of the deferred searches. One may start others, to skip records that must not be shown.
    pub(crate) fn search_on(&mut self, members: &[Member<impl LogStore>], router: &mut Router) {
        self.searched = 0;
        for _ in 0..self.searches.len().min(limit!(MAX_SEARCHES)) {
            let Some((index, search)) = self.searches.pop_front() else { break };
            self.fetch(&members[index], search, router);
        }
    }

    pub(crate) fn is_searching(&self) -> bool {
        !self.searches.is_empty()
    }

    /// Starts a read. A search by tag beyond [`MAX_SEARCHES`] is deferred.
    pub(crate) fn fetch(&mut self, member: &Member<impl LogStore>, fetch: Fetch, router: &mut Router) {
        if fetch.tag.is_some() && self.searched >= limit!(MAX_SEARCHES) {
            mark!("a search is postponed");
            self.searches.push_back((member.index, fetch));
        } else {
            self.read(member, fetch, router);
        }
    }

    /// Like [`Self::fetch`], but leaves the records in their stored form where the store can.
    pub(crate) fn scan(&mut self, member: &Member<impl LogStore>, fetch: Fetch, router: &mut Router) {
        match member.store.scan(fetch.query.with_tag(fetch.tag.as_ref())) {
            None => self.fetch(member, fetch, router),
            Some(Scanning::Done(block)) => self.scanned(member.index, fetch.id, block, router),
            Some(Scanning::Later(scan)) => {
                let id = fetch.id;
                let read = Box::new(move || match scan() {
                    Scanned::Block(block) => ReadResult::Block(fetch.id, block),
                    Scanned::Records(late) => ReadResult::Records(Purpose::Fetch(fetch), late),
                });
                router.reads.push(SlowRead { index: member.index, fetch: Some(id), read });
            }
        }
    }

    pub(crate) fn summarize(
        &mut self,
        member: &Member<impl LogStore>,
        query: Box<SummaryQuery>,
        fallback: Fetch,
        router: &mut Router,
    ) {
        let Some(started) = member.store.summarize(&query) else { return self.fetch(member, fallback, router) };
        let fetch = fallback.id;
        let input = move |summary| Input::Summarized { fetch, query, summary: Box::new(summary) };
        match started {
            Summarizing::Done(summary) => router.tell_member(member.index, input(summary)),
            Summarizing::Later(summarize) => {
                let read = Box::new(move || ReadResult::Input(Box::new(input(summarize()))));
                router.reads.push(SlowRead { index: member.index, fetch: Some(fetch), read });
            }
        }
    }

    pub(crate) fn on_done(
        &mut self,
        now: Time,
        members: &mut [Member<impl LogStore>],
        ReadDone { index, result }: ReadDone,
        router: &mut Router,
    ) {
        let member = &mut members[index];
        match result {
            ReadResult::Records(Purpose::Scrub, late) => member.scrub_read(now, late, router),
            ReadResult::Records(Purpose::Fetch(mut fetch), late)
                if late.error.is_none() && late.records.is_empty() && late.covered < fetch.query.upto =>
            {
                fetch.query.from = late.covered;
                self.read(member, fetch, router);
            }
            ReadResult::Records(Purpose::Fetch(fetch), late) => {
                router.tell_member(index, self.fetched(fetch.id, late.records, late.error));
            }
            ReadResult::Block(fetch, block) => self.scanned(index, fetch, block, router),
            ReadResult::Input(input) => router.tell_member(index, *input),
            ReadResult::Scrub(found) => member.files_scrubbed(now, found),
            ReadResult::Chunk(read) => member.on_chunk_read(read, router),
        }
    }

    fn scanned(&mut self, index: usize, fetch: FetchId, records: Block, router: &mut Router) {
        if LargeRecords::are_in(&records) {
            // A small neighbour would keep this reader's copy of the large record alive.
            let detached = records.iter().map(|(number, record)| (number, record.to_record().detached()));
            let records = if records.len() == 1 { records.to_records() } else { detached.collect() };
            return router.tell_member(index, self.fetched(fetch, records, None));
        }
        router.tell_member(index, Input::Scanned { fetch, records });
    }

    fn read(&mut self, member: &Member<impl LogStore>, mut fetch: Fetch, router: &mut Router) {
        let Member { index, ref store, .. } = *member;
        let mut records = Vec::new();
        let query @ Query { color, tag, from, upto, .. } = fetch.query.with_tag(fetch.tag.as_ref());
        self.searched += usize::from(tag.is_some());
        let read = if fetch.is_backward {
            store.prev(color, tag, upto.below().unwrap_or(SeqNum::MIN), &mut records)
        } else {
            store.read(query, &mut records)
        };
        let is_unfinished = tag.is_some() && !fetch.is_backward && records.is_empty();
        match read {
            // The recursion is bounded by `MAX_SEARCHES`.
            Ok(Reading::Done { covered }) if is_unfinished && from < covered && covered < upto => {
                fetch.query.from = covered;
                self.fetch(member, fetch, router);
            }
            Ok(Reading::Later(read)) => router.reads.push(SlowRead::of_records(index, Purpose::Fetch(fetch), read)),
            read => router.tell_member(index, self.fetched(fetch.id, records, read.err())),
        }
    }

    fn fetched(&mut self, fetch: FetchId, mut records: Vec<(SeqNum, Record)>, error: Option<ReadError>) -> Input {
        self.large_records.share(&mut records);
        // Deliver the records that were read. The next fetch starts at the unreadable one, and reports the error.
        match error.filter(|_| records.is_empty()) {
            Some(error @ ReadError::Unavailable { .. }) => Input::Unavailable { fetch, why: error.to_string() },
            error => Input::Fetched { fetch, result: error.map_or(Ok(records), |error| Err(Damage::from(error))) },
        }
    }
}
