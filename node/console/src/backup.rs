//! `flexlog backup` and `flexlog restore`.

use std::num::NonZeroUsize;
use std::time::{Duration, SystemTime};

use clap::parser::ValueSource;
use clap::{ArgMatches, Args, FromArgMatches};
use flexlog_admin::backup::{self, Kept, LostRecords, Repository, RestoreOptions, Restored, Summary, Taken, Verified};
use flexlog_objects::Location;
use flexlog_protocol::ClusterId;
use serde_json::{Value, json};

use super::{Common, Running, Stop, amount, count, moment, note, suggest};

/// How long `--keep` and `--verify`, which work without a cluster, wait for one to identify itself.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of omitted colors and lost ranges that an error names.
const NAMES_SHOWN: usize = 10;

/// Arguments of `flexlog backup`.
#[derive(Args)]
#[command(group(clap::ArgGroup::new("job").args(["color", "list", "verify", "keep"])))]
#[command(group(clap::ArgGroup::new("offline").args(["list", "verify", "keep"])))]
pub struct BackupArgs {
    /// The backup location: a folder, or s3://BUCKET/PREFIX (also gs:// and az://).
    #[arg(value_name = "DEST")]
    destination: String,
    /// Only this color and its cursors; may be repeated.
    #[arg(long, value_name = "NAME")]
    color: Vec<String>,
    /// List the existing backups instead of taking one.
    #[arg(long)]
    list: bool,
    /// Verify the newest backup instead of taking one.
    #[arg(long)]
    verify: bool,
    /// With --verify: the id of the backup to verify.
    #[arg(long, value_name = "N", requires = "verify", conflicts_with_all = ["color", "list", "keep"],
          value_parser = amount::within::<u64>(1, u64::MAX))]
    id: Option<u64>,
    /// Delete all but the newest N backups instead of taking one.
    #[arg(long, value_name = "N", value_parser = amount::within::<usize>(1, u32::MAX.into()))]
    keep: Option<usize>,
    /// With --list, --verify or --keep: only the backups of the cluster with this id prefix.
    #[arg(long, value_name = "ID", requires = "offline", conflicts_with_all = ["id", "color"])]
    of: Option<String>,
    /// How long to wait for an unavailable shard or color before backing up the other colors without it.
    #[arg(long, value_name = "TIME", default_value = "15s", conflicts_with = "offline",
          value_parser = |text: &str| amount::wait(text, 86_400))]
    wait: Duration,
    /// Exit with 0 even if unavailable colors or lost records were left out.
    #[arg(long, conflicts_with = "offline")]
    allow_partial: bool,
    #[command(flatten)]
    cluster_is_named: ClusterIsNamed,
    #[command(flatten)]
    common: Common,
}

/// Arguments of `flexlog restore`.
#[derive(Args)]
pub struct RestoreArgs {
    /// The backup location: a folder, or s3://BUCKET/PREFIX (also gs:// and az://).
    #[arg(value_name = "SRC")]
    source: String,
    /// The id of the backup to restore [default: the newest].
    #[arg(long, value_name = "N", value_parser = amount::within::<u64>(1, u64::MAX))]
    id: Option<u64>,
    /// Only this color and its cursors; may be repeated.
    #[arg(long, value_name = "NAME")]
    color: Vec<String>,
    /// With one --color: restore it under this name.
    #[arg(long = "rename", value_name = "NAME", requires = "color")]
    new_name: Option<String>,
    /// Restore only the colors that the cluster lacks, for example after giving up a shard.
    #[arg(long, conflicts_with = "new_name")]
    missing: bool,
    /// Restore the newest backup of the cluster with this id prefix.
    #[arg(long, value_name = "ID", conflicts_with = "id")]
    of: Option<String>,
    #[command(flatten)]
    common: Common,
}

/// Whether `--cluster` or its variable was given. Whatever runs at the default address may be an unrelated cluster.
struct ClusterIsNamed(bool);

impl FromArgMatches for ClusterIsNamed {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        Ok(Self(matches.value_source("cluster") != Some(ValueSource::DefaultValue)))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Args for ClusterIsNamed {
    fn augment_args(command: clap::Command) -> clap::Command {
        command
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        command
    }
}

impl BackupArgs {
    /// The cluster whose backups are meant: that of `--of`, or the one that answers at `--cluster`.
    async fn owner(&self, store: &Repository) -> Result<Option<ClusterId>, Stop> {
        if self.of.is_some() || !self.cluster_is_named.0 {
            return find_cluster(store, self.of.as_deref()).await;
        }
        let connected = tokio::time::timeout(IDENTIFY_TIMEOUT, self.common.connect()).await;
        if !matches!(connected, Ok(Ok(_))) {
            note("the cluster does not answer, so its identity is not checked: name it with --of ID");
        }
        Ok(connected.ok().and_then(Result::ok).map(|client| client.cluster()))
    }
}

/// Resolves the value of `--of`.
async fn find_cluster(store: &Repository, prefix: Option<&str>) -> Result<Option<ClusterId>, Stop> {
    let Some(prefix) = prefix else { return Ok(None) };
    let clusters = store.clusters().await?;
    let matching: Vec<_> =
        clusters.iter().filter(|id| !prefix.is_empty() && id.to_string().starts_with(prefix)).collect();
    match matching[..] {
        [cluster] => Ok(Some(*cluster)),
        _ => Err(Stop::Failed(format!(
            "--of '{prefix}' matches {} with backups here: `flexlog backup DEST --list --json` shows the ids",
            count(matching.len(), "cluster")
        ))),
    }
}

/// Not by the parser of the arguments, which would repeat an address with a password in it.
fn open(address: &str) -> Result<Repository, Stop> {
    Ok(Repository::open(&Location::parse(address).map_err(|error| Stop::Usage(error.to_string()))?)?)
}

/// Runs `flexlog backup`.
pub fn run(args: BackupArgs) -> Running {
    Box::pin(backup_command(args))
}

async fn backup_command(args: BackupArgs) -> Result<(), Stop> {
    let (store, common) = (open(&args.destination)?, &args.common);
    if args.list {
        return list(&store, &args).await;
    }
    if args.verify {
        return verify(&store, &args).await;
    }
    if let Some(newest) = args.keep.and_then(NonZeroUsize::new) {
        return keep(&store, args.owner(&store).await?, newest, common).await;
    }
    let cluster = common.operator().await?;
    for name in &args.color {
        suggest::existing_color(cluster.client(), name).await?;
    }
    let taken = backup::take_available(&cluster, &store, &args.color, args.wait, &note).await?;
    common.output().result(&as_json(&taken), [as_text(&taken)])?;
    let Some(lack) = describe_lack(&taken) else { return Ok(()) };
    if args.allow_partial {
        note(&lack);
        return Ok(());
    }
    Err(Stop::Failed(format!("{lack}. See `flexlog status` and run this again, or accept that with --allow-partial")))
}

fn describe_lack(Taken { summary, omitted, lost_records, .. }: &Taken) -> Option<String> {
    let colors = omitted.iter().map(|name| format!("'{name}'"));
    let parts: Vec<String> = colors.chain(lost_records.iter().map(ToString::to_string)).collect();
    let shown = parts.chunks(NAMES_SHOWN).next()?.join(", ");
    let more = if parts.len() > NAMES_SHOWN { " and more (see --list --json)" } else { "" };
    let cause =
        if omitted.is_empty() { "no replica had an intact copy" } else { "a shard or a record was unavailable" };
    Some(format!("backup {} is stored, but lacks {shown}{more}, as {cause}", summary.id))
}

/// Runs `flexlog restore`.
pub fn run_restore(args: RestoreArgs) -> Running {
    Box::pin(restore_command(args))
}

async fn restore_command(args: RestoreArgs) -> Result<(), Stop> {
    let store = open(&args.source)?;
    let cluster = args.common.operator().await?;
    let mut options = RestoreOptions::default();
    options.id = match find_cluster(&store, args.of.as_deref()).await? {
        None => args.id,
        owner => Some(backup::newest(&store, owner, &|_| {}).await?),
    };
    options.names = args.color;
    options.new_name = args.new_name;
    options.only_missing = args.missing;
    let Restored { id, colors, records, skipped } = backup::restore(&cluster, &store, &options, &note).await?;
    let mut text = format!("restored {} with {} from backup {id}", count(colors, "color"), count(records, "record"));
    if skipped > 0 {
        let reason = if args.missing { "already in the cluster" } else { "restored before" };
        text += &format!("; skipped {} {reason}", count(skipped, "color"));
    }
    let object = json!({ "backup": id, "colors": colors, "records": records, "skipped": skipped });
    args.common.output().result(&object, [text])
}

fn time_of(summary: &Summary) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_millis(summary.time_ms)
}

fn as_json(Taken { summary, omitted, lost_records, .. }: &Taken) -> Value {
    let Summary { id, cluster, is_whole, colors, bytes, new_records, new_bytes, .. } = summary;
    let mut object = json!({
        "backup": id, "time": moment::exact(time_of(summary)), "cluster": cluster.to_string(), "whole": is_whole,
        "colors": colors, "bytes": bytes, "new_records": new_records, "new_bytes": new_bytes,
    });
    if !omitted.is_empty() {
        object["omitted"] = json!(omitted);
    }
    if !lost_records.is_empty() {
        let range =
            |it: &LostRecords| json!({ "color": it.color, "first": it.first.to_string(), "last": it.last.to_string() });
        object["lost_records"] = lost_records.iter().map(range).collect();
    }
    object
}

fn as_text(Taken { summary, omitted, lost_records, .. }: &Taken) -> String {
    let mut lack =
        if omitted.is_empty() { String::new() } else { format!("; lacks {}", count(omitted.len(), "color")) };
    if !lost_records.is_empty() {
        lack += "; lacks lost records";
    }
    format!(
        "backup {} of {}: {}, {}; new: {}, {}{lack}",
        summary.id,
        moment::short(time_of(summary)),
        count(summary.colors, if summary.is_whole || !lack.is_empty() { "color" } else { "chosen color" }),
        count(summary.bytes, "byte"),
        count(summary.new_records, "record"),
        count(summary.new_bytes, "byte"),
    )
}

async fn list(store: &Repository, args: &BackupArgs) -> Result<(), Stop> {
    let (ids, mut outcome) = (store.ids().await?, Ok(()));
    if ids.is_empty() {
        note(&format!("{} has no backup", args.destination));
    }
    let owner = find_cluster(store, args.of.as_deref()).await?;
    let is_shared = store.clusters().await?.len() > 1;
    for id in ids {
        match store.details(id).await {
            Ok(taken) if owner.is_some_and(|owner| owner != taken.summary.cluster) => {}
            Ok(taken) => {
                let cluster = if is_shared { format!("; cluster {}", taken.summary.cluster) } else { String::new() };
                args.common.output().result(&as_json(&taken), [as_text(&taken) + &cluster])?;
            }
            Err(error) => {
                note(&error.to_string());
                outcome = Err(Stop::Told);
            }
        }
    }
    outcome
}

async fn verify(store: &Repository, args: &BackupArgs) -> Result<(), Stop> {
    let common = &args.common;
    let (id, owner) = match args.id {
        Some(id) => (id, None),
        None => {
            let owner = args.owner(store).await?;
            (backup::newest(store, owner, &note).await?, owner)
        }
    };
    let Verified { summary, packs, records, faults } = backup::verify(store, Some(id)).await?;
    if let Some(owner) = owner.filter(|owner| *owner != summary.cluster) {
        note(&format!("cluster {owner} has no backup here: backup {id} is of cluster {}", summary.cluster));
    }
    if let Some(lack) = describe_lack(&store.details(id).await?) {
        note(&lack);
    }
    let faults: Vec<String> = faults.iter().map(ToString::to_string).collect();
    let object = json!({ "backup": id, "packs": packs, "records": records, "faults": faults });
    if faults.is_empty() {
        let text = format!("backup {id} is intact: {} in {}", count(records, "record"), count(packs, "pack"));
        return common.output().result(&object, [text]);
    }
    common.output().result(&object, faults)?;
    Err(Stop::Failed(format!("backup {id} is not intact: delete the damaged packs, and take a new backup")))
}

async fn keep(store: &Repository, owner: Option<ClusterId>, newest: NonZeroUsize, common: &Common) -> Result<(), Stop> {
    let Kept { kept, dropped, freed_bytes } = backup::keep_of(store, owner, newest, &note).await?;
    let (stay, went) = (count(kept.len(), "backup"), dropped.len());
    let text = format!("kept {stay}, dropped {went}, freed {}", count(freed_bytes, "byte"));
    common.output().result(&json!({ "kept": kept, "dropped": dropped, "freed_bytes": freed_bytes }), [text])
}
