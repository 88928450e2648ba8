//! Holds the server to its OpenAPI description. The check is stricter than JSON Schema: an answer has no field that is not described.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use serde_json::{Value, json};

use super::curl::Answer;
use super::{Node, place};

static DESCRIPTION: LazyLock<Value> = LazyLock::new(|| serde_json::from_str(flexlog_http::OPENAPI).unwrap());

fn resolved(part: &Value) -> &Value {
    part["$ref"].as_str().map_or(part, |pointer| DESCRIPTION.pointer(&pointer[1..]).unwrap())
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

fn fits(schema: &Value, value: &Value) -> bool {
    let (name, schema) = (schema["$ref"].as_str().unwrap_or_default(), resolved(schema));
    if let Some(choices) = schema["oneOf"].as_array() {
        return choices.iter().filter(|choice| fits(choice, value)).count() == 1;
    }
    let is = |kind: &str| schema["type"] == kind || items(&schema["type"]).contains(&kind.into());
    match value {
        Value::Null => is("null"),
        Value::Bool(_) => is("boolean"),
        Value::Number(number) => is("integer") && number.is_u64(),
        Value::String(text) if name.ends_with("/Number") => text.parse::<flexlog_client::SeqNum>().is_ok(),
        Value::String(text) if name.ends_with("/Time") => text.parse::<jiff::Timestamp>().is_ok(),
        Value::String(_) => is("string"),
        Value::Array(all) => is("array") && all.iter().all(|item| fits(&schema["items"], item)),
        Value::Object(fields) => {
            let is_open = schema["properties"].is_null() || schema["additionalProperties"] == true;
            let field_fits = |(name, value)| schema["properties"].get(name).map_or(is_open, |field| fits(field, value));
            is("object")
                && items(&schema["required"]).iter().all(|name| fields.contains_key(name.as_str().unwrap()))
                && fields.iter().all(field_fits)
        }
    }
}

/// Panics unless the description has this answer to this request.
pub fn check(method: &str, url: &str, answer: &Answer) {
    let path: Vec<_> = url.split('?').next().unwrap().split('/').collect();
    let matches = |template: &str| {
        let parts: Vec<_> = template.split('/').collect();
        parts.len() == path.len() && parts.iter().zip(&path).all(|(part, given)| part.starts_with('{') || part == given)
    };
    let route = DESCRIPTION["paths"].as_object().unwrap().iter().find(|(template, _)| matches(template));
    let responses = route.map_or(&Value::Null, |(_, route)| &route[method.to_lowercase()]["responses"]);
    let said =
        format!("{method} {url}: {} {:?} {:.300}", answer.status, answer.headers, flexlog_testkit::text(&answer.body));
    let response = match responses.get(answer.status.to_string()) {
        Some(response) => resolved(response),
        None if answer.status >= 400 => &DESCRIPTION["components"]["responses"]["Problem"],
        None => return assert!(path[1] != "v1", "not described: {said}"),
    };
    let Some(media_type) = answer.headers.get("content-type") else {
        return assert!(answer.body.is_empty() && response["content"].is_null(), "{said}");
    };
    let content = response["content"].get(media_type).unwrap_or_else(|| panic!("not described: {said}"));
    if let Some(schema) = content.get("schema").filter(|schema| schema["format"] != "binary") {
        let value: Value = serde_json::from_slice(&answer.body).unwrap();
        assert!(fits(schema, &value), "not as described: {said}");
        if answer.status >= 400 {
            assert!(value["status"] == answer.status && value["next_step"] != "", "{said}");
            assert_eq!(value["retryable"], answer.headers.contains_key("retry-after"), "{said}");
        }
    }
}

pub fn check_event(name: &str, data: &Value) {
    let follow = &DESCRIPTION["paths"]["/v1/colors/{color}/follow"]["get"]["responses"]["200"];
    assert!(fits(&follow["content"]["text/event-stream"]["x-events"][name], data), "not as described: {name} {data}");
}

#[test]
fn the_check_refuses_what_is_not_described() {
    let appended = json!({ "$ref": "#/components/schemas/Appended" });
    assert!(fits(&appended, &json!({ "number": "1.0" })));
    for wrong in [json!({}), json!({ "number": 1 }), json!({ "number": "1" }), json!({ "number": "1.0", "more": 1 })] {
        assert!(!fits(&appended, &wrong), "{wrong}");
    }
}

#[test]
fn the_server_has_the_methods_and_parameters_that_are_described_and_no_others() {
    let Some(folder) = place() else { return };
    let node = Node::up(folder.path(), &[]);
    assert_eq!(node.get("/v1/openapi.json").ok(), *DESCRIPTION);
    for (template, route) in DESCRIPTION["paths"].as_object().unwrap() {
        let path = template.replace("{color}", "a").replace("{number}", "1.0");
        for method in ["GET", "POST", "PUT", "PATCH", "DELETE"] {
            // With another method, this is the path of the color `a/labels`.
            if template.ends_with("/labels") && method != "POST" {
                continue;
            }
            let answer = node.send(method, &format!("{path}?typo=1"), "");
            let Some(operation) = route.get(method.to_lowercase()) else {
                answer.problem("method_not_allowed");
                assert!(!answer.headers["allow"].contains(method));
                continue;
            };
            if operation["operationId"] == "describe" {
                continue;
            }
            let problem = answer.problem("bad_request");
            let taken = problem["detail"].as_str().unwrap().split_once("takes ").unwrap().1.split(", ");
            let parameters = items(&operation["parameters"]).iter().map(resolved);
            let described = parameters.filter(|it| it["in"] == "query").map(|it| it["name"].as_str().unwrap());
            let taken: BTreeSet<_> = taken.filter(|name| *name != "none").collect();
            assert_eq!(taken, described.collect(), "{method} {template}");
        }
    }
    for path in ["/v1/colours", "/v1/colors/a/records/", "/v2/colors"] {
        node.get(path).problem("no_route");
    }
}
