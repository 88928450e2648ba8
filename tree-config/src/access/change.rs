//! Changes to the access policy, and their validation.

use std::collections::BTreeSet;

use flexlog_protocol::limits::MAX_COLOR_NAME_BYTES;
use serde::{Deserialize, Serialize};

use super::{
    ADMIN, ANYONE, Limit, MAX_GRANTS, MAX_LIMITS, MAX_TOKENS, NODE, Policy, Role, Scope, Subject, TokenRecord,
    composed, token_id,
};

/// The maximum length of a principal's name in bytes, the same as in a certificate.
const MAX_PRINCIPAL_BYTES: usize = 64;
/// The level from which the policy may have exact names. Nodes of 0.1.3 could neither enforce nor revoke them.
const EXACT_NAMES_LEVEL: u32 = 5;

/// A change to the policy. Changes are idempotent, except that repeating a removal fails.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum Change {
    /// Turns rights on, and makes [`ADMIN`] an admin of all colors.
    Enable {
        /// The hash of a token to create for the admin.
        token: Option<String>,
        /// Grants [`ANYONE`] the roles that clients need, so that they can move to tokens one by one.
        keep_open: bool,
    },
    /// Turns rights off. Tokens, roles and limits stay.
    Disable,
    /// Adds a token.
    CreateToken {
        /// The token's SHA-256, in hexadecimal.
        hash: String,
        /// The principal that it authenticates.
        principal: String,
        /// Its lifetime in seconds; `None` if it never expires.
        lifetime: Option<u64>,
    },
    /// Removes the token with this id.
    RevokeToken(String),
    /// Removes all tokens of this principal.
    RevokeTokensOf(String),
    /// Adds roles.
    Grant {
        /// The principal that gains the roles.
        principal: String,
        /// The colors.
        #[serde(rename = "prefix")]
        scope: Scope,
        /// The roles.
        roles: BTreeSet<Role>,
    },
    /// Removes roles that were granted for exactly this scope.
    Revoke {
        /// The principal that loses the roles.
        principal: String,
        /// The colors.
        #[serde(rename = "prefix")]
        scope: Scope,
        /// The roles.
        roles: BTreeSet<Role>,
    },
    /// Sets the given limits, and keeps the others.
    SetLimit(Subject, Limit),
    /// Removes all limits of a subject.
    RemoveLimit(Subject),
}

impl Change {
    /// Refuses a change that would store an exact name in a cluster of this [level](crate::level).
    ///
    /// # Errors
    /// [`ChangeError::NotFinalized`]
    pub fn check_level(&self, level: u32) -> Result<(), ChangeError> {
        match self {
            Self::Grant { scope, .. } | Self::SetLimit(Subject::Colors(scope), _)
                if scope.is_exact() && level < EXACT_NAMES_LEVEL =>
            {
                Err(ChangeError::NotFinalized(scope.text().to_owned()))
            }
            _ => Ok(()),
        }
    }
}

/// The reason why a change is refused.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ChangeError {
    /// Rights are off, so anyone could make a change that takes effect once they are on.
    #[error("rights are off: turn them on first (`flexlog rights enable`)")]
    Off,
    /// Rights are on already.
    #[error("rights are on already: `flexlog token create {ADMIN}` creates another token")]
    On,
    /// The principal's name is invalid.
    #[error(
        "'{}' cannot name a principal: write 1 to {MAX_PRINCIPAL_BYTES} letters (a to z), digits, '.', '-' and '_', and not \
         '{NODE}'",
        .0.escape_debug()
    )]
    Principal(String),
    /// [`ANYONE`] cannot have tokens.
    #[error("'{ANYONE}' stands for everybody, and has no tokens: choose another name")]
    TokenOfAnyone,
    /// The scope can contain no valid color name.
    #[error("no color can begin with '{}': write at most {MAX_COLOR_NAME_BYTES} bytes, without control characters", .0.escape_debug())]
    Scope(String),
    /// The scope is an exact name, and the cluster can still be rolled back.
    #[error(
        "'{0}' is one name, and 0.1.3 knows only prefixes: upgrade all nodes and run `flexlog cluster finalize`, or write \
         '{0}*' for all names that begin with it"
    )]
    NotFinalized(String),
    /// The hash is not a hexadecimal SHA-256, or belongs to another principal's token.
    #[error("the token's hash is malformed, or in use: create the token with `flexlog token create`")]
    Hash,
    /// Connections and sessions cannot be limited for colors.
    #[error("connections and sessions are limited for a principal, not for a prefix")]
    ColorLimit,
    /// The item to remove does not exist.
    #[error("there is no {what}: `flexlog {list} list` lists the existing ones")]
    Missing {
        /// A description for the message.
        what: String,
        /// The command that lists such items.
        list: &'static str,
    },
    /// The policy has the maximum number of such items.
    #[error("the cluster has {limit} {what}, its limit: remove some")]
    Full {
        /// A description for the message.
        what: &'static str,
        /// The maximum.
        limit: usize,
    },
}

fn principal(name: &str) -> Result<String, ChangeError> {
    let is_word = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte));
    let is_good = is_word && (1..=MAX_PRINCIPAL_BYTES).contains(&name.len()) && name != NODE;
    if is_good { Ok(name.to_owned()) } else { Err(ChangeError::Principal(name.to_owned())) }
}

fn checked_scope(scope: &Scope) -> Result<Scope, ChangeError> {
    let text = composed(scope.text());
    // The empty name stands for all colors.
    let min_bytes = usize::from(scope.is_exact());
    if !(min_bytes..=MAX_COLOR_NAME_BYTES).contains(&text.len()) || text.contains(char::is_control) {
        return Err(ChangeError::Scope(text));
    }
    Ok(if scope.is_exact() { Scope::exact(text) } else { Scope::prefix(text) })
}

fn subject(subject: &Subject) -> Result<Subject, ChangeError> {
    match subject {
        Subject::Principal(name) => principal(name).map(Subject::Principal),
        Subject::Colors(scope) => checked_scope(scope).map(Subject::Colors),
    }
}

impl Policy {
    /// Applies a change at `now`, in seconds since 1970. The version is incremented if anything has changed.
    ///
    /// # Errors
    /// [`ChangeError`]
    pub fn changed(&self, change: &Change, now: u64) -> Result<Self, ChangeError> {
        let mut next = self.clone();
        next.apply(change, now)?;
        let grants = next.grants.values().map(|grants| grants.len()).sum();
        let counts = [
            ("tokens", next.tokens.len(), MAX_TOKENS),
            ("grants", grants, MAX_GRANTS),
            ("limits", next.limits.len(), MAX_LIMITS),
        ];
        // Enabling rights must add its admin even to a full policy, and removals must still work afterwards.
        let adds = matches!(change, Change::CreateToken { .. } | Change::Grant { .. } | Change::SetLimit(..));
        if let Some((what, _, limit)) = counts.into_iter().find(|(_, count, limit)| adds && count > limit) {
            return Err(ChangeError::Full { what, limit });
        }
        next.version += u64::from(next != *self);
        if next.is_on != self.is_on {
            next.since = next.version;
        }
        Ok(next)
    }

    fn apply(&mut self, change: &Change, now: u64) -> Result<(), ChangeError> {
        let missing = |what, list| Err(ChangeError::Missing { what, list });
        match change {
            Change::Enable { token, .. } if self.is_on => {
                if token.as_ref().is_some_and(|hash| !self.tokens.contains_key(hash)) {
                    return Err(ChangeError::On);
                }
            }
            Change::Enable { token, keep_open } => {
                self.is_on = true;
                self.grant(ADMIN.to_owned(), Scope::ALL, &[Role::Admin].into());
                if *keep_open {
                    self.grant(ANYONE.to_owned(), Scope::ALL, &[Role::Read, Role::Append, Role::Trim].into());
                }
                token.iter().try_for_each(|hash| self.add_token(hash, ADMIN, now, None))?;
            }
            Change::Disable => self.is_on = false,
            _ if !self.is_on => return Err(ChangeError::Off),
            Change::CreateToken { hash, principal, lifetime } => self.add_token(hash, principal, now, *lifetime)?,
            Change::RevokeToken(id) => {
                if self.tokens.extract_if(.., |hash, _| token_id(hash) == id).count() == 0 {
                    return missing(format!("token with the id '{}'", id.escape_debug()), "token");
                }
            }
            Change::RevokeTokensOf(name) => {
                let name = principal(name)?;
                if self.tokens.extract_if(.., |_, token| token.principal == name).count() == 0 {
                    return missing(format!("token of '{name}'"), "token");
                }
            }
            Change::Grant { principal: name, scope, roles } => {
                self.grant(principal(name)?, checked_scope(scope)?, roles);
            }
            Change::Revoke { principal: name, scope, roles } => {
                let (name, scope) = (principal(name)?, checked_scope(scope)?);
                let held = self.grants.get_mut(&name).and_then(|grants| grants.get_mut(&scope));
                let Some(held) = held.filter(|held| !held.is_disjoint(roles)) else {
                    return missing(format!("such role of '{name}' on '{scope}'"), "role");
                };
                held.retain(|role| !roles.contains(role));
            }
            Change::SetLimit(of, limit) => self.set_limit(subject(of)?, *limit)?,
            Change::RemoveLimit(of) => {
                let of = subject(of)?;
                if self.limits.extract_if(.., |(other, _)| *other == of).count() == 0 {
                    return missing(format!("limit of {of}"), "limit");
                }
            }
        }
        self.grants.values_mut().for_each(|grants| grants.retain(|_, roles| !roles.is_empty()));
        self.grants.retain(|_, grants| !grants.is_empty());
        Ok(())
    }

    fn grant(&mut self, principal: String, scope: Scope, roles: &BTreeSet<Role>) {
        self.grants.entry(principal).or_default().entry(scope).or_default().extend(roles);
    }

    fn add_token(&mut self, hash: &str, name: &str, now: u64, lifetime: Option<u64>) -> Result<(), ChangeError> {
        if name == ANYONE {
            return Err(ChangeError::TokenOfAnyone);
        }
        let expires = lifetime.map(|lifetime| now.saturating_add(lifetime));
        let token = TokenRecord { principal: principal(name)?, created: now, expires };
        if self.tokens.len() >= MAX_TOKENS {
            self.tokens.retain(|_, token| token.expires.is_none_or(|expires| now < expires));
        }
        let is_hash = hash.len() == 64 && hash.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
        let is_added = is_hash && self.tokens.entry(hash.to_owned()).or_insert(token).principal == name;
        if is_added { Ok(()) } else { Err(ChangeError::Hash) }
    }

    fn set_limit(&mut self, of: Subject, new: Limit) -> Result<(), ChangeError> {
        if matches!(of, Subject::Colors(_)) && new.connections.or(new.sessions).is_some() {
            return Err(ChangeError::ColorLimit);
        }
        let old = self.limits.extract_if(.., |(other, _)| *other == of).last().map(|(_, old)| old).unwrap_or_default();
        let limit = Limit {
            rate: new.rate.or(old.rate),
            bytes: new.bytes.or(old.bytes),
            connections: new.connections.or(old.connections),
            sessions: new.sessions.or(old.sessions),
        };
        self.limits.extend((limit != Limit::default()).then_some((of, limit)));
        self.limits.sort_by(|a, b| a.0.cmp(&b.0));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU64;

    use super::*;

    fn hash(n: usize) -> String {
        format!("{n:012x}{:052}", 0)
    }

    fn token(n: usize, principal: &str, lifetime: Option<u64>) -> Change {
        Change::CreateToken { hash: hash(n), principal: principal.to_owned(), lifetime }
    }

    fn on() -> Policy {
        Policy::default().changed(&Change::Enable { token: Some(hash(0)), keep_open: false }, 5).unwrap()
    }

    #[test]
    fn nothing_is_planted_while_rights_are_off_and_turning_them_on_makes_an_admin() {
        assert_eq!(Policy::default().changed(&token(1, "app", None), 0), Err(ChangeError::Off));
        let on = on();
        assert_eq!((on.version, on.since, &*on.tokens[&hash(0)].principal), (1, 1, ADMIN));
        assert_eq!(on.grants[ADMIN][&Scope::ALL], [Role::Admin].into());
        let again = |n| on.changed(&Change::Enable { token: Some(hash(n)), keep_open: true }, 9);
        assert_eq!((again(0), again(1)), (Ok(on.clone()), Err(ChangeError::On)));
        let off = on.changed(&Change::Disable, 9).unwrap();
        assert_eq!((off.is_on, off.since, &off.tokens), (false, 2, &on.tokens));
    }

    #[test]
    fn names_and_bounds_are_checked() {
        for name in ["", "a b", "a\n", NODE, ANYONE, &"a".repeat(65)] {
            assert!(on().changed(&token(1, name, None), 0).is_err(), "{name}");
        }
        assert_eq!(on().changed(&token(0, "app", None), 0), Err(ChangeError::Hash), "it is the admin's");
        let sessions = Limit { sessions: NonZeroU64::new(1), ..Limit::default() };
        let of_prefix = Change::SetLimit(Subject::Colors(Scope::prefix("a")), sessions);
        assert_eq!(on().changed(&of_prefix, 0), Err(ChangeError::ColorLimit));

        let mut full = on();
        (1..MAX_TOKENS).for_each(|n| full.apply(&token(n, "app", Some(10)), 0).unwrap());
        assert!(matches!(full.changed(&token(MAX_TOKENS, "app", None), 9), Err(ChangeError::Full { .. })));
        assert_eq!(full.changed(&token(MAX_TOKENS, "app", None), 10).unwrap().tokens.len(), 2, "expired ones go");
    }

    #[test]
    fn an_exact_name_waits_for_finalization_and_is_not_empty() {
        let grant = |scope| Change::Grant { principal: "app".into(), scope, roles: [Role::Admin].into() };
        let limit = |scope| Change::SetLimit(Subject::Colors(scope), Limit::default());
        for change in [grant(Scope::exact("a")), limit(Scope::exact("a"))] {
            assert_eq!(change.check_level(4), Err(ChangeError::NotFinalized("a".into())));
            assert_eq!(change.check_level(5), Ok(()));
        }
        assert_eq!(grant(Scope::prefix("a")).check_level(4), Ok(()));
        assert!(on().changed(&grant(Scope::exact("")), 0).is_err());
    }

    #[test]
    fn what_is_revoked_must_be_there_in_either_form_of_its_name() {
        let (principal, roles) = ("app".to_owned(), BTreeSet::from([Role::Read]));
        let grant =
            Change::Grant { principal: principal.clone(), scope: Scope::exact("u\u{308}"), roles: roles.clone() };
        let revoke = Change::Revoke { principal, scope: Scope::exact("\u{fc}"), roles };
        assert_eq!(on().changed(&grant, 0).unwrap().changed(&revoke, 0).unwrap().grants, on().grants);
        for change in [revoke, Change::RevokeToken(String::new()), Change::RevokeTokensOf("app".into())] {
            assert!(matches!(on().changed(&change, 0), Err(ChangeError::Missing { .. })), "{change:?}");
        }
    }
}
