//! Who is at the other end of a connection, what each request needs, and whether the two agree. It is told the time.

use std::sync::Arc;

use flexlog_protocol::access::AccessRefusal;
use flexlog_protocol::limits::{MAX_CONNECTIONS, MAX_SESSIONS};
use flexlog_tree_config::access::{ANYONE, Limit, NODE, Policy, Role, Subject, token_id};
use uuid::Uuid;

use super::refusal::Refusal;
use super::secret::fingerprint;

/// What the names of the colors end with in which clients keep cursors.
const CURSORS_SUFFIX: &str = ".cursors";

/// Where the first half of a UUID has its version, and that of the nonces of principals: 8, custom. Clients draw version 4.
const VERSION_BITS: u64 = 0xf000;
const OWNED: u64 = 0x8000;

/// What a connection has shown.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) enum Credential {
    #[default]
    Nothing,
    /// The hash of a token.
    Token(String),
    /// The name in a client's certificate.
    Certificate(String),
    /// The node key, or a node's certificate.
    Node,
}

/// What is done with a color.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Action {
    /// Learn where it is, and how far its numbers go.
    Describe,
    Read,
    Append,
    Create,
    /// Set an auxiliary value, which other readers trust.
    Annotate,
    /// Pass on the decision of an atomic append.
    Resolve,
    Trim,
    TrimTag,
    /// List its tags that have no records left.
    ListTags,
    Delete,
    /// Set its retention, or whatever is not known here.
    Manage,
}

impl Action {
    /// As the audit log names it.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Describe => "look",
            Self::Read | Self::ListTags => "read",
            Self::Append => "append",
            Self::Create => "create",
            Self::Annotate => "annotate",
            Self::Resolve => "resolve",
            Self::Trim => "trim",
            Self::TrimTag => "trim-tag",
            Self::Delete => "delete",
            Self::Manage => "manage",
        }
    }

    /// The roles of which any allows it, beside that of an admin.
    fn roles(self, color: &str) -> &'static [Role] {
        match self {
            Self::Describe => &[Role::Read, Role::Append, Role::Trim],
            Self::Read => &[Role::Read],
            Self::Append | Self::Create | Self::Annotate => &[Role::Append],
            Self::Resolve => &[Role::Read, Role::Append],
            // Saving a cursor trims what was saved before.
            Self::TrimTag if color.ends_with(CURSORS_SUFFIX) => &[Role::Trim, Role::Append],
            Self::Trim | Self::TrimTag => &[Role::Trim],
            Self::ListTags => &[Role::Read, Role::Trim],
            Self::Delete | Self::Manage => &[],
        }
    }
}

/// A principal, with its roles by one policy.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Caller {
    pub(crate) principal: Arc<str>,
    /// The id of its token.
    pub(crate) token: Option<Arc<str>>,
    /// When that expires, in seconds since 1970.
    pub(crate) expires: Option<u64>,
    /// Each with a prefix: its own, and those of everybody.
    pub(crate) roles: Vec<(String, Role)>,
    /// Why its token is refused. It has no roles then.
    pub(crate) token_error: Option<String>,
    limit: Limit,
    /// What the nonces of its sessions begin with.
    nonce_prefix: u64,
}

impl Caller {
    /// Who has shown `credential`, at `now` in seconds since 1970.
    pub(crate) fn new(policy: &Policy, credential: &Credential, now: u64) -> Self {
        let (mut token, mut expires, mut token_error) = (None, None, None);
        let principal = match credential {
            Credential::Node => NODE,
            Credential::Certificate(name) if name != NODE => name,
            Credential::Certificate(_) | Credential::Nothing => ANYONE,
            Credential::Token(hash) => match policy.tokens.get(hash) {
                Some(record) => {
                    (token, expires) = (Some(token_id(hash).into()), record.expires.filter(|expires| now < *expires));
                    token_error =
                        (expires != record.expires).then(|| format!("the token {} has expired", token_id(hash)));
                    &record.principal
                }
                None => {
                    token_error = Some("the token is unknown, or was revoked".to_owned());
                    ANYONE
                }
            },
        };
        let grants =
            [principal, ANYONE].into_iter().filter(|_| token_error.is_none()).filter_map(|of| policy.grants.get(of));
        let roles = grants.flatten().flat_map(|(prefix, roles)| roles.iter().map(|role| (prefix.clone(), *role)));
        let mut roles: Vec<_> = roles.chain((principal == NODE).then(|| (String::new(), Role::Admin))).collect();
        roles.sort();
        roles.dedup();
        let is_own = |of: &Subject| matches!(of, Subject::Principal(name) if name == principal);
        let limit = policy.limits.iter().find(|(of, _)| is_own(of)).map(|(_, limit)| *limit).unwrap_or_default();
        Self {
            principal: principal.into(),
            token,
            expires,
            roles,
            token_error,
            limit,
            nonce_prefix: fingerprint(principal.as_bytes()) & !VERSION_BITS | OWNED,
        }
    }

    pub(crate) fn is_node(&self) -> bool {
        &*self.principal == NODE
    }

    /// Whether it is an admin of all colors.
    pub(crate) fn is_admin(&self) -> bool {
        self.may(Action::Manage, "")
    }

    /// Whether it may do this with the color of this name, in its composed form. With the empty name: with every color.
    pub(crate) fn may(&self, action: Action, color: &str) -> bool {
        let roles = action.roles(color);
        self.roles
            .iter()
            .any(|(prefix, role)| (*role == Role::Admin || roles.contains(role)) && color.starts_with(prefix))
    }

    /// Whether there can be a color with which it may do this.
    pub(crate) fn may_anywhere(&self, action: Action) -> bool {
        self.roles.iter().any(|(_, role)| *role == Role::Admin || action.roles(CURSORS_SUFFIX).contains(role))
    }

    /// Whether it lacks a role that it had `before`.
    pub(crate) fn has_lost(&self, before: &Self) -> bool {
        let covers = |had: &(String, Role), (prefix, role): &(String, Role)| {
            (*role == had.1 || *role == Role::Admin) && had.0.starts_with(prefix)
        };
        before.roles.iter().any(|had| !self.roles.iter().any(|has| covers(had, has)))
    }

    /// Why it may not do this. `color` is the name, where the caller may know it.
    pub(crate) fn refusal(&self, action: Action, color: Option<&str>) -> Refusal {
        match color {
            Some("") => self.missing_role(action, "all colors", "'*'"),
            Some(color) => self.missing_role(action, &format!("color '{}'", color.escape_debug()), "PREFIX"),
            None => self.missing_role(action, "this color", "PREFIX"),
        }
    }

    /// Why it may do this with no color at all.
    pub(crate) fn refusal_everywhere(&self, action: Action) -> Refusal {
        self.missing_role(action, "any color", "PREFIX")
    }

    fn missing_role(&self, action: Action, on: &str, prefix: &str) -> Refusal {
        if let Some(token_error) = &self.token_error {
            return Refusal::new(AccessRefusal::Unauthenticated, format!("{token_error}: ask an admin for a new one"));
        }
        if &*self.principal == ANYONE {
            return Refusal::new(
                AccessRefusal::Unauthenticated,
                "this cluster checks rights: give a token (--token, FLEXLOG_TOKEN; older programs cannot)",
            );
        }
        let (principal, role) = (&self.principal, action.roles("").first().unwrap_or(&Role::Admin));
        let reason = match action {
            // Every use of a color begins with this, and any role allows it.
            Action::Describe => format!(
                "'{principal}' has no role on {on}: an admin gives the one that it needs (read, append or trim) by `flexlog role \
                 grant {principal} ROLE {prefix}`"
            ),
            _ => format!(
                "'{principal}' has no role {role} on {on}: an admin gives it by `flexlog role grant {principal} {role} {prefix}`"
            ),
        };
        Refusal::new(AccessRefusal::Denied, reason)
    }

    /// The most connections that it may have to one thread. Without a limit, half of all.
    pub(crate) fn max_connections(&self) -> usize {
        self.limit.connections.map_or(MAX_CONNECTIONS / 2, |limit| limit.get() as usize)
    }

    /// The most sessions that it may have at a shard. Without a limit, half of all.
    pub(crate) fn max_sessions(&self) -> usize {
        self.limit.sessions.map_or(MAX_SESSIONS / 2, |limit| limit.get() as usize)
    }

    /// The nonce that its session is opened with, in place of the one that it has proposed. Members keep the nonce with the session,
    /// so all of them know its owner, also after a restart.
    pub(crate) fn nonce(&self, proposed: Uuid) -> Uuid {
        Uuid::from_u64_pair(self.nonce_prefix, fingerprint(proposed.as_bytes()))
    }

    /// Whether a nonce is some principal's, and not one that a client has drawn while rights were off.
    pub(crate) fn is_owned(nonce: Uuid) -> bool {
        nonce.as_u64_pair().0 & VERSION_BITS == OWNED
    }

    /// Whether the session with this nonce is its own.
    pub(crate) fn owns(&self, nonce: Uuid) -> bool {
        nonce.as_u64_pair().0 == self.nonce_prefix
    }
}

#[cfg(test)]
mod tests {
    use flexlog_tree_config::access::Change;

    use super::*;

    fn policy(grants: &[(&str, Role, &str)]) -> Policy {
        let token = Change::CreateToken { hash: "a".repeat(64), principal: "app".into(), lifetime: Some(10) };
        let grants = grants.iter().map(|(principal, role, prefix)| Change::Grant {
            principal: (*principal).into(),
            prefix: (*prefix).into(),
            roles: [*role].into(),
        });
        let changes = [Change::Enable { token: None, keep_open: false }, token].into_iter().chain(grants);
        changes.fold(Policy::default(), |policy, change| policy.changed(&change, 0).unwrap())
    }

    fn app(policy: &Policy, now: u64) -> Caller {
        Caller::new(policy, &Credential::Token("a".repeat(64)), now)
    }

    #[test]
    fn each_role_allows_its_own_actions_below_its_own_prefix() {
        use Action::{Annotate, Append, Create, Describe, ListTags, Manage, Read, Resolve, Trim, TrimTag};
        let all = [Describe, Read, Append, Create, Annotate, Resolve, Trim, TrimTag, ListTags, Manage];
        for (role, expected) in [
            (Role::Read, &[Describe, Read, Resolve, ListTags][..]),
            (Role::Append, &[Describe, Append, Create, Annotate, Resolve]),
            (Role::Trim, &[Describe, Trim, TrimTag, ListTags]),
            (Role::Admin, &all),
        ] {
            let caller = app(&policy(&[("app", role, "a/")]), 0);
            let allowed = |color| all.into_iter().filter(|action| caller.may(*action, color)).collect::<Vec<_>>();
            assert_eq!(allowed("a/x"), expected, "{role}");
            assert_eq!([allowed("a"), allowed("b/a/"), allowed("")], [[]; 3], "{role}");
            assert_eq!(caller.may(TrimTag, "a/x.cursors"), role != Role::Read);
        }
    }

    #[test]
    fn a_bad_token_is_worse_than_none_and_no_certificate_is_the_node() {
        let policy = policy(&[(ANYONE, Role::Read, ""), ("app", Role::Append, "")]);
        let of = |credential| Caller::new(&policy, &credential, 0);
        assert!(app(&policy, 9).may(Action::Read, "x") && app(&policy, 9).may(Action::Append, "x"));
        for refused in [app(&policy, 10), of(Credential::Token("b".repeat(64)))] {
            assert!(refused.roles.is_empty() && refused.has_lost(&app(&policy, 9)));
            assert_eq!(refused.refusal(Action::Read, None).kind, AccessRefusal::Unauthenticated);
        }
        assert_eq!(of(Credential::Certificate(NODE.into())), of(Credential::Nothing));
        assert!(of(Credential::Node).is_admin() && !of(Credential::Nothing).may(Action::Append, "x"));
    }

    #[test]
    fn a_session_is_its_principals_whatever_nonce_another_draws() {
        let of = |name: &str| Caller::new(&policy(&[]), &Credential::Certificate(name.into()), 0);
        let nonce = of("a").nonce(Uuid::from_u128(1));
        assert!(of("a").owns(nonce) && !of("b").owns(nonce) && !of("a").owns(of("b").nonce(nonce)));
        assert!(Caller::is_owned(nonce) && !Caller::is_owned(Uuid::new_v4()));
        assert_ne!(nonce, of("a").nonce(Uuid::from_u128(2)));
    }
}
