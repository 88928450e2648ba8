//! A client's requests, handled where they arrive: by the engine, by the catalog, or from this process's memory.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use flexlog_protocol::access::AccessRequest;
use flexlog_protocol::api::{
    Answer, AppendRequest, DeleteColor, Failure, PayloadFilter, Request, StagedQuery, StatsQuery,
};
use flexlog_protocol::limits::MAX_AUX_BYTES;
use flexlog_protocol::transfer::{Locate, Operation, ShardRequest};
use flexlog_protocol::{Color, SeqNum};
use flexlog_replica::ConnId;
use tokio::sync::Semaphore;
use tokio::task::spawn_local;

use super::Server;
use super::access::{Origin, Visitor};
use super::catalog::NotServed;
use super::outbox::Outbox;
use super::position::PositionHolder;

/// Requests of one client that wait for the metadata at once.
const MAX_LOOKUPS: usize = 64;

/// One connected client.
pub(super) struct Client {
    pub(super) conn: ConnId,
    pub(super) outbox: Outbox,
    pub(super) visitor: Visitor,
    lookups: Arc<Semaphore>,
    /// Whether it has sent pings alone; `None` before its first request.
    only_pings: Cell<Option<bool>>,
}

impl Client {
    pub(super) fn new(conn: ConnId, origin: Origin) -> Self {
        let lookups = Arc::new(Semaphore::new(MAX_LOOKUPS));
        Self { conn, outbox: Outbox::default(), visitor: Visitor::new(origin), lookups, only_pings: Cell::new(None) }
    }

    /// Standbys send their heartbeats as clients do, and nothing else.
    pub(super) fn is_standby(&self) -> bool {
        self.only_pings.get() == Some(true)
    }
}

impl Server {
    /// Handles the requests of one read, in their order.
    pub(super) async fn handle(self: &Rc<Self>, client: &Rc<Client>, requests: &mut Vec<Request>) {
        let outbox = &client.outbox;
        for request in requests.drain(..) {
            outbox.asked(&request);
            let is_ping = matches!(request, Request::Ping { .. });
            client.only_pings.set(Some(is_ping && client.only_pings.get() != Some(false)));
            if outbox.is_full() {
                self.run();
                outbox.room().await;
            }
            match request {
                Request::Append(request) if request.appends.iter().any(|append| !self.knows(append.color())) => {
                    self.run();
                    self.append_checked(client, &request).await;
                }
                request @ (Request::Lookup { .. }
                | Request::Colors { .. }
                | Request::Status { .. }
                | Request::Aux {
                    number: DeleteColor::NUMBER | Locate::NUMBER | Operation::NUMBER, ..
                }) => {
                    self.run();
                    // The semaphore is never closed.
                    let Ok(permit) = Arc::clone(&client.lookups).acquire_owned().await else { return };
                    let (server, client) = (Rc::clone(self), Rc::clone(client));
                    // The metadata may be away, which must not delay the requests behind this one.
                    spawn_local(async move {
                        client.outbox.send(server.ask_metadata_for(&client, request).await);
                        drop(permit);
                    });
                }
                request @ Request::Aux { .. } if AccessRequest::of(&request).is_some() => {
                    self.run();
                    self.command(client, &request).await;
                }
                request @ Request::Aux { id, number: ShardRequest::NUMBER, .. } => {
                    self.run();
                    match self.check_prepared().await {
                        Ok(()) => self.engine.borrow_mut().request(client.conn, request),
                        Err(why) => outbox.send([Answer::Failed { id, why }]),
                    }
                }
                Request::Ping { id } => {
                    let holder = self.holder.as_ref().is_some_and(PositionHolder::asserts_hold);
                    outbox.send([Answer::Pong { id, holder }]);
                }
                request => {
                    if let Some((id, color)) = request.awaited().zip(request.color())
                        && !self.knows(color)
                    {
                        self.run();
                        if let Err(why) = self.check_color(color).await {
                            outbox.send([Answer::Failed { id, why: why.failure(color) }]);
                            continue;
                        }
                    }
                    self.dispatch(client, request);
                }
            }
        }
        self.run();
    }

    /// Answers a request that needs the metadata.
    pub(super) async fn ask_metadata(self: &Rc<Self>, request: Request) -> Option<Answer> {
        let id = request.awaited()?;
        let answer = match request {
            Request::Lookup { name, create, retention, .. } => {
                let record = match self.catalog.lookup(&name, create).await {
                    Ok(record) if !retention.is_nothing() => self.set_retention(record.color, retention).await,
                    found => found,
                };
                record.map(|record| Answer::Color { id, info: self.catalog.info(record) })
            }
            Request::Colors { after, .. } => {
                self.catalog.page(after.as_deref()).await.map(|colors| Answer::Colors { id, colors })
            }
            Request::Status { .. } => Ok(Answer::Status { id, status: Box::new(self.status().await) }),
            Request::Aux { color, number: Locate::NUMBER, .. } => {
                self.locate(color).await.map(|info| Answer::Color { id, info })
            }
            Request::Aux { color: Color(0), number: Operation::NUMBER, set: Some(json), .. } => {
                self.operate(&json).await.map(|reply| Answer::Aux { id, value: Some(reply) })
            }
            _ => match DeleteColor::of(&request) {
                Some(DeleteColor { color }) => {
                    self.delete_color(color).await.map(|()| Answer::Noted { id, commit: true })
                }
                None => Ok(Answer::Aux { id, value: None }),
            },
        };
        Some(answer.unwrap_or_else(|why| Answer::Failed { id, why }))
    }

    /// Answers a request from this process's memory, or passes it to the engine.
    fn dispatch(&self, client: &Client, mut request: Request) {
        if self.access.is_on() {
            let Some(checked) = self.check_session(client, request) else { return };
            request = checked;
        }
        let mut engine = self.engine.borrow_mut();
        let answer = match request {
            // Over the wire it does not come this far.
            Request::Aux { id, set: Some(value), .. } if value.len() > MAX_AUX_BYTES => {
                let why = Failure::Unsupported(format!("more than {MAX_AUX_BYTES} bytes beside a record"));
                Answer::Failed { id, why }
            }
            request @ Request::Aux { id: 0, number: StagedQuery::NUMBER, .. } => {
                return engine.request(client.conn, request);
            }
            request @ Request::Aux { number: StatsQuery::NUMBER, .. } => return engine.request(client.conn, request),
            Request::Aux { id, color, number: SeqNum::MAX, set: None } if engine.has_members() => {
                Answer::Aux { id, value: engine.spent_tags(color).map(|spent| spent.to_bytes()) }
            }
            Request::Aux { id, color, number, set } if engine.has_members() && number != PayloadFilter::NUMBER => {
                let trimmed = engine.trim_point(color);
                Answer::Aux { id, value: self.auxiliary.borrow_mut().ask(color, number, set, trimmed) }
            }
            Request::Since { id, color, unix_secs } if engine.has_members() => {
                Answer::Since { id, number: self.retention.enforcer().since(&engine, color, unix_secs) }
            }
            request => return engine.request(client.conn, request),
        };
        client.outbox.send([answer]);
    }

    /// Refuses the appends to colors that are not served here, and passes on the others.
    async fn append_checked(&self, client: &Client, request: &AppendRequest) {
        let colors: BTreeSet<Color> = request.appends.iter().map(|append| append.color()).collect();
        let mut refused = BTreeMap::new();
        for color in colors {
            refused.extend(self.check_color(color).await.err().map(|why| (color, why.refusal())));
        }
        let (mut appends, mut answers) = (Vec::new(), Vec::new());
        for append in &request.appends {
            let token = append.token();
            match refused.get(&append.color()) {
                Some(&why) => {
                    answers.extend(request.members.iter().map(|&member| Answer::AppendRefused { token, member, why }));
                }
                None => appends.push(Arc::clone(append)),
            }
        }
        client.outbox.send(answers);
        self.dispatch(client, Request::Append(Arc::new(AppendRequest { appends, ..request.clone() })));
    }

    /// Whether a color is served here, as far as is known without the metadata, which may be away. A replica hears only of
    /// colors that were checked.
    fn knows(&self, color: Color) -> bool {
        self.catalog.knows(color) || self.engine.borrow().knows(color) && !self.catalog.is_deleted(color)
    }

    async fn check_color(&self, color: Color) -> Result<(), NotServed> {
        if self.knows(color) { Ok(()) } else { self.catalog.check(color).await }
    }
}
