//! Asks a cluster for the principal and the roles of a token, and caches the answers briefly.
//!
//! Each check takes a connection to the cluster. Tokens that were not valid before share a few slots, and a refusal
//! keeps its slot for a while. So invalid tokens cause bounded work, and cannot delay or evict the known ones.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use flexlog_client::{AccessRefusal, ClientBuilder};
use flexlog_protocol::access::{MAX_TOKEN_SECRET_BYTES, Scope};
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use super::unauthenticated;
use crate::shell::http::Refusal;

/// How long the cluster's answer about a token is used.
const ANSWER_LIFE: Duration = Duration::from_secs(5);
/// How long a failure to get an answer is remembered, so that requests with one token do not time out in turn.
const FAILURE_LIFE: Duration = Duration::from_secs(1);
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// The capacity of each cache: twice the tokens that a cluster can have.
const MAX_CACHED: usize = 4096;
/// Concurrent checks of tokens that were valid before, and of other tokens.
const KNOWN_SLOTS: usize = 16;
const NEW_SLOTS: usize = 4;
/// How long a refused token keeps its slot. That allows 40 refusals a second.
const REFUSAL_PAUSE: Duration = Duration::from_millis(100);

/// The cluster's reply to the command `show`.
#[derive(Deserialize)]
pub(super) struct Principal {
    is_on: bool,
    #[serde(rename = "principal")]
    pub name: String,
    /// Each scope, with a role in it.
    roles: Vec<(Scope, String)>,
}

impl Principal {
    pub fn is_anonymous(&self) -> bool {
        self.name == "anyone"
    }

    /// The scopes in which it has one of the roles.
    pub fn scopes(&self, roles: &[&str]) -> impl Iterator<Item = &Scope> {
        let granted = self.roles.iter().filter(move |(_, role)| role == "admin" || roles.contains(&role.as_str()));
        granted.map(|(scope, _)| scope)
    }
}

#[derive(Clone)]
struct Checked {
    outcome: Result<Arc<Principal>, Refusal>,
    expires: Instant,
}

impl Checked {
    fn is_refused(&self) -> bool {
        self.outcome.as_ref().is_err_and(|refusal| refusal.status() == StatusCode::UNAUTHORIZED)
    }
}

/// Keyed by the token's hash, so that the timing of a lookup reveals nothing about tokens.
struct Cache<T>(Mutex<HashMap<blake3::Hash, T>>);

impl<T: Clone> Cache<T> {
    fn new() -> Self {
        Self(Mutex::default())
    }

    fn get(&self, hash: &blake3::Hash) -> Option<T> {
        self.0.lock().get(hash).cloned()
    }

    fn insert(&self, hash: blake3::Hash, value: T) {
        let mut entries = self.0.lock();
        if entries.len() >= MAX_CACHED {
            entries.clear();
        }
        entries.insert(hash, value);
    }
}

pub(super) struct Tokens {
    builder: ClientBuilder,
    addresses: String,
    /// Tokens that were valid at their last answer. The request that checks one again holds its lock.
    known: Cache<Arc<tokio::sync::Mutex<Checked>>>,
    /// Other tokens that were checked lately.
    failed: Cache<Checked>,
    known_slots: Semaphore,
    new_slots: Arc<Semaphore>,
}

impl Tokens {
    pub fn new(builder: ClientBuilder, addresses: String) -> Self {
        let known_slots = Semaphore::new(KNOWN_SLOTS);
        let new_slots = Arc::new(Semaphore::new(NEW_SLOTS));
        Self { builder, addresses, known: Cache::new(), failed: Cache::new(), known_slots, new_slots }
    }

    /// The token's principal. The empty token is anonymous.
    pub async fn principal(&self, token: &str) -> Result<Arc<Principal>, Refusal> {
        if token.len() > MAX_TOKEN_SECRET_BYTES {
            return Err(unauthenticated("the token is longer than any of the cluster's"));
        }
        let hash = blake3::hash(token.as_bytes());
        if let Some(outcome) = self.cached(token, hash).await {
            return outcome;
        }
        let slot = timeout(CHECK_TIMEOUT, Arc::clone(&self.new_slots).acquire_owned()).await.map_err(|_| {
            let why = "too many new tokens are waiting to be checked by the cluster: try again in a few seconds";
            Refusal::new(StatusCode::TOO_MANY_REQUESTS, why)
        })?;
        // Another request may have checked it meanwhile.
        if let Some(outcome) = self.cached(token, hash).await {
            return outcome;
        }
        let (release, released) = tokio::sync::oneshot::channel();
        // A task holds the slot, so that a client cannot free it early by disconnecting.
        tokio::spawn(async move {
            if released.await.is_err() {
                sleep(REFUSAL_PAUSE).await;
            }
            drop(slot);
        });
        let checked = self.check(token, None).await;
        if checked.outcome.is_ok() {
            self.known.insert(hash, Arc::new(checked.clone().into()));
            _ = release.send(());
        } else {
            self.failed.insert(hash, checked.clone());
        }
        checked.outcome
    }

    /// The outcome for a token that was checked before. A known token whose answer has expired is checked again.
    async fn cached(&self, token: &str, hash: blake3::Hash) -> Option<Result<Arc<Principal>, Refusal>> {
        let Some(entry) = self.known.get(&hash) else {
            return self
                .failed
                .get(&hash)
                .filter(|failed| Instant::now() < failed.expires)
                .map(|failed| failed.outcome);
        };
        let mut checked = entry.lock().await;
        if checked.expires <= Instant::now() {
            *checked = self.check(token, Some(&self.known_slots)).await;
            if checked.is_refused() {
                self.known.0.lock().remove(&hash);
                self.failed.insert(hash, checked.clone());
            }
        }
        Some(checked.outcome.clone())
    }

    async fn check(&self, token: &str, slots: Option<&Semaphore>) -> Checked {
        let asked = Instant::now();
        let outcome = timeout(CHECK_TIMEOUT, async {
            let _slot = futures::future::OptionFuture::from(slots.map(Semaphore::acquire)).await;
            self.ask(token).await
        });
        let outcome = outcome.await.unwrap_or_else(|_| Err(self.unavailable("it does not answer")));
        // Counted from the request, which bounds the delay of a revocation.
        let mut checked = Checked { outcome, expires: asked + ANSWER_LIFE };
        if checked.outcome.is_err() && !checked.is_refused() {
            checked.expires = Instant::now() + FAILURE_LIFE;
        }
        checked
    }

    async fn ask(&self, token: &str) -> Result<Arc<Principal>, Refusal> {
        let refused = |refusal, error: String| match refusal {
            Some(AccessRefusal::Unauthenticated) => unauthenticated("the token is unknown, revoked or expired"),
            _ => self.unavailable(&error),
        };
        let client = self.builder.clone().token(token).connect(&self.addresses).await;
        let client = client.map_err(|error| refused(error.access_refusal(), error.to_string()))?;
        let reply = client.administer("\"show\"".into()).await;
        let reply = reply.map_err(|error| refused(error.access_refusal(), error.to_string()))?;
        let principal: Principal = serde_json::from_slice(&reply)
            .map_err(|error| self.unavailable(&format!("its reply is unreadable ({error}): update this program")))?;
        if !principal.is_on {
            return Err(self.unavailable("its rights are off, so it accepts any token: run `flexlog rights enable`"));
        }
        Ok(Arc::new(principal))
    }

    fn unavailable(&self, why: &str) -> Refusal {
        let why = format!("the cluster at {} cannot check tokens: {why}", self.addresses);
        Refusal::new(StatusCode::SERVICE_UNAVAILABLE, why)
    }
}
