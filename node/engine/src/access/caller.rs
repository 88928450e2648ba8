//! Authorization rules: who a caller is, which right each request needs, and whether the caller has it. Time is an
//! input.

use std::sync::Arc;

use flexlog_protocol::access::AccessRefusal;
use flexlog_protocol::limits::MAX_SESSIONS;
use flexlog_tree_config::access::{ANYONE, Limit, NODE, Policy, Role, Scope, Subject, token_id};
use uuid::Uuid;

use super::refusal::Refusal;

/// The name suffix of the colors in which clients store cursors.
const CURSORS_SUFFIX: &str = ".cursors";
/// The name suffix of the color that holds the tables of an application of functions.
const STATE_SUFFIX: &str = ".functions-state";

/// The version bits in the first half of a UUID, and their value in a principal's nonces: 8 (custom). Clients generate
/// version 4.
const VERSION_BITS: u64 = 0xf000;
const OWNED: u64 = 0x8000;

/// A collision-resistant 64-bit hash. All processes of a cluster must use the same one.
pub type Fingerprint = fn(&[u8]) -> u64;

/// The credential that a connection has presented.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum Credential {
    #[default]
    Nothing,
    /// The hash of a token.
    Token(String),
    /// The name in a client's certificate.
    Certificate(String),
    /// The node key, or a node's certificate.
    Node,
}

/// An operation on a color that needs a right.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Action {
    /// Look up its location and its tail.
    Describe,
    Read,
    Append,
    Create,
    /// Set an auxiliary value, which other readers trust.
    Annotate,
    /// Forward the decision of an atomic append.
    Resolve,
    Trim,
    TrimTag,
    /// List its tags that have no records left.
    ListTags,
    Delete,
    /// Set its retention or labels, or perform an operation that is unknown here.
    Manage,
}

impl Action {
    /// The action's name in the audit log.
    pub fn name(self) -> &'static str {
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

    /// The roles that allow the action, in addition to admin.
    fn roles(self, color: &str) -> &'static [Role] {
        match self {
            Self::Describe => &[Role::Read, Role::Append, Role::Trim],
            Self::Read => &[Role::Read],
            Self::Append | Self::Create | Self::Annotate => &[Role::Append],
            Self::Resolve => &[Role::Read, Role::Append],
            // Saving a cursor trims its earlier versions.
            Self::TrimTag if color.ends_with(CURSORS_SUFFIX) => &[Role::Trim, Role::Append],
            Self::Trim | Self::TrimTag => &[Role::Trim],
            Self::ListTags => &[Role::Read, Role::Trim],
            Self::Delete | Self::Manage => &[],
        }
    }
}

/// A principal with its roles under one policy.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Caller {
    pub principal: Arc<str>,
    /// The id of its access token.
    pub token: Option<Arc<str>>,
    /// The token's expiry, in seconds since 1970.
    pub expires: Option<u64>,
    /// Its own roles and those of `anyone`, each with the colors that it applies to.
    pub roles: Vec<(Scope, Role)>,
    /// The reason why its token is refused, in which case it has no roles.
    pub token_error: Option<String>,
    limit: Limit,
    /// The first half of its sessions' nonces.
    nonce_prefix: u64,
}

impl Caller {
    /// Identifies the caller that presented `credential`. `now` is in seconds since 1970.
    pub fn new(policy: &Policy, credential: &Credential, now: u64, fingerprint: Fingerprint) -> Self {
        let mut token = None;
        let mut expires = None;
        let mut token_error = None;
        let principal = match credential {
            Credential::Node => NODE,
            Credential::Certificate(name) if name != NODE => name,
            Credential::Certificate(_) | Credential::Nothing => ANYONE,
            Credential::Token(hash) => match policy.tokens.get(hash) {
                Some(record) => {
                    token = Some(token_id(hash).into());
                    expires = record.expires.filter(|expires| now < *expires);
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
        let roles = grants.flatten().flat_map(|(scope, roles)| roles.iter().map(|role| (scope.clone(), *role)));
        let mut roles: Vec<_> = roles.chain((principal == NODE).then_some((Scope::ALL, Role::Admin))).collect();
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

    pub fn is_node(&self) -> bool {
        &*self.principal == NODE
    }

    /// Whether it is an admin of all colors.
    pub fn is_admin(&self) -> bool {
        self.may(Action::Manage, "")
    }

    /// Whether it may perform `action` on the color with this composed name. The empty name means every color.
    pub fn may(&self, action: Action, color: &str) -> bool {
        self.scopes(action, color).any(|scope| scope.covers(color))
    }

    /// Like [`Caller::may`], for a color that is a partition of a topic, or holds the cursors of one.
    pub fn may_as_partition(&self, action: Action, color: &str) -> bool {
        self.scopes(action, color).any(|scope| scope.covers_as_partition(color))
    }

    /// The scopes of its roles that allow `action` on such a color.
    fn scopes(&self, action: Action, color: &str) -> impl Iterator<Item = &Scope> {
        let roles = action.roles(color);
        self.roles.iter().filter(move |(_, role)| *role == Role::Admin || roles.contains(role)).map(|(scope, _)| scope)
    }

    /// Whether it may perform `action` on some possible color.
    pub fn may_anywhere(&self, action: Action) -> bool {
        self.scopes(action, CURSORS_SUFFIX).next().is_some()
    }

    /// Whether it lacks a role that it had `before`.
    pub fn has_lost(&self, before: &Self) -> bool {
        let covers = |had: &(Scope, Role), (scope, role): &(Scope, Role)| {
            (*role == had.1 || *role == Role::Admin) && scope.includes(&had.0)
        };
        before.roles.iter().any(|had| !self.roles.iter().any(|has| covers(had, has)))
    }

    /// The refusal of `action`. `color` is the name, if the caller may know it.
    pub fn refusal(&self, action: Action, color: Option<&str>) -> Refusal {
        match color {
            Some("") => self.missing_role(action, "all colors", "'*'"),
            Some(color) => {
                let scope = if color.ends_with(STATE_SUFFIX) { "APPLICATION" } else { "COLOR" };
                self.missing_role(action, &format!("color '{}'", color.escape_debug()), scope)
            }
            None => self.missing_role(action, "this color", "COLOR"),
        }
    }

    /// The refusal of an action that it may perform on no color at all.
    pub fn refusal_everywhere(&self, action: Action) -> Refusal {
        self.missing_role(action, "any color", "COLOR")
    }

    fn missing_role(&self, action: Action, on: &str, scope: &str) -> Refusal {
        if let Some(token_error) = &self.token_error {
            return Refusal::new(AccessRefusal::Unauthenticated, format!("{token_error}: ask an admin for a new one"));
        }
        if &*self.principal == ANYONE {
            return Refusal::new(
                AccessRefusal::Unauthenticated,
                "this cluster checks rights: give a token (--token, FLEXLOG_TOKEN)",
            );
        }
        let principal = &self.principal;
        let role = action.roles("").first().unwrap_or(&Role::Admin);
        let reason = match action {
            // Every use of a color starts with this action, and any role allows it.
            Action::Describe => format!(
                "'{principal}' has no role on {on}: an admin gives the one that it needs (read, append or trim) by \
                 `flexlog role grant {principal} ROLE {scope}`"
            ),
            _ => format!(
                "'{principal}' has no role {role} on {on}: an admin gives it by `flexlog role grant {principal} \
                 {role} {scope}`"
            ),
        };
        Refusal::new(AccessRefusal::Denied, reason)
    }

    /// Its connection limit for one thread, if the policy sets one.
    pub fn connection_limit(&self) -> Option<usize> {
        self.limit.connections.map(|limit| limit.get() as usize)
    }

    /// Its session limit at one shard; by default half of the total.
    pub fn max_sessions(&self) -> usize {
        self.limit.sessions.map_or(MAX_SESSIONS / 2, |limit| limit.get() as usize)
    }

    /// The nonce to open its session with, in place of the one that the client proposed. Members store the nonce with
    /// the session, so they all know its owner, even after a restart.
    pub fn nonce(&self, proposed: Uuid, fingerprint: Fingerprint) -> Uuid {
        Uuid::from_u64_pair(self.nonce_prefix, fingerprint(proposed.as_bytes()))
    }

    /// Whether a nonce belongs to a principal, rather than being chosen by a client while rights were off.
    pub fn is_owned(nonce: Uuid) -> bool {
        nonce.as_u64_pair().0 & VERSION_BITS == OWNED
    }

    /// Whether it owns the session with this nonce.
    pub fn owns(&self, nonce: Uuid) -> bool {
        nonce.as_u64_pair().0 == self.nonce_prefix
    }
}

#[cfg(test)]
mod tests {
    use std::hash::BuildHasher as _;

    use flexlog_tree_config::access::Change;

    use super::*;

    fn hash(bytes: &[u8]) -> u64 {
        rustc_hash::FxBuildHasher.hash_one(bytes)
    }

    fn policy(grants: &[(&str, Role, &str)]) -> Policy {
        let token = Change::CreateToken { hash: "a".repeat(64), principal: "app".into(), lifetime: Some(10) };
        let grants = grants.iter().map(|(principal, role, prefix)| Change::Grant {
            principal: (*principal).into(),
            scope: Scope::prefix(*prefix),
            roles: [*role].into(),
        });
        let changes = [Change::Enable { token: None, keep_open: false }, token].into_iter().chain(grants);
        changes.fold(Policy::default(), |policy, change| policy.changed(&change, 0).unwrap())
    }

    fn app(policy: &Policy, now: u64) -> Caller {
        Caller::new(policy, &Credential::Token("a".repeat(64)), now, hash)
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
    fn a_role_on_a_name_reaches_no_longer_name() {
        let grant = Change::Grant { principal: "app".into(), scope: Scope::exact("a"), roles: [Role::Admin].into() };
        let exact = app(&policy(&[]).changed(&grant, 0).unwrap(), 0);
        assert_eq!(
            ["a", "a.cursors", "ab", "a/1", ""].map(|color| exact.may(Action::Read, color)),
            [true, true, false, false, false]
        );
        assert!(exact.may_as_partition(Action::Read, "a/1") && !exact.is_admin());
        let prefix = app(&policy(&[("app", Role::Admin, "a")]), 0);
        assert!(exact.has_lost(&prefix) && !prefix.has_lost(&exact));
    }

    #[test]
    fn state_of_functions_needs_a_role_on_its_application() {
        let state = flexlog_protocol::api::functions_state_of("shop");
        let granted = |prefix| app(&policy(&[("app", Role::Admin, prefix)]), 0);
        for action in [Action::Describe, Action::Read, Action::Append, Action::Trim, Action::Delete] {
            let may = |prefix| granted(prefix).may(action, &state);
            assert_eq!(["", "sh", "shop", &state].map(may), [true; 4], "{action:?}");
            assert_eq!(["shop.", "shop.functions", "shop/"].map(may), [false; 3], "{action:?}");
        }
        assert!(granted("shop.").may(Action::Read, "shop.orders"));
        assert!(granted("shop.").has_lost(&granted(&state)) && !granted("shop").has_lost(&granted(&state)));
    }

    #[test]
    fn a_bad_token_is_worse_than_none_and_no_certificate_is_the_node() {
        let policy = policy(&[(ANYONE, Role::Read, ""), ("app", Role::Append, "")]);
        let of = |credential| Caller::new(&policy, &credential, 0, hash);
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
        let of = |name: &str| Caller::new(&policy(&[]), &Credential::Certificate(name.into()), 0, hash);
        let nonce = of("a").nonce(Uuid::from_u128(1), hash);
        assert!(of("a").owns(nonce) && !of("b").owns(nonce) && !of("a").owns(of("b").nonce(nonce, hash)));
        assert!(Caller::is_owned(nonce) && !Caller::is_owned(uuid::Builder::from_random_bytes([7; 16]).into_uuid()));
        assert_ne!(nonce, of("a").nonce(Uuid::from_u128(2), hash));
    }
}
