//! The two storage traits: a byte device, and the store of one replica that is built over it.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use crate::block::Block;
use crate::entry::Entry;
use crate::ids::{Color, Epoch, Incarnation, Lsn, SeqNum, StoreId, Time, Token};
use crate::journal::{JournalStore, PageReader};
use crate::peer::Staged;
use crate::record::{Append, Marks, Record, Tag};
use crate::refill::RefillStore;
use crate::summary::{Summarizing, SummaryQuery};

/// The next step in messages about a store that is beyond repair, or that belongs to another replica.
pub const GIVE_UP: &str = "replace the replica: the new one copies its data from the others. Remove its folder and \
                           start `flexlog up` again, or, in a cluster with a topology file, \
                           `flexlog replica replace OLD NEW`. A node of `flexlog serve` does that by itself";

/// Identifies a memory fence of one device. Ids count up from 1.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct FenceId(pub u64);

/// A range of bytes that can be made durable: persistent memory, a file, or a simulation of either.
///
/// Between two fences any subset of what was written may reach the media, in any order, torn at 8-byte grain. All
/// offsets are in bytes from the start of the device.
pub trait Device: Send + Sync {
    /// A description of the device and its durability: `mmap on tmpfs (does not outlive the machine)`.
    fn describe(&self) -> String;

    /// The usable length in bytes. All of these bytes can be read and written without raising a signal.
    fn len(&self) -> u64;

    /// Returns whether the length is 0.
    fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Makes the device at least `len` bytes long, the new part zero, its space allocated.
    ///
    /// # Errors
    /// Errors of the medium, including `StorageFull` and `QuotaExceeded`. The device is then unchanged.
    fn grow(&mut self, len: u64) -> io::Result<()>;

    /// Whether growing to `len` leaves the reserve of its file system free.
    fn leaves_reserve(&self, _len: u64) -> bool {
        true
    }

    /// Copies `parts`, one after the other, to `at`. `at` and the end must be within [`Device::len`].
    ///
    /// Written bytes are readable immediately, and durable once a later fence completes. A bad block that begins among
    /// them may be replaced, and the rest of it is then zero.
    ///
    /// # Errors
    /// Errors of the medium. After an error the device must not be written again.
    fn write(&mut self, at: u64, parts: &[&[u8]]) -> io::Result<()>;

    /// Starts a memory fence over everything written so far, and returns its id.
    ///
    /// On a memory device the fence is complete when this returns. A file device completes it later and takes one fence
    /// at a time: callers start none while [`Device::fenced`] is below the last id.
    ///
    /// # Errors
    /// Errors of the medium. An error is final: nothing written since the last completed fence may be relied on.
    fn fence(&mut self) -> io::Result<FenceId>;

    /// Returns the id of the newest completed fence.
    ///
    /// # Errors
    /// Errors of the medium, which are final; see [`Device::fence`].
    fn fenced(&mut self) -> io::Result<FenceId>;

    /// Blocks until `fence` completes.
    ///
    /// # Errors
    /// Errors of the medium, which are final; see [`Device::fence`].
    fn wait(&mut self, fence: FenceId) -> io::Result<()>;

    /// Makes later reads return only the durable part of what an earlier process wrote. Call it before the first read.
    ///
    /// With a cache, a fence alone is not enough: after a failed fence the cache may hold bytes that the medium lacks,
    /// and later fences skip them.
    ///
    /// # Errors
    /// Errors of the medium. Readable bytes may then not be durable.
    fn drop_caches(&mut self) -> io::Result<()> {
        let fence = self.fence()?;
        self.wait(fence)
    }

    /// Checks that the medium still exists, since a file can be removed or truncated while in use. Costs a system call.
    ///
    /// # Errors
    /// The medium is gone or has changed. The device must not be written again.
    fn check_medium(&self) -> io::Result<()> {
        Ok(())
    }

    /// The ranges in which reads have met a bad block since the last call.
    fn take_bad_blocks(&mut self) -> Vec<Range<u64>> {
        Vec::new()
    }

    /// Replaces the bad blocks of a range whose bytes are no longer needed. Returns whether the range can be written.
    fn clear_bad_blocks(&mut self, _range: Range<u64>) -> bool {
        true
    }

    /// Registers `wake`, which is called from any thread whenever a fence completes or fails after [`Device::fence`]
    /// has returned. A device with synchronous fences never calls it.
    fn on_fenced(&mut self, _wake: Box<dyn Fn() + Send + Sync>) {}

    /// Copies bytes from `at` into `into`.
    ///
    /// # Errors
    /// Errors of the medium, and `UnexpectedEof` beyond [`Device::len`].
    fn read(&self, at: u64, into: &mut [u8]) -> io::Result<()>;

    /// Borrows the bytes at `at` if the device is memory. Otherwise returns `None`: use [`Device::read`].
    fn slice(&self, _at: u64, _len: usize) -> Option<&[u8]> {
        None
    }

    /// Whether all of this range is zero, as far as that is known without reading it.
    fn is_blank(&self, _at: u64, _len: u64) -> bool {
        false
    }

    /// Hints that this range is about to be read in full. The device may ignore it.
    fn will_read(&self, _at: u64, _len: u64) {}

    /// Returns a reader of the same medium that any thread can use while the device is in use.
    ///
    /// # Errors
    /// Errors of the medium.
    fn reader(&self) -> io::Result<Arc<dyn AreaReader>>;
}

/// Reads what a [`Device`] made durable, from any thread.
pub trait AreaReader: Send + Sync {
    /// Copies bytes from `at` into `into`. A completed fence must cover them, and they must not be written
    /// concurrently.
    ///
    /// # Errors
    /// Errors of the medium, and `UnexpectedEof` beyond its end, as for [`Device::read`].
    fn read(&self, at: u64, into: &mut [u8]) -> io::Result<()>;
}

/// The reason why a store refuses a write.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The area or its medium is full. Reads and trims still work, and trims free space.
    #[error("{what} is full ({used} of {limit} bytes): trim colors, or give the replica more space")]
    Full {
        /// The store's path.
        what: String,
        /// Bytes in use.
        used: u64,
        /// The store's size limit in bytes.
        limit: u64,
    },
    /// The medium failed. The store accepts no more writes.
    #[error("{what} failed and accepts no more writes: {source}. Check the disk, then start the replica again")]
    Failed {
        /// The store's path.
        what: String,
        /// The underlying I/O error.
        source: io::Error,
    },
}

/// A failure to read a record.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The record's checksum does not match its bytes.
    #[error("{what}: the record {color}/{number} at byte {at} is damaged: its checksum does not match")]
    Damaged {
        /// The store's path.
        what: String,
        /// The color.
        color: Color,
        /// The number, or the first one that may be affected.
        number: SeqNum,
        /// The exclusive end of the affected numbers. Equal to `number` if the range is unknown.
        end: SeqNum,
        /// The byte offset in the area or file.
        at: u64,
    },
    /// The medium failed on this read. Other reads may succeed.
    #[error("{what}: cannot read the record {color}/{number}: {source}. Check the disk")]
    Io {
        /// The store's path.
        what: String,
        /// The color.
        color: Color,
        /// The number, or the first one that may be affected.
        number: SeqNum,
        /// The exclusive end of the affected numbers, as in `Damaged`.
        end: SeqNum,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The archive is temporarily unavailable, or no file descriptor is free. The record needs no repair.
    #[error(
        "the record {color}/{number} {}cannot be read now: {source}",
        if source.raw_os_error().is_some() { "" } else { "is archived, and " }
    )]
    Unavailable {
        /// The color.
        color: Color,
        /// The number, or the first one that may be affected.
        number: SeqNum,
        /// The exclusive end of the affected numbers, as in `Damaged`.
        end: SeqNum,
        /// The archive's error.
        source: io::Error,
    },
}

/// The range, filter and limits of a read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Query<'a> {
    /// The color.
    pub color: Color,
    /// If set, only records with this tag are read.
    pub tag: Option<&'a Tag>,
    /// The lower bound, inclusive.
    pub from: SeqNum,
    /// The upper bound, exclusive.
    pub upto: SeqNum,
    /// The most records to return.
    pub max_records: usize,
    /// The read stops once it has this many payload bytes, but returns at least one record.
    pub max_bytes: usize,
}

impl Query<'_> {
    /// All records of `color` with these numbers.
    #[must_use]
    pub fn new(color: Color, numbers: Range<SeqNum>) -> Self {
        Self {
            color,
            tag: None,
            from: numbers.start,
            upto: numbers.end,
            max_records: usize::MAX,
            max_bytes: usize::MAX,
        }
    }

    /// Sets the limits.
    #[must_use]
    pub fn limit(self, max_records: usize, max_bytes: usize) -> Self {
        Self { max_records, max_bytes, ..self }
    }

    /// Sets or removes the tag filter.
    #[must_use]
    pub fn with_tag(self, tag: Option<&Tag>) -> Query<'_> {
        let Self { color, from, upto, max_records, max_bytes, .. } = self;
        Query { color, tag, from, upto, max_records, max_bytes }
    }
}

/// The outcome of starting a read.
#[must_use]
pub enum Reading {
    /// The read completed synchronously.
    Done {
        /// The exclusive end of the range that was read; see [`Late::covered`].
        covered: SeqNum,
    },
    /// The first record is on a slow tier, and nothing was read. Run the closure on another thread.
    Later(LaterRead),
}

impl Reading {
    /// Completes the read on this thread, and returns [`Late::covered`].
    ///
    /// # Errors
    /// The read's [`Late::error`]. The records before the error are in `into`.
    pub fn wait(self, into: &mut Vec<(SeqNum, Record)>) -> Result<SeqNum, ReadError> {
        match self {
            Self::Done { covered } => Ok(covered),
            Self::Later(read) => {
                let late = read();
                into.extend(late.records);
                late.error.map_or(Ok(late.covered), Err)
            }
        }
    }
}

/// A read that may wait for a disk.
pub type LaterRead = Box<dyn FnOnce() -> Late + Send>;

/// The result of a [`LaterRead`].
#[derive(Debug)]
pub struct Late {
    /// The records with their numbers, in order and with none left out.
    pub records: Vec<(SeqNum, Record)>,
    /// The exclusive end of the range that `records` covers, where a further read resumes. [`SeqNum::MAX`] if nothing
    /// follows, which is always the case for [`LogStore::prev`].
    pub covered: SeqNum,
    /// The error that stopped the read at `covered`, if any.
    pub error: Option<ReadError>,
}

/// The outcome of starting a [`LogStore::scan`].
pub enum Scanning {
    /// At least one record.
    Done(Block),
    Later(LaterScan),
}

/// A scan that may wait for a disk.
pub type LaterScan = Box<dyn FnOnce() -> Scanned + Send>;

/// The result of a [`LaterScan`].
pub enum Scanned {
    /// At least one record.
    Block(Block),
    /// The first record is missing, unreadable or in several files, so the scan has become a read.
    Records(Late),
}

/// A step of the scrub of a store's files, which may wait for a disk.
pub type LaterScrub = Box<dyn FnOnce() -> FileScrub + Send>;

/// The result of a [`LaterScrub`].
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct FileScrub {
    /// Bytes that were read from the disk.
    pub bytes: u64,
    /// Bytes of the records in them, before compression.
    pub payload: u64,
    /// The numbers of damaged blocks. [`LogStore::scrub`] tells which of them have no intact copy.
    pub suspects: Vec<(Color, Range<SeqNum>)>,
    /// The pass has ended, and the next step begins another. Such a step has no suspects.
    pub is_done: bool,
}

/// A store's background job, to be run on another thread.
pub type Background = Box<dyn FnOnce() + Send>;

/// The state recovered from a store, from which its replica starts.
#[derive(Debug, Default)]
pub struct Recovered {
    /// The newest incarnation that a `Fence` was written for.
    pub fence: Option<Incarnation>,
    /// The newest checkpoint: the lsn that it covers, and the replica's state.
    pub checkpoint: Option<(Lsn, Bytes)>,
    /// The entries above the checkpoint, in order and without gaps. Truncated entries are excluded.
    pub entries: Vec<Entry>,
    /// The highest lsn that [`LogStore::commit`] recorded, or 0. It may be below the checkpoint's.
    pub committed: Lsn,
    /// The staged appends that no remaining entry numbers.
    pub staged: Vec<Staged>,
    /// The nonempty marks of the staged appends and of those that `entries` number, sorted by token.
    pub marks: Vec<(Token, Marks)>,
    /// Reads the pages that the checkpoint refers to, since `entries` may need them.
    pub pages: Option<Arc<dyn PageReader>>,
}

/// A store's space and memory usage.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Usage {
    /// A description of the device and its durability.
    pub device: String,
    /// Bytes of segments in use.
    pub used_bytes: u64,
    /// Bytes that the area has on its medium.
    pub area_bytes: u64,
    /// Bytes that the area may grow to.
    pub limit_bytes: u64,
    /// Segments in use.
    pub segments: u64,
    /// Numbers that can be read from the area.
    pub records: u64,
    /// Tokens staged.
    pub staged_tokens: u64,
    /// Bytes of memory that the indexes take.
    pub index_bytes: u64,
    /// Bytes of memory that the cache holds.
    pub cache_bytes: u64,
    /// SSD files.
    pub ssd_files: u64,
    /// The total size of the SSD files on their medium, in bytes.
    pub ssd_bytes: u64,
    /// Records in the SSD files, including trimmed ones whose file still exists.
    pub ssd_records: u64,
    /// The free and total bytes of the SSD files' file system. `None` if SSD files are disabled or the sizes are
    /// unknown.
    pub ssd_room: Option<(u64, u64)>,
    /// The error of the last attempt to move records to SSD files.
    pub ssd_refusal: Option<String>,
    /// A problem with the archive, and a next step.
    pub archive_warning: Option<String>,
    /// The space available for appends.
    pub room: Room,
    /// Bytes that the area can still take.
    pub free_bytes: u64,
}

/// The space that a store has for appends.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum Room {
    /// No space, until a client trims or the operator frees some.
    None,
    /// Almost no space, but a move to SSD files or a checkpoint is about to free some.
    Soon,
    /// Enough space for appends.
    #[default]
    Enough,
}

/// The store of one replica: staged records, shard-log entries, and an index from numbers to records.
///
/// Writes are durable once a later [`LogStore::fence`] completes, and take effect in order: a crash leaves a prefix
/// that includes all fenced writes (I10). All writes except [`LogStore::stage`], [`LogStore::copy`] and
/// [`LogStore::repair`] are small and use reserved space, so only these three return `Full` until the reserve is
/// exhausted too.
///
/// A returning member catches up in this order: [`LogStore::truncate`] if its log differs from the leader's;
/// [`LogStore::copy`] as often as needed; and [`LogStore::checkpoint`] at the lsn that the copies cover.
/// [`LogStore::append`] then continues directly after that lsn.
pub trait LogStore {
    /// Writes the records of an append whose token is neither staged nor assigned.
    ///
    /// # Errors
    /// `Full`: nothing was written, and the store remains usable. `Failed` is final.
    fn stage(&mut self, append: &Append) -> Result<(), StoreError>;

    /// Like [`LogStore::stage`], for an append that an entry already numbers. It may use a bounded part of the reserve.
    ///
    /// # Errors
    /// As for [`LogStore::stage`].
    fn stage_in_reserve(&mut self, append: &Append) -> Result<(), StoreError> {
        self.stage(append)
    }

    /// Writes an entry. Its `lsn` must directly follow the last entry or the newest checkpoint, whichever is higher. An
    /// `Assign` moves its tokens, which must all be staged here, into the index.
    ///
    /// # Errors
    /// `Full` and `Failed`, both final for a shard log. The entry was not written.
    fn append(&mut self, entry: &Entry) -> Result<(), StoreError>;

    /// Writes a `Fence` for this incarnation, after all earlier writes.
    ///
    /// # Errors
    /// `Full` and `Failed`, both final, as for [`LogStore::append`].
    fn seal(&mut self, incarnation: Incarnation) -> Result<(), StoreError>;

    /// Writes records that are settled elsewhere, with the numbers from `first` on: 1 to
    /// [`MAX_RECORDS_PER_TOKEN`](crate::limits::MAX_RECORDS_PER_TOKEN) records of at most
    /// [`MAX_TOKEN_BYTES`](crate::limits::MAX_TOKEN_BYTES) encoded, all in the epoch of `first`. From then on they are
    /// like records that an entry numbered, and they count as committed.
    ///
    /// Numbers that the store already has MUST name the same records, through entries that are never truncated, so
    /// truncate before copying. Those records stay unchanged, so a copy can restart after a crash.
    ///
    /// # Errors
    /// `Full` (nothing was written) and `Failed` (final), as for [`LogStore::stage`].
    fn copy(&mut self, color: Color, first: SeqNum, records: &[Record]) -> Result<(), StoreError>;

    /// The operations of a refill, if the store supports them.
    fn refill(&mut self) -> Option<&mut dyn RefillStore> {
        None
    }

    /// The tag journal, if the store supports one.
    fn journal(&mut self) -> Option<&mut dyn JournalStore> {
        None
    }

    /// Replaces the damaged record at a committed number with another member's copy, which reads return from then on,
    /// also after a restart. Returns `false` without writing if the number is trimmed or its record is readable.
    ///
    /// # Errors
    /// `Full` (nothing was written) and `Failed` (final), as for [`LogStore::stage`].
    fn repair(&mut self, color: Color, number: SeqNum, record: &Record) -> Result<bool, StoreError>;

    /// Removes the entries above `upto`. `entries` MUST be all of them in order, and none may be committed or covered
    /// by a checkpoint. The appends that they numbered are staged again, and lose their numbers. [`LogStore::append`]
    /// continues after `upto`, in a higher epoch. Does nothing if `entries` is empty.
    ///
    /// Trims and sessions need no undo, since the store only learns of committed ones.
    ///
    /// # Errors
    /// `Full` and `Failed`, both final, as for [`LogStore::append`]. Nothing was truncated then.
    fn truncate(&mut self, upto: Lsn, entries: &[Arc<Entry>]) -> Result<(), StoreError>;

    /// Writes the replica's state as of `upto`, which is committed; entries up to there need not be kept for it.
    ///
    /// `upto` may be far above the last entry: a member that caught up by copying skips the entries in between. Entries
    /// at or below it are never recovered. Staged appends stay staged until they are dropped.
    ///
    /// # Errors
    /// `Full` and `Failed`, both final, as for [`LogStore::append`].
    fn checkpoint(&mut self, upto: Lsn, state: &[u8]) -> Result<(), StoreError>;

    /// Like [`LogStore::checkpoint`], for the one that ends a copy. That stands for entries, and cannot be put off any
    /// more than those. So it may wait for space that is being freed, and use a bounded amount beyond the limit.
    ///
    /// # Errors
    /// As for [`LogStore::checkpoint`].
    fn checkpoint_after_copy(&mut self, upto: Lsn, state: &[u8]) -> Result<(), StoreError> {
        self.checkpoint(upto, state)
    }

    /// Records that everything up to `upto` is committed, for the next opening.
    ///
    /// # Errors
    /// `Full` and `Failed`, both final, as for [`LogStore::append`].
    fn commit(&mut self, upto: Lsn) -> Result<(), StoreError>;

    /// Returns whether a checkpoint would now free space or shorten recovery substantially.
    fn checkpoint_wanted(&self) -> bool;

    /// Discards every record of `color` at or below `upto`. The `Trim` entry is committed, and a [`LogStore::commit`]
    /// or [`LogStore::checkpoint`] that covers it MUST precede this call, so that the next opening knows of the trim.
    /// No space is reclaimed before that write is durable.
    fn trim(&mut self, color: Color, upto: SeqNum);

    /// Trims the records of `color` up to `upto` under this tag. A record is removed once it is trimmed under all of
    /// its tags. The entry for the trim is committed.
    ///
    /// [`LogStore::read`] and [`LogStore::prev`] may still return a removed record until its space is reclaimed, so the
    /// caller must filter. The call must be repeated after each opening.
    fn trim_tag(&mut self, color: Color, tag: &Tag, upto: SeqNum);

    /// Marks `count` numbers of `color` from `first` on as holes. The entry for them is committed. Their records, if
    /// any, are removed as with [`LogStore::trim_tag`].
    fn void(&mut self, color: Color, first: SeqNum, count: u32);

    /// Like [`LogStore::void`], for any number of holes, whose records need have no tags or conditions.
    fn remove_records(&mut self, color: Color, numbers: crate::holes::NumberSet) {
        for run in numbers.iter().map(crate::holes::counted) {
            self.void(color, run.first, run.count);
        }
    }

    /// Forgets staged tokens. The `CloseSession` entry for them is committed.
    fn drop_staged(&mut self, tokens: &[Token]);

    /// Checks that the store's media still exist; see [`Device::check_medium`]. Call it periodically.
    ///
    /// # Errors
    /// `Failed`, which is final.
    fn check_medium(&mut self) -> Result<(), StoreError> {
        Ok(())
    }

    /// Starts a memory fence over everything written so far; see [`Device::fence`].
    ///
    /// # Errors
    /// `Failed`, which is final.
    fn fence(&mut self) -> Result<FenceId, StoreError>;

    /// Returns the id of the newest completed fence.
    ///
    /// # Errors
    /// `Failed`, which is final.
    fn fenced(&mut self) -> Result<FenceId, StoreError>;

    /// Applies the result of the last [`Background`] job, and returns the next one. Jobs move records to SSD files when
    /// the area passes its high mark, and reclaim trimmed space. At most one is in flight. Call this again when a job
    /// ends, after a write, fence or trim, and at [`LogStore::background_at`]. Only records committed up to `commit`
    /// may move.
    ///
    /// # Errors
    /// `Failed`, final: the medium of the SSD files broke.
    fn background(&mut self, now: Time, commit: Lsn) -> Result<Option<Background>, StoreError>;

    /// Takes the damaged records that keep [`LogStore::background`] from freeing space; to be called after it. Each
    /// should be [repaired](LogStore::repair). One whose repair is refused is returned again when there is space.
    fn take_damage(&mut self) -> Vec<ReadError> {
        Vec::new()
    }

    /// When to call [`LogStore::background`] if nothing else happens before.
    fn background_at(&self) -> Option<Time>;

    /// Returns the space available for appends. New appends should wait at [`Room::Soon`] and be refused at
    /// [`Room::None`]. The store still accepts a little more, for records that other members have already accepted.
    fn room(&self) -> Room;

    /// Probes a full medium, and returns whether it has space again. Call it at [`Room::None`] before refusing appends,
    /// since nothing else detects that the operator has freed disk space.
    fn look_for_room(&mut self) -> bool {
        false
    }

    /// The bytes, including the store's overhead, that can certainly be staged.
    fn sure_bytes(&self) -> u64 {
        u64::MAX
    }

    /// Returns whether appends should wait briefly; see [`LogStore::room`].
    fn is_short_of_space(&self) -> bool {
        self.room() == Room::Soon
    }

    /// Reads records in order, skipping holes. Stops at the query's bounds, or before a record on a slower tier.
    ///
    /// # Errors
    /// The error of the first unreadable record that may match the query. The records before it are in `into`.
    fn read(&self, query: Query<'_>, into: &mut Vec<(SeqNum, Record)>) -> Result<Reading, ReadError>;

    /// Like [`LogStore::read`], but leaves the records in their stored form, and may stop earlier. After `None`, that
    /// method finds the first record, or says why there is none.
    fn scan(&self, _query: Query<'_>) -> Option<Scanning> {
        None
    }

    /// Like [`LogStore::read`], to check for damage. It bypasses the caches and skips archived records.
    ///
    /// # Errors
    /// The error of the first unreadable record, as for [`LogStore::read`].
    fn scrub(&self, query: Query<'_>, into: &mut Vec<(SeqNum, Record)>) -> Result<Reading, ReadError>;

    /// Like [`LogStore::scrub`], but skips the records that [`LogStore::scrub_files`] checks.
    ///
    /// # Errors
    /// As [`LogStore::scrub`].
    fn scrub_area(&self, query: Query<'_>, into: &mut Vec<(SeqNum, Record)>) -> Result<Reading, ReadError> {
        self.scrub(query, into)
    }

    /// The colors for which [`LogStore::scrub_area`] may find records, in any order.
    fn area_colors(&self) -> Vec<Color>;

    /// Returns a check of about the next `bytes` of the store's files, unless it has none.
    fn scrub_files(&self, _bytes: u64) -> Option<LaterScrub> {
        None
    }

    /// Reads the last record of `color` at or before `upto`, if there is one; with a `tag`, the last that carries it.
    ///
    /// # Errors
    /// The error of that record, or of a later unreadable one that might match. Nothing is added to `into` then.
    fn prev(
        &self,
        color: Color,
        tag: Option<&Tag>,
        upto: SeqNum,
        into: &mut Vec<(SeqNum, Record)>,
    ) -> Result<Reading, ReadError>;

    /// Like [`LogStore::read`], but reads all tiers, for callers that can wait for a disk: checks and measurements.
    ///
    /// # Errors
    /// The error of the first unreadable record, as for [`LogStore::read`].
    fn read_through(&self, mut query: Query<'_>, into: &mut Vec<(SeqNum, Record)>) -> Result<(), ReadError> {
        let before = into.len();
        while query.from < query.upto && query.max_records > 0 && (query.max_bytes > 0 || into.len() == before) {
            let had = into.len();
            query.from = self.read(query, into)?.wait(into)?;
            let bytes = into[had..].iter().map(|(_, record)| record.read_len()).sum();
            query = query.limit(query.max_records - (into.len() - had), query.max_bytes.saturating_sub(bytes));
        }
        Ok(())
    }

    /// Starts to answer a query from stored sums. Returns `None` if its first records must be read instead.
    fn summarize(&self, _query: &SummaryQuery) -> Option<Summarizing> {
        None
    }

    /// Reads the append that is staged under `token`, if there is one.
    ///
    /// # Errors
    /// The error of an unreadable record, as for [`LogStore::read`].
    fn read_staged(&self, token: Token) -> Result<Option<Append>, ReadError>;

    /// Returns the space and memory usage.
    fn usage(&self) -> Usage;
}

/// A store's identity, on which its superblock and the metadata must agree.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StoreIdentity {
    /// Chosen at random when the store was formatted.
    pub id: StoreId,
    /// The number of times that the store was opened.
    pub opened: u64,
}

/// The leader epoch and lsn of a log entry, by which two logs are compared.
pub type LogEnd = (Epoch, Lsn);
