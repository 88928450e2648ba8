//! The search of ended calls.

use axum::response::Response;

use super::html::{self, badge, input, kept, text};
use super::{Visit, actions};
use crate::shell::admin::{SEARCH_PARAMETERS, parse_search};
use crate::shell::http::Refusal;
use crate::shell::http::request::Parameters;
use crate::{EndedCall, Outcome, format_span};

pub(super) async fn page(visit: Visit) -> Response {
    visit.respond("Ended calls", content(&visit).await)
}

async fn content(visit: &Visit) -> Result<String, Refusal> {
    let parameters = Parameters::parse(&visit.uri, &SEARCH_PARAMETERS)?;
    let found = visit.functions.ended(&parse_search(&parameters)?).await?;
    let table = html::table(
        &["Outcome", "Call", "Key", "Result", "Ended", "Took", ""],
        found.calls.iter().map(|call| row(visit, call)),
        if found.next.is_some() { "No match so far." } else { "No match. Calls are kept for a day." },
    );
    let older = found.next.map(|cursor| {
        let cursor = cursor.to_string();
        let filters = kept(&parameters, &SEARCH_PARAMETERS).filter(|(name, _)| *name != "cursor");
        let query = html::query(filters.chain([("cursor", &*cursor)]));
        format!("<p class=padded><a href=\"history?{query}\">Search older calls</a></p>\n")
    });
    Ok(html::heading("Ended calls") + &html::card(&(search_form(&parameters) + &table + &older.unwrap_or_default())))
}

fn search_form(parameters: &Parameters) -> String {
    let option = |outcome: Outcome| {
        let selected = if parameters.field("outcome") == Some(outcome.as_str()) { " selected" } else { "" };
        format!("<option{selected}>{outcome}</option>")
    };
    let options: String = [Outcome::Done, Outcome::Failed, Outcome::Cancelled].map(option).concat();
    let fields = [
        input(parameters, "function", "Function", ""),
        input(parameters, "key", "Key", ""),
        format!("<label>Outcome<select name=outcome><option value=\"\">any</option>{options}</select></label>\n"),
        input(parameters, "since", "Ended since", "2h"),
        input(parameters, "until", "until", "2030-01-31T12:00Z"),
    ];
    format!("<form class=\"row padded\" action=history>\n{}<button>Search</button></form>\n", fields.concat())
}

fn row(visit: &Visit, call: &EndedCall) -> String {
    let outcome = call.outcome.as_str();
    format!(
        "<tr class={outcome}><td class=short>{}{}<td>{}<td class=wide>{}<td class=short>{}<td class=short>{}\
         <td class=short>{}\n",
        badge(outcome, outcome),
        html::call_cell(call.id, &call.function, call.version),
        text(call.key.as_deref().unwrap_or_default()),
        html::answer(&call.result),
        html::time(call.ended),
        format_span(call.began, call.ended),
        actions::buttons(visit, call.id, actions::after_end(call)),
    )
}
