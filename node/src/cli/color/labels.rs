//! `flexlog color labels`.

use std::collections::BTreeSet;

use clap::Args;
use flexlog_client::{Failure, LabelOutcome, Labels};
use serde_json::json;

use crate::cli::terminal::PLAIN;
use crate::cli::{Common, Stop, suggest};

/// Arguments of `flexlog color labels`.
#[derive(Args)]
pub(crate) struct LabelsArgs {
    /// The color.
    color: String,
    /// Add or change this label; may be repeated.
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse)]
    set: Vec<(String, String)>,
    /// Remove this label; may be repeated.
    #[arg(long, value_name = "NAME")]
    remove: Vec<String>,
    /// Change nothing unless this label has this value; may be repeated.
    #[arg(long = "if", value_name = "NAME=VALUE", value_parser = parse)]
    if_equal: Vec<(String, String)>,
    /// Change nothing if the color has this label; may be repeated.
    #[arg(long, value_name = "NAME")]
    if_none: Vec<String>,
    #[command(flatten)]
    common: Common,
}

pub(super) fn parse(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
        _ => Err("write the label's name and its value: NAME=VALUE".to_owned()),
    }
}

/// Refuses labels that are beyond the limits.
pub(super) fn check(color: &str, labels: &Labels) -> Result<(), Stop> {
    match flexlog_protocol::labels::check(labels) {
        Err(Failure::Unsupported(what)) => Err(Stop::Failed(format!("color '{color}' cannot have {what}"))),
        checked => Ok(checked?),
    }
}

/// Refuses a name that is given twice, since only one of its changes could apply.
pub(super) fn check_distinct<'a>(names: impl IntoIterator<Item = &'a String>) -> Result<(), Stop> {
    let mut seen = BTreeSet::new();
    let repeated = names.into_iter().find(|name| !seen.insert(*name));
    repeated.map_or(Ok(()), |name| Err(Stop::Usage(format!("the label '{name}' is given twice: give it once"))))
}

impl LabelsArgs {
    /// The name of the first label whose condition is false.
    fn failed_condition(&self, labels: &Labels) -> Option<&String> {
        let unequal = self.if_equal.iter().find(|(name, value)| labels.get(name) != Some(value));
        unequal.map(|(name, _)| name).or_else(|| self.if_none.iter().find(|name| labels.contains_key(*name)))
    }

    fn apply(&self, labels: &Labels) -> Labels {
        let kept = labels.clone().into_iter().filter(|(name, _)| !self.remove.contains(name));
        kept.chain(self.set.iter().cloned()).collect()
    }
}

pub(super) async fn run(args: LabelsArgs) -> Result<(), Stop> {
    check_distinct(args.set.iter().map(|(name, _)| name).chain(&args.remove))?;
    let client = args.common.connect().await?;
    let log = suggest::existing_color(&client, &args.color).await?;
    let color = log.name();
    let mut output = args.common.output();
    let mut current = client.labels_of(color, log.color()).await?;
    let labels = loop {
        if let Some(name) = args.failed_condition(&current) {
            if output.is_json() {
                output.result(&json!({ "color": color, "condition_failed": true, "labels": current }), [])?;
                return Err(Stop::Told);
            }
            let found = current.get(name).map_or_else(|| "not set".to_owned(), |value| format!("{value:?}"));
            return Err(Stop::Failed(format!(
                "nothing was changed: the label '{name}' of {color} is {found}. Repeat with a condition that holds now"
            )));
        }
        let labels = args.apply(&current);
        if labels == current {
            break labels;
        }
        check(color, &labels)?;
        match log.replace_labels(&current, &labels).await? {
            LabelOutcome::Replaced => break labels,
            LabelOutcome::Conflict(found) => current = found,
        }
    };
    if output.is_json() {
        return output.result(&json!({ "color": color, "labels": labels }), []);
    }
    for (name, value) in &labels {
        output.field(PLAIN, format!("{name}={value}"), "\n")?;
    }
    output.flush()
}
