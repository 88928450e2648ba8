//! Who may use a worker's routes: tokens of the log, and requests that other sites make a browser send.
//!
//! Rights are roles on names below the application's, which need not be colors. They give no access to the
//! application's own color, whereas a role on the name `APP` allows all that they do.
//!
//! | role | name | allows |
//! |---|---|---|
//! | `append` | `APP/call/FUNCTION/` | starting and cancelling its calls, and reading their results |
//! | `read` | `APP/call/FUNCTION/` | reading their results |
//! | `append` | `APP/promise/FUNCTION/` | resolving their promises |
//! | `read` | `APP/admin/` | the admin routes with GET, and the metrics |
//! | `append` | `APP/admin/` | all admin routes |

mod tokens;

use std::net::SocketAddr;
use std::sync::Arc;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, StatusCode, header};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use flexlog_client::ClientBuilder;
use flexlog_protocol::access::Scope;
use flexlog_protocol::exposure::Unprotected;
use flexlog_service::freeze::Receipt;
use flexlog_service::http::origin::{Policy, is_on_loopback};

use self::tokens::{Principal, Tokens};
use super::functions::Functions;
use super::http::Refusal;
use super::http::late::Received;
use crate::{Error, Id, Worker};

/// The settings of a [`Worker`].
#[derive(Default)]
pub(super) struct Options {
    /// How to connect to the cluster that checks tokens, and its addresses.
    cluster: Option<(ClientBuilder, String)>,
    is_open: bool,
}

const UNPROTECTED: Unprotected<'static> = Unprotected {
    risk: "use this worker's routes",
    protect: Some("--auth (`Worker::require_tokens`) to require tokens"),
    open: "--access open (`Worker::open_access`)",
};

impl Options {
    /// Checks that the worker may listen at this address.
    pub fn check_address(&self, address: &str) -> Result<(), Error> {
        if self.cluster.is_none()
            && let Some(warning) = UNPROTECTED.check(address, self.is_open).map_err(Error::Failed)?
        {
            tracing::warn!("{warning}");
        }
        Ok(())
    }
}

impl Worker {
    /// Adds a host name under which the worker is reached, as `serve --http-host` does. On loopback, and
    /// elsewhere once a name is given, requests for other names than these, `localhost` and IP addresses are refused.
    pub fn http_host(mut self, name: &str) -> Self {
        self.http_config().policy.hosts.get_or_insert_default().push(name.to_owned());
        self
    }

    /// Lets a worker that requires no tokens serve beyond loopback, as `serve --access open` does. Everybody who
    /// reaches it may then call its functions, unless a proxy or the program's own middleware checks callers.
    pub fn open_access(mut self) -> Self {
        self.access.is_open = true;
        self
    }

    /// Makes [`Functions::routes`] and [`Functions::admin_routes`] require a token of the cluster at `addresses`, which
    /// must have rights on. `builder` supplies the transport and the certificates; its own token is not used. This is
    /// usually the cluster that holds the log, but a local worker can name one too.
    ///
    /// A caller needs the role `append` on `APP/call/FUNCTION/`, and an operator `read` or `append` on `APP/admin/`.
    /// Resolving a promise needs `append` on `APP/promise/FUNCTION/`. A local worker's `APP` is `functions`. A change
    /// of rights takes effect within 5 s.
    pub fn require_tokens(mut self, builder: ClientBuilder, addresses: &str) -> Self {
        self.access.cluster = Some((builder, addresses.to_owned()));
        self
    }
}

pub(super) struct Access {
    /// `None`: every request is allowed.
    tokens: Option<Tokens>,
    is_open: bool,
}

impl Access {
    pub async fn start(options: Options) -> Result<Self, Error> {
        let Options { cluster, is_open } = options;
        let Some((builder, addresses)) = cluster else { return Ok(Self { tokens: None, is_open }) };
        let tokens = Tokens::new(builder, addresses);
        // Fails now if no request could be checked later.
        tokens.principal("").await.map_err(Error::of)?;
        Ok(Self { tokens: Some(tokens), is_open })
    }

    pub fn requires_tokens(&self) -> bool {
        self.tokens.is_some()
    }
}

/// What a request does with the calls of a function.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    /// Starts or cancels one.
    Call,
    ReadResult,
    ResolvePromise,
}

impl Action {
    /// The roles that allow it. Advice names the first.
    fn roles(self) -> &'static [&'static str] {
        if self == Self::ReadResult { &["read", "append"] } else { &["append"] }
    }

    fn prefix(self, application: &str) -> String {
        // A separate name, or a customer could approve their own order: the ids of promises are easy to guess.
        let kind = if self == Self::ResolvePromise { "promise" } else { "call" };
        format!("{application}/{kind}/")
    }
}

/// The sender of a request. Extracting it refuses invalid tokens, and requests that other sites forge.
pub(super) struct Caller {
    /// `None`: the worker requires no tokens.
    principal: Option<Arc<Principal>>,
    pub received: Received,
}

/// Marks the requests to [`Functions::serve`] with its address. That server also has the program's own routes, so the
/// worker's routes apply the rules for listeners themselves.
#[derive(Clone, Copy)]
pub(super) struct ServedAt(pub SocketAddr);

fn check_listener(request: &Parts, functions: &Functions) -> Result<(), Refusal> {
    let Some(&ServedAt(address)) = request.extensions.get() else { return Ok(()) };
    let is_loopback = is_on_loopback(address);
    if !is_loopback && !functions.access.requires_tokens() && !functions.access.is_open {
        return Err(Refusal::new(StatusCode::FORBIDDEN, UNPROTECTED.refusal(&address.to_string())));
    }
    let policy = Policy { hosts: functions.http.policy.hosts.clone(), origins: None }.for_listener(is_loopback, false);
    policy.check(request).map_err(|_| {
        let why = "unknown host: use localhost or an IP address, or allow the name with `Worker::http_host`";
        Refusal::new(StatusCode::FORBIDDEN, why)
    })
}

impl FromRequestParts<Functions> for Caller {
    type Rejection = Refusal;

    async fn from_request_parts(request: &mut Parts, functions: &Functions) -> Result<Self, Refusal> {
        let received = Received(Receipt::now(&functions.serving.freezes));
        check_listener(request, functions)?;
        check_origin(request, &functions.http.policy)?;
        let Some(tokens) = &functions.access.tokens else { return Ok(Self { principal: None, received }) };
        Ok(Self { principal: Some(tokens.principal(&token(&request.headers)?).await?), received })
    }
}

/// Whether a scope has the routes `APP/KIND/` or `APP/KIND/FUNCTION/`. A name must be `APP`, `APP/KIND` or
/// `APP/KIND/FUNCTION`.
fn has_routes(scope: &Scope, application: &str, routes: &str) -> bool {
    if !scope.is_exact() {
        return scope.covers(routes);
    }
    let Some(rest) = routes.strip_prefix(scope.text()).and_then(|rest| rest.strip_prefix('/')) else { return false };
    let Some(below) = scope.text().strip_prefix(application) else { return false };
    // The name of a function may have slashes.
    rest.is_empty() || below.matches('/').count() <= 1
}

impl Caller {
    fn require(&self, functions: &Functions, roles: &[&str], name: &str) -> Result<(), Refusal> {
        let Some(principal) = &self.principal else { return Ok(()) };
        if principal.scopes(roles).any(|scope| has_routes(scope, &functions.application, name)) {
            return Ok(());
        }
        let role = roles[0];
        if principal.is_anonymous() {
            return Err(unauthenticated(&format!("this needs a token with the role {role} on '{name}'")));
        }
        let principal = &principal.name;
        let why = format!(
            "permission denied: '{principal}' lacks the role {role} on '{name}'. An admin can run `flexlog role grant \
             {principal} {role} {name}`"
        );
        Err(Refusal::new(StatusCode::FORBIDDEN, why))
    }

    pub fn require_admin(&self, functions: &Functions, method: &Method) -> Result<(), Refusal> {
        let roles: &[_] = if method.is_safe() { &["read", "append"] } else { &["append"] };
        self.require(functions, roles, &format!("{}/admin/", functions.application))
    }

    pub fn require_for_function(&self, functions: &Functions, action: Action, function: &str) -> Result<(), Refusal> {
        if self.principal.is_none() {
            return Ok(());
        }
        self.require(functions, action.roles(), &format!("{}{function}/", action.prefix(&functions.application)))
    }

    /// Requires the right for the call's function. A call whose function is not known needs it for all functions.
    pub async fn require_for_call(&self, functions: &Functions, action: Action, id: Id) -> Result<(), Refusal> {
        let prefix = action.prefix(&functions.application);
        let Err(refusal) = self.require(functions, action.roles(), &prefix) else { return Ok(()) };
        let is_below = |scope: &Scope| scope.text().starts_with(&prefix);
        if !self.principal.as_ref().is_some_and(|principal| principal.scopes(action.roles()).any(is_below)) {
            return Err(refusal);
        }
        match functions.engine.function_of(id).await? {
            Some(function) => self.require_for_function(functions, action, &function),
            None => Err(refusal),
        }
    }
}

fn unauthenticated(why: &str) -> Refusal {
    let advice = "Send `Authorization: Bearer TOKEN`, or in a browser the token as the password; `flexlog token \
                  create PRINCIPAL` makes one";
    Refusal::new(StatusCode::UNAUTHORIZED, format!("not authenticated: {why}. {advice}"))
}

/// The bearer token, or the password of basic authentication. Empty if the request has neither.
fn token(headers: &HeaderMap) -> Result<String, Refusal> {
    let Some(value) = headers.get(header::AUTHORIZATION) else { return Ok(String::new()) };
    let token = match value.to_str().ok().and_then(|value| value.split_once(' ')) {
        Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => Some(token.to_owned()),
        Some((scheme, encoded)) if scheme.eq_ignore_ascii_case("basic") => {
            let decoded = BASE64_STANDARD.decode(encoded.trim()).ok().and_then(|bytes| String::from_utf8(bytes).ok());
            decoded.and_then(|pair| Some(pair.split_once(':')?.1.to_owned()))
        }
        _ => None,
    };
    token.map(|token| token.trim().to_owned()).ok_or_else(|| unauthenticated("the Authorization header is malformed"))
}

/// Refuses the one kind of request with an effect that any page can make a browser send to any address: a POST that
/// needs no CORS preflight. A worker answers no preflight, so other requests arrive only if a proxy allowed them.
fn check_origin(request: &Parts, policy: &Policy) -> Result<(), Refusal> {
    let text = |name: &str| request.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let begins_with = |name, prefix: &str| {
        text(name).get(..prefix.len()).is_some_and(|beginning| beginning.eq_ignore_ascii_case(prefix))
    };
    let needs_preflight = request.method != Method::POST
        || begins_with("content-type", "application/json")
        || begins_with("authorization", "bearer ")
        || !text("idempotency-key").is_empty();
    if needs_preflight {
        return Ok(());
    }
    let policy = Policy { hosts: None, origins: Some(policy.origins.clone().unwrap_or_default()) };
    policy.check(request).map_err(|_| {
        let why = "a page of another origin sent this request: allow that origin with `serve --http-origin`, or send \
                   `Content-Type: application/json` through a proxy that answers CORS preflights";
        Refusal::new(StatusCode::FORBIDDEN, why)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_has_the_routes_of_its_application_kind_or_function() {
        let has = |scope: &str| has_routes(&scope.parse().unwrap(), "eu/bank", "eu/bank/call/pay/all/");
        for scope in ["eu/bank", "eu/bank/call", "eu/bank/call/pay/all", "eu/bank/call/", "eu/bank/call/pa*", "eu/"] {
            assert!(has(scope), "{scope}");
        }
        for scope in ["eu", "eu/ban", "eu/bank/call/pa", "eu/bank/call/pay", "eu/bank/admin"] {
            assert!(!has(scope), "{scope}");
        }
    }
}
