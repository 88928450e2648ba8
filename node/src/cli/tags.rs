//! Tags as they are typed. New ones have no space around them and composed accents (NFC), as the names of colors; one that
//! is there already under another form is found by each of them.

use flexlog_client::{AccessRefusal, Log, PrevOutcome};
use flexlog_protocol::{SeqNum, Tag};
use unicode_normalization::UnicodeNormalization as _;

use super::Stop;

/// A tag that is looked for.
pub(crate) fn known(text: &str) -> Result<Tag, String> {
    if text.trim().is_empty() {
        return Err("the tag is empty: is a variable not set?".to_owned());
    }
    Tag::new(text.to_owned()).map_err(|error| error.to_string())
}

/// A tag that records are to have.
pub(crate) fn new(text: &str) -> Result<Tag, String> {
    if text.trim() != text && !text.trim().is_empty() {
        return Err(format!("the tag '{text}' starts or ends with whitespace: leave that out"));
    }
    known(text)
}

/// What `tag` is called in `log`, if that is there: the first of its forms that a record has, beginning with the one that was
/// typed.
pub(crate) async fn of(log: Option<&Log>, tag: Tag) -> Result<Tag, Stop> {
    let mut forms = forms(&tag);
    let clean = forms.pop().unwrap_or_else(|| tag.clone());
    if !forms.is_empty() && tag == clean {
        // Programs may have written several forms.
        forms.insert(0, tag);
    }
    let Some(log) = log else { return Ok(clean) };
    for form in forms {
        match log.tag(form.clone()).read_prev(SeqNum::MAX).await {
            Ok(PrevOutcome::Record { .. }) => return Ok(form),
            // To append or to trim needs no right to read.
            Err(error) if error.access_refusal() == Some(AccessRefusal::Denied) => break,
            found => drop(found?),
        }
    }
    Ok(clean)
}

/// The forms of a tag, each once, the one last that new ones have.
fn forms(tag: &Tag) -> Vec<Tag> {
    let Ok(text) = std::str::from_utf8(tag.as_bytes()) else { return vec![tag.clone()] };
    let trimmed = text.trim();
    let mut forms = Vec::new();
    for form in [text.to_owned(), trimmed.nfd().collect(), trimmed.nfc().collect()] {
        // One that is too long in a form does not have it.
        if let Ok(form) = Tag::new(form) {
            forms.retain(|other| *other != form);
            forms.push(form);
        }
    }
    forms
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tag_has_the_forms_that_it_may_be_typed_in() {
        let forms = |text: &str| forms(&known(text).unwrap());
        let tags = |texts: &[&str]| texts.iter().map(|text| Tag::new((*text).to_owned()).unwrap()).collect::<Vec<_>>();
        assert_eq!(forms("ann"), tags(&["ann"]));
        assert_eq!(forms("ann "), tags(&["ann ", "ann"]));
        assert_eq!(forms("u\u{308}"), tags(&["u\u{308}", "\u{fc}"]));
        assert_eq!(forms("\u{fc}"), tags(&["u\u{308}", "\u{fc}"]));
    }

    #[test]
    fn new_tags_are_clean() {
        assert!(new("ann").is_ok() && known("ann ").is_ok());
        assert!(new("ann ").unwrap_err().contains("whitespace"));
        for text in ["", " "] {
            assert!(new(text).unwrap_err().contains("empty") && known(text).is_err());
        }
    }
}
