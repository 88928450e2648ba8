//! Requests the pages of tags that lookups have missed, and continues what has waited for them.

use std::collections::BTreeSet;
use std::sync::Arc;

use flexlog_protocol::journal::{JournalWrite, PageReader, ReadPages};
use flexlog_protocol::{Color, Time, mark};

use super::Replica;
use crate::message::RestoreError;
use crate::tags::{Base, PAGE_ADVICE, PAGES_PER_READ};
use crate::{Output, STEP_PAUSE_MICROS};

/// The most reads of pages at once.
const MAX_READS: usize = 4;
/// The pause before a failed read is repeated, in microseconds.
const RETRY_MICROS: u64 = 200_000;

#[derive(Debug, Default)]
pub(super) struct Paging {
    /// The state's base, and earlier ones that snapshots still read.
    bases: Vec<Arc<Base>>,
    reads: usize,
    /// When paused scans continue, and when failed reads are repeated.
    resume_at: Option<Time>,
    retry_at: Option<Time>,
}

impl Paging {
    pub(super) fn next_deadline(&self) -> Option<Time> {
        [self.resume_at, self.retry_at].into_iter().flatten().min()
    }

    pub(super) fn current(&self) -> Option<&Base> {
        self.bases.last().map(Arc::as_ref)
    }

    pub(super) fn add(&mut self, base: Option<&Arc<Base>>) {
        self.bases.extend(base.filter(|base| !self.bases.iter().any(|known| Arc::ptr_eq(known, base))).cloned());
    }
}

/// Reads the wanted pages at once, as only a start may.
pub(super) fn read_wanted(base: &Base, reader: Option<&dyn PageReader>) -> Result<(), RestoreError> {
    let reader = reader.ok_or_else(|| RestoreError("its tags are in page files: give it its SSD folder".into()))?;
    let mut pages = base.pages();
    for (page, result) in reader.read(&Vec::from(std::mem::take(&mut pages.wanted))) {
        pages.on_read(page, Ok(result.map_err(|error| RestoreError(error.why))?));
    }
    Ok(())
}

impl Replica {
    /// Whether a lookup between two steps has missed, so that a step would request its page.
    #[must_use]
    pub fn wants_pages(&self) -> bool {
        self.paging.reads < MAX_READS && self.state.tags.base().is_some_and(|base| !base.pages().wanted.is_empty())
    }

    /// Whether lookups of tags may miss.
    #[must_use]
    pub fn has_pages(&self) -> bool {
        self.state.tags.base().is_some()
    }

    /// A warning, while a page is known to be damaged.
    #[must_use]
    pub fn page_warning(&self) -> Option<String> {
        let why = self.state.tags.base()?.pages().damage()?;
        Some(format!(
            "a page of the tags of replica {} is damaged: {why}. It tries to copy them from another replica at the \
             shard's next write. If this warning stays: {PAGE_ADVICE}",
            self.io.id
        ))
    }

    pub(super) fn on_pages(&mut self, read: ReadPages) {
        self.paging.reads = self.paging.reads.saturating_sub(1);
        let mut colors = BTreeSet::new();
        let has_file = |base: &&Arc<Base>, file| base.pages().files.as_ref().is_some_and(|it| it.contains(&file));
        for (page, result) in read {
            let Some(base) = self.paging.bases.iter().find(|base| has_file(base, page.file)) else { continue };
            let mut pages = base.pages();
            if let Err(error) = &result {
                self.paging.retry_at.get_or_insert(self.io.now.after(RETRY_MICROS));
                if error.is_damage && !pages.is_damaged() {
                    self.io.out.push(Output::PageDamaged(error.why.clone()));
                }
            }
            colors.append(&mut pages.on_read(page, result));
        }
        self.puller.unblock(&mut self.state, &mut self.io);
        for color in colors {
            self.wake(color);
        }
    }

    /// Requests, evicts and releases pages at the end of a step.
    pub(super) fn maintain_pages(&mut self) {
        self.paging.add(self.state.tags.base());
        let now = self.io.now;
        let mut resumed = BTreeSet::<Color>::new();
        let resumes = self.paging.resume_at.take_if(|at| *at <= now).is_some();
        for base in self.paging.bases.extract_if(.., |base| Arc::strong_count(base) == 1) {
            mark!("page files are released");
            let mut pages = base.pages();
            self.io.out.extend(pages.files.take().map(|ids| Output::Journal(JournalWrite::ReleasePageFiles(ids))));
            resumed.append(&mut pages.take_waiting());
            drop(pages);
            self.puller.unblock(&mut self.state, &mut self.io);
        }
        if resumes {
            for base in &self.paging.bases {
                resumed.append(&mut base.pages().paused);
            }
        }
        for color in resumed {
            self.wake(color);
        }

        let Paging { bases, reads, resume_at, retry_at } = &mut self.paging;
        let retries = retry_at.take_if(|at| *at <= now).is_some();
        for base in bases.iter().rev() {
            let pages = &mut *base.pages();
            pages.evict();
            if retries {
                pages.wanted.extend(pages.failed.drain(..));
            }
            if !pages.paused.is_empty() {
                resume_at.get_or_insert(now.after(STEP_PAUSE_MICROS));
            }
            while *reads < MAX_READS && !pages.wanted.is_empty() {
                let count = pages.wanted.len().min(PAGES_PER_READ);
                self.io.out.push(Output::ReadPages(pages.wanted.drain(..count).collect()));
                *reads += 1;
            }
        }
    }
}
