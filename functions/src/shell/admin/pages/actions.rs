//! The buttons that repair calls. Each leads to a page that explains it and asks for confirmation.
//!
//! Another site must not make an operator act. It can frame the other pages, but not that one; and the request that
//! confirms must come from the worker's own origin.

use std::str::FromStr;

use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Redirect, Response};

use super::Visit;
use super::call::{self, parse_id};
use super::html::{self, notice, text};
use crate::shell::admin::parse_field;
use crate::shell::http::request::Parameters;
use crate::shell::http::{Refusal, bad};
use crate::{CallInfo, EndedCall, Id, Outcome};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Retry,
    Cancel,
    Kill,
    Rerun,
}

impl Action {
    fn name(self) -> &'static str {
        match self {
            Self::Retry => "Retry",
            Self::Cancel => "Cancel",
            Self::Kill => "Kill",
            Self::Rerun => "Rerun",
        }
    }

    fn parameter(self) -> String {
        self.name().to_lowercase()
    }

    fn explanation(self) -> &'static str {
        match self {
            Self::Retry => {
                "The call is replayed from its journal. Operations that have answers are not repeated; an open effect \
                 runs again. On its own version, a call with a failing effect makes its next attempt now. Any other \
                 retry is possible once the call is stuck, has lost its worker, or has waited for a minute."
            }
            Self::Cancel => {
                "The operation that the call waits for is cancelled, and the call can undo its work. A call that is \
                 stuck or blocked ends only once it can run."
            }
            Self::Kill => "The call fails at once. Nothing is undone, and its callees continue.",
            Self::Rerun => {
                "A new call runs with the same input, from the beginning and on the newest version. All effects are \
                 repeated, under new idempotency keys."
            }
        }
    }

    /// What the call's page says afterwards.
    pub fn report(self) -> &'static str {
        match self {
            Self::Retry => "The call was retried.",
            Self::Cancel => "The call was asked to cancel.",
            Self::Kill => "The call was killed.",
            Self::Rerun => "This is the new call.",
        }
    }
}

impl FromStr for Action {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let action = [Self::Retry, Self::Cancel, Self::Kill, Self::Rerun].into_iter().find(|it| it.parameter() == text);
        action.ok_or_else(|| format!("invalid action '{text}': expected retry, cancel, kill or rerun"))
    }
}

pub(super) fn in_list(call: &CallInfo) -> &'static [Action] {
    let is_cause = call.failure.is_some() || call.blocked_by.as_ref().is_some_and(|blocker| blocker.id == call.id);
    if is_cause { &[Action::Retry, Action::Cancel] } else { &[Action::Cancel] }
}

/// A call that only waits is retried to move it to another version.
pub(super) const WHILE_UNFINISHED: &[Action] = &[Action::Retry, Action::Cancel, Action::Kill];

pub(super) fn after_end(call: &EndedCall) -> &'static [Action] {
    if call.outcome == Outcome::Done { &[] } else { &[Action::Rerun] }
}

pub(super) fn buttons(visit: &Visit, id: Id, actions: &[Action]) -> String {
    if !visit.may_act || actions.is_empty() {
        return String::new();
    }
    let button = |action: &Action| format!("<button name=do value={}>{}</button>", action.parameter(), action.name());
    let buttons: String = actions.iter().map(button).collect();
    format!("<form class=actions action=confirm target=_top><input type=hidden name=id value={id}>{buttons}</form>")
}

/// The query of the confirmation.
struct Request {
    id: Id,
    action: Action,
    /// The version to retry on.
    version: Option<u32>,
}

impl Request {
    fn parse(visit: &Visit) -> Result<Self, Refusal> {
        let parameters = Parameters::parse(&visit.uri, &["id", "do", "version"])?;
        Ok(Self {
            id: parse_id(&parameters)?,
            action: parameters.field("do").unwrap_or_default().parse().map_err(bad)?,
            version: parse_field(&parameters, "version", str::parse)?,
        })
    }
}

pub(super) async fn page(visit: Visit) -> Response {
    let mut response = visit.respond("Confirm", confirmation(&visit).await);
    response.headers_mut().append(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static("frame-ancestors 'none'"));
    response
}

async fn confirmation(visit: &Visit) -> Result<String, Refusal> {
    let Request { id, action, .. } = Request::parse(visit)?;
    let journal = visit.functions.journal(id).await?;
    let button = |class: &str, more: &str, label: &str| {
        format!(
            "<button class=\"{class}\" formaction=\"confirm?id={id}&amp;do={}{more}\">{label}</button>",
            action.parameter()
        )
    };
    let buttons = match journal.call.as_ref().filter(|call| action == Action::Retry && !call.is_delayed) {
        Some(call) => {
            let newest = visit.functions.engine.with_index(|index| index.newest(&call.function));
            let other = newest.filter(|newest| *newest != call.version).map(|newest| {
                button("", &format!("&amp;version={newest}"), &format!("Retry on version {newest}, the newest"))
            });
            button("primary", "", &format!("Retry on version {}", call.version)) + &other.unwrap_or_default()
        }
        None => button("primary", "", &format!("{} the call", action.name())),
    };
    let form = format!(
        "<p class=padded>{}</p>\n<form class=\"row padded\" method=post>{buttons}{}</form>\n",
        action.explanation(),
        way_back(id),
    );
    let heading = html::heading(&format!("{} this call?", action.name()));
    Ok([heading, html::card(&form), call::problem(&journal), html::card(&call::facts(id, &journal))].concat())
}

fn way_back(id: Id) -> String {
    format!("<a href=\"call?id={id}\">Back to the call</a>")
}

/// Accepts only what a browser says has come from this origin. The origins that may call functions do not count.
fn check_own_origin(headers: &HeaderMap) -> Result<(), Refusal> {
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let is_own = match (text("sec-fetch-site"), text("origin").and_then(|origin| origin.split_once("://"))) {
        (Some(site), _) => site == "same-origin",
        // Browsers send that header only over TLS, and to loopback.
        (None, Some((_, authority))) => text("host") == Some(authority),
        (None, None) => false,
    };
    if is_own {
        return Ok(());
    }
    let why = "this request did not come from the worker's own page: use its buttons, through a proxy that keeps the \
               Host header, or use the command `flexlog-functions`";
    Err(Refusal::new(StatusCode::FORBIDDEN, why))
}

/// Acts, and leads to the call's page, so that a reload repeats nothing.
pub(super) async fn perform(visit: Visit, headers: HeaderMap) -> Response {
    let Request { id, action, version } = match check_own_origin(&headers).and_then(|()| Request::parse(&visit)) {
        Ok(request) => request,
        Err(refusal) => return visit.respond("Nothing was changed", Err(refusal)),
    };
    let engine = &visit.functions.engine;
    let shown = match action {
        Action::Retry => engine.admin().retry(id, version, None).await.map(|()| id),
        Action::Cancel => engine.admin().cancel_unfinished(id).await.map(|()| id),
        Action::Kill => engine.admin().kill(id).await.map(|()| id),
        Action::Rerun => engine.admin().rerun(id).await.map(|rerun| rerun.id),
    };
    match shown.map_err(Refusal::from) {
        Ok(id) => Redirect::to(&format!("call?id={id}&done={}", action.parameter())).into_response(),
        Err(refusal) => {
            let title = format!("{} failed", action.name());
            let content = [html::heading(&title), notice("failed", &text(&refusal.to_string())), way_back(id)];
            (refusal.status(), visit.respond(&title, Ok(content.concat()))).into_response()
        }
    }
}
