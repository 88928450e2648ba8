//! The Kafka port of a process: its thread, its connection to the log, and its view of rights.

use std::net::{IpAddr, TcpListener};
use std::sync::Arc;

use async_trait::async_trait;
use flexlog_client::Client;
use flexlog_kafka::{Config, Node, Principal, Replica, Right};
use flexlog_protocol::limits::MAX_COLOR_NAME_BYTES;
use flexlog_tree_config::ColorName;
use flexlog_tree_config::access::{ANYONE, composed};
use tokio::runtime::Builder;

use crate::access::Access;
use crate::access::audit::{AuditKey, Outcome, Requester};
use crate::access::buckets::Cost;
use crate::access::caller::{Action, Caller};
use crate::error::StartError;
use crate::http::verifier::as_node;
use crate::http::{Entrance, Gateway, Port};

/// Connects the Kafka port's clients to the log, in the same way as the HTTP port's.
pub struct KafkaGateway(pub Gateway);

/// Starts the port on a thread of its own.
pub fn start(listener: TcpListener, config: Config) -> Result<Port, StartError> {
    Port::spawn("Kafka", Builder::new_current_thread(), listener, async |listener, context| {
        flexlog_kafka::serve(listener, config, context.stopped()).await;
    })
}

#[async_trait]
impl Node for KafkaGateway {
    async fn connect(&self, token: Option<&str>) -> Result<Client, String> {
        flexlog_http::Node::connect(&self.0, token).await.map_err(|problem| problem.detail().to_owned())
    }

    async fn connect_as_node(&self) -> Result<Client, String> {
        // By then the node has checked that the port's address is allowed.
        self.0.entrance.wait().await;
        let (builder, connector) = as_node(&self.0.monitoring).map_err(|problem| problem.detail().to_owned())?;
        builder.connect_with(connector).await.map_err(|error| error.to_string())
    }

    fn is_rate_limited(&self, token: Option<&str>, color: &str) -> bool {
        flexlog_http::Node::is_rate_limited(&self.0, token, color)
    }

    fn principal(&self, token: Option<&str>) -> Option<Box<dyn Principal>> {
        let access = match self.0.access() {
            Some(access) if !access.is_on() => return None,
            access => access,
        };
        let caller = access.as_ref().map(|access| access.bearer(token.map(str::as_bytes)));
        Some(Box::new(KafkaPrincipal(access.zip(caller))))
    }

    fn node_address(&self) -> Option<String> {
        let Entrance::Node(_, address) = self.0.entrance.get()? else { return None };
        Some(address.clone())
    }

    fn is_peer(&self, address: &str) -> bool {
        self.0.access().is_some_and(|access| access.mirror.has_node(address))
    }

    fn replicas(&self, color: &str) -> Option<Vec<Replica>> {
        self.0.access()?.mirror.replicas(&ColorName::new(color).ok()?)
    }

    fn is_dropped(&self, address: &str) -> bool {
        self.0.access().is_some_and(|access| access.mirror.has_dropped_replica(address))
    }

    fn lasting_holds(&self) -> Vec<(String, i64)> {
        let holds = self.0.monitoring.reports().into_iter().flat_map(|report| report.holds.lock().clone());
        holds.map(|hold| (hold.color, hold.producer)).collect()
    }

    fn placement_version(&self) -> u64 {
        self.0.access().map_or(0, |access| access.mirror.placement_version())
    }
}

/// `None` while the process has no server, and therefore no policy. Nothing is allowed then.
struct KafkaPrincipal(Option<(Arc<Access>, Caller)>);

const NO_POLICY: &str = "the node is starting or stopping";

fn action_of(right: Right) -> Action {
    match right {
        Right::Describe => Action::Describe,
        Right::Read => Action::Read,
        Right::Append => Action::Append,
        Right::Trim => Action::Trim,
        Right::Manage => Action::Manage,
    }
}

impl Principal for KafkaPrincipal {
    fn name(&self) -> &str {
        self.0.as_ref().map_or(ANYONE, |(_, caller)| &caller.principal)
    }

    fn token_error(&self) -> Option<&str> {
        self.0.as_ref().map_or(Some(NO_POLICY), |(_, caller)| caller.token_error.as_deref())
    }

    fn may(&self, right: Right, color: Option<&str>) -> bool {
        self.0.as_ref().is_some_and(|(_, caller)| match color {
            Some(color) => caller.may(action_of(right), &composed(color)),
            None => caller.may_anywhere(action_of(right)),
        })
    }

    fn refusal(&self, right: Right, color: &str) -> String {
        match &self.0 {
            Some((_, caller)) if caller.token_error.is_none() && &*caller.principal == ANYONE => {
                "this cluster checks rights: log in by SASL PLAIN, with a token as the password".to_owned()
            }
            Some((_, caller)) => caller.refusal(action_of(right), Some(color)).reason,
            None => NO_POLICY.to_owned(),
        }
    }

    fn audit(&self, from: IpAddr, action: &'static str, name: Option<&str>, is_allowed: bool) {
        let Some((access, caller)) = &self.0 else { return };
        let outcome = match is_allowed {
            true => Outcome::Allowed,
            false => Outcome::of(&caller.refusal_everywhere(Action::Describe)),
        };
        let color = name.filter(|name| name.len() <= MAX_COLOR_NAME_BYTES).map(|name| composed(name).into());
        let from = Some(from.to_canonical().to_string().into());
        let requester = Requester { principal: Arc::clone(&caller.principal), token: caller.token.clone(), from };
        access.audit.count(AuditKey { requester, action, color, outcome }, 1, Cost::NOTHING, None);
    }
}
