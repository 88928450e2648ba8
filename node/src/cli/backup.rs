//! `flexlog backup` and `flexlog restore`.

use std::num::NonZeroUsize;
use std::time::{Duration, SystemTime};

use clap::Args;
use flexlog_admin::backup::{self, Kept, Restored, Store, Summary, Verified};
use flexlog_objects::Location;
use serde_json::{Value, json};

use super::{Common, Stop, amount, count, moment, note};

/// Arguments of `flexlog backup`.
#[derive(Args)]
#[command(group(clap::ArgGroup::new("job").args(["color", "list", "verify", "keep"])))]
pub(crate) struct BackupArgs {
    /// Where the backups are: a folder, or s3://BUCKET/PREFIX.
    #[arg(value_name = "DEST")]
    destination: String,
    /// Only this color and its cursors; may be repeated.
    #[arg(long, value_name = "NAME")]
    color: Vec<String>,
    /// Take none, and list those that are there.
    #[arg(long)]
    list: bool,
    /// Take none, and check every byte that the newest one needs.
    #[arg(long)]
    verify: bool,
    /// With --verify: this backup.
    #[arg(long, value_name = "N", requires = "verify", conflicts_with_all = ["color", "list", "keep"],
          value_parser = amount::within::<u64>(1, u64::MAX))]
    id: Option<u64>,
    /// Take none, and drop all but the newest N.
    #[arg(long, value_name = "N", value_parser = amount::within::<usize>(1, u32::MAX.into()))]
    keep: Option<usize>,
    #[command(flatten)]
    common: Common,
}

/// Arguments of `flexlog restore`.
#[derive(Args)]
pub(crate) struct RestoreArgs {
    /// Where the backups are: a folder, or s3://BUCKET/PREFIX.
    #[arg(value_name = "SRC")]
    source: String,
    /// This backup, and not the newest.
    #[arg(long, value_name = "N", value_parser = amount::within::<u64>(1, u64::MAX))]
    id: Option<u64>,
    /// Only this color and its cursors; may be repeated.
    #[arg(long, value_name = "NAME")]
    color: Vec<String>,
    #[command(flatten)]
    common: Common,
}

/// Not by the parser of the arguments, which would repeat an address with a password in it.
fn open(address: &str) -> Result<Store, Stop> {
    Ok(Store::open(&Location::parse(address).map_err(|error| Stop::Usage(error.to_string()))?)?)
}

pub(super) async fn run(args: BackupArgs) -> Result<(), Stop> {
    let (store, common) = (open(&args.destination)?, &args.common);
    if args.list {
        return list(&store, &args).await;
    }
    if args.verify {
        return verify(&store, args.id, common).await;
    }
    if let Some(newest) = args.keep.and_then(NonZeroUsize::new) {
        return keep(&store, newest, common).await;
    }
    let summary = backup::take(&common.operator().await?, &store, &args.color, &note).await?;
    common.output().result(&as_json(&summary), [as_text(&summary)])
}

pub(super) async fn run_restore(args: RestoreArgs) -> Result<(), Stop> {
    let (store, cluster) = (open(&args.source)?, args.common.operator().await?);
    let Restored { id, colors, records, skipped } =
        backup::restore(&cluster, &store, args.id, &args.color, &note).await?;
    let mut text = format!("restored {} with {} from backup {id}", count(colors, "color"), count(records, "record"));
    if skipped > 0 {
        text += &format!("; skipped {} restored before", count(skipped, "color"));
    }
    let object = json!({ "backup": id, "colors": colors, "records": records, "skipped": skipped });
    args.common.output().result(&object, [text])
}

fn time_of(summary: &Summary) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_millis(summary.time_ms)
}

fn as_json(summary: &Summary) -> Value {
    let Summary { id, cluster, is_whole, colors, bytes, new_records, new_bytes, .. } = summary;
    json!({
        "backup": id, "time": moment::exact(time_of(summary)), "cluster": cluster.to_string(), "whole": is_whole,
        "colors": colors, "bytes": bytes, "new_records": new_records, "new_bytes": new_bytes,
    })
}

fn as_text(summary: &Summary) -> String {
    format!(
        "backup {} of {}: {}, {}; new: {}, {}",
        summary.id,
        moment::short(time_of(summary)),
        count(summary.colors, if summary.is_whole { "color" } else { "chosen color" }),
        count(summary.bytes, "byte"),
        count(summary.new_records, "record"),
        count(summary.new_bytes, "byte"),
    )
}

async fn list(store: &Store, args: &BackupArgs) -> Result<(), Stop> {
    let (ids, mut outcome) = (store.ids().await?, Ok(()));
    if ids.is_empty() {
        note(&format!("{} has no backup", args.destination));
    }
    for id in ids {
        match store.summary(id).await {
            Ok(summary) => args.common.output().result(&as_json(&summary), [as_text(&summary)])?,
            Err(error) => {
                note(&error.to_string());
                outcome = Err(Stop::Told);
            }
        }
    }
    outcome
}

async fn verify(store: &Store, id: Option<u64>, common: &Common) -> Result<(), Stop> {
    let Verified { summary: Summary { id, .. }, packs, records, faults } = backup::verify(store, id).await?;
    let faults: Vec<String> = faults.iter().map(ToString::to_string).collect();
    let object = json!({ "backup": id, "packs": packs, "records": records, "faults": faults });
    if faults.is_empty() {
        let text = format!("backup {id} is intact: {} in {}", count(records, "record"), count(packs, "pack"));
        return common.output().result(&object, [text]);
    }
    common.output().result(&object, faults)?;
    Err(Stop::Failed(format!("backup {id} is not intact: delete the damaged packs, and take a new backup")))
}

async fn keep(store: &Store, newest: NonZeroUsize, common: &Common) -> Result<(), Stop> {
    let Kept { kept, dropped, freed_bytes } = backup::keep(store, newest).await?;
    for id in kept.iter().rev().skip(newest.get()) {
        note(&format!("backup {id} stays too: later ones are of chosen colors only"));
    }
    let (stay, went) = (count(kept.len(), "backup"), dropped.len());
    let text = format!("kept {stay}, dropped {went}, freed {}", count(freed_bytes, "byte"));
    common.output().result(&json!({ "kept": kept, "dropped": dropped, "freed_bytes": freed_bytes }), [text])
}
