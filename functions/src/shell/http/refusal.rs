//! Error responses.

use std::fmt::{self, Display};

use axum::Json;
use axum::extract::rejection::PathRejection;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde_json::json;

use crate::{CallError, Error, Id};

/// The command sends a token from its environment only after it has seen the first of these. Browsers use the second.
const CHALLENGES: [&str; 2] = ["Bearer realm=\"flexlog-functions\"", "Basic realm=\"flexlog-functions\""];

/// A response with the body `{"error": "why"}`.
#[derive(Clone, Debug)]
pub(crate) struct Refusal {
    status: StatusCode,
    why: String,
    /// The call that continues although the request has failed.
    id: Option<Id>,
    /// Tells apart the causes that share a status, for clients that must not match on text.
    kind: Option<&'static str>,
}

impl Refusal {
    pub fn new(status: StatusCode, why: impl Display) -> Self {
        Self { status, why: why.to_string(), id: None, kind: None }
    }

    pub fn with_id(self, id: Id) -> Self {
        Self { id: Some(id), ..self }
    }

    pub fn with_kind(self, kind: &'static str) -> Self {
        Self { kind: Some(kind), ..self }
    }

    pub fn status(&self) -> StatusCode {
        self.status
    }
}

/// Status 400.
pub(crate) fn bad(why: impl Display) -> Refusal {
    Refusal::new(StatusCode::BAD_REQUEST, why)
}

impl Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.why)
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        let mut body = json!({ "error": self.why });
        if let Some(id) = self.id {
            body["id"] = id.to_string().into();
        }
        if let Some(kind) = self.kind {
            body["kind"] = kind.into();
        }
        let mut response = (self.status, Json(body)).into_response();
        if self.status == StatusCode::UNAUTHORIZED {
            for challenge in CHALLENGES {
                response.headers_mut().append(header::WWW_AUTHENTICATE, HeaderValue::from_static(challenge));
            }
        }
        response
    }
}

impl From<CallError> for Refusal {
    fn from(error: CallError) -> Self {
        let status = match &error {
            CallError::NoFunction(_) | CallError::NoCall(_) => StatusCode::NOT_FOUND,
            CallError::Input { .. } => StatusCode::BAD_REQUEST,
            CallError::Full(_) => StatusCode::TOO_MANY_REQUESTS,
            CallError::Refused(_) => StatusCode::PAYLOAD_TOO_LARGE,
            CallError::Stopped(_) | CallError::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
            CallError::Ended(Error::Failed(_)) => StatusCode::UNPROCESSABLE_ENTITY,
            CallError::Other(_) | CallError::Conflict(_) | CallError::Ended(Error::Cancelled | Error::Circle) => {
                StatusCode::CONFLICT
            }
        };
        let kind = match &error {
            CallError::Ended(Error::Cancelled) => Some("cancelled"),
            CallError::Ended(Error::Circle) => Some("deadlock"),
            _ => None,
        };
        Self { kind, ..Self::new(status, error) }
    }
}

impl From<PathRejection> for Refusal {
    fn from(rejection: PathRejection) -> Self {
        bad(format!("{}: percent-encode it as UTF-8", rejection.body_text()))
    }
}
