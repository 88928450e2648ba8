//! Roles and limits, for each request of a client while rights are on.
//!
//! A request that has to wait for a limit holds up its connection, and nothing more is read from that. So a session's appends keep
//! their order, no queue grows, and the client slows itself alone.

use std::mem;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use flexlog_protocol::access::{AccessRequest, AppendNotice};
use flexlog_protocol::api::{Answer, AppendRefusal, AppendRequest, Failure, Request};
use flexlog_protocol::transfer::Placement;
use flexlog_protocol::{Append, Color, Note};
use flexlog_tree_config::access::composed;
use flexlog_tree_config::operations;
use tokio::time::{Instant, sleep};

use super::outcome_of;
use crate::access::audit::{Deed, Outcome};
use crate::access::buckets::{Cost, HORIZON, Turn, over_limit};
use crate::access::caller::{Action, Caller, Need};
use crate::server::Server;
use crate::server::requests::Client;

/// How often a client is told why its appends wait.
const NOTICE_EVERY: Duration = Duration::from_secs(1);
/// The most characters of a name that was asked for that go into the audit log and into messages.
const MAX_NAME_CHARS: usize = 257;

/// The requests of one read on their way through the gate.
struct Passage<'a> {
    server: &'a Rc<Server>,
    client: &'a Rc<Client>,
    /// Allowed, and not handled yet.
    passed: Vec<Request>,
    /// The color whose appends were last said to wait, and when.
    noticed: Option<(Color, Instant)>,
}

/// Whether an action is allowed on a color, and the color's name where it has one.
struct Verdict {
    name: Option<Arc<str>>,
    refusal: Option<Failure>,
}

fn cost_of(appends: &[Arc<Append>]) -> Cost {
    let (records, bytes) = (appends.iter().map(|it| u64::from(it.count())), appends.iter().map(|it| it.encoded_len()));
    Cost { records: records.sum(), bytes: bytes.sum::<usize>() as u64 }
}

/// What the audit log says of a request beside its action.
fn detail_of(request: &Request) -> Option<String> {
    match request {
        Request::Trim { upto, .. } | Request::Note { note: Note::TrimTag { upto, .. }, .. } => {
            Some(format!("up to {upto}"))
        }
        Request::Subscribe { from, .. } => Some(format!("subscribed from {from}")),
        Request::Lookup { retention, .. } if !retention.is_nothing() => Some("retention".to_owned()),
        _ => None,
    }
}

impl Server {
    /// As [`Server::handle`], for the requests that are allowed. The others are refused.
    pub(in crate::server) async fn handle_checked(self: &Rc<Self>, client: &Rc<Client>, requests: &mut Vec<Request>) {
        let mut passage = Passage { server: self, client, passed: Vec::new(), noticed: None };
        for request in mem::take(requests) {
            if client.outbox.is_full() {
                passage.flush().await;
                client.outbox.room().await;
            }
            match request {
                Request::Append(request) => passage.appends(request).await,
                // Commands are checked where they are carried out.
                request if AccessRequest::of(&request).is_some() => passage.passed.push(request),
                request => {
                    let id = request.awaited();
                    if let Err(why) = passage.request(request).await {
                        client.outbox.send(id.map(|id| Answer::Failed { id, why }));
                    }
                }
            }
        }
        passage.flush().await;
    }

    /// The name of a color, in its composed form; `None` where there is no such color.
    async fn name_of(&self, color: Color) -> Result<Option<Arc<str>>, Failure> {
        if let Some(name) = self.gate.names.borrow().get(&color) {
            return Ok(Some(Arc::clone(name)));
        }
        let record = operations::color(&*self.metadata, color).await.map_err(|error| {
            Failure::NotReady(format!("rights go by the color's name, which only the metadata knows: {error}"))
        })?;
        let name: Option<Arc<str>> = record.map(|record| composed(record.name.as_str()).into());
        name.iter().for_each(|name| self.gate.names.borrow_mut().insert(color, Arc::clone(name)));
        Ok(name)
    }

    /// Judges by a color's id, which a client may have guessed: it learns neither the name nor whether there is such a color.
    async fn verdict(&self, caller: &Caller, action: Action, color: Color) -> Verdict {
        // A stranger does not get the metadata asked.
        let name = if caller.roles.is_empty() { Ok(None) } else { self.name_of(color).await };
        match name {
            Err(why) if caller.may_anywhere(action) => Verdict { name: None, refusal: Some(why) },
            name => {
                let name = name.unwrap_or_default();
                let known = name.as_deref().filter(|name| caller.may(Action::Look, name));
                let is_allowed = caller.may(action, name.as_deref().unwrap_or_default());
                Verdict { refusal: (!is_allowed).then(|| caller.refusal(action, known)), name }
            }
        }
    }
}

impl Passage<'_> {
    async fn flush(&mut self) {
        self.server.handle(self.client, &mut self.passed).await;
    }

    async fn wait(&mut self, time: Duration) {
        self.flush().await;
        sleep(time).await;
    }

    /// Lets a request other than an append pass, or says why not.
    async fn request(&mut self, mut request: Request) -> Result<(), Failure> {
        let (server, caller) = (self.server, self.server.caller(self.client));
        let (action, Verdict { name, refusal }) = match Need::of(&request) {
            Need::Nothing => {
                self.passed.push(request);
                return Ok(());
            }
            Need::Behind(action, color) => {
                server.verdict(&caller, action, color).await.refusal.map_or(Ok(()), Err)?;
                self.passed.push(request);
                return Ok(());
            }
            Need::Anywhere(action, what) => {
                let refusal = (!caller.may_anywhere(action)).then(|| caller.refusal_everywhere(action));
                (what, Verdict { name: None, refusal })
            }
            Need::Named(action, name) => {
                let name = composed(&name.chars().take(MAX_NAME_CHARS).collect::<String>());
                let refusal = (!caller.may(action, &name)).then(|| caller.refusal(action, Some(&name)));
                (action.name(), Verdict { name: Some(name.into()), refusal })
            }
            Need::On(action, color) => (action.name(), server.verdict(&caller, action, color).await),
        };
        let allowed = match refusal {
            Some(why) => Err(why),
            None => self.take_turn(&caller, name.as_deref(), matches!(request, Request::Note { .. })).await,
        };
        if let Some(outcome) = allowed.as_ref().map_or_else(outcome_of, |()| Some(Outcome::Allowed)) {
            server.audit(self.client, &caller, action, name.clone(), outcome, detail_of(&request));
        }
        allowed?;
        if let Request::Note { note: Note::Resolve { decision, commit, .. }, .. } = &mut request
            && !caller.may(Action::Append, name.as_deref().unwrap_or_default())
        {
            // A reader passes a decision on, and is not believed what it is.
            self.flush().await;
            *commit = server.decided(*decision).await?;
        }
        self.passed.push(request);
        Ok(())
    }

    /// Waits for the turn of a request, or refuses it where that is far off. One that `must_wait` is a step of something begun.
    async fn take_turn(&mut self, caller: &Caller, color: Option<&str>, must_wait: bool) -> Result<(), Failure> {
        loop {
            match self.turn(caller, color, Cost::REQUEST) {
                Turn::Now => return Ok(()),
                Turn::After(time, _) => {
                    self.wait(time).await;
                    return Ok(());
                }
                Turn::Later(_) if must_wait => self.wait(HORIZON).await,
                Turn::Later(subject) => return Err(Failure::Metadata(over_limit(&subject))),
            }
        }
    }

    fn turn(&self, caller: &Caller, color: Option<&str>, cost: Cost) -> Turn {
        // No limit keeps the operator from repairing one.
        if caller.is_node() { Turn::Now } else { self.server.access.turn(&caller.principal, color, cost) }
    }

    /// Lets the appends pass that are allowed, each in its turn, and refuses the others.
    async fn appends(&mut self, request: Arc<AppendRequest>) {
        for run in request.appends.chunk_by(|a, b| a.color() == b.color()) {
            let (color, caller) = (run[0].color(), self.server.caller(self.client));
            // An import chooses its numbers, so it could replace the records of a color that is being moved.
            let is_import = run.iter().any(|append| append.guard().and_then(Placement::of).is_some());
            let action = if is_import { Action::Manage } else { Action::Append };
            let Verdict { name, refusal } = self.server.verdict(&caller, action, color).await;
            let who = self.client.visitor.who(&caller);
            let deed = Deed { who, action: Action::Append.name(), color: name, outcome: Outcome::Allowed };
            let Some(why) = refusal else {
                self.pace(&request, run, &caller, &deed).await;
                continue;
            };
            let mut refusal = AppendRefusal::NotReady;
            if let Some(outcome) = outcome_of(&why) {
                refusal = AppendRefusal::NoSuchColor;
                self.server.access.audit.count(Deed { outcome, ..deed }, run.len() as u64, cost_of(run), None);
                self.client.outbox.send([AppendNotice { color, why: why.to_string() }.to_answer()]);
            }
            self.client.outbox.send(super::sessions::refusals(&request, run, refusal));
        }
    }

    /// Lets appends to one color pass as fast as the limits allow.
    async fn pace(&mut self, request: &Arc<AppendRequest>, run: &[Arc<Append>], caller: &Caller, deed: &Deed) {
        let (mut passed, mut at) = (0, 0);
        while let Some(append) = run.get(at) {
            let (time, subject, is_taken) = match self.turn(caller, deed.color.as_deref(), cost_of(&run[at..=at])) {
                Turn::Now => {
                    at += 1;
                    continue;
                }
                Turn::After(time, subject) => (time, subject, true),
                Turn::Later(subject) => (HORIZON, subject, false),
            };
            self.pass(request, &run[passed..at], deed);
            let color = append.color();
            if self.noticed.is_none_or(|(last, at)| last != color || at.elapsed() >= NOTICE_EVERY) {
                self.noticed = Some((color, Instant::now()));
                self.client.outbox.send([AppendNotice { color, why: over_limit(&subject) }.to_answer()]);
                let detail = Some(format!("delayed for {subject}"));
                self.server.audit(self.client, caller, deed.action, deed.color.clone(), Outcome::OverLimit, detail);
            }
            self.wait(time).await;
            (passed, at) = (at, at + usize::from(is_taken));
        }
        self.pass(request, &run[passed..], deed);
    }

    fn pass(&mut self, request: &Arc<AppendRequest>, appends: &[Arc<Append>], deed: &Deed) {
        if appends.is_empty() {
            return;
        }
        self.server.access.audit.count(deed.clone(), appends.len() as u64, cost_of(appends), None);
        let AppendRequest { shard, session, low, ref members, .. } = **request;
        self.passed.push(Request::Append(if appends.len() == request.appends.len() {
            Arc::clone(request)
        } else {
            Arc::new(AppendRequest { shard, session, low, members: members.clone(), appends: appends.to_vec() })
        }));
    }
}
