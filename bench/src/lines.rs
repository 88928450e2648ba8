//! Payloads for the benchmarks in which compression matters. They are prepared once and then repeated, at a distance
//! far beyond a compressed block.

use std::path::PathBuf;

use flexlog_client::Record;

use crate::Outcome;
use crate::chance::Chance;

/// The size of a generated cycle.
const CYCLE_BYTES: usize = 4 << 20;

/// A cycle of at least one record.
pub(crate) struct Lines {
    /// Their origin, for the report.
    pub(crate) source: String,
    records: Vec<Record>,
}

impl Lines {
    /// The payloads are static, so that a copy of a record costs no reference count and no checksum.
    fn new(source: String, payloads: impl Iterator<Item = &'static [u8]>) -> Outcome<Self> {
        let records = payloads.filter(|line| !line.is_empty()).map(Record::new).collect::<Result<Vec<_>, _>>()?;
        if records.is_empty() {
            return Err(format!("there are no {source}: name a file with text").into());
        }
        Ok(Self { source, records })
    }

    pub(crate) fn from_files(paths: &[PathBuf]) -> Outcome<Self> {
        let mut text = Vec::new();
        for path in paths {
            text.extend(std::fs::read(path).map_err(|error| format!("cannot read {}: {error}", path.display()))?);
            text.push(b'\n');
        }
        let names = Vec::from_iter(paths.iter().map(|path| path.file_name().unwrap_or_default().to_string_lossy()));
        Self::new(format!("lines of {}", names.join(", ")), text.leak().split(|byte| *byte == b'\n'))
    }

    /// Generated log lines: one for each record, or cut into records of `size` bytes.
    pub(crate) fn synthetic(size: Option<usize>) -> Outcome<Self> {
        let (mut text, mut chance, mut millis) = (Vec::new(), Chance(1), 0);
        while text.len() < CYCLE_BYTES {
            millis += chance.below(40);
            text.extend(log_line(millis, &mut chance).into_bytes());
        }
        let (source, text) = ("synthetic log lines".to_owned(), &*text.leak());
        match size {
            Some(size) => Self::new(source, text.chunks_exact(size.max(1))),
            None => Self::new(source, text.split(|byte| *byte == b'\n')),
        }
    }

    /// Records that do not compress.
    pub(crate) fn random(size: usize) -> Outcome<Self> {
        let mut chance = Chance(1);
        let bytes = Vec::from_iter((0..CYCLE_BYTES).map(|_| chance.below(256) as u8));
        Self::new(format!("random lines of {size} bytes"), bytes.leak().chunks_exact(size))
    }

    pub(crate) fn get(&self, line: usize) -> &Record {
        &self.records[line % self.records.len()]
    }
}

fn log_line(millis: usize, chance: &mut Chance) -> String {
    let (id, host, amount) = (chance.below(1 << 24), chance.below(40), chance.below(500));
    let message = match chance.below(8) {
        0..4 => format!("INFO http.AccessLog: 10.2.0.{host} \"GET /api/v2/orders/{id} HTTP/1.1\" 200 in {amount} ms"),
        4..6 => format!("INFO storage.BlockReceiver: received block {id:x} of size 67108864 from 10.2.1.{host}:50010"),
        6 => format!("DEBUG db.ConnectionPool: returned connection {host} to the pool 'orders', which has 40 open"),
        _ => format!("WARN auth.SessionManager: the session of user {amount} has expired; redirecting to the login"),
    };
    let (minute, second, milli) = (millis / 60_000, millis / 1000 % 60, millis % 1000);
    format!("2026-03-14T09:{minute:02}:{second:02}.{milli:03}Z shop-frontend[2817] worker-{} {message}\n", host % 4)
}
