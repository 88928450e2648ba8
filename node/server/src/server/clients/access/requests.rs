//! Checks roles and rate limits for each client request while rights are on.
//!
//! A request that must wait for a rate limit goes to `delayed.rs`, and the connection is read on.

use std::borrow::Cow;
use std::mem;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use flexlog_admin::control::{Control, Right};
use flexlog_protocol::access::AppendNotice;
use flexlog_protocol::api::{Answer, AppendRefusal, AppendRequest, Failure, Request};
use flexlog_protocol::transfer::Placement;
use flexlog_protocol::{Append, Color, Note, Record};
use flexlog_tree_config::access::composed;

use super::delayed::{Authorized, Queue};
use super::sessions::refusals;
use super::{Decisions, RequestFilter, Rights, Viewer};
use crate::access::audit::{AuditKey, Outcome};
use crate::access::buckets::{Cost, Demand, Kind};
use crate::access::caller::{Action, Caller};
use crate::access::lanes::Verdict;
use crate::access::refusal::Refusal;
use crate::access::requirement::Requirement;
use crate::server::clients::metadata::metadata_request;
use crate::server::clients::requests::{Client, Dispatcher};

/// The most characters of a requested name that go into the audit log and into messages.
const MAX_NAME_CHARS: usize = 257;

/// The state of checking the requests from one read of a connection.
struct Admission<'a> {
    rights: &'a Rc<Rights>,
    dispatcher: &'a Dispatcher,
    decisions: &'a Decisions,
    client: &'a Rc<Client>,
    /// Requests that are allowed but not handled yet.
    admitted: Vec<Request>,
    queue: &'a mut Queue,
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

fn with_appends(request: &AppendRequest, appends: Vec<Arc<Append>>) -> Request {
    let AppendRequest { shard, session, low, ref members, .. } = *request;
    Request::Append(Arc::new(AppendRequest { shard, session, low, members: members.clone(), appends }))
}

/// The appends that `keep` accepts, which sees each once and in order. Allocates only if it rejects one.
fn filtered(appends: &[Arc<Append>], mut keep: impl FnMut(&Arc<Append>) -> bool) -> Cow<'_, [Arc<Append>]> {
    let Some(rejected) = appends.iter().position(|append| !keep(append)) else { return Cow::Borrowed(appends) };
    let later = appends[rejected + 1..].iter().filter(|append| keep(append));
    appends[..rejected].iter().chain(later).cloned().collect()
}

/// Copies an append, so that it does not keep its whole frame in memory while it waits.
fn detached(append: &Arc<Append>) -> Arc<Append> {
    let records = append.records().iter().map(Record::detached).collect();
    let copy = Append::guarded(append.token(), append.color(), append.guard().cloned(), records);
    copy.map_or_else(|_| Arc::clone(append), Arc::new)
}

/// The detail of a request for the audit log.
fn detail_of(request: &Request, operation: Option<&Result<Control, Failure>>) -> Option<String> {
    if let Some(Ok(control)) = operation {
        return control.audit_detail();
    }
    match request {
        Request::Trim { upto, .. } | Request::Note { note: Note::TrimTag { upto, .. }, .. } => {
            Some(format!("up to {upto}"))
        }
        Request::Remove { ranges, .. } => {
            Some(format!("removed {} ranges from {}", ranges.len(), ranges.first()?.start))
        }
        Request::ReleaseTags { upto, .. } => Some(format!("released up to {upto}")),
        Request::Subscribe { from, .. } => Some(format!("subscribed from {from}")),
        Request::Lookup { retention, .. } if !retention.is_nothing() => Some("retention".to_owned()),
        Request::CreateColor { color, .. } if !color.retention.is_unlimited() => Some("retention".to_owned()),
        _ => None,
    }
}

impl RequestFilter {
    /// Like [`Dispatcher::handle`], but handles only the allowed requests and refuses the others.
    pub(in crate::server) async fn handle_checked(self: &Rc<Self>, client: &Rc<Client>, requests: &mut Vec<Request>) {
        let mut queue = client.auth.delayed.queue.lock().await;
        let mut admission = self.admission(client, &mut queue);
        for request in mem::take(requests) {
            if client.outbox.is_full() {
                admission.flush().await;
                client.outbox.wait_for_space().await;
            }
            match request {
                Request::Append(request) => admission.appends(request).await,
                request => {
                    let id = request.awaited();
                    if let Err(why) = admission.request(request).await {
                        client.outbox.send(id.map(|id| Answer::failed(id, why)));
                    }
                }
            }
        }
        admission.flush().await;
        if !queue.lanes.is_empty() {
            drop(queue);
            self.schedule_delayed(client).await;
        }
    }

    fn admission<'a>(&'a self, client: &'a Rc<Client>, queue: &'a mut Queue) -> Admission<'a> {
        let Self { rights, dispatcher, decisions, .. } = self;
        Admission { rights, dispatcher, decisions, client, admitted: Vec::new(), queue }
    }

    /// Handles the requests whose wait is over. Returns when to call again, if any still waits.
    pub(super) async fn release(&self, client: &Rc<Client>, queue: &mut Queue) -> Option<Duration> {
        let mut verdicts = Vec::new();
        let next = queue.lanes.poll(&mut self.rights.access.buckets(), self.rights.access.now(), &mut verdicts);
        let mut admission = self.admission(client, queue);
        for verdict in verdicts {
            let (Verdict::Admitted(authorized) | Verdict::Refused(authorized, _)) = &verdict;
            if let Request::Subscribe { id, .. } = authorized.request {
                admission.queue.subscriptions.remove(&id);
            }
            let id = authorized.request.awaited();
            let admitted = match verdict {
                Verdict::Admitted(authorized) => admission.admit(authorized).await,
                Verdict::Refused(authorized, delay) => Err(admission.refuse(authorized, delay.refusal())),
            };
            if let Err(why) = admitted {
                client.outbox.send(id.map(|id| Answer::failed(id, why)));
            }
        }
        admission.flush().await;
        next
    }
}

/// Authorizes an action by a color's id. A client that has guessed the id learns neither the color's name nor
/// whether it exists.
///
/// # Errors
/// The decision depends on the name, and the metadata is unreachable.
async fn authorize(rights: &Rights, caller: &Caller, action: Action, color: Color) -> Result<Authorization, Failure> {
    // A caller without roles must not cause reads of the metadata.
    let name = if caller.roles.is_empty() { Ok(None) } else { rights.name_of(color).await };
    let name = match name {
        Err(why) if caller.may_anywhere(action) => return Err(why),
        name => name.unwrap_or_default(),
    };
    if rights.allows(caller, action, name.as_deref().unwrap_or_default(), Some(color)).await? {
        return Ok(Authorization { name, refusal: None });
    }
    let visible_name = name.as_deref().filter(|name| caller.may(Action::Describe, name));
    Ok(Authorization { refusal: Some(caller.refusal(action, visible_name)), name })
}

impl Admission<'_> {
    async fn flush(&mut self) {
        self.dispatcher.handle(self.client, &mut self.admitted).await;
    }

    /// Charges a request and returns true if it need not wait.
    fn try_pass(&self, caller: &Caller, demand: &Demand) -> bool {
        let access = &self.rights.access;
        // The node is exempt, so that no limit can keep the operator from correcting it.
        caller.is_node() || self.queue.lanes.try_pass(&mut access.buckets(), access.now(), demand)
    }

    fn delay(&mut self, demand: &Demand, authorized: Authorized) {
        if let Request::Subscribe { id, .. } = authorized.request {
            self.queue.subscriptions.insert(id, demand.color.clone());
        }
        let access = &self.rights.access;
        self.queue.lanes.push(&mut access.buckets(), access.now(), demand, authorized);
    }

    /// Admits a request free of charge, but after the waiting requests of its color.
    fn accompany(&mut self, caller: &Caller, color: Option<Arc<str>>, request: Request) {
        let demand = Demand { principal: Arc::clone(&caller.principal), color, cost: Cost::NOTHING, kind: Kind::Write };
        if self.try_pass(caller, &demand) {
            self.admitted.push(request);
        } else {
            self.delay(&demand, Authorized::new(request, None));
        }
    }

    /// Admits or queues a request other than an append, or returns the refusal.
    async fn request(&mut self, request: Request) -> Result<(), Failure> {
        let rights = self.rights;
        let caller = self.rights.caller(self.client);
        let operation = match &request {
            Request::Operation { json, .. } => Some(Box::new(Control::decode(json))),
            _ => None,
        };
        let (requirement, audit_name) = match operation.as_deref() {
            Some(Ok(control)) => match control.access() {
                (Right::AnyRole, name) => (Requirement::AnyColor(Action::Describe, name), Some(name)),
                (Right::Admin, name) => (Requirement::ByName(Action::Manage, ""), Some(name)),
            },
            Some(Err(_)) | None => (Requirement::of(&request), None),
        };
        let (action, Authorization { name, refusal }) = match requirement {
            Requirement::Nothing => {
                if let Request::Credit { id, .. } | Request::Unsubscribe { id } = request
                    && let Some(name) = self.queue.subscriptions.get(&id).cloned()
                {
                    self.accompany(&caller, name, request);
                } else {
                    self.admitted.push(request);
                }
                return Ok(());
            }
            Requirement::Uncounted(action, color) => {
                let Authorization { name, refusal } = authorize(rights, &caller, action, color).await?;
                refusal.map_or(Ok(()), Err)?;
                match request {
                    Request::Quota { .. } => self.admitted.push(request),
                    _ => self.accompany(&caller, name, request),
                }
                return Ok(());
            }
            Requirement::AnyColor(action, what) => {
                let refusal = (!caller.may_anywhere(action)).then(|| caller.refusal_everywhere(action));
                (what, Authorization { name: None, refusal })
            }
            Requirement::ByName(action, name) => {
                let name = composed(&name.chars().take(MAX_NAME_CHARS).collect::<String>());
                let is_allowed = rights.allows(&caller, action, &name, None).await?;
                let refusal = (!is_allowed).then(|| caller.refusal(action, Some(&name)));
                (audit_name.unwrap_or(action.name()), Authorization { name: Some(name.into()), refusal })
            }
            Requirement::ById(action, color) => (action.name(), authorize(rights, &caller, action, color).await?),
        };
        let demand = Demand::of_request(Arc::clone(&caller.principal), name.clone(), &request);
        let requester = self.client.auth.requester(&caller);
        let audit_key = AuditKey { requester, action, color: name, outcome: Outcome::Allowed };
        let authorized = Authorized { request, audit_key: Some(audit_key), operation };
        if let Some(refusal) = refusal {
            return Err(self.refuse(authorized, refusal));
        }
        if self.try_pass(&caller, &demand) {
            return self.admit(authorized).await;
        }
        self.delay(&demand, authorized);
        Ok(())
    }

    /// Audits a refusal.
    fn refuse(&self, Authorized { request, audit_key, operation }: Authorized, refusal: Refusal) -> Failure {
        if let Some(audit_key) = audit_key {
            let audit_key = AuditKey { outcome: Outcome::of(&refusal), ..audit_key };
            self.rights.access.audit.count(audit_key, 1, Cost::NOTHING, detail_of(&request, operation.as_deref()));
        }
        refusal.into()
    }

    /// Audits and admits a request that has passed the rate limits.
    async fn admit(&mut self, Authorized { mut request, audit_key, operation }: Authorized) -> Result<(), Failure> {
        let Some(audit_key) = audit_key else { return self.pass_on(request).await };
        let caller = self.rights.caller(self.client);
        if let Request::Append(request) = &request {
            self.admit_appends(request, &request.appends, &caller, &audit_key);
            return Ok(());
        }
        let name = audit_key.color.clone();
        self.rights.access.audit.count(audit_key, 1, Cost::NOTHING, detail_of(&request, operation.as_deref()));
        if let (&Request::Operation { id, .. }, Some(decoded)) = (&request, operation) {
            self.flush().await;
            self.client.on_request(&request);
            self.dispatcher.operate(self.client, id, *decoded, Some(Viewer::new(self.rights, self.client))).await;
            return Ok(());
        }
        if let Request::Note { note: Note::Resolve { decision, commit, .. }, .. } = &mut request
            && !(caller.is_node() || *commit && caller.may(Action::Append, name.as_deref().unwrap_or_default()))
        {
            // A false abort would remove another principal's records. A false commit adds only what an appender may.
            self.flush().await;
            *commit = self.decisions.fetch(*decision).await?;
        }
        self.pass_on(request).await
    }

    /// Queues a request for the dispatcher. One for the metadata goes at once, with the filter of its reply.
    async fn pass_on(&mut self, mut request: Request) -> Result<(), Failure> {
        let metadata_request!(id) = request else {
            self.admitted.push(request);
            return Ok(());
        };
        self.flush().await;
        let mut viewer = Viewer::new(self.rights, self.client);
        viewer.authorize_creation(&mut request).await?;
        self.client.on_request(&request);
        self.dispatcher.ask_metadata(self.client, id, request, Some(viewer)).await;
        Ok(())
    }

    /// Admits the allowed appends as the rate limits permit, and refuses the others.
    async fn appends(&mut self, request: Arc<AppendRequest>) {
        for run in request.appends.chunk_by(|a, b| a.color() == b.color()) {
            let color = run[0].color();
            let caller = self.rights.caller(self.client);
            // An import chooses its own numbers, so it could replace the records of a color that is being moved.
            let is_import = run.iter().any(|append| append.guard().and_then(Placement::of).is_some());
            let action = if is_import { Action::Manage } else { Action::Append };
            let Ok(Authorization { name, refusal }) = authorize(self.rights, &caller, action, color).await else {
                self.client.outbox.send(refusals(&request, run, AppendRefusal::NotReady));
                continue;
            };
            let requester = self.client.auth.requester(&caller);
            let audit_key =
                AuditKey { requester, action: Action::Append.name(), color: name, outcome: Outcome::Allowed };
            let Some(refusal) = refusal else {
                self.rights.prepare_tags(run).await;
                self.admit_at_rate(&request, run, &caller, &audit_key);
                continue;
            };
            let refused = AuditKey { outcome: Outcome::of(&refusal), ..audit_key };
            self.rights.access.audit.count(refused, run.len() as u64, cost_of(run), None);
            self.client.outbox.send([Answer::AppendNotice(AppendNotice { color, why: refusal.to_string() })]);
            self.client.outbox.send(refusals(&request, run, AppendRefusal::NoSuchColor));
        }
    }

    /// Admits the appends to one color that rate limits allow now, and queues the others.
    fn admit_at_rate(
        &mut self,
        request: &Arc<AppendRequest>,
        run: &[Arc<Append>],
        caller: &Caller,
        audit_key: &AuditKey,
    ) {
        let passed = filtered(run, |append| {
            let demand = Demand::of_append(Arc::clone(&caller.principal), audit_key.color.clone(), append);
            let has_passed = self.try_pass(caller, &demand);
            if !has_passed && !self.queue.is_probe(request, append) {
                let request = with_appends(request, vec![detached(append)]);
                self.delay(&demand, Authorized::new(request, Some(audit_key.clone())));
            }
            has_passed
        });
        self.admit_appends(request, &passed, caller, audit_key);
    }

    /// Admits appends that have passed the rate limits, except those that exceed the caller's share of tag slots.
    fn admit_appends(
        &mut self,
        request: &Arc<AppendRequest>,
        appends: &[Arc<Append>],
        caller: &Caller,
        audit_key: &AuditKey,
    ) {
        let audit = &self.rights.access.audit;
        let mut refused = Vec::new();
        let appends = filtered(appends, |append| {
            let fits = self.rights.admit_tags(caller, append);
            if !fits {
                refused.push(Arc::clone(append));
            }
            fits
        });
        if !refused.is_empty() {
            let audit_key = AuditKey { outcome: Outcome::OverLimit, ..audit_key.clone() };
            let detail = Some("its share of the shard's tags is used up".to_owned());
            audit.count(audit_key, refused.len() as u64, cost_of(&refused), detail);
            self.client.outbox.send(refusals(request, &refused, AppendRefusal::TagsFull));
        }
        if !appends.is_empty() {
            audit.count(audit_key.clone(), appends.len() as u64, cost_of(&appends), None);
            self.admitted.push(if appends.len() == request.appends.len() {
                Request::Append(Arc::clone(request))
            } else {
                with_appends(request, appends.into_owned())
            });
        }
    }
}
