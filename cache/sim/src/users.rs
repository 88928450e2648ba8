//! The names that are written, the users, and their rights. Rights are evaluated here independently of the core.

use flexlog_cache_core::Scope;
use flexlog_cache_core::site::User;

pub(crate) const NAMES: [&str; 7] = ["doc/a/1", "doc/a/2", "doc/b/1", "doc/b/2", "user/1", "user/17", "strict/n"];
/// The index of the counter that only the procedure writes.
pub(crate) const STRICT: usize = 6;
pub(crate) const PREFIXES: [&str; 4] = ["doc/", "doc/a/", "doc/b/", "user/"];
/// One user's name is a prefix of the other's. The last user violates the protocol.
pub(crate) const USERS: [&str; 3] = ["1", "17", "byzantine"];
pub(crate) const BYZANTINE: usize = 2;

/// A user's rights below `doc/b/`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Grant {
    #[default]
    Write,
    Read,
    Nothing,
}

pub(crate) fn scopes(texts: &[&str]) -> Vec<Scope> {
    texts.iter().filter_map(|text| Scope::try_from(*text).ok()).collect()
}

pub(crate) fn rights(user: usize, grant: Grant) -> User {
    let (who, own) = (USERS[user].to_owned(), format!("user/{}", USERS[user]));
    let (read, write) = match grant {
        _ if user == BYZANTINE => ("doc/a/", "junk/"),
        Grant::Write => ("doc/", "doc/"),
        Grant::Read => ("doc/", "doc/a/"),
        Grant::Nothing => ("doc/a/", "doc/a/"),
    };
    User { who, read: scopes(&[read, &own, "strict/"]), write: scopes(&[write, &own, "strict/"]) }
}

pub(crate) fn covers(rights: &[Scope], name: &str) -> bool {
    rights.iter().map(Scope::as_str).any(|right| right == name || right.ends_with('/') && name.starts_with(right))
}
