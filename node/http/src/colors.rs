//! The routes that list, create, change, label, trim and delete colors.

use std::collections::BTreeMap;
use std::num::{NonZeroU32, NonZeroU64};
use std::time::Duration;

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use flexlog_client::{
    BoundChange, Client, ColorInfo, ColorSpec, Creation, Failure, LabelOutcome, Labels, Log, Retention, RetentionChange,
};
use flexlog_protocol::api::functions_state_of;
use flexlog_protocol::compaction::{self, POLICY_LABEL};
use flexlog_protocol::labels;
use flexlog_protocol::zone;
use futures::future::join_all;
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::call::Call;
use crate::caller::Missing;
use crate::compaction::{PolicyChange, compaction_json};
use crate::idempotency;
use crate::json::{Number, time};
use crate::precondition::{self, Precondition};
use crate::problem::{Code, Problem};
use crate::read::{DEFAULT_LIMIT, MAX_LIMIT};

/// The concurrent requests for stats to one set of shards.
const STATS_AT_ONCE: usize = 16;
/// How long a list waits for stats. A replica that has just started counts its records first.
const STATS_TIMEOUT: Duration = Duration::from_secs(5);

fn color_json(info: &ColorInfo, labels: &Labels) -> Value {
    let mut color = json!({
        "name": info.name,
        // A string, since it may exceed JavaScript's exact integers.
        "id": info.color.0.to_string(),
        "owner": info.owner,
        "shards": info.shards.iter().map(|shard| shard.shard.0).collect::<Vec<_>>(),
        "max_age_secs": info.retention.max_age_secs,
        "max_bytes": info.retention.max_bytes,
    });
    if let Some(seconds) = labels::key_lifetime(labels) {
        color["key_lifetime_secs"] = json!(seconds);
    }
    if let Some(policy) = compaction_json(labels) {
        color["compaction"] = policy;
    }
    if !labels.is_empty() {
        color["labels"] = json!(labels);
    }
    color
}

async fn with_labels(client: &Client, info: &ColorInfo) -> Result<Value, Problem> {
    Ok(color_json(info, &client.labels_of(&info.name, info.color).await?))
}

async fn stats_json(client: &Client, info: &ColorInfo) -> Result<Value, Problem> {
    let log = client.log(info)?;
    let stats = log.stats().await?;
    Ok(json!({
        "tail": Number(log.uncommitted().tail().await?),
        "count": stats.count,
        "bytes": stats.bytes,
        "first": stats.first.map(Number),
        "last": stats.last.map(Number),
        "first_time": stats.first_time.and_then(time),
        "last_time": stats.last_time.and_then(time),
    }))
}

pub(crate) async fn list(call: Call) -> Result<Response, Problem> {
    let query = call.query(&["after", "limit", "stats"])?;
    let after = query.parsed("after", "a color's name", |name| Some(name.to_owned()))?.filter(|name| !name.is_empty());
    let limit = query.count("limit", 1..=MAX_LIMIT)?.unwrap_or(DEFAULT_LIMIT);
    let has_stats = query.flag("stats")?;
    let client = &call.caller.reader.client;
    let _turn = call.caller.turn_to_scan().await?;
    // One more than the limit shows whether there is a next page.
    let mut infos: Vec<ColorInfo> = Vec::new();
    while infos.len() <= limit {
        let page = client.colors_after(infos.last().map(|last| last.name.clone()).or_else(|| after.clone())).await?;
        if page.is_empty() {
            break;
        }
        infos.extend(page);
    }
    let next = infos.get(limit).and(infos.get(limit - 1)).map(|last| last.name.clone());
    infos.truncate(limit);
    let mut labels = client.labels_of_page(after, &infos).await?;
    let mut colors: Vec<Value> =
        infos.iter().map(|info| color_json(info, &labels.remove(&info.color).unwrap_or_default())).collect();
    if has_stats {
        add_stats(client, &infos, &mut colors).await;
    }
    call.answer(&json!({ "colors": colors, "next": next }))
}

/// Adds the stats that arrive in time. A color that was deleted, may not be read or is unreachable gets none.
async fn add_stats(client: &Client, infos: &[ColorInfo], colors: &mut [Value]) {
    // Each set of shards is queried separately, so that an unreachable shard delays only its own colors.
    let mut groups: BTreeMap<Vec<_>, Vec<_>> = BTreeMap::new();
    for (info, color) in infos.iter().zip(colors) {
        groups.entry(info.shards.iter().map(|shard| shard.shard).collect()).or_default().push((info, color));
    }
    let groups: Vec<_> = groups.into_values().map(|group| add_group_stats(client, group)).collect();
    let _ = timeout(STATS_TIMEOUT, join_all(groups)).await;
}

async fn add_group_stats(client: &Client, mut group: Vec<(&ColorInfo, &mut Value)>) {
    for chunk in group.chunks_mut(STATS_AT_ONCE) {
        let mut requests = Vec::new();
        for (info, color) in chunk {
            requests.push(async move {
                if let Ok(stats) = stats_json(client, info).await {
                    color["stats"] = stats;
                }
            });
        }
        join_all(requests).await;
    }
}

pub(crate) async fn get(call: Call) -> Result<Response, Problem> {
    call.query(&[])?;
    let client = &call.caller.reader.client;
    let _turn = call.caller.turn_to_scan().await?;
    let info = client.color_info(call.color()).await?;
    let mut color = with_labels(client, &info).await?;
    color["stats"] = stats_json(client, &info).await?;
    call.answer(&color)
}

#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields)]
struct Settings {
    owner: Option<String>,
    width: Option<NonZeroU32>,
    #[serde(default, deserialize_with = "bound")]
    max_age_secs: BoundChange,
    #[serde(default, deserialize_with = "bound")]
    max_bytes: BoundChange,
    #[serde(default, deserialize_with = "bound")]
    key_lifetime_secs: BoundChange,
    #[serde(default)]
    compaction: PolicyChange,
    labels: Option<Labels>,
}

fn bound<'de, D: Deserializer<'de>>(from: D) -> Result<BoundChange, D::Error> {
    Ok(Option::<NonZeroU64>::deserialize(from)?.map_or(BoundChange::Remove, BoundChange::Set))
}

impl Settings {
    fn retention(&self) -> RetentionChange {
        RetentionChange { max_age_secs: self.max_age_secs, max_bytes: self.max_bytes }
    }

    fn spec(&self, name: &str) -> ColorSpec {
        let mut spec = ColorSpec::new(name).width(self.width).retention(self.retention());
        spec.owner.clone_from(&self.owner);
        spec.labels = self.labels.clone().unwrap_or_default();
        labels::change_key_lifetime(&mut spec.labels, self.key_lifetime_secs);
        if let PolicyChange::Replace(given) = &self.compaction {
            let policy = given.as_ref().map(|it| it.policy(&spec.labels));
            compaction::set(&mut spec.labels, policy.as_ref());
        }
        spec
    }

    fn matches(&self, info: &ColorInfo, labels: &Labels) -> bool {
        self.owner.as_ref().is_none_or(|owner| zone::is_position(owner, &info.owner))
            && self.width.is_none_or(|width| width.get() as usize == info.shards.len())
            && other_expiry(&self.spec(&info.name), info, labels).is_none()
            && self.compaction.matches(labels)
            && self.labels.iter().flatten().all(|(name, value)| labels.get(name) == Some(value))
    }
}

/// A setting by which a color loses records or keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Expiry {
    Retention,
    KeyLifetime,
    Compaction,
}

/// The first such setting in which an existing color differs from `spec`. A creator who omits one expects none.
#[must_use]
pub fn other_expiry(spec: &ColorSpec, info: &ColorInfo, labels: &Labels) -> Option<Expiry> {
    if spec.retention.apply(Retention::default()) != info.retention {
        Some(Expiry::Retention)
    } else if labels::key_lifetime(&spec.labels) != labels::key_lifetime(labels) {
        Some(Expiry::KeyLifetime)
    } else if spec.labels.contains_key(POLICY_LABEL) != labels.contains_key(POLICY_LABEL) {
        Some(Expiry::Compaction)
    } else {
        None
    }
}

/// Why a color must not get this retention unless the user insists.
#[must_use]
pub fn retention_hazard(color: &str, change: RetentionChange) -> Option<String> {
    let application = color.trim().strip_suffix(&functions_state_of(""))?;
    let sets_bound = [change.max_age_secs, change.max_bytes].iter().any(|bound| matches!(bound, BoundChange::Set(_)));
    sets_bound.then(|| {
        format!("color '{color}' holds the state of the application '{application}', which a retention would delete")
    })
}

fn check_retention(call: &Call, settings: &Settings, is_forced: bool) -> Result<(), Problem> {
    if !is_forced && let Some(why) = retention_hazard(call.color(), settings.retention()) {
        return Err(Problem::bad_request(why).next_step("Leave its size to the workers, or add ?force=true."));
    }
    Ok(())
}

fn check_labels(labels: &Labels) -> Result<(), Problem> {
    let problem = |why| match why {
        Failure::Unsupported(what) => Problem::bad_request(format!("a color cannot have {what}")),
        why => Problem::bad_request(why),
    };
    labels::check(labels).map_err(|why| problem(why).next_step("Send fewer, shorter or other labels."))
}

pub(crate) async fn create(call: Call) -> Result<Response, Problem> {
    let is_forced = call.query(&["force"])?.flag("force")?;
    let settings: Settings = if call.body.is_empty() { Settings::default() } else { call.json()? };
    check_retention(&call, &settings, is_forced)?;
    settings.labels.iter().try_for_each(check_labels)?;
    let client = &call.caller.reader.client;
    let spec = settings.spec(call.color());
    // A lookup comes first, since it needs fewer rights.
    let (status, info) = match (client.color_info(call.color()).await, call.precondition()) {
        (Err(error), Precondition::Exists) if error.is_no_such_color() => return Err(precondition::missing(&call)),
        (Err(error), _) if error.is_no_such_color() => match client.create_color(spec).await? {
            Creation::Created(info) => (StatusCode::CREATED, info),
            Creation::Exists(info) => (StatusCode::OK, info),
        },
        (found, _) => (StatusCode::OK, found?),
    };
    if status == StatusCode::OK && call.precondition() == Precondition::Missing {
        return Err(precondition::present());
    }
    let labels = client.labels_of(&info.name, info.color).await?;
    let color = color_json(&info, &labels);
    if status == StatusCode::OK && !call.body.is_empty() && !settings.matches(&info, &labels) {
        return Err(Problem::new(Code::COLOR_EXISTS, format!("the color already exists, as {color}")));
    }
    Ok((status, call.answer(&color)?).into_response())
}

pub(crate) async fn set_retention(call: Call) -> Result<Response, Problem> {
    let is_forced = call.query(&["force"])?.flag("force")?;
    let settings: Settings = call.json()?;
    check_retention(&call, &settings, is_forced)?;
    if settings.owner.is_some() || settings.width.is_some() {
        let problem = Problem::bad_request("the owner and the width of a color are fixed at its creation");
        return Err(problem.next_step("Leave them out, or create another color."));
    }
    if settings.labels.is_some() {
        return Err(Problem::bad_request("PATCH does not change labels").next_step("Use POST …/labels."));
    }
    precondition::forbid_change(&call)?;
    let client = &call.caller.reader.client;
    // A bound on size must never act without the compaction, so that begins first and ends last.
    if let PolicyChange::Replace(Some(given)) = &settings.compaction {
        let info = client.color_info(call.color()).await?;
        let labels = client.labels_of(&info.name, info.color).await?;
        client.log(&info)?.set_compaction(Some(&given.policy(&labels))).await?;
    }
    let info = client.set_retention(call.color(), settings.retention()).await?;
    client.log(&info)?.change_key_lifetime(settings.key_lifetime_secs).await?;
    if let PolicyChange::Replace(None) = settings.compaction {
        client.log(&info)?.set_compaction(None).await?;
    }
    call.answer(&with_labels(client, &info).await?)
}

pub(crate) async fn replace_labels(call: Call) -> Result<Response, Problem> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Change {
        expected: Labels,
        labels: Labels,
    }
    call.query(&[])?;
    let Change { expected, labels } = call.json()?;
    [&expected, &labels].into_iter().try_for_each(check_labels)?;
    precondition::forbid_change(&call)?;
    let log = call.caller.reader.client.existing_color(call.color()).await?;
    match log.replace_labels(&expected, &labels).await? {
        LabelOutcome::Replaced => call.answer(&json!({ "labels": labels })),
        LabelOutcome::Conflict(current) => {
            let detail = format!("the labels of color '{}' are not the expected ones", call.color());
            let step = "Apply the change to `labels`, and send it again with those as `expected`.";
            Err(Problem::new(Code::CONDITION_FAILED, detail).next_step(step).with_labels(&current))
        }
    }
}

pub(crate) async fn delete(call: Call) -> Result<StatusCode, Problem> {
    call.query(&[])?;
    precondition::forbid_change(&call)?;
    match call.caller.reader.client.delete_color(call.color()).await? {
        true => Ok(StatusCode::NO_CONTENT),
        false => Err(Problem::new(Code::NO_SUCH_COLOR, format!("there is no color named '{}'", call.color()))),
    }
}

pub(crate) async fn trim(call: Call) -> Result<Response, Problem> {
    let query = call.query(&["upto", "tag"])?;
    let upto = query.number("upto")?.ok_or_else(|| Problem::bad_request("upto=NUMBER is missing in the query"))?;
    let tag = &query.tag()?;
    precondition::forbid_change(&call)?;
    let trim = |log: Log| async move {
        if let Some(tag) = tag {
            log.tag(tag.clone()).trim(upto).await?;
            return Ok(upto);
        }
        let point = log.trim(upto).await?;
        idempotency::sweep(log).await;
        Ok(point)
    };
    let point = call.caller.reader.with(call.color(), Missing::Fail, trim).await?;
    call.answer(&json!({ "trimmed": Number(point) }))
}
