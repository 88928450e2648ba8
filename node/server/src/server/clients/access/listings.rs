//! Filters lookups, the list of colors and the status by what a principal may see.

use bytes::Bytes;
use flexlog_admin::control::Control;
use flexlog_admin::node::NodeList;
use flexlog_protocol::api::{Answer, Failure, RequestId, Status};
use flexlog_protocol::compaction::POLICY_LABEL;
use flexlog_protocol::labels::{LabelRequest, Labels};
use flexlog_protocol::topic::is_partition;
use flexlog_tree_config::ColorRecord;
use flexlog_tree_config::access::composed;

use super::Rights;
use crate::access::audit::Outcome;
use crate::access::caller::Action;
use crate::access::refusal::Refusal;
use crate::server::clients::fence::Fence;
use crate::server::clients::requests::{Client, MetadataRequest, MetadataRequests};

/// Keeps the shards' locations and what the metrics also show. Paths and warnings are only for admins.
fn redact(status: &mut Status) {
    status.directory.clear();
    status.warnings.clear();
    status.links.clear();
    for job in &mut status.jobs {
        job.error.clear();
    }
    status.tree.stale.iter_mut().for_each(|why| "the metadata does not answer".clone_into(why));
    for replica in status.shards.iter_mut().flat_map(|shard| &mut shard.replicas) {
        replica.path.clear();
        replica.shortage.clear();
    }
}

impl Rights {
    /// As [`MetadataRequests::ask_metadata`], limited by the client's rights. The request has passed authorization.
    pub(in crate::server) async fn ask_metadata_for(
        &self,
        requests: &MetadataRequests,
        client: &Client,
        fence: &Fence,
        id: RequestId,
        request: MetadataRequest,
    ) -> Result<Answer, Failure> {
        if !self.access.is_on() {
            return requests.ask_metadata(fence, id, request).await;
        }
        let caller = self.caller(client);
        // Compaction removes records.
        let check_compaction = |name: &str, labels: &Labels| {
            let name = composed(name);
            if !labels.contains_key(POLICY_LABEL) || caller.may(Action::Trim, &name) {
                return Ok(());
            }
            let refusal = caller.refusal(Action::Trim, Some(&name));
            self.audit(client, &caller, Action::Trim.name(), Some(name.into()), Outcome::of(&refusal), None);
            Err(Failure::from(refusal))
        };
        match request {
            // Clients ask to create a color even if they only read, so that right is checked only for a missing color.
            MetadataRequest::Lookup { ref name, create: Some(_), retention } => {
                let lookup = MetadataRequest::Lookup { name: name.clone(), create: None, retention };
                let found = requests.ask_metadata(fence, id, lookup).await;
                if !matches!(found, Err(Failure::NoSuchColor(_))) {
                    return found;
                }
                let name = composed(name);
                let is_allowed = self.allows(&caller, Action::Create, &name, None).await?;
                let refusal = (!is_allowed).then(|| caller.refusal(Action::Create, Some(&name)));
                let outcome = refusal.as_ref().map_or(Outcome::Allowed, Outcome::of);
                self.audit(client, &caller, Action::Create.name(), Some(name.into()), outcome, None);
                match refusal {
                    Some(Refusal { kind, reason }) => Err(kind.failure(format!("{reason}. The color does not exist"))),
                    None => requests.ask_metadata(fence, id, request).await,
                }
            }
            MetadataRequest::CreateColor(ref color) => {
                check_compaction(&color.name, &color.labels)?;
                requests.ask_metadata(fence, id, request).await
            }
            // An empty page ends the list, so pages without a visible color are skipped.
            MetadataRequest::Colors { mut after } => loop {
                let mut answer = requests.ask_metadata(fence, id, MetadataRequest::Colors { after }).await?;
                let Answer::Colors { colors, .. } = &mut answer else { return Ok(answer) };
                after = colors.last().map(|last| last.name.clone());
                for info in std::mem::take(colors) {
                    if self.allows(&caller, Action::Describe, &composed(&info.name), Some(info.color)).await? {
                        colors.push(info);
                    }
                }
                if after.is_none() || !colors.is_empty() {
                    return Ok(answer);
                }
                // Metadata in this process answers without yielding.
                tokio::task::yield_now().await;
            },
            MetadataRequest::Labels(request) => {
                if let LabelRequest::Create { name, labels, .. } = &request {
                    check_compaction(name, labels)?;
                }
                let is_visible = |record: &ColorRecord| {
                    let name = composed(record.name.as_str());
                    caller.may(Action::Describe, &name)
                        || caller.may_as_partition(Action::Describe, &name) && is_partition(&name, &record.labels())
                };
                Ok(Answer::Labels { id, reply: requests.answer_labels(fence, request, is_visible).await? })
            }
            MetadataRequest::Operation(ref control) if matches!(**control, Control::List) && !caller.is_admin() => {
                let answer = requests.ask_metadata(fence, id, request).await?;
                let Answer::Aux { value: Some(json), .. } = answer else { return Ok(answer) };
                Ok(Answer::Aux { id, value: without_hidden_colors(&json, |name| caller.may(Action::Describe, name)) })
            }
            MetadataRequest::Status if !caller.is_admin() => {
                let mut status = requests.status().await;
                redact(&mut status);
                Ok(Answer::Status { id, status: Box::new(status) })
            }
            MetadataRequest::Lookup { create: None, .. }
            | MetadataRequest::Status
            | MetadataRequest::Locate(_)
            | MetadataRequest::DeleteColor(_)
            | MetadataRequest::Operation(_) => requests.ask_metadata(fence, id, request).await,
        }
    }
}

/// A list of nodes, without the busiest colors that its caller may not see.
fn without_hidden_colors(json: &[u8], is_visible: impl Fn(&str) -> bool) -> Option<Bytes> {
    let mut list: NodeList = serde_json::from_slice(json).ok()?;
    if let Some(load) = &mut list.load {
        load.busiest.retain(|color| is_visible(&composed(&color.name)));
    }
    serde_json::to_vec(&list).ok().map(Bytes::from)
}
