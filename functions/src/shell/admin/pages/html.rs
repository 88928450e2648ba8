//! The elements that pages are made of. An argument named `markup` or `class` is inserted as it is; users' text must
//! pass through [`text`] or [`escape`].

use crate::core::record::preview;
use crate::shell::host;
use crate::shell::http::part;
use crate::shell::http::request::Parameters;
use crate::{Error, Id, format_span, format_time};

/// The most bytes of a user's text in one place, except in a [`block`].
const MAX_TEXT_BYTES: usize = 1000;
const MAX_BLOCK_BYTES: usize = 16 << 10;

/// Escapes a text for an element, or for an attribute in double quotes.
pub fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

/// A user's text, shortened and escaped. It is isolated, so that its direction cannot reorder what surrounds it.
pub fn text(text: &str) -> String {
    let escaped = escape(&preview(text, MAX_TEXT_BYTES));
    if text.is_ascii() { escaped } else { format!("<bdi>{escaped}</bdi>") }
}

/// A user's text with its line breaks.
pub fn block(text: &str) -> String {
    format!("<pre>{}</pre>", escape(&preview(text, MAX_BLOCK_BYTES)))
}

pub fn error(why: &str) -> String {
    format!("<div class=error>{}</div>", text(why))
}

/// A stack that is shown on demand.
pub fn folded(stack: Option<&str>) -> String {
    stack.map(|stack| format!("<details><summary>Stack</summary>{}</details>", block(stack))).unwrap_or_default()
}

pub fn answer(answer: &Result<String, Error>) -> String {
    match answer {
        Ok(json) => format!("<code>{}</code>", text(json)),
        Err(why) => error(&why.to_string()),
    }
}

pub fn heading(markup: &str) -> String {
    format!("<h1>{markup}</h1>\n")
}

pub fn notice(class: &str, markup: &str) -> String {
    format!("<div class=\"notice {class}\"><div>{markup}</div></div>\n")
}

pub fn badge(class: &str, markup: &str) -> String {
    format!("<span class=\"badge {class}\">{markup}</span>")
}

pub fn link(id: Id) -> String {
    format!("<a class=id href=\"call?id={id}\">{id}</a>")
}

/// A link to the unfinished calls with these parameters.
pub fn link_to_calls(parameters: &[(&str, &str)], markup: &str) -> String {
    format!("<a href=\"./?{}\">{markup}</a>", query(parameters.iter().copied()))
}

/// A description of a wait or an operation, with a link if it ends with a call's id.
pub fn with_link(description: &str) -> String {
    match description.rsplit_once(' ').map(|(what, last)| (what, last.parse())) {
        Some((what, Ok(id))) => format!("{} {}", text(what), link(id)),
        _ => text(description),
    }
}

/// The cell that identifies a call.
pub fn call_cell(id: Id, function: &str, version: u32) -> String {
    format!("<td class=call><b>{}</b> v{version}<small>{}</small>", text(function), link(id))
}

/// A query for an attribute.
pub fn query<'a>(parameters: impl IntoIterator<Item = (&'a str, &'a str)>) -> String {
    let pairs: Vec<_> = parameters.into_iter().map(|(name, value)| format!("{name}={}", part(value))).collect();
    pairs.join("&amp;")
}

/// The parameters with these names that have values.
pub fn kept<'a>(parameters: &'a Parameters, names: &'a [&'a str]) -> impl Iterator<Item = (&'a str, &'a str)> {
    names.iter().filter_map(|name| Some((*name, parameters.field(name)?)))
}

/// A field of a form, which keeps its value.
pub fn input(parameters: &Parameters, name: &str, label: &str, hint: &str) -> String {
    let value = escape(parameters.field(name).unwrap_or_default());
    format!("<label>{label}<input name={name} value=\"{value}\" placeholder=\"{hint}\"></label>\n")
}

/// A table, or the sentence `if_empty`.
pub fn table(columns: &[&str], rows: impl IntoIterator<Item = String>, if_empty: &str) -> String {
    let rows: String = rows.into_iter().collect();
    if rows.is_empty() {
        return format!("<p class=empty>{if_empty}</p>\n");
    }
    format!("<table>\n<thead><tr><th>{}<tbody>\n{rows}</table>\n", columns.join("<th>"))
}

pub fn card(markup: &str) -> String {
    format!("<section class=card>\n{markup}</section>\n")
}

/// A time relative to now, with the exact one as its tooltip.
pub fn time(millis: u64) -> String {
    let now = host::now();
    let relative = if millis > now {
        format!("in {}", format_span(now, millis))
    } else {
        format!("{} ago", format_span(millis, now))
    };
    format!("<time datetime={exact} title={exact}>{relative}</time>", exact = format_time(millis))
}

/// A number with separators: `100,000`.
pub fn count(number: impl std::fmt::Display) -> String {
    let digits = number.to_string();
    let mut grouped = String::new();
    for (nth, digit) in digits.chars().enumerate() {
        if nth > 0 && (digits.len() - nth).is_multiple_of(3) {
            grouped.push(',');
        }
        grouped.push(digit);
    }
    grouped
}
