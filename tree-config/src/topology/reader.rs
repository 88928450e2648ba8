//! Tables of a TOML file, taken apart key by key. What is wrong is reported with its line, and reading goes on.

use std::collections::BTreeMap;
use std::ops::Range;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::Problem;
use crate::{amount, nearest};

/// What is wrong so far.
pub(super) struct Report {
    /// Where each line begins, in bytes.
    lines: Vec<usize>,
    pub(super) problems: Vec<Problem>,
}

impl Report {
    pub(super) fn new(text: &str) -> Self {
        let breaks = text.bytes().enumerate().filter(|(_, byte)| *byte == b'\n').map(|(at, _)| at + 1);
        Self { lines: std::iter::once(0).chain(breaks).collect(), problems: Vec::new() }
    }

    pub(super) fn line_of(&self, span: &Range<usize>) -> usize {
        self.lines.partition_point(|start| *start <= span.start).max(1)
    }

    pub(super) fn add(&mut self, line: usize, message: impl Into<String>) {
        self.problems.push(Problem { line, message: message.into() });
    }
}

/// A table of the file.
pub(super) struct Section<'d> {
    /// As the file writes it: `[storage]`.
    what: &'static str,
    /// Where it begins.
    pub(super) line: usize,
    values: BTreeMap<&'d str, (usize, &'d Spanned<DeValue<'d>>)>,
}

impl<'d> Section<'d> {
    /// The table; keys that are none of `known` are reported.
    pub(super) fn open(
        what: &'static str,
        line: usize,
        table: &'d DeTable<'d>,
        known: &[&str],
        report: &mut Report,
    ) -> Self {
        let mut values = BTreeMap::new();
        for (key, value) in table {
            let (name, line) = (key.get_ref().as_ref(), report.line_of(&key.span()));
            if known.contains(&name) {
                values.insert(name, (line, value));
            } else {
                report.add(line, unknown(what, name, known));
            }
        }
        Self { what, line, values }
    }

    /// The line of a key, or of the table where it is not there.
    pub(super) fn line_of(&self, key: &str) -> usize {
        self.values.get(key).map_or(self.line, |(line, _)| *line)
    }

    pub(super) fn has(&self, key: &str) -> bool {
        self.values.contains_key(key)
    }

    /// Reports where a key that must be there is not. `example` is a value for it.
    pub(super) fn must_have(&self, key: &str, example: &str, report: &mut Report) {
        if !self.has(key) {
            report.add(self.line, format!("{} has no {key}: write {key} = {example}", self.what));
        }
    }

    /// A value of one type; what is of another is reported, and taken as not there.
    fn typed<T>(
        &self,
        key: &str,
        wanted: &str,
        example: &str,
        report: &mut Report,
        take: impl FnOnce(&'d DeValue<'d>) -> Option<T>,
    ) -> Option<T> {
        let (line, value) = self.values.get(key)?;
        let taken = take(value.get_ref());
        if taken.is_none() {
            let is = with_article(value.get_ref().type_str());
            report.add(*line, format!("{key} is {is}, and must be {wanted}: write {key} = {example}"));
        }
        taken
    }

    pub(super) fn text(&self, key: &str, example: &str, report: &mut Report) -> Option<&'d str> {
        self.typed(key, "a string", example, report, |value| value.as_str())
    }

    pub(super) fn flag(&self, key: &str, report: &mut Report) -> Option<bool> {
        let read = |value: &'d DeValue<'d>| value.as_bool().or_else(|| amount::flag(value.as_str()?));
        self.typed(key, "a boolean", "true", report, read)
    }

    /// A whole number in these bounds, the ends included.
    pub(super) fn number(&self, key: &str, bounds: (u64, u64), example: &str, report: &mut Report) -> Option<u64> {
        let (least, most) = bounds;
        let integer = self.typed(key, "an integer", example, report, DeValue::as_integer)?;
        match u64::from_str_radix(integer.as_str(), integer.radix()) {
            Ok(number) if (least..=most).contains(&number) => Some(number),
            _ => {
                let text = integer.to_string();
                report.add(
                    self.line_of(key),
                    format!("{key} is {text}, and must be {least} to {most}: write {key} = {example}"),
                );
                None
            }
        }
    }

    /// A size, which `read` reads: text, or a whole number of bytes.
    pub(super) fn size(
        &self,
        key: &str,
        example: &str,
        report: &mut Report,
        read: fn(&str) -> Result<u64, String>,
    ) -> Option<u64> {
        let (line, value) = self.values.get(key)?;
        let (found, size) = match value.get_ref() {
            DeValue::String(text) => (format!("'{text}'"), read(text)),
            DeValue::Integer(integer) => {
                let bytes = u64::from_str_radix(integer.as_str(), integer.radix()).map_err(|error| error.to_string());
                (integer.to_string(), bytes.and_then(|bytes| read(&bytes.to_string())))
            }
            other => (with_article(other.type_str()), Err("text with a unit, or a whole number of bytes".to_owned())),
        };
        let must = |why| format!("{key} is {found}, and must be a size ({why}): write {key} = {example}");
        size.map_err(|why| report.add(*line, must(why))).ok()
    }

    /// A list of texts; one that is none is reported.
    pub(super) fn texts(&self, key: &str, example: &str, report: &mut Report) -> Vec<String> {
        let all = |value: &'d DeValue<'d>| {
            value.as_array()?.iter().map(|item| item.get_ref().as_str().map(str::to_owned)).collect::<Option<Vec<_>>>()
        };
        self.typed(key, "an array of strings", example, report, all).unwrap_or_default()
    }

    /// A table below this one.
    pub(super) fn table(
        &self,
        key: &str,
        what: &'static str,
        known: &[&str],
        report: &mut Report,
    ) -> Option<Section<'d>> {
        let (line, value) = self.values.get(key)?;
        match value.get_ref().as_table() {
            Some(table) => Some(Section::open(what, *line, table, known, report)),
            None => {
                report.add(*line, format!("{key} is {}: write {what}", with_article(value.get_ref().type_str())));
                None
            }
        }
    }

    /// The tables of an array of them.
    pub(super) fn tables(
        &self,
        key: &str,
        what: &'static str,
        known: &[&str],
        report: &mut Report,
    ) -> Vec<Section<'d>> {
        let Some((line, value)) = self.values.get(key) else { return Vec::new() };
        let mut sections = Vec::new();
        let Some(items) = value.get_ref().as_array() else {
            let is = with_article(value.get_ref().type_str());
            report.add(*line, format!("{key} is {is}: write {what}, with two brackets on each side"));
            return sections;
        };
        for item in items {
            let line = report.line_of(&item.span());
            match item.get_ref().as_table() {
                Some(table) => sections.push(Section::open(what, line, table, known, report)),
                None => {
                    report.add(line, format!("{key} holds {}: write {what}", with_article(item.get_ref().type_str())))
                }
            }
        }
        sections
    }
}

fn with_article(kind: &str) -> String {
    let article = if kind.starts_with(['a', 'e', 'i', 'o', 'u']) { "an" } else { "a" };
    format!("{article} {kind}")
}

fn unknown(what: &str, key: &str, known: &[&str]) -> String {
    let advice = match (what, key) {
        ("the file", "replica" | "replicas") => "write [[shard.replica]] below the [[shard]] of the replica".to_owned(),
        ("[[shard.replica]]", _) if super::parse::STORAGE_KEYS.contains(&key) => {
            "replicas store alike: write it in [storage]".to_owned()
        }
        _ => nearest::advice(key, known),
    };
    format!("unknown key '{key}' in {what}: {advice}")
}
