//! Lookups, the list of colors and the status, as far as a principal may see them.

use std::rc::Rc;

use flexlog_protocol::api::{Answer, Failure, Request, Status};
use flexlog_tree_config::access::composed;

use super::outcome_of;
use crate::access::audit::Outcome;
use crate::access::caller::Action;
use crate::server::Server;
use crate::server::requests::Client;

/// Leaves where the shards are, and what the metrics show too. Paths and warnings are for an admin.
fn redact(status: &mut Status) {
    (status.directory, status.warnings, status.links) = Default::default();
    status.tree.stale.iter_mut().for_each(|why| "the metadata does not answer".clone_into(why));
    for replica in status.shards.iter_mut().flat_map(|shard| &mut shard.replicas) {
        (replica.path, replica.shortage) = Default::default();
    }
}

impl Server {
    /// As [`Server::ask_metadata`], for a client whose request has passed.
    pub(in crate::server) async fn ask_metadata_for(
        self: &Rc<Self>,
        client: &Client,
        request: Request,
    ) -> Option<Answer> {
        if !self.access.is_on() {
            return self.ask_metadata(request).await;
        }
        let caller = self.caller(client);
        match request {
            // Clients ask to create a color also where they only read.
            Request::Lookup { id, ref name, create: Some(_), retention } => {
                let found =
                    self.ask_metadata(Request::Lookup { id, name: name.clone(), create: None, retention }).await;
                if !matches!(found, Some(Answer::Failed { why: Failure::NoSuchColor(_), .. })) {
                    return found;
                }
                let name = composed(name);
                let refusal = (!caller.may(Action::Create, &name)).then(|| caller.refusal(Action::Create, Some(&name)));
                let outcome = refusal.as_ref().and_then(outcome_of).unwrap_or(Outcome::Allowed);
                self.audit(client, &caller, Action::Create.name(), Some(name.into()), outcome, None);
                match refusal {
                    Some(why) => {
                        Some(Answer::Failed { id, why: Failure::Metadata(format!("{why}. The color does not exist")) })
                    }
                    None => self.ask_metadata(request).await,
                }
            }
            // An empty page ends the list.
            Request::Colors { id, mut after } => loop {
                let mut answer = self.ask_metadata(Request::Colors { id, after }).await;
                let Some(Answer::Colors { colors, .. }) = &mut answer else { return answer };
                after = colors.last().map(|last| last.name.clone());
                colors.retain(|info| caller.may(Action::Look, &composed(&info.name)));
                if after.is_none() || !colors.is_empty() {
                    return answer;
                }
                // Metadata in this process answers without waiting.
                tokio::task::yield_now().await;
            },
            request => {
                let mut answer = self.ask_metadata(request).await;
                if let Some(Answer::Status { status, .. }) = answer.as_mut().filter(|_| !caller.is_admin()) {
                    redact(status);
                }
                answer
            }
        }
    }
}
