//! Reads TOML tables key by key, collecting all problems with their line numbers.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::ops::Range;
use std::path::Path;

use flexlog_text::{amount, spelling};
use toml::de::{DeInteger, DeTable, DeValue};

use super::{Problem, Problems};

/// The problems found so far, shared by all sections of a file.
pub(super) struct Report {
    /// The byte offset of each line.
    lines: Vec<usize>,
    problems: RefCell<BTreeSet<Problem>>,
}

impl Report {
    pub(super) fn new(text: &str) -> Self {
        let breaks = text.match_indices('\n').map(|(at, _)| at + 1);
        Self { lines: std::iter::once(0).chain(breaks).collect(), problems: RefCell::default() }
    }

    pub(super) fn line_of(&self, span: &Range<usize>) -> usize {
        self.lines.partition_point(|start| *start <= span.start).max(1)
    }

    pub(super) fn add(&self, line: usize, message: impl Into<String>) {
        self.problems.borrow_mut().insert(Problem { line, message: message.into() });
    }

    /// Fails with all problems reported for `file`, if there are any.
    pub(super) fn result(&self, file: &Path) -> Result<(), Problems> {
        let problems = Vec::from_iter(self.problems.take());
        if problems.is_empty() { Ok(()) } else { Err(Problems { file: file.to_owned(), problems }) }
    }
}

/// A table of the file.
///
/// Getters take a key and an `example` for the error message. An invalid value is reported and treated as absent.
pub(super) struct Section<'d> {
    /// The table's header, such as `[storage]`.
    what: &'static str,
    /// The table's first line.
    pub(super) line: usize,
    values: BTreeMap<&'d str, (usize, &'d DeValue<'d>)>,
    report: &'d Report,
}

impl<'d> Section<'d> {
    /// Opens a table, and reports keys that are not in `known`.
    pub(super) fn open(
        what: &'static str,
        line: usize,
        table: &'d DeTable<'d>,
        known: &[&str],
        report: &'d Report,
    ) -> Self {
        let mut values = BTreeMap::new();
        for (key, value) in table {
            let (name, line) = (key.get_ref().as_ref(), report.line_of(&key.span()));
            if known.contains(&name) {
                values.insert(name, (line, value.get_ref()));
            } else {
                report.add(line, unknown(what, name, known));
            }
        }
        Self { what, line, values, report }
    }

    /// The line of `key`, or of the table if the key is absent.
    pub(super) fn line_of(&self, key: &str) -> usize {
        self.values.get(key).map_or(self.line, |(line, _)| *line)
    }

    fn value(&self, key: &str) -> Option<&'d DeValue<'d>> {
        self.values.get(key).map(|(_, value)| *value)
    }

    pub(super) fn has(&self, key: &str) -> bool {
        self.values.contains_key(key)
    }

    /// Reports a problem in the line of `key`.
    pub(super) fn report(&self, key: &str, message: impl Into<String>) {
        self.report.add(self.line_of(key), message);
    }

    /// Reports a problem of the table as a whole.
    pub(super) fn report_table(&self, message: impl Into<String>) {
        self.report.add(self.line, message);
    }

    /// Whether the line of `key` has a problem already.
    pub(super) fn is_reported(&self, key: &str) -> bool {
        self.report.problems.borrow().iter().any(|problem| problem.line == self.line_of(key))
    }

    /// Reports `key` if it is missing.
    pub(super) fn must_have(&self, key: &str, example: &str) {
        if !self.has(key) {
            self.report_table(format!("{} has no {key}: write {key} = {example}", self.what));
        }
    }

    /// Reports a value that is `found` instead of `wanted`.
    fn mismatch<T>(&self, key: &str, found: &str, wanted: &str, example: &str) -> Option<T> {
        self.report(key, format!("{key} is {found}, and must be {wanted}: write {key} = {example}"));
        None
    }

    /// A value of the type that `take` accepts.
    fn typed<T>(&self, key: &str, wanted: &str, example: &str, take: fn(&'d DeValue<'d>) -> Option<T>) -> Option<T> {
        let value = self.value(key)?;
        take(value).or_else(|| self.mismatch(key, &type_of(value), wanted, example))
    }

    pub(super) fn text(&self, key: &str, example: &str) -> Option<&'d str> {
        self.typed(key, "a string", example, DeValue::as_str)
    }

    pub(super) fn required_text(&self, key: &str, example: &str) -> Option<&'d str> {
        self.must_have(key, example);
        self.text(key, example)
    }

    pub(super) fn flag(&self, key: &str) -> Option<bool> {
        self.typed(key, "a boolean", "true", |value| value.as_bool().or_else(|| amount::flag(value.as_str()?)))
    }

    /// An integer within these inclusive bounds.
    pub(super) fn number<T>(&self, key: &str, (least, most): (T, T), example: &str) -> Option<T>
    where
        T: TryFrom<u64> + Copy + Ord + Display,
    {
        let integer = self.typed(key, "an integer", example, DeValue::as_integer)?;
        let number = unsigned(integer).ok().and_then(|number| T::try_from(number).ok());
        let number = number.filter(|number| (least..=most).contains(number));
        number.or_else(|| self.mismatch(key, &integer.to_string(), &format!("{least} to {most}"), example))
    }

    /// A size parsed by `read`, written as a string or as an integer number of bytes.
    pub(super) fn size(&self, key: &str, example: &str, read: fn(&str) -> Result<u64, String>) -> Option<u64> {
        let (found, size) = match self.value(key)? {
            DeValue::String(text) => (format!("'{text}'"), read(text)),
            DeValue::Integer(integer) => (integer.to_string(), unsigned(integer).and_then(|n| read(&n.to_string()))),
            other => (type_of(other), Err("text with a unit, or a whole number of bytes".to_owned())),
        };
        size.map_or_else(|why| self.mismatch(key, &found, &format!("a size ({why})"), example), Some)
    }

    pub(super) fn texts(&self, key: &str, example: &str) -> Vec<String> {
        let all = |value: &'d DeValue<'d>| {
            value.as_array()?.iter().map(|item| item.get_ref().as_str().map(str::to_owned)).collect::<Option<Vec<_>>>()
        };
        self.typed(key, "an array of strings", example, all).unwrap_or_default()
    }

    /// A nested table.
    pub(super) fn table(&self, key: &str, what: &'static str, known: &[&str]) -> Option<Self> {
        self.below(&format!("{key} is"), self.line_of(key), self.value(key)?, what, known)
    }

    /// An array of tables.
    pub(super) fn tables(&self, key: &str, what: &'static str, known: &[&str]) -> Vec<Self> {
        let Some(value) = self.value(key) else { return Vec::new() };
        let Some(items) = value.as_array() else {
            self.report(key, format!("{key} is {}: write {what}, with two brackets on each side", type_of(value)));
            return Vec::new();
        };
        let items = items.iter().map(|item| (self.report.line_of(&item.span()), item.get_ref()));
        items.filter_map(|(line, item)| self.below(&format!("{key} holds"), line, item, what, known)).collect()
    }

    /// Opens a value that must be a table. If it is not, the error message starts with `subject`.
    fn below(
        &self,
        subject: &str,
        line: usize,
        value: &'d DeValue<'d>,
        what: &'static str,
        known: &[&str],
    ) -> Option<Self> {
        if value.as_table().is_none() {
            self.report.add(line, format!("{subject} {}: write {what}", type_of(value)));
        }
        Some(Self::open(what, line, value.as_table()?, known, self.report))
    }
}

fn unsigned(integer: &DeInteger<'_>) -> Result<u64, String> {
    u64::from_str_radix(integer.as_str(), integer.radix()).map_err(|error| error.to_string())
}

/// The type of a value, with its article.
fn type_of(value: &DeValue<'_>) -> String {
    let kind = value.type_str();
    let article = if kind.starts_with(['a', 'e', 'i', 'o', 'u']) { "an" } else { "a" };
    format!("{article} {kind}")
}

fn unknown(what: &str, key: &str, known: &[&str]) -> String {
    let advice = match (what, key) {
        ("the file", "replica" | "replicas") => "write [[shard.replica]] below the [[shard]] of the replica".to_owned(),
        ("[[shard.replica]]", _) if super::parse::STORAGE_KEYS.contains(&key) => {
            "this setting applies to all replicas: write it in [storage]".to_owned()
        }
        _ => spelling::advice(key, known),
    };
    format!("unknown key '{key}' in {what}: {advice}")
}
