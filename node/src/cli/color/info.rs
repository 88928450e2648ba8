//! `flexlog info`: what a color holds, and where.

use std::time::SystemTime;

use clap::Args;
use flexlog_protocol::SeqNum;
use flexlog_protocol::quota::QuotaRequest;
use indicatif::BinaryBytes;
use serde_json::json;

use super::{place, with_key_lifetime, with_labels};
use crate::cli::terminal::{DIM, PLAIN};
use crate::cli::{Common, Stop, moment, suggest};

/// Arguments of `flexlog info`.
#[derive(Args)]
pub(crate) struct InfoArgs {
    /// The color.
    color: String,
    #[command(flatten)]
    common: Common,
}

pub(crate) async fn run(args: InfoArgs) -> Result<(), Stop> {
    let client = args.common.connect().await?;
    let info = suggest::if_missing(&client, &args.color, client.color_info(&args.color).await).await?;
    let log = client.log(&info)?;
    // In this order, so that the tail is above the last record.
    let (stats, tail) = (log.stats().await?, log.uncommitted().tail().await?);
    let tags = log.quota(QuotaRequest::Tags).await.ok();
    let labels = client.labels_of(&info.name, info.color).await?;
    let mut output = args.common.output();
    if output.is_json() {
        let mut object = with_labels(&info, &labels);
        for (name, value) in [
            ("tail", json!(tail.to_string())),
            ("count", json!(stats.count)),
            ("bytes", json!(stats.bytes)),
            ("first", json!(stats.first.map(|number| number.to_string()))),
            ("last", json!(stats.last.map(|number| number.to_string()))),
            ("first_time", json!(stats.first_time.map(moment::exact))),
            ("last_time", json!(stats.last_time.map(moment::exact))),
            ("tags", json!(tags)),
        ] {
            object[name] = value;
        }
        return output.result(&object, []);
    }
    let rounded = if stats.bytes < 1024 { String::new() } else { format!(" ({})", BinaryBytes(stats.bytes)) };
    for (name, value) in [
        ("color", info.name.clone()),
        ("records", stats.count.to_string()),
        ("bytes", format!("{}{rounded}", stats.bytes)),
        ("first", record(stats.first, stats.first_time)),
        ("last", record(stats.last, stats.last_time)),
        ("next", tail.to_string()),
        ("retention", with_key_lifetime(&info, &labels)),
        ("place", place(&info)),
        ("tags", tags.map_or_else(|| "not known".to_owned(), |tags| tags.to_string())),
    ] {
        output.field(DIM, format!("{name:<11}"), "")?;
        output.field(PLAIN, value, "\n")?;
    }
    for (name, value) in &labels {
        output.field(DIM, format!("{:<11}", "label"), "")?;
        output.field(PLAIN, format!("{name}={value}"), "\n")?;
    }
    output.flush()
}

fn record(number: Option<SeqNum>, time: Option<SystemTime>) -> String {
    match (number, time) {
        (None, _) => "none".to_owned(),
        (Some(number), None) => number.to_string(),
        (Some(number), Some(time)) => {
            format!("{number} at {} ({})", moment::short(time), moment::relative(time, SystemTime::now()))
        }
    }
}
