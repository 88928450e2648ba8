//! Objects as lines for people and as JSON. Users choose names and values, so none may control a terminal.
//!
//! Stored values are canonical JSON, and are copied without being parsed, so that every digit stays.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use flexlog_cache::site::admin::Object;
use flexlog_service::escape;
use serde_json::{Value, json};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum TextForm {
    Updates,
    UpdatesAndContent,
}

/// A name on one line, with JSON's escapes.
pub(super) fn printable(name: &str) -> String {
    escape::json(&name.replace('\\', "\\\\"))
}

fn types(object: &Object) -> Vec<&'static str> {
    let all = [
        ("counter", object.counter.is_some()),
        ("max", object.max.is_some()),
        ("register", object.register.is_some()),
        ("set", !object.set.is_empty()),
        ("map", !object.map.is_empty()),
        ("list", !object.list.is_empty()),
        ("text", !object.text.is_empty()),
    ];
    all.into_iter().filter(|(_, is_used)| *is_used).map(|(name, _)| name).collect()
}

pub(super) fn summary(object: &Object) -> String {
    format!("{:>9}  {:<8}  {}", object.bytes, types(object).join(","), printable(&object.name))
}

pub(super) fn summary_json(object: &Object) -> String {
    escape::json(&json!({ "name": object.name, "types": types(object), "bytes": object.bytes }).to_string())
}

/// The name, and below it one line for each value, member, entry, item and shared type.
pub(super) fn readable(object: &Object) -> String {
    let mut lines = Vec::new();
    lines.extend(object.counter.map(|counter| format!("counter {counter}")));
    lines.extend(object.max.map(|max| format!("max {max}")));
    lines.extend(object.register.iter().map(|value| format!("register {value}")));
    lines.extend(object.set.iter().map(|member| format!("set {member}")));
    lines.extend(object.map.iter().map(|(key, value)| format!("map {}: {value}", json!(**key))));
    lines.extend(object.list.iter().enumerate().map(|(index, (_, value))| format!("list {index}: {value}")));
    if !object.text.is_empty() {
        match object.document() {
            Ok(Value::Object(roots)) => {
                lines.extend(roots.iter().map(|(name, content)| format!("text {}: {content}", json!(name))));
            }
            Ok(other) => lines.push(format!("text {other}")),
            Err(why) => lines.push(format!("text (--json prints its updates; {why})")),
        }
    }
    lines.iter().fold(printable(&object.name), |text, line| text + "\n  " + &escape::json(line))
}

fn joined(items: impl Iterator<Item = String>) -> String {
    items.collect::<Vec<_>>().join(",")
}

/// One line, with a field for each type in use.
pub(super) fn json(object: &Object, form: TextForm) -> String {
    let mut fields = vec![format!(r#""name":{}"#, json!(object.name))];
    fields.extend(object.counter.map(|counter| format!(r#""counter":{counter}"#)));
    fields.extend(object.max.map(|max| format!(r#""max":{max}"#)));
    fields.extend(object.register.iter().map(|value| format!(r#""register":{value}"#)));
    if !object.set.is_empty() {
        fields.push(format!(r#""set":[{}]"#, object.set.join(",")));
    }
    if !object.map.is_empty() {
        let entries = object.map.iter().map(|(key, value)| format!("{}:{value}", json!(**key)));
        fields.push(format!(r#""map":{{{}}}"#, joined(entries)));
    }
    if !object.list.is_empty() {
        let items = object.list.iter().map(|(id, value)| format!(r#"{{"id":{},"value":{value}}}"#, json!(id)));
        fields.push(format!(r#""list":[{}]"#, joined(items)));
    }
    if !object.text.is_empty() {
        fields.push(format!(r#""text":{}"#, text_json(object, form)));
    }
    escape::json(&format!("{{{}}}", fields.join(",")))
}

fn text_json(object: &Object, form: TextForm) -> Value {
    let updates: Vec<String> = object.merged_text().iter().map(|update| STANDARD.encode(update)).collect();
    let mut text = json!({ "updates": updates });
    if form == TextForm::UpdatesAndContent {
        match object.document() {
            Ok(content) => text["content"] = content,
            Err(why) => text["problem"] = why.to_string().into(),
        }
    }
    text
}
