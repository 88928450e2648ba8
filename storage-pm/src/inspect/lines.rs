//! One-line descriptions of the log's entries.

use std::io;

use flexlog_protocol::media::Device;
use flexlog_protocol::{Body, Condition, Entry, Extended, Guard, Lsn, Marks, Note, Tag};

use super::report::{EntryLine, KINDS, Report};
use crate::codec::{self, Continue, PartMeta, StagedMeta, Truncate};
use crate::layout::{ENTRY_HEADER, Kind};
use crate::recover::{Reader, StoredEntry};
use crate::segments::Span;

/// Calls `each` with the entries of the log that `report` is about, until it returns `false`.
///
/// # Errors
/// Those of the medium.
pub fn list_entries<D: Device>(
    device: &D,
    report: &Report,
    each: &mut dyn FnMut(&EntryLine) -> bool,
) -> io::Result<()> {
    let Some(superblock) = &report.identity else { return Ok(()) };
    let reader = Reader::new(device, superblock);
    for (slot, end) in &report.chain {
        let bytes = reader.segment(*slot)?;
        for (StoredEntry { address, at, kind, body, .. }, is_intact) in reader.walk(*slot, *end, &bytes).flatten() {
            let (lsn, mut says) = describe(kind, body).unwrap_or_else(|| (None, "?".to_owned()));
            if !is_intact {
                says.push_str(" (damaged)");
            }
            if lsn.is_some_and(|lsn| report.is_truncated(address, lsn)) {
                says.push_str(" (taken back)");
            }
            let kind = KINDS[kind as usize - 1];
            let bytes = (ENTRY_HEADER + body.len()) as u64;
            if !each(&EntryLine {
                offset: at,
                generation: address.generation,
                at: address.offset,
                kind,
                bytes,
                lsn,
                says,
            }) {
                return Ok(());
            }
        }
    }
    Ok(())
}

/// An entry's lsn, if it has one, and its description. `None` if its body cannot be decoded.
fn describe(kind: Kind, body: &[u8]) -> Option<(Option<Lsn>, String)> {
    let text = match kind {
        Kind::Staged => {
            let meta = StagedMeta::decode(body)?;
            let staged = meta.staged;
            let marks = meta.marks(body).map_or_else(String::new, |marks| describe_marks(&marks));
            format!("append {} of {} records to color {}{marks}", staged.token, staged.records, staged.color)
        }
        Kind::Entry => return codec::decode_entry(body).map(|entry| (Some(entry.lsn), describe_body(&entry))),
        Kind::Copied => {
            let (meta, first) = codec::decode_copied(body)?;
            let last = Span::new(first, meta.staged.records).high;
            format!("records {}/{first}..{last}, settled elsewhere", meta.staged.color)
        }
        Kind::Repaired => {
            let (meta, first) = codec::decode_copied(body)?;
            format!("record {}/{first}, in place of a damaged one", meta.staged.color)
        }
        Kind::Truncate => {
            let Truncate { upto, last } = Truncate::decode(body)?;
            format!("entries above {upto} are taken back, up to {last}")
        }
        Kind::Fence => codec::decode_fence(body).map(|fence| format!("epoch {} of {}", fence.epoch, fence.uuid))?,
        Kind::Committed => format!("all up to {} is committed", codec::decode_committed(body)?),
        Kind::Part => PartMeta::decode(body).map(|meta| format!("part {} of {}", meta.part + 1, meta.parts))?,
        Kind::Continue => {
            let Continue { slot, previous_end } = Continue::decode(body)?;
            format!("segment {slot} follows generation {}, {} bytes", previous_end.generation, previous_end.offset)
        }
    };
    Some((None, text))
}

fn describe_marks(marks: &Marks) -> String {
    let text = |tag: &Tag| String::from_utf8_lossy(tag.as_bytes()).into_owned();
    let describe_condition = |condition: &Condition| match condition {
        Condition::Tag { tag, last: Some(last) } => format!(", if the last of tag {:?} is {last}", text(tag)),
        Condition::Tag { tag, last: None } => format!(", if tag {:?} has none", text(tag)),
        Condition::Tail(tail) => format!(", if it gets {tail}"),
        Condition::Decided(decision) => format!(", if {decision} says so"),
    };
    let condition = match &marks.condition {
        Some(Guard::Extended(Extended::Chained(tag))) => {
            format!(", if the append before it is the last of tag {:?}", text(tag))
        }
        guard => guard.iter().flat_map(Guard::conditions).map(describe_condition).collect(),
    };
    let mut tags: Vec<&Tag> = marks.tags.iter().map(|(_, tag)| tag).collect();
    tags.sort_unstable();
    tags.dedup();
    let (shown, more) = tags.split_at(tags.len().min(8));
    let shown: Vec<String> = shown.iter().map(|tag| format!("{:?}", text(tag))).collect();
    match (shown.is_empty(), more.len()) {
        (true, _) => condition,
        (false, 0) => format!("{condition}, tags {}", shown.join(" ")),
        (false, more) => format!("{condition}, tags {} and {more} more", shown.join(" ")),
    }
}

fn verdict(commit: bool) -> &'static str {
    if commit { "counts" } else { "void" }
}

fn describe_body(entry: &Entry) -> String {
    let epoch = entry.epoch;
    let what = match &entry.body {
        Body::Assign(assigns) => {
            let each = assigns.iter().map(|assign| {
                let last = assign.first.plus(assign.count() - 1).unwrap_or(assign.first);
                format!("{} gets {}/{}..{last}", assign.token, assign.color, assign.first)
            });
            each.collect::<Vec<_>>().join(", ")
        }
        Body::Hole { color, first, count } => format!("hole of {count} from {color}/{first}"),
        Body::EpochEnd { color, end, next } => format!("color {color} ends at {end}, goes on in epoch {next}"),
        Body::NewView(view) => format!("view {}: {:?}", view.number, view.members),
        Body::OpenSession { nonce } => format!("open session, nonce {nonce}"),
        Body::CloseSession(session) => format!("close session {session}"),
        Body::Trim { color, upto } => format!("trim color {color} up to {upto}"),
        Body::Note(Note::Decide { decision, commit }) => format!("decide {decision}: {}", verdict(*commit)),
        Body::Note(Note::Resolve { color, decision, commit }) => {
            format!("resolve {decision} in color {color}: {}", verdict(*commit))
        }
        Body::Command(command) => format!("command {command:?}"),
        Body::Note(Note::Forget { decision }) => format!("forget {decision}"),
        Body::Note(Note::TrimTag { color, tag, upto, forget }) => {
            let forget = if *forget { ", and forget it" } else { "" };
            format!("trim tag {:?} of color {color} up to {upto}{forget}", String::from_utf8_lossy(tag.as_bytes()))
        }
    };
    format!("epoch {epoch}: {what}")
}
