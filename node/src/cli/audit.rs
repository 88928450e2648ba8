//! `flexlog audit`: the audit logs of all processes, merged by time.

use clap::Args;
use flexlog_server::access::audit::{Entry, MAX_ENTRIES, Query, time_text};
use flexlog_server::access::command::Command;
use jiff::Timestamp;
use serde_json::json;

use super::moment::{self, Moment};
use super::rights::{self, Processes};
use super::{CONNECT_TIMEOUT, Common, Stop, amount, count, note};

/// Arguments of `flexlog audit`.
#[derive(Args)]
pub(crate) struct AuditArgs {
    /// Show only entries since this time: an age such as 2h, or a date.
    #[arg(long, value_name = "TIME", value_parser = moment::past)]
    since: Option<Moment>,
    /// Show only entries of this principal.
    #[arg(long, value_name = "NAME")]
    principal: Option<String>,
    /// Show only refused or delayed requests.
    #[arg(long)]
    refused: bool,
    /// Show the newest N entries.
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = amount::within::<usize>(1, MAX_ENTRIES as u64))]
    last: usize,
    #[command(flatten)]
    common: Common,
}

pub(crate) async fn run(args: AuditArgs) -> Result<(), Stop> {
    let AuditArgs { since, principal, refused, last, common } = args;
    since.iter().filter_map(|since| since.read_as.as_deref()).for_each(note);
    let since = since.map(|since| Timestamp::try_from(since.time)).transpose()?.map(time_text);
    let (client, query) = (common.connect().await?, Query { since, principal, only_refused: refused, last });
    let command = Command::Audit(query);
    let mut entries: Vec<Entry> = rights::ask(&client, &command).await?;
    for (name, reply) in
        Processes::of(&client).await?.ask::<Vec<Entry>>(common.builder(CONNECT_TIMEOUT)?, command).await?
    {
        match reply {
            Ok(more) => entries.extend(more),
            Err(silence) => note(&format!("the entries of '{name}' are missing: {}", silence.into_text())),
        }
    }
    entries.sort_by(|a, b| a.time.cmp(&b.time));
    let items = entries.drain(entries.len().saturating_sub(last)..).map(|entry| (json!(entry), row(entry)));
    rights::list(&common, ["TIME", "PROCESS", "PRINCIPAL", "FROM", "OUTCOME", "ACTION", "COLOR", "DETAIL"], items)
}

fn row(entry: Entry) -> [String; 8] {
    let Entry { time, process, principal, from, action, color, outcome, count: times, records, bytes, detail, .. } =
        entry;
    let sum = match (records, times) {
        (0, 1) => None,
        (0, _) => Some(format!("{times} times")),
        _ => Some(format!("{}, {}", count(records, "record"), count(bytes, "byte"))),
    };
    let detail = sum.into_iter().chain(detail).collect::<Vec<_>>().join("; ");
    // Names that were refused are any client's text.
    let shown = |text: &str| text.chars().map(|c| if c.is_control() { '\u{fffd}' } else { c }).collect::<String>();
    let (or_dash, outcome) = (|text: Option<String>| shown(text.as_deref().unwrap_or("-")), json!(outcome));
    let outcome = outcome.as_str().unwrap_or_default().to_owned();
    [time, process, shown(&principal), or_dash(from), outcome, action, or_dash(color), detail]
}
