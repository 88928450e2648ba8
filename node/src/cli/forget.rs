//! `flexlog forget`: frees tag slots. A shard keeps the last number of each tag, even after its records are trimmed.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use flexlog_client::{Log, PrevOutcome};
use flexlog_protocol::api::SpentTags;
use flexlog_protocol::{SeqNum, Tag};
use serde_json::json;

use super::source::Source;
use super::{Common, Stop, count, suggest, tags};

/// How long, and how often, to wait for a replica to learn of forgotten tags.
const RETRY_AFTER: Duration = Duration::from_millis(20);
const MAX_LATE: u32 = 250;

/// Arguments of `flexlog forget`.
#[derive(Args)]
pub(crate) struct ForgetArgs {
    /// The color.
    color: String,
    /// The tags to forget [default: all that a trim of the color has left without records].
    #[arg(value_name = "TAG", value_parser = tags::known)]
    tags: Vec<Tag>,
    /// Read more tags from this file, one per line.
    #[arg(long, value_name = "F")]
    file: Option<PathBuf>,
    /// Forget the named tags even if they have records, and trim those records under them.
    #[arg(long)]
    records: bool,
    /// Only release the slots of the named tags. Their records stay readable, and conditions treat the tags as unused.
    #[arg(long, conflicts_with = "records")]
    keep_records: bool,
    #[command(flatten)]
    common: Common,
}

pub(crate) async fn run(args: ForgetArgs) -> Result<(), Stop> {
    let client = args.common.connect().await?;
    let log = suggest::existing_color(&client, &args.color).await?.uncommitted();
    let mut named = args.tags;
    if let Some(file) = &args.file {
        named.extend(Source::open(Some(file))?.tags().await?);
    }
    let forgotten = match named.is_empty() && args.file.is_none() {
        true if args.keep_records => {
            return Err(Stop::Usage("--keep-records needs tags: name them, or pass --file".to_owned()));
        }
        false if args.keep_records => release(&log, named).await?,
        true => spent(&log).await?,
        false => named_tags(&log, named, args.records).await?,
    };
    let verb = if args.keep_records { "released" } else { "forgot" };
    let line = format!("{verb} {} of {}", count(forgotten, "tag"), args.color);
    args.common.output().result(&json!({ "color": args.color, "forgotten": forgotten }), [line])
}

/// Forgets all tags whose records are trimmed.
pub(super) async fn spent(log: &Log) -> Result<usize, Stop> {
    // The queried replica may lag, and still list forgotten tags.
    let (mut forgotten, mut late) = (BTreeSet::new(), 0);
    loop {
        let SpentTags { point, tags } = log.spent_tags().await?;
        let before = forgotten.len();
        forgotten.extend(tags.iter().cloned());
        if forgotten.len() > before {
            late = 0;
            log.forget_tags(tags, point).await?;
        } else if !tags.is_empty() && late < MAX_LATE {
            late += 1;
            tokio::time::sleep(RETRY_AFTER).await;
        } else {
            return Ok(forgotten.len());
        }
    }
}

async fn release(log: &Log, named: Vec<Tag>) -> Result<usize, Stop> {
    let Some(upto) = log.tail().await?.below() else { return Ok(0) };
    let mut found = Vec::new();
    for tag in named {
        found.push(tags::of(Some(log), tag).await?);
    }
    let count = found.len();
    log.release_tags(found, upto).await?;
    Ok(count)
}

async fn named_tags(log: &Log, named: Vec<Tag>, with_records: bool) -> Result<usize, Stop> {
    let Some(upto) = log.tail().await?.below() else { return Ok(0) };
    let count = named.len();
    let mut found = Vec::new();
    for tag in named {
        let tag = tags::of(Some(log), tag).await?;
        if !with_records && let PrevOutcome::Record { number, .. } = log.tag(tag.clone()).read_prev(SeqNum::MAX).await?
        {
            let name = String::from_utf8_lossy(tag.as_bytes()).into_owned();
            return Err(Stop::Failed(format!(
                "the tag {name} has records, the last is {number}: trim them first, or add --records to trim them \
                 now. No tag was forgotten. To free its slot and keep the records, use --keep-records"
            )));
        }
        found.extend(tags::also_meant(log, &tag).await?);
        found.push(tag);
    }
    log.forget_tags(found, upto).await?;
    Ok(count)
}
