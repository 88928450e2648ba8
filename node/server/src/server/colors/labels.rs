//! Answers requests about the labels of colors.

use flexlog_protocol::api::Failure;
use flexlog_protocol::compaction::{Compaction, POLICY_LABEL};
use flexlog_protocol::labels::{KEY_LIFETIME, LabelReply, LabelRequest, Labels, key_lifetime};
use flexlog_protocol::topic::Definition;
use flexlog_tree_config::ColorRecord;
use flexlog_tree_config::operations::{self, LabelChange, OperationError};

use super::catalog::{Catalog, color_name, metadata_failure};
use super::creation::Creator;
use super::finder::Query;
use crate::server::clients::fence::Fence;

/// The most colors that one request lists.
const COLORS_PER_PAGE: usize = 1000;

fn reply(record: &ColorRecord) -> LabelReply {
    let colors = Vec::from_iter((!record.is_tombstone()).then(|| (record.color, record.labels())));
    LabelReply { colors, ..LabelReply::default() }
}

/// Answers a request that has passed authorization. A list has only the colors whose names are `is_visible`.
pub(crate) async fn answer_labels(
    catalog: &Catalog,
    creator: &Creator,
    fence: &Fence,
    request: LabelRequest,
    is_visible: impl Fn(&ColorRecord) -> bool,
) -> Result<LabelReply, Failure> {
    let metadata = catalog.metadata();
    match request {
        LabelRequest::Get(color) => {
            let record = catalog.find(Query::Current(color)).await?;
            Ok(record.as_ref().map(reply).unwrap_or_default())
        }
        LabelRequest::Replace { color, change, expected, labels } => {
            check_change(&expected, &labels)?;
            match catalog.label_queue().replace(catalog, fence, LabelChange { color, change, expected, labels }).await {
                Err(OperationError::Missing(_)) => Ok(LabelReply::default()),
                Err(error) => Err(metadata_failure(error)),
                Ok(record) => Ok(LabelReply { is_replaced: record.label_change() == Some(change), ..reply(&record) }),
            }
        }
        LabelRequest::Create { name, placement, labels } => {
            check_change(&Labels::new(), &labels)?;
            let definition = Definition { labels, ..Definition::default() };
            Ok(reply(&creator.find_or_create(fence, &name, Some(placement), definition, None).await?.0))
        }
        LabelRequest::List { after } => {
            let mut after = after.as_deref().map(color_name).transpose()?;
            // The cursor must be a visible name, so pages without one are skipped.
            loop {
                let page = operations::colors_by_name(metadata, after.as_ref(), COLORS_PER_PAGE).await;
                let mut page = page.map_err(metadata_failure)?;
                after = page.last().map(|last| last.name.clone());
                page.retain(&is_visible);
                if after.is_none() || !page.is_empty() {
                    let all = page.iter().map(|record| (record.color, record.labels()));
                    let colors = all.filter(|(_, labels)| !labels.is_empty()).collect();
                    let next = page.last().map(|last| last.name.to_string());
                    return Ok(LabelReply { next, is_replaced: false, colors });
                }
                // Metadata in this process answers without yielding.
                tokio::task::yield_now().await;
            }
        }
    }
}

fn check_key_lifetime(labels: &Labels) -> Result<(), Failure> {
    match labels.get(KEY_LIFETIME) {
        Some(value) if key_lifetime(labels).is_none() => {
            Err(Failure::Unsupported(format!("the label {KEY_LIFETIME}={value}: give a number of seconds, at least 1")))
        }
        _ => Ok(()),
    }
}

/// Checks that the changed labels which nodes act on are valid.
pub(crate) fn check_change(before: &Labels, after: &Labels) -> Result<(), Failure> {
    if after.get(POLICY_LABEL) != before.get(POLICY_LABEL) {
        Compaction::of(after)?;
    }
    if after.get(KEY_LIFETIME) != before.get(KEY_LIFETIME) {
        check_key_lifetime(after)?;
    }
    Ok(())
}
