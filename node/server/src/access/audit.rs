//! The audit log of a process: who was allowed or refused what, as JSON lines in the folder `audit`.
//!
//! Requests are summed up in memory by who, what and outcome, and written every few seconds. Changes of rights are written at
//! once, and to files of their own, which no flood of requests can rotate away. Table and files are bounded.

use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::mem;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use flexlog_tree_config::access::{ADMIN, Change, NODE, Role, token_id};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::buckets::Cost;
use super::lock;
use crate::logging;

/// The most sums between two writes. What is beyond them is summed up by principal alone.
const MAX_SUMS: usize = 4096;
/// A file is rotated at this size, and so many are kept of each kind.
const FILE_BYTES: u64 = 8 << 20;
const FILES: usize = 4;
/// The two kinds.
const CHANGES: &str = "changes";
const REQUESTS: &str = "requests";
/// The most entries of one reply. So many fit into a frame.
pub const MAX_ENTRIES: usize = 5000;

/// Who has asked.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Who {
    pub(crate) principal: Arc<str>,
    /// The id of its token.
    pub(crate) token: Option<Arc<str>>,
    /// Its address, without the port.
    pub(crate) from: Option<Arc<str>>,
}

impl Who {
    pub(crate) fn node() -> Self {
        Self { principal: NODE.into(), token: None, from: None }
    }
}

/// What rights and limits have said to a request. One that was allowed may have failed for another reason.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Outcome {
    Allowed,
    Denied,
    Unauthenticated,
    OverLimit,
}

/// What requests are summed up by.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Deed {
    pub(crate) who: Who,
    pub(crate) action: &'static str,
    pub(crate) color: Option<Arc<str>>,
    pub(crate) outcome: Outcome,
}

struct Sum {
    first: Timestamp,
    count: u64,
    cost: Cost,
    detail: Option<String>,
}

/// A line of the log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Entry {
    /// Of the first request, in UTC and of a fixed width, so that texts are ordered as times are.
    pub time: String,
    pub process: String,
    pub principal: String,
    pub token: Option<String>,
    pub from: Option<String>,
    pub action: String,
    pub color: Option<String>,
    pub outcome: Outcome,
    /// Requests; of appends also their records and bytes.
    pub count: u64,
    pub records: u64,
    pub bytes: u64,
    /// Of the last request.
    pub detail: Option<String>,
}

/// As [`Entry::time`].
pub fn time_text(time: Timestamp) -> String {
    format!("{time:.3}")
}

/// Which entries are wanted.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Query {
    /// As [`Entry::time`].
    pub since: Option<String>,
    pub principal: Option<String>,
    pub only_refused: bool,
    /// The newest so many, at most [`MAX_ENTRIES`].
    pub last: usize,
}

impl Query {
    fn wants(&self, entry: &Entry) -> bool {
        self.since.as_ref().is_none_or(|since| entry.time >= *since)
            && self.principal.as_ref().is_none_or(|principal| entry.principal == *principal)
            && !(self.only_refused && entry.outcome == Outcome::Allowed)
    }
}

/// See the module. Only [`Audit::count`] does not wait for the disk.
pub(crate) struct Audit {
    process: String,
    folder: PathBuf,
    file_bytes: u64,
    sums: Mutex<BTreeMap<Deed, Sum>>,
    /// Held while files are used.
    files: Mutex<()>,
}

impl Audit {
    pub(crate) fn new(folder: &Path, process: &str) -> Self {
        let (process, folder) = (process.to_owned(), folder.join("audit"));
        Self { process, folder, file_bytes: FILE_BYTES, sums: Mutex::default(), files: Mutex::default() }
    }

    /// Whether rights were ever on here.
    pub(crate) fn exists(&self) -> bool {
        self.folder.exists()
    }

    pub(crate) fn create(&self) -> Result<(), String> {
        let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.folder);
        made.map_err(|error| format!("cannot make the audit log's folder {}: {error}", self.folder.display()))
    }

    /// Adds `count` requests, which have appended `cost`.
    pub(crate) fn count(&self, mut deed: Deed, count: u64, cost: Cost, mut detail: Option<String>) {
        let mut sums = lock(&self.sums);
        if sums.len() >= MAX_SUMS && !sums.contains_key(&deed) {
            // Certificates can name any number of principals.
            let principal = if sums.len() < 2 * MAX_SUMS { deed.who.principal } else { "*".into() };
            deed = Deed { who: Who { principal, token: None, from: None }, color: None, ..deed };
            detail = Some("of too many colors and addresses to name them".to_owned());
        }
        let nothing = Cost { records: 0, bytes: 0 };
        let sum =
            sums.entry(deed).or_insert_with(|| Sum { first: Timestamp::now(), count: 0, cost: nothing, detail: None });
        sum.count += count;
        sum.cost = Cost { records: sum.cost.records + cost.records, bytes: sum.cost.bytes + cost.bytes };
        sum.detail = detail;
    }

    /// Writes that rights were changed.
    pub(crate) fn changed(&self, who: &Who, change: &Change) {
        let (action, detail) = describe(change);
        let deed = Deed { who: who.clone(), action, color: None, outcome: Outcome::Allowed };
        let sum = Sum { first: Timestamp::now(), count: 1, cost: Cost { records: 0, bytes: 0 }, detail };
        let _files = lock(&self.files);
        self.write(CHANGES, &[self.entry(deed, sum)]);
    }

    /// Whether there are sums to write.
    pub(crate) fn is_due(&self) -> bool {
        !lock(&self.sums).is_empty()
    }

    /// Writes the sums.
    pub(crate) fn flush(&self) {
        let _files = lock(&self.files);
        let sums = mem::take(&mut *lock(&self.sums));
        let mut entries: Vec<Entry> = sums.into_iter().map(|(deed, sum)| self.entry(deed, sum)).collect();
        entries.sort_by(|a, b| a.time.cmp(&b.time));
        if !entries.is_empty() {
            self.write(REQUESTS, &entries);
        }
    }

    fn entry(&self, Deed { who, action, color, outcome }: Deed, sum: Sum) -> Entry {
        let text = |text: Option<Arc<str>>| text.as_deref().map(str::to_owned);
        Entry {
            time: time_text(sum.first),
            process: self.process.clone(),
            principal: who.principal.to_string(),
            token: text(who.token),
            from: text(who.from),
            action: action.to_owned(),
            color: text(color),
            outcome,
            count: sum.count,
            records: sum.cost.records,
            bytes: sum.cost.bytes,
            detail: sum.detail,
        }
    }

    /// The newest has the age 0.
    fn file(&self, kind: &str, age: usize) -> PathBuf {
        self.folder.join(if age == 0 { format!("{kind}.jsonl") } else { format!("{kind}.{age}.jsonl") })
    }

    /// Requests go on where the log cannot be written.
    fn write(&self, kind: &str, entries: &[Entry]) {
        if let Err(error) = self.append(kind, entries) {
            let (file, lost) = (self.file(kind, 0), entries.len());
            logging::error!(file = %file.display(), %error, lost, "entries of the audit log are lost: make room for it");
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
        let mut file = File::options().read(true).append(true).create(true).open(newest)?;
        let (mut last, mut lines) = (*b"\n", Vec::new());
        if let Some(at) = file.metadata()?.len().checked_sub(1) {
            file.read_exact_at(&mut last, at)?;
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

    /// The entries that are wanted, up to this moment, the oldest first.
    pub(crate) fn read(&self, query: &Query) -> io::Result<Vec<Entry>> {
        self.flush();
        let (_files, last, mut all) = (lock(&self.files), query.last.min(MAX_ENTRIES), Vec::new());
        for kind in [CHANGES, REQUESTS] {
            let mut newest = VecDeque::new();
            for path in (0..FILES).rev().map(|age| self.file(kind, age)).filter(|path| path.exists()) {
                for line in BufReader::new(File::open(path)?).split(b'\n') {
                    newest.extend(serde_json::from_slice(&line?).ok().filter(|entry| query.wants(entry)));
                    newest.drain(..newest.len().saturating_sub(last));
                }
            }
            all.extend(newest);
        }
        all.sort_by(|a: &Entry, b| a.time.cmp(&b.time));
        Ok(all.split_off(all.len().saturating_sub(last)))
    }
}

/// Roles as they are typed.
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
        Change::Grant { principal, prefix, roles } => {
            ("grant-role", format!("{principal} {} {prefix}*", roles_text(roles)))
        }
        Change::Revoke { principal, prefix, roles } => {
            ("revoke-role", format!("{principal} {} {prefix}*", roles_text(roles)))
        }
        Change::SetLimit(of, limit) => ("set-limit", format!("{of} {}", serde_json::json!(limit))),
        Change::RemoveLimit(of) => ("remove-limit", of.to_string()),
    };
    (action, Some(detail).filter(|detail| !detail.is_empty()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn denied(color: usize) -> Deed {
        Deed { who: Who::node(), action: "read", color: Some(color.to_string().into()), outcome: Outcome::Denied }
    }

    #[test]
    fn a_flood_is_counted_within_bounds_and_pushes_out_no_change_of_rights() {
        let folder = tempfile::tempdir().unwrap();
        let audit = Audit { file_bytes: 1, ..Audit::new(folder.path(), "root") };
        let all = Query { last: MAX_ENTRIES, ..Query::default() };
        audit.changed(&Who::node(), &Change::Disable);
        (0..3 * MAX_SUMS).for_each(|color| audit.count(denied(color), 1, Cost::REQUEST, None));
        let refused = audit.read(&Query { only_refused: true, ..all.clone() }).unwrap();
        assert_eq!(refused.len(), MAX_SUMS + 1);
        assert_eq!(refused.iter().map(|entry| entry.count).sum::<u64>(), 3 * MAX_SUMS as u64);

        for color in 0..2 * FILES {
            audit.count(denied(color), 1, Cost::REQUEST, None);
            audit.flush();
        }
        assert_eq!(fs::read_dir(&audit.folder).unwrap().count(), 1 + FILES);
        let left = audit.read(&all).unwrap();
        assert_eq!((left.len(), &*left[0].action), (1 + FILES, "disable-rights"));
    }

    #[test]
    fn half_a_line_costs_no_later_entry() {
        let folder = tempfile::tempdir().unwrap();
        let audit = Audit::new(folder.path(), "root");
        audit.create().unwrap();
        fs::write(audit.file(CHANGES, 0), "{\"time\":").unwrap();
        audit.changed(&Who::node(), &Change::Disable);
        assert_eq!(audit.read(&Query { last: 9, ..Query::default() }).unwrap().len(), 1);
    }
}
