//! Session ownership: sessions and decisions belong to the principal that opened them. Their ids can be guessed, so the
//! owner is encoded in their nonces ([`Caller::nonce`]).

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flexlog_protocol::access::AccessRefusal;
use flexlog_protocol::api::{Answer, AppendRefusal, AppendRequest, Failure, Request, Role};
use flexlog_protocol::decoded::{AuxRequest, DecodedRequest};
use flexlog_protocol::net::ClientConnection;
use flexlog_protocol::{Append, Note, SessionId, ShardId, Token};
use flexlog_tree_config::fields::Stage;
use flexlog_tree_config::operations;
use tokio::task::spawn_local;
use tokio::time::timeout;
use uuid::Uuid;

use super::Origin;
use crate::access::audit::Outcome;
use crate::access::caller::{Action, Caller, Credential};
use crate::access::secret::fingerprint;
use crate::pipe;
use crate::server::requests::Client;
use crate::server::{Server, hello};

/// How long a requested session counts towards its principal's limit before it exists.
const OPENING_TIME: Duration = Duration::from_secs(10);
/// Timeout for one member to report a decision.
const DECISION_TIMEOUT: Duration = Duration::from_secs(2);

/// The nonces of requested but still unused sessions, with the time of the request. Bounded by each principal's session
/// limit.
pub(super) type Opening = BTreeMap<Uuid, Instant>;

/// The principals that adopted sessions opened while rights were off, by nonce. Bounded by the number of sessions.
pub(super) type Adopted = BTreeMap<Uuid, Arc<str>>;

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

impl Server {
    /// Refuses a request that names another principal's session, and marks a new session as its caller's. The request
    /// must go to the engine next: a session that does not exist yet may belong to another principal a moment later.
    pub(in crate::server) fn check_session(
        &self,
        client: &Client,
        mut request: DecodedRequest,
    ) -> Option<DecodedRequest> {
        let (session, must_exist) = match &mut request {
            DecodedRequest::OpenSession { id, nonce, .. } => {
                let caller = self.caller(client);
                *nonce = caller.nonce(*nonce, fingerprint);
                if let Err(why) = self.count_session(&caller, *nonce) {
                    self.audit(client, &caller, "open-session", None, Outcome::OverLimit, None);
                    client.outbox.send([Answer::Failed { id: *id, why }]);
                    return None;
                }
                return Some(request);
            }
            DecodedRequest::Append(append) => (append.session, false),
            DecodedRequest::CloseSession { session, .. } => (*session, false),
            // Any reader may propose an abort.
            DecodedRequest::Note { note: Note::Decide { decision, commit: true }, .. } => (decision.session, false),
            // Readers still need the decision of a client that has disappeared.
            DecodedRequest::Note { note: Note::Forget { decision }, .. } => (decision.session, true),
            DecodedRequest::Aux { request: AuxRequest::StagedQuery(query), .. } => (query.session, false),
            _ => return Some(request),
        };
        let caller = self.caller(client);
        match self.nonce_of(session) {
            Some(nonce) if caller.owns(nonce) || self.adopts(&caller, nonce) => {
                self.access_state.opening.borrow_mut().remove(&nonce);
                return Some(request);
            }
            None if !must_exist => return Some(request),
            _ => {}
        }
        self.audit(client, &caller, "use-session", None, Outcome::Denied, None);
        if let DecodedRequest::Append(append) = &request {
            // On this refusal the client opens a new session.
            client.outbox.send(refusals(append, &append.appends, AppendRefusal::SessionExpired));
        } else {
            let why = AccessRefusal::Denied.failure(format!("the session is not one of '{}'", caller.principal));
            client.outbox.send(request.awaited().map(|id| Answer::Failed { id, why }));
        }
        None
    }

    /// Assigns a session opened while rights were off to the first principal that uses it, so that its appends continue
    /// when rights are turned on. Returns whether the caller owns it.
    fn adopts(&self, caller: &Caller, nonce: Uuid) -> bool {
        if Caller::is_owned(nonce) || !caller.may_anywhere(Action::Append) {
            return false;
        }
        let mut adopted = self.access_state.adopted.borrow_mut();
        if !adopted.contains_key(&nonce) {
            let open: BTreeSet<Uuid> = self.engine.borrow().replicas().flat_map(|replica| replica.nonces()).collect();
            adopted.retain(|nonce, _| open.contains(nonce));
        }
        *adopted.entry(nonce).or_insert_with(|| Arc::clone(&caller.principal)) == caller.principal
    }

    /// A session's nonce. No shard is needed, because all members of an engine belong to one.
    fn nonce_of(&self, session: SessionId) -> Option<Uuid> {
        self.engine.borrow().replicas().find_map(|replica| replica.nonce_of(session))
    }

    /// Counts a session towards its principal's limit, or fails if the limit is reached.
    fn count_session(&self, caller: &Caller, nonce: Uuid) -> Result<(), Failure> {
        let engine = self.engine.borrow();
        let mut opening = self.access_state.opening.borrow_mut();
        opening.retain(|_, since| since.elapsed() < OPENING_TIME);
        let open = engine.replicas().filter(|replica| !replica.is_outside()).flat_map(|replica| replica.nonces());
        let mut others: Vec<Uuid> = open.chain(opening.keys().copied()).filter(|it| caller.owns(*it)).collect();
        others.sort_unstable();
        others.dedup();
        let principal = &caller.principal;
        let limit = caller.max_sessions();
        if others.len() >= limit && !others.contains(&nonce) {
            return Err(AccessRefusal::OverLimit.failure(format!(
                "'{principal}' has {limit} sessions at this shard: close clients, wait until idle ones expire, or see \
                 `flexlog limit set`"
            )));
        }
        opening.insert(nonce, Instant::now());
        Ok(())
    }

    /// Asks the decision's shard whether an atomic append committed. Aborts it if it is undecided, as the reader has
    /// proposed.
    pub(super) async fn fetch_decision(self: &Rc<Self>, decision: Token) -> Result<bool, Failure> {
        let shard = decision.shard;
        // A shard that was given up decides nothing any more.
        let has_replicas = self.catalog.tree().replicas_of(shard).next().is_some();
        if !has_replicas && operations::shard(&*self.metadata, shard).await.is_ok_and(|it| it.stage() == Stage::Removed)
        {
            return Ok(false);
        }
        let addresses =
            self.catalog.tree().replicas_of(shard).map(|it| it.addresses.first().cloned()).collect::<Vec<_>>();
        for address in addresses {
            let ask = async {
                let mut member = self.connect_to_shard(shard, address).await?;
                let note = Note::Decide { decision, commit: false };
                let mut answers = Vec::new();
                member.sender.send(&mut vec![Request::Note { id: 1, shard, note }]).await.ok()?;
                while member.receiver.recv(&mut answers).await.ok()? {
                    match answers.drain(..).find(|answer| !matches!(answer, Answer::Pong { .. })) {
                        Some(Answer::Noted { commit, .. }) => return Some(commit),
                        Some(_) => break,
                        None => {}
                    }
                }
                None
            };
            if let Ok(Some(commit)) = timeout(DECISION_TIMEOUT, ask).await {
                return Ok(commit);
            }
        }
        Err(Failure::NotReady(format!("shard {shard} did not report the decision of an atomic append")))
    }

    /// Connects as a client with a node's rights to the replica at `address`, or to the shard's thread.
    async fn connect_to_shard(self: &Rc<Self>, shard: ShardId, address: Option<String>) -> Option<ClientConnection> {
        let origin = Origin::new(&self.access.policy(), Credential::Node, &self.name);
        match (&self.siblings, self.peers.as_ref().zip(address)) {
            (Some(siblings), _) => siblings.connect(shard, origin).await.ok(),
            (None, Some((peers, address))) => {
                peers.transport.dial(&address, &hello(self.cluster, Role::Client), &self.access.key).await.ok()
            }
            (None, None) => {
                let (near, far) = pipe::pair(&self.name, &self.hello());
                spawn_local(Rc::clone(self).serve(far, Vec::new(), origin));
                Some(near)
            }
        }
    }
}
