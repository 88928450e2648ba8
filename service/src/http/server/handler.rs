//! The function that answers requests. Its type is erased, so that hyper's server is compiled once for all programs.

use std::error::Error;
use std::io;
use std::pin::Pin;
use std::sync::Arc;

use http_body_util::BodyExt as _;
use http_body_util::combinators::UnsyncBoxBody;
use hyper::body::{Body, Bytes, Incoming};
use hyper::{Request, Response};
use parking_lot::Mutex;

use super::{Busy, Connection};

pub(super) type BoxResponse = Response<UnsyncBoxBody<Bytes, io::Error>>;
type Responding = Pin<Box<dyn Future<Output = BoxResponse> + Send>>;

/// Answers the requests of a server.
pub struct Handler(Box<dyn Fn(Request<Incoming>, Arc<Connection>) -> Responding + Send + Sync>);

impl Handler {
    /// A handler whose connection is busy from the end of a request's head until the response is ready, or, for a body
    /// of unknown length, until that ends. `respond` must limit the time that it waits for a request's body.
    pub fn new<F, B>(respond: impl Fn(Request<Incoming>) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Response<B>> + Send + 'static,
        B: Body<Data = Bytes, Error: Error + Send + Sync> + Send + 'static,
    {
        Self(Box::new(move |request, connection| {
            let busy = connection.busy();
            let response = respond(request);
            Box::pin(async move {
                let response = response.await;
                let is_stream = response.body().size_hint().exact().is_none();
                boxed(response, is_stream.then_some(busy))
            })
        }))
    }

    /// A handler that decides itself when its connection is busy, with [`Connection::busy`].
    pub fn with_connection<F, B>(
        respond: impl Fn(Request<Incoming>, Arc<Connection>) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = Response<B>> + Send + 'static,
        B: Body<Data = Bytes, Error: Error + Send + Sync> + Send + 'static,
    {
        Self(Box::new(move |request, connection| {
            let response = respond(request, Arc::clone(&connection));
            Box::pin(async move {
                let response = response.await;
                connection.mark_idle();
                boxed(response, None)
            })
        }))
    }

    pub(super) fn call(&self, request: Request<Incoming>, connection: Arc<Connection>) -> Responding {
        (self.0)(request, connection)
    }
}

#[cfg(feature = "axum")]
impl From<axum::Router> for Handler {
    fn from(router: axum::Router) -> Self {
        use hyper::service::Service as _;
        // `with_state` builds the routes now instead of for each request.
        let service = hyper_util::service::TowerToHyperService::new(router.with_state::<()>(()));
        Self::new(move |request| {
            let response = service.call(request);
            async move {
                let Ok(response) = response.await;
                response
            }
        })
    }
}

type Session = Pin<Box<dyn Future<Output = ()> + Send>>;

/// A response extension that holds the session of an upgraded connection. Extensions must be `Clone` and `Sync`.
#[derive(Clone)]
struct Upgrade(Arc<Mutex<Option<Session>>>);

/// Runs `session` in the connection's task once `response` has switched protocols, so that the connection still counts
/// against the limit and ends with the server.
pub fn after_upgrade<B>(response: &mut Response<B>, session: impl Future<Output = ()> + Send + 'static) {
    response.extensions_mut().insert(Upgrade(Arc::new(Mutex::new(Some(Box::pin(session))))));
}

pub(super) fn take_session(response: &mut BoxResponse) -> Option<Session> {
    response.extensions_mut().remove::<Upgrade>()?.0.lock().take()
}

/// Erases the type of the body, which then owns `busy`.
pub(super) fn boxed<B>(response: Response<B>, busy: Option<Busy>) -> BoxResponse
where
    B: Body<Data = Bytes, Error: Error + Send + Sync> + Send + 'static,
{
    let convert = move |error: B::Error| {
        let _owned = &busy;
        io::Error::other(error)
    };
    response.map(|body| body.map_err(convert).boxed_unsync())
}
