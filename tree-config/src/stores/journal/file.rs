//! The metadata journal file, formats 3 and 10: layout, appends and crash recovery.
//!
//! Lines of text, each `crc json\n`: eight hex digits of CRC32C over the JSON, a space, the JSON without line breaks.
//!
//! | line | JSON |
//! |---|---|
//! | 1 | `{"flexlog-metadata":3,"revision":R,"entries":E}` |
//! | 2 … E + 1 | `[key, version, value]`: the state at revision R, in order of the keys |
//! | every other | `{"revision":N,"durable":D,"put":[[key, value], …],"delete":[key, …]}`: one transaction each, N contiguous from R + 1 |
//!
//! Format 10 is for many records. It has the E entries in fewer lines: each is a string with a
//! [block](flexlog_protocol::table::Block) of [`State`] in Base64.
//!
//! The lines of the state are synced before the file is renamed into place, so a crash cannot damage them. Transactions
//! are appended in batches, and a crash may persist any part of a batch. `durable` is the file length known to be
//! durable when the line was written, so an invalid line below the highest `durable` of any valid line is reported as
//! corruption. At or above that offset, an invalid line is a torn write if it lacks its newline or has a zeroed cell
//! ([`CELL_BYTES`]). That line and all later ones were never acknowledged, and are dropped. A completely written line
//! that has since changed is corruption at any offset.
//!
//! The journal and its [spare](super::folder) have space allocated beyond their ends, so that commits and compactions
//! continue on a full disk. Truncating would give that space away, so there the file may end in zeros instead, which
//! read as a torn write.

use std::fs::{File, Metadata};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use flexlog_protocol::Versions;
use flexlog_protocol::checksum::crc32c;
use flexlog_protocol::disk::private;
use flexlog_protocol::disk::space::{self, Space};
use serde::{Deserialize, Serialize};

use super::error::OpenError;
use super::packed::PackedTransaction;
use super::state::State;
use crate::key::{Key, Value};
use crate::metadata::Revision;
use crate::record::{FORMAT_VERSION, FORMATS};
use crate::transaction::Transaction;

const _: () = assert!(FORMATS.oldest == FORMATS.newest, "a journal of an older format is rewritten when it is opened");

/// The format of a journal whose state is in blocks. Its records are of [`FORMAT_VERSION`].
const BLOCKS_FORMAT: u32 = 10;
/// The smallest aligned unit that a device writes: a cache line of persistent memory. Sectors and pages are multiples
/// of it.
const CELL_BYTES: usize = 64;
/// The space that is allocated beyond a journal's end. It is renewed when half of it is used.
const HEADROOM_BYTES: u64 = 1 << 20;
/// The headroom on a disk that lacks the space for more: enough for a start and a few commands.
const MIN_HEADROOM_BYTES: u64 = 48 << 10;
/// The free space that the full headroom and compactions leave for the manifests of trims.
const MARGIN_BYTES: u64 = 256 << 10;
/// A journal shorter than this is not compacted.
const MIN_COMPACTION_BYTES: u64 = 64 << 10;

#[derive(Serialize, Deserialize)]
struct Header {
    #[serde(rename = "flexlog-metadata")]
    format: u32,
    revision: Revision,
    entries: usize,
}

#[derive(Serialize, Deserialize)]
struct Line<K, V> {
    revision: Revision,
    durable: u64,
    #[serde(default = "Vec::new", skip_serializing_if = "Vec::is_empty")]
    put: Vec<(K, V)>,
    #[serde(default = "Vec::new", skip_serializing_if = "Vec::is_empty")]
    delete: Vec<K>,
}

/// Adds a line with this JSON to `to`.
pub(in crate::stores) fn push(to: &mut Vec<u8>, json: &impl Serialize) -> io::Result<()> {
    let start = to.len();
    to.extend_from_slice(b"00000000 ");
    serde_json::to_writer(&mut *to, json)?;
    let crc = crc32c(&to[start + 9..]);
    // Replace the placeholder with the checksum.
    let digits = format!("{crc:08x}");
    to[start..start + 8].copy_from_slice(digits.as_bytes());
    to.push(b'\n');
    Ok(())
}

/// Verifies the checksum of a line without its newline, and returns the JSON.
fn json(line: &[u8]) -> Result<&[u8], String> {
    let (crc, json) = line.split_at_checked(9).ok_or("it is too short")?;
    let written = std::str::from_utf8(&crc[..8])
        .ok()
        .filter(|_| crc[8] == b' ')
        .and_then(|digits| u32::from_str_radix(digits, 16).ok())
        .ok_or("it does not begin with a checksum")?;
    let found = crc32c(json);
    if written == found {
        Ok(json)
    } else {
        Err(format!("its checksum is {written:08x}, but the computed one is {found:08x}"))
    }
}

/// Verifies and decodes a line, including its newline.
pub(in crate::stores) fn parse<'a, T: Deserialize<'a>>(piece: &'a [u8]) -> Result<T, String> {
    let line = piece.strip_suffix(b"\n").ok_or("it does not end with a newline")?;
    serde_json::from_slice(json(line)?).map_err(|e| format!("its checksum is valid, but it cannot be read: {e}"))
}

/// Adds the line of a transaction to `to`.
pub(in crate::stores) fn push_transaction(
    to: &mut Vec<u8>,
    revision: Revision,
    durable: u64,
    transaction: &Transaction,
) -> io::Result<()> {
    let put: Vec<(&Key, &Value)> = transaction.puts.iter().map(|(key, value)| (key, value)).collect();
    push(to, &Line { revision, durable, put, delete: transaction.deletes.iter().collect() })
}

fn line_of(json: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut line = Vec::with_capacity(256);
    push(&mut line, json).map(|()| line)
}

/// The lines of a journal that holds only a snapshot of `state`.
pub(in crate::stores) fn snapshot_lines(state: &State) -> impl Iterator<Item = io::Result<Vec<u8>>> {
    let has_blocks = state.is_saved_in_blocks();
    let format = if has_blocks { BLOCKS_FORMAT } else { FORMAT_VERSION };
    let header = line_of(&Header { format, revision: state.revision(), entries: state.len() });
    let blocks = state.blocks().take_while(move |_| has_blocks).map(|block| line_of(&BASE64.encode(block.as_bytes())));
    let text = state.entries().take_while(move |_| !has_blocks).map(|(key, it)| line_of(&(key, it.version, it.value)));
    std::iter::once(header).chain(blocks).chain(text)
}

/// The length of those lines in bytes.
#[cfg(feature = "raft")]
pub(in crate::stores) fn snapshot_bytes(state: &State) -> io::Result<u64> {
    write_snapshot(state, &mut io::sink())
}

/// Writes those lines, and returns their length.
pub(in crate::stores) fn write_snapshot(state: &State, to: &mut dyn Write) -> io::Result<u64> {
    snapshot_lines(state).try_fold(0, |bytes, line| {
        let line = line?;
        to.write_all(&line).map(|()| bytes + line.len() as u64)
    })
}

/// Adds the entries in a line of a snapshot of this format to `state`.
fn restore(state: &mut State, format: u32, piece: &[u8]) -> Result<(), String> {
    if format == BLOCKS_FORMAT {
        let block = BASE64.decode(parse::<&str>(piece)?).ok();
        return block.and_then(|block| state.restore_block(&block)).ok_or_else(|| "its records are invalid".to_owned());
    }
    let (key, version, value): (Key, Revision, Value) = parse(piece)?;
    if !value.belongs_under(&key) || version > state.revision() {
        return Err(format!("it holds a record that does not belong under {key}"));
    }
    value.check().map_err(|why| why.to_string())?;
    if state.version(&key).is_some() {
        return Err(format!("it repeats {key}"));
    }
    state.restore(&key, version, &value);
    Ok(())
}

/// Replays the bytes of the journal `file`. Returns the state and the length of the valid prefix. The caller must
/// truncate the rest.
pub(in crate::stores) fn scan(file: &Path, bytes: &[u8]) -> Result<(State, u64), OpenError> {
    let damage = |line, why| OpenError::Damaged { file: file.to_owned(), line, why };
    // Each piece includes its newline, except perhaps the last.
    let mut pieces = bytes.split_inclusive(|b| *b == b'\n');
    let mut good = 0;
    let mut required = || pieces.next().inspect(|piece| good += piece.len()).ok_or_else(|| "it is missing".to_owned());

    let first: serde_json::Value = required().and_then(parse).map_err(|why| damage(1, why))?;
    // Check the version first: a newer format may change everything else in this line.
    let format = first.get("flexlog-metadata").and_then(serde_json::Value::as_u64);
    let format = format.ok_or_else(|| damage(1, "it is not the first line of a metadata journal".to_owned()))?;
    let format = u32::try_from(format).unwrap_or(u32::MAX);
    let known =
        if format < BLOCKS_FORMAT { FORMATS } else { Versions::new(FORMATS.oldest, BLOCKS_FORMAT) }.check(format);
    known.map_err(|source| OpenError::UnknownFormat { file: file.to_owned(), source })?;
    let header: Header = serde_json::from_value(first).map_err(|e| damage(1, e.to_string()))?;

    let mut state = State::at(header.revision);
    let mut next = 2;
    while state.len() < header.entries {
        required().and_then(|piece| restore(&mut state, format, piece)).map_err(|why| damage(next, why))?;
        next += 1;
    }
    if state.len() != header.entries {
        return Err(damage(1, format!("it announces {} entries, but there are {}", header.entries, state.len())));
    }

    for (number, piece) in (next..).zip(pieces) {
        match parse(piece) {
            Ok(line) => apply(&mut state, line).map_err(|why| damage(number, why))?,
            Err(why) if durable(&bytes[good..], b"{\"revision\":") > good as u64 => {
                return Err(damage(number, format!("{why} (byte {good}, and later lines rely on it)")));
            }
            Err(_) if is_torn(piece, good) => break,
            Err(why) => {
                let why = format!("{why} (byte {good}); it was completely written, and may have been acknowledged");
                return Err(damage(number, why));
            }
        }
        good += piece.len();
    }
    Ok((state, good as u64))
}

/// Whether an invalid line at byte offset `at` can be a torn write: it is cut short or has a zeroed cell.
pub(in crate::stores) fn is_torn(piece: &[u8], at: usize) -> bool {
    let (first, others) = piece.split_at((CELL_BYTES - at % CELL_BYTES).min(piece.len()));
    let mut cells = std::iter::once(first).chain(others.chunks(CELL_BYTES));
    let lacks_cells = cells.any(|cell| cell.iter().all(|byte| *byte == 0));
    // A valid line whose newline was overwritten is corrupt, not cut short.
    let is_whole = |bytes: &[u8]| bytes.split_last().is_some_and(|(end, line)| *end != b'\n' && json(line).is_ok());
    // The zeros at the end of a file join such a line, but are not cells that it lacks.
    let written = piece.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    !is_whole(&piece[..written]) && (lacks_cells || (piece.last() != Some(&b'\n') && !is_whole(piece)))
}

/// The highest `durable` among the valid lines in `rest`. The JSON of such lines begins with `start`.
pub(in crate::stores) fn durable(rest: &[u8], start: &[u8]) -> u64 {
    #[derive(Deserialize)]
    struct Any {
        durable: u64,
    }
    let of_line = |piece: &[u8]| parse::<Any>(piece).ok().map(|line| line.durable);
    // A corrupt newline joins two lines, so also search for lines inside an invalid piece.
    let swallowed = |piece: &[u8]| {
        let candidates = piece.windows(start.len()).enumerate().filter(|(at, window)| *at >= 9 && *window == start);
        candidates.filter_map(|(at, _)| of_line(&piece[at - 9..])).max()
    };
    let pieces = rest.split_inclusive(|b| *b == b'\n');
    pieces.filter_map(|piece| of_line(piece).or_else(|| swallowed(piece))).max().unwrap_or(0)
}

fn apply(state: &mut State, line: Line<Key, Value>) -> Result<(), String> {
    if line.revision != state.revision().next() {
        return Err(format!("it is transaction {}, but {} was expected", line.revision, state.revision().next()));
    }
    let transaction = Transaction { conditions: Vec::new(), puts: line.put, deletes: line.delete };
    transaction.check().map_err(|e| e.to_string())?;
    state.write(line.revision, PackedTransaction::from(transaction).into_writes());
    Ok(())
}

/// Opens a journal for writing, and keeps the space that it has.
pub(super) fn open_or_create(path: &Path) -> io::Result<File> {
    private::open(path)
}

/// Durably ends a journal after `size` bytes.
pub(super) fn end_at(file: &File, size: u64) -> io::Result<()> {
    let len = file.metadata()?.len();
    if len > size {
        let is_short_of_space = Space::of(file).is_some_and(|space| space.for_files() < HEADROOM_BYTES);
        if !is_short_of_space || space::write_zeros(file, size, len).is_err() {
            file.set_len(size)?;
        }
    }
    file.sync_all()
}

/// The bytes that a file must still allocate to hold `len`.
fn missing_bytes(file: io::Result<Metadata>, len: u64) -> u64 {
    len.saturating_sub(file.map_or(0, |file| file.blocks() * 512))
}

/// Whether `bytes` more may be allocated. Trying is not harmless: on ext4, a failed attempt keeps what it got.
pub(super) fn may_allocate(space: Option<Space>, bytes: u64) -> bool {
    bytes == 0 || space.is_none_or(|space| space.available >= bytes + MARGIN_BYTES)
}

/// The current journal, open for appending.
#[derive(Debug)]
pub(in crate::stores) struct Journal {
    file: File,
    /// The length of its lines in bytes. Between appends, the whole file is durable.
    size: u64,
    /// Its length when it was written as a whole, if this process did that.
    pub(super) compacted_size: u64,
    spare: PathBuf,
    /// The bytes that both it and the spare are known to have allocated.
    allocated: u64,
    /// The next fault to inject in tests.
    #[cfg(test)]
    pub(in crate::stores) fault: Option<Fault>,
}

/// A disk fault injected into an append.
#[cfg(test)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::stores) enum Fault {
    /// The disk fills up after this many bytes.
    Full(usize),
    /// The sync fails.
    Sync,
}

/// A failed append.
#[derive(Debug)]
pub(in crate::stores) enum AppendError {
    /// The append was durably rolled back.
    Undone(io::Error),
    /// Any part of the append may be, or may become, durable.
    InDoubt(io::Error),
}

impl Journal {
    pub(in crate::stores) fn new(file: File, size: u64, spare: PathBuf) -> Self {
        Self {
            file,
            size,
            compacted_size: 0,
            spare,
            allocated: 0,
            #[cfg(test)]
            fault: None,
        }
    }

    pub(in crate::stores) fn size(&self) -> u64 {
        self.size
    }

    fn lacks_headroom(&self) -> bool {
        self.allocated < self.size + HEADROOM_BYTES / 2
    }

    /// Renews the headroom if the disk has the space. Otherwise the next append tries again.
    pub(super) fn allocate_headroom(&mut self) {
        if !self.lacks_headroom() {
            return;
        }
        let wanted = self.size + HEADROOM_BYTES;
        let missing = missing_bytes(self.file.metadata(), wanted) + missing_bytes(self.spare.metadata(), wanted);
        if !may_allocate(Space::of(&self.file), missing) || space::allocate(&self.file, wanted).is_err() {
            let _ = space::allocate(&self.file, self.size + MIN_HEADROOM_BYTES);
        } else if open_or_create(&self.spare).and_then(|spare| space::allocate(&spare, wanted)).is_ok() {
            self.allocated = wanted;
        }
    }

    /// Whether it should be replaced by a snapshot of `state`: at twice that size, or sooner if it cannot grow. A start
    /// reads transactions much more slowly than blocks, so those allow half as many. It is never due without space for
    /// a copy.
    pub(in crate::stores) fn is_compaction_due(&self, state: &State) -> bool {
        let live_bytes = state.live_bytes().max(self.compacted_size);
        let max_bytes = live_bytes + if state.is_saved_in_blocks() { live_bytes / 2 } else { live_bytes };
        let is_wanted = self.size > max_bytes.max(MIN_COMPACTION_BYTES)
            || (self.lacks_headroom() && self.size > live_bytes + MIN_COMPACTION_BYTES);
        is_wanted && may_allocate(Space::of(&self.file), missing_bytes(self.spare.metadata(), self.size))
    }

    /// Appends whole lines and makes them durable.
    pub(in crate::stores) fn append(&mut self, lines: &[u8]) -> Result<(), AppendError> {
        if let Err(error) = self.write(lines) {
            // The disk may be full. Remove the partial write, so that it cannot reappear after a crash.
            self.allocated = 0;
            return match end_at(&self.file, self.size) {
                Ok(()) => Err(AppendError::Undone(error)),
                Err(_) => Err(AppendError::InDoubt(error)),
            };
        }
        self.sync().map_err(AppendError::InDoubt)?;
        self.size += lines.len() as u64;
        self.allocate_headroom();
        Ok(())
    }

    fn write(&mut self, lines: &[u8]) -> io::Result<()> {
        #[cfg(test)]
        if let Some(Fault::Full(bytes)) = self.fault {
            self.fault = None;
            self.file.write_all_at(&lines[..bytes.min(lines.len())], self.size)?;
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.file.write_all_at(lines, self.size)
    }

    fn sync(&mut self) -> io::Result<()> {
        #[cfg(test)]
        if self.fault == Some(Fault::Sync) {
            self.fault = None;
            return Err(io::Error::other("input/output error"));
        }
        self.file.sync_data()
    }
}
