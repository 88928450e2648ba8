//! `flexlog-edge status`.

use std::collections::BTreeMap;

use flexlog_edge::primary::Status;
use serde_json::json;

use super::archive::millis;
use super::{alarms, deploy, timestamp};
use crate::edge::Primaries;
use crate::net::{AdminRequest, Deployed, Details, DomainReport, FromPrimary, ToPrimary};
use crate::{Result, say};

/// The details of each domain, as the first of these primaries that answers sees them.
pub(super) async fn details(primaries: &Primaries) -> Result<BTreeMap<String, Details>, String> {
    let accept = |answer| if let FromPrimary::Details(all) = answer { Some(all) } else { None };
    primaries.transport.request(&primaries.addresses, &ToPrimary::Details, accept).await
}

pub(super) async fn print(primaries: &Primaries, as_json: bool) -> Result {
    let domains = primaries.admin_request(&AdminRequest::Report).await?.domains;
    let history = deploy::history(primaries).await?;
    let all_details = details(primaries).await?;
    for domain in &domains {
        let deployments = history.get(&domain.name).map(Vec::as_slice);
        let details = all_details.get(&domain.name);
        if as_json {
            print_json(domain, deployments, details)
        } else {
            print_text(domain, deployments.unwrap_or_default(), details)
        }
    }
    match domains.iter().find(|domain| domain.problem.is_some()) {
        Some(domain) => Err(format!("'{}' has a problem", domain.name).into()),
        None => Ok(()),
    }
}

fn print_json(
    DomainReport { name, status, problem }: &DomainReport,
    deployments: Option<&[Deployed]>,
    details: Option<&Details>,
) {
    let status = status.as_ref();
    let deployment = |deployed: &Deployed| {
        let Deployed { code, time } = deployed;
        json!({ "module": code.name(), "bytes": code.bytes, "fuel": code.fuel, "time_ms": time.map(millis) })
    };
    say(json!({
        "domain": name,
        "site": status.map(|status| &status.home.site),
        "color": status.map(|status| &status.home.color),
        "leader": status.map(|status| &status.leader),
        "module": status.and_then(|status| status.code).map(|code| code.name()),
        "keys": status.map(|status| status.keys),
        "bytes": status.map(|status| status.bytes),
        "intents": status.map(|status| status.intents),
        "problem": problem,
        "deployments": deployments.map(|all| all.iter().map(deployment).collect::<Vec<_>>()),
        "callers": details.map(|details| details.callers.lines()),
        "failed_alarms": details.map(|details| details.failed_alarms),
    }));
}

fn print_text(
    DomainReport { name, status, problem }: &DomainReport,
    deployments: &[Deployed],
    details: Option<&Details>,
) {
    match status {
        Some(Status { leader, home, code, keys, bytes, .. }) => {
            let leader = leader.as_deref().unwrap_or("nobody").escape_debug();
            let module = code.map_or_else(|| "none".to_owned(), |code| code.name());
            let site = &home.site;
            say(format_args!("{name}: at site {site}, led by {leader}, module {module}, {keys} keys, {bytes} bytes"));
        }
        None => say(format_args!("{name}: is being loaded")),
    }
    for Deployed { code, time } in deployments.iter().skip(1) {
        let when = time.map(|time| format!(", deployed {}", timestamp(time))).unwrap_or_default();
        let fuel = if code.hash == deployments[0].code.hash { format!(", fuel {}", code.fuel) } else { String::new() };
        say(format_args!("  earlier: module {}{when}{fuel}", code.name()));
    }
    if let Some(Details { callers, failed_alarms }) = details {
        if !callers.is_empty() {
            say(format_args!("  callers: {callers}"));
        }
        if *failed_alarms > 0 {
            say(format_args!("  {}", alarms::advice(name, *failed_alarms)));
        }
    }
    if let Some(problem) = problem {
        say(format_args!("  problem: {}", flexlog_service::escape::line(problem)));
    }
}
