//! A store on simulated media, a model of its contents, and the check that compares the two.
//!
//! The model is the list of writes, in order. After a crash the store must match a prefix of them that includes every
//! fenced write.
#![allow(dead_code)]

mod expected;
pub mod v1;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub use expected::{Expected, Write, surviving_entries};
use flexlog_protocol::entry::push_assign;
use flexlog_protocol::media::{FenceId, LogStore, Query, ReadError, Recovered, StoreError};
use flexlog_protocol::peer::Staged;
use flexlog_protocol::{
    Append, Assign, Attributes, Body, ClusterId, Color, Condition, Entry, Epoch, Incarnation, Lsn, Marks, Note,
    Position, Record, ReplicaId, SeqNum, SessionId, ShardId, StoreId, Tag, Time, Token, TraceContext, UnixNanos, View,
    ViewNumber,
};
use flexlog_storage_pm::device::{Fences, SimDevice, SimMedia, SplitMix};
use flexlog_storage_pm::ssd::SimFolder;
use flexlog_storage_pm::{Closed, OpenError, Options, Owner, ReplicaStore};
use uuid::Uuid;

pub const OWNER: Owner = Owner { cluster: ClusterId(Uuid::from_u128(1)), replica: ReplicaId(2) };
pub const STORE: StoreId = StoreId(Uuid::from_u128(3));

pub fn options(segment_bytes: u64, segments: u64) -> Options {
    // Without the cache, every read comes from the medium.
    Options { segment_bytes, limit_bytes: 8192 + segments * segment_bytes, cache_bytes: 0, ..Options::default() }
}

pub fn session() -> SessionId {
    SessionId { epoch: Epoch(1), lsn: Lsn(1) }
}

pub fn token(seq: u64) -> Token {
    Token { shard: ShardId(0), session: session(), seq }
}

pub fn append(seq: u64, color: u64, payloads: &[Vec<u8>]) -> Append {
    let records = payloads.iter().map(|payload| Record::new(payload.clone()).unwrap()).collect();
    Append::new(token(seq), Color(color), None, records).unwrap()
}

pub fn open(media: &SimMedia, options: Options) -> Result<(ReplicaStore<SimDevice>, Recovered), OpenError> {
    Closed::open(media.device(), "sim".to_owned(), OWNER, STORE, options)?.open_alone(Uuid::from_u128(77))
}

/// Like `open`, with a folder for SSD files.
pub fn open_tiered(
    media: &SimMedia,
    folder: &SimFolder,
    options: Options,
) -> Result<(ReplicaStore<SimDevice>, Recovered), OpenError> {
    let closed = Closed::open(media.device(), "sim".to_owned(), OWNER, STORE, options)?;
    closed.with_ssd(Arc::new(folder.clone())).open_alone(Uuid::from_u128(77))
}

/// Adds a time, a trace context, both or neither, depending on the record's checksum.
pub fn with_attributes(record: Record) -> Record {
    let crc = record.crc();
    let time = UnixNanos::from_raw(u64::from(crc) << 20).filter(|_| crc & 3 != 0);
    let trace = TraceContext::new([crc as u8; 16], [1; 8], 1).filter(|_| crc & 4 != 0).map(Box::new);
    record.with_attributes(Attributes { time, trace })
}

/// Adds headers, and tags up to the limit. The tags repeat, since each distinct one is read after every crash.
pub fn with_extensions(record: Record) -> Record {
    let added = (record.tags().len() as u8..64).map(|nth| Tag::new(vec![b't' + nth % 2]).unwrap());
    let record = added.fold(record, |record, tag| record.with_tag(tag).unwrap());
    record.with_headers([("k", Some("v")), ("k", None)]).unwrap()
}

/// A record whose contents are derived from `n`.
fn record(n: u32) -> Record {
    let tags = (0..n % 3).map(|i| Tag::new(vec![i as u8; i as usize]).unwrap()).collect();
    with_attributes(Record::with_tags(vec![n as u8; (n % 5) as usize * 23], tags).unwrap())
}

pub fn read_all(store: &dyn LogStore, color: u64) -> Vec<(SeqNum, Record)> {
    let mut records = Vec::new();
    store.read_through(Query::new(Color(color), SeqNum::MIN..SeqNum::MAX), &mut records).unwrap();
    records
}

/// The last record up to `upto`, from whichever tier.
pub fn prev(
    store: &dyn LogStore,
    color: Color,
    tag: Option<&Tag>,
    upto: SeqNum,
) -> Result<Option<(SeqNum, Record)>, ReadError> {
    let mut found = Vec::new();
    store.prev(color, tag, upto, &mut found)?.wait(&mut found)?;
    Ok(found.pop())
}

/// All records with a tag, a few at a time.
pub fn read_all_tagged(store: &dyn LogStore, color: u64, tag: &Tag) -> Result<Vec<(SeqNum, Record)>, ReadError> {
    let mut records = Vec::new();
    let mut from = SeqNum::MIN;
    loop {
        let mut batch = Vec::new();
        store.read_through(
            Query::new(Color(color), from..SeqNum::MAX).with_tag(Some(tag)).limit(3, usize::MAX),
            &mut batch,
        )?;
        let Some((last, _)) = batch.last() else { return Ok(records) };
        from = SeqNum::from_raw(last.to_raw() + 1);
        records.append(&mut batch);
    }
}

/// Opens a crash image. Returns the store, its recovered state, and the length of the matching prefix of `writes`,
/// which is at least `fenced`.
pub fn recover(
    media: &SimMedia,
    folder: Option<&SimFolder>,
    options: Options,
    writes: &[Write],
    fenced: usize,
) -> Result<(ReplicaStore<SimDevice>, Recovered, usize), String> {
    let (store, recovered) = World::open(media, folder, options).map_err(|error| error.to_string())?;
    let has_repairs = writes.iter().any(|write| matches!(write, Write::Repaired(..)));
    if let Some(error) = store.damaged().first().filter(|_| !has_repairs) {
        return Err(format!("a crash must not damage records: {error}"));
    }
    let mut why = None;
    // Recovery does not report copies, so read them to see which unfenced ones survived.
    let copied = |len: usize, expected: &Expected| {
        writes[fenced..len].iter().all(|write| match write {
            Write::Copied(color, first, records) => {
                let last = first.plus(records.len() as u32 - 1).unwrap();
                let found = prev(&store, *color, None, last).ok().flatten();
                expected.trimmed(*color, last) || found.is_some_and(|(number, _)| number == last)
            }
            _ => true,
        })
    };
    let prefix = (fenced..=writes.len()).rev().find(|len| {
        let expected = Expected::after(&writes[..*len]);
        let differs = expected.differs(&recovered);
        let is_match = differs.is_none() && copied(*len, &expected);
        // Format the mismatch only if no prefix matches, since this runs very often.
        why = differs.map(|what| (what, expected));
        is_match
    });
    match prefix {
        Some(prefix) => Ok((store, recovered, prefix)),
        None => {
            let why = why.map_or_else(String::new, |(what, expected)| {
                format!("; the shortest differs in its {what}: expected {expected:?}, found {recovered:?}")
            });
            Err(format!("no prefix of {fenced} to {} writes matches{why}", writes.len()))
        }
    }
}

/// Checks reads by tag against `all`, the records of a color.
fn check_tags(
    store: &ReplicaStore<SimDevice>,
    expected: &Expected,
    color: u64,
    all: &[(SeqNum, Record)],
) -> Result<(), String> {
    let tags: BTreeSet<&Tag> = all.iter().flat_map(|(_, record)| record.tags()).collect();
    let why = |error: ReadError| error.to_string();
    for tag in tags {
        let found = read_all_tagged(store, color, tag).map_err(why)?;
        let of: Vec<&(SeqNum, Record)> = all.iter().filter(|(_, record)| record.has_tag(tag)).collect();
        let needed = |(number, _): &&&(SeqNum, Record)| {
            !expected.is_trimmed_under(Color(color), *number, tag) && !expected.is_void(Color(color), *number)
        };
        let lost = of.iter().filter(needed).find(|one| !found.contains(one));
        let wrong = found.iter().find(|one| !of.contains(one));
        if lost.is_some() || wrong.is_some() || !found.is_sorted_by(|a, b| a.0 < b.0) {
            return Err(format!("under {tag:?} color {color} lacks {lost:?}, and has {wrong:?}"));
        }
        let at = |index: usize| found.get(index).map(|(number, _)| number.to_raw());
        let middle = at(found.len() / 2);
        for raw in [Some(u64::MAX), middle, middle.map(|raw| raw - 1)].into_iter().flatten() {
            let upto = SeqNum::from_raw(raw);
            let last = prev(store, Color(color), Some(tag), upto).map_err(why)?;
            if last.as_ref() != found.iter().rfind(|(number, _)| *number <= upto) {
                return Err(format!("the last record of {color} under {tag:?} up to {upto} is {last:?}"));
            }
        }
    }
    Ok(())
}

/// Checks that a store holds exactly the expected records. `allow_trimmed` is for a store that has not been given its
/// trim points yet.
pub fn check(
    store: &ReplicaStore<SimDevice>,
    expected: &Expected,
    tiered: bool,
    allow_trimmed: bool,
) -> Result<(), String> {
    let mut count = 0;
    for color in 1..=3 {
        let mut found = Vec::new();
        let read = store.read_through(Query::new(Color(color), SeqNum::MIN..SeqNum::MAX), &mut found);
        read.map_err(|error| error.to_string())?;
        count += found.len() as u64;
        let numbers: BTreeSet<SeqNum> = found.iter().map(|(number, _)| *number).collect();
        if !found.is_sorted_by(|a, b| a.0 < b.0) {
            return Err("numbers are not in order".to_owned());
        }
        // Try only a few bounds, because this check follows each of very many crashes.
        let at = |index: usize| found.get(index).map(|(number, _)| number.to_raw());
        let middle = at(found.len() / 2);
        let bounds =
            [Some(u64::MAX), middle, middle.map(|raw| raw.saturating_sub(1)), at(0).map(|raw| raw.saturating_sub(1))];
        for raw in bounds.into_iter().flatten() {
            let upto = SeqNum::from_raw(raw);
            let last = prev(store, Color(color), None, upto).map_err(|error| error.to_string())?;
            // Removed records may be skipped.
            let mut before = found.iter().rev().skip_while(|(number, _)| *number > upto);
            let is_match = |one: &&(SeqNum, Record)| {
                last.as_ref() == Some(*one) || !expected.is_removed(Color(color), one.0, &one.1)
            };
            if last.as_ref() != before.find(is_match) {
                return Err(format!("the last record of {color} up to {upto} is {last:?}"));
            }
        }
        for (number, record) in &found {
            let wanted = expected.records.get(&(Color(color), *number));
            if wanted.map(|wanted| (wanted, wanted.attributes())) != Some((record, record.attributes())) {
                return Err(format!("{color}/{number} is {record:?} and should be {wanted:?}"));
            }
            if !allow_trimmed && expected.trimmed(Color(color), *number) {
                return Err(format!("{color}/{number} is trimmed but still readable"));
            }
        }
        for ((c, number), record) in expected.records.range((Color(color), SeqNum::MIN)..=(Color(color), SeqNum::MAX)) {
            let may_be_missing = || expected.trimmed(*c, *number) || expected.is_removed(*c, *number, record);
            if !numbers.contains(number) && !may_be_missing() {
                return Err(format!("{color}/{number} is lost"));
            }
        }
        check_tags(store, expected, color, &found)?;
    }
    let usage = store.usage();
    // Trimmed records may linger in SSD files, and moved ones may also be in the area.
    let counted = if tiered { usage.records + usage.ssd_records >= count } else { usage.records == count };
    if !counted {
        return Err(format!("{} records are counted, {count} are readable", usage.records));
    }
    for staged in expected.staged.iter().filter(|staged| !expected.dropped.contains(&staged.token)) {
        match store.read_staged(staged.token).map_err(|error| error.to_string())? {
            Some(append) if append.digest() == staged.digest => {}
            other => return Err(format!("{} is {other:?}", staged.token)),
        }
    }
    Ok(())
}

/// A store on simulated media, driven in step with its model.
pub struct World {
    pub media: SimMedia,
    /// The folder for SSD files, if any.
    pub folder: Option<SimFolder>,
    now: Time,
    pub options: Options,
    pub store: ReplicaStore<SimDevice>,
    pub writes: Vec<Write>,
    /// The number of writes covered by a completed fence.
    pub fenced: usize,
    fence_in_flight: Option<(FenceId, usize)>,
    draw: SplitMix,
    seq: u64,
    lsn: Lsn,
    /// The commit lsn. Entries up to it are never truncated, and no checkpoint covers less.
    committed: Lsn,
    next: BTreeMap<u64, SeqNum>,
    epoch: u32,
    pub full: u64,
    pub freed: u64,
    /// The number of moves to SSD files.
    pub moved: u64,
    /// The color of the last copy, and the end of its numbers.
    copied_upto: Option<(u64, SeqNum)>,
    pub copied: u64,
    pub truncated: u64,
}

impl World {
    pub fn new(seed: u64, options: Options) -> Self {
        Self::over(seed, options, None)
    }

    /// A world whose store has a folder for SSD files.
    pub fn tiered(seed: u64, options: Options) -> Self {
        Self::over(seed, options, Some(SimFolder::new()))
    }

    fn over(seed: u64, options: Options, folder: Option<SimFolder>) -> Self {
        // Give the medium spare capacity, so that the store must enforce the limit itself.
        let media = SimMedia::new(options.limit_bytes + (1 << 20));
        let (store, recovered) = Self::open(&media, folder.as_ref(), options).unwrap();
        assert_eq!(Expected::default().differs(&recovered), None);
        Self {
            media,
            folder,
            now: Time(0),
            options,
            store,
            writes: Vec::new(),
            fenced: 0,
            fence_in_flight: None,
            draw: SplitMix(seed),
            seq: 0,
            lsn: Lsn(0),
            committed: Lsn(0),
            next: BTreeMap::new(),
            epoch: 1,
            full: 0,
            freed: 0,
            moved: 0,
            copied_upto: None,
            copied: 0,
            truncated: 0,
        }
    }

    fn open(
        media: &SimMedia,
        folder: Option<&SimFolder>,
        options: Options,
    ) -> Result<(ReplicaStore<SimDevice>, Recovered), OpenError> {
        match folder {
            None => open(media, options),
            Some(folder) => open_tiered(media, folder, options),
        }
    }

    /// Does the store's background work, if it has any.
    pub fn work(&mut self) -> Result<(), String> {
        self.now = self.now.after(2_000_000);
        for _ in 0..8 {
            let before = self.store.usage().ssd_records;
            let Some(work) = self.store.background(self.now, self.committed).map_err(|error| error.to_string())? else {
                break;
            };
            work();
            self.moved += u64::from(self.store.usage().ssd_records > before);
        }
        Ok(())
    }

    fn below(&mut self, n: u64) -> u64 {
        self.draw.draw() % n
    }

    /// Adds `write` to the model if it succeeded. Returns `false` if the store was full.
    fn record_write(&mut self, result: Result<(), StoreError>, write: Write) -> Result<bool, String> {
        match result {
            Ok(()) => {
                self.writes.push(write);
                Ok(true)
            }
            Err(StoreError::Full { .. }) => {
                self.full += 1;
                Ok(false)
            }
            Err(error) => Err(error.to_string()),
        }
    }

    fn put(&mut self, body: Body) -> Result<bool, String> {
        let entry = Entry { lsn: self.lsn.next(), epoch: Epoch(self.epoch), body };
        let result = self.store.append(&entry);
        let done = self.record_write(result, Write::Entry(entry))?;
        if done {
            self.lsn = self.lsn.next();
        }
        Ok(done)
    }

    fn staged(&self) -> Vec<Staged> {
        let expected = Expected::after(&self.writes);
        expected.staged.into_iter().filter(|staged| !expected.dropped.contains(&staged.token)).collect()
    }

    pub fn stage(&mut self, max_bytes: u64) -> Result<bool, String> {
        let color = 1 + self.below(3);
        let count = if self.below(4) == 0 { 1 + self.below(6) } else { 1 };
        let mut records = Vec::new();
        for _ in 0..count {
            let len = if self.below(6) == 0 { 0 } else { self.below(max_bytes) };
            let payload: Vec<u8> = (0..len).map(|_| self.draw.draw() as u8).collect();
            let tags = (0..self.below(3)).map(|i| Tag::new(vec![i as u8; 1 + i as usize]).unwrap()).collect();
            let record = Record::with_tags(payload, tags).unwrap();
            let is_extended = records.is_empty() && record.crc() >> 28 == 0;
            records.push(with_attributes(if is_extended { with_extensions(record) } else { record }));
        }
        self.seq += 1;
        let number = SeqNum::new(Epoch(1), self.below(50) as u32);
        let condition = match self.below(20) {
            0 => Some(Condition::Tail(number)),
            1 => Some(Condition::Decided(token(self.below(9)))),
            2 => Some(Condition::Tag { tag: Tag::new("tag").unwrap(), last: Some(number) }),
            _ => None,
        };
        let append = Append::new(token(self.seq), Color(color), condition, records).unwrap();
        let result = self.store.stage(&append);
        self.record_write(result, Write::Staged(append))
    }

    pub fn assign(&mut self) -> Result<(), String> {
        let mut staged = self.staged();
        let mut assigns = Vec::new();
        let mut next = self.next.clone();
        for _ in 0..1 + self.below(4) {
            if staged.is_empty() {
                break;
            }
            let index = self.below(staged.len() as u64) as usize;
            // Mostly pick the oldest, so that runs of consecutive seqs occur.
            let index = if self.below(3) == 0 { index } else { 0 };
            let Staged { token, color, records, .. } = staged.remove(index);
            let epoch = self.epoch;
            let first = *next.entry(color.0).or_insert(SeqNum::first_of(Epoch(epoch)));
            next.insert(color.0, first.plus(records).unwrap());
            push_assign(&mut assigns, Assign::one(token, color, first, records));
        }
        if !assigns.is_empty() && self.put(Body::Assign(assigns))? {
            self.next = next;
        }
        Ok(())
    }

    pub fn hole(&mut self) -> Result<(), String> {
        let color = 1 + self.below(3);
        let first = *self.next.entry(color).or_insert(SeqNum::first_of(Epoch(self.epoch)));
        let count = 1 + self.below(100) as u32;
        if self.put(Body::Hole { color: Color(color), first, count })? {
            self.next.insert(color, first.plus(count).unwrap());
        }
        Ok(())
    }

    pub fn new_epoch(&mut self) -> Result<(), String> {
        self.epoch += 1;
        let next = Epoch(self.epoch);
        for (color, end) in self.next.clone() {
            if self.put(Body::EpochEnd { color: Color(color), end, next })? {
                self.next.insert(color, SeqNum::first_of(next));
            }
        }
        Ok(())
    }

    pub fn trim(&mut self, color: u64, share: u64) -> Result<(), String> {
        let expected = Expected::after(&self.writes);
        let numbers: Vec<SeqNum> = expected.records.keys().filter(|(c, _)| c.0 == color).map(|(_, n)| *n).collect();
        if numbers.is_empty() {
            return Ok(());
        }
        let upto = numbers[((numbers.len() as u64 - 1) * share / 100) as usize];
        if self.put(Body::Trim { color: Color(color), upto })? {
            self.committed = self.lsn;
            let committed = self.store.commit(self.lsn);
            // A replica also trims when the commit marker does not fit.
            self.record_write(committed, Write::Committed(self.lsn))?;
            self.store.trim(Color(color), upto);
        }
        Ok(())
    }

    /// Trims a tag of a color up to a `share` of its records, in percent.
    pub fn trim_tag(&mut self, color: u64, share: u64) -> Result<(), String> {
        let records = Expected::after(&self.writes).records;
        let tagged: Vec<(SeqNum, Tag)> = records
            .into_iter()
            .filter(|((c, _), _)| c.0 == color)
            .filter_map(|((_, number), record)| Some((number, record.tags().first()?.clone())))
            .collect();
        if tagged.is_empty() {
            return Ok(());
        }
        let (upto, tag) = tagged[((tagged.len() as u64 - 1) * share / 100) as usize].clone();
        if self.put(Body::Note(Note::TrimTag { color: Color(color), tag: tag.clone(), upto, forget: false }))? {
            self.committed = self.lsn;
            self.store.trim_tag(Color(color), &tag, upto);
        }
        Ok(())
    }

    /// Makes a random conditional append void.
    pub fn void(&mut self) -> Result<(), String> {
        let is_marked = |token: &Token| {
            let of = |write: &Write| matches!(write, Write::Staged(append) if append.token() == *token && append.condition().is_some());
            self.writes.iter().any(of)
        };
        let runs = surviving_entries(&self.writes).into_iter().filter_map(|(_, entry)| match &entry.body {
            Body::Assign(assigns) => Some(assigns.clone()),
            _ => None,
        });
        let numbered = runs.flatten().flat_map(|run| run.each().map(move |(token, first)| (token, run, first)));
        let marked: Vec<(Token, Assign, SeqNum)> = numbered.filter(|(token, ..)| is_marked(token)).collect();
        if marked.is_empty() {
            return Ok(());
        }
        let (decision, Assign { color, records, .. }, first) = marked[self.below(marked.len() as u64) as usize];
        if self.put(Body::Note(Note::Resolve { color, decision, commit: false }))? {
            self.committed = self.lsn;
            self.store.void(color, first, records);
        }
        Ok(())
    }

    pub fn drop_one(&mut self) -> Result<(), String> {
        let staged = self.staged();
        if staged.is_empty() {
            return Ok(());
        }
        let Staged { token, .. } = staged[self.below(staged.len() as u64) as usize];
        if self.put(Body::CloseSession(SessionId { epoch: Epoch(1), lsn: Lsn(token.seq) }))? {
            self.committed = self.lsn;
            self.store.drop_staged(&[token]);
        }
        Ok(())
    }

    /// Copies new records, or with `again` some that the store already has.
    pub fn copy(&mut self, color: u64, count: u64, again: bool) -> Result<bool, String> {
        let mut copy = if again { self.settled(color, count) } else { Vec::new() };
        if copy.is_empty() {
            // Copies use epochs in which no entry assigns numbers.
            let continued = self.copied_upto.filter(|(c, end)| *c == color && end.epoch().0 + 1 == self.epoch);
            let first = continued.filter(|_| self.below(2) == 0).map(|(_, end)| end).unwrap_or_else(|| {
                self.epoch += 2;
                self.next.clear();
                SeqNum::first_of(Epoch(self.epoch - 1))
            });
            self.copied_upto = first.plus(count as u32).map(|end| (color, end));
            copy = (0..count as u32).map(|i| (first.plus(i).unwrap(), record(first.counter() + i))).collect();
        }
        let first = copy[0].0;
        let records = copy.into_iter().map(|(_, record)| record).collect::<Vec<_>>();
        let result = self.store.copy(Color(color), first, &records);
        let done = self.record_write(result, Write::Copied(Color(color), first, records))?;
        self.copied += u64::from(done);
        Ok(done)
    }

    /// The first record of a color in the model.
    pub fn first(&self, color: u64) -> Option<(SeqNum, Record)> {
        let records = Expected::after(&self.writes).records;
        records.into_iter().find(|((c, _), _)| c.0 == color).map(|((_, number), record)| (number, record))
    }

    /// Repairs a record. Returns whether there was space.
    pub fn repair(&mut self, color: u64, number: SeqNum, record: &Record) -> Result<bool, String> {
        let result = self.store.repair(Color(color), number, record).map(|_| ());
        self.record_write(result, Write::Repaired(Color(color), number))
    }

    /// Up to `count` committed records with consecutive numbers.
    fn settled(&mut self, color: u64, count: u64) -> Vec<(SeqNum, Record)> {
        let committed = self.committed;
        let settled = |write: &&Write| !matches!(write, Write::Entry(entry) if entry.lsn > committed);
        let writes: Vec<Write> = self.writes.iter().filter(settled).cloned().collect();
        let records = Expected::after(&writes).records;
        let records =
            records.into_iter().filter(|((c, _), _)| c.0 == color).map(|((_, number), record)| (number, record));
        let records: Vec<_> = records.collect();
        let from = self.below(records.len().max(1) as u64) as usize;
        let mut run: Vec<(SeqNum, Record)> = Vec::new();
        for (number, record) in records.into_iter().skip(from).take(count as usize) {
            if run.last().is_some_and(|(last, _)| last.plus(1) != Some(number)) {
                break;
            }
            run.push((number, record));
        }
        run
    }

    /// Truncates the last `share` percent of the uncommitted entries.
    pub fn truncate(&mut self, share: u64) -> Result<(), String> {
        let uncommitted: Vec<Arc<Entry>> = {
            let entries = surviving_entries(&self.writes).into_iter().map(|(_, entry)| entry);
            entries.filter(|entry| entry.lsn > self.committed).cloned().map(Arc::new).collect()
        };
        let kept = uncommitted.len() - (uncommitted.len() * share as usize).div_ceil(100);
        let upto = Lsn(self.lsn.0 - (uncommitted.len() - kept) as u64);
        let result = self.store.truncate(upto, &uncommitted[kept..]);
        // An empty truncation writes nothing.
        if kept < uncommitted.len() && self.record_write(result, Write::Truncate(upto))? {
            self.lsn = upto;
            self.truncated += (uncommitted.len() - kept) as u64;
            self.epoch += 1;
            if self.below(2) == 0 {
                self.next.clear();
                return Ok(());
            }
            // The next leader may assign the same numbers to other appends, within the same epoch.
            let mut ends = BTreeMap::new();
            for (_, entry) in surviving_entries(&self.writes) {
                match &entry.body {
                    Body::Assign(assigns) => ends.extend(assigns.iter().map(|assign| (assign.color.0, assign.end()))),
                    Body::Hole { color, first, count } => ends.extend(first.plus(*count).map(|end| (color.0, end))),
                    _ => {}
                }
            }
            self.next.retain(|color, next| match ends.get(color) {
                Some(end) if end.epoch() == next.epoch() => {
                    *next = *end;
                    true
                }
                _ => false,
            });
        }
        Ok(())
    }

    /// Writes a checkpoint far above the last entry, as at the end of a catch-up. It settles all entries.
    pub fn checkpoint_ahead(&mut self) -> Result<(), String> {
        let upto = Lsn(self.lsn.0 + 1 + self.below(50));
        let result = self.store.checkpoint(upto, b"jump");
        if self.record_write(result, Write::Checkpoint(upto, b"jump".to_vec()))? {
            self.committed = upto;
            self.lsn = upto;
        }
        Ok(())
    }

    pub fn seal(&mut self) -> Result<(), String> {
        let n = self.below(1000) as u32;
        let incarnation = Incarnation { position: Position(0), epoch: Epoch(n), uuid: Uuid::from_u128(n.into()) };
        let result = self.store.seal(incarnation);
        self.record_write(result, Write::Seal(incarnation)).map(|_| ())
    }

    pub fn checkpoint(&mut self) -> Result<(), String> {
        // A checkpoint may cover any lsn from the commit lsn on.
        let upto = Lsn(self.committed.0 + self.below(self.lsn.0 - self.committed.0 + 1));
        let len = if self.below(4) == 0 { self.options.segment_bytes } else { 200 };
        let state: Vec<u8> = (0..self.below(len)).map(|_| self.draw.draw() as u8).collect();
        let result = self.store.checkpoint(upto, &state);
        if self.record_write(result, Write::Checkpoint(upto, state))? {
            self.committed = upto;
            let used = self.store.usage().segments;
            self.fence()?;
            self.finish_fence();
            self.freed += u64::from(self.store.usage().segments < used);
        }
        Ok(())
    }

    pub fn fence(&mut self) -> Result<(), String> {
        self.poll_fence();
        if self.fence_in_flight.is_none() {
            let fence = self.store.fence().map_err(|error| error.to_string())?;
            self.fence_in_flight = Some((fence, self.writes.len()));
            self.poll_fence();
        }
        Ok(())
    }

    pub fn finish_fence(&mut self) {
        self.media.finish_fence();
        self.poll_fence();
    }

    fn poll_fence(&mut self) {
        if let Some((fence, count)) = self.fence_in_flight
            && self.store.fenced().unwrap() >= fence
        {
            self.fenced = count;
            self.fence_in_flight = None;
        }
    }

    /// Cuts the power and reopens the store.
    pub fn crash(&mut self, fences: Fences) -> Result<(), String> {
        let seed = self.draw.draw();
        let folder = self.folder.as_ref().map(|folder| folder.crash(seed));
        self.reopen(self.media.crash(seed), folder, fences)
    }

    /// Restarts the process without a power cut.
    pub fn restart(&mut self, fences: Fences) -> Result<(), String> {
        if self.below(2) == 0 {
            self.finish_fence();
            self.fence()?;
            self.finish_fence();
        }
        let folder = self.folder.as_ref().map(SimFolder::copy);
        self.reopen(self.media.copy(), folder, fences)
    }

    /// Restarts with all SSD files in format 1.
    pub fn downgrade(&mut self, fences: Fences) -> Result<(), String> {
        let folder = self.folder.as_ref().unwrap().copy();
        v1::downgrade(&folder, STORE);
        self.reopen(self.media.copy(), Some(folder), fences)
    }

    fn reopen(&mut self, media: SimMedia, folder: Option<SimFolder>, fences: Fences) -> Result<(), String> {
        media.set_fences(fences);
        let (store, recovered, prefix) = recover(&media, folder.as_ref(), self.options, &self.writes, self.fenced)?;
        self.writes.truncate(prefix);
        self.fenced = prefix;
        self.fence_in_flight = None;
        self.media = media;
        self.folder = folder;
        self.store = store;
        // The model continues from the recovered prefix.
        let expected = Expected::after(&self.writes);
        self.lsn = recovered.entries.last().map_or(expected.checkpoint.as_ref().map_or(Lsn(0), |c| c.0), |e| e.lsn);
        // Committed entries stay committed, as far as they survived.
        self.committed = self.committed.min(self.lsn);
        self.epoch += 1;
        self.next.clear();
        // Until the trim points are reapplied, trimmed records may be readable, but wrong ones may not.
        check(&self.store, &expected, self.folder.is_some(), true)?;
        for (color, upto) in &expected.trims {
            self.store.trim(*color, *upto);
        }
        for ((color, tag), upto) in &expected.tag_trims {
            self.store.trim_tag(*color, tag, *upto);
        }
        for ((color, first), count) in &expected.voids {
            self.store.void(*color, *first, *count);
        }
        self.store.drop_staged(&expected.dropped);
        self.check_now()
    }

    /// The number of records that the store has dropped without a trim of their color.
    pub fn dropped_records(&self) -> usize {
        let expected = Expected::after(&self.writes);
        let readable =
            (1..=3).flat_map(|color| read_all(&self.store, color).into_iter().map(move |(n, _)| (Color(color), n)));
        let readable: BTreeSet<(Color, SeqNum)> = readable.collect();
        expected
            .records
            .keys()
            .filter(|(color, n)| !expected.trimmed(*color, *n) && !readable.contains(&(*color, *n)))
            .count()
    }

    pub fn check_now(&self) -> Result<(), String> {
        check(&self.store, &Expected::after(&self.writes), self.folder.is_some(), false)
    }

    /// A world that continues from a crash image, which must hold the first `fenced` of `writes`.
    pub fn resume(
        seed: u64,
        media: SimMedia,
        folder: SimFolder,
        options: Options,
        writes: &[Write],
        fenced: usize,
    ) -> Result<Self, String> {
        let blank = SimMedia::new(options.limit_bytes + (1 << 20));
        let (store, _) = open(&blank, options).map_err(|error| error.to_string())?;
        let next_seq = |seq: u64, write: &Write| match write {
            Write::Staged(append) => seq.max(append.token().seq),
            _ => seq,
        };
        let mut world = Self {
            media: blank,
            folder: None,
            now: Time(0),
            options,
            store,
            writes: writes.to_vec(),
            fenced,
            fence_in_flight: None,
            draw: SplitMix(seed),
            seq: writes.iter().fold(0, next_seq),
            lsn: Lsn(0),
            // Some records may have moved, so treat all entries as committed.
            committed: Lsn(u64::MAX),
            next: BTreeMap::new(),
            epoch: 100,
            full: 0,
            freed: 0,
            moved: 0,
            copied_upto: None,
            copied: 0,
            truncated: 0,
        };
        world.reopen(media, Some(folder), Fences::AtOnce)?;
        Ok(world)
    }

    /// Stages records of these lengths.
    pub fn stage_exactly(&mut self, color: u64, lens: &[usize]) -> Result<bool, String> {
        self.seq += 1;
        let seq = self.seq;
        let payloads: Vec<Vec<u8>> = lens.iter().map(|len| vec![seq as u8 | 1; *len]).collect();
        let append = append(seq, color, &payloads);
        let result = self.store.stage(&append);
        self.record_write(result, Write::Staged(append))
    }

    /// Stages records of these lengths with tags, and with a condition.
    pub fn stage_marked(&mut self, color: u64, lens: &[usize]) -> Result<bool, String> {
        self.seq += 1;
        let payload = |len: &usize| vec![self.seq as u8 | 1; *len];
        let tags = |nth: u8| (0..=nth % 2).map(|i| Tag::new(vec![b't' + i]).unwrap()).collect();
        let records = (0..).zip(lens).map(|(nth, len)| Record::with_tags(payload(len), tags(nth)).unwrap());
        let mut records: Vec<Record> = records.map(with_attributes).collect();
        if let [_, .., last] = &mut records[..] {
            *last = with_extensions(last.clone());
        }
        let condition = Some(Condition::Tail(SeqNum::new(Epoch(1), 3)));
        let append = Append::new(token(self.seq), Color(color), condition, records).unwrap();
        let result = self.store.stage(&append);
        self.record_write(result, Write::Staged(append))
    }

    /// Numbers all staged appends.
    pub fn assign_all(&mut self) -> Result<(), String> {
        let mut assigns = Vec::new();
        let mut next = self.next.clone();
        for Staged { token, color, records, .. } in self.staged() {
            let first = *next.entry(color.0).or_insert(SeqNum::first_of(Epoch(self.epoch)));
            next.insert(color.0, first.plus(records).unwrap());
            push_assign(&mut assigns, Assign::one(token, color, first, records));
        }
        if !assigns.is_empty() && self.put(Body::Assign(assigns))? {
            self.next = next;
        }
        Ok(())
    }

    pub fn new_view(&mut self) -> Result<(), String> {
        let view = View { number: ViewNumber(self.lsn.0 as u32 + 2), members: vec![ReplicaId(1), ReplicaId(2)] };
        self.put(Body::NewView(view)).map(|_| ())
    }

    /// Writes a checkpoint that covers all entries, and fences it.
    pub fn checkpoint_all(&mut self) -> Result<(), String> {
        self.fence()?;
        self.finish_fence();
        self.committed = self.lsn;
        self.checkpoint()
    }

    /// One step of a random walk.
    pub fn step(&mut self, what: u64) -> Result<(), String> {
        let fences = if self.below(2) == 0 { Fences::AtOnce } else { Fences::WhenTold };
        match what {
            0..=29 => self.stage(300).map(|_| ()),
            30..=54 => self.assign(),
            55..=56 => self.hole(),
            57 => self.new_epoch(),
            58..=60 => {
                let color = 1 + self.below(3);
                let share = 50 + self.below(51);
                self.trim(color, share)
            }
            61 => self.drop_one(),
            62..=63 => {
                let color = 1 + self.below(3);
                let count = 1 + self.below(12);
                let again = self.below(3) == 0;
                self.copy(color, count, again).map(|_| ())
            }
            64 => {
                let share = self.below(101);
                self.truncate(share)
            }
            65 => self.checkpoint_ahead(),
            66 => self.seal(),
            67 => self.checkpoint(),
            68..=72 if self.store.checkpoint_wanted() => self.checkpoint(),
            73 => {
                let color = 1 + self.below(3);
                let share = 50 + self.below(51);
                self.trim_tag(color, share)
            }
            74 => self.void(),
            68..=85 => self.fence(),
            86..=95 => {
                self.finish_fence();
                Ok(())
            }
            96..=97 => {
                self.work()?;
                self.check_now()
            }
            98 => self.crash(fences),
            _ => self.restart(fences),
        }
    }
}
