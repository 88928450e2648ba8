//! Executes the commands that administer rights. While rights are off anyone may send them, like any other request.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flexlog_admin::control::decode;
use flexlog_protocol::access::AccessRequest;
use flexlog_protocol::api::{Answer, Failure, RequestId};
use flexlog_tree_config::CommitError;
use flexlog_tree_config::access::{self, Change, ChangeError};
use flexlog_tree_config::operations::OperationError;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::{Rights, close_connection};
use crate::access::audit::{Outcome, Requester};
use crate::access::caller::Action;
use crate::access::command::{CallerInfo, Command, Prepared};
use crate::access::{secret, unix_now};
use crate::error::is_transient;
use crate::server::clients::fence::Fence;
use crate::server::clients::requests::Client;
use crate::server::colors::operations::reply;

/// How long [`Command::Await`] waits for the policy version.
const AWAIT_TIMEOUT: Duration = Duration::from_secs(2);

fn failed(why: impl ToString) -> Failure {
    Failure::Metadata(why.to_string())
}

/// Maps transient errors to `NotReady`, which clients retry.
fn metadata_failure(error: OperationError) -> Failure {
    if is_transient(&error) { Failure::NotReady(error.to_string()) } else { failed(error) }
}

impl Rights {
    /// Answers an authentication or administration request.
    pub(in crate::server) async fn handle_access_request(
        &self,
        client: &Client,
        id: RequestId,
        request: AccessRequest,
    ) {
        let run = async |fence: &Fence| match request {
            AccessRequest::Authenticate(_) => Err(failed("a token is accepted only as a connection's first request")),
            AccessRequest::Administer(json) => {
                let reply = self.run_command(client, fence, decode("command", &json)?).await?;
                Ok(Answer::Aux { id, value: Some(reply) })
            }
        };
        let answer = client.fences.answer(&self.catalog, &self.mode, id, run).await;
        client.outbox.send([answer]);
        client.auth.is_changing_policy.set(false);
        if let Some(reason) = client.auth.close_reason() {
            close_connection(client, reason);
            // Stop reading, so that another command cannot postpone the close again.
            std::future::pending().await
        }
    }

    async fn run_command(&self, client: &Client, fence: &Fence, command: Command) -> Result<Bytes, Failure> {
        let is_on = self.access.is_on();
        let caller = self.caller(client);
        if is_on && !caller.is_admin() && !matches!(command, Command::Show | Command::Await(_)) {
            let refusal = caller.refusal(Action::Manage, Some(""));
            self.audit(client, &caller, "administer", None, Outcome::of(&refusal), None);
            return Err(refusal.into());
        }
        match command {
            Command::Show => {
                let roles = if is_on { caller.roles.clone() } else { Vec::new() };
                reply(CallerInfo { is_on, principal: caller.principal.to_string(), roles })
            }
            Command::Await(version) => {
                let mut changes = self.access.changes();
                let _ = timeout(AWAIT_TIMEOUT, changes.wait_for(|policy| policy.version >= version)).await;
                reply(self.access.policy().version)
            }
            Command::KnowsDigests => reply(true),
            Command::Prepare => {
                let key = &self.access.key;
                key.create().map_err(failed)?;
                let fingerprint = self.mode.is_keyed().then(|| secret::fingerprint(&key.read()));
                reply(Prepared { key_file: key.to_string(), fingerprint })
            }
            Command::Policy => {
                let policy = access::policy(self.catalog.metadata()).await.map_err(metadata_failure)?;
                if policy.is_on && !is_on {
                    // This process has not seen that policy yet, so the caller was not checked.
                    return Err(Failure::NotReady("rights are being turned on".to_owned()));
                }
                reply(policy)
            }
            Command::Change(change) => {
                client.auth.is_changing_policy.set(true);
                reply(self.change(fence, client.auth.requester(&caller), is_on, change).await?)
            }
            Command::Audit(query) => {
                let access = Arc::clone(&self.access);
                let entries = spawn_blocking(move || access.audit.read(&query)).await.map_err(failed)?;
                reply(
                    entries
                        .map_err(|error| failed(format!("the audit log of '{}' cannot be read: {error}", self.name)))?,
                )
            }
        }
    }

    /// Changes the policy, and returns its new version.
    async fn change(
        &self,
        fence: &Fence,
        requester: Requester,
        was_checked: bool,
        change: Change,
    ) -> Result<u64, Failure> {
        if change == Change::Disable {
            if !was_checked {
                return Ok(self.access.policy().version);
            }
            self.access.needs_rights().map_or(Ok(()), |why| Err(failed(format!("rights stay on, as {why}"))))?;
        }
        if !was_checked && !matches!(change, Change::Enable { .. }) {
            // Whatever the metadata says by now, an unchecked caller may only turn rights on.
            return Err(failed(ChangeError::Off));
        }
        let changed = access::change(fence, &change, unix_now()).await;
        let is_applied = matches!(changed, Ok(Ok(_)));
        // A change that is in doubt may have been applied, so it is audited too.
        if is_applied || matches!(changed, Err(OperationError::Commit(CommitError::Unknown { .. }))) {
            let access = Arc::clone(&self.access);
            spawn_blocking(move || access.audit.changed(&requester, &change)).await.map_err(failed)?;
        }
        let policy = changed.map_err(metadata_failure)?.map_err(failed)?;
        let version = policy.version;
        self.access.install(policy);
        Ok(version)
    }
}
