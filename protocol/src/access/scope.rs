//! The colors that a role or a limit applies to.

use std::fmt;
use std::str::FromStr;

/// Ends the stored form of an exact name. No color's name has a control character, so a program of 0.1.3, which reads
/// every scope as a prefix, finds nothing in it.
const EXACT_END: char = '\t';
const CURSORS: &str = ".cursors";
const FUNCTIONS_STATE: &str = ".functions-state";
/// The suffixes of the colors that belong to a name: the state of functions, a cache's snapshots and presences, and
/// dead letters.
const COMPANIONS: [&str; 4] = [FUNCTIONS_STATE, ".snap", ".presence", ".dead"];

/// One name with the colors that belong to it, or all names with a prefix.
///
/// Users write a prefix with a final `/`, `.` or `*`. It is always shown with `*`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(from = "String", into = "String"))]
pub struct Scope {
    text: String,
    is_exact: bool,
}

impl Scope {
    /// All colors.
    pub const ALL: Self = Self { text: String::new(), is_exact: false };

    /// All names that begin with `text`.
    pub fn prefix(text: impl Into<String>) -> Self {
        Self { text: text.into(), is_exact: false }
    }

    /// The name `text`.
    pub fn exact(text: impl Into<String>) -> Self {
        Self { text: text.into(), is_exact: true }
    }

    /// The name or the prefix.
    #[must_use]
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Whether it is a name rather than a prefix.
    #[must_use]
    pub fn is_exact(&self) -> bool {
        self.is_exact
    }

    /// Whether the color is in the scope by its name alone.
    #[must_use]
    pub fn covers(&self, color: &str) -> bool {
        let Some(rest) = color.strip_prefix(&self.text) else { return false };
        if rest.is_empty() {
            return true;
        }
        if self.is_exact {
            let rest = rest.strip_suffix(CURSORS).unwrap_or(rest);
            return rest.is_empty() || COMPANIONS.contains(&rest);
        }
        // The state of the application `shop` belongs to that name, so the prefix `shop.` does not reach it.
        color.strip_suffix(FUNCTIONS_STATE).is_none_or(|application| application.len() >= self.text.len())
    }

    /// Whether the color is in the scope if its [`partition_of`] is a partition. `users/17` may as well be a color of
    /// its own, which only its labels tell.
    #[must_use]
    pub fn covers_as_partition(&self, color: &str) -> bool {
        let topic = || Some(partition_of(color)?.rsplit_once('/')?.0);
        self.covers(color) || self.is_exact && topic() == Some(&self.text)
    }

    /// Whether it covers all that `other` covers.
    #[must_use]
    pub fn includes(&self, other: &Self) -> bool {
        if self.is_exact { self == other } else { self.covers(&other.text) }
    }
}

/// The name `TOPIC/INDEX` of the partition that a color may be, or whose cursors it may hold.
#[must_use]
pub fn partition_of(color: &str) -> Option<&str> {
    let partition = color.strip_suffix(CURSORS).unwrap_or(color);
    let (_, index) = partition.rsplit_once('/')?;
    index.parse::<u32>().is_ok().then_some(partition)
}

impl FromStr for Scope {
    type Err = &'static str;

    fn from_str(written: &str) -> Result<Self, Self::Err> {
        let text = written.strip_suffix('*').unwrap_or(written);
        if written.trim().is_empty() {
            return Err("it is empty: write '*' for all colors");
        }
        if text.contains('*') {
            return Err("'*' is allowed only at the end of a prefix");
        }
        if text.contains(char::is_control) {
            return Err("no color's name has a control character: remove it");
        }
        Ok(Self { text: text.to_owned(), is_exact: !written.ends_with(['/', '.', '*']) })
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.text, if self.is_exact { "" } else { "*" })
    }
}

/// Decodes the stored form.
impl From<String> for Scope {
    fn from(stored: String) -> Self {
        match stored.strip_suffix(EXACT_END) {
            Some(name) => Self::exact(name),
            None => Self::prefix(stored),
        }
    }
}

/// Encodes the stored form.
impl From<Scope> for String {
    fn from(Scope { mut text, is_exact }: Scope) -> Self {
        if is_exact {
            text.push(EXACT_END);
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::{cursors_of, functions_state_of};

    fn scope(written: &str) -> Scope {
        written.parse().unwrap()
    }

    #[test]
    fn a_name_covers_only_the_colors_that_belong_to_it() {
        let own = ["users/1", "users/1.dead", "users/1.snap", "users/1.presence", &functions_state_of("users/1")];
        for color in own {
            assert!(scope("users/1").covers(color) && scope("users/1").covers(&cursors_of(color)), "{color}");
        }
        for color in ["", "users/", "users/17", "users/17.cursors", "users/1.x", "users/1/x", "users/1.dead.dead"] {
            assert!(!scope("users/1").covers_as_partition(color), "{color}");
        }
        for color in ["users/17", "users/17.cursors"] {
            assert!(!scope("users").covers(color) && scope("users").covers_as_partition(color), "{color}");
            assert_eq!(partition_of(color), Some("users/17"));
        }
        assert!(!scope("users").covers_as_partition("users/1/7"));
    }

    #[test]
    fn a_prefix_ends_in_a_slash_a_dot_or_a_star() {
        for (written, shown, color) in [("a/", "a/*", "a/b"), ("a.", "a.*", "a.b"), ("a*", "a*", "ab"), ("*", "*", "")]
        {
            assert!(scope(written).covers(color) && scope(written).includes(&Scope::exact(color)), "{written}");
            assert_eq!((scope(written).to_string(), scope(shown)), (shown.to_owned(), scope(written)));
        }
        assert!(scope("a*").includes(&scope("a")) && !scope("a").includes(&scope("a*")));
        for invalid in ["", " ", "a*b", "**", "a\t"] {
            assert!(invalid.parse::<Scope>().is_err(), "{invalid:?}");
        }
    }

    #[test]
    fn a_stored_prefix_keeps_its_reach_and_a_stored_name_is_no_prefix_of_any_color() {
        assert_eq!(Scope::from("users/1".to_owned()), scope("users/1*"));
        assert_eq!(String::from(scope("users/1*")), "users/1");
        assert_eq!(String::from(scope("users/1")), "users/1\t");
        assert_eq!(Scope::from("users/1\t".to_owned()), scope("users/1"));
    }
}
