//! What a replica knows to be committed, in a form that survives its process and can be compared with another's.
//!
//! The log records a commit only now and then, since that costs a write. A replica that forgot the rest in a restart
//! would take committed entries for a failed leader's, and roll them back if its shard has lost them (I24). So each
//! commit is also noted in memory that the shell maps to the file `commit`. Losing that file loses only this check.
//!
//! ```text
//! 0, 16       the commit, twice:  lsn u64, epoch u32, CRC32C u32
//! 32, 24592   the table, twice:   CRC32C u32 of the rest, version u32, shard u32, number of terms u32;
//!                                 each term: epoch u32, last lsn u64, leader u64 (0 if unknown)
//! ```
//!
//! Numbers are little-endian. The table changes only with the epoch. A kill can tear only one copy of each part.

use bytes::{Buf, BufMut};
use flexlog_protocol::checksum::crc32c;
use flexlog_protocol::media::Recovered;
use flexlog_protocol::{Epoch, Lsn, ShardId};

/// The size of an encoded history.
pub const BYTES: usize = 48 << 10;

const VERSION: u32 = 1;
const COMMIT_BYTES: usize = 16;
const TERM_BYTES: usize = 20;
const COMMITS_AT: [usize; 2] = [0, COMMIT_BYTES];
const TABLES_AT: [usize; 2] = [2 * COMMIT_BYTES, BYTES / 2 + COMMIT_BYTES];

/// The committed entries of one leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Term {
    /// The leader's epoch.
    pub epoch: Epoch,
    /// The last of its entries.
    pub last: Lsn,
    /// Identifies its process, or is 0. Metadata that was rolled back gives an epoch to a second leader.
    pub leader: u64,
}

/// A committed shard log, by its newest terms.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct History {
    /// The shard.
    pub shard: ShardId,
    /// In ascending order.
    pub terms: Vec<Term>,
}

impl History {
    /// Whether this log includes another that ends with `end`; `None` if it has not committed enough to tell.
    #[must_use]
    pub fn includes(&self, end: Term) -> Option<bool> {
        match self.term(end.epoch) {
            Some(own) if own.leader != end.leader && own.leader != 0 && end.leader != 0 => Some(false),
            Some(own) if own.last >= end.last => Some(true),
            _ => (self.terms.last()?.epoch > end.epoch).then_some(false),
        }
    }

    /// Raises the commit of a recovered log to its last entry that is part of this history.
    pub fn restore_commit(&self, recovered: &mut Recovered) {
        let mut entries = recovered.entries.iter();
        if let Some(entry) = entries.rfind(|entry| self.term(entry.epoch).is_some_and(|term| entry.lsn <= term.last)) {
            recovered.committed = recovered.committed.max(entry.lsn);
        }
    }

    fn term(&self, epoch: Epoch) -> Option<Term> {
        self.terms.binary_search_by_key(&epoch, |term| term.epoch).ok().map(|at| self.terms[at])
    }

    /// The whole file for a history that no longer changes.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let table = self.encode_table();
        let mut bytes = vec![0; BYTES];
        for at in TABLES_AT {
            bytes[at..at + table.len()].copy_from_slice(&table);
        }
        bytes
    }

    /// Decodes what a [`Recorder`] has written. Blank or damaged bytes give an empty history.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Self {
        let mut history = TABLES_AT.iter().find_map(|at| Self::decode_table(bytes.get(*at..)?)).unwrap_or_default();
        for (epoch, lsn) in COMMITS_AT.iter().filter_map(|at| decode_commit(bytes.get(*at..*at + COMMIT_BYTES)?)) {
            if let Some(term) = history.terms.last_mut().filter(|term| term.epoch == epoch) {
                term.last = term.last.max(lsn);
            }
        }
        history
    }

    /// Whether a later release has written these bytes. The two versions never move, and damage does not hit both alike.
    #[must_use]
    pub fn is_newer_format(bytes: &[u8]) -> bool {
        let [first, second] = TABLES_AT.map(|at| bytes.get(at + 4..at + 8).map(|mut word| word.get_u32_le()));
        first == second && first > Some(VERSION)
    }

    fn decode_table(bytes: &[u8]) -> Option<Self> {
        let mut head = bytes.get(..16)?;
        let [checksum, version, shard, count]: [u32; 4] = std::array::from_fn(|_| head.get_u32_le());
        let table = bytes.get(..(count as usize).checked_mul(TERM_BYTES)?.checked_add(16)?)?;
        if version != VERSION || checksum != crc32c(&table[4..]) {
            return None;
        }
        let term = |mut row: &[u8]| Term {
            epoch: Epoch(row.get_u32_le()),
            last: Lsn(row.get_u64_le()),
            leader: row.get_u64_le(),
        };
        Some(Self { shard: ShardId(shard), terms: table[16..].chunks(TERM_BYTES).map(term).collect() })
    }

    fn encode_table(&self) -> Vec<u8> {
        let mut bytes: Vec<u8> = Vec::new();
        for word in [0, VERSION, self.shard.0, self.terms.len() as u32] {
            bytes.put_u32_le(word);
        }
        for term in &self.terms {
            bytes.put_u32_le(term.epoch.0);
            bytes.put_u64_le(term.last.0);
            bytes.put_u64_le(term.leader);
        }
        let checksum = crc32c(&bytes[4..]);
        bytes[..4].copy_from_slice(&checksum.to_le_bytes());
        bytes
    }
}

fn encode_commit((epoch, lsn): (Epoch, Lsn)) -> [u8; COMMIT_BYTES] {
    let mut bytes = [0; COMMIT_BYTES];
    bytes[..8].copy_from_slice(&lsn.0.to_le_bytes());
    bytes[8..12].copy_from_slice(&epoch.0.to_le_bytes());
    let checksum = crc32c(&bytes[..12]);
    bytes[12..].copy_from_slice(&checksum.to_le_bytes());
    bytes
}

fn decode_commit(bytes: &[u8]) -> Option<(Epoch, Lsn)> {
    let mut rest = bytes;
    let lsn = Lsn(rest.get_u64_le());
    let commit = (Epoch(rest.get_u32_le()), lsn);
    (encode_commit(commit)[..] == *bytes).then_some(commit)
}

/// Stores bytes at an offset below [`BYTES`].
type Write = Box<dyn FnMut(usize, &[u8]) + Send + Sync>;

/// Keeps an encoded history current.
pub struct Recorder {
    write: Write,
    recorded: (Epoch, Lsn),
}

impl Recorder {
    /// `write` stores bytes at an offset below [`BYTES`].
    pub fn new(write: impl FnMut(usize, &[u8]) + Send + Sync + 'static) -> Self {
        Self { write: Box::new(write), recorded: (Epoch(0), Lsn(0)) }
    }

    /// Notes the last committed entry. `history` is called only if that is of a new epoch.
    pub(crate) fn record(&mut self, commit: (Epoch, Lsn), history: impl FnOnce() -> History) {
        let before = std::mem::replace(&mut self.recorded, commit);
        if commit == before {
            return;
        }
        if commit.0 != before.0 {
            let table = history().encode_table();
            for at in TABLES_AT {
                (self.write)(at, &table);
            }
        }
        let bytes = encode_commit(commit);
        for at in COMMITS_AT {
            (self.write)(at, &bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;
    use crate::log::MAX_RUNS;

    fn term(epoch: u32, last: u64, leader: u64) -> Term {
        Term { epoch: Epoch(epoch), last: Lsn(last), leader }
    }

    /// Records these commits of the last term. Returns the encoding, and the number of bytes that were stored.
    fn record(history: &History, commits: std::ops::Range<u64>) -> (Vec<u8>, usize) {
        let (sender, writes) = mpsc::channel();
        let mut recorder = Recorder::new(move |at, bytes| sender.send((at, bytes.to_vec())).unwrap());
        for lsn in commits {
            recorder.record((history.terms.last().unwrap().epoch, Lsn(lsn)), || history.clone());
        }
        let mut file = vec![0; BYTES];
        let mut stored = 0;
        for (at, bytes) in writes.try_iter() {
            file[at..at + bytes.len()].copy_from_slice(&bytes);
            stored += bytes.len();
        }
        (file, stored)
    }

    #[test]
    fn logs_are_compared_by_epoch_length_and_leader() {
        let history = History { shard: ShardId(1), terms: vec![term(2, 10, 7), term(4, 20, 8)] };
        for (end, expected) in [
            (term(2, 10, 7), Some(true)),
            (term(4, 15, 0), Some(true)),
            (term(2, 11, 7), Some(false)),
            (term(3, 11, 9), Some(false)),
            (term(4, 15, 9), Some(false)),
            (term(4, 21, 8), None),
            (term(5, 21, 9), None),
        ] {
            assert_eq!(history.includes(end), expected, "{end:?}");
        }
    }

    #[test]
    fn the_layout_is_fixed_and_survives_any_damaged_byte() {
        let mut history = History { shard: ShardId(3), terms: vec![term(2, 5, 7)] };
        let (mut file, _) = record(&history, 5..10);
        assert_eq!(file[..12], [9u32, 0, 2].map(u32::to_le_bytes).concat());
        assert_eq!(file[24596..24628], [1u32, 3, 1, 2, 5, 0, 7, 0].map(u32::to_le_bytes).concat());
        history.terms[0].last = Lsn(9);
        for at in 0..80 {
            file[at] ^= 0x40;
            assert_eq!(History::decode(&file), history, "byte {at}");
            assert!(!History::is_newer_format(&file), "byte {at}");
            file[at] ^= 0x40;
        }
        assert_eq!(History::decode(&file[..60]), History::default());
        file[36] = 2;
        file[24596] = 2;
        assert!(History::is_newer_format(&file));
    }

    #[test]
    fn a_commit_stores_32_bytes_however_long_the_history_is() {
        for epochs in [100, MAX_RUNS as u32] {
            let history = History { shard: ShardId(1), terms: (1..=epochs).map(|epoch| term(epoch, 1, 7)).collect() };
            let (file, first) = record(&history, 1..2);
            assert_eq!(History::decode(&file), history);
            assert_eq!(History::decode(&history.encode()), history);
            assert_eq!(record(&history, 1..12).1 - first, 10 * 32);
        }
    }
}
