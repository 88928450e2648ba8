//! `flexlog cluster compare`: finds records that differ between the replicas of a running cluster.
//!
//! Exit codes, as with `verify`: 0 all are equal, 1 some differ, 2 none differ but something could not be read.

use std::cell::RefCell;

use flexlog_admin::compare::{self, Event, Report, ShardReport, Version};
use flexlog_admin::drain;
use flexlog_admin::node::has_nodes;
use flexlog_protocol::{ReplicaId, address};
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use serde_json::{Value, json};

use crate::{Common, Running, Stop, count, note, printed};

/// The most differences that are printed as text, and the most bytes of each payload.
const MAX_SHOWN: u64 = 100;
const PREVIEW_BYTES: usize = 60;

/// Runs the command.
pub fn run(common: Common) -> Running {
    Box::pin(async move {
        match compare_all(&common).await {
            Err(Stop::Failed(why)) => Err(Stop::Usage(format!("cannot compare the replicas: {why}"))),
            outcome => outcome,
        }
    })
}

async fn compare_all(common: &Common) -> Result<(), Stop> {
    let cluster = common.operator().await?;
    let tree = drain::tree(&cluster).await?;
    let bar = ProgressBar::new(compare::estimate(&cluster, &tree).await).with_finish(ProgressFinish::AndClear);
    if let Ok(style) = ProgressStyle::with_template("[{wide_bar}] {percent}%, {eta} left, {human_pos} records") {
        bar.set_style(style.progress_chars("=> "));
    }
    bar.tick();
    let printer = RefCell::new(Printer { common, bar, differences: 0, unread: 0, other_times: 0, failure: None });
    let report = compare::compare(&cluster, &tree, &|event| printer.borrow_mut().on_event(event)).await?;
    printer.into_inner().finish(&report, has_nodes(&tree))
}

/// Prints each finding at once, and keeps only counts.
struct Printer<'a> {
    common: &'a Common,
    bar: ProgressBar,
    differences: u64,
    unread: u64,
    other_times: u64,
    failure: Option<Stop>,
}

impl Printer<'_> {
    fn print(&mut self, object: &Value, lines: Vec<String>) {
        match self.bar.suspend(|| self.common.output().result(object, lines)) {
            // The exit code must still give the result.
            Ok(()) | Err(Stop::OutputClosed) => {}
            Err(failure) => self.failure = Some(failure),
        }
    }

    fn on_event(&mut self, event: Event<'_>) {
        match event {
            Event::Compared { records, with_other_times } => {
                self.bar.inc(records);
                self.other_times += with_other_times;
            }
            Event::Differs { shard, color, number, versions } => {
                self.differences += 1;
                let mut lines = Vec::new();
                if self.differences <= MAX_SHOWN {
                    lines.push(format!("color '{}', record {number}, differs in shard {shard}:", color.name));
                    lines.extend(versions.iter().map(describe));
                }
                let as_json = |version: &Version| {
                    let record = version.record.as_ref().map(|record| printed::record(number, record, false));
                    json!({ "replicas": version.replicas, "record": record })
                };
                let versions = Value::from_iter(versions.iter().map(as_json));
                let object = json!({
                    "type": "difference", "color": color.name, "number": number.to_string(), "shard": shard,
                    "versions": versions,
                });
                self.print(&object, lines);
            }
            Event::Unread { replica, color, why } => {
                self.unread += 1;
                let name = color.map(|color| &color.name);
                let parts = [name.map(|name| format!("color '{name}'")), replica.map(|id| format!("replica {id}"))];
                let subject = Vec::from_iter(parts.into_iter().flatten()).join(" at ");
                let object = json!({ "type": "unread", "color": name, "replica": replica, "why": why });
                self.print(&object, vec![format!("{subject} was not compared: {why}")]);
            }
        }
    }

    fn finish(mut self, report: &Report, has_nodes: bool) -> Result<(), Stop> {
        let records = self.bar.position();
        self.bar.finish_and_clear();
        let Self { differences, unread, other_times, .. } = self;
        if differences > MAX_SHOWN && !self.common.json {
            note(&format!("only the first {MAX_SHOWN} differences are shown: --json has all"));
        }
        for shard in report.shards.iter().filter(|shard| shard.differences > 0) {
            let steps = remedy(shard, has_nodes);
            let object =
                json!({ "type": "remedy", "shard": shard.place.shard, "replace": shard.outvoted(), "text": steps });
            self.print(&object, steps);
        }
        if other_times > 0 {
            note(&format!(
                "only the time or trace context differs in {}, which count as equal",
                count(other_times, "record")
            ));
        }
        let advice = "not everything was compared. Replace nothing while a node is down: run this again once \
                      `flexlog status --check` passes. Then replace any replica that still cannot read a record";
        let (verdict, outcome) = match (differences, unread) {
            (0, 0) => ("all replicas are equal".to_owned(), Ok(())),
            (0, _) => ("INCOMPLETE".to_owned(), Err(Stop::Usage(advice.to_owned()))),
            (_, 0) => (count(differences, "difference"), Err(Stop::Told)),
            _ => (format!("{}, and INCOMPLETE", count(differences, "difference")), Err(Stop::Told)),
        };
        let object = json!({
            "type": "summary", "equal": outcome.is_ok(), "colors": report.colors, "records": records,
            "differences": differences, "unread": unread, "other_times": other_times,
        });
        let line = format!("compared {} of {}: {verdict}", count(records, "record"), count(report.colors, "color"));
        self.print(&object, vec![line]);
        self.failure.map_or(outcome, Err)
    }
}

fn names<'a>(replicas: impl IntoIterator<Item = &'a ReplicaId>) -> String {
    let ids: Vec<String> = replicas.into_iter().map(ToString::to_string).collect();
    format!("replica{} {}", if ids.len() == 1 { "" } else { "s" }, ids.join(", "))
}

fn describe(version: &Version) -> String {
    let replicas = names(&version.replicas);
    let Some(record) = &version.record else { return format!("  {replicas}: no record") };
    let payload = record.payload();
    let preview = payload[..payload.len().min(PREVIEW_BYTES)].escape_ascii();
    format!("  {replicas}: {}, checksum {:08x}, \"{preview}\"", count(payload.len(), "byte"), record.crc())
}

/// The steps that make a shard's replicas equal. A new replica copies from any member, so all wrong ones stop first.
fn remedy(report: &ShardReport, has_nodes: bool) -> Vec<String> {
    let shard = report.place.shard;
    let outvoted = report.outvoted();
    let mut lines = vec![match outvoted {
        Some(wrong) => format!("shard {shard}: replace {}, since the majority has other records:", names(wrong)),
        None if !report.is_complete() => format!(
            "shard {shard}: replace nothing yet, since a replica that was not compared may make a majority. Compare \
             again once `flexlog status --check` passes. Only if it stays unreadable, keep one of the others, and \
             replace the rest:"
        ),
        None => format!("shard {shard}: no majority decides. Choose one replica to keep, and replace the others:"),
    }];
    for info in report.place.replicas.iter().filter(|it| outvoted.is_none_or(|wrong| wrong.contains(&it.replica))) {
        lines.push(format!("  replica-{} at {}", info.replica, address::split(&info.address).0));
    }
    let mut steps = vec!["Save all versions, to append any that you need: `flexlog cluster compare --json > FILE`."];
    if has_nodes {
        steps.extend([
            "Stop the nodes of all replicas to replace. Appends wait while most nodes are stopped.",
            "Move each one's folder replica-N out of its node's --dir and of any --ssd, and only then start the nodes.",
        ]);
    } else {
        steps.extend([
            "If they are most of the `voters` in the topology file, name others, and run \
             `flexlog metadata apply --config FILE --yes`.",
            "Stop all replicas to replace.",
            "One at a time, give each a new id throughout the file, and run \
             `flexlog replica replace OLD NEW --config FILE`.",
            "Start the new replicas, with certificates if needed. If one votes, apply the voters as above.",
        ]);
    }
    steps.extend([
        "When `flexlog status --check` passes, compare again.",
        "Append the discarded versions that you need, and take a new backup: see \"Comparing replicas\" in the manual.",
    ]);
    lines.extend((1..).zip(steps).map(|(number, step)| format!("  {number}. {step}")));
    lines
}
