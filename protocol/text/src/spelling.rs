//! Spelling suggestions: finds the known word with the smallest edit distance to a misspelled one.

/// Advice for a word that is not in `known`: the closest match, or else the list of known words.
#[must_use]
pub fn advice(word: &str, known: &[&str]) -> String {
    match nearest(word, known.iter().copied()) {
        Some(nearest) => format!("did you mean {nearest}?"),
        None => format!("leave it out; expected one of {}", known.join(", ")),
    }
}

/// The word in `known` that is closest to `word`, if it is close enough for `word` to be a misspelling of it.
#[must_use]
pub fn nearest<'k>(word: &str, known: impl Iterator<Item = &'k str>) -> Option<&'k str> {
    let word = word.to_lowercase();
    let distances = known.map(|candidate| (strsim::levenshtein(&word, &candidate.to_lowercase()), candidate));
    let (distance, found) = distances.min_by_key(|(distance, _)| *distance)?;
    let length = word.chars().count().max(found.chars().count());
    (distance <= (length / 3).max(2) && distance < length).then_some(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn close_matches_are_suggested() {
        let known = ["name", "parent", "address", "linger_micros"];
        let guess = |word: &str| nearest(word, known.into_iter());
        for (word, meant) in
            [("adress", "address"), ("Name", "name"), ("praent", "parent"), ("linger_micro", "linger_micros")]
        {
            assert_eq!(guess(word), Some(meant), "{word}");
        }
        assert_eq!((guess("color"), guess("x")), (None, None));
        assert_eq!(nearest("x", ["y"].into_iter()), None);
    }
}
