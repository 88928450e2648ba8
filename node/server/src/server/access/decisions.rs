//! Fetches the decision of an atomic append for a reader, who is not trusted on its outcome.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use flexlog_protocol::api::{Answer, Failure, Request};
use flexlog_protocol::net::ClientConnection;
use flexlog_protocol::net::in_process;
use flexlog_protocol::net::internal::{NodeConnection, released};
use flexlog_protocol::{Note, ShardId, Token};
use flexlog_tree_config::fields::Stage;
use flexlog_tree_config::operations;
use tokio::time::timeout;

use super::Origin;
use crate::access::Access;
use crate::access::caller::Credential;
use crate::server::Identity;
use crate::server::catalog::Catalog;
use crate::server::mode::Mode;

/// Timeout for one member to report a decision.
const DECISION_TIMEOUT: Duration = Duration::from_secs(2);

/// A client of the cluster's shards, with a node's rights.
pub(in crate::server) struct Decisions {
    /// Has this server serve a connection.
    serve: Box<dyn Fn(NodeConnection, Origin)>,
    identity: Rc<Identity>,
    access: Arc<Access>,
    catalog: Rc<Catalog>,
    mode: Rc<Mode>,
}

impl Decisions {
    pub(in crate::server) fn new(
        serve: impl Fn(NodeConnection, Origin) + 'static,
        identity: &Rc<Identity>,
        access: &Arc<Access>,
        catalog: &Rc<Catalog>,
        mode: &Rc<Mode>,
    ) -> Self {
        Self {
            serve: Box::new(serve),
            identity: Rc::clone(identity),
            access: Arc::clone(access),
            catalog: Rc::clone(catalog),
            mode: Rc::clone(mode),
        }
    }

    /// Asks the decision's shard whether an atomic append committed. Aborts it if it is undecided, as the reader has
    /// proposed.
    pub(super) async fn fetch(&self, decision: Token) -> Result<bool, Failure> {
        let shard = decision.shard;
        // A shard that was given up decides nothing any more.
        let has_replicas = self.catalog.tree().replicas_of(shard).next().is_some();
        if !has_replicas
            && operations::shard(self.catalog.metadata(), shard).await.is_ok_and(|it| it.stage() == Stage::Removed)
        {
            return Ok(false);
        }
        let addresses =
            self.catalog.tree().replicas_of(shard).map(|it| it.addresses.first().cloned()).collect::<Vec<_>>();
        for address in addresses {
            let ask = async {
                let mut member = self.connect_to_shard(shard, address).await?;
                let note = Note::Decide { decision, commit: false };
                let mut answers = Vec::new();
                member.sender.send(&mut vec![Request::Note { id: 1, shard, note }]).await.ok()?;
                while member.receiver.recv(&mut answers).await.ok()? {
                    match answers.drain(..).find(|answer| !matches!(answer, Answer::Pong { .. })) {
                        Some(Answer::Noted { commit, .. }) => return Some(commit),
                        Some(_) => break,
                        None => {}
                    }
                }
                None
            };
            if let Ok(Some(commit)) = timeout(DECISION_TIMEOUT, ask).await {
                return Ok(commit);
            }
        }
        Err(Failure::NotReady(format!("shard {shard} did not report the decision of an atomic append")))
    }

    /// Connects as a client with a node's rights to the replica at `address`, or to the shard's thread.
    async fn connect_to_shard(&self, shard: ShardId, address: Option<String>) -> Option<ClientConnection> {
        let origin = Origin::new(&self.access.policy(), Credential::Node, &self.identity.name);
        match (&*self.mode, self.mode.dialer().zip(address)) {
            (Mode::UpShard { siblings, .. }, _) => siblings.connect(shard, origin).await.map(released),
            (_, Some((dialer, address))) => dialer.dial(&address).await.ok(),
            (_, None) => {
                let (near, far) = in_process::pair(&self.identity.name, &self.identity.hello());
                (self.serve)(far, origin);
                Some(released(near))
            }
        }
    }
}
