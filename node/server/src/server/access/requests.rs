//! Checks roles and rate limits for each client request while rights are on.
//!
//! A request that waits for a rate limit blocks its connection, and nothing more is read from it. So a session's
//! appends keep their order, no queue grows, and the client slows only itself.

use std::mem;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use flexlog_protocol::access::AppendNotice;
use flexlog_protocol::api::{Answer, AppendRefusal, AppendRequest, Failure};
use flexlog_protocol::decoded::DecodedRequest;
use flexlog_protocol::transfer::Placement;
use flexlog_protocol::{Append, Color, Note};
use flexlog_tree_config::access::composed;
use flexlog_tree_config::operations;
use tokio::time::{Instant, sleep};

use super::sessions::refusals;
use crate::access::audit::{AuditKey, Outcome};
use crate::access::buckets::{Cost, HORIZON, RateDecision, over_limit};
use crate::access::caller::{Action, Caller};
use crate::access::refusal::Refusal;
use crate::access::requirement::Requirement;
use crate::server::Server;
use crate::server::requests::Client;

/// Minimum interval between notices that tell a client why its appends are delayed.
const NOTICE_EVERY: Duration = Duration::from_secs(1);
/// The most characters of a requested name that go into the audit log and into messages.
const MAX_NAME_CHARS: usize = 257;

/// The state of checking the requests from one read of a connection.
struct Admission<'a> {
    server: &'a Rc<Server>,
    client: &'a Rc<Client>,
    /// Requests that are allowed but not handled yet.
    admitted: Vec<DecodedRequest>,
    /// The color and time of the last notice about delayed appends.
    last_notice: Option<(Color, Instant)>,
}

/// Whether an action is allowed on a color, and the color's name if it has one.
struct Authorization {
    name: Option<Arc<str>>,
    refusal: Option<Refusal>,
}

fn cost_of(appends: &[Arc<Append>]) -> Cost {
    let records = appends.iter().map(|it| u64::from(it.count()));
    let bytes = appends.iter().map(|it| it.encoded_len());
    Cost { records: records.sum(), bytes: bytes.sum::<usize>() as u64 }
}

/// The detail of a request for the audit log.
fn detail_of(request: &DecodedRequest) -> Option<String> {
    match request {
        DecodedRequest::Trim { upto, .. } | DecodedRequest::Note { note: Note::TrimTag { upto, .. }, .. } => {
            Some(format!("up to {upto}"))
        }
        DecodedRequest::Subscribe { from, .. } => Some(format!("subscribed from {from}")),
        DecodedRequest::Lookup { retention, .. } if !retention.is_nothing() => Some("retention".to_owned()),
        _ => None,
    }
}

impl Server {
    /// Like [`Server::handle`], but handles only the allowed requests and refuses the others.
    pub(in crate::server) async fn handle_checked(
        self: &Rc<Self>,
        client: &Rc<Client>,
        requests: &mut Vec<DecodedRequest>,
    ) {
        let mut admission = Admission { server: self, client, admitted: Vec::new(), last_notice: None };
        for request in mem::take(requests) {
            if client.outbox.is_full() {
                admission.flush().await;
                client.outbox.wait_for_space().await;
            }
            match request {
                DecodedRequest::Append(request) => admission.appends(request).await,
                request => {
                    let id = request.awaited();
                    if let Err(why) = admission.request(request).await {
                        client.outbox.send(id.map(|id| Answer::Failed { id, why }));
                    }
                }
            }
        }
        admission.flush().await;
    }

    /// The composed name of a color; `None` if there is no such color.
    async fn name_of(&self, color: Color) -> Result<Option<Arc<str>>, Failure> {
        if let Some(name) = self.access_state.names.borrow().get(&color) {
            return Ok(Some(Arc::clone(name)));
        }
        let record = operations::color(&*self.metadata, color).await.map_err(|error| {
            Failure::NotReady(format!("rights go by the color's name, which only the metadata knows: {error}"))
        })?;
        let name: Option<Arc<str>> = record.map(|record| composed(record.name.as_str()).into());
        name.iter().for_each(|name| self.access_state.names.borrow_mut().insert(color, Arc::clone(name)));
        Ok(name)
    }

    /// Authorizes an action by a color's id. A client that has guessed the id learns neither the color's name nor
    /// whether it exists.
    ///
    /// # Errors
    /// The decision depends on the name, and the metadata is unreachable.
    async fn authorize(&self, caller: &Caller, action: Action, color: Color) -> Result<Authorization, Failure> {
        // A caller without roles must not cause reads of the metadata.
        let name = if caller.roles.is_empty() { Ok(None) } else { self.name_of(color).await };
        let name = match name {
            Err(why) if caller.may_anywhere(action) => return Err(why),
            name => name.unwrap_or_default(),
        };
        let visible_name = name.as_deref().filter(|name| caller.may(Action::Describe, name));
        let is_allowed = caller.may(action, name.as_deref().unwrap_or_default());
        Ok(Authorization { refusal: (!is_allowed).then(|| caller.refusal(action, visible_name)), name })
    }
}

impl Admission<'_> {
    async fn flush(&mut self) {
        self.server.handle(self.client, &mut self.admitted).await;
    }

    async fn wait(&mut self, time: Duration) {
        self.flush().await;
        sleep(time).await;
    }

    /// Admits a request other than an append, or returns the refusal.
    async fn request(&mut self, mut request: DecodedRequest) -> Result<(), Failure> {
        let server = self.server;
        let caller = self.server.caller(self.client);
        let (action, Authorization { name, refusal }) = match Requirement::of(&request) {
            Requirement::Nothing => {
                self.admitted.push(request);
                return Ok(());
            }
            Requirement::Uncounted(action, color) => {
                server.authorize(&caller, action, color).await?.refusal.map_or(Ok(()), Err)?;
                self.admitted.push(request);
                return Ok(());
            }
            Requirement::AnyColor(action, what) => {
                let refusal = (!caller.may_anywhere(action)).then(|| caller.refusal_everywhere(action));
                (what, Authorization { name: None, refusal })
            }
            Requirement::ByName(action, name) => {
                let name = composed(&name.chars().take(MAX_NAME_CHARS).collect::<String>());
                let refusal = (!caller.may(action, &name)).then(|| caller.refusal(action, Some(&name)));
                (action.name(), Authorization { name: Some(name.into()), refusal })
            }
            Requirement::ById(action, color) => (action.name(), server.authorize(&caller, action, color).await?),
        };
        let allowed = match refusal {
            Some(why) => Err(why),
            None => self.wait_for_limit(&caller, name.as_deref(), matches!(request, DecodedRequest::Note { .. })).await,
        };
        let outcome = allowed.as_ref().map_or_else(Refusal::outcome, |()| Outcome::Allowed);
        server.audit(self.client, &caller, action, name.clone(), outcome, detail_of(&request));
        allowed?;
        if let DecodedRequest::Note { note: Note::Resolve { decision, commit, .. }, .. } = &mut request
            && !caller.may(Action::Append, name.as_deref().unwrap_or_default())
        {
            // A reader may forward a decision, but is not trusted on its outcome.
            self.flush().await;
            *commit = server.fetch_decision(*decision).await?;
        }
        self.admitted.push(request);
        Ok(())
    }

    /// Waits until the rate limits admit a request, or refuses it if that takes too long. `must_wait` is for a step of
    /// an operation that has already begun.
    async fn wait_for_limit(&mut self, caller: &Caller, color: Option<&str>, must_wait: bool) -> Result<(), Refusal> {
        loop {
            match self.acquire(caller, color, Cost::REQUEST) {
                RateDecision::Now => return Ok(()),
                RateDecision::After(time, _) => {
                    self.wait(time).await;
                    return Ok(());
                }
                RateDecision::Later(_) if must_wait => self.wait(HORIZON).await,
                RateDecision::Later(subject) => return Err(over_limit(&subject)),
            }
        }
    }

    fn acquire(&self, caller: &Caller, color: Option<&str>, cost: Cost) -> RateDecision {
        // The node is exempt, so that no limit can keep the operator from correcting it.
        if caller.is_node() { RateDecision::Now } else { self.server.access.acquire(&caller.principal, color, cost) }
    }

    /// Admits the allowed appends as the rate limits permit, and refuses the others.
    async fn appends(&mut self, request: Arc<AppendRequest>) {
        for run in request.appends.chunk_by(|a, b| a.color() == b.color()) {
            let color = run[0].color();
            let caller = self.server.caller(self.client);
            // An import chooses its own numbers, so it could replace the records of a color that is being moved.
            let is_import = run.iter().any(|append| append.guard().and_then(Placement::of).is_some());
            let action = if is_import { Action::Manage } else { Action::Append };
            let Ok(Authorization { name, refusal }) = self.server.authorize(&caller, action, color).await else {
                self.client.outbox.send(refusals(&request, run, AppendRefusal::NotReady));
                continue;
            };
            let requester = self.client.auth.requester(&caller);
            let audit_key =
                AuditKey { requester, action: Action::Append.name(), color: name, outcome: Outcome::Allowed };
            let Some(refusal) = refusal else {
                self.admit_at_rate(&request, run, &caller, &audit_key).await;
                continue;
            };
            let refused = AuditKey { outcome: refusal.outcome(), ..audit_key };
            self.server.access.audit.count(refused, run.len() as u64, cost_of(run), None);
            self.client.outbox.send([AppendNotice { color, why: refusal.to_string() }.to_answer()]);
            self.client.outbox.send(refusals(&request, run, AppendRefusal::NoSuchColor));
        }
    }

    /// Admits appends to one color as fast as the rate limits allow.
    async fn admit_at_rate(
        &mut self,
        request: &Arc<AppendRequest>,
        run: &[Arc<Append>],
        caller: &Caller,
        audit_key: &AuditKey,
    ) {
        let mut passed = 0;
        let mut at = 0;
        while let Some(append) = run.get(at) {
            let (time, subject, is_charged) =
                match self.acquire(caller, audit_key.color.as_deref(), cost_of(&run[at..=at])) {
                    RateDecision::Now => {
                        at += 1;
                        continue;
                    }
                    RateDecision::After(time, subject) => (time, subject, true),
                    RateDecision::Later(subject) => (HORIZON, subject, false),
                };
            self.admit(request, &run[passed..at], audit_key);
            let color = append.color();
            if self.last_notice.is_none_or(|(last, at)| last != color || at.elapsed() >= NOTICE_EVERY) {
                self.last_notice = Some((color, Instant::now()));
                self.client.outbox.send([AppendNotice { color, why: over_limit(&subject).to_string() }.to_answer()]);
                let detail = Some(format!("delayed for {subject}"));
                self.server.audit(
                    self.client,
                    caller,
                    audit_key.action,
                    audit_key.color.clone(),
                    Outcome::OverLimit,
                    detail,
                );
            }
            self.wait(time).await;
            passed = at;
            at += usize::from(is_charged);
        }
        self.admit(request, &run[passed..], audit_key);
    }

    fn admit(&mut self, request: &Arc<AppendRequest>, appends: &[Arc<Append>], audit_key: &AuditKey) {
        if appends.is_empty() {
            return;
        }
        self.server.access.audit.count(audit_key.clone(), appends.len() as u64, cost_of(appends), None);
        let AppendRequest { shard, session, low, ref members, .. } = **request;
        self.admitted.push(DecodedRequest::Append(if appends.len() == request.appends.len() {
            Arc::clone(request)
        } else {
            Arc::new(AppendRequest { shard, session, low, members: members.clone(), appends: appends.to_vec() })
        }));
    }
}
