//! Tag files: merged tag indexes that say which SSD files have a tag, so that a search need not ask each of them.
//!
//! Each covers a set of files. They are merged in levels, so their number grows with the logarithm of the files'.
//!
//! ```text
//! header      as in an SSD file of version 2, with the complement of the tag file's id
//! postings    see [`crate::ssd::postings`]: the hash 0 with each covered file; each tag's hash with the files that
//!             have it; and last the pair (2^44 + 1, 1), whose 1 is the version
//! ```
//!
//! They are derived data, which no manifest lists. SSD files never change and their ids are never reused, so a tag file
//! stays true. One that is missing or damaged is built again, and searches ask the SSD files meanwhile.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use flexlog_planted::planted_bug;
use rustc_hash::FxHashMap;
use tracing::warn;

use super::Tier;
use crate::ssd::catalog::{Condition, Entry};
use crate::ssd::error::{Refusal, SsdError, is_temporary, write_error};
use crate::ssd::folder::Reading;
use crate::ssd::format::{Format, HEADER, file_seed, header};
use crate::ssd::handles::Handle;
use crate::ssd::manifest::path;
use crate::ssd::postings::{MAX_HASH, Posting, Postings, PostingsBuilder};
use crate::ssd::sink::{Sink, temporary};

const COVERED: u64 = 0;
/// Shows that the file is not cut short.
const END: Posting = (MAX_HASH + 1, 1);
/// The work of merging a posting, in the bytes by which steps are measured.
const POSTING_COST: u64 = 16;

fn name(id: u64) -> String {
    format!("{id:010}.tags")
}

/// The id in a tag file's name.
pub(super) fn tag_file_id(found: &str) -> Option<u64> {
    found.strip_suffix(".tags")?.parse().ok().filter(|id| name(*id) == found)
}

#[derive(Debug)]
pub(in crate::ssd) struct TagFile {
    pub(super) id: u64,
    handle: Arc<Handle>,
    seed: u32,
    pub(super) bytes: u64,
    /// The number of files that it covered when it was written.
    covered: usize,
    is_damaged: AtomicBool,
}

impl TagFile {
    pub(super) fn postings(&self) -> Postings {
        Postings::new(self.handle.clone(), self.seed, HEADER as u64..self.bytes)
    }

    pub(super) fn on_error(&self, error: &io::Error) {
        if !is_temporary(error) && !self.is_damaged.swap(true, Ordering::Relaxed) {
            warn!(file = name(self.id), %error, "a tag file is unreadable, and will be built again");
        }
    }
}

/// What the tag files said about one tag, by their ids.
#[derive(Debug, Default)]
pub(in crate::ssd) struct TagLookup(FxHashMap<u64, Option<Vec<u64>>>);

impl TagLookup {
    /// Whether a tag file knows that this file lacks the tag.
    pub(in crate::ssd) fn rules_out(&mut self, entry: &Entry, hash: u64) -> bool {
        let Some(tags) = &entry.tag_file else { return false };
        let read = || tags.postings().places(hash).inspect_err(|error| tags.on_error(error)).ok();
        let files = self.0.entry(tags.id).or_insert_with(read);
        files.as_ref().is_some_and(|files| files.binary_search(&entry.file.meta().id).is_err())
    }
}

/// An index to be merged.
#[derive(Debug)]
struct Input {
    /// `None` for the index of a single SSD file.
    tag_file: Option<Arc<TagFile>>,
    /// The sorted ids of the listed files that it covers.
    files: Vec<u64>,
    postings: Postings,
    bytes: u64,
    ahead: std::vec::IntoIter<Posting>,
}

impl Input {
    fn next(&mut self) -> io::Result<Option<Posting>> {
        loop {
            if self.ahead.len() == 0 {
                self.ahead = self.postings.read_on()?.into_iter();
            }
            let Some((hash, place)) = self.ahead.next() else { return Ok(None) };
            if self.tag_file.is_none() {
                return Ok(Some((hash, self.files[0])));
            }
            if (1..=MAX_HASH).contains(&hash) && self.files.binary_search(&place).is_ok() {
                return Ok(Some((hash, place)));
            }
        }
    }
}

/// A tag file that is being written.
#[derive(Debug)]
pub(super) struct TagMerge {
    id: u64,
    inputs: Vec<Input>,
    /// The next posting of each input.
    heads: BinaryHeap<Reverse<(Posting, usize)>>,
    last: Posting,
    builder: PostingsBuilder,
    sink: Sink,
}

impl Tier {
    /// Lets a tag file cover its files, in place of older ones. `next_id` is the manifest's.
    pub(super) fn open_tag_file(&self, id: u64, next_id: u64) -> io::Result<()> {
        let handle = self.0.handles.handle(&name(id));
        let seed = file_seed(self.0.store, !id);
        let mut tags = TagFile { id, bytes: handle.len()?, handle, seed, covered: 0, is_damaged: false.into() };
        let files = tags.postings().places(COVERED)?;
        // With a manifest from an older copy, the ids above it would be used for other files.
        if tags.postings().next(END.0, 0)? != Some(END.1) || files.last() >= Some(&next_id) {
            return Err(io::Error::other("it is incomplete, or newer than the manifest"));
        }
        tags.covered = files.len();
        let tags = Arc::new(tags);
        self.0.tag_files.lock().push(tags.clone());
        let mut catalog = self.0.catalog.write();
        for file in files {
            catalog.files.entry(file).and_modify(|entry| entry.tag_file = Some(tags.clone()));
        }
        Ok(())
    }

    /// Removes the tag files that are damaged or cover nothing, and returns all indexes by level.
    fn tag_levels(&self, fan_in: usize) -> BTreeMap<u32, Vec<Input>> {
        let input = |tag_file, files, postings, bytes| Input {
            tag_file,
            files,
            postings,
            bytes,
            ahead: Vec::new().into_iter(),
        };
        let mut levels: BTreeMap<u32, Vec<Input>> = BTreeMap::new();
        let mut covered: FxHashMap<u64, Vec<u64>> = FxHashMap::default();
        for (id, Entry { file, tag_file, condition, .. }) in &self.catalog().files {
            let has_index = file.format() == Format::Compressed && file.tag_bytes() > 0;
            match tag_file {
                Some(tags) if !tags.is_damaged.load(Ordering::Relaxed) => covered.entry(tags.id).or_default().push(*id),
                _ if has_index && matches!(condition, Condition::Normal | Condition::Settled) => {
                    levels.entry(0).or_default().push(input(None, vec![*id], file.postings(), file.tag_bytes()));
                }
                _ => {}
            }
        }
        self.0.tag_files.lock().retain(|tags| {
            let Some(files) = covered.remove(&tags.id) else {
                tags.handle.remove();
                return false;
            };
            let level = levels.entry(files.len().ilog(fan_in)).or_default();
            level.push(input(Some(tags.clone()), files, tags.postings(), tags.bytes));
            true
        });
        levels
    }
}

impl TagMerge {
    /// Begins the next merge, if one is due and fits.
    pub(super) fn begin(tier: &Tier) -> Result<Option<Self>, SsdError> {
        let fan_in = tier.0.settings.lock().sizes.fan_in;
        let space = tier.spare_space() / 2;
        let is_stale = |input: &Input| input.tag_file.as_ref().is_some_and(|tags| 2 * input.files.len() < tags.covered);
        let due = tier.tag_levels(fan_in).into_iter().find_map(|(level, mut inputs)| {
            // The newest SSD files may soon be merged themselves.
            if inputs.len() < if level == 0 { 2 * fan_in } else { fan_in } {
                inputs.retain(is_stale);
            }
            inputs.sort_by_key(|input| input.files[0]);
            inputs.truncate(fan_in);
            (1..=space).contains(&inputs.iter().map(|input| input.bytes).sum()).then_some(inputs)
        });
        let Some(inputs) = due else { return Ok(None) };
        let id = tier.0.next_tag_file.fetch_add(1, Ordering::Relaxed);
        let folder = &tier.0.folder;
        let sink = Sink::create(folder.clone(), name(id), &header(Format::Compressed, tier.0.store, !id), true);
        let mut sink = sink.map_err(|error| write_error(path(&**folder, &name(id)), error))?;
        let mut builder = PostingsBuilder::new(file_seed(tier.0.store, !id));
        let mut files: Vec<u64> = inputs.iter().flat_map(|input| &input.files).copied().collect();
        files.sort_unstable();
        for file in files {
            builder.push((COVERED, file), &mut sink.buffer);
        }
        // Each input starts at a posting that counts as written.
        let last = (COVERED, 0);
        let count = inputs.len();
        planted_bug!(TagFileOmitsInput => let count = count - 1);
        let heads = (0..count).map(|nth| Reverse((last, nth))).collect();
        Ok(Some(Self { id, inputs, heads, last, builder, sink }))
    }

    /// Does about `bytes` of work, and returns the merge unless it has ended.
    pub(super) fn step(mut self, tier: &Tier, bytes: u64) -> Result<Option<Self>, SsdError> {
        let id = self.id;
        let file = path(&*tier.0.folder, &name(id));
        let result = tier.require_space(0).and_then(|()| self.merge(tier, bytes, &file)).and_then(|()| {
            if !self.heads.is_empty() {
                return Ok(Some(self));
            }
            self.builder.push(END, &mut self.sink.buffer);
            self.builder.end_page(&mut self.sink.buffer);
            self.sink.finish().map_err(|error| write_error(file.clone(), error))?;
            tier.open_tag_file(id, u64::MAX).map_err(|source| Refusal::Io { file, source })?;
            Ok(None)
        });
        result.inspect_err(|_| remove(tier, id))
    }

    fn merge(&mut self, tier: &Tier, bytes: u64, file: &str) -> Result<(), SsdError> {
        for _ in 0..bytes / POSTING_COST {
            let Some(Reverse((posting, nth))) = self.heads.pop() else { break };
            if posting > self.last {
                self.builder.push(posting, &mut self.sink.buffer);
                self.sink.spill().map_err(|error| write_error(file.to_owned(), error))?;
                self.last = posting;
            }
            let input = &mut self.inputs[nth];
            let next = input.next().map_err(|source| {
                match &input.tag_file {
                    Some(tags) => tags.on_error(&source),
                    None if is_temporary(&source) => {}
                    None => tier.set_condition(input.files[0], Condition::NeedsRewrite),
                }
                Refusal::Io { file: format!("a tag index for {file}"), source }
            })?;
            self.heads.extend(next.map(|next| Reverse((next, nth))));
        }
        Ok(())
    }

    pub(super) fn abandon(self, tier: &Tier) {
        remove(tier, self.id);
    }
}

/// Removes an unfinished tag file. If that fails, the next opening does it.
fn remove(tier: &Tier, id: u64) {
    let _ = tier.0.folder.remove(&temporary(&name(id)));
    let _ = tier.0.folder.remove(&name(id));
}
