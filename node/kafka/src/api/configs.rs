//! `DescribeConfigs`, `AlterConfigs` and `IncrementalAlterConfigs`.

use std::collections::HashSet;

use flexlog_protocol::topic::{Definition, Description};

use super::each;
use crate::Right;
use crate::config::{MIN_IN_SYNC, Setting, TopicConfig, check_retention};
use crate::error::{Code, Error, Result};
use crate::session::Session;
use crate::topics::{Topic, charge};
use crate::wire::{Decoded, Reader, Writer};

/// The kinds of resources.
const TOPIC: i8 = 2;
const BROKER: i8 = 4;
/// The operations of an incremental change.
const SET: i8 = 0;
const DELETE: i8 = 1;
const APPEND: i8 = 2;
const SUBTRACT: i8 = 3;
/// Lists the partitions that were changed on their own, if any. As a read-only default, tools do not copy it.
const DIFFERING: &str = "flexlog.differing.partitions";

/// Where a value comes from: the default, or the topic's own configuration.
pub(super) fn source_of(setting: &Setting) -> i8 {
    if setting.is_default { 5 } else { 1 }
}

pub(super) fn topic_config(values: &[(String, Option<String>)]) -> Result<TopicConfig> {
    let mut config = TopicConfig::default();
    values.iter().try_for_each(|(name, value)| config.set(name, value.as_deref()))?;
    Ok(config)
}

fn only_topics() -> Error {
    Code::INVALID_REQUEST.because("only topics can be configured: a broker's settings are the options of its node")
}

async fn settings(session: &Session, kind: i8, name: &str) -> Result<Vec<Setting>> {
    let gateway = &session.gateway;
    match kind {
        TOPIC => {
            session.authorize(Right::Describe, "kafka-describe", name)?;
            let topic = gateway.topics.load(name).await?;
            let Description { definition, differing } = gateway.topics.describe(&topic).await?;
            let value = Vec::from_iter(differing.iter().map(u32::to_string)).join(",");
            let differing = (!value.is_empty()).then_some(Setting { name: DIFFERING, value, is_default: true });
            Ok(TopicConfig::of(&definition).settings().chain(differing).collect())
        }
        BROKER => {
            let values = [
                ("auto.create.topics.enable", gateway.config.creates_topics.to_string()),
                ("delete.topic.enable", true.to_string()),
                ("log.cleanup.policy", "delete".to_owned()),
                ("num.partitions", gateway.config.partitions.to_string()),
            ];
            Ok(values.map(|(name, value)| Setting { name, value, is_default: true }).into())
        }
        _ => Err(only_topics()),
    }
}

pub(super) async fn describe(session: &Session, r: &mut Reader, w: &mut Writer) -> Decoded<()> {
    let resources = r.array(|r| Ok((r.i8()?, r.string()?, r.values(Reader::string)?)))?;
    let described = each(resources, async |(kind, name, keys)| {
        let mut found = settings(session, kind, &name).await.map_err(|error| error.retried_as(Code::REQUEST_TIMED_OUT));
        let is_wanted = |setting: &Setting| keys.is_empty() || keys.iter().any(|key| key == setting.name);
        found.iter_mut().for_each(|settings| settings.retain(is_wanted));
        (kind, name, found)
    });
    w.throttle(0).array(described.await, |w, (kind, name, found)| {
        w.code(&found).message(&found).i8(kind).string(&name).array(found.unwrap_or_default(), |w, setting| {
            w.string(setting.name).string(&setting.value).bool(kind != TOPIC || setting.name == DIFFERING);
            let source = if w.version == 0 { setting.is_default.into() } else { source_of(&setting) };
            // Not sensitive, without synonyms, of unknown type, and undocumented.
            w.i8(source).bool(false).since(1, |w| w.length(Some(0))).since(3, |w| w.i8(0).nullable_string(None))
        })
    });
    Ok(())
}

/// A setting's name, the operation, and the value.
type Change = (String, i8, Option<String>);

async fn configure(
    session: &Session,
    name: &str,
    changes: Vec<Change>,
    is_incremental: bool,
    only_validates: bool,
) -> Result<()> {
    session.authorize(Right::Manage, "kafka-configure", name)?;
    let mut named = HashSet::new();
    if let Some((twice, ..)) = changes.iter().find(|(setting, ..)| !named.insert(setting.clone())) {
        return Err(Code::INVALID_REQUEST.because(format_args!("the request names {twice} twice: name it once")));
    }
    charge(session.caller()?.client().await?, name).await?;
    for (_, _, value) in changes.iter().filter(|(name, operation, _)| name == MIN_IN_SYNC && *operation == SET) {
        let config = topic_config(&[(MIN_IN_SYNC.to_owned(), value.clone())])?;
        session.gateway.topics.copies.check_setting(config.min_in_sync()).await?;
    }
    let edit = |_: &Topic, definition: &mut Definition| {
        let mut config = TopicConfig::of(definition);
        if !is_incremental {
            config.reset();
        }
        for (name, operation, value) in changes.iter().filter(|(name, ..)| name != DIFFERING) {
            match (*operation, value.as_deref()) {
                (SET, value) => config.set(name, value)?,
                (DELETE, _) => config.set(name, None)?,
                (APPEND | SUBTRACT, Some(items)) => config.edit_list(name, items, *operation == APPEND)?,
                _ => {
                    let why = format_args!("the change of {name} is invalid: give a known operation, and a value");
                    return Err(Code::INVALID_REQUEST.because(why));
                }
            }
        }
        let before = definition.retention;
        config.save_in(definition)?;
        check_retention(name, before, definition.retention)?;
        Ok(!only_validates)
    };
    session.gateway.topics.change(name, edit).await
}

pub(super) async fn alter(session: &Session, r: &mut Reader, w: &mut Writer, is_incremental: bool) -> Decoded<()> {
    let change = |r: &mut Reader| Ok((r.string()?, if is_incremental { r.i8()? } else { SET }, r.nullable_string()?));
    let resources = r.array(|r| Ok((r.i8()?, r.string()?, r.array(change)?)))?;
    let only_validates = r.bool()?;
    let mut outcomes = Vec::new();
    for (kind, name, changes) in resources {
        let outcome = match kind {
            TOPIC => configure(session, &name, changes, is_incremental, only_validates).await,
            _ => Err(only_topics()),
        };
        outcomes.push((kind, name, outcome.map_err(|error| error.retried_as(Code::REQUEST_TIMED_OUT))));
    }
    w.throttle(0).array(outcomes, |w, (kind, name, outcome)| w.code(&outcome).message(&outcome).i8(kind).string(&name));
    Ok(())
}
