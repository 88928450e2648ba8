//! The operators' pages, and the frame that they share. They use no scripts.

mod actions;
mod call;
mod deployments;
mod ended;
mod html;
mod triggers;
mod unfinished;

use axum::Router;
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{Method, StatusCode, Uri, header};
use axum::response::{Html, IntoResponse, Response};
use axum::routing::get;

use self::html::{notice, text};
use crate::shell::access::Caller;
use crate::shell::functions::Functions;
use crate::shell::http::Refusal;

const POLICY: &str = "default-src 'none'; style-src 'unsafe-inline'; form-action 'self'";
/// The relative address and the title of each page in the navigation.
const NAVIGATION: [(&str, &str); 4] =
    [("./", "Calls"), ("history", "Ended calls"), ("triggers", "Consumers and schedules"), ("versions", "Deployments")];

pub(super) fn routes() -> Router<Functions> {
    Router::new()
        .route("/_/", get(unfinished::page))
        .route("/_/history", get(ended::page))
        .route("/_/triggers", get(triggers::page))
        .route("/_/versions", get(deployments::page))
        .route("/_/call", get(call::page))
        .route("/_/confirm", get(actions::page).post(actions::perform))
}

/// A request for a page.
struct Visit {
    functions: Functions,
    uri: Uri,
    /// Whether the visitor is shown buttons. Their requests are checked like all others.
    may_act: bool,
}

impl FromRequestParts<Functions> for Visit {
    type Rejection = Refusal;

    async fn from_request_parts(request: &mut Parts, functions: &Functions) -> Result<Self, Refusal> {
        let caller = Caller::from_request_parts(request, functions).await?;
        let may_act = caller.require_admin(functions, &Method::POST).is_ok();
        Ok(Self { functions: functions.clone(), uri: request.uri.clone(), may_act })
    }
}

impl Visit {
    /// Puts a page's content into the frame, or else the reason why there is none.
    fn respond(&self, title: &str, content: Result<String, Refusal>) -> Response {
        let status = content.as_ref().map_or_else(Refusal::status, |_| StatusCode::OK);
        let content = content.unwrap_or_else(|why| html::heading(title) + &notice("failed", &text(&why.to_string())));
        let trouble = self.functions.engine.trouble().map(|why| notice("failed", &text(&why))).unwrap_or_default();
        let link = |(address, name): (&str, &str)| {
            let current = if name == title { " aria-current=page" } else { "" };
            format!("<a href=\"{address}\"{current}>{name}</a>")
        };
        let page = format!(
            include_str!("page.html"),
            title = title,
            style = include_str!("style.css"),
            application = text(&self.functions.application),
            navigation = NAVIGATION.map(link).concat(),
            body = trouble + &content,
        );
        (status, [(header::CONTENT_SECURITY_POLICY, POLICY), (header::CACHE_CONTROL, "no-store")], Html(page))
            .into_response()
    }
}
