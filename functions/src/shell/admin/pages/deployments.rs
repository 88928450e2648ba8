//! The page of the code that an application runs, and of the modes of its tables.

use std::collections::BTreeMap;

use axum::response::Response;

use super::Visit;
use super::html::{self, badge, count, text};
use crate::shell::http::Refusal;
use crate::{Deployment, Functions, Mode, TableInfo};

const TITLE: &str = "Deployments";

pub(super) async fn page(visit: Visit) -> Response {
    visit.respond(TITLE, content(&visit.functions).await)
}

async fn content(functions: &Functions) -> Result<String, Refusal> {
    let (deployments, tables) = futures::try_join!(functions.deployments(), functions.tables())?;
    let mut parts = vec![html::heading(TITLE)];
    parts.push(html::card(&html::table(
        &["State", "Version", "Handler", "Unfinished calls", "Functions"],
        deployments.iter().rev().map(deployment_row),
        "No handler is deployed. <code>flexlog-functions deploy URL</code> adds one.",
    )));
    let own = own_functions(functions, &deployments);
    if !own.is_empty() {
        let row =
            |(version, names): (&u32, &Vec<String>)| format!("<tr><td class=short>v{version}<td>{}\n", links(names));
        parts.push("<h2>Functions of this worker</h2>\n".to_owned());
        parts.push(html::card(&html::table(&["Version", "Functions"], own.iter().rev().map(row), "")));
    }
    if !tables.is_empty() {
        parts.push("<h2>Tables whose mode was set</h2>\n".to_owned());
        parts.push(html::card(&html::table(&["Table", "Mode", "Chosen"], tables.iter().map(table_row), "")));
    }
    Ok(parts.concat())
}

/// The functions that this worker serves without a deployment, by version.
fn own_functions(functions: &Functions, deployments: &[Deployment]) -> BTreeMap<u32, Vec<String>> {
    let mut own: BTreeMap<u32, Vec<String>> = BTreeMap::new();
    for (name, version) in functions.engine.handlers.served() {
        let has_it = |deployment: &Deployment| deployment.version == version && deployment.functions.contains(&name);
        if !name.starts_with("flexlog.") && !deployments.iter().any(has_it) {
            own.entry(version).or_default().push(name);
        }
    }
    for names in own.values_mut() {
        names.sort();
    }
    own
}

fn links(functions: &[String]) -> String {
    let link = |name: &String| html::link_to_calls(&[("function", name)], &text(name));
    functions.iter().map(link).collect::<Vec<_>>().join(", ")
}

fn deployment_row(deployment: &Deployment) -> String {
    let state = match deployment.replaced_by {
        Some(later) => badge("plain", &format!("replaced by v{later}")),
        None => badge("done", "current"),
    };
    format!(
        "<tr><td class=short>{state}<td class=short><b>v{}</b><td><code>{}</code><small>{}, {}</small>\
         <td class=short>{}<td class=wide>{}\n",
        deployment.version,
        text(&deployment.url),
        text(&deployment.sdk),
        if deployment.streaming { "streaming" } else { "request and response" },
        count(deployment.unfinished),
        links(&deployment.functions),
    )
}

fn table_row(info: &TableInfo) -> String {
    let switching = if info.switching { "switching to " } else { "" };
    let mode = if info.mode == Mode::LogReads { "log-reads" } else { "log-writes" };
    let chosen = if info.auto {
        format!("automatically, after {} reads and {} writes", count(info.reads), count(info.writes))
    } else {
        "by an operator".to_owned()
    };
    format!("<tr><td><b>{}</b><td>{switching}{mode}<td class=wide>{chosen}\n", text(&info.table))
}
