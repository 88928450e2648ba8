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
    let letters = |text: &str| text.to_lowercase().chars().collect::<Vec<_>>();
    let wanted = letters(word);
    let (distance, length, found) = known
        .map(|candidate| {
            let other = letters(candidate);
            (distance(&wanted, &other), other.len().max(wanted.len()), candidate)
        })
        .min_by_key(|(distance, ..)| *distance)?;
    (distance <= (length / 3).max(2) && distance < length).then_some(found)
}

/// The Levenshtein distance between two words.
fn distance(a: &[char], b: &[char]) -> usize {
    let mut row: Vec<usize> = (0..=b.len()).collect();
    for (i, x) in a.iter().enumerate() {
        let mut diagonal = std::mem::replace(&mut row[0], i + 1);
        for (j, y) in b.iter().enumerate() {
            let replaced = diagonal + usize::from(x != y);
            diagonal = row[j + 1];
            row[j + 1] = replaced.min(row[j] + 1).min(diagonal + 1);
        }
    }
    row[b.len()]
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

    #[test]
    fn distances_match_known_values() {
        let of = |a: &str, b: &str| distance(&a.chars().collect::<Vec<_>>(), &b.chars().collect::<Vec<_>>());
        assert_eq!((of("kitten", "sitting"), of("", "abc"), of("abc", ""), of("a", "a")), (3, 3, 3, 0));
    }
}
