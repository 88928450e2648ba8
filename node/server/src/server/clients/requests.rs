//! Routes a client's requests: to the engine, to the metadata, or to this process's memory.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use flexlog_admin::control::Control;
use flexlog_protocol::Color;
use flexlog_protocol::api::{Answer, AppendRefusal, AppendRequest, ColorInfo, Failure, Request, RequestId, Retention};
use flexlog_protocol::labels::LabelRequest;
use flexlog_protocol::limits::MAX_AUX_BYTES;
use flexlog_replica::ConnId;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::spawn_local;

use super::access::{ClientAuth, Origin, Rights, Viewer};
use super::fence::{ConnectionFences, Fence};
use super::metadata::{MetadataHandler, metadata_request};
use super::outbox::Outbox;
use crate::auxiliary::Auxiliary;
use crate::server::colors::catalog::{Catalog, NotServed};
use crate::server::driver::Driver;
use crate::server::mode::Mode;
use crate::server::position::PositionHolder;

/// The most metadata requests that one client may have in flight.
const MAX_METADATA_REQUESTS: usize = 64;
/// The further requests of all clients that may create a color. A burst of those delays no other request.
const MAX_CREATIONS: usize = 8192;

/// One connected client.
pub(crate) struct Client {
    pub(crate) conn: ConnId,
    pub(crate) outbox: Outbox,
    pub(crate) auth: ClientAuth,
    pub(crate) fences: ConnectionFences,
    metadata_permits: Arc<Semaphore>,
    /// Whether all its requests were pings; `None` before the first.
    only_pings: Cell<Option<bool>>,
    /// Whether a gateway has told it where the shards are.
    is_redirected: Cell<bool>,
}

impl Client {
    pub(crate) fn new(conn: ConnId, origin: Origin) -> Self {
        Self {
            conn,
            outbox: Outbox::default(),
            fences: ConnectionFences::new(origin.opened_at),
            auth: ClientAuth::new(origin),
            metadata_permits: Arc::new(Semaphore::new(MAX_METADATA_REQUESTS)),
            only_pings: Cell::new(None),
            is_redirected: Cell::new(false),
        }
    }

    pub(crate) fn on_request(&self, request: &Request) {
        self.outbox.on_request(request);
        // An operation is classified once it is decoded.
        if !matches!(request, Request::Operation { .. }) {
            self.note_request(matches!(request, Request::Ping { .. }));
        }
    }

    fn note_request(&self, is_ping: bool) {
        self.only_pings.set(Some(is_ping && self.only_pings.get() != Some(false)));
    }

    /// A standby or a node that polls connects as a client, and sends only heartbeats.
    pub(crate) fn is_standby(&self) -> bool {
        self.only_pings.get() == Some(true)
    }
}

/// Routes the requests that a client is allowed to make.
pub(crate) struct Dispatcher {
    auxiliary: RefCell<Auxiliary>,
    creation_permits: Arc<Semaphore>,
    metadata: Rc<MetadataHandler>,
    driver: Rc<Driver>,
    catalog: Rc<Catalog>,
    mode: Rc<Mode>,
    holder: Option<Rc<PositionHolder>>,
    rights: Rc<Rights>,
}

impl Dispatcher {
    pub(crate) fn new(
        auxiliary: Auxiliary,
        metadata: MetadataHandler,
        driver: &Rc<Driver>,
        catalog: &Rc<Catalog>,
        mode: &Rc<Mode>,
        holder: Option<&Rc<PositionHolder>>,
        rights: &Rc<Rights>,
    ) -> Self {
        Self {
            auxiliary: RefCell::new(auxiliary),
            creation_permits: Arc::new(Semaphore::new(MAX_CREATIONS)),
            metadata: Rc::new(metadata),
            driver: Rc::clone(driver),
            catalog: Rc::clone(catalog),
            mode: Rc::clone(mode),
            holder: holder.cloned(),
            rights: Rc::clone(rights),
        }
    }

    /// Handles a batch of requests in order.
    pub(crate) async fn handle(&self, client: &Rc<Client>, requests: &mut Vec<Request>) {
        let outbox = &client.outbox;
        for request in requests.drain(..) {
            client.on_request(&request);
            if outbox.is_full() {
                self.driver.run();
                outbox.wait_for_space().await;
            }
            match request {
                Request::Append(request) => {
                    self.redirect(client);
                    if self.knows_all(&request) {
                        self.dispatch(client, Request::Append(request));
                    } else {
                        self.driver.run();
                        self.append_to_checked_colors(client, &request).await;
                    }
                }
                metadata_request!(id) => self.ask_metadata(client, id, request, None).await,
                Request::Ping { id } => {
                    let holder = self.holder.as_deref().is_some_and(PositionHolder::asserts_hold);
                    outbox.send([Answer::Pong { id, holder }]);
                }
                Request::Operation { id, json } => self.operate(client, id, Control::decode(&json), None).await,
                Request::Quota { id, color, request } => {
                    if self.require_color(client, id, color).await {
                        self.rights.answer_quota(client, id, color, request).await;
                    }
                }
                Request::Access { id, request } => {
                    self.driver.run();
                    self.rights.handle_access_request(client, id, request).await;
                }
                Request::CheckExtensions { id } => outbox.send([Answer::Noted { id, commit: true }]),
                Request::Unknown { id } => {
                    outbox.send([Answer::failed(id, Failure::Unsupported("this request: update the node".to_owned()))]);
                }
                Request::OpenSession { .. }
                | Request::Bind { .. }
                | Request::CloseSession { .. }
                | Request::Read { .. }
                | Request::ReadNext { .. }
                | Request::ReadPrev { .. }
                | Request::Tail { .. }
                | Request::Trim { .. }
                | Request::Note { .. }
                | Request::Since { .. }
                | Request::SeekTime { .. }
                | Request::ReleaseTags { .. }
                | Request::Remove { .. }
                | Request::RemovedExtents { .. }
                | Request::TagSlot { .. }
                | Request::ProducerState { .. }
                | Request::Stable { .. }
                | Request::Aux { .. }
                | Request::SpentTags { .. }
                | Request::Stats { .. }
                | Request::Shard { .. }
                | Request::PayloadFilter { .. }
                | Request::Subscribe { .. }
                | Request::Credit { .. }
                | Request::Unsubscribe { .. } => {
                    self.redirect(client);
                    if let Some((id, color)) = request.awaited().zip(request.color())
                        && !self.require_color(client, id, color).await
                    {
                        continue;
                    }
                    if let Request::Since { id, color, unix_secs } = request {
                        self.spawn_since(client, id, color, unix_secs).await;
                    } else {
                        self.dispatch(client, request);
                    }
                }
            }
        }
        self.driver.run();
    }

    /// Tells a client that takes this gateway for a shard where the shards are. Such a client knows the cluster from
    /// before its conversion, when the shards had no addresses of their own, and so it never looks them up.
    fn redirect(&self, client: &Client) {
        if !self.mode.is_gateway() || client.is_redirected.get() || !self.rights.may_locate_shards(client) {
            return;
        }
        client.is_redirected.set(true);
        let ids: Vec<_> = self.catalog.tree().shards.iter().map(|record| record.shard).collect();
        // Clients learn from any description of a color, and no request has the id 0.
        let info = ColorInfo {
            color: Color::default(),
            name: String::new(),
            shards: ids.into_iter().filter_map(|shard| self.catalog.shard_info(shard)).collect(),
            owner: String::new(),
            retention: Retention::default(),
        };
        client.outbox.send([Answer::Color { id: 0, info }]);
    }

    /// Executes a decoded operation, or answers why it could not be decoded.
    pub(crate) async fn operate(
        &self,
        client: &Rc<Client>,
        id: RequestId,
        decoded: Result<Control, Failure>,
        viewer: Option<Viewer>,
    ) {
        client.note_request(decoded.as_ref().is_ok_and(Control::is_poll));
        let control = match decoded {
            Ok(control) => Box::new(control),
            Err(why) => return client.outbox.send([Answer::failed(id, why)]),
        };
        let metadata = Rc::clone(&self.metadata);
        let ask = async move |fence: &Fence| {
            Ok(Answer::Aux { id, value: Some(metadata.operate(fence, *control, viewer.as_ref()).await?) })
        };
        self.driver.run();
        self.spawn_answer(client, id, None, ask).await;
    }

    /// Answers a [`metadata_request`].
    pub(crate) async fn ask_metadata(
        &self,
        client: &Rc<Client>,
        id: RequestId,
        request: Request,
        viewer: Option<Viewer>,
    ) {
        self.driver.run();
        let is_creation = self.is_creation(&request).await;
        let permit = is_creation.then(|| Arc::clone(&self.creation_permits).try_acquire_owned().ok()).flatten();
        let metadata = Rc::clone(&self.metadata);
        let ask = async move |fence: &Fence| metadata.answer(fence, request, viewer.as_ref()).await;
        self.spawn_answer(client, id, permit, ask).await;
    }

    /// Answers in a task of its own: the metadata may be unreachable, which must not delay later requests. Without a
    /// `permit`, it waits for one of the client's.
    async fn spawn_answer(
        &self,
        client: &Rc<Client>,
        id: RequestId,
        permit: Option<OwnedSemaphorePermit>,
        ask: impl AsyncFnOnce(&Fence) -> Result<Answer, Failure> + 'static,
    ) {
        let permit = match permit {
            Some(permit) => Ok(permit),
            None => Arc::clone(&client.metadata_permits).acquire_owned().await,
        };
        let (client, catalog, mode) = (Rc::clone(client), Rc::clone(&self.catalog), Rc::clone(&self.mode));
        spawn_local(async move {
            client.outbox.send([client.fences.answer(&catalog, &mode, id, ask).await]);
            drop(permit);
        });
    }

    async fn spawn_since(&self, client: &Rc<Client>, id: RequestId, color: Color, unix_secs: u64) {
        self.driver.run();
        // The semaphore is never closed.
        let Ok(permit) = Arc::clone(&client.metadata_permits).acquire_owned().await else { return };
        let (driver, client) = (Rc::clone(&self.driver), Rc::clone(client));
        spawn_local(async move {
            let found = super::since::since(&driver, color, unix_secs).await;
            client
                .outbox
                .send([found.map_or_else(|why| Answer::failed(id, why), |number| Answer::Since { id, number })]);
            drop(permit);
        });
    }

    /// Whether a request would create a color, as far as this process knows.
    async fn is_creation(&self, request: &Request) -> bool {
        let name = match request {
            Request::Lookup { name, create: Some(_), .. } => name,
            Request::CreateColor { color, .. } => &color.name,
            Request::Labels { request, .. } if let LabelRequest::Create { name, .. } = &**request => name,
            _ => return false,
        };
        !self.catalog.has_heard_of(name).await
    }

    /// Answers a request from this server's memory, or passes it to the engine.
    fn dispatch(&self, client: &Client, mut request: Request) {
        if self.rights.access().is_on() {
            let Some(checked) = self.rights.check_session(client, request) else { return };
            request = checked;
            // A repeated request is not deferred, so the session stops counting towards its principal's limit.
            if let Request::CloseSession { .. } = request {
                self.driver.engine_mut().request(client.conn, request.clone());
            }
        }
        let mut engine = self.driver.engine_mut();
        let answer = match request {
            Request::Aux { id, color, number, set } if engine.has_members() => {
                // The wire format enforces this limit, but clients in this process do not use it.
                if set.as_ref().is_some_and(|value| value.len() > MAX_AUX_BYTES) {
                    let why = Failure::Unsupported(format!("auxiliary values over {MAX_AUX_BYTES} bytes"));
                    Answer::failed(id, why)
                } else {
                    let trimmed = engine.trim_point(color);
                    Answer::Aux { id, value: self.auxiliary.borrow_mut().get_or_set(color, number, set, trimmed) }
                }
            }
            Request::Tail { id, color } if self.mode.is_only_server() || engine.members().len() > 1 => {
                match engine.tail_while_blocked(color) {
                    Some(tail) => {
                        let is_committed = engine.replicas().any(|it| it.is_committed_tail(color, tail));
                        Answer::Tail { id, tail, is_committed }
                    }
                    None => return engine.request(client.conn, Request::Tail { id, color }),
                }
            }
            request => return engine.request(client.conn, request),
        };
        client.outbox.send([answer]);
    }

    /// Refuses the appends to colors that are not served here, and dispatches the others.
    async fn append_to_checked_colors(&self, client: &Client, request: &AppendRequest) {
        let colors: BTreeSet<Color> = request.appends.iter().map(|append| append.color()).collect();
        let mut refused = BTreeMap::new();
        for &color in &colors {
            let refusal = match self.check_color(color).await {
                Ok(()) => self.is_unaware_of_move(color).then_some(AppendRefusal::NotReady),
                Err(why) => Some(why.refusal()),
            };
            refused.extend(refusal.map(|why| (color, why)));
        }
        // The check of a later color may have taken long.
        let deleted = colors.into_iter().filter(|color| self.catalog.is_deleted(*color));
        refused.extend(deleted.map(|color| (color, NotServed::Deleted.refusal())));
        let mut appends = Vec::new();
        let mut answers = Vec::new();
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

    /// Whether `color` is served here. If not, fails the request `id`.
    async fn require_color(&self, client: &Client, id: RequestId, color: Color) -> bool {
        if self.knows(color) {
            return true;
        }
        self.driver.run();
        let Err(why) = self.check_color(color).await else { return true };
        client.outbox.send([Answer::failed(id, why.failure(color))]);
        false
    }

    /// Whether a color is known to be served here without asking the metadata, which may be unreachable. Only checked
    /// colors reach a replica.
    fn knows(&self, color: Color) -> bool {
        self.catalog.knows(color) || self.driver.engine().knows(color) && !self.catalog.is_deleted(color)
    }

    fn knows_all(&self, request: &AppendRequest) -> bool {
        let mut colors = request.appends.chunk_by(|one, next| one.color() == next.color()).map(|run| run[0].color());
        colors.all(|color| self.knows(color) && !self.is_unaware_of_move(color))
    }

    /// Whether the replica would accept appends to a color that has moved: it is stale, or has forgotten the color.
    fn is_unaware_of_move(&self, color: Color) -> bool {
        self.catalog.tombstones().is_moved(color) && self.driver.engine().is_open(color)
    }

    async fn check_color(&self, color: Color) -> Result<(), NotServed> {
        if self.knows(color) { Ok(()) } else { self.catalog.check(color, || self.driver.engine().forgettings()).await }
    }
}
