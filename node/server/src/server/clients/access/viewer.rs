//! Filters the metadata's replies by what a principal may see.

use std::rc::Rc;
use std::sync::Arc;

use flexlog_admin::node::NodeList;
use flexlog_protocol::api::{ColorInfo, Failure, Request, Status};
use flexlog_protocol::compaction::POLICY_LABEL;
use flexlog_protocol::labels::LabelRequest;
use flexlog_protocol::topic::is_partition;
use flexlog_tree_config::ColorRecord;
use flexlog_tree_config::access::composed;

use super::Rights;
use crate::access::audit::Outcome;
use crate::access::caller::{Action, Caller};
use crate::access::refusal::Refusal;
use crate::server::clients::requests::Client;

/// The sender of an authorized request, as the reader of its reply.
pub(crate) struct Viewer {
    rights: Rc<Rights>,
    client: Rc<Client>,
    caller: Rc<Caller>,
    /// The color that a lookup wants to create, and the refusal if it must not.
    creation: Option<(Arc<str>, Option<Refusal>)>,
}

impl Viewer {
    pub(super) fn new(rights: &Rc<Rights>, client: &Rc<Client>) -> Self {
        Self { rights: Rc::clone(rights), client: Rc::clone(client), caller: rights.caller(client), creation: None }
    }

    /// Authorizes the color that a request may create. Clients ask to create a color even if they only read, so a
    /// lookup without that right becomes a plain one.
    pub(super) async fn authorize_creation(&mut self, request: &mut Request) -> Result<(), Failure> {
        if let Request::Lookup { name, create: create @ Some(_), .. } = request {
            let name = composed(name);
            let is_allowed = self.rights.allows(&self.caller, Action::Create, &name, None).await?;
            let refusal = create.take_if(|_| !is_allowed).map(|_| self.caller.refusal(Action::Create, Some(&name)));
            self.creation = Some((name.into(), refusal));
        }
        let (name, labels) = match &*request {
            Request::CreateColor { color, .. } => (&color.name, &color.labels),
            Request::Labels { request, .. } => match &**request {
                LabelRequest::Create { name, labels, .. } => (name, labels),
                _ => return Ok(()),
            },
            _ => return Ok(()),
        };
        let name = composed(name);
        // Compaction removes records.
        if !labels.contains_key(POLICY_LABEL) || self.caller.may(Action::Trim, &name) {
            return Ok(());
        }
        let refusal = self.caller.refusal(Action::Trim, Some(&name));
        self.audit(Action::Trim, name.into(), Outcome::of(&refusal));
        Err(refusal.into())
    }

    fn audit(&self, action: Action, name: Arc<str>, outcome: Outcome) {
        self.rights.audit(&self.client, &self.caller, action.name(), Some(name), outcome, None);
    }

    /// Audits the creation of a color, and names the missing right if that has prevented it.
    pub(crate) fn filter_lookup(
        &self,
        found: Result<(ColorInfo, bool), Failure>,
    ) -> Result<(ColorInfo, bool), Failure> {
        match (&self.creation, &found) {
            (Some((name, None)), Ok((_, true))) => self.audit(Action::Create, Arc::clone(name), Outcome::Allowed),
            (Some((name, Some(refusal))), Err(Failure::NoSuchColor(_))) => {
                self.audit(Action::Create, Arc::clone(name), Outcome::of(refusal));
                return Err(refusal.kind.failure(format!("{}. The color does not exist", refusal.reason)));
            }
            _ => {}
        }
        found
    }

    pub(crate) async fn filter_colors(&self, colors: Vec<ColorInfo>) -> Result<Vec<ColorInfo>, Failure> {
        let mut visible = Vec::new();
        for info in colors {
            if self.rights.allows(&self.caller, Action::Describe, &composed(&info.name), Some(info.color)).await? {
                visible.push(info);
            }
        }
        Ok(visible)
    }

    pub(crate) fn sees_record(&self, record: &ColorRecord) -> bool {
        let name = composed(record.name.as_str());
        self.caller.may(Action::Describe, &name)
            || self.caller.may_as_partition(Action::Describe, &name) && is_partition(&name, &record.labels())
    }

    /// Keeps the shards' locations and what the metrics also show. Paths and warnings are only for admins.
    pub(crate) fn filter_status(&self, status: &mut Status) {
        if self.caller.is_admin() {
            return;
        }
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

    pub(crate) fn filter_nodes(&self, list: &mut NodeList) {
        if let Some(load) = &mut list.load {
            load.busiest.retain(|color| self.caller.may(Action::Describe, &composed(&color.name)));
        }
    }
}
