//! Authorization for the metrics routes. While rights are on, any principal with a role may read them, as for the
//! status.
//!
//! Tokens are checked against the policy in memory, so a scrape needs neither a server's thread nor the metadata.

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse as _, Response};
use flexlog_http::Problem;
use flexlog_protocol::api::Failure;

use super::Monitoring;
use crate::access::Access;
use crate::access::caller::Action;

/// Restricts the routes to callers that may read metrics.
pub(super) fn require_role(routes: Router<Monitoring>, cluster: Monitoring) -> Router {
    routes.route_layer(from_fn_with_state(cluster.clone(), admit)).with_state(cluster)
}

/// Admits everyone while the process has no server: it knows no policy then, but also has no cluster data to show.
async fn admit(State(cluster): State<Monitoring>, request: Request, next: Next) -> Response {
    let token = bearer(request.headers());
    match cluster.accesses().find_map(|access| refusal(&access, token)) {
        Some(why) => Problem::from(&why).into_response(),
        None => next.run(request).await,
    }
}

pub(super) fn bearer(headers: &HeaderMap) -> Option<&[u8]> {
    let (scheme, token) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim().as_bytes())
}

fn refusal(access: &Access, token: Option<&[u8]>) -> Option<Failure> {
    if !access.is_on() {
        return None;
    }
    let caller = access.bearer(token);
    (!caller.may_anywhere(Action::Describe)).then(|| caller.refusal_everywhere(Action::Describe).into())
}
