//! `flexlog color`, `flexlog colors` and `flexlog trim`.

mod compaction;
pub(super) mod delete;
pub(super) mod info;
mod labels;
mod relocate;
mod tails;

use std::collections::BTreeMap;
use std::num::NonZeroU32;

use clap::{Args, Subcommand};
use flexlog_client::{ColorError, ColorSpec, Creation};
use flexlog_http::colors::{Expiry, other_expiry};
use flexlog_protocol::api::{BoundChange, ColorInfo, Retention, RetentionChange};
use flexlog_protocol::labels::{change_key_lifetime, key_lifetime};
use flexlog_protocol::zone;
use flexlog_protocol::{Compaction, Labels, SeqNum, Tag};
use serde_json::{Value, json};

use self::compaction::CompactionArgs;
use self::tails::Tails;
use super::output::object;
use super::terminal::BOLD;
use super::{Common, Stop, amount, forget, note, number, suggest, tags};

/// Arguments of `flexlog trim`.
#[derive(Args)]
pub(crate) struct TrimArgs {
    /// The color.
    color: String,
    /// The last number to delete, as EPOCH.COUNTER.
    #[arg(value_parser = number, allow_negative_numbers = true)]
    number: SeqNum,
    /// Trim only this tag. A record with several tags is deleted once it is trimmed under each.
    #[arg(long, value_name = "TAG", value_parser = tags::known)]
    tag: Option<Tag>,
    /// Also free the slots of all tags whose records are trimmed: see `flexlog forget`.
    #[arg(long, conflicts_with = "tag")]
    forget_tags: bool,
    #[command(flatten)]
    common: Common,
}

/// What `flexlog color` does.
#[derive(Subcommand)]
pub(crate) enum ColorCommand {
    /// Create a color, optionally with its placement and retention. An existing one is never changed.
    Create(CreateArgs),
    /// Change a color's retention, key lifetime or compaction.
    Set(SetArgs),
    /// Show or change a color's labels.
    Labels(labels::LabelsArgs),
    /// Move a color to another owner or other shards while it is in use. It keeps its records and numbers.
    Move(relocate::MoveArgs),
    /// Permanently delete a color with its records, tags and cursors.
    Delete(delete::DeleteArgs),
    /// List the colors, as `flexlog colors` does.
    #[command(alias = "ls")]
    List(Common),
}

/// How long records are kept.
#[derive(Args)]
struct Bounds {
    /// Delete records older than this: 90s, 15m (minutes), 12h, 7d, 6mo, 1y, or none. A month is 30 days, a year 365.
    #[arg(long, value_name = "AGE", value_parser = amount::age)]
    max_age: Option<BoundChange>,
    /// Keep this many bytes of the newest records, and delete older ones: 64MiB, 10GiB, 10G, or none.
    #[arg(long, value_name = "SIZE", value_parser = amount::size)]
    max_bytes: Option<BoundChange>,
    /// Release idempotency keys older than this, and keep their records: 15m, 24h, 7d, or none. With none, a key lasts
    /// until its records are trimmed.
    #[arg(long, value_name = "AGE", value_parser = parse_key_lifetime)]
    key_lifetime: Option<BoundChange>,
    /// Allow a retention on the state of an application's functions, although it deletes live data.
    #[arg(long)]
    force: bool,
}

fn parse_key_lifetime(text: &str) -> Result<BoundChange, String> {
    if text.trim().trim_end_matches(char::is_alphabetic).trim_end().parse::<u64>() == Ok(0) {
        return Err("a key lifetime is at least 1s: write none to keep keys until their records are trimmed".to_owned());
    }
    amount::age(text)
}

impl Bounds {
    fn check(&self, color: &str) -> Result<(), Stop> {
        match flexlog_http::colors::retention_hazard(color, self.change()) {
            Some(why) if !self.force => {
                Err(Stop::Failed(format!("{why}: leave its size to the workers, or add --force")))
            }
            _ => Ok(()),
        }
    }

    /// Reports that an age was read as minutes before anything is trimmed, since some users mean months by `m`.
    fn say_minutes(&self, color: &str) {
        if let Some(BoundChange::Set(age)) = self.max_age
            && let Some(minutes) = amount::of_seconds(age).strip_suffix('m')
        {
            note(&format!("records of {color} are trimmed after {minutes} minutes (months are written {minutes}mo)"));
        }
    }

    fn change(&self) -> RetentionChange {
        RetentionChange {
            max_age_secs: self.max_age.unwrap_or_default(),
            max_bytes: self.max_bytes.unwrap_or_default(),
        }
    }
}

/// Arguments of `flexlog color create`.
#[derive(Args)]
pub(crate) struct CreateArgs {
    /// The color.
    color: String,
    /// The sequencer that numbers its records: a position, or a zone such as eu/fra [default: the cluster chooses].
    #[arg(long, value_name = "POSITION")]
    owner: Option<String>,
    /// The number of shards to spread it across [default: 1].
    #[arg(long, value_name = "N", value_parser = amount::within::<u32>(1, u32::MAX.into()))]
    width: Option<u32>,
    /// Add this label; may be repeated.
    #[arg(long = "label", value_name = "NAME=VALUE", value_parser = labels::parse)]
    labels: Vec<(String, String)>,
    #[command(flatten)]
    bounds: Bounds,
    #[command(flatten)]
    compaction: CompactionArgs,
    #[command(flatten)]
    common: Common,
}

/// Arguments of `flexlog color set`.
#[derive(Args)]
#[command(group(
    clap::ArgGroup::new("bounds")
        .args(["max_age", "max_bytes", "key_lifetime", "compact", "no_compact"])
        .required(true)
        .multiple(true)
))]
pub(crate) struct SetArgs {
    /// The color.
    color: String,
    #[command(flatten)]
    bounds: Bounds,
    #[command(flatten)]
    compaction: CompactionArgs,
    #[command(flatten)]
    common: Common,
}

pub(crate) async fn run_trim(args: TrimArgs) -> Result<(), Stop> {
    let client = args.common.connect().await?;
    let log = suggest::existing_color(&client, &args.color).await?;
    let (color, output) = (&args.color, args.common.output());
    if let Some(tag) = args.tag {
        let (tag, point) = (tags::of(Some(&log), tag).await?, args.number);
        let name = String::from_utf8_lossy(tag.as_bytes()).into_owned();
        log.tag(tag).trim(point).await?;
        let line = format!("trimmed {color} up to and including {point} for tag {name}");
        return output.result(&json!({ "color": color, "tag": name, "trimmed": point.to_string() }), [line]);
    }
    let point = log.trim(args.number).await?;
    if args.forget_tags {
        forget::spent(&log).await?;
    }
    let line = format!("trimmed {color} up to and including {point}");
    output.result(&json!({ "color": color, "trimmed": point.to_string() }), [line])
}

pub(crate) async fn run_color(command: ColorCommand) -> Result<(), Stop> {
    match command {
        ColorCommand::Create(args) => create(args).await,
        ColorCommand::Set(args) => set(args).await,
        ColorCommand::Labels(args) => labels::run(args).await,
        ColorCommand::Move(args) => relocate::run(args).await,
        ColorCommand::Delete(args) => delete::run(args).await,
        ColorCommand::List(args) => run_colors(args).await,
    }
}

async fn create(args: CreateArgs) -> Result<(), Stop> {
    labels::check_distinct(args.labels.iter().map(|(name, _)| name))?;
    args.bounds.check(&args.color)?;
    args.bounds.say_minutes(&args.color);
    let client = args.common.connect().await?;
    let width = args.width.and_then(NonZeroU32::new);
    let mut spec = ColorSpec::new(&args.color).width(width).retention(args.bounds.change());
    spec.owner.clone_from(&args.owner);
    spec.labels = args.compaction.applied_to(&args.labels.iter().cloned().collect())?;
    change_key_lifetime(&mut spec.labels, args.bounds.key_lifetime.unwrap_or_default());
    labels::check(&args.color, &spec.labels)?;
    // A lookup comes first, since it needs fewer rights.
    let info = match client.color_info(&args.color).await {
        Err(error) if error.is_no_such_color() => match client.create_color(spec.clone()).await? {
            Creation::Created(info) => {
                return print(&args.common, &info, &client.labels_of(&info.name, info.color).await?);
            }
            Creation::Exists(info) => info,
        },
        found => found?,
    };
    // An existing color with the same settings is accepted, so that a script may run twice.
    let labels = client.labels_of(&info.name, info.color).await?;
    let has_settings = spec != ColorSpec::new(&args.color) || args.bounds.key_lifetime.is_some();
    let expiry = if has_settings { other_expiry(&spec, &info, &labels) } else { None };
    let why = if !is_there(&args, &info) {
        format!("{}: to change that, use `flexlog color move`", place(&info))
    } else if expiry == Some(Expiry::Retention) {
        format!("{}: to change that, use `flexlog color set`", in_words(&info.retention))
    } else if expiry == Some(Expiry::KeyLifetime) {
        "with another key lifetime: to change that, use `flexlog color set`".to_owned()
    } else if expiry == Some(Expiry::Compaction) || args.compaction.applied_to(&labels)? != labels {
        "with another compaction policy: to change that, use `flexlog color set`".to_owned()
    } else if let Some((name, value)) = args.labels.iter().find(|(name, value)| labels.get(name) != Some(value)) {
        format!("without the label {name}={value}: to change that, use `flexlog color labels`")
    } else {
        note(&format!("color '{}' already exists, and keeps its settings", info.name));
        return print(&args.common, &info, &labels);
    };
    Err(Stop::Failed(format!("color '{}' already exists, {why}", info.name)))
}

/// Whether a color is where it was asked for.
fn is_there(args: &CreateArgs, info: &ColorInfo) -> bool {
    args.owner.as_ref().is_none_or(|owner| zone::is_position(owner, &info.owner))
        && args.width.is_none_or(|width| width as usize == info.shards.len())
}

/// A color's owner and shards, in words.
fn place(info: &ColorInfo) -> String {
    let shards: Vec<_> = info.shards.iter().map(|shard| shard.shard.to_string()).collect();
    let word = if shards.len() == 1 { "shard" } else { "shards" };
    format!("owner {}, {word} {}", info.owner, shards.join(", "))
}

async fn set(args: SetArgs) -> Result<(), Stop> {
    args.bounds.check(&args.color)?;
    args.bounds.say_minutes(&args.color);
    let client = args.common.connect().await?;
    // A bound on size must never act without the compaction, so that begins first and ends last.
    if args.compaction.is_enabled() {
        let log = suggest::if_missing(&client, &args.color, client.existing_color(&args.color).await).await?;
        args.compaction.apply(&log).await?;
    }
    let changed = client.set_retention(&args.color, args.bounds.change()).await;
    let info = suggest::if_missing(&client, &args.color, changed).await?;
    client.log(&info)?.change_key_lifetime(args.bounds.key_lifetime.unwrap_or_default()).await?;
    if !args.compaction.is_enabled() {
        args.compaction.apply(&client.log(&info)?).await?;
    }
    print(&args.common, &info, &client.labels_of(&info.name, info.color).await?)
}

fn print(common: &Common, info: &ColorInfo, labels: &Labels) -> Result<(), Stop> {
    let line = format!("{}  ({}, {})", info.name, place(info), with_key_lifetime(info, labels));
    common.output().result(&with_labels(info, labels), [line])
}

/// A color's retention, and any key lifetime and compaction, in words.
fn with_key_lifetime(info: &ColorInfo, labels: &Labels) -> String {
    let keys = key_lifetime(labels).map(|seconds| format!(", idempotency keys {}", amount::of_seconds(seconds)));
    let policy = Compaction::of(labels).unwrap_or_default();
    let compacted = policy.map(|policy| format!(", compacted by the header {}", policy.key_header));
    in_words(&info.retention) + &keys.unwrap_or_default() + &compacted.unwrap_or_default()
}

fn with_labels(info: &ColorInfo, labels: &Labels) -> Value {
    let mut object = as_json(info);
    if let Some(seconds) = key_lifetime(labels) {
        object["key_lifetime_secs"] = json!(seconds);
    }
    if let Some(policy) = flexlog_http::compaction::compaction_json(labels) {
        object["compaction"] = policy;
    }
    if !labels.is_empty() {
        object["labels"] = json!(labels);
    }
    object
}

fn as_json(info: &ColorInfo) -> Value {
    let shards: Vec<_> = info.shards.iter().map(|shard| shard.shard).collect();
    let Retention { max_age_secs: age, max_bytes: bytes } = info.retention;
    object!(Some(info) => name, owner; "id": info.color.0, "shards": shards, "max_age_secs": age, "max_bytes": bytes)
}

fn in_words(retention: &Retention) -> String {
    let age = retention.max_age_secs.map(|age| format!("kept {}", amount::of_seconds(age)));
    let bytes = retention.max_bytes.map(|bytes| format!("the newest {} kept", amount::of_bytes(bytes)));
    let words: Vec<String> = age.into_iter().chain(bytes).collect();
    if words.is_empty() { "kept until trimmed".to_owned() } else { words.join(", ") }
}

pub(crate) async fn run_colors(common: Common) -> Result<(), Stop> {
    let cluster = common.operator().await?;
    let client = cluster.client();
    let mut tails = Tails::new(&cluster);
    let mut output = common.output();
    let mut last = None;
    loop {
        let page = client.colors_after(last.clone()).await.map_err(not_listed)?;
        let Some(info) = page.last() else { break };
        let after = last.replace(info.name.clone());
        let mut labels = if output.is_json() {
            client.labels_of_page(after, &page).await.map_err(not_listed)?
        } else {
            BTreeMap::new()
        };
        for (info, tail) in page.iter().zip(tails.of(&page).await?) {
            if output.is_json() {
                let mut object = with_labels(info, &labels.remove(&info.color).unwrap_or_default());
                object["tail"] = tail.ok().map(|tail| tail.to_string()).into();
                output.object(&object)?;
            } else {
                let kept = if info.retention.is_unlimited() { "" } else { &format!(", {}", in_words(&info.retention)) };
                output.field(BOLD, &info.name, "  ")?;
                let tail = tail.map_or_else(|why| format!("not known while {why}"), |tail| tail.to_string());
                output.line(&format!("(next number {tail}, {}{kept})", place(info)))?;
            }
        }
    }
    output.flush()
}

/// The client's messages are about one color.
fn not_listed(error: ColorError) -> Stop {
    Stop::Failed(match error {
        ColorError::Failed { address, why, .. } => format!("cannot list the colors at {address}: {why}"),
        ColorError::NoAnswer { source, .. } => format!("cannot list the colors: {source}"),
        other => other.to_string(),
    })
}
