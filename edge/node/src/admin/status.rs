//! `flexlog-edge status`.

use flexlog_edge::primary::Status;
use serde_json::json;

use super::archive::millis;
use super::{deploy, timestamp};
use crate::edge::Primaries;
use crate::net::{AdminRequest, Deployed, DomainReport};
use crate::{Result, say};

pub(super) async fn print(primaries: &Primaries, as_json: bool) -> Result {
    let domains = primaries.admin_request(&AdminRequest::Report).await?.domains;
    // An older primary keeps no history.
    let history = deploy::history(primaries).await.ok();
    for domain in &domains {
        let deployments = history.as_ref().and_then(|history| history.get(&domain.name)).map(Vec::as_slice);
        if as_json { print_json(domain, deployments) } else { print_text(domain, deployments.unwrap_or_default()) }
    }
    match domains.iter().find(|domain| domain.problem.is_some()) {
        Some(domain) => Err(format!("'{}' has a problem", domain.name).into()),
        None => Ok(()),
    }
}

fn print_json(DomainReport { name, status, problem }: &DomainReport, deployments: Option<&[Deployed]>) {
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
    }));
}

fn print_text(DomainReport { name, status, problem }: &DomainReport, deployments: &[Deployed]) {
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
        say(format_args!("  earlier: module {}{when}", code.name()));
    }
    if let Some(problem) = problem {
        say(format_args!("  problem: {}", problem.replace(char::is_control, " ")));
    }
}
