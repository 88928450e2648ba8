//! Version ranges of storage and wire formats.
//!
//! Every format stores its version at a fixed location, and a binary one protects it with a checksum at a fixed
//! location too. So a newer format is distinguished from corruption, and refused as such.

use std::fmt;

/// From the oldest version that a program reads to the newest, which it writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Versions {
    /// The oldest version that is still supported.
    pub oldest: u32,
    /// The version that the program writes.
    pub newest: u32,
}

/// Data has a version that this program cannot read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("format {found}, this program reads {known}; use {}", self.remedy())]
pub struct UnknownVersion {
    /// The data's version.
    pub found: u32,
    /// The versions that this program reads.
    pub known: Versions,
}

impl UnknownVersion {
    fn remedy(&self) -> &'static str {
        if self.found > self.known.newest { "a newer flexlog" } else { "the flexlog that wrote it" }
    }
}

impl Versions {
    /// From `oldest` to `newest`.
    #[must_use]
    pub const fn new(oldest: u32, newest: u32) -> Self {
        Self { oldest, newest }
    }

    /// Whether `version` is in the range.
    #[must_use]
    pub const fn has(self, version: u32) -> bool {
        self.oldest <= version && version <= self.newest
    }

    /// Checks that `found` is in the range.
    ///
    /// # Errors
    /// `UnknownVersion` if `found` is outside the range.
    pub const fn check(self, found: u32) -> Result<(), UnknownVersion> {
        if self.has(found) { Ok(()) } else { Err(UnknownVersion { found, known: self }) }
    }

    /// The newest version that is in both ranges, if any.
    #[must_use]
    pub fn common(self, other: Self) -> Option<u32> {
        let newest = self.newest.min(other.newest);
        (self.has(newest) && other.has(newest)).then_some(newest)
    }
}

impl fmt::Display for Versions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.oldest == self.newest {
            true => write!(f, "{}", self.newest),
            false => write!(f, "{} to {}", self.oldest, self.newest),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_version_is_refused_by_name() {
        let known = Versions::new(1, 3);
        assert_eq!([1, 2, 3].map(|version| known.check(version)), [Ok(()); 3]);
        let error_text = |known: Versions, found| known.check(found).unwrap_err().to_string();
        assert_eq!(error_text(known, 4), "format 4, this program reads 1 to 3; use a newer flexlog");
        assert_eq!(error_text(Versions::new(5, 5), 4), "format 4, this program reads 5; use the flexlog that wrote it");
    }

    #[test]
    fn common_version_is_the_newest_shared_one() {
        let common = |a: (u32, u32), b: (u32, u32)| Versions::new(a.0, a.1).common(Versions::new(b.0, b.1));
        assert_eq!(common((1, 1), (1, 2)), Some(1));
        assert_eq!(common((1, 4), (2, 3)), Some(3));
        assert_eq!(common((1, 2), (3, 4)), None);
        assert_eq!(common((3, 4), (1, 2)), None);
    }
}
