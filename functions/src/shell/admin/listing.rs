//! The route that lists unfinished calls.

use axum::Json;
use axum::body::Body;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, State};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use futures::{StreamExt, stream};
use serde::Deserialize;

use crate::core::admin::Selection;
use crate::shell::functions::Functions;
use crate::shell::http::{Refusal, bad};
use crate::{CallQuery, CallState};

/// The calls that are described at once.
const CHUNK_CALLS: usize = 1000;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Parameters {
    stuck: bool,
    state: Option<CallState>,
    function: Option<String>,
    key: Option<String>,
    offset: usize,
    limit: Option<usize>,
}

pub(super) async fn list(
    State(functions): State<Functions>,
    parameters: Result<Query<Parameters>, QueryRejection>,
) -> Result<Response, Refusal> {
    let Query(Parameters { stuck, state, function, key, offset, limit }) =
        parameters.map_err(|rejection| bad(rejection.body_text()))?;
    if stuck && state.is_some_and(|state| state != CallState::Stuck) {
        return Err(bad("the query has both stuck=true and another state: remove one"));
    }
    let state = if stuck { Some(CallState::Stuck) } else { state };
    let selection = functions.engine.admin().select(&CallQuery { state, function, key, offset, limit }).await?;
    if selection.ids.len() <= CHUNK_CALLS {
        return Ok(Json(functions.engine.admin().describe(&selection, &selection.ids)).into_response());
    }
    Ok(([(header::CONTENT_TYPE, "application/json")], streamed(functions, selection)).into_response())
}

/// A JSON array that is written as the client reads it, so that it is never in memory as a whole.
fn streamed(functions: Functions, selection: Selection) -> Body {
    let mut has_element = false;
    let chunks = (0..selection.ids.len()).step_by(CHUNK_CALLS).map(move |first| {
        let ids = &selection.ids[first..selection.ids.len().min(first + CHUNK_CALLS)];
        let mut json = Vec::new();
        for call in functions.engine.admin().describe(&selection, ids) {
            if std::mem::replace(&mut has_element, true) {
                json.push(b',');
            }
            serde_json::to_writer(&mut json, &call)?;
        }
        Ok::<_, serde_json::Error>(json)
    });
    let bracket = |byte: u8| stream::iter([Ok(vec![byte])]);
    Body::from_stream(bracket(b'[').chain(stream::iter(chunks)).chain(bracket(b']')))
}
