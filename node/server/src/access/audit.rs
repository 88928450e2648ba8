//! The audit log of a process: allowed and refused requests, as JSON lines in the folder `audit`.
//!
//! Requests are aggregated in memory by requester, action and outcome, and written every few seconds. Policy changes
//! are written at once and to separate files, so that a flood of requests cannot rotate them away. Both the table and
//! the files are bounded.

use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::mem;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use flexlog_protocol::access::AccessRefusal;
use flexlog_protocol::disk::{self, private};
use flexlog_tree_config::access::{ADMIN, Change, NODE, Role, token_id};
use jiff::Timestamp;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::buckets::Cost;
use super::refusal::Refusal;
use crate::logging;

/// The most aggregates between two flushes. Further requests are aggregated without their color, token and address.
const MAX_AGGREGATES: usize = 4096;
/// The size at which a file is rotated, and the number of files kept of each kind.
const FILE_BYTES: u64 = 8 << 20;
const FILES: usize = 4;
/// The two kinds of file.
const CHANGES: &str = "changes";
const REQUESTS: &str = "requests";
/// The most entries in one reply, chosen to fit in a frame.
pub const MAX_ENTRIES: usize = 5000;

/// The sender of a request.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Requester {
    pub(crate) principal: Arc<str>,
    /// The id of its access token.
    pub(crate) token: Option<Arc<str>>,
    /// Its IP address, without the port.
    pub(crate) from: Option<Arc<str>>,
}

impl Requester {
    pub(crate) fn node() -> Self {
        Self { principal: NODE.into(), token: None, from: None }
    }
}

/// The decision of rights and rate limits on a request. An allowed request may still fail for another reason.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Outcome {
    Allowed,
    Denied,
    Unauthenticated,
    OverLimit,
}

impl Outcome {
    pub(crate) fn of(refusal: &Refusal) -> Self {
        match refusal.kind {
            AccessRefusal::Unauthenticated => Self::Unauthenticated,
            AccessRefusal::OverLimit => Self::OverLimit,
            _ => Self::Denied,
        }
    }
}

/// The key by which requests are aggregated.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct AuditKey {
    pub(crate) requester: Requester,
    pub(crate) action: &'static str,
    pub(crate) color: Option<Arc<str>>,
    pub(crate) outcome: Outcome,
}

struct Aggregate {
    first: Timestamp,
    count: u64,
    cost: Cost,
    detail: Option<String>,
}

/// One line of the audit log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Entry {
    /// Time of the first request, in UTC and of fixed width, so that the text sorts chronologically.
    pub time: String,
    pub process: String,
    pub principal: String,
    pub token: Option<String>,
    pub from: Option<String>,
    pub action: String,
    pub color: Option<String>,
    pub outcome: Outcome,
    /// Number of requests; for appends also their records and bytes.
    pub count: u64,
    pub records: u64,
    pub bytes: u64,
    /// The detail of the last request that had one.
    pub detail: Option<String>,
}

/// Formats a time like [`Entry::time`].
pub fn time_text(time: Timestamp) -> String {
    format!("{time:.3}")
}

/// A filter for audit log entries.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Query {
    /// The earliest time, formatted like [`Entry::time`].
    pub since: Option<String>,
    pub principal: Option<String>,
    pub only_refused: bool,
    /// How many of the newest entries to return; at most [`MAX_ENTRIES`].
    pub last: usize,
}

impl Query {
    fn matches_entry(&self, entry: &Entry) -> bool {
        self.since.as_ref().is_none_or(|since| entry.time >= *since)
            && self.principal.as_ref().is_none_or(|principal| entry.principal == *principal)
            && !(self.only_refused && entry.outcome == Outcome::Allowed)
    }
}

/// The audit log's in-memory aggregates and files. Methods that read or write entries block on the disk, except
/// [`Audit::count`].
pub(crate) struct Audit {
    process: String,
    folder: PathBuf,
    file_bytes: u64,
    aggregates: Mutex<BTreeMap<AuditKey, Aggregate>>,
    /// Held while the files are in use.
    files: Mutex<()>,
}

impl Audit {
    pub(crate) fn new(folder: &Path, process: &str) -> Self {
        let process = process.to_owned();
        let folder = folder.join("audit");
        Self { process, folder, file_bytes: FILE_BYTES, aggregates: Mutex::default(), files: Mutex::default() }
    }

    /// Whether the audit folder exists, which means that rights were on at some time.
    pub(crate) fn exists(&self) -> bool {
        self.folder.exists()
    }

    pub(crate) fn create(&self) -> Result<(), String> {
        let created = disk::make_folder(&self.folder);
        created.map_err(|error| format!("cannot create the audit log folder {}: {error}", self.folder.display()))
    }

    /// Records `count` requests that appended `cost` in total.
    pub(crate) fn count(&self, mut audit_key: AuditKey, count: u64, cost: Cost, mut detail: Option<String>) {
        let mut aggregates = self.aggregates.lock();
        if aggregates.len() >= MAX_AGGREGATES && !aggregates.contains_key(&audit_key) {
            // Certificates can name any number of principals.
            let principal =
                if aggregates.len() < 2 * MAX_AGGREGATES { audit_key.requester.principal } else { "*".into() };
            audit_key =
                AuditKey { requester: Requester { principal, token: None, from: None }, color: None, ..audit_key };
            detail = Some("of too many colors and addresses to name them".to_owned());
        }
        let nothing = Cost { records: 0, bytes: 0 };
        let aggregate = aggregates.entry(audit_key).or_insert_with(|| Aggregate {
            first: Timestamp::now(),
            count: 0,
            cost: nothing,
            detail: None,
        });
        aggregate.count += count;
        aggregate.cost =
            Cost { records: aggregate.cost.records + cost.records, bytes: aggregate.cost.bytes + cost.bytes };
        if detail.is_some() {
            aggregate.detail = detail;
        }
    }

    /// Writes a policy change to disk at once.
    pub(crate) fn changed(&self, requester: &Requester, change: &Change) {
        let (action, detail) = describe(change);
        let audit_key = AuditKey { requester: requester.clone(), action, color: None, outcome: Outcome::Allowed };
        let aggregate = Aggregate { first: Timestamp::now(), count: 1, cost: Cost { records: 0, bytes: 0 }, detail };
        let _files = self.files.lock();
        self.write(CHANGES, &[self.entry(audit_key, aggregate)]);
    }

    /// Whether there are aggregates to flush.
    pub(crate) fn is_due(&self) -> bool {
        !self.aggregates.lock().is_empty()
    }

    /// Writes the aggregates to disk.
    pub(crate) fn flush(&self) {
        let _files = self.files.lock();
        let aggregates = mem::take(&mut *self.aggregates.lock());
        let mut entries: Vec<Entry> =
            aggregates.into_iter().map(|(audit_key, aggregate)| self.entry(audit_key, aggregate)).collect();
        entries.sort_by(|a, b| a.time.cmp(&b.time));
        if !entries.is_empty() {
            self.write(REQUESTS, &entries);
        }
    }

    fn entry(&self, AuditKey { requester, action, color, outcome }: AuditKey, aggregate: Aggregate) -> Entry {
        let text = |text: Option<Arc<str>>| text.as_deref().map(str::to_owned);
        Entry {
            time: time_text(aggregate.first),
            process: self.process.clone(),
            principal: requester.principal.to_string(),
            token: text(requester.token),
            from: text(requester.from),
            action: action.to_owned(),
            color: text(color),
            outcome,
            count: aggregate.count,
            records: aggregate.cost.records,
            bytes: aggregate.cost.bytes,
            detail: aggregate.detail,
        }
    }

    /// The path of a log file; `age` 0 is the newest.
    fn file(&self, kind: &str, age: usize) -> PathBuf {
        self.folder.join(if age == 0 { format!("{kind}.jsonl") } else { format!("{kind}.{age}.jsonl") })
    }

    /// Only logs a failure: requests continue when the audit log cannot be written.
    fn write(&self, kind: &str, entries: &[Entry]) {
        if let Err(error) = self.append(kind, entries) {
            let file = self.file(kind, 0);
            let lost = entries.len();
            logging::error!(
                file = %file.display(), %error, lost, "audit log entries were lost; free space on its file system"
            );
        }
    }

    fn append(&self, kind: &str, entries: &[Entry]) -> io::Result<()> {
        self.create().map_err(io::Error::other)?;
        let newest = self.file(kind, 0);
        if fs::metadata(&newest).is_ok_and(|file| file.len() >= self.file_bytes) {
            for age in (1..FILES).rev().filter(|age| self.file(kind, age - 1).exists()) {
                fs::rename(self.file(kind, age - 1), self.file(kind, age))?;
            }
        }
        let mut file = private::options().read(true).append(true).open(newest)?;
        let mut last = *b"\n";
        let mut lines = Vec::new();
        if let Some(offset) = file.metadata()?.len().checked_sub(1) {
            file.read_exact_at(&mut last, offset)?;
        }
        // A crash may have left half a line.
        lines.extend((last != *b"\n").then_some(b'\n'));
        for entry in entries {
            serde_json::to_writer(&mut lines, entry)?;
            lines.push(b'\n');
        }
        file.write_all(&lines)?;
        file.sync_data()
    }

    /// Flushes, then returns the entries that match `query`, oldest first.
    pub(crate) fn read(&self, query: &Query) -> io::Result<Vec<Entry>> {
        self.flush();
        let _files = self.files.lock();
        let last = query.last.min(MAX_ENTRIES);
        let mut all = Vec::new();
        for kind in [CHANGES, REQUESTS] {
            let mut newest = VecDeque::new();
            for path in (0..FILES).rev().map(|age| self.file(kind, age)).filter(|path| path.exists()) {
                for line in BufReader::new(File::open(path)?).split(b'\n') {
                    newest.extend(serde_json::from_slice(&line?).ok().filter(|entry| query.matches_entry(entry)));
                    newest.drain(..newest.len().saturating_sub(last));
                }
            }
            all.extend(newest);
        }
        all.sort_by(|a: &Entry, b| a.time.cmp(&b.time));
        Ok(all.split_off(all.len().saturating_sub(last)))
    }
}

/// Formats roles as on the command line.
pub fn roles_text<'a>(roles: impl IntoIterator<Item = &'a Role>) -> String {
    roles.into_iter().map(Role::to_string).collect::<Vec<_>>().join(",")
}

/// The action and the detail of a change.
fn describe(change: &Change) -> (&'static str, Option<String>) {
    let (action, detail) = match change {
        Change::Enable { token, keep_open } => {
            let token = token.iter().map(|hash| format!("token {} of {ADMIN}", token_id(hash)));
            let parts: Vec<String> = token.chain(keep_open.then(|| "kept open".to_owned())).collect();
            ("enable-rights", parts.join(", "))
        }
        Change::Disable => ("disable-rights", String::new()),
        Change::CreateToken { hash, principal, .. } => ("create-token", format!("{} of {principal}", token_id(hash))),
        Change::RevokeToken(id) => ("revoke-token", id.clone()),
        Change::RevokeTokensOf(principal) => ("revoke-token", format!("all of {principal}")),
        Change::Grant { principal, scope, roles } => {
            ("grant-role", format!("{principal} {} {scope}", roles_text(roles)))
        }
        Change::Revoke { principal, scope, roles } => {
            ("revoke-role", format!("{principal} {} {scope}", roles_text(roles)))
        }
        Change::SetLimit(of, limit) => ("set-limit", format!("{of} {}", serde_json::json!(limit))),
        Change::RemoveLimit(of) => ("remove-limit", of.to_string()),
    };
    (action, Some(detail).filter(|detail| !detail.is_empty()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn denied(color: usize) -> AuditKey {
        AuditKey {
            requester: Requester::node(),
            action: "read",
            color: Some(color.to_string().into()),
            outcome: Outcome::Denied,
        }
    }

    #[test]
    fn a_flood_stays_bounded_and_rotates_no_policy_change_away() {
        let folder = tempfile::tempdir().unwrap();
        let audit = Audit { file_bytes: 1, ..Audit::new(folder.path(), "root") };
        let all = Query { last: MAX_ENTRIES, ..Query::default() };
        audit.changed(&Requester::node(), &Change::Disable);
        (0..3 * MAX_AGGREGATES).for_each(|color| audit.count(denied(color), 1, Cost::REQUEST, None));
        let refused = audit.read(&Query { only_refused: true, ..all.clone() }).unwrap();
        assert_eq!(refused.len(), MAX_AGGREGATES + 1);
        assert_eq!(refused.iter().map(|entry| entry.count).sum::<u64>(), 3 * MAX_AGGREGATES as u64);

        for color in 0..2 * FILES {
            audit.count(denied(color), 1, Cost::REQUEST, None);
            audit.flush();
        }
        assert_eq!(fs::read_dir(&audit.folder).unwrap().count(), 1 + FILES);
        let left = audit.read(&all).unwrap();
        assert_eq!((left.len(), &*left[0].action), (1 + FILES, "disable-rights"));
    }

    #[test]
    fn a_torn_line_does_not_corrupt_the_next_entry() {
        let folder = tempfile::tempdir().unwrap();
        let audit = Audit::new(folder.path(), "root");
        audit.create().unwrap();
        fs::write(audit.file(CHANGES, 0), "{\"time\":").unwrap();
        audit.changed(&Requester::node(), &Change::Disable);
        assert_eq!(audit.read(&Query { last: 9, ..Query::default() }).unwrap().len(), 1);
    }
}
