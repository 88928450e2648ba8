//! The notice board of `edge/fn/examples`, as a client sees it.

use serde_json::Value;

use crate::fixture::{Response, request};

/// The committed module, or a rebuilt one.
pub fn module() -> String {
    let committed = concat!(env!("CARGO_MANIFEST_DIR"), "/../fn/examples/board.wasm");
    std::env::var("FLEXLOG_BOARD").unwrap_or_else(|_| committed.to_owned())
}

/// Sends a request such as `GET notes/lobby` to the domain `board`.
pub fn send(edge: &str, line: &str, headers: &str, body: &str) -> Response {
    request(edge, &line.replacen(' ', " /board/", 1), headers, body.as_bytes()).unwrap()
}

#[track_caller]
pub fn json(response: &Response) -> Value {
    response.assert_matches(200, "");
    serde_json::from_str(&response.body).unwrap()
}

/// The texts of the notes on a page.
#[track_caller]
pub fn texts(page: &Response) -> Vec<String> {
    json(page)["notes"].as_array().unwrap().iter().map(|note| note[1].as_str().unwrap().to_owned()).collect()
}
