//! The crashes of the tag journal, and its behavior on a damaged disk.

use flexlog_protocol::checksum::crc32c;
use flexlog_protocol::journal::JournalWrite::{
    self, AddPageFile, Append, AppendToRewrite, Attach, BeginRewrite, FinishRewrite, ReleasePageFiles,
};
use flexlog_protocol::journal::{JournalReady, Page, PageReader};

use super::*;
use crate::inspect::{Depth, examine};

/// A page with one entry.
const PAGE: &[u8] = b"\0\x01\x01kv";

/// Reads the only page of a file. The error says whether it is damaged.
fn read_page(pages: &dyn PageReader, file: u64) -> Result<(), bool> {
    let (_, read) = pages.read(&[Page { file, offset: 0, len: PAGE.len() as u16, crc: crc32c(PAGE) }]).remove(0);
    read.map(|block| assert_eq!(block.as_bytes(), PAGE)).map_err(|error| error.is_damage)
}

/// A store, and a model of its journal.
struct Journaled {
    store: ReplicaStore<SimDevice>,
    media: SimMedia,
    folder: SimFolder,
    recorder: Recorder,
    journal: Vec<u8>,
    rewrite: Vec<u8>,
    /// What each checkpoint must recover, by lsn.
    states: Vec<Vec<u8>>,
    now: Time,
}

impl Journaled {
    fn new() -> Self {
        let (media, folder) = (SimMedia::new(1 << 20), SimFolder::new());
        let (mut store, _) = open_tiered(&media, &folder, options(4096, 10)).unwrap();
        store.journal().unwrap().set_chunk_bytes(8);
        let (recorder, journal, rewrite, now) = Default::default();
        Self { store, media, folder, recorder, journal, rewrite, states: vec![Vec::new()], now }
    }

    fn write(&mut self, writes: &[JournalWrite]) {
        for write in writes {
            write.apply_to(&mut self.journal, &mut self.rewrite);
            self.store.journal().unwrap().write_journal(write.clone());
        }
    }

    /// Replaces the journal with one that names a new page file, and returns its id.
    fn rewrite_with_page(&mut self) -> u64 {
        let file = self.ready().unused_file;
        self.write(&[BeginRewrite, AddPageFile(file, PAGE.into()), AppendToRewrite(format!("{file}:").into())]);
        assert!(self.ready().is_writing_pages);
        self.work();
        assert!(!self.ready().is_writing_pages);
        self.write(&[FinishRewrite]);
        file
    }

    fn ready(&mut self) -> JournalReady {
        self.store.journal().unwrap().ready().unwrap()
    }

    fn work(&mut self) {
        self.now = self.now.after(60_000_000);
        while let Some(job) = self.store.background(self.now, Lsn(0)).unwrap() {
            job();
        }
    }

    fn checkpoint(&mut self, is_attached: bool) {
        if is_attached {
            self.write(&[Attach]);
        } else {
            self.journal.clear();
        }
        let lsn = self.states.len();
        self.states.push([&self.journal[..], b"state"].concat());
        self.store.checkpoint(Lsn(lsn as u64), b"state").unwrap();
        self.work();
        let fence = self.store.fence().unwrap();
        self.store.wait(fence).unwrap();
        self.recorder.fenced.store(lsn, Ordering::Relaxed);
        self.recorder.take(&self.media, &self.folder);
        self.work();
    }

    fn files(&self) -> Vec<String> {
        self.folder.list().unwrap().into_iter().filter(|name| name.ends_with(".journal")).collect()
    }

    fn check(&self, media: &SimMedia, folder: &SimFolder, fenced: usize) -> Result<(), String> {
        // The second opening follows the removal of leftover files.
        for _ in 0..2 {
            let (mut store, found) = open_tiered(media, folder, options(4096, 10)).map_err(|it| it.to_string())?;
            let (Lsn(lsn), state) = found.checkpoint.unwrap_or_default();
            if (lsn as usize) < fenced || state != self.states[lsn as usize] {
                return Err(format!("checkpoint {lsn} has {state:?}, and {fenced} was durable"));
            }
            while let Some(job) = store.background(Time(0), Lsn(0)).unwrap() {
                job();
            }
            if let Some((file, _)) = String::from_utf8_lossy(&state).split_once(':') {
                read_page(&*found.pages.unwrap(), file.parse().unwrap()).map_err(|_| format!("no page in {file}"))?;
            }
        }
        Ok(())
    }
}

fn try_journal(planted: Option<Bug>) -> Result<(), String> {
    flexlog_planted::plant(planted);
    let mut run = Journaled::new();
    run.recorder.watch(&run.media, &run.folder);
    run.write(&[BeginRewrite, AppendToRewrite("the first file".into())]);
    run.checkpoint(false);
    run.write(&[FinishRewrite, Append("tail".into())]);
    run.checkpoint(true);
    run.write(&[Append("a change".into()), BeginRewrite, AppendToRewrite("abandoned".into())]);
    run.checkpoint(true);
    // The journal is replaced while a job writes to it and to its replacement.
    run.write(&[BeginRewrite, Append("too late".into()), AppendToRewrite("replacement".into())]);
    let job = run.store.background(run.now, Lsn(0)).unwrap().unwrap();
    run.write(&[FinishRewrite, Append("more".into())]);
    job();
    run.work();
    run.checkpoint(true);
    assert_eq!(run.files().len(), 1);
    run.checkpoint(false);
    assert_eq!(run.files().len(), 0);
    let first = run.rewrite_with_page();
    run.checkpoint(true);
    let second = run.rewrite_with_page();
    run.write(&[ReleasePageFiles(first..=first)]);
    run.checkpoint(true);
    run.rewrite_with_page();
    run.checkpoint(true);
    let pages = run.store.journal().unwrap().pages();
    assert_eq!([first, second].map(|file| read_page(&*pages, file)), [Err(true), Ok(())], "one is not released");
    Recorder::unwatch(&run.media, &run.folder);
    flexlog_planted::plant(None::<Bug>);
    for Snapshot { media, folder, fenced } in run.recorder.drain() {
        let lines = media.lines().len();
        for choice in 0..1_u64 << (lines + folder.atoms()) {
            run.check(&media.crash_with(choice & ((1 << lines) - 1)), &folder.crash_with(choice >> lines), fenced)?;
        }
    }
    Ok(())
}

#[test]
fn every_crash_keeps_the_journal_of_its_checkpoint() {
    assert_eq!(try_journal(None), Ok(()));
    for bug in [Bug::JournalNameNotSynced, Bug::JournalRemovedBeforeCheckpoint] {
        assert!(try_journal(Some(bug)).is_err(), "{bug:?}");
    }
}

#[test]
fn a_checkpoint_does_not_repeat_the_journal() {
    let [small, large] = [10_000, 100_000].map(|len| {
        let mut run = Journaled::new();
        run.write(&[Append(vec![7; len].into())]);
        run.work();
        run.checkpoint(true);
        (run.store.usage().segments, run.store.head_bytes_left())
    });
    assert_eq!(small, large);
}

#[test]
fn a_damaged_journal_is_reported_until_it_is_rewritten() {
    let mut run = Journaled::new();
    run.write(&[Append("original".into())]);
    run.work();
    run.checkpoint(true);
    let name = run.files().remove(0);
    run.folder.create(&name).unwrap().append(b"0riginal").unwrap();
    let opened = |run: &Journaled| run.check(&run.media.copy(), &run.folder.copy(), 1);
    assert!(opened(&run).unwrap_err().contains(&name));
    let report = examine(&run.media.device(), "sim", Some(&run.folder), Depth::Everything);
    assert!(format!("{report:?}").contains(&name));
    run.work();
    assert!(run.ready().is_damaged);
    run.write(&[BeginRewrite, AppendToRewrite("original".into()), FinishRewrite]);
    assert!(run.store.checkpoint_wanted());
    run.checkpoint(true);
    assert_eq!((opened(&run), run.ready().is_damaged), (Ok(()), false));
}

#[test]
fn a_damaged_page_is_found_by_its_read_by_the_scrub_and_by_verify() {
    let mut run = Journaled::new();
    let file = run.rewrite_with_page();
    run.checkpoint(true);
    let name = format!("{file:016x}.pages");
    run.folder.create(&name).unwrap().append(b"\0\x01\x01kw").unwrap();
    assert_eq!(read_page(&*run.store.journal().unwrap().pages(), file), Err(true));
    let report = examine(&run.media.device(), "sim", Some(&run.folder), Depth::Everything);
    assert!(format!("{report:?}").contains(&name));
    (0..2).for_each(|_| run.work());
    assert!(run.ready().is_damaged);
}
