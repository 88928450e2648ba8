//! Serves one connection to a primary, according to its first message.

use std::time::Duration;

use flexlog_service::freeze::Freezes;

use super::export;
use super::registry::Registry;
use crate::net::{AcceptedConnection, AdminRequest, Frame, FromPrimary, Incoming, ToPrimary};

/// The time for a connection's first message, and for its last.
const TIMEOUT: Duration = Duration::from_secs(5);
/// While the log is unreachable, a report has what the primary knows, including the domains' problems.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) async fn serve(registry: &Registry, freezes: &Freezes, incoming: Incoming) {
    let arrival = freezes.arrival();
    let mut connection: AcceptedConnection = match incoming.handshake().await {
        Ok(connection) => connection,
        Err(error) => return tracing::debug!("{error}"),
    };
    let mut frames = Vec::new();
    let received = tokio::time::timeout(TIMEOUT, connection.receiver.recv(&mut frames)).await;
    let last = match (frames.into_iter().next(), received) {
        (Some(Frame(first)), _) => {
            let may_write = may_write(&first);
            let response = respond(registry, first, &mut connection);
            // After a freeze, its sender may have given a request up. An edge resends the calls that are still awaited.
            let response = if may_write {
                freezes.unless_delayed(arrival, || false, response).await
            } else {
                Some(response.await)
            };
            let Some(response) = response else { return };
            response.unwrap_or_else(|why| vec![FromPrimary::Refused(why)])
        }
        (None, Ok(Err(error))) => vec![FromPrimary::Refused(format!("the primary cannot read the request: {error}"))],
        (None, _) => return,
    };
    let close = async {
        let mut last = last.into_iter().map(Frame).collect();
        if connection.sender.send(&mut last).await.is_ok() && connection.sender.finish().await.is_ok() {
            connection.receiver.discard().await;
        }
    };
    _ = tokio::time::timeout(TIMEOUT, close).await;
}

fn may_write(first: &ToPrimary) -> bool {
    match first {
        ToPrimary::Open(_)
        | ToPrimary::AdminRequest(
            AdminRequest::Create { .. } | AdminRequest::Move { .. } | AdminRequest::Delete { .. },
        ) => true,
        ToPrimary::AdminRequest(AdminRequest::Report)
        | ToPrimary::Deployments
        | ToPrimary::Details
        | ToPrimary::Export { .. }
        | ToPrimary::Request(_) => false,
    }
}

/// Returns the connection's last messages.
async fn respond(
    registry: &Registry,
    first: ToPrimary,
    connection: &mut AcceptedConnection,
) -> Result<Vec<FromPrimary>, String> {
    let last = match first {
        ToPrimary::Open(name) => {
            if let Some(domain) = registry.find(&name).await? {
                let redirect = domain.serve(connection).await;
                // If a deletion has ended the connection, a redirect would make the edge warn of a missing leader.
                if registry.contains(&name) {
                    return Ok(vec![redirect]);
                }
            }
            return Ok(vec![FromPrimary::Report(registry.report())]);
        }
        ToPrimary::AdminRequest(admin_request) => {
            match admin_request {
                AdminRequest::Report => _ = tokio::time::timeout(REFRESH_TIMEOUT, registry.refresh()).await,
                AdminRequest::Create { domain, owner } => registry.create(&domain, owner).await?,
                AdminRequest::Move { domain, site, owner } => registry.relocate(&domain, site, owner).await?,
                AdminRequest::Delete { domain } => registry.delete(&domain).await?,
            }
            FromPrimary::Report(registry.report())
        }
        ToPrimary::Deployments => {
            let domains = registry.domains();
            FromPrimary::Deployments(domains.iter().map(|domain| (domain.name.clone(), domain.deployments())).collect())
        }
        ToPrimary::Details => {
            let domains = registry.domains();
            FromPrimary::Details(domains.iter().map(|domain| (domain.name.clone(), domain.details())).collect())
        }
        ToPrimary::Export { domain, selection } => {
            export::send(&*registry.require(&domain).await?, selection, connection).await?
        }
        ToPrimary::Request(_) => return Err("a request came before the name of its domain: report this bug".to_owned()),
    };
    Ok(vec![last])
}
