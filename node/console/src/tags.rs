//! Tags on the command line.
//!
//! A tag is its bytes, as in HTTP and the clients, so records always get it as typed. But keyboards compose accents
//! differently, and the command of 776c075 stored them composed. So a lookup of a tag without records falls back to
//! another spelling that has some, and says so.

use flexlog_client::{AccessRefusal, Log, PrevOutcome};
use flexlog_protocol::{Condition, SeqNum, Tag};
use unicode_normalization::UnicodeNormalization as _;

use super::{Stop, note};

/// Parses an argument. Checks that depend on the color's records follow in [`of`] and [`check_for_append`].
pub fn known(text: &str) -> Result<Tag, String> {
    Tag::new(text.to_owned()).map_err(|error| error.to_string())
}

/// Refuses a new tag that is probably a mistake. `log` is `None` if the color does not exist yet.
pub async fn check_for_append(log: Option<&Log>, tag: &Tag) -> Result<(), Stop> {
    let text = String::from_utf8_lossy(tag.as_bytes());
    refuse_blank(log, tag).await?;
    if text.trim() != text && !has_records(log, tag).await? {
        return Err(Stop::Usage(format!("the tag '{text}' starts or ends with whitespace: leave that out")));
    }
    if let Some(other) = other_spelling_in_use(log, tag).await? {
        note_separate(tag, &other);
    }
    Ok(())
}

/// The tag to look up: `tag` itself, unless only another spelling has records.
pub async fn of(log: Option<&Log>, tag: Tag) -> Result<Tag, Stop> {
    refuse_blank(log, &tag).await?;
    let Some(other) = other_spelling_in_use(log, &tag).await? else { return Ok(tag) };
    if has_records(log, &tag).await? {
        note_separate(&tag, &other);
        return Ok(tag);
    }
    note(&format!("no record has the tag '{}', so its spelling '{}' is used", escaped(&tag), escaped(&other)));
    Ok(other)
}

/// The usual spelling of an unusual tag, if neither has records that would show which one is meant.
pub async fn also_meant(log: &Log, tag: &Tag) -> Result<Option<Tag>, Stop> {
    let usual: String = String::from_utf8_lossy(tag.as_bytes()).trim().nfc().collect();
    let Some(usual) = Tag::new(usual).ok().filter(|usual| usual != tag) else { return Ok(None) };
    for spelling in [tag, &usual] {
        match log.uncommitted().tag(spelling.clone()).read_prev(SeqNum::MAX).await {
            Ok(PrevOutcome::Record { .. }) => return Ok(None),
            Err(error) if error.access_refusal() == Some(AccessRefusal::Denied) => return Ok(None),
            outcome => drop(outcome?),
        }
    }
    note(&format!("no record has the tag '{}', so its spelling '{}' is used too", escaped(tag), escaped(&usual)));
    Ok(Some(usual))
}

/// The conditions to send for `typed`, with records that have the tags `written`.
///
/// If the records get another spelling than the one that is checked, they would leave the condition true for a second
/// writer. So that spelling must still be unused.
pub async fn conditions(log: Option<&Log>, typed: &Condition, written: &[Tag]) -> Result<Vec<Condition>, Stop> {
    let Condition::Tag { tag, last } = typed else { return Ok(vec![typed.clone()]) };
    let checked = of(log, tag.clone()).await?;
    let unused = spellings(tag).into_iter().filter(|it| *it != checked && (it == tag || written.contains(it)));
    let mut conditions = vec![Condition::Tag { tag: checked.clone(), last: *last }];
    conditions.extend(unused.map(|tag| Condition::Tag { tag, last: None }));
    Ok(conditions)
}

async fn refuse_blank(log: Option<&Log>, tag: &Tag) -> Result<(), Stop> {
    if String::from_utf8_lossy(tag.as_bytes()).trim().is_empty() && !has_records(log, tag).await? {
        return Err(Stop::Usage("the tag is empty, and no record has it: is a variable not set?".to_owned()));
    }
    Ok(())
}

async fn has_records(log: Option<&Log>, tag: &Tag) -> Result<bool, Stop> {
    let Some(log) = log else { return Ok(false) };
    match log.uncommitted().tag(tag.clone()).read_prev(SeqNum::MAX).await {
        // Appending and trimming need no right to read.
        Err(error) if error.access_refusal() == Some(AccessRefusal::Denied) => Ok(false),
        outcome => Ok(matches!(outcome?, PrevOutcome::Record { .. })),
    }
}

async fn other_spelling_in_use(log: Option<&Log>, tag: &Tag) -> Result<Option<Tag>, Stop> {
    for other in spellings(tag).into_iter().skip(1) {
        if has_records(log, &other).await? {
            return Ok(Some(other));
        }
    }
    Ok(None)
}

/// The tag as typed, then without surrounding whitespace in NFD and in NFC; each once.
fn spellings(tag: &Tag) -> Vec<Tag> {
    let mut spellings = vec![tag.clone()];
    let Ok(text) = str::from_utf8(tag.as_bytes()) else { return spellings };
    let normalized: [String; 2] = [text.trim().nfd().collect(), text.trim().nfc().collect()];
    // A spelling that is too long cannot be in use.
    for spelling in normalized.into_iter().flat_map(Tag::new) {
        if !spellings.contains(&spelling) {
            spellings.push(spelling);
        }
    }
    spellings
}

fn note_separate(tag: &Tag, other: &Tag) {
    note(&format!(
        "the tag '{}' is taken as typed; other records have the separate tag '{}'",
        escaped(tag),
        escaped(other)
    ));
}

/// Shows the bytes, since spellings look alike.
fn escaped(tag: &Tag) -> String {
    tag.as_bytes().escape_ascii().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_typed_spelling_comes_first() {
        for expected in [&["ann"][..], &["ann ", "ann"], &["u\u{308}", "\u{fc}"], &["\u{fc}", "u\u{308}"]] {
            let expected: Vec<_> = expected.iter().map(|text| known(text).unwrap()).collect();
            assert_eq!(spellings(&expected[0]), expected);
        }
    }
}
