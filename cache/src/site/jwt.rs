//! The gate for signed JSON Web Tokens.
//!
//! `jsonwebtoken` does the cryptography. Headers and claims are read here, because that crate knows neither the
//! algorithm name `Ed25519` nor claims with configurable names.

mod chain;
mod claims;
mod file;
mod grant;
mod key;
mod rejection;
mod remote;
mod source;
mod token;

use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures::FutureExt;
use futures::future::{BoxFuture, select_all};
use jsonwebtoken::{AlgorithmFamily, EncodingKey, Header};
use serde_json::json;

use self::claims::Policy;
use self::file::KeyFile;
pub use self::grant::Grant;
pub use self::key::KeyError;
use self::rejection::{Reason, Rejection, TokenCounters};
pub use self::remote::Jwks;
use self::remote::Remote;
use self::source::{Loaded, Source};
use self::token::{Token, quoted};
use super::metrics::GateStats;
use super::{Denied, Gate, Rights};

/// How long a connection waits for an issuer's keys before the cache is told to try again.
const KEY_WAIT: Duration = Duration::from_secs(5);

/// Accepts signed JSON Web Tokens. By default their claims are `sub`, `exp`, `read` and `write`.
///
/// ```no_run
/// # use flexlog_cache::site::{Jwks, Jwt};
/// # async fn gate() -> Result<Jwt, Box<dyn std::error::Error>> {
/// let gate = Jwt::default()
///     .jwks(Jwks::new("https://login.example.com/.well-known/jwks.json"))?
///     .issuers(["https://login.example.com/"])
///     .audience("notes")
///     .read_claims(["https://example.com/read"])
///     .grant_read("users/{sub}/".parse()?)
///     .grant_write("users/{sub}/".parse()?);
/// # Ok(gate) }
/// ```
#[derive(Clone, Default)]
pub struct Jwt {
    sources: Vec<Source>,
    policy: Policy,
    counters: Arc<TokenCounters>,
}

// These traits are part of the public API. Shared state is only counted or replaced whole, so it survives a panic.
impl std::panic::UnwindSafe for Jwt {}
impl std::panic::RefUnwindSafe for Jwt {}

impl fmt::Debug for Jwt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Jwt").field("policy", &self.policy).finish_non_exhaustive()
    }
}

fn strings(items: impl IntoIterator<Item: Into<String>>) -> Vec<String> {
    items.into_iter().map(Into::into).collect()
}

impl Jwt {
    /// Accepts tokens that are signed with this key, as for [`Jwt::key`].
    ///
    /// # Errors
    /// The key is unusable.
    pub fn new(key: &[u8]) -> Result<Self, KeyError> {
        Self::default().key(key)
    }

    /// Adds a secret (HS256, HS384, HS512), or any number of public keys or certificates in PEM (RSA, P-256, P-384,
    /// Ed25519). A key on another curve, and the chain after a certificate, are logged and skipped.
    ///
    /// # Errors
    /// The bytes are neither a secret nor public keys, or the gate would have no usable key.
    pub fn key(mut self, key: &[u8]) -> Result<Self, KeyError> {
        let set = key::parse_secret_or_pem(key)?;
        if set.keys.is_empty() && !self.may_have_keys() {
            return Err(key::no_usable_key("the PEM", &set.skipped));
        }
        for fault in &set.skipped {
            tracing::warn!("skipping {fault}");
        }
        self.sources.push(Source::Fixed(set.keys.into()));
        Ok(self)
    }

    /// As [`Jwt::key`], from files that are reloaded when they change. While one is invalid, its previous keys stay.
    ///
    /// # Errors
    /// A file is unreadable, or as for [`Jwt::key`].
    pub fn key_files(mut self, paths: impl IntoIterator<Item: AsRef<Path>>) -> Result<Self, KeyError> {
        let mut all_usable = Ok(());
        for path in paths {
            let file = KeyFile::of_keys(path.as_ref())?;
            all_usable = all_usable.and(file.inspect(Loaded::require_key));
            self.sources.push(Source::File(Arc::new(file)));
        }
        if !self.may_have_keys() {
            all_usable?;
        }
        Ok(self)
    }

    /// Adds a file with a JSON Web Key Set, which is reloaded likewise. Its unusable keys are logged and skipped.
    ///
    /// # Errors
    /// The file is unreadable, or has no usable key.
    pub fn jwks_file(mut self, path: impl AsRef<Path>) -> Result<Self, KeyError> {
        self.sources.push(Source::File(Arc::new(KeyFile::of_set(path.as_ref())?)));
        Ok(self)
    }

    /// Adds the keys that an issuer publishes. A task fetches them from now on, until the gate is dropped.
    ///
    /// # Errors
    /// The URL or the CA is invalid, or this is called outside a tokio runtime. An unreachable issuer is no error.
    pub fn jwks(mut self, jwks: Jwks) -> Result<Self, KeyError> {
        self.sources.push(Source::Remote(Arc::new(Remote::start(&jwks)?)));
        Ok(self)
    }

    /// Accepts only tokens whose `aud` names this audience. By default, a token must have no `aud`.
    #[must_use]
    pub fn audience(self, audience: impl Into<String>) -> Self {
        self.audiences([audience])
    }

    /// Accepts only tokens whose `aud` names one of these audiences.
    #[must_use]
    pub fn audiences(mut self, audiences: impl IntoIterator<Item: Into<String>>) -> Self {
        self.policy.audiences = strings(audiences);
        self
    }

    /// Reads the audience from another claim than `aud`, such as `client_id` or `azp`.
    #[must_use]
    pub fn audience_claim(mut self, claim: impl Into<String>) -> Self {
        self.policy.audience_claim = claim.into();
        self
    }

    /// Accepts only tokens whose `iss` equals one of these. By default `iss` is ignored.
    #[must_use]
    pub fn issuers(mut self, issuers: impl IntoIterator<Item: Into<String>>) -> Self {
        self.policy.issuers = strings(issuers);
        self
    }

    /// How far the issuer's clock may be off, for `nbf`, `iat` and `exp`.
    ///
    /// If this is not called, the leeway is 60 s, with two exceptions: a token without `iat`, such as one from
    /// [`Jwt::sign`], expires exactly at `exp`; and `iat` is checked only with [`Jwt::issuers`].
    #[must_use]
    pub fn leeway(mut self, leeway: Duration) -> Self {
        self.policy.leeway = Some(leeway);
        self
    }

    /// Reads the user's name from another claim than `sub`.
    ///
    /// A claim is given by its name, such as `https://example.com/user`, or by the names of nested objects joined with
    /// dots, such as `app_metadata.user`.
    #[must_use]
    pub fn user_claim(mut self, claim: impl Into<String>) -> Self {
        self.policy.user_claim = claim.into();
        self
    }

    /// Takes the rights to read from these claims instead of `read`. Each is a list, or a space-separated string.
    #[must_use]
    pub fn read_claims(mut self, claims: impl IntoIterator<Item: Into<String>>) -> Self {
        self.policy.read.claims = strings(claims);
        self
    }

    /// Takes the rights to write from these claims instead of `write`. Each is a list, or a space-separated string.
    #[must_use]
    pub fn write_claims(mut self, claims: impl IntoIterator<Item: Into<String>>) -> Self {
        self.policy.write.claims = strings(claims);
        self
    }

    /// Adds a right to read to every valid token.
    #[must_use]
    pub fn grant_read(mut self, grant: Grant) -> Self {
        self.policy.read.grants.push(grant);
        self
    }

    /// Adds a right to write to every valid token.
    #[must_use]
    pub fn grant_write(mut self, grant: Grant) -> Self {
        self.policy.write.grants.push(grant);
        self
    }

    /// Makes a token with the default claims, signed with a secret (HS256).
    ///
    /// # Errors
    /// The key is not a usable secret.
    pub fn sign(key: &[u8], rights: &Rights) -> Result<String, KeyError> {
        let exp = rights.until.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let claims = json!({ "sub": rights.who, "exp": exp, "read": rights.read, "write": rights.write });
        let key = EncodingKey::from_secret(&key::secret(key)?).map_err(|_| KeyError::NotSecret)?;
        jsonwebtoken::encode(&Header::default(), &claims, &key).map_err(|_| KeyError::NotSecret)
    }

    fn may_have_keys(&self) -> bool {
        self.sources.iter().any(|source| source.remote().is_some() || !source.keys().is_empty())
    }

    fn remotes(&self) -> impl Iterator<Item = &Remote> {
        self.sources.iter().filter_map(Source::remote)
    }

    fn is_verified(&self, token: &Token<'_>) -> bool {
        self.sources.iter().any(|source| source.keys().iter().any(|key| key.verifies(token)))
    }

    /// Asks the issuers for their current keys, unless the token cannot be theirs.
    fn request_keys(&self, token: &Token<'_>) {
        if token.algorithm.family() != AlgorithmFamily::Hmac {
            self.remotes().for_each(Remote::request_refresh);
        }
    }

    /// Whether a fetch that is in flight brings the token's key. A slow issuer does not delay the keys of another.
    async fn is_verified_after_fetch(&self, token: &Token<'_>) -> bool {
        let mut fetches: Vec<_> = self.remotes().map(|remote| remote.fetched().boxed()).collect();
        while !fetches.is_empty() && token.algorithm.family() != AlgorithmFamily::Hmac {
            fetches = select_all(fetches).await.2;
            if self.is_verified(token) {
                return true;
            }
        }
        false
    }

    /// Why no key verifies a token. The cache is not authenticated, so details of the issuer stay in the site's log.
    fn unverified(&self, token: &Token<'_>) -> Rejection {
        let is_known = |source: &Source| source.keys().iter().any(|key| key.is_named_by(token));
        let is_id_known = self.sources.iter().any(is_known);
        let may_be_published = !is_id_known && token.algorithm.family() != AlgorithmFamily::Hmac;
        if may_be_published && self.remotes().any(|remote| !remote.is_current()) {
            let why = "cannot be checked yet, as the issuer of its signing key is slow or unreachable: the cache will \
                       try again. If this lasts, see the site's log";
            return Reason::KeysUnavailable.because(why);
        }
        let algorithm = token.algorithm;
        let (reason, detail) = match &token.key_id {
            Some(id) if !is_id_known && self.sources.iter().any(Source::is_key_set) => {
                (Reason::UnknownKey, format!("no key has the id {}", quoted(id)))
            }
            _ if self.sources.iter().any(|source| source.keys().iter().any(|key| key.matches(token))) => {
                (Reason::Signature, format!("its {algorithm:?} signature does not match"))
            }
            _ => (Reason::Algorithm, format!("no matching key is for {algorithm:?}")),
        };
        reason.because(format!(
            "is not signed with a key of this site ({detail}): get one that is, or check the site's --key and --jwks"
        ))
    }

    fn rights(&self, token: &Token<'_>, is_verified: bool) -> Result<Rights, Rejection> {
        if !is_verified {
            return Err(self.unverified(token));
        }
        self.policy.rights(&token.claims()?, SystemTime::now())
    }
}

impl Gate for Jwt {
    fn enter(&self, token: &str) -> Result<Rights, Denied> {
        let outcome = Token::parse(token).and_then(|token| {
            let is_verified = self.is_verified(&token);
            if !is_verified {
                self.request_keys(&token);
            }
            self.rights(&token, is_verified)
        });
        self.counters.count(outcome)
    }

    fn admit<'a>(&'a self, token: &'a str) -> BoxFuture<'a, Result<Rights, Denied>> {
        let check = async move {
            let token = Token::parse(token)?;
            let mut is_verified = self.is_verified(&token);
            if !is_verified {
                self.request_keys(&token);
                is_verified = tokio::time::timeout(KEY_WAIT, self.is_verified_after_fetch(&token)).await == Ok(true);
            }
            self.rights(&token, is_verified)
        };
        check.map(|outcome| self.counters.count(outcome)).boxed()
    }

    fn stats(&self) -> GateStats {
        let key_sources = self.sources.iter().filter_map(Source::stats).collect();
        GateStats { tokens: Some(self.counters.stats()), key_sources }
    }
}
