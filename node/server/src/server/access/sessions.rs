//! Sessions and decisions belong to the principal that has opened them. Their names can be guessed, their nonces tell the owner
//! ([`Caller::nonce`]).

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flexlog_protocol::access::AccessRefusal;
use flexlog_protocol::api::{Answer, AppendRefusal, AppendRequest, Failure, Request, Role};
use flexlog_protocol::decoded::{AuxRequest, DecodedRequest};
use flexlog_protocol::net::ClientConnection;
use flexlog_protocol::{Append, Note, SessionId, ShardId, Token};
use tokio::task::spawn_local;
use tokio::time::timeout;
use uuid::Uuid;

use super::Origin;
use crate::access::audit::Outcome;
use crate::access::caller::{Action, Caller, Credential};
use crate::pipe;
use crate::server::requests::Client;
use crate::server::{Server, hello};

/// How long a session that was asked for counts for its principal although it is not there.
const OPENING_TIME: Duration = Duration::from_secs(10);
/// How long one member may take to say what was decided.
const DECISION_TIMEOUT: Duration = Duration::from_secs(2);

/// The nonces of sessions that were asked for and not used yet, and since when. Each principal has no more than its limit.
pub(super) type Opening = BTreeMap<Uuid, Instant>;

/// The principals of sessions that were opened while rights were off, by their nonces. No more than there are sessions.
pub(super) type Adopted = BTreeMap<Uuid, Arc<str>>;

/// The answers of all members that a request names to some of its appends.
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
    /// Refuses a request that names another principal's session, and makes a new session its caller's. The engine must take the
    /// request next: a session that is not there yet may be another's a moment later.
    pub(in crate::server) fn check_session(
        &self,
        client: &Client,
        mut request: DecodedRequest,
    ) -> Option<DecodedRequest> {
        let (session, must_exist) = match &mut request {
            DecodedRequest::OpenSession { id, nonce, .. } => {
                let caller = self.caller(client);
                *nonce = caller.nonce(*nonce);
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
            // Readers of a client that is gone still need its decision.
            DecodedRequest::Note { note: Note::Forget { decision }, .. } => (decision.session, true),
            DecodedRequest::Aux { request: AuxRequest::StagedQuery(query), .. } => (query.session, false),
            _ => return Some(request),
        };
        let caller = self.caller(client);
        match self.nonce_of(session) {
            Some(nonce) if caller.owns(nonce) || self.adopts(&caller, nonce) => {
                self.gate.opening.borrow_mut().remove(&nonce);
                return Some(request);
            }
            None if !must_exist => return Some(request),
            _ => {}
        }
        self.audit(client, &caller, "use-session", None, Outcome::Denied, None);
        if let DecodedRequest::Append(append) = &request {
            // A client that has lost its session to another opens a new one.
            client.outbox.send(refusals(append, &append.appends, AppendRefusal::SessionExpired));
        } else {
            let why = AccessRefusal::Denied.failure(format!("the session is not one of '{}'", caller.principal));
            client.outbox.send(request.awaited().map(|id| Answer::Failed { id, why }));
        }
        None
    }

    /// A session from while rights were off is the first principal's that uses it, so that its appends go on when they come on.
    fn adopts(&self, caller: &Caller, nonce: Uuid) -> bool {
        if Caller::is_owned(nonce) || !caller.may_anywhere(Action::Append) {
            return false;
        }
        let mut adopted = self.gate.adopted.borrow_mut();
        if !adopted.contains_key(&nonce) {
            let open: BTreeSet<Uuid> = self.engine.borrow().replicas().flat_map(|replica| replica.nonces()).collect();
            adopted.retain(|nonce, _| open.contains(nonce));
        }
        *adopted.entry(nonce).or_insert_with(|| Arc::clone(&caller.principal)) == caller.principal
    }

    /// The members of one engine are all of one shard.
    fn nonce_of(&self, session: SessionId) -> Option<Uuid> {
        self.engine.borrow().replicas().find_map(|replica| replica.nonce_of(session))
    }

    /// Has a session count for its principal, if that may have another.
    fn count_session(&self, caller: &Caller, nonce: Uuid) -> Result<(), Failure> {
        let (engine, mut opening) = (self.engine.borrow(), self.gate.opening.borrow_mut());
        opening.retain(|_, since| since.elapsed() < OPENING_TIME);
        let open = engine.replicas().filter(|replica| !replica.is_outside()).flat_map(|replica| replica.nonces());
        let mut others: Vec<Uuid> = open.chain(opening.keys().copied()).filter(|it| caller.owns(*it)).collect();
        others.sort_unstable();
        others.dedup();
        let (principal, limit) = (&caller.principal, caller.max_sessions());
        if others.len() >= limit && !others.contains(&nonce) {
            return Err(AccessRefusal::OverLimit.failure(format!(
                "'{principal}' has {limit} sessions at this shard: close clients, wait until idle ones expire, or see \
                 `flexlog limit set`"
            )));
        }
        opening.insert(nonce, Instant::now());
        Ok(())
    }

    /// Whether the parts of an atomic append count, as the decision's shard says. Aborts it unless it is decided, as its reader has.
    pub(super) async fn fetch_decision(self: &Rc<Self>, decision: Token) -> Result<bool, Failure> {
        let shard = decision.shard;
        let addresses =
            self.catalog.tree().replicas_of(shard).map(|it| it.addresses.first().cloned()).collect::<Vec<_>>();
        for address in addresses {
            let ask = async {
                let mut member = self.connect_to_shard(shard, address).await?;
                let (note, mut answers) = (Note::Decide { decision, commit: false }, Vec::new());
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
        Err(Failure::NotReady(format!("shard {shard} has not said how an atomic append was decided")))
    }

    /// A connection of this node, as a client, to the replica at `address`, or to the shard's thread.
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
