//! Session ownership: sessions and decisions belong to the principal that opened them. Their ids can be guessed, so the
//! owner is encoded in their nonces ([`Caller::nonce`]).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flexlog_protocol::access::AccessRefusal;
use flexlog_protocol::api::{Answer, AppendRefusal, AppendRequest, Failure, Request};
use flexlog_protocol::{Append, Note, SessionId};
use uuid::Uuid;

use super::Rights;
use crate::access::audit::Outcome;
use crate::access::caller::{Action, Caller};
use crate::access::secret::fingerprint;
use crate::engine::Engine;
use crate::server::clients::requests::Client;

/// How long a requested session counts towards its principal's limit before it exists.
const OPENING_TIME: Duration = Duration::from_secs(10);

/// What a server knows of the owners of sessions, beyond their nonces.
#[derive(Default)]
pub(super) struct Sessions {
    /// The nonces of requested but still unused sessions, with the time of the request. Bounded by each principal's
    /// session limit.
    opening: RefCell<BTreeMap<Uuid, Instant>>,
    /// The principals that adopted sessions opened while rights were off, by nonce. Bounded by the number of sessions.
    adopted: RefCell<BTreeMap<Uuid, Arc<str>>>,
}

/// Refusals of some of a request's appends, one from each member that the request names.
pub(super) fn refusals(
    request: &AppendRequest,
    appends: &[Arc<Append>],
    why: AppendRefusal,
) -> impl Iterator<Item = Answer> {
    let tokens = appends.iter().map(|append| append.token());
    tokens
        .flat_map(move |token| request.members.iter().map(move |&member| Answer::AppendRefused { token, member, why }))
}

impl Rights {
    /// Refuses a request that names another principal's session, and marks a new session as its caller's. The request
    /// must go to the engine next: a session that does not exist yet may belong to another principal a moment later.
    pub(in crate::server) fn check_session(&self, client: &Client, mut request: Request) -> Option<Request> {
        let engine = self.driver.engine();
        let (session, must_exist) = match &mut request {
            Request::OpenSession { id, nonce, .. } => {
                let caller = self.caller(client);
                *nonce = caller.nonce(*nonce, fingerprint);
                if let Err(why) = self.sessions.count_session(&engine, &caller, *nonce) {
                    self.audit(client, &caller, "open-session", None, Outcome::OverLimit, None);
                    client.outbox.send([Answer::failed(*id, why)]);
                    return None;
                }
                return Some(request);
            }
            Request::Append(append) => (append.session, false),
            Request::CloseSession { session, .. } => (*session, false),
            // Any reader may propose an abort.
            Request::Note { note: Note::Decide { decision, commit: true }, .. } => (decision.session, false),
            // Readers still need the decision of a client that has disappeared.
            Request::Note { note: Note::Forget { decision }, .. } => (decision.session, true),
            _ => return Some(request),
        };
        let caller = self.caller(client);
        // Servers finish the atomic appends that any principal has abandoned.
        if caller.is_node() && matches!(request, Request::Note { note: Note::Forget { .. }, .. }) {
            return Some(request);
        }
        match nonce_of(&engine, session) {
            Some(nonce) if caller.owns(nonce) || self.sessions.adopts(&engine, &caller, nonce) => {
                self.sessions.opening.borrow_mut().remove(&nonce);
                return Some(request);
            }
            None if !must_exist => return Some(request),
            _ => {}
        }
        self.audit(client, &caller, "use-session", None, Outcome::Denied, None);
        if let Request::Append(append) = &request {
            // On this refusal the client opens a new session.
            client.outbox.send(refusals(append, &append.appends, AppendRefusal::SessionExpired));
        } else {
            let why = AccessRefusal::Denied.failure(format!("the session is not one of '{}'", caller.principal));
            client.outbox.send(request.awaited().map(|id| Answer::failed(id, why)));
        }
        None
    }
}

impl Sessions {
    /// Assigns a session opened while rights were off to the first principal that uses it, so that its appends continue
    /// when rights are turned on. Returns whether the caller owns it.
    fn adopts(&self, engine: &Engine, caller: &Caller, nonce: Uuid) -> bool {
        if Caller::is_owned(nonce) || !caller.may_anywhere(Action::Append) {
            return false;
        }
        let mut adopted = self.adopted.borrow_mut();
        if adopted.len().is_power_of_two() && !adopted.contains_key(&nonce) {
            adopted.retain(|nonce, _| is_open(engine, *nonce));
        }
        *adopted.entry(nonce).or_insert_with(|| Arc::clone(&caller.principal)) == caller.principal
    }

    /// Counts a session towards its principal's limit, or fails if the limit is reached.
    fn count_session(&self, engine: &Engine, caller: &Caller, nonce: Uuid) -> Result<(), Failure> {
        let mut opening = self.opening.borrow_mut();
        let (prefix, _) = nonce.as_u64_pair();
        let members = engine.replicas().filter(|replica| !replica.is_outside());
        let open = members.map(|replica| replica.sessions_with_prefix(prefix)).max().unwrap_or_default();
        let principal = &caller.principal;
        let limit = caller.max_sessions();
        // Far from the limit, a burst of requests must not visit all earlier ones each time.
        let may_be_at_limit = open + opening.len() >= limit;
        if may_be_at_limit || opening.len().is_power_of_two() {
            opening.retain(|nonce, since| since.elapsed() < OPENING_TIME && !is_open(engine, *nonce));
        }
        let is_at_limit = may_be_at_limit && open + opening.keys().filter(|it| caller.owns(**it)).count() >= limit;
        if is_at_limit && !opening.contains_key(&nonce) && !is_open(engine, nonce) {
            return Err(AccessRefusal::OverLimit.failure(format!(
                "'{principal}' has {limit} sessions at this shard: close clients, wait until idle ones expire, or see \
                 `flexlog limit set`"
            )));
        }
        opening.insert(nonce, Instant::now());
        Ok(())
    }
}

fn is_open(engine: &Engine, nonce: Uuid) -> bool {
    engine.replicas().any(|replica| replica.has_nonce(nonce))
}

/// A session's nonce. No shard is needed, because all members of an engine belong to one.
fn nonce_of(engine: &Engine, session: SessionId) -> Option<Uuid> {
    engine.replicas().find_map(|replica| replica.nonce_of_known(session))
}
