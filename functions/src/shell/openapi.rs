//! The routes of [`super::http`] in OpenAPI 3.1.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

use super::http::part;

/// `functions` says for each name whether the function is keyed.
pub(super) fn describe(functions: &BTreeMap<String, bool>, version: u32, requires_tokens: bool) -> Value {
    let error = refer("responses", "Error");
    let results = json!({
        "200": { "description": "The function's result.", "content": any() },
        "202": refer("responses", "Begun"),
        "4XX": error,
        "5XX": error,
    });
    let mut paths = Map::new();
    for (name, is_keyed) in functions {
        // A function named `calls` shares its path with the route for results, so the parameters must be equal.
        let key = if name == "calls" { "id" } else { "key" };
        let path = if *is_keyed { format!("/{}/{{{key}}}", part(name)) } else { format!("/{}", part(name)) };
        let key = json!({
            "name": key, "in": "path", "required": true, "schema": { "type": "string", "minLength": 1 },
            "description": "One call runs at a time for each key.",
        });
        let others = ["After", "Wait", "IdempotencyKey", "Traceparent"].map(|name| refer("parameters", name));
        let parameters: Vec<_> = is_keyed.then_some(key).into_iter().chain(others).collect();
        let call = json!({
            "operationId": name,
            "summary": format!("Runs {name} exactly once."),
            "parameters": parameters,
            "requestBody": { "description": "The function's input; null if omitted.", "content": any() },
            "responses": results,
        });
        paths.insert(path, json!({ "post": call }));
    }
    let id = json!({ "name": "id", "in": "path", "required": true, "schema": refer("schemas", "Id") });
    paths.entry("/calls/{id}").or_insert(json!({}))["get"] = json!({
        "summary": "Waits for the result of a call.",
        "parameters": [id, refer("parameters", "Wait")],
        "responses": results,
    });
    paths.insert(
        "/calls/{id}/cancel".to_owned(),
        json!({ "post": {
        "summary": "Cancels a call, which can then undo its work.",
        "parameters": [id],
        "responses": { "202": refer("responses", "Begun"), "4XX": error, "5XX": error },
    } }),
    );
    let promise = json!({ "type": "string", "pattern": "^[0-9a-fA-F]{32}-[0-9]{1,9}$" });
    paths.insert(
        "/promises/{id}".to_owned(),
        json!({ "post": {
        "summary": "Resolves a promise. Only the first answer is used.",
        "parameters": [
            { "name": "id", "in": "path", "required": true, "schema": promise },
            { "name": "strict", "in": "query", "schema": { "type": "string", "enum": ["yes", "no"] },
              "description": "An ignored answer gets 409, instead of 204 with the header FlexLog-Ignored." },
        ],
        "requestBody": { "required": true, "content": content(json!({
            "oneOf": [only_field("done", json!({})), only_field("fail", json!({ "type": "string" }))],
        })) },
        "responses": { "204": { "description": "The answer is in the call's journal." }, "4XX": error, "5XX": error },
    } }),
    );
    let text = |name: &str| json!({ "name": name, "in": "path", "required": true, "schema": { "type": "string" } });
    for (call, mut parameters) in [
        ("/calls/{id}", vec![id, text("name")]),
        ("/{function}/{key}", vec![text("function"), text("key"), text("name")]),
    ] {
        let recipient = content(only_field("id", refer("schemas", "Id")));
        let sent = json!({ "description": "This call has the signal.", "content": recipient });
        let send = json!({
            "summary": "Sends a signal to an unfinished call. Only the first value of a name counts.",
            "parameters": parameters,
            "requestBody": { "description": "The signal's value; null if omitted.", "content": any() },
            "responses": { "200": sent, "4XX": error, "5XX": error },
        });
        paths.insert(format!("{call}/signals/{{name}}"), json!({ "post": send }));
        parameters.push(json!({
            "name": "Idempotency-Key", "in": "header", "schema": { "type": "string", "minLength": 1 },
            "description": "Requests for one recipient and name with the same text are one message.",
        }));
        let sent = json!({ "description": "This call has the message.", "content": recipient });
        let send = json!({
            "summary": "Sends a message to an unfinished call, which takes each one once, in order.",
            "parameters": parameters,
            "requestBody": { "description": "The message's value; null if omitted.", "content": any() },
            "responses": { "200": sent, "4XX": error, "5XX": error },
        });
        paths.insert(format!("{call}/messages/{{name}}"), json!({ "post": send }));
    }
    let mut document = json!({
        "openapi": "3.1.0",
        "info": { "title": "Functions that run exactly once", "version": version.to_string() },
        "paths": paths,
        "components": {
            "schemas": { "Id": { "type": "string", "pattern": "^[0-9a-fA-F]{32}$" } },
            "parameters": {
                "After": {
                    "name": "after", "in": "query", "schema": { "type": "string" }, "example": "10m",
                    "description": "Delays the call: a number and a unit, such as 90s, 15m, 12h, 7d, 2w, 6mo or 1y.",
                },
                "Wait": {
                    "name": "wait", "in": "query", "schema": { "enum": ["yes", "no"], "default": "yes" },
                    "description": "With `no`, an unfinished call gets status 202 at once.",
                },
                "IdempotencyKey": {
                    "name": "Idempotency-Key", "in": "header", "schema": { "type": "string", "minLength": 1 },
                    "description": "Requests for one function and key with the same text are one call.",
                },
                "Traceparent": {
                    "name": "traceparent", "in": "header", "schema": { "type": "string" },
                    "description": "The W3C trace context that the call continues. An invalid one is ignored.",
                },
            },
            "responses": {
                "Begun": {
                    "description": "The call is unfinished; GET /calls/{id} returns its result.",
                    "content": content(json!({
                        "type": "object", "required": ["id"], "properties": {
                            "id": refer("schemas", "Id"),
                            "blocked": { "type": "string", "description": "Why it makes no progress, and what to do." },
                        },
                    })),
                },
                "Error": {
                    "description": "422 is the function's own failure. With 500 (stuck) and 503 the call `id` is kept.",
                    "content": content(json!({
                        "type": "object", "required": ["error"],
                        "properties": {
                            "error": { "type": "string" },
                            "id": refer("schemas", "Id"),
                            "kind": { "enum": ["cancelled", "deadlock", "stuck"] },
                        },
                    })),
                },
            },
        },
    });
    if requires_tokens {
        document["components"]["securitySchemes"] = json!({ "Token": { "type": "http", "scheme": "bearer" } });
        document["security"] = json!([{ "Token": [] }]);
    }
    document
}

/// The schema of an object with exactly this field.
fn only_field(name: &str, schema: Value) -> Value {
    json!({ "type": "object", "properties": { name: schema }, "required": [name], "additionalProperties": false })
}

fn refer(kind: &str, name: &str) -> Value {
    json!({ "$ref": format!("#/components/{kind}/{name}") })
}

fn content(schema: Value) -> Value {
    json!({ "application/json": { "schema": schema } })
}

/// Any JSON: only a function's code knows the types of its input and result.
fn any() -> Value {
    content(json!({}))
}
