//! Sending messages from outside: the method, and the routes for callers and operators.

use axum::body::Body;
use axum::extract::rejection::{JsonRejection, PathRejection};
use axum::extract::{Path, State};
use axum::http::HeaderMap;
use axum::routing::post;
use axum::{Json, Router};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::access::Caller;
use super::functions::Functions;
use super::http::request::{idempotency_key, invalid_json, json_body};
use super::http::{Refusal, bad, recipient_in_path, require_for_recipient};
use crate::core::json::encode;
use crate::{CallError, Error, Id, Recipient};

impl Functions {
    /// Sends a message, which the call [takes](crate::Ctx::receive) now or later. Returns the call's id. For a day,
    /// requests with the same recipient, name and idempotency key are one message.
    ///
    /// # Errors
    /// [`CallError::Conflict`] if there is no such unfinished call, or if the key was used with another value;
    /// [`CallError::Full`] while the call has too many unread messages.
    pub async fn send_message<T: Serialize>(
        &self,
        to: impl Into<Recipient>,
        name: &str,
        value: &T,
        idempotency_key: Option<&str>,
    ) -> Result<Id, CallError> {
        let invalid = |error: Error| CallError::Input { function: "message".to_owned(), why: error.to_string() };
        let value = encode(value).map_err(invalid)?;
        self.engine.send_message(&to.into(), name, &value, idempotency_key).await
    }
}

pub(super) async fn send_by_path(
    State(functions): State<Functions>,
    caller: Caller,
    path: Result<Path<(String, String, String)>, PathRejection>,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<Value>, Refusal> {
    let Path((function, key, name)) = path?;
    let to = recipient_in_path(&functions, function, key)?;
    let received = caller.received.clone();
    let sent = async move {
        let value = json_body(body).await?;
        let key = idempotency_key(&headers)?;
        let send = async {
            require_for_recipient(&functions, &caller, &to).await?;
            Ok(functions.engine.send_message(&to, &name, &value, key).await?)
        };
        functions.or_unavailable(send).await
    };
    Ok(Json(json!({ "id": received.detached(sent).await?.to_string() })))
}

/// A message for the call `id`, or for that of `function` with `key`. The value is JSON text.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Message {
    id: Option<String>,
    function: Option<String>,
    key: Option<String>,
    name: String,
    value: String,
    idempotency_key: Option<String>,
}

async fn send_as_operator(
    State(functions): State<Functions>,
    body: Result<Json<Message>, JsonRejection>,
) -> Result<Json<Value>, Refusal> {
    let Json(message) = body.map_err(|rejection| bad(rejection.body_text()))?;
    let to = match (message.id, message.function, message.key) {
        (Some(id), None, None) => Recipient::Call(id.parse().map_err(bad)?),
        (None, Some(function), Some(key)) => Recipient::Key { function, key },
        _ => return Err(bad("the message has no recipient: give either 'id', or 'function' and 'key'")),
    };
    if message.idempotency_key.as_deref() == Some("") {
        return Err(bad("the idempotency key is empty: give a text that no other message has, or omit it"));
    }
    let value: Box<RawValue> =
        serde_json::from_str(&message.value).map_err(|error| invalid_json("the value", &error))?;
    let id = functions.engine.send_message(&to, &message.name, value.get(), message.idempotency_key.as_deref()).await?;
    Ok(Json(json!({ "id": id.to_string() })))
}

pub(super) fn admin_routes() -> Router<Functions> {
    Router::new().route("/_/messages", post(send_as_operator))
}
